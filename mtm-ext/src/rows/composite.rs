//! Columns of composite types, for values that are written while the log is decoded.
//!
//! The server's output function locks the relation of such a type to look them up. A transaction that has
//! created or altered the type holds that lock until it is committed, and that waits for the other nodes,
//! which wait for this value. So they are put into the type cache first, without a lock, as decoding reads
//! tables.

use super::invalidation::Stamp;
use super::{nested_types, types};
use pgrx::pg_sys::{self, Oid};
use std::sync::atomic::{AtomicU64, Ordering};

/// Lets the type cache know the columns of every composite type within values of this type.
///
/// # Safety
/// Inside a transaction, with a snapshot for catalogs.
pub(super) unsafe fn know(of: Oid) {
    if of == pg_sys::InvalidOid || types::is_built_in(of) {
        return;
    }
    let mut composites = Vec::new();
    // SAFETY: catalog look-ups. Entries of the type cache live as long as the process.
    unsafe {
        nested_types::within(of, |one| {
            if types::is_built_in(one) {
                return Vec::new();
            }
            let entry = pg_sys::lookup_type_cache(one, 0);
            composites.push(entry);
            columns(entry)
        });
        // Looking up one type may make the cache forget the columns of another one.
        composites.into_iter().rev().for_each(|entry| drop(columns(entry)));
    }
}

/// The types of a composite type's columns, without a lock.
///
/// # Safety
/// As [`know`]; the type exists.
pub(super) unsafe fn fields(of: Oid) -> Vec<Oid> {
    // SAFETY: the caller's promise.
    unsafe { columns(pg_sys::lookup_type_cache(of, 0)) }
}

/// The same for something that holds only as long as they do.
///
/// # Safety
/// As [`fields`].
pub(super) unsafe fn noted_fields(of: Oid, stamp: &mut Stamp) -> Vec<Oid> {
    // SAFETY: the caller's promise.
    unsafe {
        stamp.depends_on(pg_sys::get_typ_typrelid(of));
        fields(of)
    }
}

/// The types of a composite type's columns, which the cache knows from now on.
unsafe fn columns(entry: *mut pg_sys::TypeCacheEntry) -> Vec<Oid> {
    /// Far from the numbers that the server gives to what it looks up itself.
    static NUMBER: AtomicU64 = AtomicU64::new(1 << 63);
    // SAFETY: an entry of a composite type. A descriptor of the relation cache counts who refers to it,
    // and the type cache lets go of it when the relation changes: the server does the same under its lock.
    unsafe {
        if (*entry).tupDesc.is_null() {
            let relation = pg_sys::RelationIdGetRelation((*entry).typrelid);
            if relation.is_null() {
                return Vec::new();
            }
            let descriptor = (*relation).rd_att;
            (*descriptor).tdrefcount += 1;
            (*entry).tupDesc = descriptor;
            (*entry).tupDesc_identifier = NUMBER.fetch_add(1, Ordering::Relaxed);
            pg_sys::RelationClose(relation);
        }
        let all = types::attributes((*entry).tupDesc);
        all.iter().filter(|column| !column.attisdropped).map(|column| column.atttypid).collect()
    }
}
