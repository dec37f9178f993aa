//! Locks a row by the name of its newest version: whoever comes later sees only that.
//!
//! A row without a key has another name after each change, and one with a key when that is changed.

use super::row_names::Table;
use crate::pg::callbacks::{Got, Policy, callbacks};
use crate::pg::{lockwait, proc, row_lockers, xact};
use mtm_node::lock_manager::{Purpose, Row, Strength};
use pgrx::pg_sys::{self, ItemPointerData, TM_Result, TransactionId};

/// Reads the rows of a table for their names.
#[derive(Debug)]
pub(super) struct Reader {
    pub(super) table: Table,
    pub(super) relation: pg_sys::Relation,
    slot: *mut pg_sys::TupleTableSlot,
}

/// A version of a row.
#[derive(Clone, Copy, Debug)]
struct Version {
    name: Row,
    place: ItemPointerData,
    /// The transaction that has made it, if that is another one and has not ended.
    maker: Option<TransactionId>,
    /// The same of the one that is deleting it.
    deleter: Option<TransactionId>,
}

/// Who has a version on this node.
#[derive(Clone, Copy, Debug)]
pub(super) enum Turn {
    /// This transaction; or several, for whom the server waits.
    Mine,
    Of(TransactionId),
    /// It is not the newest any more.
    Missed,
}

impl Reader {
    /// # Safety
    /// The table is open as long as this query runs.
    pub(super) unsafe fn new(state: *mut pg_sys::EState, relation: pg_sys::Relation) -> Self {
        // SAFETY: the caller's promise; the slot is released with the others of the query.
        unsafe {
            let before = pg_sys::MemoryContextSwitchTo((*state).es_query_cxt);
            let slot = pg_sys::table_slot_create(relation, &raw mut (*state).es_tupleTable);
            pg_sys::MemoryContextSwitchTo(before);
            Self { table: Table::describe(relation), relation, slot }
        }
    }

    /// The name of the row at this place; `None` if it has none.
    ///
    /// # Safety
    /// The query has read it.
    pub(super) unsafe fn name(&self, place: ItemPointerData) -> Option<Row> {
        // SAFETY: the caller's promise.
        let version = unsafe {
            if self.table.is_keyless {
                self.newest(place)
            } else {
                self.read(place, &raw mut pg_sys::SnapshotAnyData)
            }
        };
        Some(version?.name)
    }

    /// # Safety
    /// As [`Self::name`].
    unsafe fn read(
        &self,
        mut place: ItemPointerData,
        snapshot: pg_sys::Snapshot,
    ) -> Option<Version> {
        // SAFETY: the slot is one for this table's rows. It is emptied, so that it keeps no page.
        unsafe {
            let read = (*(*self.relation).rd_tableam).tuple_fetch_row_version?;
            if !read(self.relation, &raw mut place, snapshot, self.slot) {
                return None;
            }
            let name = self.table.name(self.slot);
            pg_sys::ExecClearTuple(self.slot);
            let [maker, deleter] = [(*snapshot).xmin, (*snapshot).xmax]
                .map(|xid| Some(xid).filter(|xid| *xid != pg_sys::InvalidTransactionId));
            Some(Version { name: name?, place, maker, deleter })
        }
    }

    /// The newest version that is not rolled back, unless the row is deleted. What another node has committed may be only prepared here.
    ///
    /// # Safety
    /// As [`Self::name`].
    unsafe fn newest(&self, place: ItemPointerData) -> Option<Version> {
        let mut dirty = xact::dirty_snapshot();
        // SAFETY: the caller's promise.
        unsafe {
            let mut last = self.latest(place);
            loop {
                let found = self.read(last, &raw mut dirty);
                if found.is_some_and(|found| found.deleter.is_none()) {
                    return found;
                }
                // It may only have been replaced, or rolled back, since it was the latest.
                let before = core::mem::replace(&mut last, self.latest(place));
                if row_lockers::is_same_place(before, last) {
                    return found;
                }
            }
        }
    }

    /// Where that is; the place itself if the row is deleted.
    ///
    /// # Safety
    /// As [`Self::name`].
    unsafe fn latest(&self, place: ItemPointerData) -> ItemPointerData {
        // SAFETY: the caller's promise.
        unsafe { self.last_seen(place, &mut xact::dirty_snapshot()) }
    }

    /// Place and name of the newest version that is committed, or this transaction's. `None` if the row is deleted, or has
    /// just been changed again.
    ///
    /// # Safety
    /// As [`Self::name`].
    pub(super) unsafe fn committed(
        &self,
        place: ItemPointerData,
    ) -> Option<(ItemPointerData, Row)> {
        let now = &raw mut pg_sys::SnapshotSelfData;
        // SAFETY: the caller's promise.
        unsafe { self.read(self.last_seen(place, now), now) }.map(|one| (one.place, one.name))
    }

    /// The last version that this snapshot sees, from the one at this place on.
    ///
    /// # Safety
    /// As [`Self::name`].
    unsafe fn last_seen(
        &self,
        mut place: ItemPointerData,
        snapshot: pg_sys::Snapshot,
    ) -> ItemPointerData {
        // SAFETY: the caller's promise; the scan ends here.
        unsafe {
            let scan = pg_sys::table_beginscan_tid(self.relation, snapshot);
            pg_sys::table_tuple_get_latest_tid(scan, &raw mut place);
            pg_sys::table_endscan(scan);
        }
        place
    }

    /// Whether the version at this place is replaced or deleted: by a transaction that is committed, or by this one.
    ///
    /// # Safety
    /// As [`Self::name`].
    pub(super) unsafe fn is_outdated(&self, mut place: ItemPointerData) -> bool {
        let mut dirty = xact::dirty_snapshot();
        // SAFETY: the caller's promise. The slot is emptied, so that it keeps no page.
        unsafe {
            let is_there = pg_sys::table_tuple_fetch_row_version(
                self.relation,
                &raw mut place,
                &raw mut dirty,
                self.slot,
            );
            pg_sys::ExecClearTuple(self.slot);
            !is_there
        }
    }

    /// Whether the server is going to pass this row by, or to refuse it: it is deleted, or has changed since the
    /// transaction's snapshot. No function of a type is called.
    ///
    /// # Safety
    /// As [`Self::name`].
    pub(super) unsafe fn is_lost(&self, place: ItemPointerData, strength: Strength) -> bool {
        // SAFETY: the caller's promise.
        unsafe {
            let has_one_snapshot =
                pg_sys::XactIsoLevel >= pg_sys::XACT_REPEATABLE_READ.cast_signed();
            self.is_outdated(place)
                && (has_one_snapshot && strength > Strength::KeyShare
                    || row_lockers::is_same_place(self.latest(place), place))
        }
    }

    /// Locks the row at this place, which has this name.
    ///
    /// # Safety
    /// As [`Self::name`].
    pub(super) unsafe fn lock(
        &self,
        (place, mut name): (ItemPointerData, Row),
        how: (Strength, Purpose),
        policy: Policy,
    ) -> Got {
        let is_keyless = self.table.is_keyless;
        let policy = if is_keyless && policy == Policy::Optimistic { Policy::Wait } else { policy };
        let takes_turns = is_keyless && policy == Policy::Wait && how.0 > Strength::KeyShare;
        // Also where nobody has to be asked: another node may come for the version that this one gets after its wait.
        // SAFETY: the caller's promise.
        let may_wait = takes_turns && unsafe { self.is_touched_by_others(place) };
        let mut had = may_wait.then(callbacks().rows_locked);
        // SAFETY: the caller's promise.
        let is_lost = || unsafe { self.is_lost(place, how.0) };
        let ask = |name| (callbacks().lock_row_unless)(name, how, policy, &is_lost);
        let mut got = ask(name);
        if got != Got::Asked && !may_wait {
            return got;
        }
        // SAFETY: the caller's promise.
        let look = || unsafe { self.newest(place) };
        let mut free = || {
            let before = || (callbacks().rows_locked)().saturating_sub(1);
            (callbacks().free_rows)(*had.get_or_insert_with(before));
        };
        while matches!(got, Got::Row | Got::Asked) {
            proc::check_interrupts();
            let Some(newest) = look().filter(|_| !is_lost()) else {
                // Somebody may want its key for a new row.
                free();
                return Got::Needless;
            };
            let is_renamed = newest.name != name;
            let holder = match newest.maker {
                // Its name may never count. The server is going to wait for it, or to say that it would have to.
                Some(maker)
                    if takes_turns || is_renamed && !is_keyless && policy != Policy::Ask =>
                {
                    Some(maker)
                }
                Some(_) if !is_keyless => break,
                None if newest.deleter.is_some() && policy != Policy::Ask => newest.deleter,
                _ if is_renamed => None,
                _ if !takes_turns => break,
                // SAFETY: the same.
                _ => match unsafe { self.take_turn(newest.place, how.0) } {
                    Turn::Mine => break,
                    Turn::Of(holder) => Some(holder),
                    Turn::Missed => continue,
                },
            };
            // Values come back, and who kept the old name could wait in a circle with somebody who wants it.
            free();
            holder.into_iter().for_each(lockwait::wait_for_transaction);
            let Some(newest) = look() else { break };
            name = newest.name;
            got = ask(name);
        }
        got
    }

    /// Whether another transaction has changed the version at this place, or has locked it. It may have ended since.
    ///
    /// # Safety
    /// As [`Self::name`].
    unsafe fn is_touched_by_others(&self, place: ItemPointerData) -> bool {
        // SAFETY: the caller's promise.
        unsafe {
            let Some(header) = self.header(place) else { return false };
            let (flags, by) = (u32::from(header.t_infomask), header.t_choice.t_heap.t_xmax);
            // For several holders the server waits in any case.
            flags & (pg_sys::HEAP_XMAX_INVALID | pg_sys::HEAP_XMAX_IS_MULTI) == 0
                && !pg_sys::TransactionIdIsCurrentTransactionId(by)
        }
    }

    /// Whether the server may yet go on with another version than the one at this place.
    ///
    /// # Safety
    /// As [`Self::name`].
    pub(super) unsafe fn may_be_replaced(&self, place: ItemPointerData) -> bool {
        // SAFETY: the caller's promise.
        unsafe {
            let Some(header) = self.header(place) else { return false };
            let is_changed = u32::from(header.t_infomask) & pg_sys::HEAP_XMAX_LOCK_ONLY == 0;
            let counts = |xid, _| {
                !pg_sys::TransactionIdIsCurrentTransactionId(xid)
                    && (pg_sys::TransactionIdIsInProgress(xid)
                        || is_changed && pg_sys::TransactionIdDidCommit(xid))
            };
            // A statement that meets what it has changed itself waits for nobody who refers to that.
            let is_own_change = |xid, how| {
                how > pg_sys::MultiXactStatus::MultiXactStatusForUpdate
                    && pg_sys::TransactionIdIsCurrentTransactionId(xid)
            };
            row_lockers::find(&header, counts).is_some()
                && row_lockers::find(&header, is_own_change).is_none()
        }
    }

    /// Another open transaction that keeps this one from locking the version at this place so.
    ///
    /// # Safety
    /// As [`Self::name`].
    pub(super) unsafe fn holder(
        &self,
        place: ItemPointerData,
        strength: Strength,
    ) -> Option<TransactionId> {
        // SAFETY: the caller's promise.
        unsafe {
            row_lockers::find(&self.header(place)?, |xid, how| {
                let held = match how {
                    pg_sys::MultiXactStatus::MultiXactStatusNoKeyUpdate => Strength::NoKeyUpdate,
                    lock => Strength::from_number(lock as u8).unwrap_or(Strength::Update),
                };
                held.excludes(strength)
                    && !pg_sys::TransactionIdIsCurrentTransactionId(xid)
                    && pg_sys::TransactionIdIsInProgress(xid)
            })
        }
    }

    /// Whether this transaction has changed the row, or else has the server's lock of it at least so.
    ///
    /// # Safety
    /// As [`Self::name`].
    pub(super) unsafe fn own_use(
        &self,
        place: ItemPointerData,
        strength: Strength,
    ) -> Option<Purpose> {
        // SAFETY: the caller's promise. The server numbers its locks as strengths are, and changes above them.
        unsafe {
            let is_me = |xid| pg_sys::TransactionIdIsCurrentTransactionId(xid);
            let header = self.header(self.last_seen(place, &raw mut pg_sys::SnapshotAnyData))?;
            if is_me(header.t_choice.t_heap.t_xmin) {
                return Some(Purpose::Change);
            }
            row_lockers::find(&header, |xid, how| is_me(xid) && how >= strength as u32)?;
            let is_deleted = u32::from(header.t_infomask) & pg_sys::HEAP_XMAX_LOCK_ONLY == 0;
            Some(if is_deleted { Purpose::Change } else { Purpose::Hold })
        }
    }

    /// That of the version at this place, if the table is a heap.
    ///
    /// # Safety
    /// As [`Self::name`].
    unsafe fn header(&self, place: ItemPointerData) -> Option<pg_sys::HeapTupleHeaderData> {
        // SAFETY: the caller's promise; the slot is one for this table's rows.
        unsafe { row_lockers::header(self.relation, place, self.slot) }
    }

    /// Takes the server's lock of a version, as ON CONFLICT is about to.
    ///
    /// # Safety
    /// A new row of this query has just met it.
    pub(super) unsafe fn hold(
        &self,
        mut place: ItemPointerData,
        mode: pg_sys::LockTupleMode::Type,
        state: &pg_sys::EState,
    ) -> TM_Result::Type {
        let mut failure = pg_sys::TM_FailureData::default();
        // SAFETY: the caller's promise. The slot is emptied, so that it keeps no page.
        unsafe {
            let result = pg_sys::table_tuple_lock(
                self.relation,
                &raw mut place,
                state.es_snapshot,
                self.slot,
                state.es_output_cid,
                mode,
                pg_sys::LockWaitPolicy::LockWaitBlock,
                0,
                &raw mut failure,
            );
            pg_sys::ExecClearTuple(self.slot);
            result
        }
    }

    /// Takes the server's lock of a version, if that needs no wait. After a wait of its own the server would go on with a
    /// version that nobody was asked for.
    ///
    /// # Safety
    /// It belongs to a row that the query has read, and no other open transaction has made it.
    pub(super) unsafe fn take_turn(&self, mut place: ItemPointerData, strength: Strength) -> Turn {
        let mut failure = pg_sys::TM_FailureData::default();
        // SAFETY: the caller's promise. Strengths have the server's numbers. Whatever comes of it, a heap's slot has the version and
        // keeps its page; others may change its header meanwhile, so that is only compared.
        unsafe {
            if (*self.slot).tts_ops != &raw const pg_sys::TTSOpsBufferHeapTuple {
                return Turn::Mine;
            }
            let result = pg_sys::table_tuple_lock(
                self.relation,
                &raw mut place,
                &raw mut pg_sys::SnapshotAnyData,
                self.slot,
                pg_sys::GetCurrentCommandId(false),
                strength as pg_sys::LockTupleMode::Type,
                pg_sys::LockWaitPolicy::LockWaitSkip,
                0,
                &raw mut failure,
            );
            let header = row_lockers::take_header(self.slot);
            let has_one_holder = u32::from(header.t_infomask) & pg_sys::HEAP_XMAX_IS_MULTI == 0
                && header.t_choice.t_heap.t_xmax == failure.xmax;
            match result {
                TM_Result::TM_WouldBlock if has_one_holder => Turn::Of(failure.xmax),
                TM_Result::TM_Updated | TM_Result::TM_Deleted => Turn::Missed,
                _ => Turn::Mine,
            }
        }
    }
}
