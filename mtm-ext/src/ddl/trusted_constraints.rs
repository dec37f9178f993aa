//! Trusted constraints: peers do not validate them again.
//!
//! Constraints that a schema change makes, or makes anew: whether all rows agree with them was found
//! out on the origin. A peer does not ask again: a CHECK may have another answer now, and while the
//! statement is executed the parents that a foreign key asks for may even be on their way. Only rows of unlogged
//! and local tables the origin has not seen.

use super::{applying, local_tables, replay_timeout};
use crate::pg::compat;
use crate::pg::next_hook;
use crate::pg::parse::{elements, look_up, tag};
use pgrx::pg_sys::{self, NodeTag};
use std::cell::Cell;
use std::ffi::CStr;

thread_local! {
    /// Whether the running statement validates foreign keys all the same.
    static VALIDATES: Cell<bool> = const { Cell::new(false) };
}

/// As [`constraints`], unless this node may have rows of its own for them, and can still refuse. A statement that
/// `empties` common tables, whose rows follow it, would miss them as parents.
///
/// # Safety
/// `stmt` is a fresh tree of the parser, executed while a [`Found`] exists.
pub(super) unsafe fn unless_rows_are_own(stmt: *mut pg_sys::AlterTableStmt, empties: bool) {
    // SAFETY: the caller's promise; cache look-ups of tables that are locked.
    unsafe {
        let has_own_rows = |table| {
            pg_sys::get_rel_persistence(table) as u8 == pg_sys::RELPERSISTENCE_UNLOGGED
                || local_tables::is_local(table)
        };
        let mut commands = elements::<pg_sys::AlterTableCmd>((*stmt).cmds).into_iter();
        let looks_at_rows = commands.any(|command| {
            (*command).subtype == pg_sys::AlterTableType::AT_ValidateConstraint
                || added(command).into_iter().any(|one| !(*one).skip_validation)
        });
        if looks_at_rows && !applying::replays() {
            let table = look_up((*stmt).relation);
            if table != pg_sys::InvalidOid
                && local_tables::family(table).into_iter().any(has_own_rows)
            {
                return VALIDATES.set(!empties || has_own_rows(table));
            }
        }
        constraints(stmt);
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

/// The hook that ours replaces while a statement is executed.
static mut PREVIOUS: pg_sys::ExecutorRun_hook_type = None;

/// While this exists, the server's question for rows without parents has the answer "none".
pub(super) struct Found;

impl Found {
    /// Begins. Only one exists at a time.
    pub(super) fn begin() -> Self {
        // SAFETY: hooks are variables of this process, which has one thread.
        unsafe {
            PREVIOUS = pg_sys::ExecutorRun_hook;
            pg_sys::ExecutorRun_hook = Some(run);
        }
        Self
    }
}

impl Drop for Found {
    fn drop(&mut self) {
        VALIDATES.set(false);
        // SAFETY: as in `begin`; nobody else changes hooks after the start of a process.
        unsafe { pg_sys::ExecutorRun_hook = PREVIOUS };
    }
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
    if asks_for_orphans(text) && !VALIDATES.get() || super::retry_without_functions::reads_nothing()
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
}

/// Whether this is the query with which the server checks a whole table.
fn asks_for_orphans(text: &[u8]) -> bool {
    let has = |part: &[u8]| text.windows(part.len()).any(|window| window == part);
    text.starts_with(b"SELECT fk.\"") && has(b" fk LEFT OUTER JOIN ") && has(b" WHERE pk.\"")
}
