//! Shared memory: its locks, and safe access to it.
//!
//! | lock           | guards                                             | held for |
//! |----------------|----------------------------------------------------|----------|
//! | `CONFIG`       | `Header::conninfo`, `Header::names`, `Header::builds` | copies |
//! | `NODE`         | the `Node` machine, users' names, driver's notes, the pause | one step |
//! | `WORKERS`      | the slots of apply workers                         | one step |
//! | `HEALTH`       | `Header::fitness`: why this node stays out; who it is; its standby | copies |
//! | `ROWS`         | row locks that hold on all nodes                   | one step |
//! | `ADVISORY`     | who waits for advisory locks that hold on all nodes | one step |
//! | `RING + i`     | the producing side of the ring to node `i + 1`     | one push |
//! | `LINE + i`     | the same of the ring to that node's receiver       | one push |
//!
//! Everything else in the header is atomic. No lock is taken while another is held, and nothing
//! inside a locked section can raise an ERROR.

mod header;
pub mod health;
mod layout;
mod notes;
mod recent;
mod text;
mod workers;

pub use header::{Header, Peer};
pub use layout::{init, is_there};
pub use notes::{
    Awaited, Backend, Contested, Errand, Follower, Locked, NodeState, Note, Opener, Pause,
    RefusalCopy,
};
pub use text::Text;
pub use workers::WorkerSlot;

use crate::counters::Counters;
use crate::pg::unguarded;
use health::Health;
use layout::{Shared, line_slice, ring_slice, shared};
use mtm_core::{MAX_NODES, NodeId, NodeSet};
use mtm_dmq::ring::Ring;
use mtm_node::advisory::AdvisoryLocks;
use mtm_node::identity::Identity;
use mtm_node::lock_manager::{LockManager, pool_size};
use mtm_node::standby::Keeping;
use mtm_node::table::Table;
use pgrx::pg_sys;
use workers::FREE_WORKER;

const NODES: usize = MAX_NODES as usize;
/// Longest conninfo that fits, in bytes.
pub const MAX_CONNINFO: usize = 1024;
/// Longest name of a build that is kept, in bytes.
const MAX_BUILD: usize = 80;
/// Longest text about host names that is kept, in bytes.
const MAX_NAMES: usize = 512;

const CONFIG: usize = 0;
const WORKERS: usize = 1;
const NODE: usize = 2;
const HEALTH: usize = 3;
const ROWS: usize = 4;
const ADVISORY: usize = 5;
const RING: usize = 6;
const LINE: usize = RING + NODES;
const LOCKS: usize = LINE + NODES;

/// The fixed part.
pub fn header() -> &'static Header {
    // SAFETY: lives in PostgreSQL's main shared memory, which outlives this process; all its
    // public fields are atomics.
    unsafe { &*shared().header }
}

/// The table, the row and the index in which this process may be waiting while it applies a transaction.
pub fn wanted_row(
    procno: super::proc::ProcNo,
) -> Option<&'static [core::sync::atomic::AtomicU64; 3]> {
    let shared = shared();
    // SAFETY: as for the header; there is one for each process.
    let all = unsafe { core::slice::from_raw_parts(shared.wanted_rows, shared.n_backends) };
    all.get(usize::try_from(procno).ok()?)
}

/// What this node has counted.
pub fn counters() -> &'static Counters {
    &header().counters
}

/// A peer's part of the header.
pub fn peer(node: NodeId) -> &'static Peer {
    &header().peers[node.index()]
}

fn locked<R>(lock: usize, exclusive: bool, body: impl FnOnce(&'static Shared) -> R) -> R {
    let shared = shared();
    let mode =
        if exclusive { pg_sys::LWLockMode::LW_EXCLUSIVE } else { pg_sys::LWLockMode::LW_SHARED };
    // SAFETY: the tranche has LOCKS locks. `body` raises no ERROR, so the release is reached; a
    // panic of ours becomes an ERROR, whose handling releases all LWLocks.
    unsafe {
        let lock = &raw mut (*shared.locks.add(lock)).lock;
        acquire(lock, mode);
        let result = body(shared);
        unguarded::LWLockRelease(lock);
        result
    }
}

/// Takes a lock. What is done under it takes a few microseconds at most, which is less than going
/// to sleep and being woken: so that comes only after as long a time of trying.
///
/// # Safety
/// A lock of the tranche that this process does not hold.
unsafe fn acquire(lock: *mut pg_sys::LWLock, mode: pg_sys::LWLockMode::Type) {
    // SAFETY: the caller's promise.
    unsafe {
        for _ in 0..TRIES {
            if unguarded::LWLockConditionalAcquire(lock, mode) {
                return;
            }
            for _ in 0..PAUSES {
                core::hint::spin_loop();
            }
        }
        unguarded::LWLockAcquire(lock, mode);
    }
}

/// Tries for a lock before sleeping: all together about 10 us.
const TRIES: u32 = 25;
/// Moments between two tries for a lock.
const PAUSES: u32 = 8;

/// Runs `body` with the machine and what its driver notes.
pub fn node<R>(body: impl FnOnce(&mut NodeState) -> R) -> R {
    locked(NODE, true, |shared| {
        // SAFETY: the lock is held exclusively and covers all of it.
        let mut state = unsafe {
            NodeState {
                core: &mut *shared.core,
                slots: core::slice::from_raw_parts_mut(shared.entries, shared.n_entries),
                users: core::slice::from_raw_parts_mut(shared.users, shared.n_users),
                backends: core::slice::from_raw_parts_mut(shared.backends, shared.n_backends),
                busy: &mut *shared.busy,
                refusals: core::slice::from_raw_parts_mut(shared.refusals, shared.n_backends),
                applications: core::slice::from_raw_parts_mut(
                    shared.applications,
                    shared.n_backends,
                ),
                recent: &mut *shared.recent,
                notes: Table::new(core::slice::from_raw_parts_mut(shared.notes, shared.n_notes)),
                deferred: &mut *shared.deferred,
                pause: &mut (*shared.header).pause,
                groups: &mut (*shared.header).groups,
            }
        };
        body(&mut state)
    })
}

/// Runs `body` with the row locks of this node's transactions.
pub fn row_locks<R>(body: impl FnOnce(&mut LockManager<'_>) -> R) -> R {
    // A transaction may end after its node has left the cluster: then it matters no more.
    let me = header().me().unwrap_or(NodeId::new(1).expect("a number of a node"));
    locked(ROWS, true, |shared| {
        // SAFETY: the lock is held exclusively and covers all of it.
        let mut locks = unsafe {
            let n = shared.n_backends;
            LockManager {
                me,
                shared: &mut *shared.rows,
                places: core::slice::from_raw_parts_mut(shared.places, n),
                locks: core::slice::from_raw_parts_mut(shared.row_locks, pool_size(n)),
            }
        };
        let before = locks.has_table_locks();
        let result = body(&mut locks);
        if locks.has_table_locks() != before {
            header()
                .has_table_locks
                .store(u32::from(!before), core::sync::atomic::Ordering::Release);
        }
        result
    })
}

/// Runs `body` with what this node's sessions want of advisory locks.
pub fn advisory<R>(body: impl FnOnce(&mut AdvisoryLocks<'_>) -> R) -> R {
    // As above.
    let me = header().me().unwrap_or(NodeId::new(1).expect("a number of a node"));
    locked(ADVISORY, true, |shared| {
        // SAFETY: the lock is held exclusively and covers all of it.
        let mut locks = unsafe {
            let places = core::slice::from_raw_parts_mut(shared.advisory_places, shared.n_backends);
            AdvisoryLocks { me, shared: &mut *shared.advisory, places }
        };
        body(&mut locks)
    })
}

/// Members of the current generation except this node; none while they are not known.
pub fn other_members() -> NodeSet {
    let all = node(|s| s.node().map(|node| node.membership().current().generation.members));
    let me = header().me().map_or(NodeSet::EMPTY, NodeSet::only);
    all.unwrap_or(NodeSet::EMPTY).difference(me)
}

/// Runs `body` with the slots of apply workers.
pub fn workers<R>(body: impl FnOnce(&mut [WorkerSlot]) -> R) -> R {
    locked(WORKERS, true, |shared| {
        // SAFETY: the lock is held exclusively and covers all slots.
        body(unsafe { core::slice::from_raw_parts_mut(shared.workers, shared.n_workers) })
    })
}

/// Runs `body` with what is known of this node's fitness.
pub fn health<R>(body: impl FnOnce(&mut Health) -> R) -> R {
    // SAFETY: guarded by HEALTH, held exclusively.
    locked(HEALTH, true, |s| body(unsafe { &mut (*s.header).fitness }))
}

/// Runs `body` with who this node is, once that is known.
pub fn identity<R>(body: impl FnOnce(&mut Option<Identity>) -> R) -> R {
    // SAFETY: guarded by HEALTH, held exclusively.
    locked(HEALTH, true, |s| body(unsafe { &mut (*s.header).identity }))
}

/// Runs `body` with what is kept for this node's standby.
pub fn keeping<R>(body: impl FnOnce(&mut Keeping) -> R) -> R {
    // SAFETY: guarded by HEALTH, held exclusively.
    locked(HEALTH, true, |s| body(unsafe { &mut (*s.header).keeping }))
}

/// A free apply worker's slot.
pub const fn free_worker() -> WorkerSlot {
    FREE_WORKER
}

/// Runs `body` with the ring to `node`, as its only producer.
pub fn produce<R>(node: NodeId, body: impl FnOnce(&Ring<'_>) -> R) -> R {
    locked(RING + node.index(), true, |_| body(&ring(node)))
}

/// The ring to `node`, for its only consumer.
pub fn ring(node: NodeId) -> Ring<'static> {
    Ring::attach(ring_slice(shared(), node.index())).expect("the ring was made at server start")
}

/// Runs `body` with the ring to the receiver of `node`, as its only producer.
pub fn produce_line<R>(node: NodeId, body: impl FnOnce(&Ring<'_>) -> R) -> R {
    locked(LINE + node.index(), true, |_| body(&line(node)))
}

/// The ring to the receiver of `node`, for its only consumer.
pub fn line(node: NodeId) -> Ring<'static> {
    Ring::attach(line_slice(shared(), node.index())).expect("the ring was made at server start")
}

/// Copies out a node's connection string; empty if there is none.
pub fn conninfo(node: NodeId) -> String {
    // SAFETY: guarded by CONFIG, held shared.
    let copy = locked(CONFIG, false, |s| unsafe { (*s.header).conninfo[node.index()] });
    copy.as_str().to_owned()
}

/// Sets a node's connection string.
pub fn set_conninfo(node: NodeId, text: &str) {
    let copy = Text::new(text);
    // SAFETY: guarded by CONFIG, held exclusively.
    let old = locked(CONFIG, true, |s| unsafe {
        core::mem::replace(&mut (*s.header).conninfo[node.index()], copy)
    });
    if old.as_str() != copy.as_str() {
        peer(node).way.fetch_add(1, core::sync::atomic::Ordering::AcqRel);
    }
}

/// The build that a node runs, as it has said itself; empty if it has not.
pub fn build(node: NodeId) -> String {
    // SAFETY: guarded by CONFIG, held shared.
    let copy = locked(CONFIG, false, |s| unsafe { (*s.header).builds[node.index()] });
    copy.as_str().to_owned()
}

/// Notes which build a node runs.
pub fn set_build(node: NodeId, text: &str) {
    let copy = Text::new(text);
    // SAFETY: guarded by CONFIG, held exclusively.
    locked(CONFIG, true, |s| unsafe { (*s.header).builds[node.index()] = copy });
}

/// A number that changes after a node's connection string has changed. Who reads it before the string never
/// takes an old one for the present one.
pub fn way(node: NodeId) -> u32 {
    peer(node).way.load(core::sync::atomic::Ordering::Acquire)
}

/// What was found out about host names, one text for those that were looked up together.
pub fn remembered_names() -> Vec<String> {
    // SAFETY: guarded by CONFIG, held shared.
    let copy = locked(CONFIG, false, |s| unsafe { (*s.header).names });
    copy.iter().map(|text| text.as_str().to_owned()).filter(|text| !text.is_empty()).collect()
}

/// Keeps what was found out about host names, in place of what was known of the same ones before. Their
/// names are `text` without what follows each `=`.
pub fn remember_names(text: &str) {
    let names = |text: &str| {
        let names = text.split(' ').filter_map(|part| part.split_once('='));
        names.map(|(name, _)| name.to_owned()).collect::<Vec<_>>()
    };
    let known = remembered_names();
    if text.len() > MAX_NAMES || known.iter().any(|known| known == text) {
        return;
    }
    let (ours, copy) = (names(text), Text::new(text));
    // SAFETY: guarded by CONFIG, held exclusively.
    locked(CONFIG, true, |s| unsafe {
        let all = &mut (*s.header).names;
        let place = all.iter().position(|known| names(known.as_str()) == ours);
        let place = place.or_else(|| all.iter().position(|known| known.as_str().is_empty()));
        all[place.unwrap_or(text.len() % NODES)] = copy;
    });
}
