//! The calls of event triggers within a statement about an extension, and what was refused meanwhile: see
//! [`super::extension_triggers`].

use super::applying::{self, Execution};
use super::session;
use crate::report;
use core::cell::{Cell, RefCell};
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Oid};

/// A call of an event trigger's function that is under way.
struct Call {
    /// Where the server keeps what it knows of the function.
    address: usize,
    /// It has written or read a table whose rows follow: from here on it may take another course on each node.
    has_diverged: bool,
}

thread_local! {
    /// Whether the last statement that has gone to other nodes, or has come from one, has its triggers' rows follow.
    static ROWS_FOLLOW: Cell<bool> = const { Cell::new(false) };
    /// Whether something of it was refused.
    static WAS_REFUSED: Cell<bool> = const { Cell::new(false) };
    /// The innermost one is the last.
    static CALLS: RefCell<Vec<Call>> = const { RefCell::new(Vec::new()) };
}

/// Before a statement that goes to other nodes, or has come from one.
pub(super) fn statement_begins(rows_follow: bool) {
    ROWS_FOLLOW.set(rows_follow);
    WAS_REFUSED.set(false);
}

/// Something is about to be refused, since it could come out differently on each node.
pub(super) fn note_refusal() {
    WAS_REFUSED.set(true);
}

/// On the origin, after such a statement: an ERROR if an exception handler has caught that. Other nodes may not be refused,
/// and a trigger that was to protect a new table would have failed without a word.
pub(super) fn check_refusals() {
    if WAS_REFUSED.get() {
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot install this extension in the same way on all nodes",
            "Its script or an event trigger was refused a change, and has caught the error.",
            "Disable the event trigger for this statement, or remove its exception handler to see what was refused.",
        );
    }
}

/// Whether one is running whose triggers' rows follow.
pub(super) fn rows_follow() -> bool {
    ROWS_FOLLOW.get()
        && (session::within_sent_extension()
            || session::within_extension() && applying::execution() == Execution::Whole)
}

/// Whether the server has to tell of calls of this function. Inside a transaction.
pub(super) fn is_watched(function: Oid) -> bool {
    // SAFETY: a cache look-up of a function that the server has just found.
    rows_follow() && unsafe { pg_sys::get_func_rettype(function) } == pg_sys::EVENT_TRIGGEROID
}

/// A call begins, of any function of which the server tells.
///
/// # Safety
/// The server's description of it.
#[pgrx::pg_guard]
pub(super) unsafe extern "C-unwind" fn call_begins(function: *const pg_sys::FmgrInfo) {
    // SAFETY: the caller's promise.
    if is_watched(unsafe { (*function).fn_oid }) {
        CALLS.with_borrow_mut(|all| {
            all.push(Call { address: function.addr(), has_diverged: false })
        });
    }
}

/// It has ended, also by an error.
pub(super) fn call_ends(function: *const pg_sys::FmgrInfo) {
    CALLS.with_borrow_mut(|all| all.pop_if(|call| call.address == function.addr()));
}

/// Whether the running trigger may take another course on each node, and so must change nothing that each does itself.
pub(crate) fn has_diverged() -> bool {
    CALLS.with_borrow(|all| all.iter().any(|call| call.has_diverged))
}

/// From here on the innermost one may.
pub(super) fn diverge() {
    CALLS.with_borrow_mut(|all| {
        if let Some(call) = all.last_mut() {
            call.has_diverged = true;
        }
    });
}

/// Whether one is under way.
pub(super) fn is_running() -> bool {
    !CALLS.with_borrow(Vec::is_empty)
}
