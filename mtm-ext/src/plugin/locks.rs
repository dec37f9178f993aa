//! The output plugin for row locks, which sessions write into the log as messages: see
//! [`crate::locks::for_update`].

use super::state::Plugin;
use crate::rows::{Encoded, Unshippable};
use mtm_logrep::ddl::Rows;
use mtm_logrep::lock::RowLock;
use pgrx::pg_sys;

/// Appends a row lock, if rows travel at this point of the transaction.
///
/// # Safety
/// Within the callback of a transactional message, with its content.
pub(super) unsafe fn take(
    plugin: &mut Plugin,
    rows: Rows,
    content: &[u8],
) -> Result<Encoded, Unshippable> {
    let lock = match RowLock::decode(content) {
        Ok(lock) => lock,
        Err(error) => pgrx::error!("malformed row lock in the WAL: {error}"),
    };
    if rows == Rows::None {
        return Ok(Encoded::Skipped);
    }
    // SAFETY: the caller's promise: the catalog is as it was when the message was written. The copy
    // is aligned as the server wants it, and freed with the callback's memory at the latest.
    unsafe {
        let relation = pg_sys::RelationIdGetRelation(pg_sys::Oid::from(lock.table));
        if relation.is_null() {
            return Ok(Encoded::Skipped);
        }
        let data = pg_sys::palloc(lock.row.len()).cast::<u8>();
        data.copy_from_nonoverlapping(lock.row.as_ptr(), lock.row.len());
        let mut tuple = pg_sys::HeapTupleData {
            t_len: lock.row.len() as u32,
            t_self: pg_sys::ItemPointerData::default(),
            t_tableOid: (*relation).rd_id,
            t_data: data.cast(),
        };
        let out = &mut plugin.buffer;
        let encoded = plugin.encoder.encode_lock(relation, &raw mut tuple, lock.strength, out);
        pg_sys::pfree(data.cast());
        pg_sys::RelationClose(relation);
        encoded
    }
}
