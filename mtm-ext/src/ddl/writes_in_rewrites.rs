//! Rows that a function or an event trigger writes into a table while a statement rewrites it.
//!
//! The server copies such a row along, or loses it with the old file. Peers get every rewritten row and every written one,
//! and would have it twice, or alone. So it is refused. A write is known by the lock that it takes, whatever makes it.

use super::{statement_stack, table_rewrite};
use crate::pg::{sqlrun, xact};
use crate::report;
use crate::transaction::writes_past_cluster::has_replicated_rows;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::Oid;

/// How often the transaction has opened each table to write.
#[derive(Debug)]
pub(super) struct Writes(Vec<(Oid, i64)>);

impl Writes {
    /// Until now.
    pub(super) fn so_far() -> Self {
        let tables = xact::row_locked_relations().into_iter();
        Self(tables.map(|table| (table, xact::times_row_locked(table))).collect())
    }

    /// Of one table.
    pub(super) fn of(&self, table: Oid) -> i64 {
        self.0.iter().find(|(one, _)| *one == table).map_or(0, |(_, times)| *times)
    }
}

/// A relation is dropped. If it was the new home of a table, that one's rewrite is over.
pub(super) fn check(dropped: Oid) {
    if !statement_stack::sends_rewritten_rows() {
        return;
    }
    let table = table_rewrite::rewritten_into(dropped).filter(|table| has_replicated_rows(*table));
    if let Some(table) = table
        && xact::times_row_locked(table) > statement_stack::writes_before(table)
    {
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            format!(
                "cannot change rows of table \"{}\" while it is rewritten",
                sqlrun::relation_name(table)
            ),
            "A function or an event trigger of this statement writes to it.",
            "Do it in a statement of its own, before or after the schema change.",
        );
    }
}
