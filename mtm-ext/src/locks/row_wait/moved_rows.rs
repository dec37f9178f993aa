//! Rows that an update moves to another partition: they are deleted in one, and new in the other.
//!
//! The check of a partition's bounds sees what the server is about to store: behind BEFORE triggers, and again when the
//! row was made anew from a later version. So one of ours stands in its place.

use crate::pg::compat;
use pgrx::pg_sys::{self, CmdType, NodeTag};

/// Gets a new version that does not belong in its table.
type Leaves = unsafe fn(
    *mut pg_sys::ModifyTableState,
    *mut pg_sys::ResultRelInfo,
    *mut pg_sys::TupleTableSlot,
);

/// The server knows its first field.
#[repr(C)]
struct Bounds {
    prepared: pg_sys::ExprState,
    info: *mut pg_sys::ResultRelInfo,
    /// The server's own check; null until it has needed one.
    own: *mut pg_sys::ExprState,
    leaves: Leaves,
}

/// From now on rows that leave this table are handed over.
///
/// # Safety
/// The plan below `state` is watched, and the table is one of its own.
pub(super) unsafe fn watch(
    state: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
    leaves: Leaves,
) {
    // SAFETY: the caller's promise. Of a check the server reads only the flags and the function.
    unsafe {
        let may_move = (*(*(*info).ri_RelationDesc).rd_rel).relispartition
            && info != (*state).rootResultRelInfo
            && (*state).operation != CmdType::CMD_INSERT;
        let own = (*info).ri_PartitionCheckExpr;
        let function = own.as_ref().and_then(|own| own.evalfunc);
        if !may_move || function.is_some_and(|one| one as usize == check as *const () as usize) {
            return;
        }
        let prepared = pg_sys::ExprState {
            type_: NodeTag::T_ExprState,
            evalfunc: Some(check),
            parent: state.cast(),
            ..Default::default()
        };
        let context = (*(*state).ps.state).es_query_cxt;
        let bounds = pg_sys::MemoryContextAlloc(context, size_of::<Bounds>()).cast::<Bounds>();
        bounds.write(Bounds { prepared, info, own, leaves });
        (*info).ri_PartitionCheckExpr = bounds.cast();
    }
}

/// A plain frame: who leaves may wait for a row, and the errors of that wait pass as they are.
unsafe extern "C-unwind" fn check(
    prepared: *mut pg_sys::ExprState,
    context: *mut pg_sys::ExprContext,
    is_null: *mut bool,
) -> pg_sys::Datum {
    // SAFETY: the server calls it with what `watch` has made, and with a row of that table in the context. Its own check
    // is in place meanwhile; after an ERROR the query does not go on.
    unsafe {
        let (bounds, row) = (prepared.cast::<Bounds>(), (*context).ecxt_scantuple);
        let (state, info) = ((*prepared).parent.cast::<pg_sys::ModifyTableState>(), (*bounds).info);
        (*info).ri_PartitionCheckExpr = (*bounds).own;
        let stays = crate::pg::whole_errors::pass(|| {
            let stays = pg_sys::ExecPartitionCheck(info, row, (*state).ps.state, false);
            if !stays {
                ((*bounds).leaves)(state, info, row);
            }
            stays
        });
        (*bounds).own = core::mem::replace(&mut (*info).ri_PartitionCheckExpr, prepared);
        *is_null = false;
        stays.into()
    }
}

/// Gives `find` the row with the columns of the table that the statement names, whose partitions can be searched then.
///
/// # Safety
/// With what [`Leaves`] has got.
pub(super) unsafe fn route(
    state: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
    new: *mut pg_sys::TupleTableSlot,
    find: impl FnOnce(*mut pg_sys::TupleTableSlot),
) {
    // SAFETY: the caller's promise. What is needed to find partitions is made as the server makes it when the first
    // row moves: it takes both as they are, and releases them.
    unsafe {
        let (estate, root) = ((*state).ps.state, (*state).rootResultRelInfo);
        // The server keeps all this, and checks run in the memory of one row.
        let before = pg_sys::MemoryContextSwitchTo((*estate).es_query_cxt);
        if (*state).mt_partition_tuple_routing.is_null() {
            let table = (*root).ri_RelationDesc;
            (*state).mt_partition_tuple_routing =
                compat::ExecSetupPartitionTupleRouting(estate, table);
            (*state).mt_root_tuple_slot = pg_sys::table_slot_create(table, core::ptr::null_mut());
        }
        let map = pg_sys::ExecGetChildToRootMap(info);
        pg_sys::MemoryContextSwitchTo(before);
        let Some(map) = map.as_ref() else {
            return find(new);
        };
        let moved = pg_sys::execute_attr_map_slot(map.attrMap, new, (*state).mt_root_tuple_slot);
        find(moved);
        pg_sys::ExecClearTuple(moved);
    }
}
