//! What only a returning node has does not keep it out: temporary objects, invalid indexes, unlogged rows.

use super::arena::Arena;
use super::checks;
use super::concurrently::{comes_true, during};
use super::failing::all_are_online;
use super::failover::go_on_without;
use super::value_waits::fails;
use crate::session::SqlError;
use anyhow::{Result, ensure};

checks!("own_obstacles":
    temporary_objects_of_a_crash,
    temporary_objects_of_a_session,
    a_trigger_with_a_temporary_function,
    an_index_that_is_being_dropped,
    one_whose_drop_was_canceled,
    one_for_which_a_rewritten_value_is_too_large,
    what_a_failed_reindex_has_left,
    unlogged_rows_of_a_detached_partition,
);

/// Node 3 is killed, and started after `meanwhile`.
fn crashed(a: &Arena, meanwhile: impl FnOnce() -> Result<()>) -> Result<()> {
    a.cluster.node(3)?.kill()?;
    let outcome = go_on_without(a, 3).and_then(|()| meanwhile());
    a.cluster.node(3)?.start()?;
    all_are_online(a)?;
    outcome
}

/// The same with its sessions and its unlogged rows.
fn frozen(a: &Arena, meanwhile: impl FnOnce() -> Result<()>) -> Result<()> {
    super::absent_node::frozen(a, || go_on_without(a, 3).and_then(|()| meanwhile()))?;
    all_are_online(a)
}

/// Autovacuum removes only tables, and only some time later.
fn temporary_objects_of_a_crash(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE oo_seen(id int PRIMARY KEY, v int, w int); CREATE TYPE oo_sort AS ENUM ();
         CREATE FUNCTION oo_one() RETURNS int RETURN 1",
    )?;
    // No early process of the next start gets their number, and with it their schema.
    let before: Result<Vec<_>> = (0..20).map(|_| a.on(3)).collect();
    let session = a.on(3)?;
    session.run(
        "CREATE TEMP VIEW oo_view AS TABLE oo_seen;
         CREATE TEMP TABLE oo_table(v oo_sort, w int DEFAULT oo_one())",
    )?;
    drop(before?);
    crashed(a, || {
        a.run(1, "ALTER TABLE oo_seen ALTER v TYPE bigint")?;
        a.run(1, "ALTER TABLE oo_seen DROP w; DROP TYPE oo_sort; DROP FUNCTION oo_one").map(drop)
    })?;
    a.expect("SELECT to_regtype('oo_sort') IS NULL", "t")
}

/// It loses its connection, and not just an object. Others keep both.
fn temporary_objects_of_a_session(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE oo_dropped(id int PRIMARY KEY)")?;
    let (needy, other) = (a.on(3)?, a.on(3)?);
    needy.run("CREATE TEMP VIEW oo_view AS TABLE oo_dropped")?;
    other.run("CREATE TEMP TABLE oo_own(id serial PRIMARY KEY, v text)")?;
    frozen(a, || a.run(1, "DROP TABLE oo_dropped").map(drop))?;
    a.expect("SELECT to_regclass('oo_dropped') IS NULL", "t")?;
    ensure!(needy.run("SELECT").is_err(), "the session goes on without its view");
    Ok(other.run("TABLE oo_own").map(drop)?)
}

/// Drops an index of a table, and runs `meanwhile` when the members have ceased to write to it. No step says so.
fn while_dropped(
    a: &Arena,
    (table, index): (&str, &str),
    meanwhile: &str,
) -> Result<Result<(), SqlError>> {
    let (first, second) = (a.on(1)?, a.on(1)?);
    first.run(&format!("BEGIN; TABLE {table}"))?;
    during(a, 1, &format!("DROP INDEX CONCURRENTLY {index}"), move || {
        comes_true(a, 1, "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted")?;
        second.run(&format!("BEGIN; TABLE {table}"))?;
        first.run("COMMIT")?;
        comes_true(
            a,
            1,
            &format!("SELECT NOT indislive FROM pg_index WHERE indexrelid = '{index}'::regclass"),
        )?;
        a.run(1, meanwhile)?;
        Ok(second.run("COMMIT").map(drop)?)
    })
}

fn an_index_that_is_being_dropped(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE oo_long(id int PRIMARY KEY, v text); CREATE INDEX oo_v ON oo_long(v)")?;
    let too_long =
        "INSERT INTO oo_long SELECT 1, string_agg(md5(g::text), '') FROM generate_series(1, 200) g";
    crashed(a, || Ok(while_dropped(a, ("oo_long", "oo_v"), too_long)??))?;
    a.expect("SELECT count(*), to_regclass('oo_v') IS NULL FROM oo_long", "1,t")
}

/// The members have ceased to write to it, and who is away will never hear of that.
fn half_dropped(a: &Arena, table: &str, index: &str) -> Result<()> {
    let end = format!(
        "SELECT pg_terminate_backend(pid, 20000) FROM pg_stat_activity WHERE query LIKE 'DROP INDEX%{index}'"
    );
    ensure!(while_dropped(a, (table, index), &end)?.is_err(), "it is dropped");
    Ok(())
}

/// It takes duplicates in a replay, but is built anew with its table.
fn one_whose_drop_was_canceled(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE oo_twice(id int PRIMARY KEY, v int); CREATE UNIQUE INDEX oo_once ON oo_twice(v)")?;
    crashed(a, || {
        half_dropped(a, "oo_twice", "oo_once")?;
        a.run(1, "INSERT INTO oo_twice VALUES (1, 1), (2, 1)")?;
        a.run(1, "ALTER TABLE oo_twice ALTER id TYPE bigint").map(drop)
    })?;
    a.expect("SELECT count(*) FROM oo_twice", "2")?;
    a.run(1, "DROP TABLE oo_twice").map(drop)
}

/// The server names the index only while the value would fit into a page. Other invalid indexes are spared then.
fn one_for_which_a_rewritten_value_is_too_large(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE oo_other(id int PRIMARY KEY, v int); INSERT INTO oo_other VALUES (1, 1), (2, 1)")?;
    fails(&a.on(1)?, "CREATE UNIQUE INDEX CONCURRENTLY oo_spared ON oo_other(v)", "23505")?;
    for (digests, is_named) in [(200, true), (1000, false)] {
        a.run(
            1,
            &format!(
                "CREATE TABLE oo_large(id int PRIMARY KEY, v text);
                 INSERT INTO oo_large SELECT 1, string_agg(md5(g::text), '') FROM generate_series(1, {digests}) g"
            ),
        )?;
        fails(&a.on(1)?, "CREATE INDEX CONCURRENTLY oo_small ON oo_large(v)", "54000")?;
        crashed(a, || {
            half_dropped(a, "oo_large", "oo_small")?;
            a.run(1, "ALTER TABLE oo_large ALTER id TYPE bigint").map(drop)
        })?;
        a.expect("SELECT pg_typeof(id) FROM oo_large", "bigint")?;
        if is_named {
            a.expect(
                "SELECT indislive FROM pg_index WHERE indexrelid = 'oo_spared'::regclass",
                "t",
            )?;
        }
        a.run(1, "DROP TABLE oo_large")?;
    }
    a.run(1, "DROP TABLE oo_other").map(drop)
}

/// They keep it attached for as long as their node can refuse.
fn unlogged_rows_of_a_detached_partition(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE oo_parent(id int PRIMARY KEY) PARTITION BY RANGE (id);
         CREATE TABLE oo_part PARTITION OF oo_parent FOR VALUES FROM (0) TO (10);
         CREATE TABLE oo_free PARTITION OF oo_parent FOR VALUES FROM (10) TO (20);
         INSERT INTO oo_parent VALUES (1), (11); CREATE UNLOGGED TABLE oo_child(id int REFERENCES oo_parent)",
    )?;
    a.run(3, "INSERT INTO oo_child VALUES (1)")?;
    let detach = "ALTER TABLE oo_parent DETACH PARTITION oo_part";
    fails(&a.on(1)?, detach, "23503")?;
    fails(&a.on(1)?, &format!("{detach} CONCURRENTLY"), "23503")?;
    a.run(1, "ALTER TABLE oo_parent DETACH PARTITION oo_free CONCURRENTLY")?;
    a.expect("TABLE oo_parent", "1")?;
    frozen(a, || a.run(1, detach).map(drop))?;
    a.expect("SELECT count(*) FROM oo_parent", "0")?;
    a.run(1, "DROP TABLE oo_child").map(drop)
}

fn a_trigger_with_a_temporary_function(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE oo_fires(id int PRIMARY KEY)")?;
    let create = "CREATE TRIGGER oo BEFORE UPDATE ON oo_fires FOR EACH ROW EXECUTE FUNCTION";
    let session = a.on(3)?;
    session.run("CREATE FUNCTION pg_temp.oo() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN END'")?;
    session.run(&format!("{create} pg_temp.oo()"))?;
    frozen(a, || a.run(1, &format!("{create} suppress_redundant_updates_trigger()")).map(drop))?;
    a.expect(
        "SELECT tgfoid::regproc FROM pg_trigger WHERE tgname = 'oo'",
        "suppress_redundant_updates_trigger",
    )
}

fn what_a_failed_reindex_has_left(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE FUNCTION oo_same(int) RETURNS int IMMUTABLE RETURN $1;
         CREATE TABLE oo_left(id int PRIMARY KEY); CREATE INDEX oo_calls ON oo_left(oo_same(id))",
    )?;
    let (writer, session) = (a.on(3)?, a.on(3)?);
    writer.run("BEGIN; INSERT INTO oo_left VALUES (1)")?;
    session.run("SET lock_timeout = '200ms'")?;
    fails(&session, "REINDEX INDEX CONCURRENTLY oo_calls", "55P03")?;
    crashed(a, || a.run(1, "DROP INDEX oo_calls; DROP FUNCTION oo_same").map(drop))?;
    a.expect("SELECT count(*) FROM pg_class WHERE relname LIKE 'oo_calls%'", "0")
}
