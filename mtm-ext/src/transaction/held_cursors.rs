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
    /// Those that the running transaction has declared.
    static NEW: RefCell<Vec<CString>> = const { RefCell::new(Vec::new()) };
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
                    NEW.with_borrow_mut(|new| {
                        forget_closed(new);
                        new.push(name.clone());
                    });
                    names.push(name);
                }
            });
        }
    }
}

/// The server takes cursors out of their transaction before the nodes vote. After a refusal they would show what was never
/// committed.
pub(super) fn transaction_ended(committed: bool) {
    for name in NEW.take().into_iter().filter(|_| !committed) {
        // SAFETY: one that belongs to no transaction has nothing but its rows, and does not run.
        unsafe {
            let cursor = pg_sys::GetPortalByName(name.as_ptr());
            if cursor.as_ref().is_some_and(|one| {
                one.createSubid == 0
                    && one.status == pg_sys::PortalStatus::PORTAL_READY
                    && !one.portalPinned
            }) {
                pg_sys::PortalDrop(cursor, false);
            }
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
