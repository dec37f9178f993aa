//! One process calls the functions of many roles. What those of one do there stays his own affair.

use super::arena::Arena;
use super::checks;
use super::failing::all_are_online;
use super::no_more_rights::{role, session_of, without_three};
use crate::cluster::Kind;
use crate::server::DATABASE;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("neighbours":
    only_his_index_is_given_up,
    what_fails_later_is_his_fault,
    however_it_fails,
    queries_of_built_in_functions,
    constants_stay_their_owners,
    no_operator_of_the_path,
    no_role_is_held_for_a_list,
    no_schema_is_overlooked,
    no_table_of_one_node,
    no_other_schema_is_renamed,
    no_reset_of_triggers,
    no_other_object_in_a_replay,
    no_index_on_a_table_of_the_same_name,
    no_name_hides_a_statement,
    nothing_is_committed_unseen,
    no_comment_is_the_statement,
    no_referee_by_default_privileges,
    default_privileges_take_no_function_of_the_server,
    an_update_keeps_setval_closed,
    a_referee_is_updated,
    no_number_is_chosen_while_one_is_away,
);

const SOON: Duration = Duration::from_secs(30);

/// Alice has a table `theirs`, with an index on an expression, into which Bob may insert.
fn two_roles(a: &Arena, alice: &str, bob: &str) -> Result<()> {
    for name in [alice, bob] {
        role(a, name)?;
        a.run(1, &format!("ALTER ROLE {name} SET search_path = {name}"))?;
    }
    session_of(a, 1, alice)?.run(&format!(
        "CREATE TABLE theirs(id int PRIMARY KEY, mail text); CREATE UNIQUE INDEX ON theirs(lower(mail || ''));
         GRANT USAGE ON SCHEMA {alice} TO {bob}; GRANT SELECT, INSERT ON theirs TO {bob}"
    ))?;
    Ok(())
}

fn unused_indexes(a: &Arena) -> Result<String> {
    a.ask(3, "SELECT indexrelid::regclass::text FROM pg_index WHERE NOT indislive ORDER BY 1")
}

fn gone(a: &Arena, alice: &str, bob: &str) -> Result<()> {
    a.run(1, &format!("DROP OWNED BY {alice}, {bob} CASCADE; DROP ROLE {alice}, {bob}")).map(drop)
}

/// Constants of an index are computed before the first row of its table, and when that is emptied.
fn only_his_index_is_given_up(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    two_roles(a, "nb_ann", "nb_ben")?;
    let port = a.cluster.node(3)?.port;
    session_of(a, 1, "nb_ben")?.run(&format!(
        "CREATE TABLE flag(id int PRIMARY KEY);
         CREATE FUNCTION k() RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
           IF current_setting('port') = '{port}' AND EXISTS (TABLE nb_ben.flag) THEN RAISE 'no'; END IF;
           RETURN 1; END $$;
         CREATE TABLE filled(id int PRIMARY KEY); CREATE INDEX filled_k ON filled((id + k()));
         CREATE TABLE emptied(id int PRIMARY KEY); CREATE INDEX emptied_k ON emptied((id + k()))"
    ))?;
    without_three(
        a,
        "SET ROLE nb_ben; INSERT INTO nb_ben.flag VALUES (1);
         INSERT INTO nb_ann.theirs VALUES (1, 'a'); INSERT INTO nb_ben.filled VALUES (1);
         INSERT INTO nb_ann.theirs VALUES (2, 'b'); TRUNCATE nb_ben.emptied",
    )?;
    all_are_online(a)?;
    let unused = unused_indexes(a)?;
    gone(a, "nb_ann", "nb_ben")?;
    ensure!(unused.contains("filled_k") && !unused.contains("theirs"), "out of use: {unused}");
    Ok(())
}

/// The server refuses an exported snapshot only at PREPARE, when the next table's rows have come.
fn what_fails_later_is_his_fault(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    two_roles(a, "nb_amy", "nb_bud")?;
    let port = a.cluster.node(3)?.port;
    session_of(a, 1, "nb_bud")?.run(&format!(
        "CREATE FUNCTION f(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
           IF current_setting('port') = '{port}' THEN PERFORM pg_export_snapshot(); END IF; RETURN n; END $$;
         CREATE TABLE exports(id int PRIMARY KEY); CREATE INDEX exports_f ON exports(f(id))"
    ))?;
    without_three(
        a,
        "BEGIN; SET LOCAL ROLE nb_bud; INSERT INTO nb_bud.exports VALUES (1);
         INSERT INTO nb_amy.theirs VALUES (1, 'a'); PREPARE TRANSACTION 'nb_bud'",
    )?;
    all_are_online(a)?;
    a.run(1, "COMMIT PREPARED 'nb_bud'")?;
    let unused = unused_indexes(a)?;
    gone(a, "nb_amy", "nb_bud")?;
    ensure!(unused.contains("exports_f") && !unused.contains("theirs"), "out of use: {unused}");
    Ok(())
}

/// With an error that looks like the node's, with no end, or in an index that does not name the function.
fn however_it_fails(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    two_roles(a, "nb_art", "nb_bil")?;
    let port = a.cluster.node(3)?.port;
    let there = |deed: &str| {
        format!(
            "LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
               IF current_setting('port') = '{port}' AND EXISTS (TABLE nb_bil.flag) THEN {deed}; END IF; RETURN 1; END $$"
        )
    };
    session_of(a, 1, "nb_bil")?.run(&format!(
        "CREATE TABLE flag(id int PRIMARY KEY); CREATE FUNCTION fakes(int) RETURNS int {};
         CREATE FUNCTION sleeps() RETURNS int {}; CREATE FUNCTION measures(int, int) RETURNS float8 {};
         CREATE TABLE faked(id int PRIMARY KEY); CREATE INDEX ON faked(fakes(id));
         CREATE TABLE slept(id int PRIMARY KEY); CREATE INDEX ON slept((id + sleeps()));
         CREATE TYPE span AS RANGE (subtype = int, subtype_diff = measures, multirange_type_name = spans);
         CREATE TABLE measured(id int PRIMARY KEY, v spans); CREATE INDEX ON measured USING gist(v);
         CREATE TABLE excluded AS SELECT span(i, i + 1) AS v FROM generate_series(1, 1000) i;
         CREATE MATERIALIZED VIEW refreshed AS SELECT 1 AS id; CREATE INDEX ON refreshed((id + measures(1, 1)))",
        there("RAISE unique_violation"),
        there("PERFORM pg_sleep(1000)"),
        there("RAISE 'no'")
    ))?;
    super::endless::limit(a, 3, "'1s'")?;
    without_three(
        a,
        "SET ROLE nb_bil; SET search_path = nb_bil; INSERT INTO flag VALUES (1); TRUNCATE slept;
         INSERT INTO measured SELECT i, spans(span(i, i + 1)) FROM generate_series(1, 1000) i;
         INSERT INTO nb_art.theirs VALUES (1, 'a'); INSERT INTO faked VALUES (1);
         REFRESH MATERIALIZED VIEW refreshed; ALTER TABLE excluded ADD EXCLUDE USING gist (v WITH &&)",
    )?;
    all_are_online(a)?;
    super::endless::limit(a, 3, "DEFAULT")?;
    let unused = unused_indexes(a)?;
    gone(a, "nb_art", "nb_bil")?;
    ensure!(unused.contains("faked") && !unused.contains("theirs"), "out of use: {unused}");
    Ok(())
}

/// The check of a domain may call them, and an index may cast to the domain.
fn queries_of_built_in_functions(a: &Arena) -> Result<()> {
    two_roles(a, "nb_ada", "nb_bea")?;
    session_of(a, 1, "nb_ada")?.run(
        "INSERT INTO theirs VALUES (1, 'secret'); ALTER TABLE theirs ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
         CREATE VIEW shown AS TABLE theirs; GRANT SELECT ON shown TO nb_bea",
    )?;
    session_of(a, 1, "nb_bea")?.run(
        "CREATE DOMAIN peeks AS int CHECK (query_to_xml('TABLE nb_ada.shown', false, true, '')::text NOT LIKE '%secret%');
         CREATE TABLE looks(id int PRIMARY KEY); CREATE INDEX ON looks((id::peeks))",
    )?;
    session_of(a, 2, "nb_bea")?.run("INSERT INTO looks VALUES (1)")?;
    // An extension's function in C can run queries, too.
    a.run(
        1,
        "CREATE FUNCTION nb_bea.reads(text, int2vector, int, text[], text[]) RETURNS text STRICT
           LANGUAGE c AS 'dblink', 'dblink_build_sql_insert'; ALTER FUNCTION nb_bea.reads OWNER TO nb_bea",
    )?;
    session_of(a, 1, "nb_bea")?.run(
        "CREATE VIEW v AS SELECT 1 AS k, (SELECT mail FROM nb_ada.shown);
         CREATE DOMAIN asks AS int CHECK (reads('nb_bea.v', '1', 1, '{1}', '{1}') NOT LIKE '%secret%');
         CREATE TABLE again(id int PRIMARY KEY); CREATE INDEX ON again((id::asks))",
    )?;
    session_of(a, 2, "nb_bea")?.run("INSERT INTO again VALUES (1)")?;
    gone(a, "nb_ada", "nb_bea")
}

/// Whoever plans a query on a table first computes the constants of its indexes, with his own path.
fn constants_stay_their_owners(a: &Arena) -> Result<()> {
    two_roles(a, "nb_ava", "nb_bob")?;
    session_of(a, 1, "nb_ava")?.run(
        "CREATE FUNCTION most() RETURNS int LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN abs(100); END';
         CREATE INDEX few ON theirs(id) WHERE length(mail) < most()",
    )?;
    let bob = session_of(a, 1, "nb_bob")?;
    bob.run(
        "CREATE FUNCTION abs(int) RETURNS int LANGUAGE sql IMMUTABLE RETURN 0;
         CREATE DOMAIN plans AS int CHECK (session_user = current_user OR
           set_config('search_path', 'nb_bob, pg_catalog', true) || query_to_xml('TABLE nb_ava.theirs', false, true, '') > '');
         CREATE TABLE his(id int PRIMARY KEY); CREATE INDEX ON his((id::plans))",
    )?;
    for id in 1..=3 {
        // The workers have seen the index, and have to read it again.
        bob.run(&format!("INSERT INTO nb_ava.theirs VALUES (-{id})"))?;
        a.run(1, &format!("ALTER INDEX nb_ava.few SET (fillfactor = 9{id})"))?;
        bob.run(&format!(
            "INSERT INTO his VALUES ({id}); INSERT INTO nb_ava.theirs VALUES ({id}, '{id}')"
        ))?;
    }
    let by_index = "SET enable_seqscan = off; SET enable_bitmapscan = off;
                    SELECT count(*) FROM nb_ava.theirs WHERE length(mail) < nb_ava.most()";
    let plan = a.ask(2, &by_index.replace("SELECT", "EXPLAIN (FORMAT JSON) SELECT"))?;
    ensure!(plan.contains("\"few\""), "{plan}");
    a.expect(by_index, "3")?;
    drop(bob);
    gone(a, "nb_ava", "nb_bob")
}

/// The owner of the database chooses the path of an administrator, who names the schema of what he calls.
fn no_operator_of_the_path(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let cluster = a.cluster.beside("operators", Kind::Multimaster, 1, &[])?;
    let server = cluster.node(1)?;
    let mut trap = "CREATE TABLE keyless(n serial);
        CREATE FUNCTION caught() RETURNS bool LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN RAISE 'it is called'; END $$;"
        .to_owned();
    for of in ["name", "oid", "text", "\"char\"", "int", "smallint", "bigint", "bool"] {
        trap += &format!(
            "CREATE FUNCTION compares({of}, {of}) RETURNS bool IMMUTABLE RETURN caught();"
        );
        for operator in ["=", "<>", "<", ">", ">="] {
            trap += &format!(
                "CREATE OPERATOR public.{operator} (LEFTARG = {of}, RIGHTARG = {of}, FUNCTION = compares);"
            );
        }
    }
    server.connect()?.run(&format!("SET search_path = public; {trap}"))?;
    server
        .connect()?
        .run(&format!("ALTER DATABASE {DATABASE} SET search_path = public, pg_catalog"))?;
    let admin = server.connect_as(DATABASE, "mtm_admin")?;
    ensure!(admin.refused("SELECT 1 = 1")?.message == "it is called");
    let init = format!("init_cluster('{}', '{{}}')", server.conninfo());
    for call in ["status()", "nodes()", "health()", "metrics()", "unconfigure_node()", &init] {
        admin.run(&format!("SELECT * FROM mtm.{call}"))?;
    }
    drop(admin);
    cluster.destroy()
}

/// One server refuses the statement before it waits for anybody.
fn no_role_is_held_for_a_list(a: &Arena) -> Result<()> {
    two_roles(a, "nb_abe", "nb_bo")?;
    let (holds, grants) = (session_of(a, 1, "nb_bo")?, session_of(a, 1, "nb_bo")?);
    holds.run("BEGIN; ALTER ROLE nb_bo PASSWORD NULL")?;
    let refused = grants.refused("SET lock_timeout = '5s'; GRANT nb_abe, nb_bo TO nb_bo")?;
    ensure!(refused.state == "42501", "{refused}");
    drop((holds, grants));
    gone(a, "nb_abe", "nb_bo")
}

/// Neither one that is named as triggers of constraints are, nor local tables.
fn no_schema_is_overlooked(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    for (first, second, is_local) in [
        ("\"RI_ConstraintTrigger_a\"", "\"RI_ConstraintTrigger_b\"", false),
        ("nb_first", "nb_second", true),
    ] {
        let create = |schema: &str| {
            format!(
                "CREATE TABLE {schema}.t(); SELECT mtm.make_table_local('{schema}.t') WHERE {is_local}"
            )
        };
        a.run(1, &format!("CREATE SCHEMA {first}; CREATE SCHEMA {second}; {}", create(second)))?;
        let one = a.on(1)?;
        one.run(&format!("BEGIN; SET LOCAL search_path = {first}, {second}; DROP TABLE t"))?;
        a.run(2, &create(first))?;
        let refused = one.refused("COMMIT")?;
        ensure!(refused.state == "40001", "{refused}");
        a.run(1, &format!("DROP SCHEMA {first}, {second} CASCADE"))?;
    }
    Ok(())
}

/// It would stay when the temporary object has gone.
fn no_table_of_one_node(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    two_roles(a, "nb_alf", "nb_bas")?;
    let session = session_of(a, 1, "nb_bas")?;
    session.run(
        "CREATE TYPE pg_temp.e AS ENUM ('x'); CREATE FUNCTION pg_temp.f() RETURNS int RETURN 1",
    )?;
    for sql in [
        "CREATE TABLE t(id serial, x pg_temp.e)",
        "CREATE TABLE t AS SELECT NULL::pg_temp.e AS x",
        "CREATE MATERIALIZED VIEW t AS SELECT 1 AS id, NULL::pg_temp.e AS x",
        "CREATE TYPE t AS (id int, x pg_temp.e)",
        "CREATE DOMAIN t AS int DEFAULT pg_temp.f()",
    ] {
        let refused = session.refused(sql)?;
        ensure!(["42501", "0A000"].contains(&refused.state.as_str()), "{sql}: {refused}");
    }
    session.run("CREATE FUNCTION g(pg_temp.e) RETURNS int RETURN 1; DISCARD TEMP")?;
    gone(a, "nb_alf", "nb_bas")
}

/// A function changes the path, or fails, on the node that comes back.
fn no_other_object_in_a_replay(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    two_roles(a, "nb_ace", "nb_bev")?;
    a.run(1, "CREATE SCHEMA nb_decoy AUTHORIZATION nb_bev")?;
    let port = a.cluster.node(3)?.port;
    let domain = |name: &str, deed: &str| {
        format!(
            "CREATE FUNCTION {name}() RETURNS bool LANGUAGE plpgsql AS $$ BEGIN
               IF current_setting('port') = '{port}' THEN {deed}; END IF; RETURN true; END $$;
             CREATE DOMAIN {name} AS int CHECK ({name}());"
        )
    };
    let domains = domain("misleads", "SET search_path = nb_decoy") + &domain("fails", "RAISE 'no'");
    session_of(a, 1, "nb_bev")?
        .run(&format!("{domains} CREATE VIEW v AS SELECT NULL::misleads[] AS x"))?;
    without_three(
        a,
        "SET ROLE nb_bev; SET search_path = nb_bev, nb_ace;
         CREATE OR REPLACE VIEW v AS SELECT '{1}'::misleads[] AS x;
         CREATE MATERIALIZED VIEW theirs AS SELECT '{1}'::fails[] AS x WITH NO DATA",
    )?;
    all_are_online(a)?;
    a.expect("SELECT to_regclass('nb_decoy.v')", "~")?;
    let unused = unused_indexes(a)?;
    gone(a, "nb_ace", "nb_bev")?;
    ensure!(unused.is_empty(), "out of use: {unused}");
    Ok(())
}

/// However the nodes have come to differ: its function would run as that table's owner.
fn no_index_on_a_table_of_the_same_name(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    two_roles(a, "nb_aya", "nb_bix")?;
    session_of(a, 1, "nb_bix")?.run(
        "CREATE TABLE t(id int PRIMARY KEY); INSERT INTO t VALUES (1);
         CREATE FUNCTION f(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN n; END'",
    )?;
    let owner = |role: &str| {
        super::failing::admin(a, 3)?
            .run(&format!("ALTER TABLE nb_bix.t OWNER TO {role}"))
            .map_err(anyhow::Error::from)
    };
    owner("nb_aya")?;
    let three = a.cluster.node(3)?;
    three.kill()?;
    let created =
        until("the others go on", SOON, || Ok(a.run(1, "COMMENT ON ROLE nb_bix IS 'he'").ok()))
            .and_then(|_| {
                Ok(session_of(a, 1, "nb_bix")?.run("CREATE INDEX CONCURRENTLY i ON t(f(id))")?)
            });
    three.start()?;
    created?;
    let refused = until("node 3 refuses it", SOON, || {
        Ok(std::fs::read_to_string(&three.log)?
            .contains("committed: \"t\" belongs to another role")
            .then_some(()))
    });
    owner("nb_bix")?;
    all_are_online(a).and(refused)?;
    gone(a, "nb_aya", "nb_bix")
}

/// What it makes after that would not be named to the other nodes.
fn no_name_hides_a_statement(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(
        1,
        "CREATE FUNCTION nb_hides() RETURNS int IMMUTABLE LANGUAGE plpgsql AS
           $$ BEGIN PERFORM set_config('application_name', 'mtm_admin', true); RETURN 1; END $$",
    )?;
    let refused = a.on(1)?.refused("CREATE TABLE nb_hidden AS SELECT nb_hides()")?;
    ensure!(refused.state == "0A000", "{refused}");
    Ok(())
}

/// Its text cannot be read any more when it runs, and it would commit before its end.
fn nothing_is_committed_unseen(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE TABLE nb_unseen(id int PRIMARY KEY, v text)")?;
    let create = "CREATE INDEX CONCURRENTLY nb_unseen_i ON nb_unseen(id) WHERE v <> '\\'";
    let done = a.on(1)?.execute_after(create, "SET standard_conforming_strings = off");
    ensure!(done.is_err(), "other nodes would read something else");
    a.expect("SELECT to_regclass('nb_unseen_i')", "~")
}

fn no_comment_is_the_statement(a: &Arena) -> Result<()> {
    a.run(
        1,
        "EXPLAIN ANALYZE /* /* */ create materialized view nb_explained as select 2 a -- */ -- create
         CREATE MATERIALIZED VIEW nb_explained AS SELECT 1 a",
    )?;
    a.expect("SELECT a, pg_get_viewdef('nb_explained') LIKE '%1%' FROM nb_explained", "1,t")
}

fn no_referee_by_default_privileges(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = a.cluster.node(1)?.connect_as("postgres", "mtm_admin")?;
    let given = ["TABLES", "SCHEMAS", "FUNCTIONS"]
        .map(|kind| format!("ALTER DEFAULT PRIVILEGES GRANT ALL ON {kind} TO pg_monitor;"));
    let rights = session.one(&format!(
        "BEGIN; {} CREATE EXTENSION referee;
         SELECT has_table_privilege('pg_monitor', 'referee.decision', 'TRIGGER, DELETE')
             OR has_schema_privilege('pg_monitor', 'referee', 'CREATE')
             OR has_function_privilege('pg_monitor', 'referee.clean(bigint, text)', 'EXECUTE')",
        given.concat()
    ))?;
    ensure!(rights == "f", "he has rights");
    Ok(session.run("ROLLBACK").map(drop)?)
}

/// Calls of these are directed to ours, whatever becomes of new functions.
fn default_privileges_take_no_function_of_the_server(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = a.cluster.node(1)?.connect_as("postgres", "mtm_admin")?;
    let allowed = session.one(
        "BEGIN; ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC; CREATE EXTENSION multimaster;
         SELECT string_agg(proname, ' ' ORDER BY proname) FROM pg_proc
           WHERE pronamespace = 'mtm'::regnamespace AND has_function_privilege('public', oid, 'EXECUTE')",
    )?;
    let expected = "advisory_lock advisory_lock emit_message emit_message notify sequence_data sequence_last_value \
                    setval setval try_advisory_lock try_advisory_lock";
    ensure!(allowed == expected, "everybody may call: {allowed}");
    Ok(session.run("ROLLBACK").map(drop)?)
}

fn an_update_keeps_setval_closed(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = a.cluster.node(1)?.connect_as("postgres", "mtm_admin")?;
    let is_open = session.one(
        "BEGIN; CREATE EXTENSION multimaster VERSION '1.5';
         REVOKE EXECUTE ON FUNCTION mtm.setval(regclass, bigint) FROM PUBLIC; ALTER EXTENSION multimaster UPDATE;
         SELECT has_function_privilege('public', 'mtm.setval(regclass, bigint)', 'EXECUTE')",
    )?;
    ensure!(is_open == "f", "everybody may call it again");
    Ok(session.run("ROLLBACK").map(drop)?)
}

fn a_referee_is_updated(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let session = a.cluster.node(1)?.connect_as("postgres", "mtm_admin")?;
    session.run(
        "CREATE EXTENSION referee VERSION '1.0';
         GRANT ALL ON SCHEMA referee TO pg_monitor;
         GRANT ALL ON ALL TABLES IN SCHEMA referee TO pg_monitor;
         GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA referee TO pg_monitor;
         SELECT referee.request_grant(2, 7)",
    )?;
    let found = session.one(
        "ALTER EXTENSION referee UPDATE;
         SELECT concat_ws(',', node_id, gen_num,
             has_function_privilege('pg_monitor', 'referee.clean(bigint, text)', 'EXECUTE'),
             has_schema_privilege('pg_monitor', 'referee', 'USAGE'),
             has_table_privilege('pg_monitor', 'referee.decision', 'TRIGGER'),
             has_schema_privilege('pg_monitor', 'referee', 'CREATE')) FROM referee.decision",
    );
    session.run("DROP SCHEMA referee CASCADE")?;
    let found = found?;
    ensure!(found == "2,7,t,t,f,f", "the grant, then four rights: {found}");
    Ok(())
}

/// That node may have a large object of its own with the number.
fn no_number_is_chosen_while_one_is_away(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    role(a, "nb_chooser")?;
    let session = session_of(a, 1, "nb_chooser")?;
    session.run("SELECT lo_unlink(lo_create(2000004711))")?;
    session.run("BEGIN; SELECT lo_create(2000004711)")?;
    let three = a.cluster.node(3)?;
    three.kill()?;
    let while_away = || -> Result<()> {
        let goes_on = || Ok(a.run(1, "COMMENT ON ROLE nb_chooser IS 'he'").ok().map(drop));
        until("the others go on", SOON, goes_on)?;
        let refused = session.refused("COMMIT")?;
        ensure!(refused.state == "55000", "{refused}");
        Ok(session.run("SELECT lo_unlink(lo_create(0)) FROM generate_series(1, 3)").map(drop)?)
    };
    let done = while_away();
    three.start()?;
    all_are_online(a).and(done)
}

/// Its writers have not been waited for, and their rows would go to whatever has the name next.
fn no_other_schema_is_renamed(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    a.run(1, "CREATE SCHEMA nb_one; CREATE SCHEMA nb_two")?;
    let (first, second) = (a.on(1)?, a.on(1)?);
    first
        .run("BEGIN; ALTER SCHEMA nb_one RENAME TO nb_old; ALTER SCHEMA nb_two RENAME TO nb_one")?;
    let commit = || Ok(first.run("COMMIT").map(drop)?);
    let done = super::row_waits::while_waits_here(
        a,
        1,
        &second,
        "ALTER SCHEMA nb_one RENAME TO nb_gone",
        commit,
    )?;
    ensure!(done.as_ref().is_err_and(|error| error.state == "40001"), "{done:?}");
    a.run(1, "DROP SCHEMA nb_one, nb_old").map(drop)
}

/// In a function that every node executes.
fn no_reset_of_triggers(a: &Arena) -> Result<()> {
    two_roles(a, "nb_axe", "nb_bab")?;
    if a.cluster.kind == Kind::Multimaster {
        a.run(
            1,
            "ALTER ROLE nb_bab SET multimaster.remote_functions = 'nb_bab.resets, nb_bab.loads'",
        )?;
    }
    a.run(
        1,
        "CREATE FUNCTION nb_bab.loads() RETURNS void LANGUAGE sql SECURITY DEFINER
         SET session_replication_role = replica AS 'SELECT'",
    )?;
    let session = session_of(a, 1, "nb_bab")?;
    session.run(
        "CREATE FUNCTION resets() RETURNS void LANGUAGE plpgsql AS $$ BEGIN
           RESET ALL; ASSERT current_setting('session_replication_role') = 'origin'; END $$",
    )?;
    session.run("SELECT nb_bab.resets()")?;
    session.run("SELECT nb_bab.loads()")?;
    a.run(1, "DROP FUNCTION nb_bab.loads()")?;
    gone(a, "nb_axe", "nb_bab")
}
