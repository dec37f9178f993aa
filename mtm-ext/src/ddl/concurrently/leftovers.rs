//! What a failed REINDEX CONCURRENTLY leaves is on its own node only. It stays invalid, so that it is not compared, and can
//! be dropped.

use super::removal::remove;
use crate::ddl::permission_checks::{Right, has};
use crate::pg::{catalog, sqlrun, xact};
use crate::{report, rows};
use pgrx::pg_sys::{self, Oid};

/// Whether an index that is invalid, or was a moment ago, has the name that the server gives those.
pub(super) fn is_one(index: Oid) -> bool {
    let name = sqlrun::relation_name(index);
    let name = name.trim_end_matches(|letter: char| letter.is_ascii_digit());
    name.ends_with("_ccnew") || name.ends_with("_ccold")
}

/// After a statement that has built one anew, as a rule with all indexes of its table.
pub(super) fn keep_invalid(index: Oid) {
    // SAFETY: the first step of DROP INDEX CONCURRENTLY, under its lock; look-ups that say no of what is gone.
    unsafe {
        let table = || pg_sys::IndexGetRelation(index, true);
        if !has(index, Right::Rebuild, pg_sys::GetUserId()) {
            return;
        }
        pg_sys::LockRelationOid(table(), pg_sys::ShareUpdateExclusiveLock.cast_signed());
        if table() == pg_sys::InvalidOid {
            return;
        }
        let step = pg_sys::IndexStateFlagsAction::INDEX_DROP_CLEAR_VALID;
        sqlrun::with_any_snapshot(|| pg_sys::index_set_state_flags(index, step));
        pg_sys::CacheInvalidateRelcacheByRelid(table());
    }
    report::warning(
        format!("index {} stays invalid", String::from_utf8_lossy(&catalog::qualified_name(index))),
        "A failed REINDEX CONCURRENTLY has left it, on this node only.",
        "Drop it.",
    );
}

/// For a replay: one may need what the other nodes have dropped. Only what an error has `said`; returns whether there
/// was any.
pub(crate) fn drop_all(said: Option<&str>) -> bool {
    xact::act_as_worker();
    sqlrun::in_transaction(|| {
        let found = rows::invalid_indexes(pg_sys::InvalidOid, said, is_one);
        for index in &found {
            let name = sqlrun::relation_name(*index);
            // SAFETY: it exists; the table is locked first, as by DROP INDEX.
            unsafe {
                let table = pg_sys::IndexGetRelation(*index, false);
                pg_sys::LockRelationOid(table, pg_sys::AccessExclusiveLock.cast_signed());
                remove(*index, 0);
            }
            pgrx::log!(
                "multimaster: dropped index \"{name}\", which a failed REINDEX CONCURRENTLY has left"
            );
        }
        !found.is_empty()
    })
}
