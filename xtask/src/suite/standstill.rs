//! One client keeps only those waiting who want the same.

use super::arena::{Arena, is_retryable};
use super::checks;
use super::failover::{GO_ON_WITHIN, all_online};
use super::room::set_places;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::thread::scope;
use std::time::Duration;

checks!("standstill":
    locks_of_one_client,
    database_is_dropped_meanwhile,
    catalog_is_locked,
    catalog_is_rebuilt,
    users_leave_places,
);

/// A session that waits longer than any lock is held here.
fn patient(a: &Arena, id: usize) -> Result<Session> {
    Ok(a.on(id)?.patience(Duration::from_secs(120)))
}

/// Node 3 says that so many commits of node 1 wait for locks there.
fn are_waiting(a: &Arena, n: usize) -> Result<()> {
    let query = "SELECT count(*) FROM mtm.undecided WHERE origin = 1 AND waits_for = 'its rows to be applied'";
    until("they wait on node 3", GO_ON_WITHIN, || {
        Ok((a.ask(3, query)?.parse::<usize>()? >= n).then_some(()))
    })
}

/// Somebody sits on a table of node 3, as VACUUM FULL does, and on a row, while others on node 1 want both.
/// What else is written meanwhile is many times as much as the tables of transactions have places for.
fn locks_of_one_client(a: &Arena) -> Result<()> {
    const WAITING: usize = 20;
    let before: usize = a.ask(1, "SHOW multimaster.max_transactions")?.parse()?;
    a.run(
        1,
        "CREATE TABLE ss_full(id int PRIMARY KEY, v int); CREATE TABLE ss_row(id int PRIMARY KEY, v int);
         CREATE TABLE ss_log(id int PRIMARY KEY);
         INSERT INTO ss_full SELECT g, 0 FROM generate_series(1, 100) g; INSERT INTO ss_row VALUES (1, 0)",
    )?;
    set_places(a, 1024)?;
    let out = scope(|scope| -> Result<()> {
        let sitter = a.by_votes(3)?;
        sitter.run(
            "BEGIN; LOCK TABLE ss_full IN ACCESS EXCLUSIVE MODE; SELECT FROM ss_row WHERE id = 1 FOR UPDATE",
        )?;
        let update = |sql: String| -> Result<()> {
            let session = patient(a, 1)?;
            // The servers have just started: their members may still change.
            while let Err(error) = session.run(&sql) {
                ensure!(is_retryable(&error), "{error}");
            }
            Ok(())
        };
        let row = "UPDATE ss_row SET v = v + 1 WHERE id = 1".to_owned();
        let full = |id| format!("UPDATE ss_full SET v = v + 1 WHERE id = {id}");
        let waiting: Vec<_> = (1..WAITING)
            .map(full)
            .chain([row])
            .map(|sql| scope.spawn(move || update(sql)))
            .collect();
        are_waiting(a, WAITING)?;
        let others = (1..=3usize).map(|node| {
            scope.spawn(move || -> Result<()> {
                let session = a.on(node)?;
                let count = if node == 1 { 1500 } else { 300 };
                for n in 0..count {
                    let id = n * 3 + node;
                    session
                        .run(&format!("INSERT INTO ss_log VALUES ({id})"))
                        .with_context(|| format!("the {n}th on node {node}"))?;
                }
                Ok(())
            })
        });
        let others: Vec<_> = others.collect();
        let others: Result<()> =
            others.into_iter().try_for_each(|one| one.join().expect("no panic in a client"));
        let others = others.and_then(|()| one_is_away(a)).and_then(|()| are_waiting(a, WAITING));
        ensure!(waiting.iter().all(|one| !one.is_finished()), "they wait for the locks");
        sitter.run("ROLLBACK")?;
        let waited: Result<()> =
            waiting.into_iter().try_for_each(|one| one.join().expect("no panic in a client"));
        others.and(waited)
    });
    set_places(a, before)?;
    out?;
    a.expect("SELECT count(*) FROM ss_log", "2500")?;
    a.expect("SELECT sum(v) FROM ss_full", &(WAITING - 1).to_string())?;
    a.expect("SELECT v FROM ss_row", "1")
}

/// Whoever waits begins again with each change of the members. The node that comes back learns from the logs of the
/// others what is forgotten, and what is not.
fn one_is_away(a: &Arena) -> Result<()> {
    a.cluster.node(2)?.kill()?;
    let session = patient(a, 1)?;
    for id in 10_000..10_400 {
        while let Err(error) = session.run(&format!("INSERT INTO ss_log VALUES ({id})")) {
            ensure!(is_retryable(&error), "{error}");
        }
    }
    a.cluster.node(2)?.start()?;
    all_online(a)
}

/// DROP DATABASE waits until all processes have closed its files, also those that wait in a COMMIT.
fn database_is_dropped_meanwhile(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE ss_drop(id int PRIMARY KEY, v int); INSERT INTO ss_drop VALUES (1, 0)")?;
    a.run(1, "CREATE DATABASE ss_other")?;
    // DROP DATABASE would have to flush what other checks have written.
    a.run(1, "CHECKPOINT")?;
    scope(|scope| -> Result<()> {
        let sitter = a.by_votes(3)?;
        sitter.run("BEGIN; SELECT FROM ss_drop WHERE id = 1 FOR UPDATE")?;
        let update =
            scope.spawn(|| patient(a, 1)?.run("UPDATE ss_drop SET v = 1").map_err(Into::into));
        let dropped = are_waiting(a, 1).and_then(|()| {
            let session = a.on(1)?.patience(Duration::from_secs(20));
            session.run("DROP DATABASE ss_other").context("while a COMMIT waits")
        });
        let still = !update.is_finished();
        sitter.run("ROLLBACK")?;
        let updated: Result<_> = update.join().expect("no panic in a client");
        dropped?;
        updated?;
        ensure!(still, "the UPDATE did not wait");
        Ok(())
    })?;
    a.expect("SELECT v FROM ss_drop", "1")
}

/// On one server the row is there at once, and so is everybody else.
fn catalog_is_locked(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE ss_catalog(id int PRIMARY KEY)")?;
    let session = a.on(1)?.patience(Duration::from_secs(20));
    for (id, catalog) in ["pg_class", "pg_attribute, pg_authid", "pg_class"].iter().enumerate() {
        session.run(&format!(
            "BEGIN; SAVEPOINT s; LOCK {catalog}; RELEASE s; LOCK {catalog};
             INSERT INTO ss_catalog VALUES ({id}); COMMIT"
        ))?;
    }
    a.run(1, "INSERT INTO ss_catalog VALUES (8)")?;
    a.expect("SELECT count(*) FROM ss_catalog", "4")
}

/// Its new files cannot be seen before the commit, so nobody could log in until the others have agreed.
fn catalog_is_rebuilt(a: &Arena) -> Result<()> {
    a.run(1, "CREATE TABLE ss_rebuilt(id int PRIMARY KEY)")?;
    let session = a.on(1)?.patience(Duration::from_secs(20));
    session.run("BEGIN; REINDEX TABLE pg_class; INSERT INTO ss_rebuilt VALUES (1)")?;
    let refused = session.refused("COMMIT")?;
    ensure!(refused.state == "0A000" && refused.message.contains("pg_class"), "{refused}");
    session.run("REINDEX TABLE pg_class")?;
    session.run("INSERT INTO ss_rebuilt VALUES (2)")?;
    a.expect("SELECT id FROM ss_rebuilt", "2")
}

/// Forgotten prepared transactions: at some point there are enough of them, and everybody else goes on.
fn users_leave_places(a: &Arena) -> Result<()> {
    a.run(
        1,
        "CREATE TABLE ss_left(id int PRIMARY KEY); CREATE TABLE ss_busy(id int PRIMARY KEY, v int);
              INSERT INTO ss_busy SELECT g, 0 FROM generate_series(1, 40) g",
    )?;
    let session = a.on(2)?;
    let most: usize = session.one("SHOW max_prepared_transactions")?.parse()?;
    let mut prepared = 0;
    for id in 0..most {
        let one =
            format!("BEGIN; INSERT INTO ss_left VALUES ({id}); PREPARE TRANSACTION 'user-ss-{id}'");
        match session.run(&one) {
            Ok(_) => prepared = id + 1,
            Err(error) => {
                ensure!(error.state == "53200", "{error}");
                session.run("ROLLBACK")?;
                break;
            }
        }
    }
    let went_on = goes_on(a);
    for id in 0..prepared {
        session.run(&format!("ROLLBACK PREPARED 'user-ss-{id}'"))?;
    }
    went_on?;
    ensure!(prepared >= most / 4 && prepared < most, "{prepared} of {most} were prepared");
    all_online(a)
}

/// Many sessions of all nodes want few rows, some of which are locked for longer than a transaction of another
/// node is kept open.
fn goes_on(a: &Arena) -> Result<()> {
    let work = |node: usize, seed: usize| -> Result<()> {
        let session = a.by_votes(node)?.patience(Duration::from_secs(60));
        for n in 0..60 {
            let id = (n * 7 + seed * 13) % 40 + 1;
            let sql = if n % 10 == 0 {
                format!(
                    "BEGIN; SELECT FROM ss_busy WHERE id = {id} FOR UPDATE; SELECT pg_sleep(0.3); ROLLBACK"
                )
            } else {
                format!("UPDATE ss_busy SET v = v + 1 WHERE id = {id}")
            };
            if let Err(error) = session.run(&sql) {
                ensure!(is_retryable(&error), "{error}");
                session.run("ROLLBACK")?;
            }
        }
        Ok(())
    };
    scope(|scope| {
        let threads: Vec<_> = (0..18).map(|n| scope.spawn(move || work(n % 3 + 1, n))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("no panic in a client"))
    })
}
