//! Rows that an extension's script reads and writes. They do not travel: each node runs the script, the others when its
//! transaction commits. So nobody may change what it has used until then, and who lets it draw values is warned.

use super::local_tables::is_bookkeeping;
use super::{session, trigger_calls};
use crate::pg::parse::{elements, written_relations};
use crate::pg::{catalog, sqlrun};
use crate::report;
use crate::transaction::writes_past_cluster::leads_to_replicated_rows;
use core::cell::{Cell, RefCell};
use pgrx::pg_sys::{self, Oid};

thread_local! {
    /// The tables of which the running statement has warned.
    static WARNED: RefCell<Vec<Oid>> = const { RefCell::new(Vec::new()) };
    /// Whether it creates its extension.
    static CREATES: Cell<bool> = const { Cell::new(false) };
}

/// What a query calls that may give each node other values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(C)]
pub(super) enum Draws {
    Nothing,
    /// A new sequence begins alike on all nodes. After the statement that has made it each has its share.
    FromSequences,
    Anything,
}

/// Before a statement about an extension is sent.
pub(super) fn statement_begins(creates: bool) {
    CREATES.set(creates);
    WARNED.take();
}

/// Whether this session runs a script that other nodes will run, too.
#[inline]
pub(super) fn is_in_script() -> bool {
    session::within_sent_extension() && session::within_compared_script()
}

/// # Safety
/// The query is about to be planned.
#[pgrx::pg_guard]
pub(super) unsafe extern "C-unwind" fn draws(query: *mut pg_sys::Query) -> Draws {
    // SAFETY: the caller's promise; the rewriter has put the defaults in.
    unsafe {
        if pg_sys::contain_volatile_functions_not_nextval(query.cast()) {
            Draws::Anything
        } else if pg_sys::contain_volatile_functions(query.cast()) {
            Draws::FromSequences
        } else {
            Draws::Nothing
        }
    }
}

/// A query of the script gets its snapshot after this, unless it has that of another one, as in a stable function.
///
/// # Safety
/// It has just been planned.
#[pgrx::pg_guard]
pub(super) unsafe extern "C-unwind" fn planned(plan: *const pg_sys::PlannedStmt, draws: Draws) {
    // Those of event triggers have rules of their own: see `extension_triggers`.
    if sqlrun::is_own() || trigger_calls::is_running() {
        return;
    }
    let counts = |table: &Oid| leads_to_replicated_rows(*table) && !is_bookkeeping(*table);
    // SAFETY: the caller's promise; entries that are no tables have the number 0.
    unsafe {
        let used = elements::<pg_sys::RangeTblEntry>((*plan).rtable).into_iter();
        for table in used.map(|entry| (*entry).relid).filter(counts) {
            pg_sys::LockRelationOid(table, pg_sys::ShareLock.cast_signed());
        }
        for table in written_relations(plan).filter(counts) {
            let is_all_new = CREATES.get() && catalog::is_created_now(table);
            if draws == Draws::Anything || draws == Draws::FromSequences && !is_all_new {
                warn(table);
            }
        }
    }
}

fn warn(table: Oid) {
    if !WARNED.with_borrow(|all| all.contains(&table)) {
        WARNED.with_borrow_mut(|all| all.push(table));
        report::warning(
            format!("rows of table \"{}\" may differ between nodes", sqlrun::relation_name(table)),
            "Each node runs the extension's script, which writes them with a sequence or a volatile function.",
            "Compare the nodes with mtm.compare(), and repair what differs.",
        );
    }
}
