//! Functions that use temporary tables during a schema change.
//!
//! A peer that calls them, too, misses the table, and takes that for a concurrent change. Only the origin knows that no
//! retry helps; and only the peer whether it has to call them. So it is the peer's refusal that is put right.

use crate::pg::parse::oids;
use crate::pg::sqlrun;
use crate::report;
use crate::transaction::statement_hooks;
use pgrx::{PgSqlErrorCode, pg_sys};
use std::cell::RefCell;
use std::collections::BTreeSet;

/// What a peer says when a statement does not find what its origin has found.
pub(super) const CHANGED_MEANWHILE: &str =
    "could not serialize access due to concurrent schema changes on two nodes";

thread_local! {
    /// Transactions with the names of such tables, which may be gone by their COMMIT.
    static USED: RefCell<BTreeSet<(u32, String)>> = const { RefCell::new(BTreeSet::new()) };
}

/// A query begins within a schema change.
///
/// # Safety
/// It has been started.
#[pgrx::pg_guard]
pub(crate) unsafe extern "C-unwind" fn note(desc: *const pg_sys::QueryDesc) {
    // SAFETY: the caller's promise: it has a plan, whose relations are locked.
    let tables = unsafe {
        // No peer runs the query of a CREATE TABLE AS.
        if (*desc).dest.as_ref().is_some_and(|to| to.mydest == pg_sys::CommandDest::DestIntoRel) {
            return;
        }
        let all = oids((*(*desc).plannedstmt).relationOids).into_iter();
        all.filter(|table| pg_sys::isTempNamespace(pg_sys::get_rel_namespace(*table)))
    };
    for name in tables.map(sqlrun::relation_name) {
        let now = statement_hooks::transaction();
        USED.with_borrow_mut(|used| {
            used.retain(|(transaction, _)| *transaction == now);
            used.insert((now, name));
        });
    }
}

/// An ERROR in the place of a peer's refusal, if that is about such a table.
pub(crate) fn explain_refusal(message: &str, detail: &str) {
    if message != CHANGED_MEANWHILE {
        return;
    }
    let now = statement_hooks::transaction();
    // The peer may speak another language.
    let quoted = detail.split(['"', '»', '«']).skip(1).step_by(2).map(str::trim);
    let mut names = quoted.map(|name| name.strip_prefix("pg_temp.").unwrap_or(name));
    if let Some(name) =
        names.find(|name| USED.with_borrow(|used| used.contains(&(now, (*name).to_owned()))))
    {
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            format!(
                "cannot replicate a schema change whose function needs temporary table \"{name}\""
            ),
            "Other nodes call the function, too, and do not have the table.",
            "Use a permanent table, and drop it afterwards. A new column can also be filled by UPDATE.",
        );
    }
}
