//! `LOCK TABLE` keeps the writers of every member out, or fails: also where a proxy cannot be had, or ends.

use super::absent_node::frozen;
use super::arena::Arena;
use super::checks;
use super::failing::admin;
use super::failover::{all_online, go_on_without};
use super::lock_table::fill;
use super::row_waits::{table, while_waits};
use super::value_waits::fails;
use crate::session::{Rows, Session, SqlError};
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("lost_proxies":
    terminated,
    after_a_schema_change,
    ended_while_in_line,
    a_node_returns,
    ended_before_another_try,
    no_room,
    tables_that_have_changed_during_the_wait,
    who_was_an_administrator,
);

const WITHIN: Duration = Duration::from_secs(20);

/// Ends those of node 2.
fn terminate(a: &Arena) -> Result<()> {
    let proxies = "application_name = 'mtm_admin' AND query ~ 'locks for a|mtm_lock_proxy'";
    let end = "SELECT pg_terminate_backend(pid, 20000) FROM pg_stat_activity";
    a.run(2, &format!("{end} WHERE {proxies}")).map(drop)
}

/// On one server the table gets one such row, also if only one of two transactions locks it.
fn insert_once(table: &str, id: u32) -> String {
    format!("INSERT INTO {table} SELECT {id}, 1 WHERE NOT EXISTS (SELECT FROM {table} WHERE v = 1)")
}

fn locker(a: &Arena, table: &str) -> Result<Session> {
    let session = a.on(1)?;
    session.run(&format!("BEGIN; LOCK {table} IN EXCLUSIVE MODE; {}", insert_once(table, 11)))?;
    Ok(session)
}

/// A writer of this node has come past the lock.
fn is_passed(a: &Arena, locker: &Session, end: &str, node: usize, table: &str) -> Result<()> {
    let writer = a.on(node)?;
    writer.run(&format!("BEGIN; {}", insert_once(table, 12)))?;
    fails(locker, end, "40001")?;
    writer.run("COMMIT")?;
    a.expect(&format!("SELECT id FROM {table} WHERE v = 1"), "12")
}

fn terminated(a: &Arena) -> Result<()> {
    for (name, end) in [("lp_commit", "COMMIT"), ("lp_prepare", "PREPARE TRANSACTION 'lp'")] {
        table(a, name)?;
        let locker = locker(a, name)?;
        terminate(a)?;
        is_passed(a, &locker, end, 2, name)?;
    }
    table(a, "lp_unused")?;
    let locker = locker(a, "lp_unused")?;
    terminate(a)?;
    locker.run("COMMIT")?;
    a.expect("SELECT id FROM lp_unused WHERE v = 1", "11")
}

/// That one's locks are a courtesy, and nobody has looked whether they are still there.
fn after_a_schema_change(a: &Arena) -> Result<()> {
    table(a, "lp_altered")?;
    let locker = a.on(1)?;
    locker.run("BEGIN; ALTER TABLE lp_altered ADD w int")?;
    terminate(a)?;
    locker.run("LOCK lp_altered")?;
    fails(&a.on(2)?, "SET lock_timeout = '100ms'; TABLE lp_altered", "55P03")?;
    Ok(locker.run("COMMIT").map(drop)?)
}

/// Idle ones end by themselves after some seconds.
fn ended_while_in_line(a: &Arena) -> Result<()> {
    table(a, "lp_line")?;
    for statement in ["LOCK lp_line", "ALTER TABLE lp_line ADD w int"] {
        let (first, second) = (a.on(2)?, a.on(1)?);
        second.run("BEGIN; LOCK lp_line; COMMIT; BEGIN")?;
        first.run("BEGIN; LOCK lp_line")?;
        while_waits(a, 1, &second, statement, || {
            terminate(a)?;
            Ok(first.run("COMMIT").map(drop)?)
        })??;
        fails(&first, "SET lock_timeout = '100ms'; TABLE lp_line", "55P03")?;
        second.run("COMMIT")?;
    }
    Ok(())
}

fn a_node_returns(a: &Arena) -> Result<()> {
    table(a, "lp_back")?;
    table(a, "lp_quiet")?;
    let mut lockers = Vec::new();
    frozen(a, || {
        go_on_without(a, 3)?;
        lockers = vec![locker(a, "lp_back")?, locker(a, "lp_quiet")?];
        Ok(())
    })?;
    is_passed(a, &lockers[0], "COMMIT", 3, "lp_back")?;
    Ok(lockers[1].run("COMMIT").map(drop)?)
}

/// The server tries a commit again when a node leaves (specs/adr/0309).
fn ended_before_another_try(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE lp_gate(id int)")?;
    table(a, "lp_again")?;
    table(a, "lp_calm")?;
    let (passed, calm) = (locker(a, "lp_again")?, locker(a, "lp_calm")?);
    let (writer, holder) = (a.on(2)?, admin(a, 3)?);
    for locker in [&passed, &calm] {
        locker.run("INSERT INTO lp_gate VALUES (1)")?;
    }
    holder.run("BEGIN; LOCK lp_gate")?;
    let waiting =
        "SELECT count(*) FROM pg_locks WHERE relation = 'lp_gate'::regclass AND NOT granted";
    let answers = std::thread::scope(|scope| -> Result<Vec<Result<Rows, SqlError>>> {
        let mut commits = Vec::new();
        let came = [&passed, &calm].into_iter().try_for_each(|locker| {
            commits.push(scope.spawn(|| locker.run("COMMIT")));
            until("it waits on node 3", WITHIN, || {
                Ok((holder.one(waiting)? == commits.len().to_string()).then_some(()))
            })
        });
        let came = came.and_then(|()| {
            terminate(a)?;
            Ok(writer.run(&format!("BEGIN; {}", insert_once("lp_again", 12)))?)
        });
        a.cluster.node(3)?.freeze();
        a.cluster.node(3)?.kill()?;
        let answers = commits.into_iter().map(|one| one.join().expect("no panic in a client"));
        let answers = answers.collect();
        came.map(|_| answers)
    });
    let written = writer.run("COMMIT");
    a.cluster.node(3)?.start()?;
    all_online(a)?;
    let answers = answers?;
    written?;
    let is_refused = answers[0].as_ref().is_err_and(|error| error.state == "40001");
    ensure!(is_refused && answers[1].is_ok(), "{answers:?}");
    a.expect("SELECT id FROM lp_again WHERE v = 1", "12")?;
    a.expect("SELECT id FROM lp_calm WHERE v = 1", "11")
}

fn no_room(a: &Arena) -> Result<()> {
    let settings = [("max_connections", "30"), ("autovacuum", "off")];
    let own = Arena::new(a.cluster.another("crowd", &settings)?);
    table(&own, "lp_full")?;
    table(&own, "lp_other")?;
    own.run(1, "CREATE ROLE lp_client LOGIN")?;
    let (locker, reader) = (own.on(1)?, own.on(2)?);
    let client = own.cluster.node(2)?.conninfo() + " user=lp_client";
    let mut crowd = Vec::new();
    until("node 2 is full of clients that stay", WITHIN, || {
        let proxies = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'mtm_admin'";
        let is_quiet = reader.one(proxies)? == "0";
        crowd.extend(std::iter::from_fn(|| Session::open(&client).ok()));
        Ok(is_quiet.then_some(()))
    })?;
    fails(&own.on(1)?, "BEGIN; LOCK lp_full NOWAIT", "55P03")?;
    fails(&own.on(1)?, "SET lock_timeout = '200ms'; BEGIN; LOCK lp_full", "55P03")?;
    while_waits(&own, 1, &locker, "BEGIN; LOCK lp_full", || {
        ensure!(crowd.pop().is_some(), "no client was let in");
        Ok(())
    })??;
    fails(&reader, "SET lock_timeout = '100ms'; TABLE lp_full", "55P03")?;
    locker.run("COMMIT")?;
    // With room it would stay for 10 s.
    until("the proxy has made room", Duration::from_secs(8), || Ok(Some(Session::open(&client)?)))?;
    drop(crowd);

    locker.run("BEGIN; LOCK lp_other")?;
    let filler = until("there is room", WITHIN, || fill(&own, 2, 0).map(Some))?;
    fails(&locker, "LOCK lp_full", "53200")?;
    drop(filler);
    own.cluster.destroy()
}

/// The proxies were told of the tables and names of before.
fn tables_that_have_changed_during_the_wait(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE lp_whole(id int PRIMARY KEY) PARTITION BY RANGE (id);
         CREATE TABLE lp_old(id int); CREATE TABLE lp_new(id int); CREATE VIEW lp_view AS TABLE lp_old",
    )?;
    for (change, locked, written) in [
        ("CREATE TABLE lp_part PARTITION OF lp_whole DEFAULT", "lp_whole", "lp_part"),
        ("ALTER TABLE lp_part RENAME TO lp_renamed", "lp_whole", "lp_renamed"),
        ("CREATE OR REPLACE VIEW lp_view AS TABLE lp_new", "lp_view", "lp_new"),
    ] {
        let (changer, locker) = (a.on(2)?, a.on(1)?);
        changer.run(&format!("BEGIN; {change}"))?;
        locker.run("BEGIN")?;
        let lock = format!("LOCK {locked} IN EXCLUSIVE MODE");
        while_waits(a, 1, &locker, &lock, || Ok(changer.run("COMMIT").map(drop)?))??;
        let write = format!("BEGIN; SET lock_timeout = '100ms'; INSERT INTO {written} VALUES (1)");
        fails(&a.on(3)?, &write, "55P03")?;
        locker.run("COMMIT")?;
    }
    Ok(())
}

/// Under another name his writes travel as a client's do.
fn who_was_an_administrator(a: &Arena) -> Result<()> {
    table(a, "lp_admin")?;
    let (locker, writer) = (locker(a, "lp_admin")?, admin(a, 2)?);
    writer.run("SET lock_timeout = '1s'")?;
    writer.run("BEGIN; SET LOCAL application_name = shop")?;
    fails(&writer, &insert_once("lp_admin", 12), "55P03")?;
    writer.run("ROLLBACK")?;
    writer.run("DELETE FROM lp_admin WHERE false")?;
    Ok(locker.run("COMMIT").map(drop)?)
}
