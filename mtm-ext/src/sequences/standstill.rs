//! Locking all sequences while clients take values from several of them, in any order.
//!
//! Who keeps one and waits for the next is waited for by a client who has that one. So transactions that have written nothing
//! yet wait at a gate, those under way come to their end, and the sequences are taken all at once or not at all.

use super::{is_permanent_sequence, lock};
use crate::pg::lockwait::tag_of;
use crate::pg::{proc, shmem, timeouts, xact};
use core::cell::Cell;
use core::sync::atomic::Ordering;
use pgrx::pg_sys::{self, Oid};

/// Keeps others from taking values.
const MODE: i32 = pg_sys::ShareRowExclusiveLock.cast_signed();
/// Without a `lock_timeout` all are tried at once for so long. Then they are waited for in turn.
const TRY_US: u64 = 500_000;
/// How often both sides look again.
const AGAIN_US: u64 = 2_000;

thread_local! {
    /// The running transaction has closed the gate.
    static CLOSED: Cell<bool> = const { Cell::new(false) };
}

/// Locks `all` until the end of the transaction, and leaves those in it that are still there. The gate opens by itself after
/// twice the `lock_timeout`.
pub(super) fn lock_all(all: &mut Vec<Oid>) {
    let (began, limit_us) = (proc::now(), timeouts::lock_us().unwrap_or(TRY_US));
    if !all.is_empty() && xact::my_database() == shmem::header().database.load(Ordering::Relaxed) {
        CLOSED.set(true);
        shmem::header().sequence_gate_us.store(began.plus_us(2 * limit_us).0, Ordering::Release);
    }
    while let Err(busy) = try_all(all)
        && proc::now().since(began) < limit_us
    {
        // SAFETY: within a transaction.
        unsafe { pg_sys::WaitForLockers(tag_of(busy), MODE, false) };
        proc::wait(None, Some(AGAIN_US));
        proc::check_interrupts();
    }
    all.retain(|relid| lock(*relid));
}

/// Locks all of them, or none; then it names one that somebody has.
fn try_all(all: &[Oid]) -> Result<(), Oid> {
    // SAFETY: within a transaction; only what was locked here is unlocked.
    unsafe {
        let is_busy = |relid: &Oid| !pg_sys::ConditionalLockRelationOid(*relid, MODE);
        let Some(busy) = all.iter().position(is_busy) else { return Ok(()) };
        all[..busy].iter().for_each(|relid| pg_sys::UnlockRelationOid(*relid, MODE));
        Err(all[busy])
    }
}

/// The transaction has ended.
pub(super) fn transaction_ended() {
    if CLOSED.take() {
        shmem::header().sequence_gate_us.store(0, Ordering::Release);
    }
}

/// Before a statement writes, locks rows or takes values: waits while the gate is closed, unless others may wait for this
/// transaction. It is no lock, so that nobody's `lock_timeout` counts and no deadlock is found in it.
pub(crate) fn pass_gate() {
    let header = shmem::header();
    let is_closed = || match header.sequence_gate_us.load(Ordering::Acquire) {
        0 => false,
        until => proc::now().0 < until,
    };
    let waits = is_closed()
        && !CLOSED.get()
        && xact::is_ordinary_process()
        && xact::my_database() == header.database.load(Ordering::Relaxed)
        && xact::full_xid().is_none()
        && !xact::row_locked_relations().into_iter().any(is_permanent_sequence);
    while waits && is_closed() && !xact::is_waited_for() {
        proc::wait(None, Some(AGAIN_US));
        proc::check_interrupts();
    }
}
