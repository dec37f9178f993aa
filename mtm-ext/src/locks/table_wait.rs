//! Statements wait for tables that a LOCK TABLE of another node has (specs/adr/0305).
//!
//! While there is none, that costs one look at a word in shared memory. A query has the server's locks by now, and
//! its snapshot. That is brought up to date after the wait, as after any commit of another node.

use crate::pg::callbacks::{Got, Policy, callbacks};
use crate::pg::parse::{bytes, elements, look_up, tag};
use crate::pg::{next_hook, session, shmem, sqlrun, xact};
use crate::transaction::statement_hooks;
use core::ffi::c_int;
use core::sync::atomic::Ordering;
use mtm_node::lock_manager::{Use, table_bit};
use pgrx::pg_sys::{self, NodeTag, Oid};
use pgrx::{PgSqlErrorCode, ereport};

static mut PREVIOUS_START: pg_sys::ExecutorStart_hook_type = None;
static mut PREVIOUS_UTILITY: pg_sys::ProcessUtility_hook_type = None;

/// The server's functions without the guard that turns their errors into panics.
mod server {
    use super::{c_int, pg_sys};

    unsafe extern "C-unwind" {
        pub(super) fn standard_ExecutorStart(desc: *mut pg_sys::QueryDesc, flags: c_int);
    }
}

/// Installs the hooks. Only in `_PG_init` under `shared_preload_libraries`, after those that bring snapshots up to
/// date, so that these come first.
pub fn init() {
    // SAFETY: _PG_init runs in the single-threaded postmaster; hooks are chained.
    unsafe {
        PREVIOUS_START = pg_sys::ExecutorStart_hook;
        pg_sys::ExecutorStart_hook = Some(start);
        PREVIOUS_UTILITY = pg_sys::ProcessUtility_hook;
        pg_sys::ProcessUtility_hook = Some(utility);
    }
}

/// A bit for each table that another node may have locked.
fn gated() -> u64 {
    shmem::header().gated.load(Ordering::Acquire)
}

// The hooks are plain frames, so that errors of the server pass through them as they are.

unsafe extern "C-unwind" fn start(desc: *mut pg_sys::QueryDesc, flags: c_int) {
    // SAFETY: the server's arguments.
    unsafe {
        if gated() != 0 && flags & pg_sys::EXEC_FLAG_EXPLAIN_ONLY as c_int == 0 {
            before_query((*desc).plannedstmt);
        }
        PREVIOUS_START.unwrap_or(server::standard_ExecutorStart)(desc, flags);
    }
}

next_hook::utility_hook!(utility, run_utility);

unsafe fn run_utility(call: next_hook::Utility) {
    // SAFETY: the server's arguments; this frame has nothing to drop.
    unsafe {
        if gated() != 0 {
            before_utility((*call.pstmt).utilityStmt);
        }
        next_hook::utility(PREVIOUS_UTILITY, call);
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn before_query(plan: *const pg_sys::PlannedStmt) {
    // SAFETY: a plan that is about to run; its range table consists of such entries.
    unsafe {
        let mut tables = elements::<pg_sys::RangeTblEntry>((*plan).rtable);
        tables.retain(|entry| (**entry).rtekind == pg_sys::RTEKind::RTE_RELATION);
        let locked = tables.iter().fold(0, |all, entry| all | table_bit((**entry).relid.to_u32()));
        for entry in tables {
            enter((*entry).relid, (*entry).rellockmode.cast_unsigned(), locked, Policy::Wait);
        }
    }
}

/// Statements that take the locks of queries. Those with stronger ones wait for other nodes by themselves.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn before_utility(stmt: *const pg_sys::Node) {
    // SAFETY: a utility statement that is about to run; each arm reads it as what its tag says.
    unsafe {
        match tag(stmt) {
            NodeTag::T_CopyStmt => {
                let copy = &*stmt.cast::<pg_sys::CopyStmt>();
                let mode =
                    if copy.is_from { pg_sys::RowExclusiveLock } else { pg_sys::AccessShareLock };
                if !copy.relation.is_null() {
                    enter(look_up(copy.relation), mode, 0, Policy::Wait);
                }
            }
            NodeTag::T_LockStmt => {
                let lock = &*stmt.cast::<pg_sys::LockStmt>();
                let policy = if lock.nowait { Policy::Ask } else { Policy::Wait };
                if lock.mode.cast_unsigned() <= pg_sys::RowExclusiveLock {
                    for name in elements::<pg_sys::RangeVar>(lock.relations) {
                        enter(look_up(name), lock.mode.cast_unsigned(), 0, policy);
                    }
                }
            }
            _ => {}
        }
    }
}

/// `locked` has the bits of the tables that the statement has locked already.
fn enter(table: Oid, mode: u32, locked: u64, policy: Policy) {
    if gated() & table_bit(table.to_u32()) == 0
        || table == pg_sys::InvalidOid
        || !(callbacks().locks_rows)()
        || sqlrun::is_own()
        || session::is_of_nodes(&xact::application_name())
    {
        return;
    }
    let transaction = statement_hooks::transaction();
    let wish = Use { table: table.to_u32(), mode: mode as u8, transaction, locked };
    if (callbacks().enter_table)(wish, policy) == Got::Busy {
        refuse(table);
    }
}

/// The server's answer to NOWAIT.
pub fn refuse(table: Oid) -> ! {
    // SAFETY: a cache look-up that returns a copy or NULL.
    let name = unsafe { bytes(pg_sys::get_rel_name(table)) };
    ereport!(
        ERROR,
        PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
        format!("could not obtain lock on relation \"{}\"", String::from_utf8_lossy(&name)),
        "A transaction of another node has locked it."
    );
}
