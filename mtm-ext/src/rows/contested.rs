//! The row that two transactions both want, for the error of the one that loses.
//!
//! Who applies a row says where it is before he may wait, which costs a few stores. Its key is read only if somebody loses.

use super::{error, types};
use crate::pg::proc::{self, ProcNo};
use crate::pg::shmem::{self, Contested};
use crate::pg::{catalog, lockwait, row_lockers, sqlrun};
use core::sync::atomic::AtomicU64;
use core::sync::atomic::Ordering::Relaxed;
use mtm_core::Gid;
use pgrx::pg_sys;

/// The message of a lost conflict.
pub const LOST: &str = "could not serialize access due to a concurrent transaction on another node";

/// A key is cut here, so that the rest of the text has room in a refusal.
const MAX_KEY: usize = 200;

/// With more names of columns there may be no room for values.
const MOST_COLUMNS: usize = 4;

/// While this exists, others know which row this process may be waiting for.
pub(super) struct Wanted(Option<&'static [AtomicU64; 3]>);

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
        wanted.begin(number, tid, writer)
    }

    /// Some row of a table, which a query looks for.
    pub(super) fn in_table(table: pg_sys::Oid) -> Self {
        let nowhere = pg_sys::ItemPointerData::default();
        Self(shmem::wanted_row(proc::my_procno())).begin(
            table,
            nowhere,
            pg_sys::InvalidTransactionId,
        )
    }

    fn begin(
        self,
        table: pg_sys::Oid,
        tid: pg_sys::ItemPointerData,
        writer: pg_sys::TransactionId,
    ) -> Self {
        self.move_to(tid);
        self.enter(pg_sys::InvalidOid);
        if let Some([of, ..]) = self.0 {
            of.store(u64::from(writer.into_inner()) << 32 | u64::from(table.to_u32()), Relaxed);
        }
        self
    }

    /// The row is new, and its values are about to be looked for in this index.
    pub(super) fn enter(&self, index: pg_sys::Oid) {
        if let Some([.., entered]) = self.0 {
            entered.store(index.to_u32().into(), Relaxed);
        }
    }

    /// Another row of the same table and writer.
    pub(super) fn move_to(&self, tid: pg_sys::ItemPointerData) {
        let block = u64::from(tid.ip_blkid.bi_hi) << 16 | u64::from(tid.ip_blkid.bi_lo);
        if let Some([_, row, _]) = self.0 {
            row.store(block << 16 | u64::from(tid.ip_posid), Relaxed);
        }
    }
}

/// The transaction that has written the row at this place. None if that is gone.
///
/// # Safety
/// The slot is one of the open table. It has that row, or is empty as after the search for one without a key.
pub(super) unsafe fn writer_at(
    table: pg_sys::Relation,
    tid: pg_sys::ItemPointerData,
    slot: *mut pg_sys::TupleTableSlot,
) -> pg_sys::TransactionId {
    // SAFETY: the caller's promise.
    unsafe {
        if u32::from((*slot).tts_flags) & pg_sys::TTS_FLAG_EMPTY == 0 {
            return writer(slot);
        }
        let header = row_lockers::header(table, tid, slot);
        header.map_or(pg_sys::InvalidTransactionId, |header| header.t_choice.t_heap.t_xmin)
    }
}

/// The same of the row in a slot.
///
/// # Safety
/// The slot is a table's own kind, and has one.
unsafe fn writer(slot: *mut pg_sys::TupleTableSlot) -> pg_sys::TransactionId {
    // SAFETY: the caller's promise: the row is not copied, and nothing but its header is read.
    unsafe {
        (*(*pg_sys::ExecFetchSlotHeapTuple(slot, false, core::ptr::null_mut())).t_data)
            .t_choice
            .t_heap
            .t_xmin
    }
}

impl Drop for Wanted {
    fn drop(&mut self) {
        if let Some([of, ..]) = self.0 {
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
    let [of, row, index] = shmem::wanted_row(worker)?.each_ref().map(|word| word.load(Relaxed));
    let row = ((row >> 16) as u32, row as u16, (of >> 32) as u32);
    (of != 0).then_some(match index {
        0 => Contested::Row(of as u32, row),
        _ => Contested::Entry(of as u32, row, index as u32),
    })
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
    let (table, row, index) = match contested {
        Contested::LargeObject(object) => return Some(format!("large object {object}")),
        Contested::Relation(table) => (table.into(), None, None),
        Contested::Row(table, row) => (table.into(), Some(row), None),
        Contested::Entry(table, row, index) => (table.into(), Some(row), Some(index.into())),
    };
    let name = Some(sqlrun::relation_name(table)).filter(|name| !name.is_empty())?;
    let index = index.and_then(Index::look_up).filter(|index| index.table == table);
    let what = match (row, index) {
        (None, _) => None,
        (Some(row), None) => key(table, row).map(|key| format!("the row {key} of ")),
        (Some(row), Some(Index { is_primary: true, columns, .. })) => {
            values(table, row, |_| columns).map(|key| format!("the row {key} of "))
        }
        (Some(row), Some(Index { name, columns, .. })) => {
            let values = values(table, row, |_| columns).unwrap_or_else(|| "a value".to_owned());
            Some(format!("{values} in index \"{name}\" of "))
        }
    };
    Some(format!("{}table \"{name}\"", what.unwrap_or_default()))
}

/// What the catalog says of one.
struct Index {
    name: String,
    table: pg_sys::Oid,
    is_primary: bool,
    /// The numbers of those of its key; 0 for an expression.
    columns: Vec<i16>,
}

impl Index {
    /// Without a lock, for which nobody shall wait here. `None` if it is gone.
    fn look_up(index: pg_sys::Oid) -> Option<Self> {
        let name = sqlrun::relation_name(index);
        // SAFETY: inside a transaction; the cache's row has a number for each column, and is copied before it is released.
        unsafe {
            let cache = pg_sys::SysCacheIdentifier::INDEXRELID as i32;
            let row = pg_sys::SearchSysCache1(cache, index.into());
            let form = &*pg_sys::GETSTRUCT(row.as_mut()?).cast::<pg_sys::FormData_pg_index>();
            let columns = catalog::key_numbers(form).to_vec();
            let index = Self { name, table: form.indrelid, is_primary: form.indisprimary, columns };
            pg_sys::ReleaseSysCache(row);
            Some(index)
        }
    }
}

/// The numbers of the columns by which errors name a table's rows: those of its key, or else the first of the server's own types,
/// which can always be written.
///
/// # Safety
/// The table is open and locked.
pub unsafe fn naming_columns(rel: pg_sys::Relation) -> Vec<i16> {
    // SAFETY: the caller's promise.
    let (key, all) = unsafe { (catalog::key_index(rel), types::attributes((*rel).rd_att)) };
    Index::look_up(key).map(|index| index.columns).unwrap_or_else(|| {
        // A dropped column has no type.
        let is_shown = |one: &&pg_sys::FormData_pg_attribute| {
            !one.attisdropped && one.attgenerated == 0 && types::is_built_in(one.atttypid)
        };
        all.iter().filter(is_shown).take(MOST_COLUMNS).map(|one| one.attnum).collect()
    })
}

/// The key of a [`Contested::Row`], if it can be read at once.
pub fn key(table: pg_sys::Oid, row: (u32, u16, u32)) -> Option<String> {
    // SAFETY: it is called with the table open and locked.
    values(table, row, |rel| unsafe { naming_columns(rel) })
}

/// The same of any columns. Expressions are not computed: they are their users' code.
fn values(
    table: pg_sys::Oid,
    row: (u32, u16, u32),
    columns: impl FnOnce(pg_sys::Relation) -> Vec<i16>,
) -> Option<String> {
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
        let key = is_there.then(|| values_at(rel, tid, written_by, &columns(rel))).flatten();
        pg_sys::table_close(rel, pg_sys::NoLock as i32);
        key.map(|key| match key.floor_char_boundary(MAX_KEY) {
            end if end < key.len() => format!("{}...)", &key[..end]),
            _ => key,
        })
    }
}

/// # Safety
/// The table is open, and has that block and these columns.
unsafe fn values_at(
    rel: pg_sys::Relation,
    mut tid: pg_sys::ItemPointerData,
    written_by: u32,
    columns: &[i16],
) -> Option<String> {
    let place = |column: &i16| usize::try_from(column - 1).ok();
    let places: Vec<usize> = columns.iter().map(place).collect::<Option<_>>()?;
    // SAFETY: the caller's promise. The row may be dead, and so may be what it has out of line: that is not read.
    unsafe {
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
