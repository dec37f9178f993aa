//! The session's cursors WITH HOLD, which no rollback takes back to where they were.
//!
//! The server's `ThereAreNoReadyPortals()` cannot tell: it leaves its scan open when it finds one, and the commit warns.

use core::cell::RefCell;
use core::ffi::CStr;
use pgrx::pg_sys::{self, NodeTag};
use std::ffi::CString;

thread_local! {
    /// Their names. Some may be closed by now.
    static NAMES: RefCell<Vec<CString>> = const { RefCell::new(Vec::new()) };
}

/// A utility statement is about to run.
///
/// # Safety
/// A tree of the parser.
pub(super) unsafe fn note(statement: *const pg_sys::Node) {
    // SAFETY: the caller's promise; the node is read as what its tag says.
    unsafe {
        if (*statement).type_ != NodeTag::T_DeclareCursorStmt {
            return;
        }
        let cursor = &*statement.cast::<pg_sys::DeclareCursorStmt>();
        if cursor.options & pg_sys::CURSOR_OPT_HOLD.cast_signed() != 0 {
            NAMES.with_borrow_mut(|names| {
                forget_closed(names);
                let name = CStr::from_ptr(cursor.portalname).to_owned();
                if !names.contains(&name) {
                    names.push(name);
                }
            });
        }
    }
}

/// Whether there is one.
pub(super) fn any() -> bool {
    NAMES.with_borrow_mut(|names| {
        forget_closed(names);
        !names.is_empty()
    })
}

fn forget_closed(names: &mut Vec<CString>) {
    // SAFETY: a look at this process' portals.
    names.retain(|name| unsafe { !pg_sys::GetPortalByName(name.as_ptr()).is_null() });
}
