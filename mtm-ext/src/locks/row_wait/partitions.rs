//! A look at the partitions of a table, and at their indexes, before a statement has come to them.

use crate::pg::parse::oids;
use crate::pg::sys;
use core::ffi::c_int;
use pgrx::pg_sys::{self, Oid};

/// Those of a table that has more are not looked at.
const MOST_PARTITIONS: usize = 128;
pub(super) const LOCK: c_int = pg_sys::AccessShareLock as c_int;

/// Looks at a table or an index, unless it is gone or locked: the statement may never come to it.
///
/// # Safety
/// Within a transaction.
pub(super) unsafe fn with_relation(relid: Oid, body: impl FnOnce(pg_sys::Relation)) {
    // SAFETY: the caller's promise; it is open while it is locked.
    unsafe {
        if relid == pg_sys::InvalidOid || !pg_sys::ConditionalLockRelationOid(relid, LOCK) {
            return;
        }
        let relation = pg_sys::try_relation_open(relid, LOCK);
        if !relation.is_null() {
            body(relation);
            pg_sys::relation_close(relation, LOCK);
        }
        pg_sys::UnlockRelationOid(relid, LOCK);
    }
}

/// Where the rows for a table may be stored.
///
/// # Safety
/// It is open.
pub(super) unsafe fn tables_of(named: pg_sys::Relation) -> Vec<Oid> {
    // SAFETY: the caller's promise.
    unsafe {
        if (*(*named).rd_rel).relkind as u8 != pg_sys::RELKIND_PARTITIONED_TABLE {
            return vec![(*named).rd_id];
        }
        let no_lock = pg_sys::NoLock as c_int;
        let all = oids(sys::find_all_inheritors((*named).rd_id, no_lock, core::ptr::null_mut()));
        if all.len() > 1 + MOST_PARTITIONS { Vec::new() } else { all }
    }
}
