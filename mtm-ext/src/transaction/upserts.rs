//! Writes between the row that `INSERT ... ON CONFLICT` tries and its confirmation, by a function of an index.
//!
//! PostgreSQL's decoding forgets that row at the next change, and fails at the confirmation. Every stream of this node would
//! fail there, for ever if the transaction commits. So such a write is refused before it reaches the log.
//! Changes of catalogs that no hook is told of, our streams pass over (`plugin::tried_rows`).

use crate::pg::parse::written_relations;
use crate::pg::{catalog, session, xact};
use crate::report;
use core::cell::Cell;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, NodeTag, Oid};

thread_local! {
    /// Whether such a statement may be running. It only saves the look at the locks, so an ERROR may leave it set.
    static MAY_RUN: Cell<bool> = const { Cell::new(false) };
}

/// Before a query runs; the result is for [`query_ends`].
///
/// # Safety
/// A plan whose tables are locked.
pub(super) unsafe fn query_begins(plan: *const pg_sys::PlannedStmt) -> bool {
    // SAFETY: the caller's promise; the tag says what the node is.
    unsafe {
        let writes = || written_relations(plan).any(may_be_logged);
        if MAY_RUN.get() && writes() {
            check();
        }
        let top = (*plan).planTree;
        let is_upsert = (*top).type_ == NodeTag::T_ModifyTable
            && (*top.cast::<pg_sys::ModifyTable>()).onConflictAction
                != pg_sys::OnConflictAction::ONCONFLICT_NONE;
        let before = MAY_RUN.get();
        MAY_RUN.set(before || (is_upsert || (*plan).hasModifyingCTE) && writes());
        // The server may go on with a WITH after the query's own end.
        before || (*plan).hasModifyingCTE
    }
}

/// It has run.
pub(super) fn query_ends(may_run: bool) {
    MAY_RUN.set(may_run);
}

/// The transaction has ended.
pub(super) fn forget() {
    MAY_RUN.set(false);
}

/// Before a utility statement that is not only about the session.
pub(super) fn statement_begins(kind: NodeTag) {
    use NodeTag::{T_CallStmt, T_DoStmt, T_LockStmt, T_NotifyStmt};
    // What these write, other statements do.
    if ![T_CallStmt, T_DoStmt, T_LockStmt, T_NotifyStmt].contains(&kind) {
        check();
    }
}

/// An ERROR if a row is being tried, before something is written.
pub fn check() {
    if MAY_RUN.get() && session::is_in_cluster() && xact::is_trying_a_row() {
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "a function of an index cannot write during INSERT ... ON CONFLICT",
            "PostgreSQL's logical decoding, by which other nodes get all rows, would fail at it.",
            "Write in a trigger, or insert without ON CONFLICT.",
        );
    }
}

/// Whether changes of a table, or of its children, can be in the log.
fn may_be_logged(table: Oid) -> bool {
    xact::is_logged_table(table)
        || catalog::class(table, |class| class.relhassubclass) == Some(true)
}
