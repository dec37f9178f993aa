//! Hundreds of sessions that wait for one lock keep no node from answering the others.

use super::arena::Arena;
use super::checks;
use super::row_waits::while_waits;
use crate::session::Session;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("crowds": at_an_advisory_lock);

const EACH_NODE: usize = 80;

fn at_an_advisory_lock(a: &Arena) -> Result<()> {
    const LOCK: &str = "SELECT pg_advisory_xact_lock(7400)";
    let generation = "SELECT gen_num FROM mtm.status()";
    let (before, holder) = (a.same(generation)?, a.on(1)?);
    holder.run(&format!("BEGIN; {LOCK}"))?;
    let crowd: Vec<Session> =
        (0..3 * EACH_NODE).map(|at| a.on(1 + at % 3)).collect::<Result<_>>()?;
    std::thread::scope(|scope| {
        let clients: Vec<_> = crowd.iter().map(|one| scope.spawn(|| one.run(LOCK))).collect();
        let meanwhile = have_searched(a).and_then(|()| a_deadlock_is_ended(a));
        drop(holder);
        clients.into_iter().try_for_each(|one| one.join().expect("no panic").map(drop))?;
        meanwhile
    })?;
    a.expect(generation, &before)
}

/// Until all have waited several times as long as `deadlock_timeout`.
fn have_searched(a: &Arena) -> Result<()> {
    let old = "SELECT FROM pg_stat_activity
                WHERE state = 'active' AND query ~ '7400' AND query_start < now() - interval '5 s'";
    let session = a.on(3)?;
    until("all wait", Duration::from_secs(30), || {
        Ok((session.run(old)?.len() == EACH_NODE).then_some(()))
    })
}

fn a_deadlock_is_ended(a: &Arena) -> Result<()> {
    let [first, second] = [7401, 7402].map(|key| format!("SELECT pg_advisory_xact_lock({key})"));
    let (one, two) = (a.on(1)?, a.on(2)?);
    one.run(&format!("BEGIN; {first}"))?;
    two.run(&format!("BEGIN; {second}"))?;
    let mut ends = Vec::new();
    let end = while_waits(a, 1, &one, &second, || {
        ends.extend(two.run(&first).err());
        Ok(())
    })?;
    ends.extend(end.err());
    ensure!(matches!(&ends[..], [only] if only.state == "40P01"), "{ends:?}");
    Ok(())
}
