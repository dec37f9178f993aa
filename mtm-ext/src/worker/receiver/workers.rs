//! Who applies what has come: this receiver itself, or its apply workers.

use super::Receiver;
use crate::pg::bgworker::{self, Caught, Handle, Kind};
use crate::pg::proc::{self, ProcNo};
use crate::pg::segment::Segment;
use crate::pg::shmem::{self, NodeState, WorkerSlot};
use crate::worker::{applier, conflict, open_transactions, replay_workers, spill};
use crate::{dmq, guc, health, machine};
use core::sync::atomic::Ordering;
use mtm_core::{Gid, Instant, NodeId};
use mtm_node::Input;
use mtm_paxos::commit::ParticipantState;
use std::collections::BTreeMap;

/// Shared memory that could not be had is asked for again after so long.
const AGAIN_US: u64 = 1_000_000;
/// Why there is no slot or no process for one.
const TOO_FEW: &str = "max_worker_processes is too low";

/// What the last worker that could not be started has left.
#[derive(Default)]
pub(super) enum Spare {
    #[default]
    None,
    Segment(Segment),
    /// Why there was none, and until when that stands.
    Lacking(String, Instant),
}

/// One apply worker of this receiver.
pub(super) struct Worker {
    /// Its handle tells its slot from that of another receiver's worker that has got the same one since.
    segment: Segment,
    handle: Handle,
    ready: bool,
    pub(super) busy: Option<(Gid, Instant)>,
    /// Where what it applies is.
    file: Option<spill::Name>,
    handed: u64,
}

impl Worker {
    /// Whether it works, by what is in its slot.
    fn is_running(&self, slot: &WorkerSlot) -> bool {
        slot.used && slot.segment == self.segment.handle() && slot.procno != proc::NO_PROC
    }
}

/// Ends workers that an earlier receiver of this origin has left.
pub(super) fn take_over(origin: NodeId) {
    let left: Vec<ProcNo> = shmem::workers(|workers| {
        let of_origin = |w: &&mut WorkerSlot| w.used && w.origin == origin;
        let mut left = Vec::new();
        for worker in workers.iter_mut().filter(of_origin) {
            left.push(worker.procno);
            replay_workers::let_go(worker);
        }
        left
    });
    for procno in left {
        proc::terminate(procno);
    }
}

/// What an earlier receiver had, but no worker, will never be applied: votes "no".
pub(super) fn refuse_left(origin: NodeId) {
    let left: Vec<Gid> = shmem::node(|state| {
        let Some(node) = state.node() else { return Vec::new() };
        let of_origin = node.transactions().map(|(gid, _)| *gid).filter(|g| g.origin == origin);
        let all: Vec<Gid> = of_origin.collect();
        all.into_iter().filter(|gid| is_with_nobody(state, gid)).collect()
    });
    for gid in left {
        refuse_ended(gid, mtm_node::refusals::RECEIVER_ENDED);
    }
}

/// Whether it is to be applied, and no process has it.
fn is_with_nobody(state: &mut NodeState, gid: &Gid) -> bool {
    state.participant(gid) == Some(ParticipantState::Applying)
        && state.notes.get_mut(gid).is_none_or(|note| note.worker == proc::NO_PROC)
}

/// Votes "no", if no process has it.
pub(super) fn refuse_ended(gid: Gid, why: &str) {
    refuse_for(gid, applier::ended(why));
}

fn refuse_for(gid: Gid, why: Caught) {
    dmq::give_reason(gid, why);
    machine::feed_if(Input::ApplyFailed(gid), |state| {
        let left = is_with_nobody(state, &gid);
        if left {
            applier::forget(state, &gid);
        }
        left
    });
}

impl Receiver {
    /// Applies the newest transaction, unless this process keeps one open, or an older one finds no worker.
    pub(super) fn apply_in_place(&mut self) {
        if open_transactions::is_keeping() {
            return;
        }
        let Some(task) = self.waiting.pop_back() else { return };
        // A busy receiver keeps one open at every other moment.
        bgworker::reload();
        if !self.waiting.is_empty() {
            self.hand_out();
        }
        if !self.waiting.is_empty() || !self.in_place.try_apply(self.origin, &task.bytes) {
            self.waiting.push_back(task);
        }
    }

    /// Notices workers that are done, ready or gone.
    pub(super) fn collect_workers(&mut self) {
        if self.workers.is_empty() {
            return;
        }
        let slots: BTreeMap<usize, (bool, u64)> = shmem::workers(|all| {
            let of = |(i, w): (&usize, &Worker)| (*i, (w.is_running(&all[*i]), all[*i].done));
            self.workers.iter().map(of).collect()
        });
        let mut gone = Vec::new();
        for (slot, worker) in &mut self.workers {
            let (running, done) = slots[slot];
            if worker.ready && !running || worker.handle.has_ended() {
                gone.push(*slot);
                continue;
            }
            worker.ready = running;
            if done == worker.handed {
                worker.busy = None;
                worker.file = None;
            }
        }
        for slot in gone {
            let Some(worker) = self.workers.remove(&slot) else { continue };
            // One that never came to its work has left its slot.
            if worker.handle.has_ended() {
                shmem::workers(|all| {
                    if all[slot].used && all[slot].segment == worker.segment.handle() {
                        all[slot] = shmem::free_worker();
                    }
                });
            }
            // It may have ended before it saw what it was given. What it had begun it has answered.
            if let Some((gid, _)) = worker.busy {
                refuse_ended(gid, mtm_node::refusals::WORKER_ENDED);
            }
            if let Some(file) = worker.file {
                file.remove();
            }
        }
    }

    /// Gives waiting transactions to idle workers, oldest first; starts workers if none is idle.
    pub(super) fn hand_out(&mut self) {
        while let Some(task) = self.waiting.front() {
            let idle = |w: &(&usize, &mut Worker)| w.1.ready && w.1.busy.is_none();
            let Some((slot, worker)) = self.workers.iter_mut().find(idle) else {
                self.start_worker();
                break;
            };
            if worker.segment.ring().push(&task.bytes).is_err() {
                pgrx::error!("no place in an idle apply worker's ring");
            }
            let gid = task.gid;
            worker.handed += 1;
            worker.busy = Some((gid, proc::now()));
            worker.file = task.file;
            let procno = shmem::workers(|all| {
                let seen = &mut all[*slot];
                if !worker.is_running(seen) {
                    return proc::NO_PROC; // `collect_workers` finds that out, too
                }
                (seen.gid, seen.handed) = (Some(gid), worker.handed);
                seen.procno
            });
            proc::wake(procno);
            self.waiting.pop_front();
        }
        conflict::look(self.workers.values().filter_map(|w| w.busy));
    }

    fn start_worker(&mut self) {
        let starting = self.workers.values().any(|w| !w.ready);
        if starting || self.workers.len() >= guc::MAX_WORKERS.get().unsigned_abs() as usize {
            return;
        }
        let segment = match self.segment() {
            Ok(segment) => segment,
            Err(why) => return self.refuse_waiting(&why),
        };
        let slot = shmem::workers(|all| {
            // One that a worker has left is its own until `collect_workers` has seen that.
            let free =
                |(slot, w): (usize, &WorkerSlot)| !w.used && !self.workers.contains_key(&slot);
            let slot = all.iter().enumerate().position(free)?;
            all[slot] = shmem::free_worker();
            all[slot].used = true;
            all[slot].origin = self.origin;
            all[slot].receiver = proc::my_procno();
            all[slot].segment = segment.handle();
            Some(slot)
        });
        let Some(slot) = slot else {
            self.spare = Spare::Segment(segment);
            return self.refuse_waiting(TOO_FEW);
        };
        match bgworker::start(Kind::Applier(slot as u16)) {
            Some(handle) => {
                let (ready, busy, file, handed) = (false, None, None, 0);
                let worker = Worker { segment, handle, ready, busy, file, handed };
                self.workers.insert(slot, worker);
                let n = self.workers.len();
                shmem::peer(self.origin).n_workers.store(n as i32, Ordering::Release);
            }
            None => {
                self.spare = Spare::Segment(segment);
                shmem::workers(|all| all[slot] = shmem::free_worker());
                self.refuse_waiting(TOO_FEW);
            }
        }
    }

    /// For a new worker, or why there is none.
    fn segment(&mut self) -> Result<Segment, String> {
        let (why, until) = match core::mem::take(&mut self.spare) {
            Spare::Segment(segment) => return Ok(segment),
            Spare::Lacking(why, until) if proc::now() < until => (why, until),
            Spare::Lacking(..) | Spare::None => match Segment::create() {
                Ok(segment) => return Ok(segment),
                Err(Caught { message, .. }) => {
                    pgrx::log!("multimaster: could not start an apply worker: {message}");
                    (message, proc::now().plus_us(AGAIN_US))
                }
            },
        };
        self.spare = Spare::Lacking(why.clone(), until);
        Err(why)
    }

    /// No other worker can be had. If there is none, what waits is refused: the receiver must live on, for it may keep
    /// promises. That this node refuses, and why, makes it leave.
    fn refuse_waiting(&mut self, why: &str) {
        if !self.workers.is_empty() {
            return;
        }
        let why = Caught {
            sqlstate: health::NO_WORKERS,
            message: format!("could not start an apply worker: {why}"),
            detail: String::new(),
        };
        self.waiting.retain(|task| {
            // What is decided, or promised, has to wait for a worker.
            let refused = shmem::node(|state| is_with_nobody(state, &task.gid));
            if refused {
                health::refused(&why, false);
                refuse_for(task.gid, why.clone());
                if let Some(file) = &task.file {
                    file.remove();
                }
            }
            !refused
        });
    }
}
