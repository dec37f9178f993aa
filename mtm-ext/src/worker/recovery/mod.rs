//! Recovery: replays what another node has committed while this one was away, in that node's
//! commit order, all origins (duties 21 to 25 of `mtm-node`'s driver).
//!
//! Runs in the receiver of that node's stream, with workers beside it: what conflicts is committed
//! in the donor's order, the rest in parallel. Many transactions share a flush; whoever has
//! undecided or local work in the way is made to give way by the resolver.
//!
//! A schema change runs alone. If it has left something of a user's session ([`ddl::has_session`]),
//! nothing more is taken in: the receiver ends, and the next one goes on behind what is durable.

mod apply;
mod in_doubt;
mod messages;
mod prepared_locks;

pub use apply::apply_committed;

use super::replay_order::{Lineup, Next, UnderWay};
use super::replay_workers::Crew;
use super::spill::{Incoming, Task};
use super::{finish_prepared, open_transactions};
use crate::hook::advisory;
use crate::pg::{bgworker, proc, shmem};
use crate::rows::{Applier, function_rights};
use crate::transaction::notify;
use crate::{ddl, guc, machine};
use core::sync::atomic::Ordering;
use mtm_core::{GenNum, Gid, Instant, Lsn, NodeId};
use mtm_generations::StatusInGeneration;
use mtm_logrep::plan::Footprint;
use mtm_node::user::Name;
use mtm_node::{Effect, Input, Role};
use std::collections::{BTreeMap, VecDeque};

/// Smaller transactions, in bytes, are replayed by the receiver itself.
const SMALL: usize = 1024;
/// Events that wait for their turn before the stream is read on.
const MAX_WAITING: usize = 1024;
/// Waiting for room for so long is worth a line in the log: a checkpoint comes sooner.
const FULL_US: u64 = 15_000_000;
/// After so long the receiver looks after its stream again, whose sender wants to hear of it.
const TURN_US: u64 = 200_000;
/// How often to look whether a replay may begin, if nobody says so.
const WAIT_US: u64 = 2_000;

/// What the stream brings, in its order.
enum Event {
    /// Committed on the donor.
    Commit(Commit),
    /// Everything below this is finished everywhere, except these.
    Forgotten(mtm_node::Below, Vec<Gid>),
    /// The donor's ParallelSafe record, with what it held.
    Safe(GenNum, Vec<(Gid, bool)>),
    /// The donor has announced this transaction of its own.
    Announced(Gid),
    /// Nothing more up to here.
    Place,
}

/// A transaction that is committed on the donor.
struct Commit {
    gid: Gid,
    /// Its rows; `None` when they came before.
    task: Option<Task>,
    /// What it touches, once that was looked at.
    touches: Option<Footprint>,
}

/// The replay of one node's log.
pub struct Replay {
    donor: NodeId,
    applier: Applier,
    incoming: Option<Incoming>,
    /// Prepared transactions of the donor, by name, with their rows.
    held: BTreeMap<Gid, Task>,
    /// Names since the last ParallelSafe record.
    listed: Vec<(Gid, bool)>,
    events: VecDeque<(Lsn, Event)>,
    lineup: Lineup,
    crew: Crew,
    /// How many workers there may be.
    workers: usize,
    complained: String,
    /// Since when there is no room for the next transaction.
    full: Option<Instant>,
    /// Holds the name that a replayed operation on a user's transaction needs.
    in_the_way: Option<Gid>,
    /// The name under which the last try was to prepare a user's transaction.
    prepares: Option<Name>,
}

impl Replay {
    /// Begins behind `from`, up to where this node has everything, once there is no other replay:
    /// what that has begun is before this one in the order of commits, and the resolver makes way
    /// for one at a time. `None` when that is not `wanted` any more.
    pub fn begin(donor: NodeId, from: Lsn, wanted: impl Fn() -> bool) -> Option<Self> {
        let header = shmem::header();
        // What is kept open is in nobody's way then, and can be dropped or committed here.
        while !open_transactions::is_nothing_left() || !header.replayer.take(me()) {
            if !wanted() {
                return None;
            }
            proc::wait(None, Some(WAIT_US));
            bgworker::handle_signals();
        }
        notify::end_listeners();
        bgworker::finish_before_end();
        bgworker::set_config(c"synchronous_commit", c"off");
        // The resolver makes way much sooner. It may have ended, with the server.
        bgworker::set_config(c"lock_timeout", c"10s");
        function_rights::leave_functions(false);
        header.replay_begun_us.store(proc::now().0, Ordering::Release);
        header.replay_begun_lsn.store(from.0, Ordering::Release);
        proc::wake(header.resolver.load(Ordering::Acquire));
        // Once more before this node serves again: nobody should wait for them until then.
        advisory::end_holders();
        Some(Self {
            donor,
            applier: Applier::new(),
            incoming: None,
            held: BTreeMap::new(),
            listed: Vec::new(),
            events: VecDeque::new(),
            lineup: Lineup::new(from),
            crew: Crew::new(donor),
            workers: 0,
            complained: String::new(),
            full: None,
            in_the_way: None,
            prepares: None,
        })
    }

    /// Whether more may be read from the stream.
    pub fn has_room(&self) -> bool {
        self.events.len() < MAX_WAITING
    }

    /// Up to here the donor's log is not needed any more.
    pub const fn done(&self) -> Lsn {
        self.lineup.done()
    }

    /// Does what can be done now, or a part of it: then it returns `true`. The receiver has `busy` other workers.
    pub fn work(&mut self, busy: usize) -> bool {
        let most = guc::MAX_WORKERS.get().unsigned_abs() as usize;
        let wanted = guc::RECOVERY_WORKERS.get().unsigned_abs() as usize;
        self.workers = wanted.min(most.saturating_sub(busy));
        let began = proc::now();
        loop {
            let mut goes_on = self.collect();
            goes_on |= self.take_in();
            goes_on |= self.start();
            self.lineup.flush_if_due();
            bgworker::handle_signals();
            if !goes_on || proc::now().since(began) > TURN_US {
                self.report();
                return goes_on;
            }
        }
    }

    /// Ends what is under way, and takes in nothing more: what was begun in the machine's table
    /// must be done.
    pub fn complete(&mut self) {
        while !self.lineup.is_done() {
            let goes_on = self.collect() | self.start();
            self.lineup.flush_if_due();
            bgworker::handle_signals();
            if !goes_on && self.may_wait() {
                proc::wait(None, Some(20_000));
            }
        }
        self.lineup.flush();
        self.report();
    }

    /// Whether nothing is to be done before somebody sets this process' latch. Workers do when they
    /// are asked to.
    pub fn may_wait(&mut self) -> bool {
        let wanted = &shmem::peer(self.donor).wants_worker;
        wanted.store(u32::from(self.crew.is_busy()), Ordering::SeqCst);
        !self.collect()
    }

    /// Tells the other processes how far it is.
    pub fn report(&self) {
        let (peer, done) = (shmem::peer(self.donor), self.lineup.done());
        peer.received_lsn.store(done.0, Ordering::Release);
        peer.finished_lsn.store(done.0, Ordering::Release);
    }

    /// Hears from the workers; `false` if there is nothing new.
    fn collect(&mut self) -> bool {
        let (outcomes, committed) = self.crew.collect();
        for outcome in &outcomes {
            match outcome.done {
                true => self.lineup.finished(outcome.place, committed),
                false => self.lineup.failed(outcome.place),
            }
        }
        !outcomes.is_empty()
    }

    /// Begins what comes next in the log; `false` if nothing can be begun now.
    fn take_in(&mut self) -> bool {
        let mut taken = false;
        while self.lineup.has_room() && !ddl::has_session() && !self.is_paused() {
            let Some((lsn, event)) = self.events.pop_front() else { break };
            match self.perform(lsn, event) {
                None => taken = true,
                Some(event) => {
                    self.events.push_front((lsn, event));
                    break;
                }
            }
        }
        taken
    }

    /// A checkpoint waits for the moment in which nothing is under way. It comes soon then.
    fn is_paused(&mut self) -> bool {
        let header = shmem::header();
        let paused = header.checkpoint_waits.load(Ordering::Acquire) != 0;
        if paused && self.lineup.is_empty() {
            self.lineup.flush();
        }
        paused
    }

    /// Commits what may be committed, here or through a worker; `false` if there is nothing.
    ///
    /// Handing over costs two wakes and a copy. It pays when there is more than one to be done at
    /// a time, and each is of some size.
    fn start(&mut self) -> bool {
        let mut started = false;
        while let Some(Next { place, again, alone }) = self.lineup.next() {
            let UnderWay { gid, task } = self.lineup.at(place);
            let small = task.file.is_none() && task.bytes.len() < SMALL;
            let mine = again || small || self.workers == 0 || (alone && !self.crew.is_busy());
            let handed = !mine && self.crew.hand(place, gid, &task.bytes, self.workers);
            if !mine && !handed && self.crew.is_busy() {
                break;
            }
            self.lineup.taken(place);
            if !handed {
                let first = self.lineup.is_first(place);
                self.replay_here(place, first);
            }
            started = true;
            if !self.crew.is_busy() {
                self.lineup.flush_if_due();
                self.report();
            }
        }
        started
    }

    /// The generation for which this node's machine takes what is replayed.
    fn generation() -> GenNum {
        GenNum(shmem::header().replay_generation.load(Ordering::Acquire))
    }

    /// Does what an event asks for; gives it back when it must be tried again later.
    fn perform(&mut self, lsn: Lsn, event: Event) -> Option<Event> {
        let event = match event {
            Event::Commit(commit) => return self.commit(lsn, commit).map(Event::Commit),
            event => event,
        };
        // Everything before it must be finished, not only begun.
        let alone = !matches!(event, Event::Announced(_) | Event::Place);
        if alone && !self.lineup.is_empty() {
            return Some(event);
        }
        if alone {
            self.lineup.flush();
        }
        let done = match &event {
            Event::Commit(_) | Event::Place => true,
            Event::Forgotten(below, stragglers) => self.syncpoint(below, stragglers),
            Event::Safe(num, held) => self.parallel_safe(*num, held),
            Event::Announced(gid) => Self::may_pass(gid),
        };
        if !done {
            return Some(event);
        }
        self.lineup.pass(lsn);
        None
    }

    /// What the donor had forgotten; `false` if there is no room for what it had not.
    fn syncpoint(&mut self, below: &mtm_node::Below, stragglers: &[Gid]) -> bool {
        let num = Self::generation();
        for gid in stragglers.iter().copied() {
            if machine::feed(Input::DonorPasses { num, gid }).contains(&Effect::Hold(gid)) {
                self.note_held(&gid);
                return false;
            }
        }
        machine::feed(Input::Syncpoint { num, below: *below });
        true
    }

    /// Whether this node has no vote on this transaction. What it must vote on comes again when
    /// the stream is read from here in the ordinary way.
    fn may_pass(gid: &Gid) -> bool {
        let view = machine::look(|node| {
            let membership = node.membership();
            (membership.current().generation.num, membership.status_in_generation())
        });
        match view {
            Some((current, status)) if current == gid.generation => {
                status == StatusInGeneration::Dead
            }
            // The donor is ahead: this node will hear of that generation.
            Some((current, _)) => current > gid.generation,
            None => false,
        }
    }

    /// Takes in a transaction of the cluster; gives it back when it must be tried again later.
    fn commit(&mut self, lsn: Lsn, mut commit: Commit) -> Option<Commit> {
        let rows = commit.task.as_ref().or_else(|| self.held.get(&commit.gid));
        if commit.touches.is_none() {
            // A schema change decides what others touch.
            if self.lineup.changes_schema() {
                return Some(commit);
            }
            commit.touches = Some(match rows {
                Some(rows) if !is_undecided(&commit.gid) => self.lineup.footprint(rows),
                // Ending what is prepared, or nothing at all: in its order, too.
                _ => Footprint::everything(),
            });
        }
        let alone = commit.touches.as_ref().is_some_and(Footprint::is_everything);
        if alone && !self.lineup.is_empty() {
            return Some(commit);
        }
        let (num, gid) = (Self::generation(), commit.gid);
        for effect in machine::feed_here(Input::Replay { num, gid }) {
            match effect {
                // Somebody else may be at it; what comes next may conflict with it, and the place in
                // the donor's log may move on only when it is durable.
                Effect::Skip(gid) => finish_prepared::await_commit(&gid),
                Effect::CommitPrepared(gid) => {
                    finish_prepared::unless_taken(&gid);
                    finish_prepared::await_commit(&gid);
                }
                Effect::ApplyCommitted(gid) => {
                    let held = self.held.remove(&gid);
                    let Some(task) = commit.task.take().or(held) else {
                        pgrx::error!("rows of transaction {gid} have not come from the donor");
                    };
                    let touches = commit.touches.take().unwrap_or_else(Footprint::everything);
                    self.lineup.admit(lsn, touches, UnderWay { gid, task });
                    return None;
                }
                // This recovery is over: the next one goes on here. Or there is no room yet.
                Effect::Hold(gid) => {
                    self.note_held(&gid);
                    return Some(commit);
                }
                _ => {}
            }
        }
        self.forget_rows(commit);
        self.lineup.pass(lsn);
        None
    }

    /// Nobody will apply them any more.
    fn forget_rows(&mut self, commit: Commit) {
        let held = self.held.remove(&commit.gid);
        commit.task.into_iter().chain(held).for_each(Task::discard);
    }

    /// Waiting for room ends with this node's next checkpoint, if it knows from its donor that
    /// enough is forgotten. It does, unless the donor has more places.
    fn note_held(&mut self, gid: &Gid) {
        if machine::look(|node| node.has_room_for(gid)) != Some(false) {
            self.full = None;
            return;
        }
        let now = proc::now();
        let since = *self.full.get_or_insert(now);
        if now.since(since) > FULL_US {
            self.full = Some(now);
            crate::report::warning(
                format!("no room for transaction {gid} in the table of transactions"),
                "Recovery waits for it.",
                "multimaster.max_transactions must not be smaller than on the other nodes.",
            );
        }
    }
}

/// This process, as [`replayer`] names it.
fn me() -> u32 {
    u32::try_from(proc::my_procno()).unwrap_or(u32::MAX)
}

/// At the replaying process' end: what was begun in the machine's table must be done. It cannot be
/// taken back, so the server starts again.
pub fn at_exit() {
    if !shmem::header().replayer.let_go(me()) {
        return;
    }
    let me = proc::my_procno();
    let begun = shmem::node(|state| {
        let of_me = |(_, note): (&Gid, &shmem::Note)| note.worker == me && note.taken;
        state.notes.iter().any(of_me)
    });
    if begun {
        pgrx::ereport!(
            PANIC,
            pgrx::PgSqlErrorCode::ERRCODE_ADMIN_SHUTDOWN,
            "multimaster: recovery was ended in the middle of a transaction",
            "The server starts again and recovers from there."
        );
    }
}

impl Drop for Replay {
    fn drop(&mut self) {
        // After an ERROR this process is about to end, and `at_exit` sees what it leaves behind.
        if !std::thread::panicking() {
            shmem::header().replayer.let_go(me());
            machine::wake_receivers();
            bgworker::end_at_once();
        }
        for (_, event) in self.events.drain(..) {
            if let Event::Commit(Commit { task: Some(task), .. }) = event {
                task.discard();
            }
        }
        for task in core::mem::take(&mut self.held).into_values() {
            task.discard();
        }
    }
}

/// Whether the machine holds it prepared and undecided.
fn is_undecided(gid: &Gid) -> bool {
    let undecided = machine::look(|node| match node.transaction(gid).map(|entry| entry.role) {
        Some(Role::Peer(peer)) => peer.is_undecided(),
        Some(Role::Own(_)) | None => false,
    });
    undecided == Some(true)
}
