//! Locking all sequences while clients take values from several of them, in any order.
//!
//! Who keeps one and waits for the next is waited for by a client who has that one. So transactions that have written nothing
//! yet wait at a gate, those under way come to their end, and the sequences are taken all at once or not at all.

use super::lock;
use crate::pg::{proc, sqlrun};
use crate::transaction::writer_gate;
use core::ffi::CStr;
use pgrx::pg_sys::{self, Oid};

/// Keeps others from taking values.
const MODE: i32 = pg_sys::ShareRowExclusiveLock.cast_signed();
/// The setting that says for how many microseconds all are tried at once; then they are waited for in turn. Older releases
/// take it, and do not read it.
pub(crate) const STANDSTILL_US: &CStr = c"mtm_node.standstill_us";
/// Its default, and how much later the gate opens by itself.
const TRY_US: u64 = 500_000;
/// How often to try.
const AGAIN_US: u64 = 2_000;

/// Locks `all` until the end of the transaction, and leaves those in it that are still there.
pub(super) fn lock_all(all: &mut Vec<Oid>) {
    let limit_us = sqlrun::setting(STANDSTILL_US).parse::<u32>().map_or(TRY_US, u64::from);
    let until = proc::now().plus_us(limit_us);
    if !all.is_empty() {
        writer_gate::close(until.plus_us(TRY_US));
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
