//! The search for duplicates in a unique index that has all rows, beside those who write.

use crate::pg::rights;
use core::ffi::c_void;
use core::ptr::null_mut;
use pgrx::pg_sys::{self, Oid};

struct Search {
    table: pg_sys::Relation,
    about: *mut pg_sys::IndexInfo,
}

/// The server's ERROR if two rows have one key. Functions are called as for building the index.
///
/// # Safety
/// Inside a transaction. Both are locked, and writers keep the index up to date.
pub(super) unsafe fn refuse(table: Oid, index: Oid) {
    let lock = pg_sys::NoLock.cast_signed();
    // SAFETY: the caller's promise. The server ends the scan that it is given; the rest is closed here.
    unsafe {
        let (table, index) = (pg_sys::table_open(table, lock), pg_sys::index_open(index, lock));
        // That of the transaction may be older than the last duplicate.
        let snapshot = pg_sys::RegisterSnapshot(pg_sys::GetLatestSnapshot());
        pg_sys::PushActiveSnapshot(snapshot);
        rights::as_builder(table, || {
            let about = pg_sys::BuildIndexInfo(index);
            (*about).ii_Concurrent = true;
            let scan = pg_sys::table_beginscan_strat(table, snapshot, 0, null_mut(), true, true);
            let mut search = Search { table, about };
            let search = (&raw mut search).cast();
            pg_sys::table_index_build_scan(
                table,
                index,
                about,
                true,
                false,
                Some(check),
                search,
                scan,
            );
        });
        pg_sys::PopActiveSnapshot();
        pg_sys::UnregisterSnapshot(snapshot);
        pg_sys::index_close(index, lock);
        pg_sys::table_close(table, lock);
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn check(
    index: pg_sys::Relation,
    row: pg_sys::ItemPointer,
    values: *mut pg_sys::Datum,
    nulls: *mut bool,
    _is_alive: bool,
    search: *mut c_void,
) {
    let how = pg_sys::IndexUniqueCheck::UNIQUE_CHECK_EXISTING;
    // SAFETY: the server names a row as its entry does, and hands on the state of `refuse`. Asked in this way, as for a
    // deferred constraint, an index inserts nothing.
    unsafe {
        let Search { table, about } = *search.cast();
        pg_sys::index_insert(index, values, nulls, row, table, how, false, about);
    }
}
