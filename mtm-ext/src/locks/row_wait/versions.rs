//! Locks a row by the name of its newest version: whoever comes later sees only that.
//!
//! A row without a key has another name after each change, and one with a key when that is changed.

use super::row_names::Table;
use crate::pg::callbacks::{Got, Policy, callbacks};
use crate::pg::{lockwait, proc};
use mtm_node::lock_manager::{Purpose, Row, Strength};
use pgrx::pg_sys::{self, ItemPointerData, TransactionId};

/// Reads the rows of a table for their names.
#[derive(Debug)]
pub(super) struct Reader {
    pub(super) table: Table,
    relation: pg_sys::Relation,
    slot: *mut pg_sys::TupleTableSlot,
}

/// A version of a row.
#[derive(Clone, Copy, Debug)]
struct Version {
    name: Row,
    /// The transaction that has made it.
    maker: TransactionId,
    /// Whether that is another one, which has not ended.
    is_open: bool,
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
        // SAFETY: the slot is one for this table's rows, which are the heap's. It is emptied, so that it keeps no page.
        unsafe {
            let read = (*(*self.relation).rd_tableam).tuple_fetch_row_version?;
            if !read(self.relation, &raw mut place, snapshot, self.slot) {
                return None;
            }
            let (maker, mut is_null) = (pg_sys::MinTransactionIdAttributeNumber, false);
            let maker = (*(*self.slot).tts_ops).getsysattr?(self.slot, maker, &raw mut is_null);
            let name = self.table.name(self.slot);
            pg_sys::ExecClearTuple(self.slot);
            let is_open = (*snapshot).xmin != pg_sys::InvalidTransactionId;
            Some(Version { name: name?, maker: (maker.value() as u32).into(), is_open })
        }
    }

    /// The newest version that is not rolled back, unless the row is deleted. What another node has committed may be only prepared here.
    ///
    /// # Safety
    /// As [`Self::name`].
    unsafe fn newest(&self, mut place: ItemPointerData) -> Option<Version> {
        let mut dirty = pg_sys::SnapshotData {
            snapshot_type: pg_sys::SnapshotType::SNAPSHOT_DIRTY,
            ..Default::default()
        };
        // SAFETY: the caller's promise; the scan ends here.
        unsafe {
            let scan = pg_sys::table_beginscan_tid(self.relation, &raw mut dirty);
            pg_sys::table_tuple_get_latest_tid(scan, &raw mut place);
            pg_sys::table_endscan(scan);
            self.read(place, &raw mut dirty)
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
        let mut got = (callbacks().lock_row)(name, how, policy);
        if got != Got::Asked {
            return got;
        }
        let takes_turns = is_keyless && policy == Policy::Wait && how.0 > Strength::KeyShare;
        let mut had = None;
        // SAFETY: the caller's promise.
        let look = || unsafe { self.newest(place) };
        while let Some(newest) = look().filter(|_| matches!(got, Got::Row | Got::Asked)) {
            // Values come back, and who kept the old name could wait in a circle with somebody who wants it.
            let mut free = || {
                let before = || (callbacks().rows_locked)().saturating_sub(1);
                (callbacks().free_rows)(*had.get_or_insert_with(before));
            };
            if !(takes_turns && waits_for_turn(newest, (name, how.0), &mut free)) {
                // A rival that is not there any more may have changed it since.
                let newest = if takes_turns { look() } else { Some(newest) };
                if newest.is_none_or(|newest| newest.name == name) {
                    break;
                }
                free();
            }
            proc::check_interrupts();
            let Some(newest) = look() else { break };
            name = newest.name;
            got = (callbacks().lock_row)(name, how, policy);
        }
        got
    }
}

/// Waits for whoever has the row on this node, if anybody has. If the server did that, it would go on with a version that
/// nobody was asked for.
fn waits_for_turn(
    newest: Version,
    (name, strength): (Row, Strength),
    free: &mut dyn FnMut(),
) -> bool {
    // SAFETY: compares numbers.
    if unsafe { pg_sys::TransactionIdIsCurrentTransactionId(newest.maker) } {
        return false;
    }
    if newest.is_open {
        free();
        lockwait::wait_for_transaction(newest.maker);
        return true;
    }
    newest.name == name && (callbacks().await_rival)(name, strength, free)
}
