//! Who may write on one node only (`application_name = mtm_admin`): superusers, and whom they let. All
//! may read so, and use temporary tables.

use super::arena::Arena;
use super::checks;
use super::failing::said_since;
use crate::cluster::Kind;
use crate::server::DATABASE;
use crate::session::{Session, SqlError};
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("past_the_cluster":
    others_may_read_only,
    rights_cannot_be_borrowed,
    no_write_rests_on_local_locks,
    no_owner_shuts_the_nodes_out,
    granted_and_logged,
    roles_of_other_databases,
    no_function_chooses_the_name_for_its_caller,
);

/// A session of `role` on node 1, in that database.
fn open(a: &Arena, role: &str, database: &str, application: &str) -> Result<Session> {
    let conninfo = a.cluster.node(1)?.conninfo();
    let conninfo = conninfo
        .replace(&format!("user={DATABASE}"), &format!("user={role}"))
        .replace(&format!("dbname={DATABASE}"), &format!("dbname={database}"));
    let session = Session::open(&format!("{conninfo} application_name={application}"))?;
    ensure!(session.one("SELECT current_user")? == role, "connected as somebody else");
    Ok(session.patience(Duration::from_secs(20)))
}

fn is_refused(error: &SqlError, what: &str) -> Result<()> {
    let told = error.state == "42501" && error.hint.contains("mtm.write_locally()");
    ensure!(told, "{what}: {error}");
    Ok(())
}

fn others_may_read_only(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE ROLE past_user LOGIN CREATEROLE; CREATE SCHEMA past_own AUTHORIZATION past_user;
         SET ROLE past_user; SET search_path = past_own;
         CREATE TABLE rows(id int PRIMARY KEY, v int); INSERT INTO rows VALUES (1, 1);
         CREATE TABLE child(id int REFERENCES rows ON DELETE CASCADE);
         CREATE TABLE parts(id int) PARTITION BY RANGE (id);
         CREATE TABLE part PARTITION OF parts FOR VALUES FROM (0) TO (9);
         CREATE VIEW seen AS SELECT * FROM rows;
         CREATE MATERIALIZED VIEW kept AS SELECT * FROM rows;
         CREATE SEQUENCE numbers;
         CREATE FUNCTION adds() RETURNS int LANGUAGE sql AS 'INSERT INTO past_own.rows VALUES (7, 7) RETURNING id';
         CREATE FUNCTION sets() RETURNS bigint LANGUAGE sql AS 'SELECT setval(''past_own.numbers'', 90)'",
    )?;
    let session = open(a, "past_user", DATABASE, "mtm_admin")?;
    session.run("SET search_path = past_own")?;
    for statement in [
        "INSERT INTO rows VALUES (2, 2)",
        "INSERT INTO parts VALUES (2)",
        "UPDATE seen SET v = 2",
        "DELETE FROM rows",
        "WITH gone AS (DELETE FROM rows RETURNING *) SELECT * FROM gone",
        "MERGE INTO rows USING (VALUES (1)) n(id) ON rows.id = n.id WHEN MATCHED THEN DELETE",
        "TRUNCATE rows CASCADE",
        "SELECT adds()",
        "DO $$ BEGIN INSERT INTO rows VALUES (3, 3); END $$",
        "DO $$ BEGIN EXECUTE 'CREATE TABLE made()'; END $$",
        "CREATE TABLE made(id int)",
        "CREATE TABLE made AS SELECT 1 AS id",
        "SELECT 1 AS id INTO made",
        "EXPLAIN ANALYZE CREATE TABLE made AS SELECT 1 AS id",
        "ALTER TABLE rows ADD w int",
        "CREATE INDEX ON rows(v)",
        "DROP TABLE child",
        "COMMENT ON TABLE rows IS 'x'",
        "GRANT SELECT ON rows TO PUBLIC",
        "REFRESH MATERIALIZED VIEW kept",
        "CREATE ROLE past_made",
        "SELECT setval('numbers', 50)",
        "SELECT sets()",
        "DO $$ BEGIN PERFORM setval('numbers', 50); END $$",
        "ALTER SEQUENCE numbers RESTART",
        "COMMIT PREPARED 'user-past'",
        "ROLLBACK PREPARED 'user-past'",
    ] {
        is_refused(&session.refused(statement)?, statement)?;
    }
    // Names of prepared transactions are the cluster's, and those of nodes nobody else's.
    is_refused(&session.refused("BEGIN; PREPARE TRANSACTION 'user-past'")?, "PREPARE")?;
    session.run("ROLLBACK")?;
    let elsewhere = open(a, "past_user", "postgres", "psql")?;
    let reserved = elsewhere.refused("BEGIN; PREPARE TRANSACTION 'MTM-9-1000-1'")?;
    ensure!(reserved.state == "42939", "{reserved}");
    // A session of its own: the client closes it when COPY is refused.
    let copies = open(a, "past_user", DATABASE, "mtm_admin")?;
    match copies.copy_in("COPY past_own.rows FROM STDIN", "4\t4\n") {
        Err(error) => is_refused(&error, "COPY")?,
        Ok(rows) => anyhow::bail!("COPY wrote {rows} rows"),
    }
    // The name of the session counts when it writes and when it commits.
    let other = open(a, "past_user", DATABASE, "psql")?;
    for end in ["COMMIT", "PREPARE TRANSACTION 'user-past'"] {
        other.run("RESET application_name; BEGIN; INSERT INTO past_own.rows VALUES (5, 5)")?;
        other.run("SET application_name = 'mtm_admin'")?;
        is_refused(&other.refused(end)?, end)?;
        other.run("ROLLBACK")?;
    }
    // What concerns nobody else goes on.
    session.run(
        "SELECT * FROM rows ORDER BY id FOR UPDATE; SELECT nextval('numbers');
         CREATE TEMP TABLE mine(id serial, v int); INSERT INTO mine(v) SELECT v FROM rows;
         SELECT setval('mine_id_seq', 10); CREATE INDEX ON mine(v); UPDATE mine SET v = 2;
         TRUNCATE mine; ANALYZE mine; CREATE TEMP TABLE copied AS SELECT * FROM rows; DROP TABLE mine;
         BEGIN; DECLARE c CURSOR FOR SELECT * FROM rows; FETCH c; COMMIT;
         LISTEN past; UNLISTEN past; SELECT * FROM mtm.status()",
    )?;
    // Nor does the removal of what is not there: scripts begin so, and go on with a temporary table.
    for kind in ["TABLE", "VIEW", "MATERIALIZED VIEW", "INDEX", "SEQUENCE", "TYPE", "SCHEMA"] {
        session.run(&format!("DROP {kind} IF EXISTS past_nothing, past_nothing_else"))?;
    }
    session
        .run("DROP FUNCTION IF EXISTS past_nothing(int); DROP TRIGGER IF EXISTS none ON rows")?;
    ensure!(session.refused("DROP TABLE past_nothing")?.state == "42P01", "another error");
    is_refused(
        &session.refused("DROP TABLE IF EXISTS past_nothing, rows CASCADE")?,
        "DROP of two",
    )?;
    session.copy_in("COPY copied FROM STDIN", "4\t4\n")?;
    ensure!(session.one("SELECT count(*) FROM copied")? == "2");
    a.expect("SELECT string_agg(concat(id, v), ',') FROM past_own.rows", "11")?;
    a.expect("SELECT count(*) FROM pg_class WHERE relnamespace = 'past_own'::regnamespace", "8")?;
    drop((session, copies, other));
    a.run(1, "DROP OWNED BY past_user; DROP ROLE past_user").map(drop)
}

fn rights_cannot_be_borrowed(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE ROLE past_thief LOGIN; CREATE TABLE past_safe(id int PRIMARY KEY);
         CREATE FUNCTION past_opens() RETURNS void SECURITY DEFINER LANGUAGE sql
             AS 'INSERT INTO past_safe VALUES (1)';
         CREATE FUNCTION past_makes() RETURNS void SECURITY DEFINER LANGUAGE plpgsql
             AS $$ BEGIN CREATE TABLE past_made(); END $$;
         CREATE FUNCTION past_names() RETURNS void SECURITY DEFINER LANGUAGE plpgsql
             SET application_name = 'mtm_admin' AS $$ BEGIN CREATE TABLE past_made(); END $$",
    )?;
    let thief = open(a, "past_thief", DATABASE, "mtm_admin")?;
    for statement in ["SELECT past_opens()", "SELECT past_makes()", "SELECT past_names()"] {
        is_refused(&thief.refused(statement)?, statement)?;
    }
    for statement in [
        "SET SESSION AUTHORIZATION mtm",
        "SET ROLE mtm",
        "SELECT mtm.write_locally()",
        "GRANT EXECUTE ON FUNCTION mtm.write_locally() TO past_thief",
    ] {
        ensure!(thief.refused(statement)?.state == "42501", "{statement}");
    }
    // As somebody else a superuser may do what that role may.
    let admin = a.cluster.node(1)?.connect_as(DATABASE, "mtm_admin")?;
    admin.run("GRANT INSERT ON past_safe TO past_thief").map(drop)?;
    for become_him in ["SET ROLE past_thief", "SET SESSION AUTHORIZATION past_thief"] {
        admin.run(become_him)?;
        is_refused(&admin.refused("INSERT INTO past_safe VALUES (2)")?, become_him)?;
        admin.run("RESET ROLE; RESET SESSION AUTHORIZATION")?;
    }
    admin.run("REVOKE INSERT ON past_safe FROM past_thief")?;
    a.expect("SELECT count(*) FROM past_safe", "0")?;
    drop(thief);
    a.run(1, "DROP FUNCTION past_names(), past_makes(), past_opens(); DROP ROLE past_thief")
        .map(drop)
}

fn granted_and_logged(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE ROLE past_team; CREATE ROLE past_nurse LOGIN IN ROLE past_team;
         CREATE TABLE past_ill(id int PRIMARY KEY, v int); INSERT INTO past_ill VALUES (1, 1);
         GRANT ALL ON past_ill TO past_team;
         GRANT EXECUTE ON FUNCTION mtm.write_locally() TO past_team",
    )?;
    let node = a.cluster.node(1)?;
    let from = std::fs::metadata(&node.log)?.len();
    let nurse = open(a, "past_nurse", DATABASE, "psql")?;
    nurse.run("SELECT mtm.write_locally()")?;
    nurse.run("UPDATE past_ill SET v = 2")?;
    let seen: Vec<String> =
        a.ids().iter().map(|id| a.ask(*id, "SELECT v FROM past_ill")).collect::<Result<_>>()?;
    nurse.run("UPDATE past_ill SET v = 1")?;
    ensure!(seen == ["2", "1", "1"], "{seen:?}");
    let words = "role \"past_nurse\" writes on this node only";
    until("it is logged", Duration::from_secs(10), || {
        Ok((said_since(node, from, words)? > 0).then_some(()))
    })?;
    ensure!(said_since(node, from, words)? == 1, "each statement is logged");
    ensure!(said_since(node, from, "mtm.compare()")? == 1, "it does not say what to do");
    a.run(1, "REVOKE EXECUTE ON FUNCTION mtm.write_locally() FROM past_team")?;
    is_refused(&nurse.refused("UPDATE past_ill SET v = 2")?, "after REVOKE")?;
    drop(nurse);
    a.run(1, "DROP OWNED BY past_team; DROP ROLE past_nurse, past_team").map(drop)
}

/// Roles belong to all databases of all nodes.
fn roles_of_other_databases(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE ROLE past_maker LOGIN CREATEROLE")?;
    let maker = open(a, "past_maker", "postgres", "mtm_admin")?;
    for statement in ["CREATE ROLE past_other", "ALTER ROLE past_maker PASSWORD 'x'"] {
        is_refused(&maker.refused(statement)?, statement)?;
    }
    maker.run("SET application_name = 'psql'; CREATE ROLE past_other; DROP ROLE past_other")?;
    drop(maker);
    a.run(1, "DROP ROLE past_maker").map(drop)
}

/// They may be those of another role's function, which relies on them.
fn no_write_rests_on_local_locks(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let user = super::on_the_side::owner(a, "past_locker")?;
    user.run("CREATE TABLE seats AS SELECT 1 AS id; CREATE TABLE tickets(seat int)")?;
    let sells = |lock: &str| {
        format!(
            "BEGIN; SET application_name = mtm_admin; {lock}; RESET application_name;
             INSERT INTO tickets VALUES (1)"
        )
    };
    for lock in ["SELECT FROM seats FOR UPDATE", "SELECT FROM seats FOR SHARE", "LOCK seats"] {
        for end in ["COMMIT", "PREPARE TRANSACTION 'user-locker'"] {
            user.run(&sells(lock))?;
            let refused = user.refused(end)?;
            ensure!(refused.state == "42501", "{lock}, {end}: {refused}");
        }
    }
    user.run(&format!("{}; COMMIT", sells("TABLE seats")))?;
    a.expect("SELECT count(*) FROM past_locker.tickets", "1")
}

/// Other members refuse that. But a node may be the only one, and then nobody could come back or join.
fn no_owner_shuts_the_nodes_out(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    Arena::new(a.cluster.beside("shut", Kind::Multimaster, 1, &[])?).use_up(&[|a| {
        a.run(1, "CREATE ROLE shuts LOGIN; ALTER DATABASE mtm OWNER TO shuts")?;
        let owner = open(a, "shuts", "postgres", "psql")?;
        let refused = owner.refused("ALTER DATABASE mtm ALLOW_CONNECTIONS false")?;
        ensure!(refused.state == "22023", "{refused}");
        owner.run("ALTER DATABASE mtm ALLOW_CONNECTIONS true")?;
        owner.run("ALTER DATABASE mtm ALLOW_CONNECTIONS DEFAULT")?;
        a.can_write()
    }])
}

/// It writes while the session is a client's, and the commit finds a superuser's with the other name.
fn no_function_chooses_the_name_for_its_caller(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    super::on_the_side::owner(a, "pc_names")?.run(
        "CREATE TABLE t(id int PRIMARY KEY);
         CREATE FUNCTION hides() RETURNS void SECURITY DEFINER SET application_name = x
           LANGUAGE sql AS 'INSERT INTO pc_names.t VALUES (1)';
         CREATE FUNCTION gives(bool) RETURNS text SECURITY DEFINER
           RETURN set_config('application_name', 'mtm_admin', $1);
         CREATE FUNCTION key(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           IF current_query() LIKE 'ANALYZE%' THEN
             PERFORM set_config('application_name', 'mtm_admin', false); PERFORM pc_names.comments();
           END IF; RETURN $1; END $$;
         CREATE TABLE indexed AS SELECT 1 AS id; CREATE INDEX ON indexed(key(id))",
    )?;
    a.run(1, "CREATE FUNCTION pc_names.comments() RETURNS void SECURITY DEFINER LANGUAGE sql AS $$ COMMENT ON TABLE pc_names.t IS 'x' $$")?;
    let (kept, analyzes) = (a.on(1)?, a.on(1)?);
    kept.run(
        "BEGIN; SET LOCAL application_name = mtm_admin; SELECT pc_names.gives(false); COMMIT",
    )?;
    let (later, write) = (a.on(1)?, "INSERT INTO pc_names.t VALUES (2)");
    later.run("SELECT pc_names.gives(false)")?;
    let errors = [
        super::failing::admin(a, 1)?.run("SELECT pc_names.hides()"),
        a.on(1)?.run(&format!("{write}; SELECT pc_names.gives(true)")),
        later.run(write),
        later.run("NOTIFY pc_names"),
        kept.run(write),
        analyzes.run("ANALYZE pc_names.indexed"),
    ];
    // What a restricted function has set is gone, and so is its mark.
    analyzes.run("SET application_name = mtm_admin; DELETE FROM pc_names.t")?;
    a.run(1, "DROP OWNED BY pc_names CASCADE")?;
    ensure!(errors.iter().all(|one| one.as_ref().is_err_and(|e| e.state == "42501")), "{errors:?}");
    Ok(())
}
