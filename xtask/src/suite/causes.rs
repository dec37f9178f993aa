//! Whoever sees a transaction sees all that this one had seen (specs/adr/0123).

use super::arena::{Arena, flat};
use super::checks;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::time::Duration;

checks!("causes":
    no_effect_without_its_cause,
    nor_in_an_older_snapshot_of_the_statement,
    nor_in_a_deferred_snapshot,
);

/// At most so long a process is stopped: well below the time after which its node is left out.
const STANDS_STILL: Duration = Duration::from_millis(700);
const PATIENCE: Duration = Duration::from_secs(20);
/// A process may have been stopped just after its commit.
const ROUNDS: usize = 5;

/// Makes a table with a cause and an effect. Returns a query for both.
fn table(a: &Arena, table: &str) -> Result<String> {
    a.run(1, &format!("CREATE TABLE {table}(k text PRIMARY KEY, v int)"))?;
    a.run(1, &format!("INSERT INTO {table} VALUES ('x', 0), ('y', 0)"))?;
    Ok(format!("SELECT v FROM {table} ORDER BY k"))
}

/// Stops the processes that apply something there, unless it `is_over` first.
fn stop_appliers(node: &Session, is_over: impl Fn() -> bool) -> Result<Vec<Pid>> {
    let working = "SELECT pid FROM pg_stat_activity WHERE backend_xid IS NOT NULL AND backend_type LIKE 'mtm%'";
    let mut stopped = Vec::new();
    while stopped.is_empty() && !is_over() {
        for row in node.run(working)? {
            let pid = row[0].as_deref().context("a pid")?.parse().map(Pid::from_raw)?;
            kill(pid, Signal::SIGSTOP)?;
            stopped.push(pid);
        }
    }
    Ok(stopped)
}

/// Runs `read` while a process of node 3 stands still between its promise and the commit of x, which node 2 has seen and
/// copied to y.
fn with_cause_behind<R>(a: &Arena, table: &str, read: impl Fn() -> Result<R>) -> Result<R> {
    let (one, two, three) = (a.on(1)?, a.on(2)?, a.on(3)?);
    let x = format!("SELECT v FROM {table} WHERE k = 'x'");
    let cause = format!("UPDATE {table} SET v = v + 1 WHERE k = 'x'");
    for _ in 0..400 {
        let before = two.one(&x)?;
        let caught = std::thread::scope(|scope| {
            let cause = scope.spawn(|| one.run(&cause));
            let stopped = stop_appliers(&three, || cause.is_finished())?;
            let is_any = !stopped.is_empty();
            // One that was stopped with a lock of the server keeps everybody waiting.
            let (stands_still, over) = std::sync::mpsc::channel::<()>();
            scope.spawn(move || {
                let _ = over.recv_timeout(STANDS_STILL);
                stopped.iter().try_for_each(|pid| kill(*pid, Signal::SIGCONT))
            });
            // If it is decided, node 3 has promised it.
            let seen = two.one(&x)?;
            let found = (is_any && seen != before).then(|| {
                two.run(&format!("UPDATE {table} SET v = {seen} WHERE k = 'y'"))?;
                read()
            });
            drop(stands_still);
            cause.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            found.transpose()
        })?;
        if let Some(found) = caught {
            return Ok(found);
        }
    }
    bail!("no process was caught between its promise and the commit")
}

/// Until a reader of node 3 waits for a commit, or `is_answered`.
fn has_its_snapshot(
    a: &Arena,
    reader: impl std::fmt::Display,
    is_answered: impl Fn() -> bool,
) -> Result<()> {
    let waits = format!("SELECT wait_event_type FROM pg_stat_activity WHERE pid = {reader}");
    until("the reader waits or is answered", PATIENCE, || {
        Ok((a.ask(3, &waits)? == "Extension" || is_answered()).then_some(()))
    })
}

/// A reader of node 3 finds the newest x in each row of its answer.
fn finds_cause(a: &Arena, table: &str, reader: &Session, query: &str) -> Result<()> {
    let pid = reader.backend()?;
    for _ in 0..ROUNDS {
        let found = std::thread::scope(|scope| {
            let read = with_cause_behind(a, table, || {
                let read = scope.spawn(|| reader.run(query));
                has_its_snapshot(a, pid, || read.is_finished())?;
                Ok(read)
            })?;
            anyhow::Ok(read.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?)
        })?;
        let (found, x) = (flat(&found), a.same(&format!("SELECT v FROM {table} WHERE k = 'x'"))?);
        ensure!(found.split(';').all(|value| value == x), "{query} shows {found} after {x}");
    }
    Ok(())
}

fn no_effect_without_its_cause(a: &Arena) -> Result<()> {
    finds_cause(a, "ca_plain", &a.on(3)?, &table(a, "ca_plain")?)
}

/// A function has waited with a snapshot of its own, before that of the statement is used.
fn nor_in_an_older_snapshot_of_the_statement(a: &Arena) -> Result<()> {
    let (both, reader) = (table(a, "ca_older")?, a.on(3)?);
    reader.run(
        "CREATE FUNCTION ca_two() RETURNS int LANGUAGE plpgsql AS 'BEGIN PERFORM 1; RETURN 2; END'",
    )?;
    reader.run(&format!("PREPARE ca_older AS {both} LIMIT $1"))?;
    finds_cause(a, "ca_older", &reader, "EXECUTE ca_older(ca_two())")
}

/// The server takes another one by itself, long after the statement began, if one turns out to be unsafe.
fn nor_in_a_deferred_snapshot(a: &Arena) -> Result<()> {
    const BEGIN: &str = "BEGIN ISOLATION LEVEL SERIALIZABLE";
    let both = format!("{BEGIN} READ ONLY DEFERRABLE; {}", table(a, "ca_deferred")?);
    a.run(1, "CREATE TABLE ca_pivot(id serial PRIMARY KEY)")?;
    let add = "INSERT INTO ca_pivot DEFAULT VALUES";
    for _ in 0..ROUNDS {
        let reader = a.on(3)?;
        let pid = reader.backend()?;
        let waits_for = |session: &Session| {
            let waits = format!(
                "SELECT {} = ANY (pg_safe_snapshot_blocking_pids({pid}))",
                session.backend()?
            );
            until("the reader waits", PATIENCE, || Ok((a.ask(3, &waits)? == "t").then_some(())))
        };
        let found = std::thread::scope(|scope| {
            // The first keeps the server's snapshot waiting, the pivot that which takes its place.
            let (first, pivot) = (a.on(3)?, a.on(3)?);
            first.run(&format!("{BEGIN}; SELECT"))?;
            let read = scope.spawn(|| reader.run(&both));
            waits_for(&first)?;
            pivot.run(&format!("{BEGIN}; TABLE ca_pivot"))?;
            a.run(3, &format!("{BEGIN}; {add}; COMMIT"))?;
            pivot.run(add)?;
            a.run(1, add)?;
            first.run("COMMIT")?;
            waits_for(&pivot)?;
            with_cause_behind(a, "ca_deferred", || {
                pivot.run("COMMIT")?;
                has_its_snapshot(a, pid, || read.is_finished())
            })?;
            anyhow::Ok(read.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?)
        })?;
        ensure!(found[0] == found[1], "node 3 shows x and y as {}", flat(&found));
    }
    Ok(())
}
