//! Roles, made and changed in any database of any node.

use super::arena::{Arena, flat, is_retryable};
use super::checks;
use crate::cluster::Kind;
use crate::host::client;
use crate::server::DATABASE;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};

checks!("roles":
    client_programs,
    statements_in_another_database,
    atomic_with_their_transaction,
    subscribers_of_another_database,
    conflicts_between_nodes,
    needed_in_a_database_of_one_node,
    what_all_of_them_have,
    defaults_that_end_a_session,
);

/// A session in database `postgres`, which is not replicated.
fn elsewhere(a: &Arena, id: usize) -> Result<Session> {
    Ok(a.cluster.node(id)?.connect_as("postgres", "xtask")?)
}

const ALL: &str = "SELECT rolname, rolsuper, rolcanlogin, rolconnlimit, rolpassword FROM pg_authid WHERE rolname LIKE 'r\\_%' ORDER BY 1";

fn client_programs(a: &Arena) -> Result<()> {
    let run = |program: &str, id: usize, args: &[&str]| -> Result<String> {
        let port = a.cluster.node(id)?.port.to_string();
        let address = ["-h", "127.0.0.1", "-p", &port, "-U", DATABASE];
        let output = client(program).args(address).args(args).output()?;
        ensure!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8_lossy_owned(output.stdout))
    };
    run("createuser", 1, &["--connection-limit=3", "r_app"])?;
    a.expect("SELECT rolcanlogin, rolconnlimit FROM pg_roles WHERE rolname = 'r_app'", "t,3")?;
    a.run(2, "CREATE TABLE r_t(id int PRIMARY KEY); GRANT SELECT ON r_t TO r_app")?;
    let error = elsewhere(a, 1)?.refused("DROP ROLE r_app")?;
    ensure!(error.state == "2BP01", "{error}");
    a.run(3, "DROP TABLE r_t")?;
    // What one node has of roles can be fed to another one.
    a.run(2, "ALTER ROLE r_app PASSWORD 'secret' SET work_mem = '5MB'").err();
    a.run(2, "ALTER ROLE r_app PASSWORD 'secret'; ALTER ROLE r_app SET work_mem = '5MB'; CREATE ROLE r_group; GRANT r_group TO r_app WITH ADMIN OPTION")?;
    let before = a.same(ALL)?;
    let dump = run("pg_dumpall", 1, &["--globals-only", "--no-tablespaces"])?;
    let of_ours = dump.lines().filter(|line| line.contains("r_app") || line.contains("r_group"));
    let lines = of_ours.collect::<Vec<_>>();
    a.run(1, "DROP ROLE r_app, r_group")?;
    let session = elsewhere(a, 3)?;
    for line in &lines {
        session.run(line).map_err(|error| anyhow::anyhow!("{line}: {error}"))?;
    }
    a.expect(ALL, &before)?;
    a.expect("SELECT setconfig FROM pg_db_role_setting JOIN pg_roles r ON r.oid = setrole WHERE rolname = 'r_app'", "{work_mem=5MB}")?;
    run("dropuser", 2, &["r_app"])?;
    run("dropuser", 3, &["r_group"])?;
    a.expect(ALL, "")
}

/// Who tried again after 40001 would do that for ever.
fn needed_in_a_database_of_one_node(a: &Arena) -> Result<()> {
    a.run(1, "CREATE ROLE r_needed")?;
    let there = elsewhere(a, 3)?;
    there.run("CREATE SCHEMA r_needed AUTHORIZATION r_needed")?;
    let error = a.on(1)?.refused("DROP ROLE r_needed")?;
    ensure!(error.state == "2BP01", "{error}");
    there.run("DROP SCHEMA r_needed")?;
    a.run(1, "DROP ROLE r_needed").map(drop)
}

fn statements_in_another_database(a: &Arena) -> Result<()> {
    let session = elsewhere(a, 2)?;
    for (sql, query, expected) in [
        (
            "CREATE USER r_one PASSWORD 'x'",
            "SELECT rolpassword LIKE 'SCRAM%' FROM pg_authid WHERE rolname = 'r_one'",
            "t",
        ),
        ("CREATE ROLE r_two IN ROLE r_one", "SELECT pg_has_role('r_two', 'r_one', 'MEMBER')", "t"),
        (
            "ALTER ROLE r_two WITH LOGIN PASSWORD 'y' VALID UNTIL '2030-01-02 03:04'",
            "SELECT rolcanlogin, rolvaliduntil = '2030-01-02 03:04' FROM pg_roles WHERE rolname = 'r_two'",
            "t,t",
        ),
        ("REVOKE r_one FROM r_two", "SELECT pg_has_role('r_two', 'r_one', 'MEMBER')", "f"),
        (
            "ALTER ROLE r_two RENAME TO r_three",
            "SELECT count(*) FROM pg_roles WHERE rolname = 'r_three'",
            "1",
        ),
        (
            "COMMENT ON ROLE r_three IS 'third'",
            "SELECT shobj_description(oid, 'pg_authid') FROM pg_roles WHERE rolname = 'r_three'",
            "third",
        ),
        (
            "ALTER ROLE r_three SET search_path = a, b",
            "SELECT setconfig FROM pg_db_role_setting JOIN pg_roles r ON r.oid = setrole WHERE rolname = 'r_three'",
            "{\"search_path=a, b\"}",
        ),
        (
            "ALTER ROLE r_three IN DATABASE mtm SET work_mem = '9MB'",
            "SELECT setconfig FROM pg_db_role_setting JOIN pg_roles r ON r.oid = setrole WHERE rolname = 'r_three' AND setdatabase <> 0",
            "{work_mem=9MB}",
        ),
        (
            "GRANT SET ON PARAMETER log_statement TO r_three",
            "SELECT has_parameter_privilege('r_three', 'log_statement', 'SET')",
            "t",
        ),
        (
            "GRANT CREATE ON DATABASE mtm, postgres TO r_three",
            "SELECT has_database_privilege('r_three', 'mtm', 'CREATE')",
            "t",
        ),
        // What all databases share goes from all nodes, what others have of their own stays.
        (
            "GRANT CONNECT ON DATABASE mtm TO r_three WITH GRANT OPTION; SET ROLE r_three; GRANT CONNECT ON DATABASE mtm TO r_one; RESET ROLE",
            "SELECT count(*) FROM pg_database, aclexplode(datacl) WHERE datname = 'mtm' AND grantee = 'r_one'::regrole",
            "1",
        ),
        (
            "DROP OWNED BY r_three",
            "SELECT has_database_privilege('r_three', 'mtm', 'CREATE'), has_parameter_privilege('r_three', 'log_statement', 'SET')",
            "f,f",
        ),
        (
            "ALTER DATABASE mtm OWNER TO r_three; REASSIGN OWNED BY r_three TO r_one",
            "SELECT pg_get_userbyid(datdba) FROM pg_database WHERE datname = 'mtm'",
            "r_one",
        ),
        (
            "REASSIGN OWNED BY r_one, r_three TO CURRENT_USER",
            "SELECT pg_get_userbyid(datdba) <> 'r_one' FROM pg_database WHERE datname = 'mtm'",
            "t",
        ),
        (
            "SET statement_timeout = '77s'; ALTER ROLE r_three SET statement_timeout FROM CURRENT; RESET statement_timeout",
            "SELECT 'statement_timeout=77s' = ANY (setconfig) FROM pg_db_role_setting JOIN pg_roles r ON r.oid = setrole WHERE rolname = 'r_three' AND setdatabase = 0",
            "t",
        ),
        (
            "DO $$ BEGIN CREATE ROLE r_four; EXECUTE 'CREATE ROLE r_five'; END $$",
            "SELECT count(*) FROM pg_roles WHERE rolname IN ('r_four', 'r_five')",
            "2",
        ),
    ] {
        session.run(sql).map_err(|error| anyhow::anyhow!("{sql}: {error}"))?;
        a.expect(query, expected)?;
    }
    a.same(ALL)?;
    // Of this database alone.
    session.run("ALTER ROLE r_three IN DATABASE postgres SET work_mem = '8MB'; GRANT CREATE ON DATABASE postgres TO r_four; DROP OWNED BY r_three, r_four")?;
    a.run(1, "DROP OWNED BY r_three, r_four")?;
    session.run("DROP ROLE r_one, r_three, r_four, r_five")?;
    a.expect(ALL, "")
}

fn atomic_with_their_transaction(a: &Arena) -> Result<()> {
    let session = elsewhere(a, 3)?;
    session.run("DROP SCHEMA IF EXISTS r_s CASCADE")?;
    session.run("BEGIN; CREATE ROLE r_owner; CREATE SCHEMA r_s AUTHORIZATION r_owner; CREATE TABLE r_s.t(i int); ROLLBACK")?;
    a.expect(ALL, "")?;
    session.run("BEGIN; CREATE ROLE r_owner; SAVEPOINT s; CREATE ROLE r_not; ROLLBACK TO s; CREATE SCHEMA r_s AUTHORIZATION r_owner; CREATE TABLE r_s.t(i int); INSERT INTO r_s.t VALUES (1); CREATE TEMP TABLE r_tmp(i int) ON COMMIT DELETE ROWS; INSERT INTO r_tmp VALUES (1); COMMIT")?;
    a.expect("SELECT rolname FROM pg_roles WHERE rolname LIKE 'r\\_%'", "r_owner")?;
    let left = session.run("SELECT count(*), (SELECT count(*) FROM r_tmp) FROM r_s.t")?;
    ensure!(flat(&left) == "1,0", "{}", flat(&left));
    // What would have to be told to the session's own database cannot be.
    if a.cluster.kind == Kind::Multimaster {
        for sql in ["NOTIFY r", "LISTEN r"] {
            let error = session.refused(&format!("BEGIN; CREATE ROLE r_no; {sql}; COMMIT"))?;
            ensure!(error.state == "0A000" && !error.hint.is_empty(), "{error}");
            session.run("ROLLBACK")?;
        }
        let error = session.refused("BEGIN; CREATE ROLE r_no; PREPARE TRANSACTION 'user-r'")?;
        ensure!(error.state == "0A000" && !error.hint.is_empty(), "{error}");
        session.run("ROLLBACK")?;
    }
    session.run("DROP SCHEMA r_s CASCADE; DROP ROLE r_owner")?;
    a.expect(ALL, "")?;
    a.can_write()
}

/// They get all that is written there: what they would not get is refused.
fn subscribers_of_another_database(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let (session, subscriber) = (elsewhere(a, 1)?, elsewhere(a, 1)?);
    session.run("DROP TABLE IF EXISTS r_sent; CREATE TABLE r_sent(i int PRIMARY KEY)")?;
    subscriber.run("SELECT pg_create_logical_replication_slot('r_slot', 'pgoutput', true)")?;
    for sql in ["INSERT INTO r_sent VALUES (1)", "TRUNCATE r_sent"] {
        let error = session.refused(&format!("BEGIN; CREATE ROLE r_no; {sql}; COMMIT"))?;
        ensure!(error.state == "0A000" && !error.hint.is_empty(), "{error}");
        session.run("ROLLBACK")?;
    }
    session.run("CREATE ROLE r_yes")?;
    session.run("INSERT INTO r_sent VALUES (1)")?;
    session.run("BEGIN; SELECT * FROM r_sent; DROP ROLE r_yes; COMMIT")?;
    drop(subscriber);
    session.run("DROP TABLE r_sent")?;
    a.expect(ALL, "")
}

/// One role, made on two nodes at once: one of them is told so, or to try again.
fn conflicts_between_nodes(a: &Arena) -> Result<()> {
    for round in 0..5 {
        let (one, two) = (elsewhere(a, 1)?, a.on(2)?);
        let sql = format!("CREATE ROLE r_race{round}");
        for session in [&one, &two] {
            session.run("BEGIN")?;
        }
        let (first, second) = Arena::both(
            || one.run(&sql).and_then(|_| one.run("COMMIT")),
            || two.run(&sql).and_then(|_| two.run("COMMIT")),
        );
        for error in [first.err(), second.err()].into_iter().flatten() {
            ensure!(["40001", "40P01", "23505", "42710"].contains(&&error.state[..]), "{error}");
        }
        a.run(3, &format!("DROP ROLE IF EXISTS r_race{round}"))?;
    }
    a.expect(ALL, "")
}

/// A node that was away learns of them, too; and the one that made them remembers.
fn what_all_of_them_have(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.cluster.node(3)?.kill()?;
    let within = std::time::Duration::from_secs(60);
    let session = elsewhere(a, 1)?.patience(within);
    // What is announced before node 1 has noticed the loss is refused.
    until("the others go on", within, || match session.run("CREATE ROLE r_meanwhile") {
        Err(error) if is_retryable(&error) => Ok(None),
        answer => Ok(Some(answer)),
    })??;
    a.cluster.node(1)?.kill()?;
    for id in [1, 3] {
        a.cluster.node(id)?.start()?;
    }
    a.cluster.wait_online()?;
    a.can_write()?;
    a.expect("SELECT count(*) FROM pg_roles WHERE rolname = 'r_meanwhile'", "1")?;
    elsewhere(a, 3)?.run("DROP ROLE r_meanwhile")?;
    a.expect(ALL, "")
}

/// Nobody may change these in the processes that apply, which must store them all the same.
fn defaults_that_end_a_session(a: &Arena) -> Result<()> {
    a.run(1, "CREATE ROLE r_ending")?;
    let known =
        "SELECT name FROM pg_settings WHERE name IN ('exit_on_error', 'transaction_timeout')";
    for name in a.ask(1, known)?.split(';') {
        a.run(
            1,
            &format!(
                "ALTER ROLE r_ending SET {name} = 1;
                 CREATE FUNCTION r_ending() RETURNS int SET {name} = 0 RETURN 1"
            ),
        )?;
        let stored =
            "SELECT rolconfig[1], proconfig[1] FROM pg_roles JOIN pg_proc ON proname = rolname";
        a.expect(&format!("{stored} WHERE rolname = 'r_ending'"), &format!("{name}=1,{name}=0"))?;
        let error = a.on(1)?.refused(&format!("ALTER ROLE r_ending SET {name} FROM CURRENT"))?;
        ensure!(error.state == "0A000", "{error}");
        a.run(1, &format!("ALTER ROLE r_ending RESET {name}; DROP FUNCTION r_ending"))?;
    }
    a.run(1, "DROP ROLE r_ending").map(drop)
}
