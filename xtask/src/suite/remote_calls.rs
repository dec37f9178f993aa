//! A remote function finds its caller's session on every node, and nothing of anybody else's.

use super::arena::Arena;
use super::checks;
use super::no_more_rights::{role, session_of};
use super::on_the_side::owner;
use crate::server::DATABASE;
use crate::session::Session;
use anyhow::{Result, ensure};

checks!("remote_calls":
    the_role_that_was_set_stays,
    deferred_triggers_have_that_role,
    deferred_exclusions_have_it_too,
    no_argument_names_what_is_temporary,
    read_only_everywhere,
    custom_settings_pass_a_definer,
    reset_leads_where_it_does_for_the_caller,
    reset_lets_triggers_fire_again,
    no_index_seeds_their_numbers,
    no_null_becomes_a_text,
    their_tables_are_like_others,
    their_plans_serve_clients,
    what_is_temporary_stays_so,
    a_revoked_language_is_named,
    a_closed_schema_is_named,
);

/// A session of a new role, in whose schema `f()` is a remote function with this body, and `notes` a table for all.
fn caller(a: &Arena, name: &str, body: &str) -> Result<Session> {
    role(a, name)?;
    a.run(
        1,
        &format!(
            "ALTER ROLE {name} SET multimaster.remote_functions = '{name}.f';
             ALTER ROLE {name} SET search_path = {name};
             CREATE UNLOGGED TABLE {name}.notes(note text);
             GRANT USAGE ON SCHEMA {name} TO PUBLIC; GRANT ALL ON {name}.notes TO PUBLIC;
             CREATE FUNCTION {name}.f() RETURNS void LANGUAGE plpgsql AS $$ BEGIN {body}; END $$"
        ),
    )?;
    session_of(a, 1, name)
}

/// As behind a pool that logs in as one role and sets another one for each request.
fn the_role_that_was_set_stays(a: &Arena) -> Result<()> {
    let body = "PERFORM audits(); INSERT INTO notes VALUES (current_user || ' ' || current_setting('role'))";
    let pool = caller(a, "rc_pool", body)?;
    a.run(
        1,
        "CREATE ROLE rc_web; CREATE ROLE rc_auditor; GRANT rc_web, rc_auditor TO rc_pool;
         CREATE FUNCTION rc_pool.audits() RETURNS int LANGUAGE sql SET role = rc_auditor AS 'SELECT 1'",
    )?;
    for statement in ["BEGIN", "SET ROLE rc_web", "SELECT f()", "RESET ROLE", "SELECT f()"] {
        pool.run(statement)?;
    }
    pool.run("CREATE TABLE own AS SELECT 1; COMMIT")?;
    a.expect("SELECT note FROM rc_pool.notes ORDER BY 1", "rc_pool none;rc_web rc_web")?;
    a.expect(
        "SELECT relowner::regrole FROM pg_class WHERE oid = 'rc_pool.own'::regclass",
        "rc_pool",
    )
}

/// As a tool for migrations, which logs in as a superuser.
fn deferred_triggers_have_that_role(a: &Arena) -> Result<()> {
    caller(a, "rc_defers", "INSERT INTO t VALUES (1)")?.run(
        "CREATE TABLE t(id int PRIMARY KEY);
         CREATE FUNCTION late() RETURNS trigger LANGUAGE plpgsql
           AS 'BEGIN INSERT INTO rc_defers.notes VALUES (current_user); RETURN NULL; END';
         CREATE CONSTRAINT TRIGGER late AFTER INSERT ON t INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION late()",
    )?;
    let tool = a.on(1)?;
    tool.run("SET multimaster.remote_functions = 'rc_defers.f'; SET search_path = rc_defers; SET ROLE rc_defers")?;
    tool.run("SELECT f()")?;
    a.expect("SELECT note FROM rc_defers.notes", "rc_defers")
}

fn deferred_exclusions_have_it_too(a: &Arena) -> Result<()> {
    caller(a, "rc_excludes", "INSERT INTO t VALUES (1, 1), (2, 1); DELETE FROM t WHERE id = 1")?.run(
        "CREATE FUNCTION k(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           IF current_user <> 'rc_excludes' THEN RAISE 'runs as %', current_user; END IF; RETURN $1; END $$;
         CREATE TABLE t(id int PRIMARY KEY, n int, EXCLUDE (k(n) WITH =) INITIALLY DEFERRED)",
    )?;
    let tool = a.on(1)?;
    tool.run("SET multimaster.remote_functions = 'rc_excludes.f'; SET search_path = rc_excludes; SET ROLE rc_excludes")?;
    tool.run("SELECT f()")?;
    a.expect("SELECT id FROM rc_excludes.t", "2")?;
    a.run(1, "DROP TABLE rc_excludes.t").map(drop)
}

/// On other nodes the name would be the permanent table's.
fn no_argument_names_what_is_temporary(a: &Arena) -> Result<()> {
    let session = caller(a, "rc_names", "NULL")?;
    session.run("CREATE TABLE t(id int PRIMARY KEY); CREATE TYPE box_of AS (n int, r regclass)")?;
    let values =
        [("regclass", "t"), ("regtype", "t[]"), ("regclass[]", "{notes,t}"), ("box_of", "(1,t)")];
    for (of, value) in values {
        session.run(&format!(
            "CREATE FUNCTION f({of}) RETURNS void LANGUAGE sql AS 'INSERT INTO notes VALUES ($1::text)'"
        ))?;
        let call = format!("SELECT f('{value}'::{of})");
        session.run("CREATE TEMP TABLE t()")?;
        let error = session.refused(&call)?;
        ensure!(error.state == "0A000", "{of}: {error}");
        session.run("ALTER TABLE pg_temp.t RENAME TO aside")?;
        session.run(&call)?;
        session.run("DROP TABLE aside")?;
    }
    a.expect("SELECT count(*) FROM rc_names.notes", "4")
}

fn read_only_everywhere(a: &Arena) -> Result<()> {
    let body = "INSERT INTO notes VALUES ('') ; EXCEPTION WHEN read_only_sql_transaction THEN NULL";
    let reader = caller(a, "rc_reader", body)?;
    reader.run("BEGIN READ ONLY; SELECT f(); COMMIT")?;
    a.expect("SELECT count(*) FROM rc_reader.notes", "0")?;
    reader.run("SELECT f()")?;
    a.expect("SELECT count(*) FROM rc_reader.notes", "1")
}

fn custom_settings_pass_a_definer(a: &Arena) -> Result<()> {
    let body = "INSERT INTO notes VALUES (current_setting('rc.tenant', true));
        LOAD 'auto_explain'; INSERT INTO notes VALUES (current_setting('auto_explain.log_analyze'))";
    let tenant = caller(a, "rc_tenant", body)?;
    a.run(
        1,
        "CREATE FUNCTION rc_tenant.wrapper() RETURNS void SECURITY DEFINER LANGUAGE plpgsql
           AS 'BEGIN PERFORM rc_tenant.f(); END'",
    )?;
    // The second one is for superusers, which nobody knows before its library is loaded.
    tenant.run("SET rc.tenant = '7'; SET auto_explain.log_analyze = on; SELECT wrapper()")?;
    a.expect("SELECT note FROM rc_tenant.notes ORDER BY 1", "7;off")
}

/// To what its client or its role has given the session, not to what a worker has.
fn reset_leads_where_it_does_for_the_caller(a: &Arena) -> Result<()> {
    let note = "INSERT INTO rc_resets.notes VALUES (concat_ws(' ', current_setting('TimeZone'),
        current_setting('search_path'), current_setting('rc.tenant')))";
    let resets = [
        "RESET TIME ZONE",
        "SET LOCAL search_path TO DEFAULT",
        "RESET \"RC\".tenant",
        "SET TIME ZONE 'Africa/Lagos'; RESET ALL",
    ];
    let body = resets.map(|reset| format!("{reset}; {note}")).join(";");
    caller(a, "rc_resets", &body)?.run("ALTER ROLE rc_resets SET TIME ZONE 'Asia/Tokyo'")?;
    a.run(1, "ALTER ROLE rc_resets SET rc.tenant = 'stored'")?;
    let session = session_of(a, 1, "rc_resets")?;
    session.run("SET TIME ZONE 'Europe/Oslo'; SET search_path = set; SET rc.tenant = 'set'")?;
    session.run("SELECT rc_resets.f()")?;
    a.expect(
        "SELECT note FROM rc_resets.notes ORDER BY ctid",
        "Asia/Tokyo set set;Asia/Tokyo rc_resets set;Asia/Tokyo rc_resets stored;Asia/Tokyo rc_resets stored",
    )?;

    a.extension_file("resets.control", "default_version = '1'\nsuperuser = false\n")?;
    a.extension_file("resets--1.sql", &format!("RESET ALL; {note}"))?;
    a.run(1, &format!("GRANT CREATE ON DATABASE {DATABASE} TO rc_resets"))?;
    session.run("SET TIME ZONE 'Europe/Oslo'; CREATE EXTENSION resets SCHEMA rc_resets")?;
    session.run("DROP EXTENSION resets")?;
    a.run(1, &format!("REVOKE CREATE ON DATABASE {DATABASE} FROM rc_resets"))?;
    a.expect("SELECT count(*) FROM rc_resets.notes WHERE note = 'Asia/Tokyo rc_resets stored'", "3")
}

fn reset_lets_triggers_fire_again(a: &Arena) -> Result<()> {
    let quietly = "SET session_replication_role = replica; INSERT INTO t VALUES ('quiet')";
    let body = format!(
        "{quietly}; RESET session_replication_role; INSERT INTO t VALUES ('named');
         {quietly}; RESET ALL; INSERT INTO rc_loads.t VALUES ('all')"
    );
    caller(a, "rc_loads", &body)?.run(
        "CREATE TABLE t(v text);
         CREATE FUNCTION notes() RETURNS trigger LANGUAGE plpgsql
           AS 'BEGIN INSERT INTO rc_loads.notes VALUES (NEW.v); RETURN NULL; END';
         CREATE TRIGGER notes AFTER INSERT ON t FOR EACH ROW EXECUTE FUNCTION notes()",
    )?;
    let tool = a.on(1)?;
    tool.run("SET multimaster.remote_functions = 'rc_loads.f'; SET search_path = rc_loads")?;
    tool.run("SELECT f()")?;
    a.expect("SELECT note FROM rc_loads.notes ORDER BY 1", "all;named")
}

fn no_index_seeds_their_numbers(a: &Arena) -> Result<()> {
    let drawer = caller(a, "rc_drawer", "INSERT INTO notes VALUES (random())")?;
    let seeder = owner(a, "rc_seeder")?;
    seeder.run(
        "CREATE FUNCTION seeds(int) RETURNS int IMMUTABLE LANGUAGE plpgsql
           AS 'BEGIN PERFORM setseed(0.5); RETURN $1; END';
         CREATE TABLE t(id int); CREATE INDEX ON t (seeds(id))",
    )?;
    for _ in 0..5 {
        seeder.run("INSERT INTO t VALUES (1)")?;
        drawer.run("SELECT f()")?;
    }
    a.expect("SELECT count(DISTINCT note) FROM rc_drawer.notes", "5")
}

/// Arguments of a remote function travel as text, and are read under its caller's settings.
fn no_null_becomes_a_text(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE rs_nulls(id int PRIMARY KEY, is_null bool);
         CREATE FUNCTION rs_notes(id int, given text[]) RETURNS void LANGUAGE sql
           AS 'INSERT INTO public.rs_nulls VALUES (id, given[1] IS NULL)'",
    )?;
    let session = a.on(1)?;
    session.run("SET multimaster.remote_functions = 'public.rs_notes'")?;
    session.run("SELECT rs_notes(1, ARRAY[NULL]::text[])")?;
    session.run("SET array_nulls = off")?;
    if let Err(error) = session.run("SELECT rs_notes(2, ARRAY[NULL]::text[])") {
        ensure!(error.state == "0A000", "{error}");
    }
    a.expect("SELECT bool_and(is_null) FROM rs_nulls", "t")
}

fn their_tables_are_like_others(a: &Arena) -> Result<()> {
    let body = "CREATE TABLE t(id serial, v int); INSERT INTO t(v) VALUES (0), (0)";
    caller(a, "rc_maker", body)?.run("SELECT f()")?;
    super::shares::is_ready_on_all_nodes(a, "rc_maker.t")
}

/// A session keeps the plans of a function that a remote one has called first.
fn their_plans_serve_clients(a: &Arena) -> Result<()> {
    let client = caller(a, "rc_planner", "PERFORM locks()")?;
    client.run(
        "CREATE FUNCTION locks() RETURNS void LANGUAGE plpgsql
           AS 'BEGIN PERFORM pg_advisory_xact_lock(4711); END'",
    )?;
    client.run("SELECT f()")?;
    client.run("BEGIN; SELECT locks()")?;
    a.expect("SELECT pg_try_advisory_xact_lock(4711)", "f")
}

/// The server knows its own temporary schemas by their names.
fn what_is_temporary_stays_so(a: &Arena) -> Result<()> {
    let tried = [
        "CREATE TEMP TABLE m(); ALTER TABLE m SET SCHEMA rc_moves",
        "CREATE DOMAIN pg_temp.m AS int; ALTER DOMAIN m SET SCHEMA rc_moves",
        "CREATE FUNCTION pg_temp.m() RETURNS int RETURN 1; ALTER FUNCTION pg_temp.m() SET SCHEMA rc_moves",
        "ALTER TABLE t SET SCHEMA pg_temp",
"ALTER FUNCTION missing() SET SCHEMA rc_moves",
    ]
    .map(|what| format!("BEGIN {what}; RAISE 'done: {what}'; EXCEPTION WHEN feature_not_supported OR undefined_function THEN END"));
    let session = caller(
        a,
        "rc_moves",
        &format!("{}; ALTER TABLE t SET SCHEMA rc_target", tried.join("; ")),
    )?;
    a.run(1, "CREATE SCHEMA rc_target AUTHORIZATION rc_moves")?;
    session.run("CREATE TABLE t(id int PRIMARY KEY)")?;
    session.run("SELECT f()")?;
    a.expect("SELECT count(*) FROM rc_target.t", "0")
}

/// Peers execute a block in that language for these. No retry would help.
fn a_revoked_language_is_named(a: &Arena) -> Result<()> {
    let mute = caller(a, "rc_mute", "NULL")?;
    a.run(1, "CREATE UNLOGGED TABLE rc_mute.u(id int PRIMARY KEY); ALTER TABLE rc_mute.u OWNER TO rc_mute")?;
    a.run(2, "INSERT INTO rc_mute.u VALUES (1)")?;
    a.run(1, "REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC")?;
    let refusals = ["SELECT f()", "ALTER TABLE u SET LOGGED"].map(|sql| mute.refused(sql));
    a.run(1, "GRANT USAGE ON LANGUAGE plpgsql TO PUBLIC; DROP TABLE rc_mute.u")?;
    for refused in refusals {
        let refused = refused?;
        ensure!(refused.state == "42501" && refused.hint.contains("GRANT USAGE"), "{refused}");
    }
    mute.run("SELECT f()")?;
    Ok(())
}

/// Peers read the types of arguments by their names.
fn a_closed_schema_is_named(a: &Arena) -> Result<()> {
    let outside = caller(a, "rc_outside", "NULL")?;
    a.run(
        1,
        "CREATE SCHEMA rc_closed; CREATE TYPE rc_closed.e AS ENUM ('a');
         CREATE FUNCTION rc_outside.f(rc_closed.e) RETURNS void LANGUAGE plpgsql AS 'BEGIN END'",
    )?;
    let refused = outside.refused("SELECT f('a')")?;
    ensure!(refused.state == "42501" && refused.message.contains("rc_closed"), "{refused}");
    a.run(1, "GRANT USAGE ON SCHEMA rc_closed TO rc_outside")?;
    outside.run("SELECT f('a')")?;
    Ok(())
}
