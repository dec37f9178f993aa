//! Locking all sequences while clients take values from several of them, in any order.
//!
//! Who keeps one and waits for the next is waited for by a client who has that one. So transactions that have written nothing
//! yet wait at a gate, those under way come to their end, and the sequences are taken all at once or not at all.

use super::{is_permanent_sequence, lock};
use crate::ddl::lock_holders::relies_on_proxies;
use crate::pg::{proc, shmem, sqlrun, xact};
use core::cell::Cell;
use core::ffi::CStr;
use core::sync::atomic::Ordering;
use pgrx::pg_sys::{self, Oid};

/// Keeps others from taking values.
const MODE: i32 = pg_sys::ShareRowExclusiveLock.cast_signed();
/// The setting that says for how many microseconds all are tried at once; then they are waited for in turn. Older releases
/// take it, and do not read it.
pub(crate) const STANDSTILL_US: &CStr = c"mtm_node.standstill_us";
/// Its default, and how much later the gate opens by itself.
const TRY_US: u64 = 500_000;
/// How often both sides look again.
const AGAIN_US: u64 = 2_000;

thread_local! {
    /// The running transaction has closed the gate.
    static CLOSED: Cell<bool> = const { Cell::new(false) };
}

/// Locks `all` until the end of the transaction, and leaves those in it that are still there.
pub(super) fn lock_all(all: &mut Vec<Oid>) {
    let limit_us = sqlrun::setting(STANDSTILL_US).parse::<u32>().map_or(TRY_US, u64::from);
    let until = proc::now().plus_us(limit_us);
    if !all.is_empty() && xact::my_database() == shmem::header().database.load(Ordering::Relaxed) {
        CLOSED.set(true);
        shmem::header().sequence_gate_us.store(until.plus_us(TRY_US).0, Ordering::Release);
    }
    // Who waits in a queue for so long could make a client the victim of a deadlock.
    while let Err(busy) = try_all(all)
        && proc::now() < until
    {
        all.swap(0, busy);
        proc::wait(None, Some(AGAIN_US));
        proc::check_interrupts();
    }
    all.sort_unstable_by_key(|relid| relid.to_u32());
    all.retain(|relid| lock(*relid));
}

/// Locks all of them, or none; then it says where one is that somebody has.
fn try_all(all: &[Oid]) -> Result<(), usize> {
    // SAFETY: within a transaction; only what was locked here is unlocked.
    unsafe {
        let is_busy = |relid: &Oid| !pg_sys::ConditionalLockRelationOid(*relid, MODE);
        let Some(busy) = all.iter().position(is_busy) else { return Ok(()) };
        all[..busy].iter().for_each(|relid| pg_sys::UnlockRelationOid(*relid, MODE));
        Err(busy)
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
        // Who waits for these on another node is not seen here.
        && !xact::holds_advisory_locks()
        && !relies_on_proxies()
        && !xact::row_locked_relations().into_iter().any(is_permanent_sequence);
    while waits && is_closed() && !xact::is_waited_for() {
        proc::wait(None, Some(AGAIN_US));
        proc::check_interrupts();
    }
}
