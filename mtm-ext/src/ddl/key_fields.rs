//! Fields of types within keys. The server lets one be dropped and builds no index anew: keys may be equal then, and other
//! nodes would change another row than the origin has.

use super::effects::Effects;
use super::lock_holders::with_columns_of;
use crate::pg::catalog;
use crate::transaction::writes_past_cluster::has_replicated_rows;
use crate::{report, rows};
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Oid};

/// On the origin, after a statement: an ERROR if it has dropped one.
pub(super) fn refuse_dropped(effects: &Effects) {
    // SAFETY: a cache look-up, which gives 0 for what is gone.
    let types = effects.with_dropped_columns().map(|one| unsafe { pg_sys::get_rel_type_id(one) });
    for of in types.filter(|of| *of != pg_sys::InvalidOid) {
        let mut tables = with_columns_of(of).into_iter();
        if let Some(table) =
            tables.find(|table| has_replicated_rows(*table) && has_keys_with(*table, of))
        {
            let name = catalog::qualified_name(table);
            report::error(
                PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
                format!(
                    "cannot drop a field of a type within the key of table {}",
                    String::from_utf8_lossy(&name)
                ),
                "Other nodes find its rows by that key.",
                "Drop the key first, and add it again afterwards.",
            );
        }
    }
}

/// Whether a table may have rows with values of this type in their keys.
fn has_keys_with(table: Oid, of: Oid) -> bool {
    let lock = pg_sys::AccessShareLock.cast_signed();
    // SAFETY: inside a transaction; what is opened here is read while it is open.
    unsafe {
        let rel = pg_sys::try_relation_open(table, lock);
        if rel.is_null() {
            return false;
        }
        let has_type =
            |column| rows::types_within(pg_sys::get_atttype(table, column)).contains(&of);
        let has = (*(*rel).rd_rel).relkind as u8 == pg_sys::RELKIND_RELATION
            && pg_sys::RelationGetNumberOfBlocksInFork(rel, pg_sys::ForkNumber::MAIN_FORKNUM) > 0
            && catalog::key_columns(rel).is_some_and(|key| key.into_iter().any(has_type));
        pg_sys::relation_close(rel, lock);
        has
    }
}
