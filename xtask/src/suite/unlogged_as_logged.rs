//! With `multimaster.unlogged_as_logged`, what an application declares UNLOGGED has its rows on all nodes.

use super::arena::Arena;
use super::checks;
use super::concurrently::comes_true;
use super::failover::{all_online, go_on_without};
use super::no_more_rights::{role, session_of};
use crate::session::Session;
use anyhow::{Result, ensure};

checks!("unlogged_as_logged":
    in_every_kind_of_statement,
    instances_elect_one_leader,
    older_tables_stay_as_they_are,
    also_in_what_each_node_executes,
    a_plan_is_executed_as_it_is_set_then,
    a_statement_goes_by_the_value_at_its_beginning,
    the_origin_decides,
);

const SETTING: &str = "multimaster.unlogged_as_logged";

/// A session with the setting, in a new schema.
fn within(a: &Arena, id: usize, schema: &str) -> Result<Session> {
    let session = a.on(id)?;
    session.run(&format!("CREATE SCHEMA {schema}"))?;
    session.run(&format!("SET search_path = {schema}; SET {SETTING} = on"))?;
    Ok(session)
}

/// All nodes have these unlogged tables and sequences in a schema, and no others.
fn are_unlogged(a: &Arena, schema: &str, names: &str) -> Result<()> {
    let query = format!(
        "SELECT array_agg(relname ORDER BY relname) FROM pg_class
         WHERE relnamespace = '{schema}'::regnamespace AND relkind <> 'i' AND relpersistence = 'u'"
    );
    a.expect(&query, names)
}

fn in_every_kind_of_statement(a: &Arena) -> Result<()> {
    let session = within(a, 2, "ul_kinds")?;
    session
        .run("CREATE TABLE parted(id int) PARTITION BY LIST (id); PREPARE one AS SELECT 1 AS id")?;
    let filled = |table: &str, make: &str| format!("{make}; INSERT INTO {table}(id) VALUES (1)");
    for (table, statements) in [
        ("plain", filled("plain", "CREATE UNLOGGED TABLE plain(id int, n serial PRIMARY KEY)")),
        (
            "escaped",
            filled("escaped", r"CREATE UNLOGGED TABLE escaped(id int, t text DEFAULT E'\n')"),
        ),
        (
            "part",
            filled("part", "CREATE UNLOGGED TABLE part PARTITION OF parted FOR VALUES IN (0 + 1)"),
        ),
        (
            "loaded",
            filled("loaded", "CREATE TABLE loaded(id int); ALTER TABLE loaded SET UNLOGGED"),
        ),
        ("inner_", filled("inner_", "DO 'BEGIN CREATE UNLOGGED TABLE inner_(id int); END'")),
        ("result", "CREATE UNLOGGED TABLE result AS SELECT 1 AS id".into()),
        ("executed", "CREATE UNLOGGED TABLE executed AS EXECUTE one".into()),
        ("selected", "SELECT 1 AS id INTO UNLOGGED selected".into()),
        ("explained", "EXPLAIN ANALYZE CREATE UNLOGGED TABLE explained AS SELECT 1 AS id".into()),
    ] {
        session.run(&statements)?;
        a.expect(&format!("SELECT id FROM ul_kinds.{table}"), "1")?;
    }
    session.run("CREATE UNLOGGED SEQUENCE numbers; ALTER SEQUENCE plain_n_seq SET UNLOGGED")?;
    session.run("ALTER TABLE loaded SET LOGGED")?;
    session.run("CREATE TABLE numbered(id int GENERATED ALWAYS AS IDENTITY (UNLOGGED))")?;
    session.run("ALTER TABLE numbered ADD n int GENERATED ALWAYS AS IDENTITY (UNLOGGED), ADD m int NOT NULL")?;
    session.run("ALTER TABLE numbered ALTER m ADD GENERATED ALWAYS AS IDENTITY (UNLOGGED)")?;
    a.expect("TABLE ul_kinds.loaded", "1")?;
    are_unlogged(a, "ul_kinds", "~")?;
    session.run(
        "CREATE SCHEMA ul_whole CREATE UNLOGGED TABLE t(id serial) CREATE UNLOGGED SEQUENCE s",
    )?;
    are_unlogged(a, "ul_whole", "~")?;
    ensure!(session.notices().is_empty(), "{:?}", session.notices());
    let error = session.refused("CREATE UNLOGGED MATERIALIZED VIEW shown AS SELECT 1")?;
    ensure!(error.state == "0A000", "{error}");
    Ok(())
}

/// As Oban and River do, whose migrations make the table when the first instance starts.
fn instances_elect_one_leader(a: &Arena) -> Result<()> {
    role(a, "ul_app")?;
    session_of(a, 1, "ul_app")?.run(&format!("ALTER ROLE ul_app SET {SETTING} = on"))?;
    for id in a.ids() {
        let instance = session_of(a, id, "ul_app")?;
        instance.run(
            "CREATE UNLOGGED TABLE IF NOT EXISTS ul_app.leader(name text PRIMARY KEY, node int)",
        )?;
        let leads = instance.run(&format!(
            "INSERT INTO ul_app.leader VALUES ('all', {id}) ON CONFLICT DO NOTHING RETURNING node"
        ))?;
        ensure!(leads.len() == usize::from(id == 1), "node {id} has got {leads:?}");
    }
    Ok(())
}

fn older_tables_stay_as_they_are(a: &Arena) -> Result<()> {
    let session = within(a, 1, "ul_older")?;
    a.run(2, "CREATE UNLOGGED TABLE ul_older.t(id int); INSERT INTO ul_older.t VALUES (2)")?;
    session.run("ALTER TABLE t SET UNLOGGED; ALTER TABLE t ADD n serial, SET UNLOGGED")?;
    are_unlogged(a, "ul_older", "{t,t_n_seq}")?;
    session.run("ALTER TABLE t SET LOGGED")?;
    a.expect("SELECT id, n IS NOT NULL FROM ul_older.t", "2,t")
}

/// There it counts as it was at the beginning: each node might be reset to another value.
fn also_in_what_each_node_executes(a: &Arena) -> Result<()> {
    a.extension_file("throttle.control", "default_version = '1'\n")?;
    a.extension_file(
        "throttle--1.sql",
        "RESET multimaster.unlogged_as_logged; CREATE UNLOGGED TABLE scripted(id int)",
    )?;
    let session = within(a, 3, "ul_each")?;
    session.run(
        "CREATE EXTENSION throttle; SET multimaster.remote_functions = 'ul_each.make';
         CREATE FUNCTION make() RETURNS void LANGUAGE plpgsql
         AS 'BEGIN RESET multimaster.unlogged_as_logged; CREATE UNLOGGED TABLE called(id int); END'",
    )?;
    session.run(&format!("SET {SETTING} = on"))?;
    session.run("SELECT make()")?;
    session.run("INSERT INTO scripted VALUES (1); INSERT INTO called VALUES (2)")?;
    a.expect("SELECT * FROM ul_each.scripted, ul_each.called", "1,2")?;
    session.run("DROP EXTENSION throttle").map(drop).map_err(Into::into)
}

fn a_plan_is_executed_as_it_is_set_then(a: &Arena) -> Result<()> {
    let session = within(a, 1, "ul_plan")?;
    session.run(
        "CREATE FUNCTION anew() RETURNS void LANGUAGE plpgsql
         AS 'BEGIN DROP TABLE IF EXISTS t; CREATE UNLOGGED TABLE t(id int); END'",
    )?;
    for (value, unlogged) in [("on", "~"), ("off", "{t}"), ("on", "~")] {
        session.run(&format!("SET {SETTING} = {value}; SELECT anew()"))?;
        are_unlogged(a, "ul_plan", unlogged)?;
    }
    Ok(())
}

fn a_statement_goes_by_the_value_at_its_beginning(a: &Arena) -> Result<()> {
    let session = within(a, 1, "ul_turned")?;
    session.run(&format!(
        "CREATE FUNCTION turns() RETURNS event_trigger LANGUAGE plpgsql
         AS $$ BEGIN PERFORM set_config('{SETTING}', (NOT current_setting('{SETTING}')::bool)::text, true); END $$;
         CREATE EVENT TRIGGER ul_turns ON ddl_command_start WHEN TAG IN ('CREATE SCHEMA') EXECUTE FUNCTION turns()"
    ))?;
    let made = ["on", "off"].into_iter().try_for_each(|value| {
        let make = format!(
            "SET {SETTING} = {value}; CREATE SCHEMA ul_{value} CREATE UNLOGGED TABLE t(id serial)"
        );
        session.run(&make).map(drop)
    });
    session.run("DROP EVENT TRIGGER ul_turns")?;
    made?;
    are_unlogged(a, "ul_on", "~")?;
    are_unlogged(a, "ul_off", "{t,t_id_seq}")
}

/// One node has it in its configuration. Another one catches up on all of it.
fn the_origin_decides(a: &Arena) -> Result<()> {
    let configure = |value: &str| {
        a.run(2, &format!("ALTER SYSTEM SET {SETTING} = {value}"))?;
        a.run(2, "SELECT pg_reload_conf()").map(drop)
    };
    a.run(1, "CREATE SCHEMA ul_origin")?;
    configure("on")?;
    let make = || {
        comes_true(a, 2, &format!("SELECT current_setting('{SETTING}')::bool"))?;
        a.cluster.node(3)?.stop()?;
        go_on_without(a, 3)?;
        a.run(1, "CREATE UNLOGGED TABLE ul_origin.of_one(id int)")?;
        a.run(2, "CREATE UNLOGGED TABLE ul_origin.of_two(id int); INSERT INTO ul_origin.of_two VALUES (1)")?;
        a.cluster.node(3)?.start()?;
        all_online(a)
    };
    let made = make();
    configure("DEFAULT")?;
    made?;
    are_unlogged(a, "ul_origin", "{of_one}")?;
    a.expect("TABLE ul_origin.of_two", "1")
}
