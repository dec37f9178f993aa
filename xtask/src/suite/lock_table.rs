//! Any role can fill a server's table of locks. Statements fail then, as on one server; what is promised or decided
//! waits for its places.

use super::arena::Arena;
use super::checks;
use super::failing::{all_are_online, said_since};
use crate::cluster::Kind;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("lock_table": full_after_the_promise, terminated_after_the_decision, terminated_before_it);

const WITHIN: Duration = Duration::from_secs(20);

/// Takes all places of a node's table but so many.
pub(super) fn fill(a: &Arena, node: usize, free: usize) -> Result<Session> {
    let session = a.on(node)?;
    session.run("SET multimaster.advisory_locks = off")?;
    let unlock = format!("SELECT pg_advisory_unlock(g) FROM generate_series(1, {free}) g");
    session.run(&unlock)?;
    let full = session.refused("SELECT pg_advisory_lock(g) FROM generate_series(1, 1000000) g")?;
    ensure!(full.state == "53200", "{full}");
    session.run(&unlock)?;
    Ok(session)
}

/// The places that are left on node 2 do for the rows, and not for all that follows: PREPARE, while node 3 does not
/// vote, and notifications.
fn full_after_the_promise(a: &Arena) -> Result<()> {
    const UPDATE: &str = "UPDATE lt_rows SET v = v + 1";
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let own = Arena::new(a.cluster.another("locks", &[("autovacuum", "off")])?);
    own.run(
        1,
        "CREATE TABLE lt_rows(id int PRIMARY KEY, v int); INSERT INTO lt_rows VALUES (1, 0)",
    )?;
    let mut committed = 0;
    for is_slow in [true, false] {
        all_are_online(&own)?;
        let (writer, holder) = (own.by_votes(1)?, own.by_votes(3)?);
        // What is read from the catalogs for the first time needs places, too.
        writer.run(&format!("{UPDATE}; NOTIFY lt"))?;
        committed += 1;
        own.expect("SELECT v FROM lt_rows", &committed.to_string())?;
        if is_slow {
            holder.run("BEGIN; SELECT FROM lt_rows FOR UPDATE")?;
        }
        let filler = fill(&own, 2, 1)?;
        let (node, from) =
            (own.cluster.node(2)?, std::fs::metadata(&own.cluster.node(2)?.log)?.len());
        let (written, freed) = Arena::both(
            || writer.run(&format!("{UPDATE}; NOTIFY lt")),
            || -> Result<()> {
                let said = until("node 2 waits for a place", WITHIN, || {
                    ensure!(said_since(node, from, "PANIC")? == 0, "node 2 has restarted");
                    Ok((said_since(node, from, "table of locks is full")? > 0).then_some(()))
                });
                drop((filler, holder));
                said
            },
        );
        freed?;
        written?;
        committed += 1;
        own.expect("SELECT v FROM lt_rows", &committed.to_string())?;
    }
    ensure!(said_since(own.cluster.node(2)?, 0, "PANIC")? == 0, "node 2 has restarted");
    own.cluster.destroy()
}

/// Who waits for a place for notifications commits the rows before he goes.
fn terminated_after_the_decision(a: &Arena) -> Result<()> {
    const WRITE: &str = "UPDATE lt_ended SET v = v + 1 WHERE id = 1; NOTIFY lt";
    let own = Arena::new(a.cluster.another("locks", &[("autovacuum", "off")])?);
    super::row_waits::table(&own, "lt_ended")?;
    let (writer, admin, node) = (own.by_votes(1)?, own.on(2)?, own.cluster.node(2)?);
    writer.run(WRITE)?;
    let appliers = "SELECT array_agg(pid) FROM pg_stat_activity WHERE backend_type ~ 'receiver'";
    let end = format!("SELECT pg_terminate_backend(unnest('{}'::int[]))", admin.one(appliers)?);
    let filler = fill(&own, 2, 1)?;
    let says = |words| until(words, WITHIN, || Ok((said_since(node, 0, words)? > 0).then_some(())));
    let (written, ended) = Arena::both(
        || writer.run(WRITE),
        || -> Result<()> {
            let _filler = filler;
            says("table of locks is full")?;
            admin.run(&end)?;
            says("notifications are lost")
        },
    );
    ended?;
    written?;
    all_are_online(&own)?;
    own.expect("SELECT sum(v) FROM lt_ended", "2")?;
    own.cluster.destroy()
}

/// Who is to end and cannot PREPARE waits, too.
fn terminated_before_it(a: &Arena) -> Result<()> {
    const WRITE: &str = "UPDATE lt_waits SET v = v + 1 WHERE id = 1";
    let own = Arena::new(a.cluster.another("locks", &[("autovacuum", "off")])?);
    super::row_waits::table(&own, "lt_waits")?;
    let (writer, holder) = (own.by_votes(1)?, own.by_votes(3)?);
    let (admin, node) = (own.on(2)?, own.cluster.node(2)?);
    writer.run(WRITE)?;
    own.expect("SELECT sum(v) FROM lt_waits", "1")?;
    let appliers = "SELECT array_agg(pid) FROM pg_stat_activity WHERE backend_type ~ 'receiver'";
    let end = format!("SELECT pg_terminate_backend(unnest('{}'::int[]))", admin.one(appliers)?);
    holder.run("BEGIN; SELECT FROM lt_waits FOR UPDATE")?;
    let filler = fill(&own, 2, 1)?;
    let says = |times| {
        let said = || said_since(node, 0, "table of locks is full");
        until("node 2 waits for a place", WITHIN, || Ok((said()? >= times).then_some(())))
    };
    let (written, ended) = Arena::both(
        || writer.run(WRITE),
        || -> Result<()> {
            let _until_the_end = (filler, holder);
            says(1)?;
            admin.run(&end)?;
            says(2)
        },
    );
    ended?;
    written?;
    all_are_online(&own)?;
    ensure!(said_since(node, 0, "PANIC")? == 0, "node 2 has restarted");
    own.expect("SELECT sum(v) FROM lt_waits", "2")?;
    own.cluster.destroy()
}
