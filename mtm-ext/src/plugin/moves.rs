//! Rows that an UPDATE moves to another partition.
//!
//! The log has a DELETE and an INSERT for them. The record of the DELETE says that the row has moved, so that who
//! has waited for it gets an error, but PostgreSQL's decoding drops that. So it is noted in the header of the old
//! row, which comes with the change, also from disk.

use crate::pg::compat::server;
use crate::rows::MOVED;
use pgrx::pg_sys;

/// Before a record of `RM_HEAP_ID` is decoded.
///
/// # Safety
/// The reader has just read such a record.
pub(super) unsafe fn note(reader: *mut pg_sys::XLogReaderState) {
    // SAFETY: the record is this process' copy. That of a DELETE has its flags at this place, and the header of the
    // old row behind them if it is long enough.
    unsafe {
        let record = &*(*reader).record;
        let data = record.main_data.cast::<u8>();
        if record.header.xl_info & server::HEAP_OPERATION == server::HEAP_DELETE
            && record.main_data_len as usize >= server::DELETED_INFOMASK + size_of::<u16>()
            && *data.add(server::DELETE_FLAGS) & server::DELETE_IS_MOVE != 0
        {
            let infomask = data.add(server::DELETED_INFOMASK).cast::<[u8; 2]>();
            *infomask = (u16::from_ne_bytes(*infomask) | MOVED).to_ne_bytes();
        }
    }
}
