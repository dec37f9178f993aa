//! Consumers of a queue without SKIP LOCKED, on all nodes at once (specs/adr/0319).

use super::arena::{Arena, flat};
use super::checks;
use super::concurrently::{comes_true, writer};
use super::row_waits::while_waits;
use crate::cluster::Kind;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

checks!("queue_heads":
    each_node_gets_its_share,
    newcomers_pause_in_other_partitions,
    nobody_pauses_on_one_node,
    also_with_other_locks,
    who_has_passed_many_rows_still_waits,
);

fn queue(a: &Arena, name: &str, jobs: usize) -> Result<()> {
    let sql = format!(
        "DROP TABLE IF EXISTS {name}; CREATE TABLE {name}(id int PRIMARY KEY, open bool DEFAULT true);
         INSERT INTO {name} SELECT generate_series(1, {jobs}); CREATE INDEX ON {name}(id) WHERE open"
    );
    a.run(1, &sql).map(drop)
}

/// The first so many open jobs.
fn head(name: &str, limit: usize) -> String {
    format!("SELECT id FROM {name} WHERE open ORDER BY id LIMIT {limit} FOR UPDATE")
}

/// So many statements get jobs until none is left.
const TURNS: usize = 1_200;

/// Two consumers on each node empty the queue. If they take turns, a statement ends after five of the others'.
fn consume(a: &Arena, take: &str) -> Result<()> {
    let sessions: Vec<_> =
        [1, 1, 2, 2, 3, 3].iter().map(|node| a.on(*node)).collect::<Result<_>>()?;
    let turns = AtomicUsize::new(0);
    let work = |session: &Session| -> Result<usize> {
        session.run("SET enable_seqscan = off; SET enable_bitmapscan = off")?;
        let mut longest = 0;
        loop {
            let before = turns.load(Ordering::Relaxed);
            let got = usize::from(!session.run(take)?.is_empty());
            longest = longest.max(turns.fetch_add(got, Ordering::Relaxed) - before);
            if got == 0 {
                return Ok(longest);
            }
        }
    };
    let waits: Vec<usize> = std::thread::scope(|scope| {
        let running: Vec<_> = sessions.iter().map(|one| scope.spawn(|| work(one))).collect();
        running.into_iter().map(|one| one.join().expect("no panic")).collect::<Result<_>>()
    })?;
    ensure!(turns.into_inner() == TURNS, "jobs are left after {take}");
    ensure!(waits.iter().all(|wait| *wait < TURNS / 6), "overtaken {waits:?} times in {take}");
    Ok(())
}

fn each_node_gets_its_share(a: &Arena) -> Result<()> {
    let (one, three) = (head("qh_jobs", 1), head("qh_jobs", 3));
    for (limit, take) in [
        (1, format!("UPDATE qh_jobs SET open = false WHERE id = ({one}) RETURNING id")),
        (1, format!("DELETE FROM qh_jobs WHERE id = ({one}) RETURNING id")),
        (
            3,
            format!("UPDATE qh_jobs SET open = false WHERE id = ANY (ARRAY({three})) RETURNING id"),
        ),
    ] {
        queue(a, "qh_jobs", limit * TURNS)?;
        consume(a, &take)?;
    }
    Ok(())
}

fn newcomers_pause_in_other_partitions(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    beside_a_late_consumer(a, 2, true)
}

fn nobody_pauses_on_one_node(a: &Arena) -> Result<()> {
    beside_a_late_consumer(a, 1, false)
}

/// One on `node` goes slowly through a partition whose jobs are done, while the head is in the next one. Whether a newcomer
/// on node 1 `pauses` meanwhile.
fn beside_a_late_consumer(a: &Arena, node: usize, pauses: bool) -> Result<()> {
    let name = format!("qh_parted_{node}");
    let sql = format!(
        "CREATE TABLE {name}(id int PRIMARY KEY, open bool DEFAULT true) PARTITION BY RANGE (id);
         CREATE TABLE {name}_old PARTITION OF {name} FOR VALUES FROM (0) TO (20000);
         CREATE TABLE {name}_new PARTITION OF {name} FOR VALUES FROM (20000) TO (MAXVALUE);
         INSERT INTO {name} SELECT generate_series(0, 20000)"
    );
    a.run(1, &sql)?;
    let gate = writer(a, 1, &format!("UPDATE {name}_old SET open = false"))?;
    let (newcomer, late) = (a.on(1)?, a.on(node)?);
    late.run("SET enable_sort = off")?;
    let take = head(&name, 1);
    let slowly = take.replace("WHERE", "WHERE pg_sleep(0.001)::text = '' AND");
    let canceller = late.canceller();
    let ended = while_waits(a, node, &late, &slowly, || {
        gate.run("COMMIT")?;
        comes_true(a, node, &format!("SELECT xmax::text <> '0' FROM {name} WHERE id = 100"))?;
        // A busy machine may hold up one of the two, but hardly five times in a row.
        let what = if pauses { "newcomers pause" } else { "newcomers go on" };
        let seen = until(what, Duration::from_secs(10), || {
            for _ in 0..5 {
                let begun = Instant::now();
                newcomer.run(&take)?;
                if (begun.elapsed() >= Duration::from_millis(90)) != pauses {
                    return Ok(None);
                }
            }
            Ok(Some(()))
        });
        canceller.cancel()?;
        seen
    })?;
    ensure!(ended.is_err_and(|error| error.state == "57014"), "it has come to the head");
    Ok(())
}

fn also_with_other_locks(a: &Arena) -> Result<()> {
    queue(a, "qh_noted", TURNS)?;
    a.run(1, "CREATE TABLE qh_workers(id int PRIMARY KEY); INSERT INTO qh_workers VALUES (1)")?;
    let take = format!(
        "UPDATE qh_noted SET open = false WHERE id = ({}) RETURNING id",
        head("qh_noted", 1)
    );
    consume(a, &format!("DO 'BEGIN PERFORM FROM qh_workers FOR KEY SHARE; END'; {take}"))
}

/// Each row that has ceased to match costs it a request, since another node has too many rows to lend the table.
fn who_has_passed_many_rows_still_waits(a: &Arena) -> Result<()> {
    queue(a, "qh_late", 5_000)?;
    let gate = writer(a, 1, "UPDATE qh_late SET open = false WHERE id = 1")?;
    let _large = writer(a, 3, "SELECT FROM qh_late WHERE id > 3000 FOR UPDATE")?;
    let holder = writer(a, 1, "SELECT FROM qh_late WHERE id = 2001 FOR UPDATE")?;
    let late = a.on(2)?;
    let has_passed = "SELECT xmax::text <> '0' FROM qh_late WHERE id = 2000";
    let waits = format!(
        "SELECT wait_event_type = 'Lock' OR state = 'idle' FROM pg_stat_activity WHERE pid = {}",
        late.backend()?
    );
    let got = while_waits(a, 2, &late, &head("qh_late", 1), || {
        a.run(1, "UPDATE qh_late SET open = false WHERE id BETWEEN 2 AND 2000")?;
        gate.run("COMMIT")?;
        comes_true(a, 2, has_passed)?;
        comes_true(a, 2, &waits)?;
        Ok(holder.run("UPDATE qh_late SET open = false WHERE id = 2001; COMMIT").map(drop)?)
    })??;
    ensure!(flat(&got) == "2002", "it has got {got:?}");
    Ok(())
}
