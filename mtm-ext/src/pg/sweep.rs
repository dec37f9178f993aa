//! When dropped relations are taken out of a list of ours. That reads all of it.

use core::cell::Cell;
use pgrx::pg_sys;

/// A process does so when it adds its first entry, and then after so many.
const EVERY: u32 = 100;

/// What a process has added to one list.
#[derive(Debug, Default)]
pub struct Sweep(Cell<u32>);

impl Sweep {
    /// Before an entry is added. What another transaction is about to remove must be left to it, by `SKIP LOCKED`. One whose
    /// snapshot is old could not tell that from what has been removed since.
    pub fn is_due(&self) -> bool {
        // SAFETY: reads a variable of the transaction.
        let is_fresh = unsafe { pg_sys::XactIsoLevel } < pg_sys::XACT_REPEATABLE_READ as i32;
        self.0.replace((self.0.get() + 1) % EVERY) == 0 && is_fresh
    }
}
