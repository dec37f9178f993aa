//! Distributed deadlocks, found by the fact: the apply of another node's transaction waits for a
//! transaction of this node that has been announced and so waits for its votes.
//!
//! Both hold what the other needs: the announced one has the row here, so the other one cannot
//! have voted yes here; and the same holds the other way round at the other's origin. Both origins
//! apply the same rule to the same two names, so that exactly one of the two survives.
//!
//! Other circles no server sees whole: an apply waits for what another transaction has prepared here,
//! directly or through clients that wait themselves, and elsewhere it is the other way round. Both
//! may come from one node. See [`Circles`].

use super::{finish_prepared, resolver};
use crate::locks::proxies;
use crate::pg::awaits_sessions::AwaitsSessions;
use crate::pg::lockwait;
use crate::pg::proc;
use crate::pg::shmem::{self, Contested, Errand};
use crate::rows::contested;
use crate::{cluster, dmq, guc, machine};
use core::sync::atomic::Ordering;
use mtm_core::{Gid, Instant, NodeSet};
use mtm_node::protocol::Protocol;
use mtm_node::wire::Wire;
use mtm_node::{CIRCLE_US, Input, PeerMessage, Verdict, gives_way, judge};
use mtm_paxos::commit::ParticipantState;
use std::collections::BTreeMap;

/// How long after the previous look to look again, by the age of the youngest work.
pub const fn next_look_us(age_us: u64) -> u64 {
    match age_us {
        0..5_000 => 3_000,
        5_000..50_000 => 5_000,
        50_000..1_000_000 => 20_000,
        _ => 200_000,
    }
}

/// How long an apply waits behind a statement CONCURRENTLY that waits for other nodes itself.
const STEPS_US: u64 = 1_000_000;

/// For so long it waits behind somebody who waits for a relation, unless that is known to be a circle.
const BEHIND_RELATION_US: u64 = 1_000_000;

/// Work younger than this is under way, not waiting.
const YOUNG_US: u64 = 700;

/// Looks at what blocks these transactions of another node.
pub fn look(busy: impl Iterator<Item = (Gid, Instant)>) {
    let now = proc::now();
    for (gid, since) in busy {
        if now.since(since) < YOUNG_US {
            continue;
        }
        let worker = shmem::node(|state| state.notes.get_mut(&gid).map(|note| note.worker));
        let Some(worker) = worker.filter(|procno| *procno != proc::NO_PROC) else { continue };
        if !lockwait::is_waiting(worker) {
            continue;
        }
        let blockers = rivals(worker);
        if !decide_between(&gid, worker, &blockers) && now.since(since) >= CIRCLE_US {
            proc::wake(shmem::header().resolver.load(Ordering::Acquire));
        }
    }
}

/// Whom a worker waits for, up to other workers: their waits are judged by themselves, and may end without a loss to it.
fn rivals(worker: proc::ProcNo) -> Vec<proc::ProcNo> {
    proxies::chain(worker, &workers(|_, _| true)).procs
}

/// The workers that are busy with such transactions.
fn workers(is_wanted: fn(&mut shmem::NodeState, &Gid) -> bool) -> Vec<proc::ProcNo> {
    with_workers(is_wanted).into_iter().map(|(_, worker)| worker).collect()
}

/// Whether its worker is about to roll it back.
fn has_lost(state: &mut shmem::NodeState, gid: &Gid) -> bool {
    use ParticipantState::{Applying, Preparing};
    !matches!(state.participant(gid), Some(Applying | Preparing(false)))
        || state.notes.get_mut(gid).is_some_and(|note| note.lost_to.is_some())
}

/// Ends circles that no server sees whole: here the apply of one transaction waits for another one,
/// prepared here and undecided, perhaps behind clients that wait themselves; elsewhere it may be the
/// other way round, and neither is ever decided. [`gives_way`] says which apply is refused. Where there is
/// no circle, some are refused for nothing, but only after [`CIRCLE_US`], and only if the origin of the
/// other one has said meanwhile that it is undecided: what came after its commit is never refused.
/// For the resolver, which can ask who holds a prepared transaction's locks, and which tells origins how
/// long their transactions wait for locks here.
#[derive(Default)]
pub struct Circles {
    /// Which apply waits, in which process, since when it was seen to.
    waiting: BTreeMap<(Gid, proc::ProcNo), Instant>,
    /// The next look.
    next: Instant,
}

impl Circles {
    /// Looks, if it is time for that; returns after how many microseconds to look again at the
    /// latest, if anybody waits.
    pub fn untangle(&mut self) -> Option<u64> {
        let now = proc::now();
        if now >= self.next {
            self.look(now);
            // Who waits for long does so for a client that does nothing.
            let fresh = self.waiting.values().any(|since| now.since(*since) < 50 * CIRCLE_US);
            self.next = proc::now().plus_us(if fresh { CIRCLE_US } else { 5 * CIRCLE_US });
        }
        (!self.waiting.is_empty()).then(|| self.next.since(now))
    }

    fn look(&mut self, now: Instant) {
        let applying = applying();
        self.waiting.retain(|key, _| applying.contains(key));
        let mut prepared = BTreeMap::new();
        for (theirs, worker) in applying {
            if !lockwait::is_waiting(worker) {
                self.waiting.remove(&(theirs, worker));
                continue;
            }
            let since = *self.waiting.entry((theirs, worker)).or_insert(now);
            if now.since(since) >= CIRCLE_US {
                if cluster::writes(Protocol::SECOND) {
                    let waits = Wire::LockWait(theirs, lockwait::waited_us(worker));
                    dmq::send_wire(NodeSet::only(theirs.origin), &waits);
                }
                judge_apply(theirs, worker, since, &mut prepared);
            }
        }
    }
}

/// Refuses an apply that waits for somebody who goes first. `prepared` has what processes wait for
/// that is prepared.
fn judge_apply(
    theirs: Gid,
    worker: proc::ProcNo,
    since: Instant,
    prepared: &mut BTreeMap<proc::ProcNo, Vec<Gid>>,
) {
    let chain = proxies::chain(worker, &workers(has_lost));
    // Those sessions may wait for what this transaction has locked on their nodes. It is the one to go: a
    // statement CONCURRENTLY would leave an invalid index behind.
    let is_long_step = |_: &mut _, errand| match errand {
        Errand::Step(begun) => proc::now().since(begun.max(since)) >= STEPS_US,
        Errand::Query => false,
    };
    if chain.procs.iter().any(|blocker| AwaitsSessions::of(*blocker, is_long_step) == Some(true)) {
        return refuse_apply(&theirs, worker, None);
    }
    if chain.procs.iter().any(|blocker| announced(*blocker).is_some()) {
        return; // a case for `look`
    }
    let mut holders = shmem::node(|state| state.promised_with(&chain.procs, &[]));
    for at in chain.behind_prepared {
        holders.extend(prepared.entry(at).or_insert_with(|| resolver::in_the_way_of(at)).iter());
    }
    let waited_us = proc::now().since(since);
    for holder in holders {
        if holder == theirs || !gives_way(theirs, holder, waited_us) {
            continue;
        }
        match undecided_at(&holder) {
            Some(at) if at > since => return refuse_apply(&theirs, worker, Some(holder)),
            Some(_) => {
                let question = match cluster::writes(Protocol::THIRD) {
                    true => PeerMessage::IsDecided(holder, proc::now()),
                    false => PeerMessage::Query(holder),
                };
                dmq::send_peer(NodeSet::only(holder.origin), &question);
            }
            None => {}
        }
    }
}

/// When the origin of a transaction that is prepared here said last that it is undecided; `None` if
/// this node knows better, or the transaction is left to a later generation.
fn undecided_at(gid: &Gid) -> Option<Instant> {
    shmem::node(|state| {
        let current = state.node()?.membership().current().generation.num;
        let waits = current == gid.generation && finish_prepared::waits(state, gid);
        waits.then(|| state.notes.get_mut(gid).map_or(Instant(0), |note| note.undecided))
    })
}

/// What apply workers are busy with.
fn applying() -> Vec<(Gid, proc::ProcNo)> {
    with_workers(|state, gid| state.participant(gid) == Some(ParticipantState::Applying))
}

fn with_workers(is_wanted: fn(&mut shmem::NodeState, &Gid) -> bool) -> Vec<(Gid, proc::ProcNo)> {
    shmem::node(|state| {
        let busy =
            |(gid, note): (&Gid, &shmem::Note)| is_with_worker(note).then_some((*gid, note.worker));
        let mut all: Vec<_> = state.notes.iter().filter_map(busy).collect();
        all.retain(|(gid, _)| is_wanted(state, gid));
        all
    })
}

const fn is_with_worker(note: &shmem::Note) -> bool {
    note.worker != proc::NO_PROC && note.open == 0 && !note.taken
}

fn refuse_apply(theirs: &Gid, worker: proc::ProcNo, winner: Option<Gid>) {
    let wanted = contested::of(worker);
    shmem::node(|state| {
        if let Some(note) = state.notes.get_mut(theirs)
            && is_with_worker(note)
            && note.worker == worker
        {
            (note.lost_to, note.lost_over) = (winner, wanted);
            // Under the lock, so that the worker cannot have gone on to other work.
            proc::cancel(worker);
        }
    });
}

/// The announced transaction of this process, unless it is decided. Then it needs nobody's vote, and other nodes
/// may build on its commit before the process has released its locks.
fn announced(blocker: proc::ProcNo) -> Option<Gid> {
    let at = usize::try_from(blocker).ok()?;
    shmem::node(|state| {
        let backend = state.backends.get(at)?;
        let gid = backend.announced()?;
        let is_decided = matches!(backend.follows, Some(shmem::Follower::Committed(_)))
            || state
                .backend_of(&gid)
                .is_some_and(|(_, leader)| leader.commit || leader.outcome.is_some());
        (!is_decided).then_some(gid)
    })
}

/// Decides between a waiting transaction and the announced one it waits for; `false` if there is
/// none.
fn decide_between(theirs: &Gid, worker: proc::ProcNo, blockers: &[proc::ProcNo]) -> bool {
    for blocker in blockers {
        let Some(ours) = announced(*blocker) else { continue };
        // Some locks are held for a moment only, as that for a new page: it may have been announced
        // after it let go of one.
        let still = rivals(worker);
        if !still.contains(blocker) || may_end_by_itself(theirs, worker, *blocker, still) {
            continue;
        }
        let theirs_wins = judge(*theirs, ours) == Verdict::AbortHolder;
        let none_wins = guc::DEADLOCK_PREVENTION.get() == guc::Prevention::Simple;
        if theirs_wins || none_wins {
            let wanted = contested::of(worker);
            // If others stand in between, the row may be one of theirs, and none of its client's business.
            let held = wanted.map(|one| if blockers.len() == 1 { one } else { one.without_row() });
            abort_ours(ours, *theirs, theirs_wins, Some((*blocker, held)));
            if cluster::writes(Protocol::THIRD) {
                dmq::send_wire(NodeSet::only(theirs.origin), &Wire::Whose(*theirs));
            }
        }
        if !theirs_wins {
            // Its own origin finds the same, and its abort round cancels the worker; refusing at
            // once saves that round trip.
            refuse_apply(theirs, worker, Some(ours));
        }
        return true;
    }
    false
}

/// Whether a worker waits for an announced transaction only behind somebody who waits for a relation, as REINDEX does for an
/// index's readers. Such two need have nothing in common: it is a circle when the one waits on the other's origin, too.
fn may_end_by_itself(
    theirs: &Gid,
    worker: proc::ProcNo,
    blocker: proc::ProcNo,
    rivals: Vec<proc::ProcNo>,
) -> bool {
    let mut between = rivals;
    between.retain(|one| lockwait::awaited_relation(*one).is_some());
    let waits_there = |state: &mut shmem::NodeState| {
        let lock_wait = state.backends.get(blocker as usize).and_then(|one| one.lock_wait);
        lock_wait.is_some_and(|(node, ..)| node == theirs.origin)
    };
    !between.is_empty()
        && lockwait::waited_us(worker) < BEHIND_RELATION_US
        && !proxies::chain(worker, &[workers(|_, _| true), between].concat())
            .procs
            .contains(&blocker)
        && !shmem::node(waits_there)
}

/// For a transaction of another node that needs the name of a user's transaction, which `holder`
/// holds: whether it is refused for that. Otherwise the holder goes, or is waited for.
pub fn loses_name(theirs: &Gid, holder: Gid) -> bool {
    if shmem::node(|state| state.backend_of(&holder).is_none()) {
        return false; // decided elsewhere, or just being carried out
    }
    let theirs_wins = judge(*theirs, holder) == Verdict::AbortHolder;
    let none_wins = guc::DEADLOCK_PREVENTION.get() == guc::Prevention::Simple;
    if theirs_wins || none_wins {
        abort_ours(holder, *theirs, theirs_wins, None);
    }
    !theirs_wins
}

/// Aborts a transaction of this node for another one that waits for a lock of this process, or for the
/// name of a user's transaction.
fn abort_ours(
    ours: Gid,
    theirs: Gid,
    judged: bool,
    lock: Option<(proc::ProcNo, Option<Contested>)>,
) {
    let (blocker, held) = lock.unzip();
    let input =
        if judged { Input::Conflict { waiter: theirs, holder: ours } } else { Input::Cancel(ours) };
    machine::feed_after(input, |state| {
        let of_name = blocker.is_none();
        let blocker = blocker.or_else(|| state.backend_of(&ours).map(|(procno, _)| procno));
        let Some(backend) = blocker.and_then(|at| state.backends.get_mut(at as usize)) else {
            return;
        };
        // Others may have been announced together with it: they are not to blame.
        if backend.announced() == Some(ours) && backend.lost_to.is_none() {
            (backend.lost_to, backend.lost_over, backend.lost_name) =
                (Some(theirs), held.flatten(), of_name);
        }
    });
}
