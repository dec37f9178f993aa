//! On the origin: the server's hooks around statements that write rows. One set for all who need them, as each read
//! passes through it, too.
//!
//! They are plain frames: errors pass through them as they are.

use super::custom_settings::statements as settings;
use super::{keyless_notice, replica_mode, unidentified};
use crate::ddl;
use crate::pg::parse::{look_up, tag, written_relations};
use crate::pg::{next_hook, session};
use core::ffi::c_int;
use pgrx::pg_sys::{self, NodeTag};

static mut PREVIOUS_START: pg_sys::ExecutorStart_hook_type = None;
static mut PREVIOUS_END: pg_sys::ExecutorEnd_hook_type = None;
static mut PREVIOUS_UTILITY: pg_sys::ProcessUtility_hook_type = None;

/// Installs the hooks. Only in `_PG_init` under `shared_preload_libraries`.
pub fn init() {
    // SAFETY: at library load nothing runs beside us.
    unsafe {
        PREVIOUS_START = pg_sys::ExecutorStart_hook;
        pg_sys::ExecutorStart_hook = Some(start);
        PREVIOUS_END = pg_sys::ExecutorEnd_hook;
        pg_sys::ExecutorEnd_hook = Some(end);
        PREVIOUS_UTILITY = pg_sys::ProcessUtility_hook;
        pg_sys::ProcessUtility_hook = Some(utility);
    }
    settings::init();
}

unsafe extern "C-unwind" fn start(desc: *mut pg_sys::QueryDesc, flags: c_int) {
    settings::forget_calls();
    // SAFETY: the server's arguments.
    unsafe {
        next_hook::start(PREVIOUS_START, desc, flags);
        if session::is_capturing() {
            ddl::temporary_reads::note(desc);
        }
        let may_matter =
            !(*(*desc).plannedstmt).resultRelations.is_null() || settings::calls_set_config();
        if may_matter && flags & pg_sys::EXEC_FLAG_EXPLAIN_ONLY.cast_signed() == 0 {
            query_begins(desc);
        }
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn query_begins(desc: *const pg_sys::QueryDesc) {
    // SAFETY: a query that has been started, and so has its tables locked.
    unsafe {
        let plan = (*desc).plannedstmt;
        ddl::extension_triggers::query_begins(desc);
        settings::query_begins(desc.addr(), plan);
        if !(*plan).resultRelations.is_null() {
            ddl::spare_from_delete(desc);
            written_relations(plan).for_each(before_write);
            keyless_notice::look(plan);
            replica_mode::begin(desc.addr(), || written_relations(plan));
        }
    }
}

unsafe extern "C-unwind" fn end(desc: *mut pg_sys::QueryDesc) {
    // SAFETY: the server's argument.
    unsafe {
        if !(*(*desc).plannedstmt).resultRelations.is_null() {
            unidentified::note_query(desc);
        }
        next_hook::end(PREVIOUS_END, desc);
    }
    statement_ended(desc.addr());
    if ddl::within_sent_query() {
        ddl::extension_triggers::query_ended(desc.addr());
    }
}

next_hook::utility_hook!(utility, run_utility);

unsafe fn run_utility(mut call: next_hook::Utility) {
    // SAFETY: the server's arguments; this frame has nothing to drop.
    unsafe {
        let stmt = (*call.pstmt).utilityStmt;
        if tag(stmt) == NodeTag::T_TruncateStmt {
            call.pstmt = ddl::spare_from_truncate(call.pstmt);
        }
        let may_matter = matches!(tag(stmt), NodeTag::T_CopyStmt | NodeTag::T_VariableSetStmt);
        if may_matter {
            utility_begins(stmt);
        }
        next_hook::utility(PREVIOUS_UTILITY, call);
        if may_matter {
            statement_ended(stmt.addr());
        }
    }
}

/// Before COPY or SET.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn utility_begins(stmt: *const pg_sys::Node) {
    let copy = stmt.cast::<pg_sys::CopyStmt>();
    // SAFETY: the node is read as what its tag says. COPY FROM names a table, which the server locks in a moment; a lock
    // comes with the news of what others have changed.
    let table = unsafe {
        (tag(stmt) == NodeTag::T_CopyStmt && (*copy).is_from).then(|| {
            pg_sys::AcceptInvalidationMessages();
            look_up((*copy).relation)
        })
    };
    if let Some(table) = table {
        before_write(table);
        replica_mode::begin(stmt.addr(), || core::iter::once(table));
    }
    settings::utility_begins(stmt.addr(), table);
}

fn before_write(table: pg_sys::Oid) {
    if table == crate::pg::catalog::PAGES {
        super::large_objects::pages_are_written();
    }
    ddl::warn_of_catalog_write(table);
}

fn statement_ended(key: usize) {
    settings::end(key);
    replica_mode::end(key);
}
