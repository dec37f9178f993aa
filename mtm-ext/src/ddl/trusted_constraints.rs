//! Trusted constraints: peers do not validate them again.
//!
//! Constraints that a schema change makes, or makes anew: whether all rows agree with them was found
//! out on the origin. A peer does not ask again: a CHECK may have another answer now, and while the
//! statement is executed the parents that a foreign key asks for may even be on their way. Only rows of unlogged
//! and local tables the origin has not seen.

use super::{applying, local_tables, replay_timeout, table_rewrite};
use crate::pg::flag::Flag;
use crate::pg::parse::{elements, look_up, tag};
use crate::pg::{compat, inheritance, next_hook};
use pgrx::pg_sys::{self, NodeTag};
use std::cell::Cell;
use std::ffi::CStr;
use std::sync::Once;

/// Whether the origin has not seen the table's rows, and this node can still refuse.
pub(crate) fn has_own_rows(table: pg_sys::Oid) -> bool {
    // SAFETY: cache look-ups, the second of a relation that exists.
    let is_unlogged = || unsafe {
        pg_sys::get_rel_relkind(table) != 0
            && pg_sys::get_rel_persistence(table) as u8 == pg_sys::RELPERSISTENCE_UNLOGGED
    };
    !applying::replays() && (is_unlogged() || local_tables::is_local(table))
}

/// As [`constraints`], unless the table, one that it is to refer to, or a child of either [`has_own_rows`].
///
/// # Safety
/// `stmt` is a fresh tree of the parser.
pub(super) unsafe fn unless_rows_are_own(stmt: *mut pg_sys::AlterTableStmt) {
    // SAFETY: the caller's promise. Locks are left to the statement, which asks for the right first.
    unsafe {
        let commands = elements::<pg_sys::AlterTableCmd>((*stmt).cmds);
        let new: Vec<_> = commands.into_iter().flat_map(|command| added(command)).collect();
        if new.is_empty() {
            return;
        }
        let parents = new.into_iter().map(|one| (*one).pktable).filter(|name| !name.is_null());
        let tables = parents.chain([(*stmt).relation]).map(|name| look_up(name));
        let found = tables.filter(|table| *table != pg_sys::InvalidOid);
        if !found.flat_map(inheritance::with_attached).any(has_own_rows) {
            constraints(stmt);
        }
    }
}

/// Makes the new constraints of an ALTER TABLE valid without looking at rows.
///
/// # Safety
/// `stmt` is a fresh tree of the parser.
pub(super) unsafe fn constraints(stmt: *mut pg_sys::AlterTableStmt) {
    // SAFETY: the caller's promise. With NOT VALID it is skipped already, and stays not valid.
    unsafe {
        for command in elements::<pg_sys::AlterTableCmd>((*stmt).cmds) {
            added(command).into_iter().for_each(|one| (*one).skip_validation = true);
        }
    }
}

/// The checks and foreign keys of a command.
///
/// # Safety
/// The parser has made it.
unsafe fn added(command: *const pg_sys::AlterTableCmd) -> Vec<*mut pg_sys::Constraint> {
    use pg_sys::ConstrType::{CONSTR_CHECK, CONSTR_FOREIGN};
    // SAFETY: the caller's promise; a constraint comes as such, or with its new column.
    unsafe {
        let def = (*command).def;
        let mut all: Vec<*mut pg_sys::Constraint> = match tag(def) {
            NodeTag::T_Constraint => vec![def.cast()],
            NodeTag::T_ColumnDef => elements((*def.cast::<pg_sys::ColumnDef>()).constraints),
            _ => Vec::new(),
        };
        all.retain(|one| [CONSTR_CHECK, CONSTR_FOREIGN].contains(&(**one).contype));
        all
    }
}

/// The hook that ours replaces from the first statement on. It stays: a library that a function loads may follow it.
static mut PREVIOUS: pg_sys::ExecutorRun_hook_type = None;

thread_local! {
    /// See [`find_no_orphans`].
    static FINDS_NONE: Cell<bool> = const { Cell::new(false) };
}

/// While the result exists, the server's question for rows without parents has the answer "none".
pub(super) fn find_no_orphans() -> Flag {
    static HOOK: Once = Once::new();
    // SAFETY: hooks are variables of this process, which has one thread.
    HOOK.call_once(|| unsafe {
        PREVIOUS = pg_sys::ExecutorRun_hook;
        pg_sys::ExecutorRun_hook = Some(run);
    });
    Flag::set(&FINDS_NONE, true)
}

compat::executor_run_hook!(run, run_unless_known);

/// A plain frame: errors pass through it as they are.
#[inline]
unsafe fn run_unless_known(desc: *mut pg_sys::QueryDesc, mut wanted: compat::Wanted) {
    // SAFETY: the server's argument; a query's text is NULL or ends with a zero byte.
    let text = unsafe {
        let text = (*desc).sourceText;
        if text.is_null() { &[] } else { CStr::from_ptr(text).to_bytes() }
    };
    // SAFETY: the server's argument.
    let has_parent = FINDS_NONE.get() && asks_for_parent(text) && unsafe { reads_emptied(desc) };
    // SAFETY: the server's argument.
    if FINDS_NONE.get() && asks_for_orphans(text) && unsafe { is_known(desc) }
        || has_parent
        || super::retry_without_functions::reads_nothing()
    {
        // Begins and ends without a row.
        wanted.direction = pg_sys::ScanDirection::NoMovementScanDirection;
    }
    let is_timed = replay_timeout::query_begins();
    // SAFETY: the server's arguments and the hook that was there before.
    unsafe { next_hook::run(PREVIOUS, desc, wanted) }
    if is_timed {
        replay_timeout::query_ended();
    }
    if has_parent {
        // SAFETY: it has run, for SPI.
        unsafe { give_a_row(desc) };
    }
}

/// Whether this is the query for one row's parent. The server validates a key with it if it has periods, or the user may
/// not read all rows.
fn asks_for_parent(text: &[u8]) -> bool {
    const LOCKS: &[u8] = b" FOR KEY SHARE OF x";
    text.starts_with(b"SELECT 1 FROM ") && text.windows(LOCKS.len()).any(|window| window == LOCKS)
}

/// Whether SPI runs it on a table whose rows are on their way.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn reads_emptied(desc: *const pg_sys::QueryDesc) -> bool {
    // SAFETY: a query that is about to run.
    unsafe {
        let entries = elements::<pg_sys::RangeTblEntry>((*(*desc).plannedstmt).rtable);
        (*(*desc).dest).mydest == pg_sys::CommandDest::DestSPI
            && entries.iter().any(|entry| table_rewrite::was_emptied((**entry).relid))
    }
}

/// The server only counts them.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn give_a_row(desc: *mut pg_sys::QueryDesc) {
    // SAFETY: a query that has run without a row. SPI's receiver takes rows until its next query, and copies them.
    unsafe {
        let Some(receive) = (*(*desc).dest).receiveSlot else { return };
        let row =
            pg_sys::MakeSingleTupleTableSlot((*desc).tupDesc, &raw const pg_sys::TTSOpsVirtual);
        pg_sys::ExecStoreAllNullTuple(row);
        pg_sys::ffi::pg_guard_ffi_boundary(|| receive(row, (*desc).dest));
        pg_sys::ExecDropSingleTupleTableSlot(row);
        (*(*desc).estate).es_processed = 1;
    }
}

/// Whether the origin's answer to such a query has to do: the rows are common, or their parents are on their way.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn is_known(desc: *const pg_sys::QueryDesc) -> bool {
    // SAFETY: a query that is about to run.
    unsafe {
        let entries = elements::<pg_sys::RangeTblEntry>((*(*desc).plannedstmt).rtable);
        let mut tables =
            entries.iter().map(|entry| (**entry).relid).filter(|one| *one != pg_sys::InvalidOid);
        !tables.clone().any(has_own_rows) || tables.any(table_rewrite::was_emptied)
    }
}

/// Whether this is the query with which the server checks a whole table. Its settings tell it from a function's copy.
fn asks_for_orphans(text: &[u8]) -> bool {
    // SAFETY: settings of this process.
    if unsafe {
        pg_sys::work_mem != pg_sys::maintenance_work_mem || pg_sys::hash_mem_multiplier > 1.0
    } {
        return false;
    }
    let has = |part: &[u8]| text.windows(part.len()).any(|window| window == part);
    // The second is for a partition that is detached, which only a member can refuse.
    text.starts_with(b"SELECT fk.\"")
        && (has(b" fk LEFT OUTER JOIN ") && has(b" WHERE pk.\"")
            || applying::replays() && has(b" fk JOIN ") && has(b" pk ON"))
}
