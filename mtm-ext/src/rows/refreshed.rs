//! Rows of a REFRESH are stored frozen, as on its origin: an older snapshot cannot read the view's former files, and would
//! find it empty.

use crate::pg::compat;
use core::cell::Cell;
use pgrx::pg_sys::{self, Oid};

thread_local! {
    /// The view that is being filled, and by which transaction.
    static FILLED: Cell<Option<(Oid, pg_sys::TransactionId)>> = const { Cell::new(None) };
}

/// This materialized view was emptied, and its rows follow.
pub(crate) fn begin(view: Oid) {
    // SAFETY: inside a transaction that has written.
    FILLED.set(Some((view, unsafe { pg_sys::GetCurrentTransactionId() })));
}

/// A row of this relation is deleted, as by a later REFRESH CONCURRENTLY. Who still sees it must not see its successor.
pub(super) fn end(relation: Oid) {
    FILLED.set(FILLED.get().filter(|(view, _)| *view != relation));
}

/// The server's options for a new row.
///
/// # Safety
/// The relation is open.
pub(super) unsafe fn options(relation: pg_sys::Relation) -> i32 {
    // SAFETY: the caller's promise. What rolls the rows back takes their files away.
    let is_filled = FILLED.get().is_some_and(|filled| unsafe {
        filled == ((*relation).rd_id, pg_sys::GetCurrentTransactionIdIfAny())
            && compat::has_new_files(relation)
    });
    if is_filled { pg_sys::TABLE_INSERT_FROZEN.cast_signed() } else { 0 }
}
