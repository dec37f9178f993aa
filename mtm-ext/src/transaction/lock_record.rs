//! A row lock in the log, with what identifies the row (specs/adr/0304). The server's own record names a place on a page.

use super::wal_records::LogRecord;
use crate::pg::sys;
use core::ffi::c_int;
use mtm_logrep::lock::RowLock;
use mtm_logrep::row::Strength;
use pgrx::pg_sys;

/// Writes down that the running transaction has locked a row.
///
/// # Safety
/// The slot holds a row of the open relation.
pub unsafe fn write(
    strength: Strength,
    relation: pg_sys::Relation,
    slot: *mut pg_sys::TupleTableSlot,
) {
    use pg_sys::IndexAttrBitmapKind::INDEX_ATTR_BITMAP_IDENTITY_KEY as IDENTITY;
    // SAFETY: the caller's promise; the slot's arrays have as many elements as the table columns.
    unsafe {
        pg_sys::slot_getallattrs(slot);
        let key = pg_sys::RelationGetIndexAttrBitmap(relation, IDENTITY);
        // The slot keeps its own. The table's may be replaced whenever a lock is taken.
        let desc = (*slot).tts_tupleDescriptor;
        let n = (*desc).natts as usize;
        let mut nulls = core::slice::from_raw_parts((*slot).tts_isnull, n).to_vec();
        if !key.is_null() {
            for (i, null) in nulls.iter_mut().enumerate() {
                let member = i as c_int + 1 - pg_sys::FirstLowInvalidHeapAttributeNumber;
                *null |= !pg_sys::bms_is_member(member, key);
            }
            pg_sys::bms_free(key);
        }
        let mut row = pg_sys::heap_form_tuple(desc, (*slot).tts_values, nulls.as_mut_ptr());
        if u32::from((*(*row).t_data).t_infomask) & pg_sys::HEAP_HASEXTERNAL != 0 {
            let flat = sys::toast_flatten_tuple(row, desc);
            pg_sys::heap_freetuple(core::mem::replace(&mut row, flat));
        }
        let bytes = core::slice::from_raw_parts((*row).t_data.cast::<u8>(), (*row).t_len as usize);
        let table = (*relation).rd_id.to_u32();
        LogRecord::Lock(RowLock { strength, table, row: bytes }).write();
        pg_sys::heap_freetuple(row);
    }
}
