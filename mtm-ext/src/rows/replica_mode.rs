//! On the origin: which rows are written with `session_replication_role = replica`, and so without checks of their keys.
//!
//! A statement that writes in another mode than what is around it says so before its rows, and takes it back after them
//! ([`mtm_logrep::replica_mode`]). If it fails, the message vanishes with its subtransaction.
//!
//! The hooks are plain frames: errors pass through them as they are.

use crate::pg::parse::{look_up, tag, written_relations};
use crate::pg::{catalog, next_hook, session, xact};
use crate::transaction::statement_hooks;
use crate::transaction::wal_records::LogRecord;
use core::cell::RefCell;
use core::ffi::c_int;
use pgrx::pg_sys::{self, NodeTag, Oid};

static mut PREVIOUS_START: pg_sys::ExecutorStart_hook_type = None;
static mut PREVIOUS_END: pg_sys::ExecutorEnd_hook_type = None;
static mut PREVIOUS_UTILITY: pg_sys::ProcessUtility_hook_type = None;

/// A running statement that has switched the mode.
struct Switch {
    /// The address that tells it from others.
    key: usize,
    /// Nest level of its transaction.
    level: i32,
}

thread_local! {
    /// The last transaction that has had any, and its switches: the first is to replica mode, the next one back.
    static SWITCHES: RefCell<Option<(u32, Vec<Switch>)>> = const { RefCell::new(None) };
}

/// Works on those of the running transaction, if it has had any.
fn switches<R>(work: impl FnOnce(&mut Vec<Switch>) -> R) -> Option<R> {
    SWITCHES.with_borrow_mut(|last| {
        last.take_if(|(by, _)| *by != statement_hooks::transaction());
        last.as_mut().map(|(_, all)| work(all))
    })
}

/// Whether the running transaction has said its mode. Rows of another one must not come between its own.
pub(crate) fn has_said() -> bool {
    switches(|_| ()).is_some()
}

/// The current subtransaction is rolled back, with its messages and statements.
pub(crate) fn part_rolled_back() {
    switches(|all| all.retain(|one| one.level < level()));
}

fn level() -> i32 {
    // SAFETY: reads the state of this process' transaction.
    unsafe { pg_sys::GetCurrentTransactionNestLevel() }
}

/// What peers take the next row for.
fn said_mode() -> bool {
    switches(|all| all.len() % 2 == 1) == Some(true)
}

fn has_changed() -> bool {
    crate::ddl::is_replica() != said_mode()
}

/// Whether peers may check rows that are written to this table.
fn may_be_checked(table: Oid) -> bool {
    let has_keys = |class: &pg_sys::FormData_pg_class| match class.relkind as u8 {
        pg_sys::RELKIND_PARTITIONED_TABLE => {
            class.relpersistence as u8 != pg_sys::RELPERSISTENCE_TEMP
        }
        _ => class.relhastriggers && xact::is_logged_table(table) && !crate::ddl::is_local(table),
    };
    catalog::class(table, has_keys) == Some(true)
}

fn switch(key: usize, mut written: impl Iterator<Item = Oid>) {
    // SAFETY: a variable of this process' transaction.
    let reads_only = unsafe { pg_sys::XactReadOnly };
    if !reads_only
        && crate::ddl::replicates()
        && session::says_replica_mode()
        && written.any(may_be_checked)
    {
        if !has_said() {
            SWITCHES.set(Some((statement_hooks::transaction(), Vec::new())));
        }
        switches(|all| all.push(Switch { key, level: level() }));
        say();
    }
}

fn switch_back(key: usize) {
    if switches(|all| all.pop_if(|last| last.key == key)).flatten().is_some() {
        say();
    }
}

#[pgrx::pg_guard]
extern "C-unwind" fn say() {
    LogRecord::Ddl(&mtm_logrep::replica_mode::encode(said_mode())).write();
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
    }
}

unsafe extern "C-unwind" fn start(desc: *mut pg_sys::QueryDesc, flags: c_int) {
    // SAFETY: the server's arguments.
    unsafe {
        next_hook::start(PREVIOUS_START, desc, flags);
        let writes = !(*(*desc).plannedstmt).resultRelations.is_null()
            && flags & pg_sys::EXEC_FLAG_EXPLAIN_ONLY.cast_signed() == 0;
        if writes && has_changed() {
            query_begins(desc);
        }
    }
}

unsafe extern "C-unwind" fn end(desc: *mut pg_sys::QueryDesc) {
    // SAFETY: the server's argument.
    unsafe { next_hook::end(PREVIOUS_END, desc) };
    switch_back(desc.addr());
}

next_hook::utility_hook!(utility, run_utility);

unsafe fn run_utility(call: next_hook::Utility) {
    // SAFETY: the server's arguments; the node is read as what its tag says. This frame has nothing to drop.
    unsafe {
        let stmt = (*call.pstmt).utilityStmt.cast::<pg_sys::CopyStmt>();
        let may_switch = tag(stmt) == NodeTag::T_CopyStmt && (*stmt).is_from && has_changed();
        if may_switch {
            copy_begins(stmt);
        }
        next_hook::utility(PREVIOUS_UTILITY, call);
        if may_switch {
            switch_back(stmt.addr());
        }
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn query_begins(desc: *const pg_sys::QueryDesc) {
    // SAFETY: a query that has been started.
    switch(desc.addr(), unsafe { written_relations((*desc).plannedstmt) });
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn copy_begins(stmt: *const pg_sys::CopyStmt) {
    // SAFETY: COPY FROM names a table, which the server locks in a moment; a lock comes with the news of what others
    // have changed.
    let table = || unsafe {
        pg_sys::AcceptInvalidationMessages();
        look_up((*stmt).relation)
    };
    switch(stmt.addr(), core::iter::once_with(table));
}
