//! Removing an index on this node, without a statement.

use pgrx::pg_sys;

pub(super) const fn address(relation: pg_sys::Oid) -> pg_sys::ObjectAddress {
    pg_sys::ObjectAddress {
        classId: pg_sys::RelationRelationId,
        objectId: relation,
        objectSubId: 0,
    }
}

/// Deletes a relation on which nothing depends.
///
/// # Safety
/// Inside a transaction. The relation exists and is open nowhere in this process.
pub(super) unsafe fn remove(relation: pg_sys::Oid, flags: u32) {
    let object = address(relation);
    let flags = (pg_sys::PERFORM_DELETION_INTERNAL | flags) as i32;
    // SAFETY: the relation exists and is open nowhere in this process.
    unsafe {
        pg_sys::performDeletion(&raw const object, pg_sys::DropBehavior::DROP_RESTRICT, flags);
    }
}
