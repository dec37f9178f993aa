//! Functions in SQL within what the server's caches keep of indexes, partition keys and domains.
//!
//! The server puts their bodies there with the path of whoever comes first, and keeps that for the next. So for rows, which
//! are of many owners, they are called instead. A schema change must do as it has done on its origin: it begins and ends with
//! caches that have nothing of the other kind.

use super::range_functions;
use crate::pg::parse::elements;
use crate::pg::{rights, xact};
use core::cell::Cell;
use pgrx::pg_sys;

thread_local! {
    /// Whether the caches may have a function's body or what another role has computed, and whether they may have a call in the place of one.
    static BODIES: Cell<bool> = const { Cell::new(false) };
    static CALLS: Cell<bool> = const { Cell::new(false) };
}

/// The server asks whether it may put the body of such a function into an expression.
pub(crate) fn may_inline(in_statement: bool) -> bool {
    if in_statement {
        BODIES.set(true)
    } else {
        CALLS.set(true)
    }
    in_statement
}

/// A query is planned. The server has computed what is constant in the table's indexes, for whoever that is: he need not
/// have any right on it.
///
/// # Safety
/// What the planner knows of a table.
pub(super) unsafe fn planned(table: pg_sys::Oid, known: *const pg_sys::RelOptInfo) {
    if !xact::is_applying() && rights::acting_for().is_none() {
        return;
    }
    // SAFETY: the caller's promise.
    let computes = unsafe {
        let indexes = elements::<pg_sys::IndexOptInfo>((*known).indexlist);
        indexes.into_iter().any(|index| !(*index).indexprs.is_null() || !(*index).indpred.is_null())
    };
    if computes && !rights::owns(table) {
        BODIES.set(true);
    }
}

/// Whether [`before_rows`] has anything to do.
pub(super) fn is_due() -> bool {
    BODIES.get()
}

/// Before a statement, with no index open.
pub(crate) fn before_statement() {
    range_functions::forget();
    if BODIES.get() || CALLS.get() {
        forget();
    }
}

/// After it.
pub(crate) fn after_statement() {
    range_functions::forget();
    before_rows();
}

/// Before rows are applied, with no index open.
pub(super) fn before_rows() {
    if BODIES.get() {
        forget();
    }
}

fn forget() {
    // SAFETY: inside a transaction; the server does the same whenever a process has fallen behind with its caches. Whoever
    // asks for an index's expressions gets a copy.
    unsafe {
        pg_sys::InvalidateSystemCaches();
        // It keeps those of indexes to which this transaction has given files.
        for relation in xact::exclusively_locked_relations() {
            let known = pg_sys::RelationIdGetRelation(relation);
            if !known.is_null() {
                ((*known).rd_indexprs, (*known).rd_indpred) =
                    (core::ptr::null_mut(), core::ptr::null_mut());
                pg_sys::RelationClose(known);
            }
        }
    }
    BODIES.set(false);
    CALLS.set(false);
}
