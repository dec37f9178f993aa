//! The row that a query has taken last, for a DETAIL in the server's own 40001 about it: see [`super::outdated_row`].
//!
//! The server asks for the context of an error while it raises that. A query that takes rows has an entry there, in which
//! the last of them is noted. Nothing is read unless it comes to such an error.

use crate::pg::callbacks::{TakenRow, callbacks};
use crate::pg::parse::{bytes, c_text};
use crate::pg::{next_hook, xact};
use core::ffi::{c_int, c_void};
use pgrx::{PgSqlErrorCode, pg_sys};

static mut PREVIOUS_FINISH: pg_sys::ExecutorFinish_hook_type = None;

/// What the entry of a query points to.
struct Taken {
    query: *const pg_sys::EState,
    row: Option<TakenRow>,
}

type Callback = unsafe extern "C-unwind" fn(*mut c_void);

/// Few sessions need it, and each hook costs all their queries. It stays: a library that is loaded meanwhile may follow it.
fn install_finish() {
    static HOOK: std::sync::Once = std::sync::Once::new();
    // SAFETY: hooks are variables of this process, which has one thread.
    HOOK.call_once(|| unsafe {
        PREVIOUS_FINISH = pg_sys::ExecutorFinish_hook;
        pg_sys::ExecutorFinish_hook = Some(finish);
    });
}

/// What changes rows in a WITH, and is not read, runs only here.
unsafe extern "C-unwind" fn finish(desc: *mut pg_sys::QueryDesc) {
    // SAFETY: the server's argument.
    unsafe { explaining(desc, || next_hook::finish(PREVIOUS_FINISH, desc)) }
}

/// Runs a query with its entry. A plain frame: errors pass as they are, and who catches one takes the entry away.
///
/// # Safety
/// `work` runs this query, and has nothing to drop.
#[inline]
pub unsafe fn explaining(desc: *const pg_sys::QueryDesc, work: impl FnOnce()) {
    // SAFETY: the caller's promise; the entry and its argument outlive their place on the server's list.
    unsafe {
        let plan = &*(*desc).plannedstmt;
        if plan.resultRelations.is_null() && plan.rowMarks.is_null() {
            return work();
        }
        if plan.hasModifyingCTE {
            install_finish();
        }
        let mut taken = Taken { query: (*desc).estate, row: None };
        let previous = pg_sys::error_context_stack;
        let (callback, arg) = (Some(raised as Callback), (&raw mut taken).cast());
        let mut entry = pg_sys::ErrorContextCallback { previous, callback, arg };
        pg_sys::error_context_stack = &raw mut entry;
        work();
        pg_sys::error_context_stack = previous;
    }
}

/// Where the innermost query that takes rows notes them.
fn innermost() -> Option<*mut Taken> {
    // SAFETY: the server's list, whose entries are in frames above this one.
    let mut entries =
        core::iter::successors(unsafe { pg_sys::error_context_stack.as_ref() }, |one| {
            // SAFETY: likewise.
            unsafe { one.previous.as_ref() }
        });
    let is_ours = |callback| core::ptr::fn_addr_eq(callback, raised as Callback);
    entries.find(|one| one.callback.is_some_and(is_ours)).map(|one| one.arg.cast())
}

/// The server is about to take this row for a query.
pub(super) fn note(query: *const pg_sys::EState, row: TakenRow) {
    // SAFETY: a variable of `explaining`.
    let taken = innermost().map(|taken| unsafe { &mut *taken });
    if let Some(taken) = taken.filter(|taken| taken.query == query) {
        taken.row = Some(row);
    }
}

/// The server raises an error, or only says something.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn raised(taken: *mut c_void) {
    // SAFETY: the argument that `explaining` has given. Errors about a row are raised in a sound transaction, with no page
    // locked. The memory of errors is not for look-ups.
    unsafe {
        let taken = taken.cast::<Taken>();
        if pg_sys::geterrcode() != PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE as c_int
            || innermost() != Some(taken)
        {
            return;
        }
        let Some(row) = (*taken).row.take() else { return };
        let before = pg_sys::MemoryContextSwitchTo(pg_sys::CurTransactionContext);
        let error = &*pg_sys::CopyErrorData();
        // That is the text before its translation.
        let message = String::from_utf8_lossy_owned(bytes(error.message_id));
        if error.detail.is_null() && message.contains("due to concurrent") {
            let detail = xact::without_interrupts(|| (callbacks().explain_outdated)(row));
            if let Some(detail) = detail {
                pg_sys::errdetail_internal(c"%s".as_ptr(), c_text(detail.as_bytes()).as_ptr());
            }
        }
        pg_sys::MemoryContextSwitchTo(before);
    }
}
