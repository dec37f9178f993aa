//! While a node stays away, the others work as before and wait for nothing of it.

use super::arena::Arena;
use super::cut::Cut;
use super::failover::{all_online, go_on_without};
use super::many_rows::table;
use super::value_waits::{after, are_duplicates, fails};
use super::{NODES, checks};
use crate::server::{DATABASE, Server};
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("absent_node":
    many_rows_are_locked,
    it_meets_locks_on_its_return,
    its_own_locks_are_void,
    its_locked_sequence_goes_on,
    its_old_snapshot_stays_refused,
    nothing_old_is_read_after_its_return,
    its_unlogged_rows_count_on_its_return,
    its_sessions_end,
    databases_are_dropped_without_it,
    nobody_waits_for_its_answer,
);

const WITHIN: Duration = Duration::from_secs(20);

/// For `--degraded`: a fourth node stands still, and checks do not see it.
pub(super) fn take_fourth(a: &mut Arena) -> Result<Option<Server>> {
    let Some(fourth) = a.cluster.nodes.get(NODES) else { return Ok(None) };
    fourth.freeze();
    go_on_without(a, fourth.id).inspect_err(|_| fourth.thaw())?;
    Ok(a.cluster.nodes.pop())
}

/// Node 3 stands still meanwhile, with its connections open.
pub(super) fn frozen(a: &Arena, meanwhile: impl FnOnce() -> Result<()>) -> Result<()> {
    a.cluster.node(3)?.freeze();
    let outcome = meanwhile();
    a.cluster.node(3)?.thaw();
    all_online(a)?;
    outcome
}

fn many_rows_are_locked(a: &Arena) -> Result<()> {
    frozen(a, || {
        go_on_without(a, 3)?;
        table(a, "an_many", 5_000)?;
        let one = "UPDATE an_many SET v = v + 1 WHERE id = 5000 RETURNING v";
        let got = after(a, "UPDATE an_many SET v = v + 1", one)?;
        ensure!(got == "2", "one row after many: {got}");
        are_duplicates(
            a,
            &[(
                "INSERT INTO an_many SELECT generate_series(5001, 8000)",
                "INSERT INTO an_many VALUES (8000)",
            )],
        )
    })
}

/// Before it was lost, the table was its own.
fn it_meets_locks_on_its_return(a: &Arena) -> Result<()> {
    let lock = "SELECT FROM an_back FOR UPDATE NOWAIT";
    a.run(3, "CREATE TABLE an_back(id int PRIMARY KEY); INSERT INTO an_back VALUES (1)")?;
    a.run(3, lock)?;
    let holder = a.on(1)?;
    frozen(a, || {
        go_on_without(a, 3)?;
        Ok(holder.run(&format!("BEGIN; {lock}")).map(drop)?)
    })?;
    fails(&a.on(3)?, lock, "55P03")
}

/// Their snapshots would hold up VACUUM and CONCURRENTLY, and their locks everybody.
fn its_sessions_end(a: &Arena) -> Result<()> {
    let (lost, stays) = (a.on(3)?, a.on(2)?);
    lost.run("SELECT mtm.get_snapshots()")?;
    stays.run("SELECT mtm.get_snapshots()")?;
    let sessions = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'mtm_check'";
    ensure!(a.ask(1, sessions)? == "2", "not one session for each");
    frozen(a, || {
        go_on_without(a, 3)?;
        until(
            "only node 2 has a session",
            WITHIN,
            || Ok((a.ask(1, sessions)? == "1").then_some(())),
        )
    })
}

/// A dump asks all nodes about sequences: by a connection that it has, and then by new ones.
fn nobody_waits_for_its_answer(a: &Arena) -> Result<()> {
    a.run(1, "CREATE SEQUENCE an_numbers")?;
    let dump = a.cluster.node(1)?.connect_as(DATABASE, "pg_dump")?;
    let read = "SELECT FROM pg_sequence; SELECT last_value, is_called FROM public.an_numbers";
    dump.run("SET statement_timeout = '20s'")?;
    dump.run(read)?;
    frozen(a, || {
        dump.run(read)?;
        dump.run("SET statement_timeout = '5s'")?;
        Ok(dump.run(read).map(drop)?)
    })
}

/// Others may have had them meanwhile, so what was read under them may be old.
fn its_own_locks_are_void(a: &Arena) -> Result<()> {
    table(a, "an_void", 2)?;
    table(a, "an_mutex", 0)?;
    a.run(1, "CREATE TABLE an_log(n bigint, id bigserial PRIMARY KEY)")?;
    let (locker, holder, writer, reader) = (a.on(3)?, a.on(3)?, a.on(3)?, a.on(3)?);
    let row = "SELECT FROM an_void WHERE id = 1 FOR UPDATE";
    locker.run("BEGIN; LOCK an_mutex; INSERT INTO an_void SELECT 3, count(*) FROM an_void")?;
    holder.run(&format!("BEGIN; {row}; SAVEPOINT s"))?;
    writer.run("BEGIN; INSERT INTO an_log SELECT count(*) FROM an_void")?;
    reader.run("BEGIN; TABLE an_void")?;
    frozen(a, || {
        go_on_without(a, 3)?;
        a.run(
            1,
            "BEGIN; LOCK an_mutex, an_log; INSERT INTO an_void SELECT 4, count(*) FROM an_void; COMMIT",
        )
        .map(drop)
    })?;
    fails(&locker, "COMMIT", "40001")?;
    for _ in 0..2 {
        fails(&holder, "TABLE an_void", "40001")?;
        holder.run("ROLLBACK TO s")?;
    }
    holder.run("ROLLBACK")?;
    holder.run(&format!("BEGIN; {row}; TABLE an_void; COMMIT"))?;
    locker.run("BEGIN; LOCK an_mutex; TABLE an_void; COMMIT")?;
    fails(&writer, "COMMIT", "40001")?;
    Ok(reader.run("INSERT INTO an_log VALUES (0); COMMIT").map(drop)?)
}

fn its_locked_sequence_goes_on(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE an_serial(id bigserial PRIMARY KEY)")?;
    let locker = a.on(3)?;
    locker.run("BEGIN; ALTER SEQUENCE an_serial_id_seq CACHE 1")?;
    frozen(a, || {
        go_on_without(a, 3)?;
        a.run(1, "SET multimaster.monotonic_sequences = on; INSERT INTO an_serial SELECT FROM generate_series(1, 100)").map(drop)
    })?;
    drop(locker);
    let grows = a.ask(3, "SELECT nextval('an_serial_id_seq') > max(id) FROM an_serial")?;
    ensure!(grows == "t", "the next value is below committed ones");
    Ok(())
}

/// Drivers and psql may roll back to a savepoint after each error.
fn its_old_snapshot_stays_refused(a: &Arena) -> Result<()> {
    table(a, "an_old", 0)?;
    let (reader, cut) = (a.on(3)?, Cut::between(a, 3, &[1, 2])?);
    go_on_without(a, 3)?;
    a.run(1, "INSERT INTO an_old VALUES (1)")?;
    reader.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SAVEPOINT s")?;
    fails(&reader, "TABLE an_old", "57P03")?;
    cut.heal()?;
    all_online(a)?;
    fails(&reader, "ROLLBACK TO s; TABLE an_old", "40001")
}

/// A cursor and a driver's Parse take their snapshots before they run anything.
fn nothing_old_is_read_after_its_return(a: &Arena) -> Result<()> {
    table(a, "an_parsed", 0)?;
    let (cursor, driver) = (a.on(3)?, a.on(3)?);
    driver.run("TABLE an_parsed")?;
    let cut = Cut::between(a, 3, &[1, 2])?;
    go_on_without(a, 3)?;
    a.run(1, "INSERT INTO an_parsed VALUES (1)")?;
    let declared = fails(&cursor, "BEGIN; DECLARE c CURSOR FOR TABLE an_parsed", "57P03");
    driver.run("BEGIN ISOLATION LEVEL REPEATABLE READ")?;
    let execute = driver.parse("TABLE an_parsed")?;
    cut.heal()?;
    all_online(a)?;
    let rows = execute()?;
    ensure!(rows == 1, "the transaction has {rows} rows; and the cursor: {declared:?}");
    declared
}

fn its_unlogged_rows_count_on_its_return(a: &Arena) -> Result<()> {
    a.run(3, "CREATE UNLOGGED TABLE an_own(id int PRIMARY KEY); INSERT INTO an_own VALUES (1); CREATE UNLOGGED TABLE an_empty(id int PRIMARY KEY)")?;
    let (with_rows, without) = (a.on(1)?, a.on(1)?);
    frozen(a, || {
        go_on_without(a, 3)?;
        with_rows.run("BEGIN; ALTER TABLE an_own SET LOGGED")?;
        Ok(without.run("BEGIN; ALTER TABLE an_empty SET LOGGED").map(drop)?)
    })?;
    without.run("COMMIT")?;
    fails(&with_rows, "COMMIT", "40001")?;
    a.run(1, "ALTER TABLE an_own SET LOGGED")?;
    a.expect("TABLE an_own", "1")
}

/// That waits for every process of the server, also for the one that waits for the lost node's next message.
fn databases_are_dropped_without_it(a: &Arena) -> Result<()> {
    let session = a.on(1)?;
    session.run("CREATE DATABASE an_other")?;
    frozen(a, || {
        go_on_without(a, 3)?;
        Ok(session.run("DROP DATABASE an_other").map(drop)?)
    })
}
