//! The timeout for users' functions in a replayed schema change.
//!
//! How long functions of users may keep a schema change that others have committed. Nobody waits for it who could cancel
//! it, and it keeps the node out.
//!
//! One call may take as long as for a row (`multimaster.function_timeout`). Where no table is read, the whole statement
//! may not take longer: there the server's own functions could wait, too, in checks of domains. Elsewhere the server
//! does not tell when it checks a value. So once a statement may do that with another outcome than on its origin, it has
//! to get on to another block within that time. What is cancelled is tried again without functions and without these
//! checks: see [`super::retry_without_functions`].

use super::applying::{self, Execution};
use super::context;
use super::retry_without_functions::{self, Kind};
use super::skip_statement;
use crate::rows;
use crate::rows::function_timeout::{self, Work};
use core::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use pgrx::pg_sys;

/// Whether calls are timed.
static TIMES: AtomicBool = AtomicBool::new(false);
/// How many are under way, one within the other.
static CALLS: AtomicU32 = AtomicU32::new(0);
/// Whether the statement is timed between calls, too.
static SCANS: AtomicBool = AtomicBool::new(false);
/// Whether that is still to be found out.
static MAY_SCAN: AtomicBool = AtomicBool::new(false);
/// The hook that ours replaces once it is needed. It stays: a library that is loaded meanwhile may follow it.
static mut PREVIOUS: pg_sys::fmgr_hook_type = None;
static HOOK: std::sync::Once = std::sync::Once::new();

/// While this exists, functions are not waited for without end.
pub(super) struct Timed;

impl Timed {
    /// Begins, if others have committed the statement.
    ///
    /// # Safety
    /// A fresh tree of the parser, which runs next within [`context::within`].
    pub(super) unsafe fn begin(stmt: *const pg_sys::Node) -> Option<Self> {
        if applying::execution() != Execution::Committed {
            return None;
        }
        // SAFETY: the caller's promise. Hooks are variables of this process, which has one thread.
        unsafe {
            if retry_without_functions::may_build_with_functions(stmt) {
                // Nobody looks at the time in the server's parallel workers.
                context::set(b"max_parallel_maintenance_workers", b"0");
            }
            if retry_without_functions::reads_no_table(stmt) {
                start(Work::Row);
                return Some(Self);
            }
            HOOK.call_once(|| {
                PREVIOUS = pg_sys::fmgr_hook;
                pg_sys::fmgr_hook = Some(called);
            });
        }
        CALLS.store(0, Relaxed);
        SCANS.store(false, Relaxed);
        MAY_SCAN.store(!skip_statement::does_without(), Relaxed);
        TIMES.store(true, Relaxed);
        Some(Self)
    }
}

impl Drop for Timed {
    fn drop(&mut self) {
        TIMES.store(false, Relaxed);
        start(Work::Search);
    }
}

fn start(work: Work) {
    function_timeout::begin(work, core::ptr::null_mut());
}

/// What is under way between calls.
fn between_calls() -> Work {
    if SCANS.load(Relaxed) { Work::Scan } else { Work::Search }
}

/// The server makes an expression ready that calls this function. Outside of calls, one that is not immutable is part of
/// a domain's check, or of something that is computed once.
pub(super) fn prepared(function: pg_sys::Oid) {
    if !TIMES.load(Relaxed) || CALLS.load(Relaxed) > 0 || !MAY_SCAN.load(Relaxed) {
        return;
    }
    // SAFETY: a cache look-up of a function that exists.
    if unsafe { pg_sys::func_volatile(function) } as u8 != pg_sys::PROVOLATILE_IMMUTABLE {
        MAY_SCAN.store(false, Relaxed);
        SCANS.store(rows::has_checked_domains(), Relaxed);
        start(between_calls());
    }
}

/// Whether calls of this function are timed, so that the server has to tell of them. One in SQL it must be free to put
/// into an expression: an index may take it for what it does there, and not for what it is marked.
pub(super) fn is_timed(function: pg_sys::Oid) -> bool {
    TIMES.load(Relaxed) && matches!(retry_without_functions::kind(function), Kind::Other)
}

/// A query begins, which may be the body of a function in SQL. Returns whether it is within no other call: then
/// [`query_ended`] comes next, unless it fails.
pub(super) fn query_begins() -> bool {
    let is_first = TIMES.load(Relaxed) && CALLS.load(Relaxed) == 0;
    if is_first {
        CALLS.store(1, Relaxed);
        start(Work::Row);
    }
    is_first
}

/// That query has ended.
pub(super) fn query_ended() {
    CALLS.store(0, Relaxed);
    start(between_calls());
}

/// Only the outermost call is timed.
fn count(event: pg_sys::FmgrHookEventType::Type) {
    let calls = CALLS.load(Relaxed);
    if event == pg_sys::FmgrHookEventType::FHET_START {
        CALLS.store(calls + 1, Relaxed);
        if calls == 0 {
            start(Work::Row);
        }
    } else {
        CALLS.store(calls.saturating_sub(1), Relaxed);
        if calls == 1 {
            start(between_calls());
        }
    }
}

/// The server calls a function, or has called it.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn called(
    event: pg_sys::FmgrHookEventType::Type,
    function: *mut pg_sys::FmgrInfo,
    argument: *mut pg_sys::Datum,
) {
    if TIMES.load(Relaxed) {
        count(event);
    }
    // SAFETY: the server's arguments.
    unsafe {
        if let Some(previous) = PREVIOUS {
            crate::ffi::pg_guard_ffi_boundary(|| previous(event, function, argument));
        }
    }
}

/// What building the indexes of a table is: their functions have to get on where no client can cancel them.
pub(super) fn building(table: pg_sys::Oid) -> Work {
    if super::replays() && rows::may_call(table) { Work::Scan } else { Work::Search }
}
