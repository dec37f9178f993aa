//! Waits for this node's holders of a row in the server's place, and in its line for the row (specs/adr/0305).
//!
//! After a wait of its own the server takes the row at once. So other nodes would have to be kept from it all the while, and
//! nobody would be asked for a key that it has got meanwhile.

use super::versions::{Reader, Turn};
use crate::pg::callbacks::{Got, Policy, callbacks};
use crate::pg::{proc, row_lockers, whole_errors};
use mtm_node::lock_manager::{Purpose, Row, Strength};
use pgrx::pg_sys::{self, ItemPointerData, XLTW_Oper};

/// Who was passed once keeps others out for so long the next time, in microseconds: short holders do not starve him.
const FIRM_US: u64 = 100_000;

/// The server's functions without the guard that turns their errors into panics.
mod server {
    use super::pg_sys;

    unsafe extern "C-unwind" {
        /// `storage/lmgr.h`.
        pub(super) fn LockTuple(
            table: pg_sys::Relation,
            row: pg_sys::ItemPointer,
            mode: pg_sys::LOCKMODE,
        );
        /// `storage/lmgr.h`.
        pub(super) fn XactLockTableWait(
            holder: pg_sys::TransactionId,
            table: pg_sys::Relation,
            row: pg_sys::ItemPointer,
            operation: pg_sys::XLTW_Oper::Type,
        );
    }
}

/// Waits for the end of a transaction that has a row. Errors name that in their context.
///
/// # Safety
/// The table is open. Within [`whole_errors::pass`].
pub(super) unsafe fn await_holder(
    holder: pg_sys::TransactionId,
    table: pg_sys::Relation,
    mut place: ItemPointerData,
    operation: XLTW_Oper::Type,
) {
    // SAFETY: the caller's promise.
    unsafe {
        whole_errors::call(|| server::XactLockTableWait(holder, table, &raw mut place, operation))
    };
}

/// What a statement is about to do with a row, for which it waits if it has to.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    pub(super) how: (Strength, Purpose),
    /// How the server locks a newer version than the one that was read. Only a MERGE does that otherwise.
    pub(super) newer: Strength,
    /// What the server would wait to do.
    pub(super) operation: XLTW_Oper::Type,
    /// How many rows were locked before it.
    pub(super) had: u32,
}

impl Claim {
    /// For a row of this table that a statement `updates`, or else deletes.
    ///
    /// # Safety
    /// The table is open.
    pub(super) unsafe fn to_change(
        table: &pg_sys::ResultRelInfo,
        updates: bool,
        strength: Strength,
        had: u32,
    ) -> Self {
        // SAFETY: the caller's promise.
        let operation = unsafe { super::taker::operation(table, !updates) };
        Self { how: (strength, Purpose::Change), newer: strength, operation, had }
    }

    /// Locks the row at this place, which has this name.
    ///
    /// # Safety
    /// The reader's query has read it. Within [`whole_errors::pass`].
    pub(super) unsafe fn lock(
        self,
        reader: &Reader,
        (place, mut name): (ItemPointerData, Row),
    ) -> Got {
        let (mut strength, purpose) = self.how;
        // SAFETY: the caller's promise.
        unsafe {
            let mut got = reader.lock((place, name), self.how, Policy::Wait);
            // Rows without a key have had their turn, and nobody could pass a key share.
            if reader.table.is_keyless
                || strength == Strength::KeyShare
                || !reader.may_be_replaced(place)
            {
                return got;
            }
            let (mut has_waited, mut firm_us) = (false, 0);
            while matches!(got, Got::Row | Got::Asked) {
                proc::check_interrupts();
                if reader.is_lost(place, strength) {
                    (callbacks().free_rows)(self.had);
                    return Got::Needless;
                }
                let Some((newest, its_name)) = reader.committed(place) else { continue };
                let needed =
                    if row_lockers::is_same_place(newest, place) { self.how.0 } else { self.newer };
                if its_name == name && needed <= strength {
                    // Those who have waited wake up together, and all but one would go on waiting in the server.
                    has_waited = has_waited || reader.holder(newest, needed).is_some();
                    if !has_waited {
                        break;
                    }
                    match self.stand_in_line(reader, (newest, needed), firm_us) {
                        Some(Turn::Missed) => continue,
                        Some(_) => break,
                        None => firm_us = FIRM_US,
                    }
                }
                (callbacks().free_rows)(self.had);
                (name, strength) = (its_name, needed);
                got = reader.lock((place, name), (strength, purpose), Policy::Wait);
            }
            got
        }
    }

    /// Takes the server's lock of a version when its holders have ended; `None` if another node has got the row meanwhile.
    ///
    /// # Safety
    /// It is committed, or this transaction's, and belongs to a row that the reader's query has read.
    unsafe fn stand_in_line(
        self,
        reader: &Reader,
        (mut place, strength): (ItemPointerData, Strength),
        firm_us: u64,
    ) -> Option<Turn> {
        let table = reader.relation;
        let mode = row_lockers::queue_lock(strength as pg_sys::LockTupleMode::Type);
        let mut is_queued = false;
        // SAFETY: the caller's promise. After an ERROR the server gives the place in the line back.
        unsafe {
            let turn = loop {
                proc::check_interrupts();
                if reader.holder(place, strength).is_some() {
                    let keeps_it = (callbacks().sleep_for_row)(self.had, firm_us, &mut || {
                        // Who has the row in a weaker way may be waited for by those in the line.
                        if !is_queued && reader.own_use(place, Strength::KeyShare).is_none() {
                            whole_errors::call(|| server::LockTuple(table, &raw mut place, mode));
                            is_queued = true;
                        }
                        while let Some(holder) = reader.holder(place, strength) {
                            await_holder(holder, table, place, self.operation);
                        }
                    });
                    if !keeps_it {
                        break None;
                    }
                }
                let turn = reader.take_turn(place, strength);
                if matches!(turn, Turn::Missed) || reader.holder(place, strength).is_none() {
                    break Some(turn);
                }
            };
            if is_queued {
                pg_sys::UnlockTuple(table, &raw mut place, mode);
            }
            turn
        }
    }
}
