//! On the origin: which statements need the settings, and which may change them meanwhile, as a trigger's do.

use super::{said, tables};
use crate::pg::parse::written_relations;
use core::cell::Cell;
use pgrx::pg_sys::{self, CmdType};

static mut PREVIOUS_CALL: pg_sys::fmgr_hook_type = None;

thread_local! {
    /// Whether the query that is being started calls `set_config()`.
    static SETS: Cell<bool> = const { Cell::new(false) };
}

/// Installs the hook for calls of functions. Only in `_PG_init` under `shared_preload_libraries`.
pub(crate) fn init() {
    // SAFETY: at library load nothing runs beside us.
    unsafe {
        PREVIOUS_CALL = pg_sys::fmgr_hook;
        pg_sys::fmgr_hook = Some(call);
    }
}

/// The server prepares the call of a function.
pub(crate) fn function_prepared(function: pg_sys::Oid) {
    if function.to_u32() == pg_sys::F_SET_CONFIG {
        SETS.set(true);
    }
}

/// A query is about to be started.
pub(crate) fn forget_calls() {
    SETS.set(false);
}

/// Whether the query that was started last does.
pub(crate) fn calls_set_config() -> bool {
    SETS.get()
}

/// The server tells of every call of a SECURITY DEFINER function, and of its end when the caller has his rights again.
/// A plain frame: errors pass through it as they are.
unsafe extern "C-unwind" fn call(
    event: pg_sys::FmgrHookEventType::Type,
    function: *mut pg_sys::FmgrInfo,
    argument: *mut pg_sys::Datum,
) {
    // SAFETY: set once at load; the server's arguments.
    unsafe {
        if let Some(previous) = PREVIOUS_CALL {
            previous(event, function, argument);
        }
    }
    if event == pg_sys::FmgrHookEventType::FHET_END && said::is_writing() {
        call_ended();
    }
}

#[pgrx::pg_guard]
extern "C-unwind" fn call_ended() {
    said::call_ended();
}

/// # Safety
/// The query with this plan has been started.
pub(crate) unsafe fn query_begins(key: usize, plan: *const pg_sys::PlannedStmt) {
    // SAFETY: the caller's promise.
    let writes = unsafe { writes(plan) };
    if writes || SETS.get() && said::is_writing() {
        said::begin(key, writes);
    }
}

/// Whether a query stores rows for whose indexes functions of users are called.
///
/// # Safety
/// Its tables are locked.
unsafe fn writes(plan: *const pg_sys::PlannedStmt) -> bool {
    // SAFETY: the caller's promise.
    unsafe {
        let written = (*plan).resultRelations;
        let only_deletes = (*plan).commandType == CmdType::CMD_DELETE && !(*plan).hasModifyingCTE;
        if written.is_null() || only_deletes || !said::may_be_needed() {
            return false;
        }
        written_relations(plan).any(tables::include)
    }
}

/// Before SET, or COPY, which may fill a table.
pub(crate) fn utility_begins(key: usize, table: Option<pg_sys::Oid>) {
    let writes = table.is_some_and(|table| said::may_be_needed() && tables::include(table));
    if writes || said::is_writing() {
        said::begin(key, writes);
    }
}

/// After any statement, from a plain frame.
pub(crate) fn end(key: usize) {
    if said::is_writing() {
        ended(key);
    }
}

#[pgrx::pg_guard]
extern "C-unwind" fn ended(key: usize) {
    said::end(key);
}
