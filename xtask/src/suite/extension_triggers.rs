//! Event triggers that fire while an extension is created.

use super::arena::Arena;
use super::checks;
use super::failover::{all_online, go_on_without};
use super::no_more_rights::{role, session_of};
use crate::server::DATABASE;
use anyhow::{Context, Result, ensure};

checks!("extension_triggers":
    a_log_is_the_same_on_all_nodes,
    also_for_an_ordinary_role,
    rows_that_are_rolled_back_stay_away,
    their_own_schema_changes_are_made_once,
    a_script_writes_on_each_node,
    nothing_depends_on_rows_that_come_later,
    what_does_not_is_done_beside_them,
    a_returning_node_gets_the_log,
);

/// `@` stands for the schema. The script of extension `@` fills a table, of which no row must arrive twice.
fn prepare(a: &Arena, schema: &str) -> Result<()> {
    a.extension_file(
        &format!("{schema}.control"),
        &format!("default_version = '1'\ntrusted = true\nschema = {schema}\n"),
    )?;
    install_script(a, schema, "")?;
    let tables = "CREATE SCHEMA IF NOT EXISTS @;
        CREATE TABLE @.log(id serial PRIMARY KEY, at timestamptz DEFAULT clock_timestamp(), tag text);
        CREATE TABLE @.details(entry int REFERENCES @.log, chance float DEFAULT random())";
    a.run(1, &tables.replace('@', schema)).map(drop)
}

/// The same script with `more` at its end.
fn install_script(a: &Arena, schema: &str, more: &str) -> Result<()> {
    let script = format!(
        "CREATE TABLE own(id int); INSERT INTO own VALUES (1);
         CREATE VIEW shown AS TABLE own; INSERT INTO own VALUES (2); {more}"
    );
    a.extension_file(&format!("{schema}--1.sql"), &script)
}

/// Does `work` while a trigger of a superuser has this body.
fn with_trigger(
    a: &Arena,
    schema: &str,
    on: &str,
    body: &str,
    work: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let trigger = format!(
        "CREATE FUNCTION @.fires() RETURNS event_trigger SECURITY DEFINER LANGUAGE plpgsql
           AS $$ DECLARE new_id int; BEGIN {body}; END $$;
         CREATE EVENT TRIGGER @ ON {on} EXECUTE FUNCTION @.fires()"
    );
    a.run(1, &trigger.replace('@', schema))?;
    let done = work();
    a.run(1, &format!("DROP EVENT TRIGGER {schema}"))?;
    a.run(1, &format!("DROP FUNCTION {schema}.fires"))?;
    done.with_context(|| format!("{on}: {body}"))
}

const LOGS: &str = "INSERT INTO @.log(tag) VALUES (tg_tag) RETURNING id INTO new_id;
    WITH late AS (INSERT INTO @.details VALUES (new_id)) SELECT 1 INTO new_id";

/// All nodes have the same log, with an entry for each statement, and the script's rows once.
fn has_logged(a: &Arena, schema: &str, tags: &str) -> Result<()> {
    let entries = "FROM @.log JOIN @.details ON entry = id ORDER BY id".replace('@', schema);
    a.same(&format!("SELECT * {entries}"))?;
    a.expect(&format!("SELECT tag {entries}"), tags)?;
    a.expect(&format!("SELECT id FROM {schema}.own ORDER BY 1"), "1;2")?;
    a.run(1, &format!("DROP EXTENSION {schema}; TRUNCATE {schema}.log CASCADE")).map(drop)
}

const AT_END: &str = "CREATE TABLE;CREATE VIEW;CREATE EXTENSION";

fn a_log_is_the_same_on_all_nodes(a: &Arena) -> Result<()> {
    prepare(a, "et_log")?;
    for (event, tags) in [
        ("ddl_command_end", AT_END),
        ("ddl_command_start", "CREATE EXTENSION;CREATE TABLE;CREATE VIEW"),
    ] {
        with_trigger(a, "et_log", event, LOGS, || a.run(2, "CREATE EXTENSION et_log").map(drop))?;
        has_logged(a, "et_log", tags)?;
    }
    Ok(())
}

/// The second time there is nothing to do, but for the trigger.
fn also_for_an_ordinary_role(a: &Arena) -> Result<()> {
    role(a, "et_role")?;
    prepare(a, "et_role")?;
    a.run(1, &format!("GRANT CREATE ON DATABASE {DATABASE} TO et_role"))?;
    let created = with_trigger(a, "et_role", "ddl_command_end", LOGS, || {
        let session = session_of(a, 2, "et_role")?;
        (0..2).try_for_each(|_| {
            Ok(session.run("CREATE EXTENSION IF NOT EXISTS et_role").map(drop)?)
        })
    });
    a.run(1, &format!("REVOKE CREATE ON DATABASE {DATABASE} FROM et_role"))?;
    created?;
    has_logged(a, "et_role", &format!("{AT_END};CREATE EXTENSION"))
}

/// So many that they are on their way when the query fails.
fn rows_that_are_rolled_back_stay_away(a: &Arena) -> Result<()> {
    prepare(a, "et_fails")?;
    let body = format!(
        "{LOGS}; BEGIN
           INSERT INTO @.log(tag) SELECT repeat('x', 1000 + 0 / (2000 - g)) FROM generate_series(1, 2000) g;
         EXCEPTION WHEN division_by_zero THEN NULL; END"
    );
    with_trigger(a, "et_fails", "ddl_command_end", &body, || {
        a.run(2, "CREATE EXTENSION et_fails").map(drop)
    })?;
    a.expect("SELECT count(*) FROM et_fails.log", "3")?;
    has_logged(a, "et_fails", AT_END)
}

fn their_own_schema_changes_are_made_once(a: &Arena) -> Result<()> {
    prepare(a, "et_makes")?;
    let body =
        "CREATE TABLE @.made(id serial PRIMARY KEY, at timestamptz DEFAULT clock_timestamp());
        CREATE TABLE @.result AS SELECT 1 AS id; INSERT INTO @.made DEFAULT VALUES";
    for event in ["ddl_command_start", "ddl_command_end"] {
        let on = format!("{event} WHEN TAG IN ('CREATE EXTENSION')");
        with_trigger(a, "et_makes", &on, body, || a.run(2, "CREATE EXTENSION et_makes").map(drop))?;
        for node in a.ids() {
            a.run(node, "INSERT INTO et_makes.made DEFAULT VALUES")?;
        }
        a.same("SELECT * FROM et_makes.made ORDER BY id")?;
        a.expect(
            "SELECT count(*) FROM et_makes.made, et_makes.result",
            &(a.ids().len() + 1).to_string(),
        )?;
        a.run(1, "DROP EXTENSION et_makes; DROP TABLE et_makes.made, et_makes.result")?;
    }
    Ok(())
}

/// Also in statements for which triggers fire.
fn a_script_writes_on_each_node(a: &Arena) -> Result<()> {
    prepare(a, "et_moves")?;
    a.run(1, "CREATE TABLE et_moves.old AS SELECT 7 AS id")?;
    let moves = "CREATE TABLE new AS WITH gone AS (DELETE FROM old RETURNING id) TABLE gone";
    install_script(a, "et_moves", moves)?;
    with_trigger(a, "et_moves", "ddl_command_end", LOGS, || {
        a.run(2, "CREATE EXTENSION et_moves").map(drop)
    })?;
    a.expect("SELECT id, (SELECT count(*) FROM et_moves.old) FROM et_moves.new", "7,0")?;
    has_logged(a, "et_moves", "CREATE TABLE;CREATE VIEW;CREATE TABLE AS;CREATE EXTENSION")
}

fn nothing_depends_on_rows_that_come_later(a: &Arena) -> Result<()> {
    prepare(a, "et_later")?;
    let grants = "GRANT SELECT ON @.own TO PUBLIC";
    for (body, script) in [
        (format!("{LOGS}; IF FOUND THEN {grants}; END IF"), ""),
        (format!("{LOGS}; IF new_id IS NULL THEN {grants}; END IF"), ""),
        (format!("IF EXISTS (TABLE @.log) THEN {grants}; END IF; {LOGS}"), ""),
        (format!("{LOGS}; INSERT INTO @.own VALUES (new_id)"), ""),
        (format!("TRUNCATE @.log CASCADE; {LOGS}"), ""),
        ("INSERT INTO @.log(tag) VALUES (lo_from_bytea(0, 'x'))".to_owned(), ""),
        (LOGS.to_owned(), "DELETE FROM details"),
        (LOGS.to_owned(), "TRUNCATE details"),
        (LOGS.to_owned(), "DO 'BEGIN DELETE FROM details; EXCEPTION WHEN OTHERS THEN NULL; END'"),
        (format!("{LOGS}; BEGIN {grants}; EXCEPTION WHEN OTHERS THEN NULL; END"), ""),
        (LOGS.to_owned(), "ALTER TABLE details RENAME TO older"),
        (LOGS.to_owned(), "INSERT INTO own SELECT id FROM log"),
    ] {
        install_script(a, "et_later", script)?;
        with_trigger(
            a,
            "et_later",
            "ddl_command_end WHEN TAG IN ('CREATE TABLE', 'CREATE VIEW')",
            &body,
            || {
                let error = a.on(2)?.refused("CREATE EXTENSION et_later")?;
                ensure!(error.state == "0A000", "{script}: {error}");
                Ok(())
            },
        )?;
    }
    Ok(())
}

/// Each call of the trigger is looked at by itself.
fn what_does_not_is_done_beside_them(a: &Arena) -> Result<()> {
    prepare(a, "et_beside")?;
    a.run(
        1,
        &format!("CREATE FUNCTION @.logs(tg_tag text) RETURNS void LANGUAGE plpgsql AS $$ DECLARE new_id int; BEGIN {LOGS}; END $$")
            .replace('@', "et_beside"),
    )?;
    let body = "IF tg_tag = 'CREATE VIEW' THEN
          GRANT INSERT ON @.shown TO PUBLIC; GRANT SELECT ON @.shown TO PUBLIC; END IF;
        PERFORM @.logs(tg_tag); NOTIFY @; PERFORM pg_notify('@', tg_tag)";
    with_trigger(a, "et_beside", "ddl_command_end", body, || {
        let session = a.on(2)?;
        session.run("SET multimaster.remote_functions = 'et_beside.logs'")?;
        Ok(session.run("CREATE EXTENSION et_beside").map(drop)?)
    })?;
    a.expect("SELECT has_table_privilege('public', 'et_beside.shown', 'SELECT')", "t")?;
    has_logged(a, "et_beside", "CREATE TABLE;GRANT;GRANT;CREATE VIEW;CREATE EXTENSION")
}

/// From the origin, or from a node that has left the queries out.
fn a_returning_node_gets_the_log(a: &Arena) -> Result<()> {
    prepare(a, "et_away")?;
    for origin in [1, 2] {
        with_trigger(a, "et_away", "ddl_command_end", LOGS, || {
            a.cluster.node(3)?.stop()?;
            go_on_without(a, 3)?;
            a.run(origin, "CREATE EXTENSION et_away")?;
            a.cluster.node(3)?.start()?;
            all_online(a)
        })?;
        has_logged(a, "et_away", AT_END)?;
    }
    Ok(())
}
