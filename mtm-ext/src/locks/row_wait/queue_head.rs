//! Statements that wait for the first rows that match, as the consumers of a queue without SKIP LOCKED do (specs/adr/0319).

use super::hashes::{hash_name, name_of};
use super::taker::Taker;
use super::{demand, marked_rows};
use crate::pg::callbacks::callbacks;
use crate::pg::catalog;
use crate::rows::lookups;
use mtm_node::lock_manager::Strength;
use pgrx::pg_sys;

/// One of them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Consumer {
    /// The name of its queue's table; not of a partition, which the head may leave.
    table: u64,
    /// It has come to a row, and the server has not given it that.
    pursues: bool,
}

impl Consumer {
    /// If the statement is one, after it has given way. One that wants all its rows does not follow the head.
    ///
    /// # Safety
    /// The plan below `taker` belongs to this query, and has just given its `first` row.
    pub(super) unsafe fn begin(
        (taker, query): (Taker, &pg_sys::QueryDesc),
        first: *mut pg_sys::TupleTableSlot,
    ) -> Option<Self> {
        let Taker::Locks(state) = taker else { return None };
        // SAFETY: the caller's promise. A mark has the place, from 1, of the table that the query names for it.
        let queue = unsafe {
            let statement = &*query.plannedstmt;
            let is_one = marked_rows::all_wait(statement)
                && demand::of(state.cast(), query) != Some(demand::ALL);
            let (mark, strength) = is_one.then(|| marked_rows::first(state, first))??;
            if strength < Strength::NoKeyUpdate
                || taker.is_top_of(query) && lookups::reads_one_row(query, (*mark).relation)
            {
                return None;
            }
            let named = pg_sys::list_nth(statement.rtable, (*mark).prti.cast_signed() - 1);
            (*named.cast::<pg_sys::RangeTblEntry>()).relid
        };
        let (schema, name) = catalog::names(queue);
        let table = hash_name(&schema, &name);
        (callbacks().give_way)(table);
        Some(Self { table, pursues: false })
    }

    /// It comes to another row.
    ///
    /// # Safety
    /// The plan below `state` has just given that.
    pub(super) unsafe fn goes_on(
        &mut self,
        state: *mut pg_sys::LockRowsState,
        row: *mut pg_sys::TupleTableSlot,
    ) {
        // SAFETY: the caller's promise; marks are of open tables.
        unsafe {
            if core::mem::replace(&mut self.pursues, true)
                && let Some((mark, _)) = marked_rows::first(state, row)
            {
                (callbacks().lose_row)(self.table, name_of((*mark).relation));
            }
        }
    }

    /// The server has given it that.
    pub(super) fn gets_row(&mut self) {
        self.pursues = false;
        (callbacks().end_pursuit)();
    }
}
