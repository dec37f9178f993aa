//! On the origin: which statements need the settings, and which may change them meanwhile, as a trigger's do.
//!
//! The hooks are plain frames: errors pass through them as they are.

use super::{said, tables};
use crate::pg::next_hook;
use crate::pg::parse::{look_up, tag, written_relations};
use core::cell::Cell;
use core::ffi::c_int;
use pgrx::pg_sys::{self, CmdType, NodeTag};

static mut PREVIOUS_START: pg_sys::ExecutorStart_hook_type = None;
static mut PREVIOUS_END: pg_sys::ExecutorEnd_hook_type = None;
static mut PREVIOUS_UTILITY: pg_sys::ProcessUtility_hook_type = None;
static mut PREVIOUS_CALL: pg_sys::fmgr_hook_type = None;

thread_local! {
    /// Whether the query that is being started calls `set_config()`.
    static SETS: Cell<bool> = const { Cell::new(false) };
}

/// Installs the hooks. Only in `_PG_init` under `shared_preload_libraries`.
pub(crate) fn init() {
    // SAFETY: at library load nothing runs beside us.
    unsafe {
        PREVIOUS_START = pg_sys::ExecutorStart_hook;
        pg_sys::ExecutorStart_hook = Some(start);
        PREVIOUS_END = pg_sys::ExecutorEnd_hook;
        pg_sys::ExecutorEnd_hook = Some(end);
        PREVIOUS_UTILITY = pg_sys::ProcessUtility_hook;
        pg_sys::ProcessUtility_hook = Some(utility);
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

unsafe extern "C-unwind" fn start(desc: *mut pg_sys::QueryDesc, flags: c_int) {
    SETS.set(false);
    // SAFETY: the server's arguments.
    unsafe {
        next_hook::start(PREVIOUS_START, desc, flags);
        let may_matter = !(*(*desc).plannedstmt).resultRelations.is_null() || SETS.get();
        if may_matter && flags & pg_sys::EXEC_FLAG_EXPLAIN_ONLY.cast_signed() == 0 {
            query_begins(desc);
        }
    }
}

unsafe extern "C-unwind" fn end(desc: *mut pg_sys::QueryDesc) {
    // SAFETY: the server's argument.
    unsafe { next_hook::end(PREVIOUS_END, desc) };
    if said::is_writing() {
        ended(desc.addr());
    }
}

/// The server tells of every call of a SECURITY DEFINER function, and of its end when the caller has his rights again.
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

next_hook::utility_hook!(utility, run_utility);

unsafe fn run_utility(call: next_hook::Utility) {
    // SAFETY: the server's arguments; this frame has nothing to drop.
    unsafe {
        let stmt = (*call.pstmt).utilityStmt;
        let has_begun = matches!(tag(stmt), NodeTag::T_CopyStmt | NodeTag::T_VariableSetStmt)
            && statement_begins(stmt);
        next_hook::utility(PREVIOUS_UTILITY, call);
        if has_begun {
            ended(stmt.addr());
        }
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn query_begins(desc: *const pg_sys::QueryDesc) {
    // SAFETY: a query that has been started.
    let writes = unsafe { writes((*desc).plannedstmt) };
    if writes || SETS.get() && said::is_writing() {
        said::begin(desc.addr(), writes);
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

/// Before COPY or SET; returns whether it matters.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn statement_begins(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: the node is read as what its tag says. COPY FROM names a table, which the server locks in a moment; a lock
    // comes with the news of what others have changed.
    let writes = unsafe {
        let copy = stmt.cast::<pg_sys::CopyStmt>();
        tag(stmt) == NodeTag::T_CopyStmt && (*copy).is_from && {
            pg_sys::AcceptInvalidationMessages();
            said::may_be_needed() && tables::include(look_up((*copy).relation))
        }
    };
    let matters = writes || said::is_writing();
    if matters {
        said::begin(stmt.addr(), writes);
    }
    matters
}

#[pgrx::pg_guard]
extern "C-unwind" fn ended(key: usize) {
    said::end(key);
}
