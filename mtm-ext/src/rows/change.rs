//! Writing one row, as it was stored on its origin, and never waiting out of sight.
//!
//! The origin has computed and checked the row and run the table's triggers, whose own changes
//! travel as well. So nothing of that happens here: it could only come out differently, by the time,
//! the session's settings or the node.
//!
//! The first attempt does not wait. When somebody holds the row it is locked first, and whoever
//! holds it is waited for where waits begin. Then the row is looked up again.

use mtm_logrep::row::Strength;
use pgrx::{PgSqlErrorCode, pg_sys};

use super::check::Pending;
use super::contested::Wanted;
use super::find::{holder, is_passed_over};
use super::lock_wait::wait_for_row;
use super::open_table::Open;
use super::{error, keyless_scan, refreshed};
use crate::ddl::concurrently::lenience;
use crate::pg::compat;

/// What became of one attempt to change a row.
enum Attempt {
    Done,
    /// Somebody holds the row.
    Held,
    /// The row has changed under us.
    Gone,
}

/// Inserts the row in `open.remote`.
///
/// # Safety
/// Inside a transaction with an active snapshot; the row is complete.
pub(super) unsafe fn insert(open: &Open, pending: &mut Pending) {
    // SAFETY: the caller's promise.
    unsafe {
        let slot = open.remote;
        complete(open, slot, pg_sys::CmdType::CMD_INSERT);
        let command = pg_sys::GetCurrentCommandId(true);
        pg_sys::table_tuple_insert(
            open.rel,
            slot,
            command,
            refreshed::options(open.rel),
            core::ptr::null_mut(),
        );
        inserted(open, &[slot], pending);
    }
}

/// Inserts the rows in these slots, with one record in the log for each page that they fill.
///
/// # Safety
/// As [`insert`], in a table that [takes batches](Open::takes_batches).
pub(super) unsafe fn insert_batch(
    open: &Open,
    slots: &mut [*mut pg_sys::TupleTableSlot],
    pending: &mut Pending,
) {
    // SAFETY: the caller's promise. What the server leaves of its copies is in the row's memory.
    unsafe {
        let (count, command) = (slots.len() as i32, pg_sys::GetCurrentCommandId(true));
        let no_state = core::ptr::null_mut();
        pg_sys::table_multi_insert(
            open.rel,
            slots.as_mut_ptr(),
            count,
            command,
            refreshed::options(open.rel),
            no_state,
        );
        inserted(open, slots, pending);
    }
}

/// # Safety
/// The slots' rows, one at least, have just been stored.
unsafe fn inserted(open: &Open, slots: &[*mut pg_sys::TupleTableSlot], pending: &mut Pending) {
    // SAFETY: the caller's promise.
    unsafe {
        if keyless_scan::is_known(open.rel) {
            slots.iter().for_each(|slot| keyless_scan::written(open.rel, *slot));
        }
        let wanted = new_row(open, slots[0]);
        for slot in slots {
            wanted.move_to((**slot).tts_tid);
            pending.inserted(open, *slot, index_entries(open, *slot, None, &wanted));
        }
    }
}

/// Unique indexes wait within the server.
///
/// # Safety
/// The slot's row has just been stored.
unsafe fn new_row(open: &Open, slot: *mut pg_sys::TupleTableSlot) -> Wanted {
    // SAFETY: the caller's promise.
    unsafe { Wanted::row(open.rel, (*slot).tts_tid, pg_sys::GetCurrentTransactionId()) }
}

/// Replaces the row in `open.local` by that in `open.remote`; false when it must be found again.
///
/// # Safety
/// As [`insert`]; the row was found in this transaction.
pub(super) unsafe fn replace(open: &mut Open, pending: &mut Pending) -> bool {
    // SAFETY: the caller's promise.
    unsafe {
        let slot = open.remote;
        let mut wait = false;
        complete(open, slot, pg_sys::CmdType::CMD_UPDATE);
        loop {
            match try_update(open, slot, wait, pending) {
                Attempt::Done => return true,
                Attempt::Gone => return false,
                Attempt::Held if !lock_row(open, update_mode(open)) => return false,
                Attempt::Held => wait = true,
            }
        }
    }
}

/// Removes the row in `open.local`; false when it must be found again. If it `moves` to another partition, who
/// has waited for it gets the server's error instead of taking it for deleted.
///
/// # Safety
/// As [`replace`].
pub(super) unsafe fn remove(open: &mut Open, moves: bool, pending: &mut Pending) -> bool {
    const MODE: pg_sys::LockTupleMode::Type = pg_sys::LockTupleMode::LockTupleExclusive;
    // SAFETY: the caller's promise.
    unsafe {
        let mut wait = false;
        loop {
            match try_delete(open, moves, wait, pending) {
                Attempt::Done => return true,
                Attempt::Gone => return false,
                Attempt::Held if !lock_row(open, MODE) => return false,
                Attempt::Held => wait = true,
            }
        }
    }
}

/// Locks the row in `open.local`; false when it must be found again.
///
/// # Safety
/// As [`replace`].
pub(super) unsafe fn lock_as(open: &mut Open, strength: Strength) -> bool {
    // SAFETY: the caller's promise.
    unsafe { lock_row(open, mode(strength)) }
}

/// The server's name of a row lock.
pub(super) const fn mode(strength: Strength) -> pg_sys::LockTupleMode::Type {
    use pg_sys::LockTupleMode as Mode;
    match strength {
        Strength::KeyShare => Mode::LockTupleKeyShare,
        Strength::Share => Mode::LockTupleShare,
        Strength::NoKeyUpdate => Mode::LockTupleNoKeyExclusive,
        Strength::Update => Mode::LockTupleExclusive,
    }
}

/// Computes generated columns that did not come with the row: an earlier version sent none.
///
/// # Safety
/// The slot is of the open table.
unsafe fn complete(open: &Open, slot: *mut pg_sys::TupleTableSlot, command: pg_sys::CmdType::Type) {
    if open.computes {
        // SAFETY: as ExecSimpleRelationInsert and ExecSimpleRelationUpdate do.
        unsafe { compat::ExecComputeStoredGenerated(open.relinfo, open.estate, slot, command) }
    }
}

/// While this exists, the server sees only some of a table's open indexes. It does not say in which one it waits.
struct OneByOne {
    table: *mut pg_sys::ResultRelInfo,
    count: usize,
    indexes: *mut pg_sys::Relation,
    infos: *mut *mut pg_sys::IndexInfo,
}

impl OneByOne {
    /// # Safety
    /// The table's indexes stay open, and nobody else looks at them, until this is dropped.
    unsafe fn new(table: *mut pg_sys::ResultRelInfo) -> Self {
        // SAFETY: the caller's promise.
        let open = unsafe { &*table };
        let (indexes, infos) = (open.ri_IndexRelationDescs, open.ri_IndexRelationInfo);
        Self { table, count: open.ri_NumIndices as usize, indexes, infos }
    }

    /// Lets the server see so many from this one on.
    fn show(&self, first: usize, count: usize) {
        // SAFETY: the promise of `new`; these are some of all.
        unsafe {
            (*self.table).ri_IndexRelationDescs = self.indexes.wrapping_add(first);
            (*self.table).ri_IndexRelationInfo = self.infos.wrapping_add(first);
            (*self.table).ri_NumIndices = count as i32;
        }
    }
}

impl Drop for OneByOne {
    fn drop(&mut self) {
        self.show(0, self.count);
    }
}

/// # Safety
/// The slot's row has just been stored.
unsafe fn index_entries(
    open: &Open,
    slot: *mut pg_sys::TupleTableSlot,
    update: Option<compat::IndexUpdate>,
    wanted: &Wanted,
) -> *mut pg_sys::List {
    // SAFETY: the indexes are open.
    unsafe {
        let Open { relinfo, estate, tolerant, .. } = *open;
        let (all, mut doubtful) = (OneByOne::new(relinfo), core::ptr::null_mut());
        let never_waits = |at: &usize| {
            let index = &*(**all.indexes.add(*at)).rd_index;
            !index.indisunique && !index.indisexclusion
        };
        for at in (0..all.count).filter(|at| *at == 0 || !never_waits(at)) {
            all.show(at, 1 + (at + 1..all.count).take_while(never_waits).count());
            wanted.enter((**all.indexes.add(at)).rd_id);
            let its = compat::insert_index_entries(relinfo, slot, estate, update, tolerant);
            if !its.is_null() {
                doubtful = pg_sys::list_concat(doubtful, its);
            }
        }
        if !doubtful.is_null() && !tolerant.is_null() {
            lenience::note_duplicate();
        }
        doubtful
    }
}

/// # Safety
/// `open.local` holds the row to replace.
unsafe fn try_update(
    open: &Open,
    slot: *mut pg_sys::TupleTableSlot,
    wait: bool,
    pending: &mut Pending,
) -> Attempt {
    let mut failure = pg_sys::TM_FailureData::default();
    let mut indexes = compat::IndexUpdate::default();
    // SAFETY: as simple_table_tuple_update, but the answer is ours to handle.
    unsafe {
        let Open { rel, local, .. } = *open;
        let tid = &raw mut (*local).tts_tid;
        let result = compat::update(rel, tid, slot, wait, &mut failure, &mut indexes);
        let attempt = attempt(result);
        if matches!(attempt, Attempt::Done) {
            keyless_scan::written(rel, slot);
            let recheck = index_entries(open, slot, Some(indexes), &new_row(open, slot));
            pending.updated(open, slot, recheck);
        }
        attempt
    }
}

/// # Safety
/// `open.local` holds the row to remove.
unsafe fn try_delete(open: &Open, moves: bool, wait: bool, pending: &mut Pending) -> Attempt {
    let mut failure = pg_sys::TM_FailureData::default();
    let none = core::ptr::null_mut();
    // SAFETY: as simple_table_tuple_delete, but the answer is ours to handle.
    unsafe {
        let Open { rel, local, .. } = *open;
        let tid = &raw mut (*local).tts_tid;
        let cid = pg_sys::GetCurrentCommandId(true);
        let result =
            pg_sys::table_tuple_delete(rel, tid, cid, none, none, wait, &mut failure, moves);
        let attempt = attempt(result);
        if matches!(attempt, Attempt::Done) {
            refreshed::end((*rel).rd_id);
            pending.deleted(open);
            if moves {
                pending.moved(open);
            }
        }
        attempt
    }
}

fn attempt(result: pg_sys::TM_Result::Type) -> Attempt {
    use pg_sys::TM_Result::{TM_BeingModified, TM_Deleted, TM_Ok, TM_Updated};
    #[allow(non_upper_case_globals, reason = "PostgreSQL's names")]
    match result {
        TM_Ok => Attempt::Done,
        TM_BeingModified => Attempt::Held,
        TM_Updated | TM_Deleted => Attempt::Gone,
        other => error::raise(
            PgSqlErrorCode::ERRCODE_INTERNAL_ERROR,
            format!("unexpected state of a row to be changed: {other}"),
            None,
            "",
        ),
    }
}

/// The lock an UPDATE of the row found needs: the weaker one, which lets others hold it as the
/// parent of their rows, unless a key changes. The server compares bytes, so a key that stays keeps its compression.
///
/// # Safety
/// Both rows are in their slots.
unsafe fn update_mode(open: &Open) -> pg_sys::LockTupleMode::Type {
    use pg_sys::IndexAttrBitmapKind::INDEX_ATTR_BITMAP_KEY as KEY;
    use pg_sys::LockTupleMode::{LockTupleExclusive, LockTupleNoKeyExclusive};
    // SAFETY: the relation is open, both slots are of it.
    unsafe {
        let mut mode = LockTupleNoKeyExclusive;
        let keys = pg_sys::RelationGetIndexAttrBitmap(open.rel, KEY);
        let attributes = super::types::attributes((*open.local).tts_tupleDescriptor);
        for (at, att) in attributes.iter().enumerate() {
            let member = i32::from(att.attnum) - pg_sys::FirstLowInvalidHeapAttributeNumber;
            if !pg_sys::bms_is_member(member, keys) {
                continue;
            }
            let (old, new) = (open.local, open.remote);
            let nulls = (*(*old).tts_isnull.add(at), *(*new).tts_isnull.add(at));
            let same = match nulls {
                (true, true) => true,
                (false, false) => {
                    let (a, b) = (*(*old).tts_values.add(at), *(*new).tts_values.add(at));
                    super::types::are_identical(att, [a, b])
                }
                _ => false,
            };
            if !same {
                mode = LockTupleExclusive;
            } else if att.attlen == -1 && !nulls.0 {
                // A copy in the row's memory: locking the old row fills its slot anew.
                let stored = (*(*old).tts_values.add(at)).cast_mut_ptr::<pg_sys::varlena>();
                let length = pgrx::varsize_any(stored);
                let copy = pg_sys::palloc(length);
                copy.cast::<u8>().copy_from_nonoverlapping(stored.cast(), length);
                *(*new).tts_values.add(at) = copy.into();
            }
        }
        pg_sys::bms_free(keys);
        mode
    }
}

/// Locks the row found; false when it must be found again, perhaps after a wait for whoever
/// holds it.
///
/// # Safety
/// `open.local` holds the row.
unsafe fn lock_row(open: &mut Open, mode: pg_sys::LockTupleMode::Type) -> bool {
    use pg_sys::TM_Result::{TM_Ok, TM_WouldBlock};
    let mut failure = pg_sys::TM_FailureData::default();
    // SAFETY: the caller's promise; after table_tuple_lock the slot still has the row, pinned.
    unsafe {
        let mut tid = (*open.local).tts_tid;
        let cid = pg_sys::GetCurrentCommandId(true);
        let snapshot = pg_sys::GetLatestSnapshot();
        let skip = pg_sys::LockWaitPolicy::LockWaitSkip;
        let is_key_share = mode == pg_sys::LockTupleMode::LockTupleKeyShare;
        let result = pg_sys::table_tuple_lock(
            open.rel,
            &mut tid,
            snapshot,
            open.local,
            cid,
            mode,
            skip,
            // An update that KEY SHARE does not wait for has made a version already.
            if is_key_share { pg_sys::TUPLE_LOCK_FLAG_LOCK_UPDATE_IN_PROGRESS as u8 } else { 0 },
            &mut failure,
        );
        if result == TM_WouldBlock {
            // Another row that looks the same may be free.
            let by_values = open.finder.as_ref().is_some_and(|finder| !finder.wants_key_only());
            if by_values && is_passed_over(open.local) {
                return false;
            }
            let xid = holder(open.local, mode);
            wait_for_row(open, tid, mode, xid);
            return false;
        }
        result == TM_Ok
    }
}
