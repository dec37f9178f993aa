//! Which statements may leave it to the votes whether another node has their row (specs/adr/0316).

use crate::pg::parse::elements;
use crate::rows::lookups;
use crate::transaction::{statement_hooks, statement_retry};
use core::ptr::null_mut;
use pgrx::pg_sys;

/// Whether nobody could tell a second execution of this UPDATE from a wait. It must wait for nothing once it has its row:
/// another one that has the row, too, would wait behind it, and the votes would refuse whoever is at the end of that line.
///
/// # Safety
/// The top of the query is about to update a row of this table, whose indexes are open.
pub(super) unsafe fn is_possible(
    query: &pg_sys::QueryDesc,
    table: *mut pg_sys::ResultRelInfo,
) -> bool {
    // SAFETY: the caller's promise.
    unsafe {
        let relation = (*table).ri_RelationDesc;
        !statement_hooks::keeps_its_snapshot()
            && statement_retry::is_certain(query.plannedstmt)
            && !has_triggers(&*table)
            && !has_exclusions(&*table)
            && !(*(*query.planstate).plan.cast::<pg_sys::ModifyTable>()).partColsUpdated
            && lookups::reads_one_row(query, relation)
            && !sets_foreign_key(relation, pg_sys::ExecGetAllUpdatedCols(table, query.estate))
            && !checks_call_functions(relation)
    }
}

/// # Safety
/// The table's indexes are open.
unsafe fn has_exclusions(table: &pg_sys::ResultRelInfo) -> bool {
    // SAFETY: the caller's promise; there are so many.
    let index = |at| unsafe { (*table.ri_IndexRelationInfo.add(at)).as_ref() };
    (0..table.ri_NumIndices as usize)
        .filter_map(index)
        .any(|index| !index.ii_ExclusionOps.is_null())
}

/// # Safety
/// The table is open, and these columns of it are `set`.
unsafe fn sets_foreign_key(table: pg_sys::Relation, set: *const pg_sys::Bitmapset) -> bool {
    // SAFETY: the caller's promise; nothing that could change the cached list happens while it is read.
    unsafe {
        elements::<pg_sys::ForeignKeyCacheInfo>(pg_sys::RelationGetFKeyList(table))
            .into_iter()
            .flat_map(|key| (*key).conkey.into_iter().take((*key).nkeys as usize))
            .any(|column| {
                pg_sys::bms_is_member(
                    i32::from(column) - pg_sys::FirstLowInvalidHeapAttributeNumber,
                    set,
                )
            })
    }
}

/// Whether they call one that is volatile or not built in. No plan names these.
///
/// # Safety
/// The table is open.
pub(super) unsafe fn checks_call_functions(table: pg_sys::Relation) -> bool {
    // SAFETY: the caller's promise; it has so many checks. What is made here lives as long as the query.
    unsafe {
        let Some(all) = (*(*table).rd_att).constr.as_ref() else { return false };
        (0..usize::from(all.num_check)).any(|at| {
            let (mut tables, mut functions, mut has_policies) = (null_mut(), null_mut(), false);
            let check = pg_sys::stringToNode((*all.check.add(at)).ccbin);
            pg_sys::extract_query_dependencies(
                check.cast(),
                &raw mut tables,
                &raw mut functions,
                &raw mut has_policies,
            );
            !functions.is_null() || pg_sys::contain_volatile_functions(check.cast())
        })
    }
}

/// Whether an update that moves no row fires others than those of constraints.
///
/// # Safety
/// The table is open.
unsafe fn has_triggers(table: &pg_sys::ResultRelInfo) -> bool {
    // SAFETY: the caller's promise; a description has so many triggers, and one at least.
    unsafe {
        let own = table.ri_TrigDesc.as_ref();
        let roots = table.ri_RootResultRelInfo.as_ref().and_then(|root| root.ri_TrigDesc.as_ref());
        own.into_iter()
            .chain(roots)
            .flat_map(|all| core::slice::from_raw_parts(all.triggers, all.numtriggers as usize))
            .any(|trigger| {
                !trigger.tgisinternal && trigger.tgtype as u32 & pg_sys::TRIGGER_TYPE_UPDATE != 0
            })
    }
}
