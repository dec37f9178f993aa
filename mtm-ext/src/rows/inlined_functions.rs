//! Functions in SQL within what the server's caches keep of indexes, partition keys and domains.
//!
//! The server puts their bodies there with the path of whoever comes first, and keeps that for the next. So for rows, which
//! are of many owners, they are called instead. A schema change must do as it has done on its origin: it begins and ends with
//! caches that have nothing of the other kind.

use core::cell::Cell;
use pgrx::pg_sys;

thread_local! {
    /// Whether the caches may have a function's body, and whether they may have a call in the place of one.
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

/// Before a statement, with no index open.
pub(crate) fn before_statement() {
    if BODIES.get() || CALLS.get() {
        forget();
    }
}

/// After it, and before a transaction, since it may have failed; with no index open.
pub(crate) fn before_rows() {
    if BODIES.get() {
        forget();
    }
}

fn forget() {
    // SAFETY: inside a transaction; the server does the same whenever a process has fallen behind with its caches.
    unsafe { pg_sys::InvalidateSystemCaches() };
    BODIES.set(false);
    CALLS.set(false);
}
