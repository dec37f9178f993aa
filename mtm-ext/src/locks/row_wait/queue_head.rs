//! Statements that wait for the first rows that match, as the consumers of a queue without SKIP LOCKED do (specs/adr/0319).

use super::preclaim::Readers;
use super::taker::Taker;
use super::{demand, marked_rows};
use crate::pg::callbacks::callbacks;
use crate::rows::lookups;
use mtm_node::lock_manager::Strength;
use pgrx::pg_sys;

/// One of them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Consumer {
    /// The name of its queue's table.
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
        readers: Readers<'_>,
    ) -> Option<Self> {
        let Taker::Locks(state) = taker else { return None };
        // SAFETY: the caller's promise.
        let row = unsafe {
            let is_one = marked_rows::all_wait(&*query.plannedstmt)
                && demand::of(state.cast(), query) != Some(demand::ALL);
            is_one.then(|| taker.coming(first))?.into_iter().next().filter(|row| {
                row.strength >= Strength::NoKeyUpdate
                    && !(taker.is_top_of(query) && lookups::reads_one_row(query, row.table))
            })?
        };
        let mut table = 0;
        readers(row.table, &mut |reader| table = reader.table.name);
        // Who has rows may be waited for by the one that would go first.
        if (callbacks().rows_locked)() == 0 {
            (callbacks().give_way)(table);
        }
        Some(Self { table, pursues: false })
    }

    /// It comes to another row.
    pub(super) fn goes_on(&mut self) {
        if core::mem::replace(&mut self.pursues, true) {
            (callbacks().lose_row)(self.table);
        }
    }

    /// The server has given it that.
    pub(super) fn is_served(&mut self) {
        self.pursues = false;
        (callbacks().end_pursuit)();
    }
}
