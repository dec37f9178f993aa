//! The types within the values of a type.
//!
//! Users can nest them deeper than a stack is, and in a way in which one is reached on more paths than can be walked.

use super::types;
use pgrx::pg_sys::{self, Oid};
use std::collections::HashSet;

/// This type and all within it, each once, and after one that has it. `columns` has the types of a composite's.
///
/// # Safety
/// Inside a transaction, or with a snapshot for catalogs.
pub(super) unsafe fn within(of: Oid, mut columns: impl FnMut(Oid) -> Vec<Oid>) -> Vec<Oid> {
    let (mut all, mut seen, mut next) = (vec![of], HashSet::new(), 0);
    while let Some(&one) = all.get(next) {
        next += 1;
        // SAFETY: the caller's promise.
        all.extend(unsafe { parts(one, &mut columns) }.into_iter().filter(|one| seen.insert(*one)));
    }
    all
}

/// The types that a value of this one is made of, without those within them.
///
/// # Safety
/// As [`within`].
pub(super) unsafe fn parts(of: Oid, columns: impl FnOnce(Oid) -> Vec<Oid>) -> Vec<Oid> {
    // SAFETY: cache look-ups, which give 0 for a type of another kind, or none.
    let part = unsafe {
        match pg_sys::get_typtype(of) as u8 {
            pg_sys::TYPTYPE_COMPOSITE => return columns(of),
            pg_sys::TYPTYPE_DOMAIN => pg_sys::getBaseType(of),
            pg_sys::TYPTYPE_RANGE => pg_sys::get_range_subtype(of),
            pg_sys::TYPTYPE_MULTIRANGE => pg_sys::get_multirange_range(of),
            _ => pg_sys::get_element_type(of),
        }
    };
    Vec::from_iter((part != pg_sys::InvalidOid).then_some(part))
}

/// The types of a composite type's columns, under the lock that the server takes for that.
///
/// # Safety
/// Inside a transaction; the type exists.
pub(super) unsafe fn columns(of: Oid) -> Vec<Oid> {
    // SAFETY: the caller's promise; the descriptor is a copy of ours.
    unsafe {
        let desc = pg_sys::lookup_rowtype_tupdesc_copy(of, -1);
        let all = types::attributes(desc).iter().filter(|column| !column.attisdropped);
        let all = all.map(|column| column.atttypid).collect();
        pg_sys::FreeTupleDesc(desc);
        all
    }
}
