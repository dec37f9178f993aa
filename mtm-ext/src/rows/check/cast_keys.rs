//! Foreign keys whose columns may reach the parent's types by a user's cast.
//!
//! To see whether an UPDATE has changed such a key, the server calls the cast, and keeps its function for the life of the
//! process. A worker would go on calling one that is no cast any more, or is gone. So their bytes are compared.

use crate::pg::{catalog, compat};
use crate::rows::types;
use pgrx::pg_sys::{self, Oid, TupleTableSlot};

/// The child's columns of a foreign key, if it is such a one.
///
/// # Safety
/// Inside a transaction; the child is open.
pub(super) unsafe fn columns(constraint: Oid) -> Option<Vec<i16>> {
    // SAFETY: the caller's promise; cache look-ups.
    unsafe {
        let key = compat::foreign_key(constraint)?;
        let base = |table, column: &i16| pg_sys::getBaseType(pg_sys::get_atttype(table, *column));
        let mut pairs = key.child_columns.iter().zip(&key.parent_columns).zip(&key.parent_child);
        let is_cast = pairs.any(|((own, parents), operator)| {
            let own = base(key.child, own);
            own != base(key.parent, parents) && (!reaches(own, *operator) || has_users_cast(own))
        });
        is_cast.then(|| key.child_columns.to_vec())
    }
}

/// Whether the key's operator can take the child's type. A key outlives its cast, and the origin's session may have kept that.
fn reaches(own: Oid, operator: Oid) -> bool {
    let (mut parents, mut wanted) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
    // SAFETY: cache look-ups inside a transaction, with pointers to our variables.
    unsafe {
        pg_sys::op_input_types(operator, &raw mut parents, &raw mut wanted);
        pg_sys::can_coerce_type(
            1,
            &raw const own,
            &raw const wanted,
            pg_sys::CoercionContext::COERCION_IMPLICIT,
        )
    }
}

/// The server's own cannot be replaced.
fn has_users_cast(from: Oid) -> bool {
    const CASTS: u32 = 2605;
    const BY_TYPES: u32 = 2661;
    // SAFETY: inside a transaction; a row of that catalog begins with its own OID, and then its source's.
    unsafe {
        catalog::scan(
            CASTS.into(),
            Some(BY_TYPES.into()),
            [(2, from)],
            core::ptr::null_mut(),
            |row| *pg_sys::GETSTRUCT(row).cast::<u32>() >= pg_sys::FirstNormalObjectId,
        )
    }
}

/// Whether the new version of a row needs a check: also if that of the old one is still to come, and will not find it.
///
/// # Safety
/// Both are stored rows of a table that has these columns.
pub(super) unsafe fn need_check(
    columns: &[i16],
    old: *mut TupleTableSlot,
    new: *mut TupleTableSlot,
) -> bool {
    // SAFETY: the caller's promise; all values are fetched first, and a stored row is not copied.
    unsafe {
        let row = pg_sys::ExecFetchSlotHeapTuple(old, false, core::ptr::null_mut());
        if pg_sys::TransactionIdIsCurrentTransactionId((*(*row).t_data).t_choice.t_heap.t_xmin) {
            return true;
        }
        pg_sys::slot_getallattrs(old);
        pg_sys::slot_getallattrs(new);
        let attributes = types::attributes((*old).tts_tupleDescriptor);
        columns.iter().map(|number| usize::from(number.unsigned_abs()) - 1).any(|at| {
            match [old, new].map(|slot| *(*slot).tts_isnull.add(at)) {
                [false, false] => !types::are_identical(
                    &attributes[at],
                    [old, new].map(|slot| *(*slot).tts_values.add(at)),
                ),
                [was_null, is_null] => was_null != is_null,
            }
        })
    }
}
