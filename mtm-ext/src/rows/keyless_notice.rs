//! The notice that a table has no primary key when that matters: when a session changes its rows for the first
//! time, not when the table is made, which often gets its key a moment later.

use super::own_tables::OWN_TABLES;
use crate::pg::{catalog, compat, sqlrun, xact};
use crate::{ddl, guc};
use std::cell::RefCell;
use std::collections::HashSet;

use pgrx::pg_sys;

use crate::report;

/// So many tables are remembered; then the session begins anew. Most are dropped by then, and to ask the
/// catalog which ones would leave more in its caches than is freed here.
const MOST_SEEN: usize = 16_384;

thread_local! {
    /// Permanent tables that this session has been told about, or that have a key.
    static SEEN: RefCell<HashSet<u32>> = RefCell::new(HashSet::new());
}

/// Looks at the tables whose rows a query changes.
///
/// # Safety
/// They are locked.
pub(super) unsafe fn look(plan: *const pg_sys::PlannedStmt) {
    if !guc::WARN_MISSING_PRIMARY_KEY.get() || !ddl::replicates() {
        return;
    }
    let stays = guc::IGNORE_TABLES_WITHOUT_PK.get();
    // Rows that stay here do so from their INSERT on.
    let matters =
        pg_sys::ACL_UPDATE | pg_sys::ACL_DELETE | if stays { pg_sys::ACL_INSERT } else { 0 };
    // SAFETY: a plan; partitions and children ask for no rights of their own.
    for table in unsafe { compat::tables_used_for(plan, matters) } {
        if SEEN.with_borrow(|seen| seen.contains(&table.to_u32())) || !xact::is_logged_table(table)
        {
            continue;
        }
        SEEN.with_borrow_mut(|seen| {
            if seen.len() >= MOST_SEEN {
                seen.clear();
            }
            seen.insert(table.to_u32());
        });
        // SAFETY: the query holds a lock on the table.
        if unsafe { lacks_key(table) } && !is_own(table) {
            warn(table, stays);
        }
    }
}

fn is_own(table: pg_sys::Oid) -> bool {
    OWN_TABLES.iter().any(|name| catalog::own_table(name) == Some(table))
}

/// Whether nothing but the whole row tells which one is meant.
///
/// # Safety
/// The table is locked.
unsafe fn lacks_key(table: pg_sys::Oid) -> bool {
    // SAFETY: the caller's promise.
    unsafe {
        let rel = pg_sys::RelationIdGetRelation(table);
        if rel.is_null() {
            return false;
        }
        let lacks = table.to_u32() >= pg_sys::FirstNormalObjectId
            && pg_sys::RelationGetReplicaIndex(rel) == pg_sys::InvalidOid
            && compat::primary_key_index(rel) == pg_sys::InvalidOid;
        pg_sys::RelationClose(rel);
        lacks
    }
}

fn warn(table: pg_sys::Oid, stays: bool) {
    let (detail, hint) = match stays {
        true => (
            "Its rows stay on the node where they are written, as \
             \"multimaster.ignore_tables_without_pk\" says.",
            "Add a primary key to replicate it.",
        ),
        false => (
            "Its whole rows identify changes on other nodes, which is slow.",
            "Add a primary key, or set \"multimaster.warn_missing_primary_key\" to off.",
        ),
    };
    let name = sqlrun::relation_name(table);
    report::warning(format!("table \"{name}\" has no primary key"), detail, hint);
}
