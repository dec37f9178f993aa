//! What a role cannot do on its own node it cannot do on another one by way of a statement, a name or an error.

use super::arena::Arena;
use super::checks;
use super::failing::{admin, all_are_online, stays_out};
use crate::cluster::Kind;
use crate::server::DATABASE;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("no_more_rights":
    no_bound_travels_as_an_expression,
    names_that_others_have_as_well,
    names_that_others_had_before,
    indexes_that_others_repair,
    local_tables_become_common_without_rows,
    errors_of_functions_are_no_faults,
    read_with_other_settings,
    the_last_connections,
    limits_are_computed_once,
    indexes_whose_functions_fail_later,
    statements_that_fail_later,
    indexes_that_seem_complete,
    sessions_for_everybody,
    roles_that_others_may_not_rename,
    rows_of_a_table_with_a_chosen_name,
    cast_of_a_foreign_key,
    values_that_do_not_fit_their_column,
    values_that_do_not_fit_an_inner_type,
    new_indexes_fail_later,
    no_local_row_lacks_a_required_value,
    a_retry_leaves_present_columns,
);

const SOON: Duration = Duration::from_secs(30);

/// A role with a schema of its own.
pub(super) fn role(a: &Arena, name: &str) -> Result<()> {
    a.run(1, &format!("CREATE ROLE {name} LOGIN; CREATE SCHEMA {name} AUTHORIZATION {name}"))?;
    Ok(())
}

pub(super) fn session_of(a: &Arena, id: usize, role: &str) -> Result<Session> {
    let conninfo = a.cluster.node(id)?.conninfo();
    Ok(Session::open(&conninfo.replace(&format!("user={DATABASE}"), &format!("user={role}")))?)
}

/// A schema of the path is out of reach when the statement gets to other nodes.
fn names_that_others_have_as_well(a: &Arena) -> Result<()> {
    role(a, "n_eve")?;
    a.run(
        1,
        "CREATE SCHEMA n_theirs; GRANT USAGE ON SCHEMA n_theirs TO n_eve;
         CREATE MATERIALIZED VIEW n_theirs.v AS SELECT 1 AS id;
         CREATE TABLE n_theirs.t(id int PRIMARY KEY, n int); CREATE INDEX i ON n_theirs.t(n)",
    )?;
    // As DROP INDEX CONCURRENTLY leaves it when it is given up.
    for id in a.ids() {
        admin(a, id)?.run(
            "UPDATE pg_index SET indisvalid = false, indisready = false, indislive = false
             WHERE indexrelid = 'n_theirs.i'::regclass",
        )?;
    }
    let eve = session_of(a, 1, "n_eve")?;
    eve.run(
        "SET search_path = n_eve, n_theirs; CREATE MATERIALIZED VIEW n_eve.v AS SELECT 2 AS id;
         CREATE TABLE n_eve.t(id int PRIMARY KEY, n int); CREATE INDEX i ON n_eve.t(n)",
    )?;
    for statement in ["REFRESH MATERIALIZED VIEW v", "DROP INDEX i"] {
        eve.run("BEGIN")?;
        eve.run(statement)?;
        a.run(2, "REVOKE USAGE ON SCHEMA n_eve FROM n_eve")?;
        // Whether it is successful or not, it is about what is hers.
        let _ = eve.run("COMMIT");
        a.run(2, "GRANT USAGE ON SCHEMA n_eve TO n_eve")?;
        a.expect("SELECT id FROM n_theirs.v", "1")?;
        a.expect("SELECT id FROM n_eve.v", "2")?;
        a.expect("SELECT to_regclass('n_theirs.i') IS NULL", "f")?;
    }
    a.run(3, "DROP SCHEMA n_theirs CASCADE").map(drop)
}

/// Who may drop another's table or sequence can give its name away: on other nodes it is still the other's.
fn names_that_others_had_before(a: &Arena) -> Result<()> {
    role(a, "n_amy")?;
    a.run(1, "CREATE UNLOGGED TABLE n_amy.secret(v text); CREATE SEQUENCE n_amy.far")?;
    let amy = session_of(a, 1, "n_amy")?;
    amy.run("CREATE UNLOGGED TABLE n_amy.own(v text)")?;
    a.run(2, "SELECT nextval('n_amy.far') FROM generate_series(1, 9); INSERT INTO n_amy.secret VALUES ('theirs'); INSERT INTO n_amy.own VALUES ('hers')")?;
    let drop = "BEGIN; DROP TABLE n_amy.secret";
    let log = "ALTER TABLE n_amy.secret SET LOGGED";
    amy.run(&format!("{drop}; CREATE UNLOGGED TABLE n_amy.secret(v text); {log}"))?;
    ensure!(amy.one("SELECT count(*) FROM n_amy.secret")? == "0", "she reads what is not hers");
    amy.run("ROLLBACK")?;
    amy.run(&format!("{drop}; ALTER TABLE n_amy.own RENAME TO secret; {log}; COMMIT"))?;
    a.expect("SELECT v FROM n_amy.secret", "hers")?;
    if a.cluster.kind == Kind::Multimaster {
        amy.run("BEGIN; DROP SEQUENCE n_amy.far; CREATE SEQUENCE n_amy.far")?;
        let last = amy.one("SELECT last_value FROM mtm.sequence_data('n_amy.far')")?;
        ensure!(last == "1", "she reads how far another's sequence is: {last}");
    }
    Ok(())
}

/// Who rebuilds his indexes says nothing about those that somebody else makes valid meanwhile.
fn indexes_that_others_repair(a: &Arena) -> Result<()> {
    role(a, "n_bob")?;
    let bob = session_of(a, 1, "n_bob")?;
    bob.run("CREATE TABLE n_bob.t(id int PRIMARY KEY)")?;
    a.run(1, "CREATE TABLE n_twice(id int PRIMARY KEY, n int); INSERT INTO n_twice VALUES (1, 7), (2, 7)")?;
    a.on(1)?.refused("CREATE UNIQUE INDEX CONCURRENTLY n_twice_n ON n_twice(n)")?;
    a.run(1, "DELETE FROM n_twice WHERE id = 2")?;
    let valid = "SELECT indisvalid FROM pg_index WHERE indexrelid = 'n_twice_n'::regclass";
    let held = a.on(1)?;
    held.run("BEGIN; INSERT INTO n_bob.t VALUES (1)")?;
    let (rebuilt, repaired) = Arena::both(
        || bob.run("REINDEX TABLE n_bob.t"),
        || -> Result<()> {
            until("the REINDEX waits", SOON, || {
                let waits = "SELECT count(*) > 0 FROM pg_locks WHERE relation = 'n_bob.t'::regclass AND NOT granted";
                Ok((a.ask(1, waits)? == "t").then_some(()))
            })?;
            admin(a, 1)?.run(
                "UPDATE pg_index SET indisvalid = true WHERE indexrelid = 'n_twice_n'::regclass",
            )?;
            held.run("COMMIT")?;
            Ok(())
        },
    );
    repaired?;
    rebuilt?;
    for id in [2, 3] {
        ensure!(a.ask(id, valid)? == "f", "made valid on node {id}");
    }
    admin(a, 1)?
        .run("UPDATE pg_index SET indisvalid = false WHERE indexrelid = 'n_twice_n'::regclass")?;
    a.run(1, "DROP TABLE n_twice").map(drop)
}

/// What every node has for itself would differ.
fn local_tables_become_common_without_rows(a: &Arena) -> Result<()> {
    role(a, "n_dan")?;
    let dan = session_of(a, 1, "n_dan")?;
    dan.run("CREATE TABLE n_dan.t(id int PRIMARY KEY); SECURITY LABEL FOR multimaster ON TABLE n_dan.t IS 'local'")?;
    a.run(2, "INSERT INTO n_dan.t VALUES (1)")?;
    let unlabel = "SECURITY LABEL FOR multimaster ON TABLE n_dan.t IS NULL";
    let refused = dan.refused(unlabel)?;
    ensure!(refused.state == "55000" && refused.message.contains("rows of its own"), "{refused}");
    a.run(2, "DELETE FROM n_dan.t")?;
    dan.run(unlabel)?;
    dan.run("INSERT INTO n_dan.t VALUES (1)")?;
    a.expect("SELECT id FROM n_dan.t", "1")?;
    // The same for what has been a part of a local table.
    dan.run(
        "CREATE TABLE n_dan.p(id int PRIMARY KEY) PARTITION BY RANGE (id);
         SECURITY LABEL FOR multimaster ON TABLE n_dan.p IS 'local';
         CREATE TABLE n_dan.p1 PARTITION OF n_dan.p FOR VALUES FROM (0) TO (10)",
    )?;
    a.run(2, "INSERT INTO n_dan.p VALUES (1)")?;
    dan.run("ALTER TABLE n_dan.p DETACH PARTITION n_dan.p1")?;
    dan.run("INSERT INTO n_dan.p1 VALUES (1)")?;
    ensure!(a.ask(3, "SELECT count(*) FROM n_dan.p1")? == "0", "it has become common");
    a.run(1, "DROP TABLE n_dan.p1").map(drop)
}

/// Functions raise what they like.
fn errors_of_functions_are_no_faults(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let port = a.cluster.node(3)?.port;
    a.run(
        1,
        &format!(
            "CREATE FUNCTION n_fails(id int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
               IF current_setting('port') = '{port}' THEN RAISE 'no' USING ERRCODE = 'MY001'; END IF;
               RETURN id; END $$;
             CREATE TABLE n_failing(id int PRIMARY KEY); CREATE INDEX ON n_failing (n_fails(id))"
        ),
    )?;
    let generation = "SELECT gen_num, gen_members FROM mtm.status()";
    let before = a.ask(1, generation)?;
    // For longer than a node needs to find out that it should leave.
    for i in 0..40 {
        a.on(1)?.refused(&format!("SELECT pg_sleep(0.1); INSERT INTO n_failing VALUES ({i})"))?;
    }
    let after = a.ask(1, generation)?;
    ensure!(before == after, "the generation changed from {before} to {after}");
    all_are_online(a)?;
    a.run(1, "DROP TABLE n_failing").map(drop)
}

/// A server reads a whole string of statements before it executes the first.
fn read_with_other_settings(a: &Arena) -> Result<()> {
    let create = |name: &str| format!(r"CREATE TABLE {name}(a text DEFAULT 'x\ty')");
    let set = "SET standard_conforming_strings = off";
    let session = a.on(1)?;
    let refused = session.refused(&format!("{set}; {}", create("n_read_both")))?;
    ensure!(refused.state == "0A000" && refused.hint.contains("by itself"), "{refused}");
    let default = |name: &str| {
        format!(
            "SELECT length(pg_get_expr(adbin, adrelid)) FROM pg_attrdef WHERE adrelid = '{name}'::regclass"
        )
    };
    session.run(set)?;
    session.run(&create("n_read_off"))?;
    a.same(&default("n_read_off"))?;
    a.run(2, &create("n_read_on"))?;
    a.same(&default("n_read_on"))?;
    a.run(3, r"CREATE MATERIALIZED VIEW n_read_view AS SELECT a FROM n_read_on WHERE a ~ '\d+'")?;
    a.same("SELECT pg_get_viewdef('n_read_view')").map(drop)
}

/// Those that are kept for administrators are not for the statements of others.
fn the_last_connections(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    role(a, "n_many")?;
    let two = a.cluster.node(2)?;
    let kept: usize = a.ask(2, "SHOW superuser_reserved_connections")?.parse()?;
    let own = (0..kept).map(|_| session_of(a, 1, "n_many")).collect::<Result<Vec<_>>>()?;
    for (i, session) in own.iter().enumerate() {
        session.run(&format!("CREATE TABLE n_many.t{i}(id int PRIMARY KEY)"))?;
    }
    let mut crowd = Vec::new();
    while let Ok(session) = session_of(a, 2, "n_many") {
        crowd.push(session);
    }
    for (i, session) in own.iter().enumerate() {
        session.run(&format!("ALTER TABLE n_many.t{i} ADD v int"))?;
    }
    // Who was turned away has a place until his process has ended. Sessions that are kept stay for 5 s.
    let admins = (0..kept).map(|_| {
        until("a place is free", Duration::from_secs(2), || {
            Ok(Some(two.connect_as(DATABASE, "mtm_admin")?))
        })
    });
    let admins = admins.collect::<Result<Vec<_>>>().context("no place for administrators")?;
    drop((admins, crowd));
    Ok(())
}

/// A partition has the same limits everywhere, whatever its owner's function says on each node.
fn limits_are_computed_once(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE FUNCTION n_here() RETURNS int LANGUAGE sql AS $$ SELECT current_setting('port')::int $$;
         CREATE TABLE n_parts(id int, v text) PARTITION BY LIST (id);
         CREATE TABLE n_ranges(id int, v text) PARTITION BY RANGE (id, v)",
    )?;
    a.run(2, "CREATE TABLE n_part PARTITION OF n_parts /* ( */ FOR VALUES IN (n_here(), NULL, (1)) WITH (fillfactor = 70)")?;
    a.run(3, "CREATE TABLE n_range(id int, v text); ALTER TABLE n_ranges ATTACH PARTITION n_range FOR VALUES FROM (n_here(), 'a)''') TO (MAXVALUE, MAXVALUE)")?;
    for table in ["n_part", "n_range"] {
        a.same(&format!("SELECT pg_get_expr(relpartbound, oid), reloptions FROM pg_class WHERE relname = '{table}'"))?;
    }
    let refused =
        a.on(1)?.refused("CREATE TABLE n_none PARTITION OF n_parts FOR VALUES IN (n_nowhere())")?;
    ensure!(refused.state == "42883", "{refused}");
    Ok(())
}

/// Makes a function that fails on node 3 only, and returns what mends it.
pub(super) fn fails_on_three(a: &Arena, name: &str) -> Result<String> {
    let port = a.cluster.node(3)?.port;
    let function = |condition: &str| {
        format!(
            "CREATE OR REPLACE FUNCTION {name}(id int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
               IF {condition} THEN RAISE 'not here'; END IF; RETURN id; END $$"
        )
    };
    a.run(1, &function(&format!("current_setting('port') = '{port}'")))?;
    Ok(function("false"))
}

/// Runs a statement while node 3 is down, and starts that again.
pub(super) fn without_three(a: &Arena, sql: &str) -> Result<()> {
    let three = a.cluster.node(3)?;
    three.kill()?;
    let done = until("the others go on", SOON, || Ok(a.run(1, sql).ok().map(drop)));
    three.start()?;
    done
}

/// What others have committed is more than an index of this node.
fn indexes_whose_functions_fail_later(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let mended = fails_on_three(a, "n_later")?;
    a.run(
        1,
        "CREATE TABLE n_late(id int PRIMARY KEY); CREATE INDEX n_late_i ON n_late (n_later(id))",
    )?;
    without_three(a, "INSERT INTO n_late VALUES (1)")?;
    all_are_online(a)?;
    a.expect("SELECT id FROM n_late", "1")?;
    let problems = "SELECT count(*) FROM mtm.health() WHERE node_id = 3 AND problem LIKE '%public.n_late_i%' AND advice LIKE '%REINDEX INDEX%'";
    // A node that has just come back may be too busy to answer in time.
    until("mtm.health() says it", SOON, || Ok((a.ask(1, problems)? == "1").then_some(())))?;
    a.run(1, &mended)?;
    a.run(3, "REINDEX INDEX n_late_i")?;
    let index = "pg_index WHERE indexrelid = 'n_late_i'::regclass";
    a.expect(&format!("SELECT indisvalid AND indislive FROM {index}"), "t")?;
    a.expect("SET enable_seqscan = off; SELECT id FROM n_late WHERE n_later(id) = 1", "1")?;
    ensure!(a.ask(1, problems)? == "0", "it still says it");
    Ok(())
}

/// An administrator leaves out what a node cannot do, and has done it by hand.
fn statements_that_fail_later(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE TABLE n_past(id int PRIMARY KEY); INSERT INTO n_past VALUES (1)")?;
    let table = "CREATE TABLE n_taken(id int PRIMARY KEY)";
    admin(a, 3)?.run(table)?;
    without_three(
        a,
        &format!(
            "BEGIN; {table}; INSERT INTO n_past VALUES (2); ALTER TABLE n_past ADD at timestamptz DEFAULT now(); COMMIT"
        ),
    )?;
    stays_out(a, 3, &["multimaster.skip_statement = '"])?;
    let three = admin(a, 3)?;
    let reason = three.one("SELECT reason FROM mtm.status()")?;
    let (_, rest) = reason.split_once("skip_statement = '").context("no setting")?;
    let name = rest.split('\'').next().unwrap_or_default();
    three.run(&format!("ALTER SYSTEM SET multimaster.skip_statement = '{name}'"))?;
    three.run("SELECT pg_reload_conf()")?;
    all_are_online(a)?;
    a.expect("SELECT count(*) FROM n_past", "2")?;
    three.run("ALTER SYSTEM RESET multimaster.skip_statement")?;
    three.run("SELECT pg_reload_conf()")?;
    a.run(1, "INSERT INTO n_taken VALUES (1)")?;
    a.expect("SELECT id FROM n_taken", "1")
}

/// An index whose predicate is always true now may lack rows of the time when it was not.
fn indexes_that_seem_complete(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let function = |answer: &str| {
        format!(
            "CREATE OR REPLACE FUNCTION n_every() RETURNS bool LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN RETURN {answer}; END $$"
        )
    };
    let port = a.cluster.node(3)?.port;
    a.run(1, &function(&format!("current_setting('port') <> '{port}'")))?;
    a.run(1, "CREATE TABLE n_whole(id int, v int); CREATE INDEX n_whole_i ON n_whole(id) WHERE n_every(); INSERT INTO n_whole VALUES (1, 0)")?;
    a.run(1, &function("true"))?;
    // All processes compute the predicate anew.
    a.run(1, "ALTER INDEX n_whole_i RENAME TO n_whole_all")?;
    a.run(1, "UPDATE n_whole SET v = 1")?;
    a.expect("SELECT v FROM n_whole", "1")?;
    // As nodes ask each other whose row is missing.
    let three = a.on(3)?;
    three.run("SET enable_seqscan = off")?;
    let asked = r"SELECT trim(mtm.open_query('\x007200'::bytea || 'public.n_whole' || '\x00' || 'SELECT v FROM ONLY public.n_whole WHERE id = 1'), E'\n')";
    let found = three.one(asked)?;
    ensure!(found == "1", "found {found:?}");
    a.run(1, "DROP TABLE n_whole").map(drop)
}

/// What anybody may ask for keeps no session of a superuser waiting on another node.
fn sessions_for_everybody(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    role(a, "n_meg")?;
    let meg = session_of(a, 1, "n_meg")?;
    meg.run(
        "CREATE SEQUENCE n_meg.free; CREATE SEQUENCE n_meg.held; SET statement_timeout = '3s'",
    )?;
    let holder = a.on(2)?;
    holder.run("BEGIN; DROP SEQUENCE n_meg.held")?;
    meg.run("SELECT * FROM mtm.sequence_data('n_meg.free')")?;
    meg.refused("SELECT * FROM mtm.sequence_data('n_meg.held')")?;
    until("nobody waits for her any more", SOON, || {
        let waits =
            "SELECT count(*) FROM pg_locks WHERE relation = 'n_meg.held'::regclass AND NOT granted";
        Ok((a.ask(2, waits)? == "0").then_some(()))
    })?;
    holder.run("ROLLBACK")?;
    Ok(())
}

/// Who may not rename a role is told so at once, and keeps nobody waiting for it.
fn roles_that_others_may_not_rename(a: &Arena) -> Result<()> {
    a.run(1, "CREATE ROLE n_boss SUPERUSER; CREATE ROLE n_clerk LOGIN CREATEROLE; CREATE TABLE n_granted(id int PRIMARY KEY)")?;
    let clerk = session_of(a, 1, "n_clerk")?;
    clerk.run("SET lock_timeout = '3s'")?;
    let user = a.on(1)?;
    user.run("BEGIN; GRANT SELECT ON n_granted TO n_boss")?;
    let refused = clerk.refused("ALTER ROLE n_boss RENAME TO n_other")?;
    ensure!(refused.state == "42501", "{refused}");
    user.run("ROLLBACK")?;
    a.run(1, "DROP TABLE n_granted; DROP ROLE n_boss").map(drop)
}

/// Who chooses the name of a table cannot lock rows of another one with it.
fn rows_of_a_table_with_a_chosen_name(a: &Arena) -> Result<()> {
    // `mtm_logrep::plan::table_hash` is the same for both in schema public.
    let (one, other) = ("y_gsv3dzlg7elt30wr8m", "x2a520d50im8o_k00rij");
    for table in [one, other] {
        a.run(
            1,
            &format!("CREATE TABLE {table}(id int PRIMARY KEY); INSERT INTO {table} VALUES (1)"),
        )?;
    }
    let (holder, user) = (a.on(1)?, a.on(2)?);
    let lock = |table: &str| format!("SELECT id FROM {table} FOR UPDATE NOWAIT");
    holder.run("BEGIN")?;
    holder.run(&lock(one))?;
    user.run(&lock(other))?;
    holder.run("ROLLBACK")?;
    a.run(1, &format!("DROP TABLE {one}, {other}")).map(drop)
}

/// Parents are looked for as their owner, who needs the right to the cast.
fn cast_of_a_foreign_key(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE ROLE fk_cast; CREATE SCHEMA fk_cast AUTHORIZATION fk_cast; SET search_path = fk_cast;
         CREATE TYPE e AS ENUM ('a'); CREATE FUNCTION f(e) RETURNS int IMMUTABLE RETURN 1;
         CREATE CAST (e AS int) WITH FUNCTION f AS IMPLICIT; SET ROLE fk_cast;
         CREATE TABLE p(id int PRIMARY KEY); CREATE TABLE c(id int PRIMARY KEY, p e REFERENCES p);
         INSERT INTO p VALUES (1)",
    )?;
    a.run(1, "INSERT INTO fk_cast.c VALUES (1, 'a')")?;
    let admin = a.on(2)?;
    admin.run("SET application_name = mtm_admin")?;
    admin.run("REVOKE ALL ON FUNCTION fk_cast.f FROM PUBLIC")?;
    let error = a.on(1)?.refused("INSERT INTO fk_cast.c VALUES (2, 'a')");
    a.run(1, "DROP SCHEMA fk_cast CASCADE; DROP ROLE fk_cast")?;
    let error = error?;
    ensure!(error.state == "42501", "{error}");
    Ok(())
}

/// However it is written: other nodes would call its function, and one that returns could not refuse.
fn no_bound_travels_as_an_expression(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE n_spelled(v text) PARTITION BY LIST (v)")?;
    let create = |name: &str, rest: &str| {
        format!(
            "CREATE TABLE {name} PARTITION OF n_spelled FOR VALUES IN (current_setting('port') {rest})"
        )
    };
    a.run(1, &create("n_commented", "--\r"))?;
    if let Err(refused) = a.on(1)?.run(&create("n_continued", "|| E'a'\n'\\''")) {
        ensure!(refused.state == "0A000", "{refused}");
    }
    let port = a.cluster.node(1)?.port;
    a.run(2, &format!("INSERT INTO n_spelled VALUES ('{port}')"))?;
    a.expect("SELECT count(*) FROM n_commented", "1")
}

/// The server trusts a cast that takes the column's precision. Peers that rounded would store what no check has seen.
fn values_that_do_not_fit_their_column(a: &Arena) -> Result<()> {
    const CAST: &str =
        "CREATE CAST (nr_unfit.w AS numeric) WITH FUNCTION nr_unfit.raw AS ASSIGNMENT";
    let eve = super::on_the_side::owner(a, "nr_unfit")?;
    eve.run(
        "CREATE TYPE w AS (v numeric); CREATE FUNCTION raw(w, int) RETURNS numeric LANGUAGE plpgsql AS 'BEGIN RETURN $1.v; END';
         CREATE TABLE t(level numeric(2) PRIMARY KEY CHECK (level < 9), levels numeric(2)[])",
    )?;
    eve.run(CAST)?;
    eve.run("INSERT INTO t VALUES (ROW(8.6)::w, ARRAY[ROW(8.6)::w]); DROP CAST (w AS numeric)")?;
    a.expect("TABLE nr_unfit.t", "8.6,{8.6}")?;
    Ok(eve.run("DROP TABLE t; DROP TYPE w CASCADE").map(drop)?)
}

/// It trusts a column definition list as well.
fn values_that_do_not_fit_an_inner_type(a: &Arena) -> Result<()> {
    const ROW: &str = "SELECT x, x, ARRAY[x::level], ROW(x, y, x)::fields, ARRAY[ROW(x, y, x)::fields], levels(x, NULL)
        FROM unnest(ARRAY[ROW(8.6, 'longer'::varchar)]) u(x numeric(2), y varchar(2))";
    const STORED: &str = r#"8.6,8.6,{8.6},(8.6,longer,8.6),{"(8.6,longer,8.6)"},[8.6,)"#;
    let eve = super::on_the_side::owner(a, "nr_inner")?;
    eve.run(
        "CREATE DOMAIN level AS numeric(2); CREATE TYPE fields AS (a numeric(2), b varchar(2), c level);
         CREATE TYPE levels AS RANGE (subtype = level);
         CREATE TABLE t(k level PRIMARY KEY CHECK (k < 9), a numeric(2), b level[], c fields, d fields[], e levels);
         CREATE UNLOGGED TABLE u (LIKE t INCLUDING ALL)",
    )?;
    eve.run(&format!("INSERT INTO t {ROW}; UPDATE t SET a = a"))?;
    a.expect("TABLE nr_inner.t", STORED)?;
    a.run(2, &format!("SET search_path = nr_inner; INSERT INTO u {ROW}"))?;
    eve.run("ALTER TABLE u SET LOGGED")?;
    a.expect("TABLE nr_inner.u", STORED)?;
    // The session that has read these rows rounds its own again.
    let rounded = eve.one("SELECT '(8.6,a,8.6)'::fields")?;
    ensure!(rounded == "(9,a,9)", "{rounded}");
    Ok(eve.run("DROP TABLE t, u; DROP TYPE fields, levels, level").map(drop)?)
}

/// They are gone again when the transaction has failed.
fn new_indexes_fail_later(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let mended = fails_on_three(a, "n_at_once")?;
    a.run(1, "CREATE TABLE n_fresh(id int PRIMARY KEY); CREATE INDEX ON n_fresh (abs(id))")?;
    without_three(
        a,
        "CREATE INDEX n_fresh_i ON n_fresh (n_at_once(id)); CREATE INDEX ON n_fresh USING brin (id);
         CREATE TABLE n_passing(LIKE n_fresh INCLUDING ALL); INSERT INTO n_passing VALUES (1); DROP TABLE n_passing;
         INSERT INTO n_fresh VALUES (1), (2); UPDATE n_fresh SET id = 3 WHERE id = 2",
    )?;
    all_are_online(a)?;
    let dead = "SELECT indexrelid::regclass FROM pg_index WHERE indrelid = 'n_fresh'::regclass AND NOT indislive";
    let dead = a.ask(3, dead)?;
    ensure!(dead == "n_fresh_i", "out of use: {dead}");
    a.run(1, &mended)?;
    a.run(3, "REINDEX INDEX n_fresh_i")?;
    a.expect("SET enable_seqscan = off; SELECT sum(id) FROM n_fresh WHERE n_at_once(id) > 0", "4")
}

/// The server relies on NOT NULL when it reads a row.
fn no_local_row_lacks_a_required_value(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let mended = fails_on_three(a, "n_required")?;
    a.run(1, "CREATE TABLE n_lacking(id int); SELECT mtm.make_table_local('n_lacking')")?;
    a.run(3, "INSERT INTO n_lacking VALUES (1)")?;
    without_three(a, "ALTER TABLE n_lacking ADD c int NOT NULL DEFAULT n_required(7)")?;
    stays_out(a, 3, &["could not replay"])?;
    admin(a, 3)?.run(&mended)?;
    all_are_online(a)?;
    a.run(1, &mended)?;
    ensure!(a.ask(3, "SELECT c FROM n_lacking")? == "7", "the row lacks its value");
    a.run(1, "DROP TABLE n_lacking").map(drop)
}

fn a_retry_leaves_present_columns(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    fails_on_three(a, "n_beside")?;
    a.run(
        1,
        "CREATE TABLE n_present(id int PRIMARY KEY, c int); INSERT INTO n_present VALUES (1);
         CREATE UNLOGGED TABLE n_present_too() INHERITS (n_present); CREATE TABLE n_merged(d int) INHERITS (n_present);
         ALTER TABLE n_present ADD CONSTRAINT mtm_not_null CHECK (id > 0)",
    )?;
    without_three(
        a,
        "ALTER TABLE n_present ADD IF NOT EXISTS c int NOT NULL DEFAULT 1, ADD d int DEFAULT n_beside(7),
           ADD IF NOT EXISTS d int NOT NULL DEFAULT 1, ADD e int DEFAULT NULL, ADD f int NOT NULL DEFAULT 1",
    )?;
    all_are_online(a)?;
    a.run(3, "INSERT INTO n_present VALUES (2, NULL, NULL)")?;
    a.expect("SELECT count(c), sum(d) FROM n_present", "0,7")
}
