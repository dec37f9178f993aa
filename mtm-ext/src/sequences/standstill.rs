//! Locking all sequences while clients take values from several of them, in any order.
//!
//! Who keeps one and waits for the next is waited for by a client who has that one. So transactions that have written nothing
//! yet wait at a gate, those under way come to their end, and the sequences are taken all at once or not at all.

use super::lock;
use crate::pg::lockwait::tag_of;
use crate::pg::{proc, shmem, xact};
use core::sync::atomic::Ordering;
use pgrx::pg_sys::{self, Oid};

/// Keeps others from taking values.
const MODE: i32 = pg_sys::ShareRowExclusiveLock.cast_signed();
/// The gate is a lock on no row of `pg_sequence`.
const GATE: Oid = Oid::from_u32(super::catalog_view::CATALOG);
/// Nobody takes that for the lock of a schema change.
const PART: u16 = 1;
/// For so long writers look whether it is closed.
const GATE_US: u64 = 3_000_000;
/// For so long all are tried at once, and so often. Then they are waited for in turn.
const TRY_US: u64 = 500_000;
const AGAIN_US: u64 = 1_000;

/// Locks `all` until the end of the transaction, and leaves those in it that are still there. `lock_timeout` ends each wait.
pub(super) fn lock_all(all: &mut Vec<Oid>) {
    // A long transaction lets this fail before anybody waits at the gate.
    all.iter().copied().for_each(await_users);
    // SAFETY: within a transaction, whose end releases it.
    unsafe {
        pg_sys::LockDatabaseObject(GATE, pg_sys::InvalidOid, PART, pg_sys::ExclusiveLock as i32)
    };
    let began = proc::now();
    shmem::header().sequence_gate_us.store(began.plus_us(GATE_US).0, Ordering::Release);
    while let Err(busy) = try_all(all)
        && proc::now().since(began) < TRY_US
    {
        await_users(busy);
        proc::wait(None, Some(AGAIN_US));
        proc::check_interrupts();
    }
    all.retain(|relid| lock(*relid));
}

fn await_users(sequence: Oid) {
    // SAFETY: within a transaction.
    unsafe { pg_sys::WaitForLockers(tag_of(sequence), MODE, false) };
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

/// Before a statement writes, locks rows or takes values: waits while the gate is closed, unless others may wait for this
/// transaction.
pub(crate) fn pass_gate() {
    let until = shmem::header().sequence_gate_us.load(Ordering::Acquire);
    if until == 0 || proc::now().0 > until || !xact::is_ordinary_process() {
        return;
    }
    let has_sequence =
        || xact::row_locked_relations().into_iter().any(super::is_permanent_sequence);
    if xact::full_xid().is_none() && !has_sequence() {
        // SAFETY: within a statement, where any lock may be waited for.
        unsafe {
            pg_sys::LockDatabaseObject(GATE, pg_sys::InvalidOid, PART, pg_sys::ShareLock as i32);
            pg_sys::UnlockDatabaseObject(GATE, pg_sys::InvalidOid, PART, pg_sys::ShareLock as i32);
        }
    }
}
