//! `mtm.check_query()`, `mtm.compare()` and their snapshots: the same on all nodes under load, and what is
//! changed past the cluster is found and can be repaired.

use super::arena::{Arena, flat, is_retryable};
use super::checks;
use super::failover::{GO_ON_WITHIN, all_online, go_on_without};
use super::load::{Plan, under_load};
use crate::cluster::Kind;
use crate::server::DATABASE;
use crate::session::{Session, SqlError};
use crate::stop_flag::StopFlag;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::{Duration, Instant};

checks!("checking":
    same_under_load,
    snapshots_can_be_used,
    difference_is_told,
    strange_rows_are_found_and_repaired,
    rows_without_key_are_repaired,
    wrong_input_is_refused,
    rights_are_the_callers,
    schema_changes_go_on,
    written_anew_meanwhile,
    names_of_what_is_gone,
    other_definitions_are_named,
    silent_node_is_an_error,
    dead_node_holds_nobody,
    same_after_a_node_came_back,
);

const ACCOUNTS: &str = "CREATE TABLE chk_accounts AS SELECT id, 100 AS balance FROM generate_series(1, 50) id; \
     ALTER TABLE chk_accounts ADD PRIMARY KEY (id); CREATE TABLE chk_rows(id int PRIMARY KEY); \
     CREATE MATERIALIZED VIEW chk_view AS SELECT * FROM chk_accounts";
/// Moves 1 from an account to another one.
const TRANSFER: &str = "WITH t AS (SELECT ceil(random() * 50) one, ceil(random() * 50) two) \
     UPDATE chk_accounts SET balance = balance + CASE id WHEN one THEN 1 ELSE -1 END \
       FROM t WHERE id IN (one, two) AND one <> two";
const TRUE: &str = "SELECT mtm.check_query('SELECT * FROM chk_accounts ORDER BY id')";

/// Sessions of checks on a node.
const RUNNING: &str = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'mtm_check'";

/// Writes there past the cluster.
fn past(a: &Arena, id: usize) -> Result<Session, SqlError> {
    let server = a.cluster.node(id).expect("a node of this cluster");
    Ok(server.connect_as(DATABASE, "mtm_admin")?.patience(Duration::from_secs(60)))
}

fn check(session: &Session, query: &str) -> Result<(String, String)> {
    drop(session.notices());
    let quoted = query.replace('\'', "''");
    let answer = session.one(&format!("SELECT mtm.check_query('{quoted}')"))?;
    Ok((answer, session.notices().join("; ")))
}

/// What [`Arena::run`] finds wrong, in lines of key, node and problem.
fn findings(a: &Arena, id: usize, table: &str) -> Result<String> {
    a.ask(id, &format!("SELECT key, node, problem FROM mtm.compare('{table}')"))
}

/// Carries out what `compare()` proposes, past the cluster, and finds nothing wrong afterwards.
fn repair(a: &Arena, table: &str) -> Result<()> {
    for row in a.run(1, &format!("SELECT node, repair FROM mtm.compare('{table}')"))? {
        let node: usize = row[0].as_deref().unwrap_or_default().parse()?;
        let repair = row[1].clone().context("nothing is proposed")?;
        past(a, node)?.run(&repair).with_context(|| format!("on node {node}: {repair}"))?;
    }
    let left = findings(a, 2, table)?;
    ensure!(left.is_empty(), "after the repair: {left}");
    Ok(())
}

fn same_under_load(a: &Arena) -> Result<()> {
    a.run(1, ACCOUNTS)?;
    let plan = Plan { before: TRANSFER, ..Plan::new("chk_rows", &[1, 2, 3]) };
    let (report, ()) = under_load(a, &plan, |load| {
        load.goes_on(&[1, 2, 3], 20, GO_ON_WITHIN)?;
        let asks = |id: usize| {
            let session = a.on(id)?;
            for _ in 0..15 {
                for query in [
                    "SELECT * FROM chk_accounts ORDER BY id",
                    "SELECT id, xmin IS NULL FROM chk_rows ORDER BY id",
                ] {
                    let (same, why) = check(&session, query)?;
                    ensure!(same == "t", "from node {id}: {why}");
                }
            }
            anyhow::Ok(())
        };
        // Two at once, and others that end users' prepared transactions.
        let checked = StopFlag::default();
        let (checks, moved) = Arena::both(
            || {
                let (one, two) = checked.set_after(|| Arena::both(|| asks(1), || asks(3)));
                one.and(two)
            },
            || prepares(a, &checked),
        );
        checks?;
        ensure!(moved? > 0, "no prepared transaction was committed meanwhile");
        load.goes_on(&[1, 2, 3], 20, GO_ON_WITHIN)?;
        let found = a.ask(2, "SELECT count(*) FROM mtm.compare()")?;
        ensure!(found == "0", "compare() finds {found} differences under load");
        load.goes_on(&[1, 2, 3], 20, GO_ON_WITHIN)
    })?;
    report.witness.check(a, "chk_rows")?;
    a.expect("SELECT sum(balance) FROM chk_accounts", "5000")
}

/// Moves money in users' two-phase transactions, prepared on one node and committed on another one.
fn prepares(a: &Arena, stop: &StopFlag) -> Result<usize> {
    let (one, two) = (a.on(2)?, a.on(3)?);
    let mut moved = 0;
    while !stop.is_set() {
        match one.run(&format!("BEGIN; {TRANSFER}; PREPARE TRANSACTION 'user-c'")) {
            Ok(_) => {
                two.run("COMMIT PREPARED 'user-c'")?;
                moved += 1;
            }
            Err(error) => {
                ensure!(is_retryable(&error), "{error}");
                one.run("ROLLBACK")?;
            }
        }
    }
    Ok(moved)
}

/// Snapshots can be used in other sessions, until they are given back.
fn snapshots_can_be_used(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE chk_shown(id int PRIMARY KEY); INSERT INTO chk_shown VALUES (1)")?;
    let holder = a.on(2)?;
    let names = holder.one("SELECT mtm.get_snapshots()")?;
    a.run(3, "INSERT INTO chk_shown VALUES (2)")?;
    let shown = |id: usize| -> Result<Session> {
        let session = a.on(id)?;
        let name = session.one(&format!("SELECT '{names}'::json ->> '{id}'"))?;
        session.run(&format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ; SET TRANSACTION SNAPSHOT '{name}'"
        ))?;
        Ok(session)
    };
    for id in a.ids() {
        let seen = shown(id)?.one("SELECT count(*) FROM chk_shown")?;
        ensure!(seen == "1", "node {id} shows {seen} rows");
    }
    holder.run("SELECT mtm.free_snapshots()")?;
    let gone = until("the snapshot is given back", GO_ON_WITHIN, || Ok(shown(1).err()))?;
    ensure!(gone.to_string().contains("snapshot"), "{gone}");
    Ok(())
}

fn difference_is_told(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE chk_told(id int PRIMARY KEY, b int, t text); \
              INSERT INTO chk_told SELECT i, 256, repeat('x', 3000) FROM generate_series(0, 2999) i",
    )?;
    let session = a.on(1)?;
    let query = "SELECT * FROM chk_told ORDER BY id";
    ensure!(check(&session, query)?.0 == "t");
    past(a, 2)?.run("UPDATE chk_told SET b = 255 WHERE id = 2000")?;
    let told = check(&session, query)?;
    ensure!(
        told.0 == "f"
            && told.1 == "WARNING: mismatch in column 'b' of row 2000: 256 on node1, 255 on node2",
        "{told:?}"
    );
    past(a, 2)?.run("UPDATE chk_told SET b = 256 WHERE id = 2000")?;
    past(a, 3)?.run("UPDATE chk_told SET b = NULL WHERE id = 1")?;
    let told = check(&session, query)?;
    ensure!(
        told.1.ends_with("mismatch in column 'b' of row 1: 256 on node1, NULL on node3"),
        "{told:?}"
    );
    past(a, 3)?.run("DELETE FROM chk_told WHERE id = 1")?;
    let told = check(&session, query)?;
    ensure!(
        told.0 == "f"
            && told.1.ends_with(
                "mismatch in number of rows: 3000 on node1, 3000 on node2, 2999 on node3"
            ),
        "{told:?}"
    );
    repair(a, "chk_told")?;
    ensure!(check(&session, query)?.0 == "t");
    Ok(())
}

fn strange_rows_are_found_and_repaired(a: &Arena) -> Result<()> {
    a.run(1, r#"CREATE TYPE chk_mood AS ENUM ('it''s ok', 'sad\');
        CREATE TABLE "we ird"". table"(
            "K ey" text, m chk_mood, d timestamptz, "b'" bytea, j json, p point, f float8, n numeric, a text[],
            always int GENERATED ALWAYS AS IDENTITY, twice float8 GENERATED ALWAYS AS (f * 2) STORED,
            PRIMARY KEY (m, "K ey", d));
        INSERT INTO "we ird"". table"("K ey", m, d, "b'", j, p, f, n, a)
        SELECT E'a''b\\c\n' || i, 'sad\', '2020-01-01 12:00+02', decode(repeat('00ff5c27', 50000), 'hex'),
               '{"a":  1}', '(1,2)', 'NaN', 1.10, ARRAY['x y', NULL] FROM generate_series(1, 20) i;
        CREATE TABLE chk_parts(id int, v text, PRIMARY KEY (id)) PARTITION BY RANGE (id);
        CREATE TABLE chk_part1 PARTITION OF chk_parts FOR VALUES FROM (0) TO (100);
        CREATE TABLE chk_part2 PARTITION OF chk_parts FOR VALUES FROM (100) TO (200);
        INSERT INTO chk_parts SELECT i, i::text FROM generate_series(0, 199) i"#)?;
    let weird = r#""we ird"". table""#;
    ensure!(findings(a, 1, weird)?.is_empty());
    for (node, change) in [
        (1, "DELETE FROM $ WHERE \"K ey\" LIKE '%\n1'"),
        (2, "UPDATE $ SET f = 1.1, \"b'\" = '\\x00', j = NULL WHERE \"K ey\" LIKE '%\n2'"),
        (3, "UPDATE $ SET p = '(1,3)', a = '{}', n = 1.1 WHERE \"K ey\" LIKE '%\n3'"),
        (3, "INSERT INTO $(\"K ey\", m, d) VALUES ('new', 'it''s ok', '2020-01-01')"),
        (1, "UPDATE $ SET always = DEFAULT WHERE \"K ey\" LIKE '%\n4'"),
    ] {
        past(a, node)?.run(&change.replace('$', weird))?;
    }
    let found = findings(a, 2, weird)?;
    for expected in [
        "\"K ey\" = 'new' AND m = 'it''s ok' AND d = '2020-01-01 00:00:00+00',3,exists on node 3 only",
        "1,missing on node 1",
        "2,differs on node 2 in \"b'\", j, f, twice",
        "3,differs on node 3 in p, n, a",
        "1,differs on node 1 in always",
    ] {
        ensure!(found.contains(expected), "{expected:?} is not in {found}");
    }
    repair(a, weird)?;
    past(a, 1)?.run(&format!("UPDATE {weird} SET always = DEFAULT"))?;
    past(a, 1)?.run(&format!("SELECT mtm.repair_rows('{weird}')"))?;
    ensure!(findings(a, 1, weird)?.is_empty());
    past(a, 2)?.run("UPDATE chk_parts SET v = 'x' WHERE id IN (5, 150)")?;
    let found = findings(a, 3, "chk_parts")?;
    ensure!(
        found == "id = 5,2,differs on node 2 in v;id = 150,2,differs on node 2 in v",
        "{found}"
    );
    repair(a, "chk_parts")
}

fn rows_without_key_are_repaired(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE chk_keyless(v int, d date, j json); CREATE TABLE chk_empty(); \
              INSERT INTO chk_keyless VALUES (1, '2020-01-02', '[1]'), (1, '2020-01-02', '[1]'), (2, NULL, NULL); \
              INSERT INTO chk_empty DEFAULT VALUES; INSERT INTO chk_empty DEFAULT VALUES")?;
    past(a, 1)?.run("INSERT INTO chk_keyless VALUES (3, NULL, '{}')")?;
    past(a, 2)?.run(
        "DELETE FROM chk_keyless WHERE ctid = '(0,1)'; DELETE FROM chk_empty WHERE ctid = '(0,1)'",
    )?;
    past(a, 3)?.run(
        "INSERT INTO chk_keyless VALUES (2, NULL, NULL); DELETE FROM chk_keyless WHERE v = 1",
    )?;
    let found = findings(a, 1, "chk_keyless")?;
    for expected in [
        "(3,,{}),1,exists on node 1 only",
        "(2,,),3,2 times on node 3 instead of 1",
        "(1,2020-01-02,[1]),2,1 times on node 2 instead of 2",
    ] {
        ensure!(found.contains(expected), "{expected:?} is not in {found}");
    }
    repair(a, "chk_keyless")?;
    repair(a, "chk_empty")
}

fn wrong_input_is_refused(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE chk_wrong(id int PRIMARY KEY); CREATE UNLOGGED TABLE chk_unlogged(id int); \
              CREATE FUNCTION chk_writes() RETURNS int LANGUAGE sql AS 'INSERT INTO chk_wrong VALUES (1) RETURNING id'")?;
    let session = a.on(1)?;
    for (query, state) in [
        ("SELEC 1", "42601"),
        ("", "42P11"),
        ("SELECT 1; SELECT 2", "42P11"),
        ("INSERT INTO chk_wrong VALUES (1)", "42P11"),
        ("INSERT INTO chk_wrong VALUES (1) RETURNING id", "25006"),
        ("SELECT chk_writes()", "25006"),
        ("SELECT 1 / (id - 3) FROM generate_series(1, 5) id", "22012"),
        ("COMMIT", "42P11"),
        ("SELECT * FROM chk_nothing", "42P01"),
        ("SELECT set_config('transaction_read_only', 'off', true), chk_writes()", "55P02"),
        ("SELECT set_config('transaction_read_only', NULL, true), chk_writes()", "55P02"),
    ] {
        let refused =
            session.refused(&format!("SELECT mtm.check_query('{}')", query.replace('\'', "''")))?;
        ensure!(refused.state == state, "{query}: {refused}");
    }
    let refused = session.refused("SELECT * FROM mtm.compare('chk_unlogged')")?;
    ensure!(refused.state == "42809", "{refused}");
    a.expect("SELECT count(*) FROM chk_wrong", "0")?;
    // Nothing goes on when nobody waits any more.
    let sleeps = || session.refused("SELECT mtm.check_query('SELECT pg_sleep(600)')");
    let cancels = || {
        runs_on(a, 3)?;
        session.canceller().cancel()
    };
    let (canceled, done) = Arena::both(sleeps, cancels);
    done?;
    ensure!(canceled?.state == "57014");
    until("no session of a check is left", GO_ON_WITHIN, || Ok(a.expect(RUNNING, "0").ok()))
}

fn rights_are_the_callers(a: &Arena) -> Result<()> {
    a.run(1, "CREATE ROLE chk_auditor LOGIN; CREATE SCHEMA chk_own AUTHORIZATION chk_auditor; \
              CREATE TABLE chk_secret(id int PRIMARY KEY); INSERT INTO chk_secret VALUES (1); \
              CREATE TABLE chk_own.mine AS SELECT now() AS at; ALTER TABLE chk_own.mine OWNER TO chk_auditor")?;
    let server = a.cluster.node(1)?;
    let auditor =
        Session::open(&server.conninfo().replace(&format!("user={DATABASE}"), "user=chk_auditor"))?;
    ensure!(auditor.one("SELECT current_user")? == "chk_auditor");
    let refused = auditor.refused("SELECT mtm.check_query('SELECT 1')")?;
    ensure!(refused.state == "42501", "{refused}");
    a.run(1, "GRANT EXECUTE ON FUNCTION mtm.check_query(text) TO chk_auditor")?;
    // Or it would lead into a database to which its caller may not connect.
    let elsewhere = server.connect_as("postgres", "elsewhere")?;
    let refused = elsewhere
        .refused("BEGIN; CREATE EXTENSION multimaster; SELECT mtm.check_query('SELECT 1')");
    elsewhere.run("ROLLBACK")?;
    ensure!(refused.as_ref().is_ok_and(|error| error.state == "55000"), "{refused:?}");
    auditor.run(
        "SET search_path = chk_own; SET TimeZone = 'Asia/Tokyo'; \
        CREATE FUNCTION chk_own.escape(how text) RETURNS text LANGUAGE plpgsql AS \
        $$ BEGIN EXECUTE how; RETURN (SELECT count(*) FROM public.chk_secret); END $$; \
        CREATE FUNCTION chk_own.own_zone() RETURNS bool LANGUAGE plpgsql AS \
        $$ BEGIN IF current_setting('TimeZone') <> 'Asia/Tokyo' OR session_user <> 'chk_auditor' \
        THEN RAISE 'not as the caller'; END IF; RETURN true; END $$",
    )?;
    ensure!(check(&auditor, "SELECT at, current_user, own_zone() FROM mine")?.0 == "t");
    for query in [
        "SELECT * FROM public.chk_secret",
        "SELECT escape('RESET ROLE')",
        "SELECT escape('SET ROLE postgres')",
        "SELECT escape('RESET SESSION AUTHORIZATION')",
        "SELECT escape('SET SESSION AUTHORIZATION DEFAULT')",
        "SELECT escape('SELECT 1')",
        "SELECT set_config('role', 'none', false)",
        "SELECT mtm.fetch_rows(1)",
    ] {
        let refused =
            auditor.refused(&format!("SELECT mtm.check_query('{}')", query.replace('\'', "''")))?;
        ensure!(refused.state == "42501", "{query}: {refused}");
    }
    drop(auditor);
    a.run(1, "DROP SCHEMA chk_own CASCADE; DROP OWNED BY chk_auditor; DROP ROLE chk_auditor")
        .map(drop)
}

/// Schema changes and checks on different nodes wait for each other, and both get on.
fn schema_changes_go_on(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE chk_changed AS SELECT i AS id, i AS v FROM generate_series(1, 3000) i")?;
    let changes = || -> Result<()> {
        let session = a.on(3)?;
        for i in 0..8 {
            session.run(&format!("ALTER TABLE chk_changed ADD c{i} int DEFAULT {i}"))?;
            session.run(
                "ALTER TABLE chk_changed ALTER v TYPE bigint; ALTER TABLE chk_changed ALTER v TYPE int",
            )?;
        }
        Ok(())
    };
    let asks = || -> Result<()> {
        let session = a.on(1)?;
        for _ in 0..8 {
            let (same, why) = check(&session, "SELECT * FROM chk_changed ORDER BY id")?;
            ensure!(same == "t", "{why}");
            let found = flat(&session.run("SELECT * FROM mtm.compare('chk_changed')")?);
            ensure!(found.is_empty(), "{found}");
        }
        Ok(())
    };
    let (one, two) = Arena::both(changes, asks);
    one.and(two)
}

/// What TRUNCATE and REFRESH write, older snapshots show on some nodes and not on others.
fn written_anew_meanwhile(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE TABLE chk_a_first(id int PRIMARY KEY); CREATE TABLE chk_new(id int PRIMARY KEY);
         INSERT INTO chk_new VALUES (1); CREATE MATERIALIZED VIEW chk_refreshed AS SELECT * FROM chk_new",
    )?;
    // It makes the comparison wait between its snapshots and the other tables.
    let holder = a.on(3)?.patience(Duration::from_secs(60));
    holder.run("BEGIN; LOCK TABLE chk_a_first")?;
    let (found, changed) = Arena::both(
        || {
            a.ask(
                1,
                "SELECT table_name, problem FROM mtm.compare() WHERE table_name LIKE '%.chk\\_%'",
            )
        },
        || -> Result<()> {
            let waits = format!("{RUNNING} AND wait_event_type = 'Lock'");
            let waits = until("the comparison waits", Duration::from_secs(20), || {
                Ok((a.ask(3, &waits)? == "1").then_some(()))
            });
            let changed = waits.and_then(|()| {
                a.run(2, "TRUNCATE chk_new; INSERT INTO chk_new VALUES (2)")?;
                a.run(2, "REFRESH MATERIALIZED VIEW chk_refreshed")
            });
            holder.run("COMMIT")?;
            changed.map(drop)
        },
    );
    changed?;
    ensure!(found?.is_empty(), "tables that are the same differ");
    ensure!(findings(a, 1, "chk_refreshed")?.is_empty(), "the view differs");
    Ok(())
}

/// What somebody has changed on one node only is named there, with what mends it.
fn other_definitions_are_named(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE ROLE chk_reader; CREATE ROLE chk_writer;
         CREATE TABLE chk_defined(id int PRIMARY KEY, v int DEFAULT 1); CREATE INDEX chk_by_v ON chk_defined(v);
         GRANT SELECT ON chk_defined TO chk_reader;
         CREATE FUNCTION chk_one() RETURNS int LANGUAGE sql AS 'SELECT 1';
         CREATE FUNCTION chk_theirs() RETURNS int LANGUAGE sql SECURITY DEFINER AS 'SELECT 1';
         ALTER FUNCTION chk_theirs() OWNER TO chk_writer",
    )?;
    let named = |id: usize| {
        let objects = "SELECT object, node FROM mtm.compare_definitions() WHERE object LIKE '%chk\\_%' ORDER BY object COLLATE \"C\"";
        a.ask(id, objects)
    };
    let before = named(1)?;
    ensure!(before.is_empty(), "different from the beginning: {before}");
    past(a, 2)?.run("DROP INDEX chk_by_v; DROP FUNCTION chk_theirs()")?;
    past(a, 3)?.run(
        "CREATE OR REPLACE FUNCTION chk_one() RETURNS int LANGUAGE sql AS 'SELECT 2';
         REVOKE SELECT ON chk_defined FROM chk_reader; ALTER TABLE chk_defined ALTER v SET DEFAULT 3",
    )?;
    for id in a.ids() {
        let found = named(id)?;
        let expected = "default of column public.chk_defined.v,3;function public.chk_one(),3;\
             function public.chk_theirs(),2;grant to chk_reader on table public.chk_defined,3;\
             index public.chk_by_v,2";
        ensure!(found == expected, "from node {id}: {found}");
    }
    // Both definitions, in the columns that there have always been.
    let problems = a.ask(1, "SELECT table_name, key, node, problem FROM mtm.compare()")?;
    for problem in [
        "public.chk_defined,~,2,index public.chk_by_v is on node 1 and not on node 2: CREATE INDEX",
        "public.chk_defined,~,3,default of column public.chk_defined.v is defined differently on node 1 and node 3: \
         1 on node 1, 3 on node 3",
        "public.chk_defined,~,3,grant to chk_reader on table public.chk_defined is on node 1 and not on node 3",
        "function public.chk_one(),~,3,function public.chk_one() is defined differently",
    ] {
        ensure!(problems.contains(problem), "no word of {problem:?} in {problems}");
    }
    let of_table = a.ask(2, "SELECT count(*) FROM mtm.compare('chk_defined')")?;
    ensure!(of_table == "3", "{of_table} findings about the table");
    let session = a.on(1)?;
    session.run("GRANT USAGE ON SCHEMA mtm TO chk_reader")?;
    session.run("SET ROLE chk_reader")?;
    let refused = session.refused("SELECT * FROM mtm.compare_definitions()")?;
    ensure!(refused.state == "42501", "{refused}");
    session.run("RESET ROLE")?;
    session.run("REVOKE USAGE ON SCHEMA mtm FROM chk_reader")?;
    mend_definitions(a)?;
    // Never a superuser's, who would lend his rights to whoever calls it, nor everybody's before that is compared.
    let theirs =
        "SELECT pg_get_userbyid(proowner), has_function_privilege('public', oid, 'EXECUTE')
                    FROM pg_proc WHERE proname = 'chk_theirs'";
    let made = a.ask(2, theirs)?;
    ensure!(made == "chk_writer,f", "{made}");
    // What comes with something that was missing is found now.
    let left = named(1)?;
    ensure!(left == "grant to PUBLIC on function public.chk_theirs(),2", "{left}");
    mend_definitions(a)?;
    let left = named(3)?;
    ensure!(left.is_empty(), "after the repair: {left}");
    a.expect(
        "SELECT chk_one(), has_table_privilege('chk_reader', 'chk_defined', 'SELECT')",
        "1,t",
    )?;
    a.run(
        1,
        "DROP TABLE chk_defined; DROP FUNCTION chk_one(); DROP FUNCTION chk_theirs(); DROP ROLE chk_reader, chk_writer",
    )?;
    Ok(())
}

/// Carries out what is proposed for definitions, past the cluster.
fn mend_definitions(a: &Arena) -> Result<()> {
    let query = "SELECT node, repair FROM mtm.compare_definitions() WHERE object LIKE '%chk\\_%'";
    for row in a.run(1, query)? {
        let node: usize = row[0].as_deref().unwrap_or_default().parse()?;
        let repair = row[1].clone().context("nothing is proposed")?;
        past(a, node)?.run(&repair).with_context(|| format!("on node {node}: {repair}"))?;
    }
    Ok(())
}

/// A column of type regclass shows the OID of a table that is gone, and that is each node's own.
fn names_of_what_is_gone(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    // Other OIDs on other nodes.
    a.run(2, "CREATE TEMP TABLE chk_own(id serial)")?;
    a.run(
        1,
        "CREATE TABLE chk_gone(id int); CREATE TABLE chk_names(id int PRIMARY KEY, name regclass);
         CREATE TABLE chk_named(name regclass PRIMARY KEY);
         INSERT INTO chk_names VALUES (1, 'chk_gone'), (2, 'pg_class'); INSERT INTO chk_named VALUES ('chk_gone');
         DROP TABLE chk_gone",
    )?;
    for table in ["chk_names", "chk_named"] {
        let found = findings(a, 1, table)?;
        ensure!(found.is_empty(), "{found}");
    }
    past(a, 2)?.run("UPDATE chk_names SET name = 'pg_proc' WHERE id = 2")?;
    let found = findings(a, 1, "chk_names")?;
    ensure!(found == "id = 2,2,differs on node 2 in name", "{found}");
    repair(a, "chk_names")?;
    // What compares the nodes after this does not know of it.
    a.run(1, "DROP TABLE chk_names, chk_named").map(drop)
}

/// The server that runs the query stands still: whoever waits for it is told.
fn silent_node_is_an_error(a: &Arena) -> Result<()> {
    let session = a.on(1)?;
    let asks = || session.refused("SELECT mtm.check_query('SELECT pg_sleep(600)')");
    let freezes = || {
        runs_on(a, 3)?;
        a.cluster.node(3)?.freeze();
        anyhow::Ok(())
    };
    let (told, frozen) = Arena::both(asks, freezes);
    let written = a.run(2, "CREATE TABLE chk_silent(id int PRIMARY KEY)");
    a.cluster.node(3)?.thaw();
    frozen?;
    let told = told?;
    ensure!(told.state == "08006" && told.message.contains("node 3"), "{told}");
    written?;
    all_online(a)
}

/// Waits until a node executes a query for a check.
fn runs_on(a: &Arena, id: usize) -> Result<()> {
    until("the query runs there", GO_ON_WITHIN, || {
        let runs = a.ask(id, &format!("{RUNNING} AND state = 'active'"))?;
        Ok((runs == "1").then_some(()))
    })
}

/// Whoever asked is gone, or one of the nodes: nobody waits for them.
fn dead_node_holds_nobody(a: &Arena) -> Result<()> {
    let asks = a.on(1)?;
    ensure!(asks.one("SELECT mtm.pause_commits(7, 60000) IS NOT NULL")? == "t");
    ensure!(asks.one("SELECT mtm.resume_commits() IS NOT NULL")? == "t");
    ensure!(asks.one("SELECT mtm.pause_commits(7, 60000) IS NOT NULL")? == "t");
    drop(asks);
    a.can_write()?;
    let session = a.on(1)?;
    session.one("SELECT mtm.get_snapshots()")?;
    a.cluster.node(3)?.kill()?;
    match session.one("SELECT mtm.check_query('SELECT 1')") {
        Ok(answer) => ensure!(answer == "t"),
        Err(error) => ensure!(error.message.contains("node 3"), "{error}"),
    }
    go_on_without(a, 3)?;
    a.run(2, "CREATE TABLE chk_after(id int PRIMARY KEY)")?;
    drop(session.notices());
    let (same, left_out) = check(&session, "SELECT * FROM chk_after")?;
    ensure!(same == "t" && left_out.contains("node 3 is not online and is left out"), "{left_out}");
    a.cluster.node(3)?.start()?;
    all_online(a)?;
    ensure!(session.one(&TRUE.replace("chk_accounts", "chk_after"))? == "t");
    Ok(())
}

/// What people check first after a failure, and while it is repaired.
fn same_after_a_node_came_back(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE chk_back(id int PRIMARY KEY)")?;
    let plan = Plan::new("chk_back", &[1, 2, 3]);
    let (report, slowest) = under_load(a, &plan, |load| {
        let mut slowest = Duration::ZERO;
        let mut check = |id: usize| {
            let begun = Instant::now();
            let (same, why) = check(&a.on(id)?, "SELECT * FROM chk_back ORDER BY id")?;
            slowest = slowest.max(begun.elapsed());
            ensure!(same == "t", "from node {id}: {why}");
            anyhow::Ok(())
        };
        for killed in [3, 1] {
            load.goes_on(&[1, 2, 3], 20, GO_ON_WITHIN)?;
            a.cluster.node(killed)?.kill()?;
            load.goes_on(&[2], 20, GO_ON_WITHIN)?;
            check(2)?;
            a.cluster.node(killed)?.start()?;
            all_online(a)?;
            a.ids().into_iter().try_for_each(&mut check)?;
        }
        Ok(slowest)
    })?;
    super::note(format_args!("the slowest check took {:.2} s", slowest.as_secs_f64()));
    report.witness.check(a, "chk_back")
}
