//! Rows of a plan that are read before the server wants them, so that all can be asked for at once.

use super::preclaim::{self, Coming, Readers};
use super::row_order::{are_tied, goes_by_places, sorted_by};
use super::taker::Taker;
use super::{demand, marked_rows};
use crate::pg::callbacks::callbacks;
use crate::pg::plan_tree;
use crate::rows::lookups;
use pgrx::pg_sys::{self, NodeTag, TupleTableSlot};
use std::collections::VecDeque;

const MOST_ROWS: u64 = 256;
const MOST_BYTES: usize = 1 << 20;

/// Copies in the memory of their query.
#[derive(Debug)]
pub(super) struct ReadAhead {
    rows: VecDeque<pg_sys::MinimalTuple>,
    /// Where they are handed over.
    slot: *mut TupleTableSlot,
    /// The plan has no more. It would begin anew if it were asked again.
    is_complete: bool,
    /// How many rows were locked before these: a trigger's statement leaves its caller's preclaims alone.
    had: u32,
}

/// Whether nobody can tell that a plan is read ahead, except by the order of errors.
///
/// # Safety
/// It has just given its first row.
unsafe fn is_possible(
    (plan, taker, query): (&pg_sys::PlanState, Taker, &pg_sys::QueryDesc),
    first: *mut TupleTableSlot,
) -> bool {
    // SAFETY: the caller's promise. Subplans that are not used are null.
    unsafe {
        let statement = &*(*plan.state).es_plannedstmt;
        // It may run any of them, but for the one that takes its rows.
        let subplans = plan_tree::plans(statement.subplans)
            .filter(|one| plan_tree::nodes(core::iter::once(*one)).all(|node| node != plan.plan));
        // The query around it goes on with each row, and may be slow: one server would not have locked the others yet.
        let is_driven = !taker.is_top_of(query)
            && plan_tree::all(statement)
                .any(|node| computes(node, pg_sys::contain_volatile_functions));
        if is_driven && matches!(taker, Taker::Locks(_)) {
            return false;
        }
        // Triggers and RETURNING run between its rows, and may change settings that stable functions read.
        let may_differ = match is_driven || taker.runs_functions(query) {
            true => pg_sys::contain_mutable_functions,
            false => pg_sys::contain_volatile_functions,
        };
        // The server's expressions expect the same kind of slot each time.
        ((*first).tts_ops == &raw const pg_sys::TTSOpsVirtual || sorted_by(plan).is_some())
            && !plan_tree::nodes(subplans.chain([plan.plan]))
                .any(|node| has_effects(&*node) || computes(node, may_differ))
            && marked_rows::all_wait(statement)
    }
}

/// Whether a node may do more than read with the query's snapshot.
fn has_effects(plan: &pg_sys::Plan) -> bool {
    use NodeTag::{T_CustomScan, T_ForeignScan, T_LockRows, T_ModifyTable, T_TableFuncScan};
    matches!(
        plan.type_,
        T_ModifyTable | T_LockRows | T_ForeignScan | T_CustomScan | T_TableFuncScan
    )
}

/// Whether a node has expressions whose values `may_differ` later.
///
/// # Safety
/// It is part of a plan.
unsafe fn computes(
    plan: *mut pg_sys::Plan,
    may_differ: unsafe fn(*mut pg_sys::Node) -> bool,
) -> bool {
    // SAFETY: the caller's promise; the tag says what it is. Conditions of indexes, hashes and merges are never volatile.
    unsafe {
        let own: *mut pg_sys::Node = match (*plan).type_ {
            NodeTag::T_NestLoop | NodeTag::T_HashJoin | NodeTag::T_MergeJoin => {
                (*plan.cast::<pg_sys::Join>()).joinqual.cast()
            }
            NodeTag::T_FunctionScan => (*plan.cast::<pg_sys::FunctionScan>()).functions.cast(),
            NodeTag::T_ValuesScan => (*plan.cast::<pg_sys::ValuesScan>()).values_lists.cast(),
            NodeTag::T_Result => (*plan.cast::<pg_sys::Result>()).resconstantqual,
            _ => core::ptr::null_mut(),
        };
        [own, (*plan).qual.cast(), (*plan).targetlist.cast()]
            .into_iter()
            .any(|expressions| may_differ(expressions))
    }
}

impl ReadAhead {
    /// Reads the first rows of a plan, and asks for them. `None`, and no further row is read, if that is needless or would show.
    ///
    /// # Safety
    /// The plan is right below `taker`, and has just given its `first` row, in the memory of its query.
    pub(super) unsafe fn claim(
        (plan, taker, query): (*mut pg_sys::PlanState, Taker, &pg_sys::QueryDesc),
        first: *mut TupleTableSlot,
        next: impl Fn() -> Option<*mut TupleTableSlot>,
        readers: Readers<'_>,
    ) -> Option<Self> {
        // SAFETY: the caller's promise; the slot is released with the others of the query.
        unsafe {
            let may_meet = |row: &Coming| {
                row.is_contested(readers)
                    && !(taker.is_top_of(query) && lookups::reads_one_row(query, row.table))
            };
            let wanted = match taker {
                Taker::Changes(_) => demand::ALL,
                Taker::Locks(state) => demand::of(state.cast(), query)?,
                Taker::Inserts(_) | Taker::Merges => return None,
            };
            if wanted < 2
                || !plan_tree::nodes(core::iter::once((*plan).plan))
                    .any(|node| goes_by_places(node))
                || !taker.coming(first).first().is_some_and(may_meet)
                || !is_possible((&*plan, taker, query), first)
            {
                return None;
            }
            let slot = pg_sys::ExecInitExtraTupleSlot(
                (*plan).state,
                (*first).tts_tupleDescriptor,
                (*first).tts_ops,
            );
            let (mut rows, mut bytes, mut coming) = (VecDeque::new(), 0, Vec::new());
            // Sorted rows come in the same order on all nodes, but for ties.
            let mut ordered_by = sorted_by(&*plan);
            let is_complete = core::iter::once(first).chain(core::iter::from_fn(next)).all(|row| {
                let locked = taker.coming(row);
                // A join may give one row several times.
                if let Some((columns, last)) = ordered_by.zip(rows.back())
                    && !coming.ends_with(&locked)
                {
                    pg_sys::ExecForceStoreMinimalTuple(*last, slot, false);
                    ordered_by.take_if(|_| are_tied([slot, row], columns));
                }
                coming.extend(locked);
                let copy = pg_sys::ExecCopySlotMinimalTuple(row);
                bytes += (*copy).t_len as usize;
                rows.push_back(copy);
                (rows.len() as u64) < wanted.min(MOST_ROWS) && bytes < MOST_BYTES
            });
            let had = (callbacks().rows_locked)();
            if ordered_by.is_none() {
                preclaim::lock_all(&coming, had, readers);
            }
            Some(Self { rows, slot, is_complete, had })
        }
    }

    /// Whether the next row comes from here.
    pub(super) fn is_due(&self) -> bool {
        self.is_complete || !self.rows.is_empty()
    }

    /// Frees what is left of its rows, as of one that a join has skipped.
    pub(super) fn end(&self) {
        (callbacks().drop_preclaims)(self.had);
    }

    /// That row; null at the end.
    ///
    /// # Safety
    /// The query still runs.
    pub(super) unsafe fn pop(&mut self) -> *mut TupleTableSlot {
        let Some(row) = self.rows.pop_front() else {
            self.end();
            return core::ptr::null_mut();
        };
        // SAFETY: the caller's promise; the copy outlives its use in the slot.
        unsafe { pg_sys::ExecForceStoreMinimalTuple(row, self.slot, false) };
        self.slot
    }
}
