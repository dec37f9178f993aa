//! mtm-resolver: ends prepared transactions that no apply worker has, makes way for what recovery
//! replays, looks after proxies, and ends circles of waiting that no server sees whole.

use super::{catalog_locks, conflict, finish_prepared, open_transactions, proxy_watch, replayers};
use crate::pg::shmem;
use crate::pg::spi::Spi;
use crate::pg::{bgworker, lock_queue, lockwait, pipe, proc, sqlrun, xact};
use crate::{machine, user_two_phase};
use core::sync::atomic::Ordering;
use mtm_core::{Gid, Instant};
use mtm_node::{Effect, Input};
use mtm_paxos::commit::Decree;
use std::collections::BTreeMap;

/// How often to look whether recovery waits for a lock, while there is recovery.
const LOOK_US: u64 = 10_000;
/// How often to look for what nobody has, if nobody says so.
const IDLE_US: u64 = 1_200_000;
/// Who is in the way of recovery for longer than this, and does not heed a cancel, is ended.
const PATIENCE_US: u64 = 200_000;
/// Recovery that waits for so long is worth a line in the log.
const COMPLAIN_US: u64 = 5_000_000;

/// Runs until the server stops.
pub fn run() {
    let header = shmem::header();
    bgworker::connect_to_database(header.database.load(Ordering::Relaxed));
    xact::set_applying();
    header.resolver.store(proc::my_procno(), Ordering::Release);
    pipe::with_exit_hook(serve, || drop(finish_prepared::release()));
}

fn serve() {
    let mut waiting = BTreeMap::new();
    let mut circles = conflict::Circles::default();
    let mut proxies = proxy_watch::Watch::default();
    bgworker::finish_before_end();
    loop {
        // A replay that brings to its end what it has begun may need this process.
        if bgworker::is_asked_to_end() && replayers::replayer().is_none() {
            bgworker::end_at_once();
        }
        bgworker::handle_signals();
        finish_prepared::orphans();
        make_way(&mut waiting);
        let soon = proxies.look().into_iter().chain(circles.untangle()).min();
        open_transactions::note_left();
        catalog_locks::keep_free();
        let replays = replayers::replayer().is_some();
        let patience = if replays { LOOK_US } else { IDLE_US };
        proc::wait(None, Some(soon.map_or(patience, |us| us.clamp(1_000, patience))));
    }
}

/// Undecided transactions of the cluster that are prepared here and keep the process in this slot from its lock.
pub fn in_the_way_of(waiter: proc::ProcNo) -> Vec<Gid> {
    let holders = lock_queue::prepared_holders(waiter);
    if holders.is_empty() {
        return Vec::new();
    }
    let prepared: Vec<(Option<Gid>, u32)> = sqlrun::in_transaction(|| {
        Spi::connect(|client| {
            let rows = client.select(PREPARED, None, &[]);
            rows.expect("a plain query")
                .filter_map(|row| {
                    let gid = row.get::<String>(1).ok()?.and_then(|text| text.parse().ok());
                    Some((gid, u32::try_from(row.get::<i64>(2).ok()??).ok()?))
                })
                .collect()
        })
    });
    let named = |(gid, local): (Option<Gid>, u32)| {
        gid.or_else(|| shmem::node(|state| user_two_phase::undecided_as(state, local)))
    };
    prepared.into_iter().filter(|(_, local)| holders.contains(local)).filter_map(named).collect()
}

/// Their names, unless a user has given them, and their numbers.
const PREPARED: &str = "SELECT CASE WHEN pg_catalog.starts_with(gid, 'MTM-') THEN gid END, \
     pg_catalog.int8in(pg_catalog.xidout(transaction)) FROM pg_catalog.pg_prepared_xact()";

/// What recovery replays is committed: whatever is undecided or local and stands in its way goes.
/// `waiting` has who waits, since when.
fn make_way(waiting: &mut BTreeMap<proc::ProcNo, Instant>) {
    let replayers = replayers::replayers();
    waiting.retain(|replayer, _| replayers.contains(replayer));
    for replayer in &replayers {
        if lockwait::is_waiting(*replayer) {
            let since = *waiting.entry(*replayer).or_insert_with(proc::now);
            if make_way_for(*replayer, since, &replayers) {
                waiting.remove(replayer);
            }
        } else {
            waiting.remove(replayer);
        }
    }
}

/// Whether it has waited for so long that it was worth a line in the log.
fn make_way_for(replayer: proc::ProcNo, since: Instant, replayers: &[proc::ProcNo]) -> bool {
    for gid in in_the_way_of(replayer) {
        for effect in machine::feed(Input::Drop(gid)) {
            if let Effect::DropPrepared(gid) = effect {
                drop_prepared(&gid);
            }
        }
    }
    // What a user has prepared stays, and may end only behind this in the donor's log. There it has not had the lock: its
    // session has read the table on this node, or a function has.
    if lock_queue::pass_prepared_readers(replayer) {
        return false;
    }
    // Sessions of users cannot write now; what they still hold would be refused anyway. One that
    // waits for its client does not heed a cancel.
    let waited = proc::now().since(since);
    // Those who replay beside it have their own way made.
    let blockers = lockwait::blockers(replayer);
    for blocker in blockers.into_iter().filter(|blocker| !replayers.contains(blocker)) {
        if waited < PATIENCE_US {
            proc::cancel(blocker);
        } else {
            proc::terminate(blocker);
        }
    }
    if waited > COMPLAIN_US {
        let blockers = lockwait::blockers(replayer);
        pgrx::log!("multimaster: recovery waits for a lock, held by processes {blockers:?}");
    }
    waited > COMPLAIN_US
}

/// Rolls back a prepared transaction without any outcome: this node lacks it from now on.
pub fn drop_prepared(gid: &Gid) {
    xact::without_interrupts(|| user_two_phase::carry_out(gid, false));
    let mut waits = proc::NO_PROC;
    machine::feed_after(Input::RecoveryDone(*gid), |state| {
        waits = state.notes.get_mut(gid).map_or(proc::NO_PROC, |note| note.worker);
        state.notes.remove(gid);
        state.end_operation(gid, Decree::Abort);
    });
    // A worker that waits for the outcome has nothing to wait for any more.
    proc::wake(waits);
}
