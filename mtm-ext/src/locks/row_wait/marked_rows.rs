//! The rows of FOR UPDATE and its weaker kinds: one for each table of a join.
//!
//! The server locks them one after the other. So each is locked here before the next is asked for: who waits for one has
//! those before it on all nodes, and those behind it on none.

use super::preclaim::Coming;
use super::row_names::hidden;
use crate::locks::shared_rows;
use crate::pg::callbacks::{Got, Policy};
use crate::pg::parse::cells;
use crate::transaction::statement_hooks;
use core::ffi::CStr;
use mtm_node::lock_manager::{Purpose, Strength};
use pgrx::pg_sys::{self, LockWaitPolicy, TM_Result};
use smallvec::SmallVec;

/// Asks other nodes for the row at a place in a table.
type Ask<'a> = &'a dyn Fn(pg_sys::Relation, pg_sys::Datum, Strength, Policy) -> Got;

/// A row that the server is about to lock.
struct Marked {
    mark: *mut pg_sys::ExecRowMark,
    place: pg_sys::Datum,
    strength: Strength,
}

/// Whether a row of the plan is to be handed over: `false` if it is to be skipped.
///
/// # Safety
/// The plan below `state` has just given this row.
pub(super) unsafe fn lock(
    state: *mut pg_sys::LockRowsState,
    slot: *mut pg_sys::TupleTableSlot,
    ask: Ask<'_>,
) -> bool {
    let mut earlier = SmallVec::<Marked, 2>::new();
    // SAFETY: the caller's promise; the state's marks are of open tables.
    unsafe {
        for row in Marked::all(state, slot) {
            if shared_rows::is_shared((*row.mark).relation) {
                for one in earlier.drain(..) {
                    match one.take(state) {
                        TM_Result::TM_Ok => {}
                        // It may be free when the server tries, which would then go on unasked.
                        TM_Result::TM_WouldBlock => return false,
                        // The server comes no further, either.
                        _ => return true,
                    }
                }
                if !row.ask(ask) {
                    return false;
                }
            }
            earlier.push(row);
        }
    }
    true
}

/// Those of replicated tables that are locked for a row of the plan.
///
/// # Safety
/// As [`lock`].
pub(super) unsafe fn coming(
    state: *mut pg_sys::LockRowsState,
    slot: *mut pg_sys::TupleTableSlot,
) -> Vec<Coming> {
    // SAFETY: the caller's promise.
    unsafe {
        let coming = |Marked { mark, place, strength }| Coming {
            table: (*mark).relation,
            place: *place.cast_mut_ptr(),
            strength,
            purpose: Purpose::Hold,
            operation: pg_sys::XLTW_Oper::XLTW_Lock,
        };
        Marked::all(state, slot)
            .map(coming)
            .filter(|row| shared_rows::is_shared(row.table))
            .collect()
    }
}

/// The mark of the first replicated table that is locked for a row of the plan, and how.
///
/// # Safety
/// As [`lock`].
pub(super) unsafe fn first(
    state: *mut pg_sys::LockRowsState,
    slot: *mut pg_sys::TupleTableSlot,
) -> Option<(*mut pg_sys::ExecRowMark, Strength)> {
    // SAFETY: the caller's promise.
    let row = unsafe {
        Marked::all(state, slot).find(|row| shared_rows::is_shared((*row.mark).relation))
    };
    row.map(|row| (row.mark, row.strength))
}

/// Whether a statement says neither NOWAIT nor SKIP LOCKED.
///
/// # Safety
/// It is the planner's.
pub(super) unsafe fn all_wait(statement: &pg_sys::PlannedStmt) -> bool {
    // SAFETY: the caller's promise; the list holds what it is said to.
    unsafe {
        cells(statement.rowMarks).all(|cell| {
            (*cell.ptr_value.cast::<pg_sys::PlanRowMark>()).waitPolicy
                == LockWaitPolicy::LockWaitBlock
        })
    }
}

impl Marked {
    /// # Safety
    /// As [`lock`].
    unsafe fn all(
        state: *mut pg_sys::LockRowsState,
        slot: *mut pg_sys::TupleTableSlot,
    ) -> impl Iterator<Item = Self> {
        // SAFETY: the caller's promise; the list holds what it is said to.
        unsafe {
            let marks = cells((*state).lr_arowMarks);
            marks.filter_map(move |cell| Self::of(&*cell.ptr_value.cast(), slot))
        }
    }

    /// `None` if this mark locks no row of a table for this row of the plan.
    ///
    /// # Safety
    /// As [`lock`]; it is one of the state's marks.
    unsafe fn of(aux: &pg_sys::ExecAuxRowMark, slot: *mut pg_sys::TupleTableSlot) -> Option<Self> {
        // SAFETY: the caller's promise.
        unsafe {
            let mark = aux.rowmark;
            let strength = Strength::from_number(shared_rows::strength((*mark).markType)? as u8)?;
            // A row of another partition, or of another side of a join that has none.
            let table = hidden(slot, i32::from(aux.toidAttNo)).map(|oid| oid.value() as u32);
            if (*mark).rti != (*mark).prti && table != Some((*mark).relid.to_u32()) {
                return None;
            }
            let place = hidden(slot, i32::from(aux.ctidAttNo))?;
            let is_table =
                (*(*mark).relation.as_ref()?.rd_rel).relkind as u8 == pg_sys::RELKIND_RELATION;
            is_table.then_some(Self { mark, place, strength })
        }
    }

    /// Asks other nodes for it; `false` if it is to be skipped.
    ///
    /// # Safety
    /// As [`lock`].
    unsafe fn ask(&self, ask: Ask<'_>) -> bool {
        // SAFETY: the caller's promise.
        unsafe {
            let (table, waits) = ((*self.mark).relation, (*self.mark).waitPolicy);
            let policy =
                if waits == LockWaitPolicy::LockWaitBlock { Policy::Wait } else { Policy::Ask };
            let got = ask(table, self.place, self.strength, policy);
            if got == Got::Busy && waits != LockWaitPolicy::LockWaitSkip {
                let name =
                    CStr::from_ptr((*(*table).rd_rel).relname.data.as_ptr()).to_string_lossy();
                pgrx::ereport!(
                    ERROR,
                    pgrx::PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
                    format!("could not obtain lock on row in relation \"{name}\""),
                    "A transaction of another node has locked it."
                );
            }
            // It was locked a moment ago, and has gone during the round trip. If to another partition, the server would say 40001.
            let has_gone = got == Got::Needless
                && waits == LockWaitPolicy::LockWaitSkip
                && !statement_hooks::keeps_its_snapshot();
            got != Got::Busy && !has_gone
        }
    }

    /// Takes the server's lock, just as that is going to once more.
    ///
    /// # Safety
    /// As [`lock`].
    unsafe fn take(&self, state: *mut pg_sys::LockRowsState) -> TM_Result::Type {
        let mut flags = pg_sys::TUPLE_LOCK_FLAG_LOCK_UPDATE_IN_PROGRESS;
        if !statement_hooks::keeps_its_snapshot() {
            flags |= pg_sys::TUPLE_LOCK_FLAG_FIND_LAST_VERSION;
        }
        let mut failure = pg_sys::TM_FailureData::default();
        // SAFETY: the caller's promise. Strengths have the server's numbers. It changes the place, so it gets a copy; the slot
        // is the one that it uses for this mark, and empties before that.
        unsafe {
            let (mark, estate) = (&*self.mark, &*(*state).ps.state);
            let mut place = *self.place.cast_mut_ptr::<pg_sys::ItemPointerData>();
            let slot =
                pg_sys::EvalPlanQualSlot(&raw mut (*state).lr_epqstate, mark.relation, mark.rti);
            let result = pg_sys::table_tuple_lock(
                mark.relation,
                &raw mut place,
                estate.es_snapshot,
                slot,
                estate.es_output_cid,
                self.strength as pg_sys::LockTupleMode::Type,
                mark.waitPolicy,
                flags as u8,
                &raw mut failure,
            );
            pg_sys::ExecClearTuple(slot);
            result
        }
    }
}
