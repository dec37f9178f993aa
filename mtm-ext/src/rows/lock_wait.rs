//! Where applying waits for another transaction's row lock.

use pgrx::pg_sys;

use super::contested::{self, Wanted};
use super::open_table::Open;

/// Waits until `xid` is finished. Every wait for a row that applying begins by itself is here;
/// unique indexes wait inside PostgreSQL.
///
/// # Safety
/// Inside a transaction, with no buffer locked.
pub(super) unsafe fn wait_for(xid: pg_sys::TransactionId, queue: impl FnOnce()) {
    queue();
    crate::pg::lockwait::wait_for_transaction(xid);
}

/// Waits until `xid`, which has the row at `tid`, is finished. As PostgreSQL's own sessions do, we
/// stand in the row's queue while we wait, and until our row is written: nobody who came later is
/// served first.
///
/// # Safety
/// As [`wait_for`]; the row is that in `open.local`.
pub(super) unsafe fn wait_for_row(
    open: &mut Open,
    mut tid: pg_sys::ItemPointerData,
    mode: pg_sys::LockTupleMode::Type,
    xid: Option<pg_sys::TransactionId>,
) {
    let queue = crate::pg::row_lockers::queue_lock(mode);
    let rel = open.rel;
    // SAFETY: the caller's promise.
    let _wanted = unsafe { Wanted::row(rel, tid, contested::writer_at(rel, tid, open.local)) };
    let queued = &mut open.queued;
    // SAFETY: the caller's promise; the lock is given back at the row's end.
    let mut enqueue = || unsafe {
        pg_sys::LockTuple(rel, &mut tid, queue);
        queued.push((tid, queue));
    };
    match xid {
        // SAFETY: the caller's promise.
        Some(xid) => unsafe { wait_for(xid, enqueue) },
        // The holder is gone; whoever stood in the queue is served first.
        None => enqueue(),
    }
}
