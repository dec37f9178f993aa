//! Statements that name a session's temporary schema, or look into its tables.

use super::arena::Arena;
use super::checks;
use super::failover::all_online;
use super::value_waits::fails;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

checks!("temporary_names":
    schemas_are_each_nodes_own,
    types_of_temporary_columns,
    functions_that_read_temporary_tables,
    roles_go_despite_temporary_schemas,
    what_another_nodes_session_needs_stays,
);

fn schemas_are_each_nodes_own(a: &Arena) -> Result<()> {
    a.run(1, "CREATE ROLE tn_guest; CREATE SCHEMA tn_common")?;
    let session = a.on(1)?;
    session.run("CREATE TEMP TABLE tn_own(v text)")?;
    let own = session.one("SELECT pg_my_temp_schema()::regnamespace")?;
    let toast = own.replace("pg_", "pg_toast_");
    // As if a session with the same number had had temporary tables there.
    super::failing::admin(a, 2)?.run(&format!(
        "SET allow_system_table_mods = on; CREATE SCHEMA IF NOT EXISTS {own}; CREATE SCHEMA IF NOT EXISTS {toast}"
    ))?;
    for schema in [&toast, &own] {
        let state = format!(
            "SELECT nspowner, nspacl, obj_description(n.oid, 'pg_namespace'),
                    (SELECT count(*) FROM pg_depend WHERE refobjid = n.oid AND classid <> 'pg_proc'::regclass)
             FROM pg_namespace n WHERE nspname = '{schema}'"
        );
        for statement in [
            "GRANT USAGE ON SCHEMA @ TO tn_guest",
            "REVOKE ALL ON SCHEMA @ FROM tn_guest",
            "GRANT CREATE ON SCHEMA tn_common, @ TO tn_guest",
            "COMMENT ON SCHEMA @ IS 'mine'",
            "ALTER DEFAULT PRIVILEGES IN SCHEMA @ GRANT SELECT ON TABLES TO tn_guest",
            "ALTER DEFAULT PRIVILEGES IN SCHEMA @ REVOKE SELECT ON TABLES FROM tn_guest",
            "CREATE TYPE @.tn_kind AS ENUM ()",
            "ALTER SCHEMA @ OWNER TO tn_guest",
        ] {
            let statement = statement.replace('@', schema);
            let (here, there) = (a.ask(1, &state)?, a.ask(2, &state)?);
            session.run(&statement).with_context(|| statement.clone())?;
            ensure!(a.ask(1, &state)? != here, "{statement} has done nothing");
            ensure!(a.ask(2, &state)? == there, "{statement} has reached node 2");
        }
    }
    a.expect("SELECT has_schema_privilege('tn_guest', 'tn_common', 'CREATE')", "t")?;
    fails(&session, &format!("ALTER SCHEMA {own} RENAME TO tn_lasting"), "0A000")?;
    let both = format!(
        "ALTER DEFAULT PRIVILEGES IN SCHEMA tn_common, {own} GRANT SELECT ON TABLES TO tn_guest"
    );
    fails(&session, &both, "0A000")?;
    fails(&session, &format!("ALTER EXTENSION plpgsql ADD SCHEMA {own}"), "0A000")?;
    // Rights there keep no node from dropping their role.
    for id in [1, 2] {
        session.run(&format!(
            "CREATE ROLE tn_gone; GRANT USAGE ON SCHEMA {own} TO tn_gone;
             ALTER DEFAULT PRIVILEGES IN SCHEMA {own} GRANT SELECT ON TABLES TO tn_gone"
        ))?;
        a.run(id, "DROP OWNED BY tn_gone; DROP ROLE tn_gone")?;
    }

    session.run(&format!("DROP SCHEMA {own} CASCADE"))?;
    session.run(&format!("DROP SCHEMA IF EXISTS {own}, tn_common, {toast} CASCADE"))?;
    let left = format!(
        "SELECT count(*) FROM pg_namespace WHERE nspname IN ('{own}', '{toast}', 'tn_common')"
    );
    ensure!([a.ask(1, &left)?, a.ask(2, &left)?] == ["0", "2"], "other schemas were dropped");
    a.run(3, "DROP ROLE tn_guest").map(drop)
}

fn types_of_temporary_columns(a: &Arena) -> Result<()> {
    // Other nodes would find this one.
    a.run(
        1,
        "CREATE TABLE tn_model(id bool PRIMARY KEY); CREATE TYPE \"tn Mood\" AS ENUM ('calm')",
    )?;
    let session = a.on(2)?;
    session
        .run("CREATE TEMP TABLE tn_model(id bigint, \"%type\" varchar(5)[], mood \"tn Mood\")")?;
    session.run(
        "SELECT 1; CREATE FUNCTION tn_typed(a tn_model.id%TYPE, b pg_temp.tn_model.\"%type\" % /* type */ type,
             c public.tn_model.id%TYPE DEFAULT 5 % 2 = 1) RETURNS SETOF tn_model.mood%TYPE
           LANGUAGE plpgsql AS 'BEGIN RETURN NEXT ''calm''; END';
         CREATE FUNCTION tn_table(tn_model.id%TYPE) RETURNS TABLE(v tn_model.id%TYPE) LANGUAGE sql AS 'SELECT $1';
         CREATE PROCEDURE tn_body(INOUT a tn_model.id%TYPE) LANGUAGE plpgsql AS 'DECLARE b tn_model.mood%TYPE; BEGIN END';
         CREATE AGGREGATE tn_sum(tn_model.id%TYPE) (sfunc = int8pl, stype = tn_model.id%TYPE)",
    )?;
    a.expect("SELECT tn_typed(1, '{x}'), tn_table(2), tn_sum(3)", "calm,2,3")?;
    // Here it is only a way to write a string.
    session.run("CREATE AGGREGATE tn_join(text) (sfunc = textcat, stype = text, initcond = tn_model.id%TYPE)")?;
    a.expect("SELECT tn_join('!')", "tn_model.id%TYPE!")?;
    let hidden = "CREATE SCHEMA tn_private; CREATE TYPE tn_private.kind AS ENUM (); CREATE ROLE tn_outsider;
         CREATE TEMP TABLE tn_hidden(v tn_private.kind); CREATE SCHEMA AUTHORIZATION tn_outsider; SET ROLE tn_outsider;
         CREATE FUNCTION tn_outsider.f(tn_hidden.v%TYPE) RETURNS int RETURN 1";
    fails(&session, hidden, "0A000")?;
    for statement in [
        "CREATE SCHEMA tn_granting GRANT ALL ON FUNCTION tn_table(tn_model.id%TYPE) TO PUBLIC",
        "COMMENT ON FUNCTION tn_table(tn_model.id%TYPE) IS 'tn_model.id%TYPE'",
        "REVOKE ALL ON FUNCTION tn_table(tn_model.id%TYPE) FROM PUBLIC",
        "ALTER FUNCTION tn_table(tn_model.id%TYPE) STABLE",
        "ALTER FUNCTION tn_table(tn_model.id%TYPE) RENAME TO tn_renamed",
        "DROP ROUTINE tn_renamed(tn_model.id%TYPE), tn_body(tn_model.id%TYPE)",
    ] {
        session.run(statement).context(statement)?;
    }
    a.expect("SELECT count(*) FROM pg_proc WHERE proname IN ('tn_renamed', 'tn_body')", "0")
}

/// Other nodes call them, too. Nobody is told to repeat what can never succeed.
fn functions_that_read_temporary_tables(a: &Arena) -> Result<()> {
    let session = a.on(1)?;
    session.run(
        "CREATE TEMP TABLE tn_limit AS SELECT 10 AS most;
         CREATE FUNCTION tn_most() RETURNS int STABLE LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT most FROM tn_limit); END';
         CREATE FUNCTION tn_most_sql() RETURNS int STABLE LANGUAGE sql AS 'SELECT most FROM pg_temp.tn_limit';
         CREATE DOMAIN tn_small AS int; CREATE TABLE tn_rows(id int PRIMARY KEY, v tn_small); INSERT INTO tn_rows VALUES (1, 1)",
    )?;
    session.run("ALTER TABLE tn_rows ADD CONSTRAINT tn_later CHECK (id < tn_most()) NOT VALID")?;
    for statement in [
        "ALTER TABLE tn_rows ADD most int DEFAULT tn_most()",
        "BEGIN; ALTER TABLE tn_rows ADD most int DEFAULT tn_most_sql(); DROP TABLE tn_limit; COMMIT",
        "ALTER TABLE tn_rows VALIDATE CONSTRAINT tn_later",
        "ALTER DOMAIN tn_small ADD CHECK (VALUE < tn_most())",
    ] {
        fails(&session, statement, "0A000").context(statement)?;
    }
    // For these they do not.
    session.run("ALTER TABLE tn_rows ADD CHECK (v < tn_most())")?;
    session.run("ALTER TABLE tn_rows ADD most int; UPDATE tn_rows SET most = tn_most()")?;
    a.expect("SELECT most FROM tn_rows", "10")?;
    a.run(2, "DROP TABLE tn_rows").map(drop)
}

/// The node that drops a role cannot know what it has in those of others.
fn roles_go_despite_temporary_schemas(a: &Arena) -> Result<()> {
    let roles = "tn_user, tn_second, tn_reader, tn_maker, tn_owner";
    a.run(1, "CREATE ROLE tn_giver")?;
    let session = a.on(3)?;
    session.run("CREATE TEMP TABLE tn_left(v serial); CREATE TEMP TABLE tn_shown(v text)")?;
    let own = session.one("SELECT pg_my_temp_schema()::regnamespace")?;
    let give = || -> Result<()> {
        roles
            .split(", ")
            .try_for_each(|role| a.run(1, &format!("CREATE ROLE {role}")).map(drop))?;
        session.run(&format!(
            "GRANT USAGE ON SCHEMA {own} TO tn_user, tn_giver WITH GRANT OPTION;
             SET ROLE tn_giver; GRANT USAGE ON SCHEMA {own} TO tn_second; RESET ROLE;
             ALTER DEFAULT PRIVILEGES IN SCHEMA {own} GRANT SELECT ON TABLES TO tn_reader;
             ALTER DEFAULT PRIVILEGES FOR ROLE tn_maker IN SCHEMA {own} GRANT SELECT ON TABLES TO tn_giver, tn_owner;
             ALTER SCHEMA {own} OWNER TO tn_owner"
        ))?;
        Ok(())
    };
    give()?;
    // A superuser revokes in the owner's name.
    a.run(1, "ALTER ROLE tn_giver SUPERUSER")?;
    a.run(1, &format!("DROP ROLE {roles}; ALTER ROLE tn_giver NOSUPERUSER"))?;

    give()?;
    // A crash leaves these behind.
    session
        .run("ALTER TABLE tn_left OWNER TO tn_owner; GRANT SELECT (v) ON tn_shown TO tn_user")?;
    session.run(
        "CREATE TEMP TABLE tn_passed(v text); GRANT SELECT (v) ON tn_passed TO tn_giver WITH GRANT OPTION;
         SET ROLE tn_giver; GRANT SELECT (v) ON tn_passed TO tn_second; RESET ROLE",
    )?;
    // A commit that is flushed, and all before it.
    a.run(3, "COMMENT ON ROLE tn_giver IS 'stays'")?;
    // Or the session would see its server end, and tidy up.
    a.cluster.node(3)?.freeze();
    a.cluster.node(3)?.kill()?;
    until("the roles are dropped without node 3", Duration::from_secs(40), || {
        Ok(a.run(1, &format!("DROP ROLE IF EXISTS {roles}")).ok())
    })?;
    a.cluster.node(3)?.start()?;
    all_online(a)?;
    a.expect("SELECT to_regrole('tn_owner') IS NULL", "t")?;
    a.run(2, "DROP ROLE tn_giver").map(drop)
}

/// No new try would help, so it is no 40001.
fn what_another_nodes_session_needs_stays(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE tn_needed(id serial PRIMARY KEY, v int); CREATE TYPE tn_sort AS ENUM ();
         CREATE FUNCTION tn_one() RETURNS int RETURN 1; CREATE TYPE tn_pair AS (a int, b int)",
    )?;
    let (dropper, other) = (a.on(1)?, a.on(2)?);
    for (needs, drop) in [
        ("CREATE TEMP VIEW tn_needs AS TABLE tn_needed", "DROP TABLE tn_needed"),
        ("CREATE TEMP VIEW tn_needs AS TABLE tn_needed", "ALTER TABLE tn_needed DROP v"),
        ("CREATE TEMP TABLE tn_needs (LIKE tn_needed INCLUDING DEFAULTS)", "DROP TABLE tn_needed"),
        ("CREATE TEMP TABLE tn_needs (v tn_sort)", "DROP TYPE tn_sort"),
        ("CREATE TEMP TABLE tn_needs OF tn_pair", "ALTER TYPE tn_pair ADD ATTRIBUTE c int"),
        ("CREATE TEMP TABLE tn_needs (v int DEFAULT tn_one())", "DROP FUNCTION tn_one"),
    ] {
        other.run(needs)?;
        fails(&dropper, drop, "2BP01")?;
        other.run("DISCARD TEMP")?;
    }
    dropper.run("DROP TABLE tn_needed; DROP TYPE tn_sort, tn_pair; DROP FUNCTION tn_one")?;
    Ok(())
}
