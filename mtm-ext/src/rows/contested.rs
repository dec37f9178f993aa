//! The row that two transactions both want, for the error of the one that loses.
//!
//! Who applies a row says where it is before he may wait, which costs two stores. Its key is read only if somebody loses.

use super::{error, types};
use crate::pg::proc::{self, ProcNo};
use crate::pg::shmem::{self, Contested};
use crate::pg::{catalog, lockwait, sqlrun};
use core::sync::atomic::AtomicU64;
use core::sync::atomic::Ordering::Relaxed;
use mtm_core::Gid;
use pgrx::pg_sys;

/// The message of a lost conflict.
pub const LOST: &str = "could not serialize access due to a concurrent transaction on another node";

/// A key is cut here, so that the rest of the text has room in a refusal.
const MAX_KEY: usize = 200;

/// While this exists, others know which row this process may be waiting for.
pub(super) struct Wanted(Option<&'static [AtomicU64; 2]>);

impl Wanted {
    /// The row at this place, which that transaction has written.
    ///
    /// # Safety
    /// The table is open.
    pub(super) unsafe fn row(
        table: pg_sys::Relation,
        tid: pg_sys::ItemPointerData,
        writer: pg_sys::TransactionId,
    ) -> Self {
        // SAFETY: the caller's promise.
        let (number, is_alone) = unsafe {
            (
                (*table).rd_id,
                pg_sys::CheckRelationLockedByMe(table, pg_sys::AccessExclusiveLock as i32, false),
            )
        };
        // Who has a table for himself meets nobody in it, and may have given it files and columns that others lack.
        let wanted = Self(shmem::wanted_row(proc::my_procno()).filter(|_| !is_alone));
        wanted.move_to(tid);
        if let Some([of, _]) = wanted.0 {
            of.store(u64::from(writer.into_inner()) << 32 | u64::from(number.to_u32()), Relaxed);
        }
        wanted
    }

    /// Another row of the same table and writer.
    pub(super) fn move_to(&self, tid: pg_sys::ItemPointerData) {
        let block = u64::from(tid.ip_blkid.bi_hi) << 16 | u64::from(tid.ip_blkid.bi_lo);
        if let Some([_, row]) = self.0 {
            row.store(block << 16 | u64::from(tid.ip_posid), Relaxed);
        }
    }
}

/// The transaction that has written the row in a slot. None if it is empty, as after the search for a row without a key.
///
/// # Safety
/// The slot is a table's own kind.
pub(super) unsafe fn writer(slot: *mut pg_sys::TupleTableSlot) -> pg_sys::TransactionId {
    // SAFETY: the caller's promise: the row is not copied, and nothing but its header is read.
    unsafe {
        if u32::from((*slot).tts_flags) & pg_sys::TTS_FLAG_EMPTY != 0 {
            return pg_sys::InvalidTransactionId;
        }
        (*(*pg_sys::ExecFetchSlotHeapTuple(slot, false, core::ptr::null_mut())).t_data)
            .t_choice
            .t_heap
            .t_xmin
    }
}

impl Drop for Wanted {
    fn drop(&mut self) {
        if let Some([of, _]) = self.0 {
            of.store(0, Relaxed);
        }
    }
}

/// What the process that applies a transaction waits for.
pub fn of(worker: ProcNo) -> Option<Contested> {
    match lockwait::awaited_object(worker) {
        Some((pg_sys::RelationRelationId, one)) => return Some(Contested::Relation(one.to_u32())),
        Some((catalog::PAGES, one)) => {
            return Some(Contested::LargeObject(one.to_u32()));
        }
        _ => {}
    }
    let [of, row] = shmem::wanted_row(worker)?;
    let (of, row) = (of.load(Relaxed), row.load(Relaxed));
    let row = ((row >> 16) as u32, row as u16, (of >> 32) as u32);
    (of != 0).then_some(Contested::Row(of as u32, row))
}

/// The DETAIL of a lost conflict. It ends with the winner's node. Inside a transaction.
pub fn detail(loser: Gid, winner: Gid, application: &str, contested: Option<Contested>) -> String {
    let what =
        contested.and_then(describe).map(|what| format!("Both want {what}. ")).unwrap_or_default();
    let whose = match application {
        "" => String::new(),
        name => format!(", from application \"{name}\""),
    };
    format!(
        "{what}Transaction {loser} lost against transaction {winner}{whose} of node {}.",
        winner.origin
    )
}

/// `None` for a table that is gone.
fn describe(contested: Contested) -> Option<String> {
    let (table, row) = match contested {
        Contested::LargeObject(object) => return Some(format!("large object {object}")),
        Contested::Relation(table) => (table.into(), None),
        Contested::Row(table, row) => (table.into(), Some(row)),
    };
    let name = Some(sqlrun::relation_name(table)).filter(|name| !name.is_empty())?;
    Some(match row.and_then(|row| key(table, row)) {
        Some(key) => format!("the row {key} of table \"{name}\""),
        None => format!("table \"{name}\""),
    })
}

/// The key of a [`Contested::Row`], if its table has one and it can be read at once.
pub fn key(table: pg_sys::Oid, row: (u32, u16, u32)) -> Option<String> {
    let (block, place, written_by) = Some(row).filter(|(_, place, _)| *place != 0)?;
    // SAFETY: inside a transaction, whose end releases the lock; the table is closed as it was opened.
    unsafe {
        if !crate::pg::xact::try_lock_for_reading(table)
            || pg_sys::get_rel_relkind(table) as u8 != pg_sys::RELKIND_RELATION
        {
            return None;
        }
        let rel = pg_sys::table_open(table, pg_sys::NoLock as i32);
        let is_there =
            block < pg_sys::RelationGetNumberOfBlocksInFork(rel, pg_sys::ForkNumber::MAIN_FORKNUM);
        let mut tid = pg_sys::ItemPointerData::default();
        pgrx::itemptr::item_pointer_set_all(&mut tid, block, place);
        let key = is_there.then(|| key_at(rel, tid, written_by)).flatten();
        pg_sys::table_close(rel, pg_sys::NoLock as i32);
        key.map(|key| match key.floor_char_boundary(MAX_KEY) {
            end if end < key.len() => format!("{}...)", &key[..end]),
            _ => key,
        })
    }
}

/// # Safety
/// The table is open and has that block.
unsafe fn key_at(
    rel: pg_sys::Relation,
    mut tid: pg_sys::ItemPointerData,
    written_by: u32,
) -> Option<String> {
    // SAFETY: the caller's promise. The row may be dead, and so may be what it has out of line: that is not read.
    unsafe {
        let cache = pg_sys::SysCacheIdentifier::INDEXRELID as i32;
        let row = pg_sys::SearchSysCache1(cache, catalog::key_index(rel).into());
        let index = &*pg_sys::GETSTRUCT(row.as_mut()?).cast::<pg_sys::FormData_pg_index>();
        // Such an index has columns only.
        let columns = index.indkey.values.as_slice(index.indnkeyatts as usize);
        let places: Vec<usize> = columns.iter().map(|column| *column as usize - 1).collect();
        pg_sys::ReleaseSysCache(row);
        let (attributes, last) = (types::attributes((*rel).rd_att), *places.iter().max()?);
        let slot = pg_sys::table_slot_create(rel, core::ptr::null_mut());
        let any = &raw mut pg_sys::SnapshotAnyData;
        let is_readable = pg_sys::table_tuple_fetch_row_version(rel, &raw mut tid, any, slot)
            // Another one that is there by now may be dead, and have columns of other types.
            && writer(slot).into_inner() == written_by && {
            pg_sys::slot_getsomeattrs_int(slot, last as i32 + 1);
            places.iter().all(|at| {
                attributes[*at].attlen != -1
                    || *(*slot).tts_isnull.add(*at)
                    || !pgrx::varlena::varatt_is_1b_e((*(*slot).tts_values.add(*at)).cast_mut_ptr())
            })
        };
        let key = is_readable.then(|| error::show(slot, &places));
        pg_sys::ExecDropSingleTupleTableSlot(slot);
        key
    }
}
