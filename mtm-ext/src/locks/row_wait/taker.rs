//! Who takes the rows of a watched plan, and which rows of tables these stand for.

use super::marked_rows;
use super::preclaim::Coming;
use super::row_names::hidden;
use crate::locks::shared_rows;
use mtm_node::lock_manager::{Purpose, Strength};
use pgrx::pg_sys::{self, CmdType, NodeTag, Oid, TupleTableSlot, XLTW_Oper};

/// Who takes the rows of a plan.
#[derive(Clone, Copy, Debug)]
pub(super) enum Taker {
    Changes(*mut pg_sys::ModifyTableState),
    Inserts(*mut pg_sys::ModifyTableState),
    Locks(*mut pg_sys::LockRowsState),
    /// A MERGE, which decides later whether it changes them.
    Merges,
}

impl Taker {
    /// Whether the query has nothing above it.
    pub(super) fn is_top_of(self, query: &pg_sys::QueryDesc) -> bool {
        match self {
            Self::Changes(state) | Self::Inserts(state) => query.planstate == state.cast(),
            Self::Locks(state) => query.planstate == state.cast(),
            Self::Merges => false,
        }
    }

    /// Whether the change that its rows are for may fire triggers or call volatile functions between two rows.
    ///
    /// # Safety
    /// That query runs.
    pub(super) unsafe fn runs_functions(self, query: &pg_sys::QueryDesc) -> bool {
        // SAFETY: the caller's promise; the tag says what the top is.
        unsafe {
            match (self, (*query.planstate).type_) {
                (Self::Changes(state), _) => change_runs_functions(state),
                _ if (*query.plannedstmt).hasModifyingCTE => true,
                (_, NodeTag::T_ModifyTableState) => change_runs_functions(query.planstate.cast()),
                _ => false,
            }
        }
    }

    /// The rows of replicated tables that it is going to lock for one of the plan.
    ///
    /// # Safety
    /// The plan below it has just given that.
    pub(super) unsafe fn coming(self, slot: *mut TupleTableSlot) -> Vec<Coming> {
        // SAFETY: the caller's promise.
        unsafe {
            pg_sys::slot_getallattrs(slot);
            match self {
                Self::Changes(state) => {
                    let deletes = (*state).operation == CmdType::CMD_DELETE;
                    let row = changed_row(state, slot).map(|(target, place)| Coming {
                        table: (*target).ri_RelationDesc,
                        place: *place.cast_mut_ptr(),
                        strength: if deletes { Strength::Update } else { Strength::NoKeyUpdate },
                        purpose: Purpose::Change,
                        operation: operation(&*target, deletes),
                    });
                    row.into_iter().collect()
                }
                Self::Locks(state) => marked_rows::coming(state, slot),
                Self::Inserts(_) | Self::Merges => Vec::new(),
            }
        }
    }
}

/// Whether it may fire triggers or call volatile functions for a row.
///
/// # Safety
/// Its query runs.
unsafe fn change_runs_functions(state: *mut pg_sys::ModifyTableState) -> bool {
    // SAFETY: the caller's promise; it has so many open tables.
    unsafe {
        let plan = &*(*state).ps.plan.cast::<pg_sys::ModifyTable>();
        let tables =
            core::slice::from_raw_parts((*state).resultRelInfo, (*state).mt_nrels as usize);
        let deletes = match (*state).operation {
            CmdType::CMD_DELETE => true,
            CmdType::CMD_UPDATE => false,
            _ => return true,
        };
        // A row that moves fires the triggers of its new partition.
        plan.partColsUpdated
            || tables.iter().any(|table| has_before_trigger(table, deletes))
            || pg_sys::contain_volatile_functions(plan.returningLists.cast())
    }
}

/// What the server would wait to do with a row that it is to change. It locks that first for a BEFORE trigger.
///
/// # Safety
/// The table is open.
pub(super) unsafe fn operation(table: &pg_sys::ResultRelInfo, deletes: bool) -> XLTW_Oper::Type {
    // SAFETY: the caller's promise.
    match (unsafe { has_before_trigger(table, deletes) }, deletes) {
        (true, _) => XLTW_Oper::XLTW_Lock,
        (false, true) => XLTW_Oper::XLTW_Delete,
        (false, false) => XLTW_Oper::XLTW_Update,
    }
}

/// Whether one fires for each row that it `deletes`, or else updates.
///
/// # Safety
/// The table is open.
unsafe fn has_before_trigger(table: &pg_sys::ResultRelInfo, deletes: bool) -> bool {
    // SAFETY: the caller's promise.
    let all = unsafe { table.ri_TrigDesc.as_ref() };
    all.is_some_and(
        |all| if deletes { all.trig_delete_before_row } else { all.trig_update_before_row },
    )
}

/// The table and the place of the row that an UPDATE or a DELETE is about to change, if that is replicated.
///
/// # Safety
/// The plan below `state` has just given this row, whose attributes are all there.
pub(super) unsafe fn changed_row(
    state: *mut pg_sys::ModifyTableState,
    slot: *mut TupleTableSlot,
) -> Option<(*mut pg_sys::ResultRelInfo, pg_sys::Datum)> {
    // SAFETY: the caller's promise; the state's result relations are open while it runs.
    unsafe {
        let target = match hidden(slot, (*state).mt_resultOidAttno) {
            Some(table) => pg_sys::ExecLookupResultRelByOid(
                state,
                Oid::from(table.value() as u32),
                true,
                false,
            ),
            None => (*state).resultRelInfo,
        };
        let info = target.as_ref()?;
        let place = hidden(slot, i32::from(info.ri_RowIdAttNo))?;
        shared_rows::is_shared(info.ri_RelationDesc).then_some((target, place))
    }
}
