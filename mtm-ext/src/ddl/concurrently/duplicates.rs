//! The search for duplicates in a unique index that has all rows, beside those who write.

use crate::pg::parse::bytes;
use crate::pg::{compat, encoding, lockwait, memory, rights, sqlrun, xact};
use crate::report;
use core::ffi::c_void;
use core::ptr::null_mut;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Datum, InvalidTransactionId, Oid, ScanKeyData};

struct Search {
    table: pg_sys::Relation,
    index: pg_sys::Relation,
    about: *mut pg_sys::IndexInfo,
}

/// An ERROR if two rows have one key. Functions are called as for building the index.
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
            pg_sys::BuildSpeculativeIndexInfo(index, about);
            let scan = pg_sys::table_beginscan_strat(table, snapshot, 0, null_mut(), true, true);
            let mut search = Search { table, index, about };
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
    _row: pg_sys::ItemPointer,
    values: *mut Datum,
    nulls: *mut bool,
    _is_alive: bool,
    search: *mut c_void,
) {
    // SAFETY: the server gives a value for each column, has no page locked, and hands on the state of `refuse`. It describes
    // a key only for who may read it.
    unsafe {
        let search = &*search.cast::<Search>();
        let look =
            || search.keys(values, nulls).is_some_and(|mut keys| search.is_duplicated(&mut keys));
        if !memory::in_scratch(look) {
            return;
        }
        let key = pg_sys::BuildIndexValueDescription(index, values, nulls);
        let detail = match key.is_null() {
            true => String::new(),
            false => format!("Key {} is duplicated.", String::from_utf8_lossy(&bytes(key))),
        };
        report::error(
            PgSqlErrorCode::ERRCODE_UNIQUE_VIOLATION,
            format!(
                "could not create unique index \"{}\"",
                encoding::readable(sqlrun::relation_name((*index).rd_id))
            ),
            &encoding::readable(detail),
            "",
        );
    }
}

impl Search {
    /// What finds the entries with these values; `None` if there may be any number of them.
    ///
    /// # Safety
    /// There is a value for each column of the index.
    unsafe fn keys(&self, values: *const Datum, nulls: *const bool) -> Option<Vec<ScanKeyData>> {
        // SAFETY: the caller's promise; `refuse` has had the server look up the equality of each column of the key.
        unsafe {
            let about = &*self.about;
            let key = |at: usize| {
                let flags = match *nulls.add(at) {
                    false => 0,
                    true if about.ii_NullsNotDistinct => pg_sys::SK_ISNULL | pg_sys::SK_SEARCHNULL,
                    true => return None,
                };
                let mut key = ScanKeyData::default();
                pg_sys::ScanKeyEntryInitialize(
                    &raw mut key,
                    flags.cast_signed(),
                    at as i16 + 1,
                    *about.ii_UniqueStrats.add(at),
                    Oid::INVALID,
                    *(*self.index).rd_indcollation.add(at),
                    *about.ii_UniqueProcs.add(at),
                    *values.add(at),
                );
                Some(key)
            };
            (0..about.ii_NumIndexKeyAttrs as usize).map(key).collect()
        }
    }

    /// Whether two rows have a key when those who are writing it have ended. Later writers are checked by the index.
    ///
    /// A dirty scan only says whom to wait for: a row that is updated meanwhile it may see twice, or not at all.
    ///
    /// # Safety
    /// These are [`Self::keys`], and no page is locked.
    unsafe fn is_duplicated(&self, keys: &mut [ScanKeyData]) -> bool {
        let (mut dirty, mut versions) = (xact::dirty_snapshot(), Vec::new());
        let dirty = &raw mut dirty;
        // SAFETY: the caller's promise. The scan writes into this snapshot who is inserting and deleting what it finds.
        unsafe { self.scan(keys, dirty, || versions.push([(*dirty).xmin, (*dirty).xmax])) };
        // Ordinary updates must not hold up the search at row after row.
        let is_one_row = match versions[..] {
            [] | [_] => true,
            [one, other] => one != other && one == [other[1], other[0]],
            _ => false,
        };
        if !is_one_row {
            let writers = versions.into_iter().flatten().filter(|one| *one != InvalidTransactionId);
            writers.for_each(lockwait::wait_for_transaction);
        }
        let mut rows = 0;
        // SAFETY: the caller's promise; the snapshot is registered while it is used.
        unsafe {
            let now = pg_sys::RegisterSnapshot(pg_sys::GetLatestSnapshot());
            self.scan(keys, now, || rows += 1);
            pg_sys::UnregisterSnapshot(now);
        }
        rows > 1
    }

    /// Calls `found` for each version with this key that the snapshot sees.
    ///
    /// # Safety
    /// As [`Self::is_duplicated`].
    unsafe fn scan(
        &self,
        keys: &mut [ScanKeyData],
        snapshot: pg_sys::Snapshot,
        mut found: impl FnMut(),
    ) {
        // SAFETY: the caller's promise; the scan and the slot end here. What a B-tree finds needs no second look.
        unsafe {
            let slot = pg_sys::table_slot_create(self.table, null_mut());
            let scan = compat::begin_index_scan(self.table, self.index, snapshot, keys.len());
            pg_sys::index_rescan(scan, keys.as_mut_ptr(), keys.len() as i32, null_mut(), 0);
            while pg_sys::index_getnext_slot(
                scan,
                pg_sys::ScanDirection::ForwardScanDirection,
                slot,
            ) {
                found();
            }
            pg_sys::index_endscan(scan);
            pg_sys::ExecDropSingleTupleTableSlot(slot);
        }
    }
}
