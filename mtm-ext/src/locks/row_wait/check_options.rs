//! Rows as the server is about to store them, and rows that a MERGE has decided to change.
//!
//! No hook sees these, but the checks of policies do: behind BEFORE triggers and generated columns, and without a copy.
//! So a table of a running statement gets one more such check, the last one, which every row passes.

use super::asked_indexes::Source;
use super::new_rows;
use super::{changed_values, with_watched};
use crate::pg::parse::elements;
use crate::pg::whole_errors;
use pgrx::pg_sys::{self, NodeTag, WCOKind};

/// From now on the rows of this table that get this kind of check are asked for.
///
/// # Safety
/// The plan below `state` is watched, and the table is one of its own.
pub(super) unsafe fn add(
    state: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
    kind: WCOKind::Type,
) {
    // SAFETY: the caller's promise. The server walks both lists side by side, and of a check that is passed it reads only
    // the kind and the function. The first list may be the plan's, which is not ours to change.
    unsafe {
        let mut all = elements((*info).ri_WithCheckOptionExprs).into_iter();
        if all.any(|one| is_ours(one) && kind_of(one) == kind) {
            return;
        }
        let before = pg_sys::MemoryContextSwitchTo((*(*state).ps.state).es_query_cxt);
        let option =
            pg_sys::palloc0(size_of::<pg_sys::WithCheckOption>()).cast::<pg_sys::WithCheckOption>();
        ((*option).type_, (*option).kind) = (NodeTag::T_WithCheckOption, kind);
        let prepared = pg_sys::palloc(size_of::<pg_sys::ExprState>()).cast::<pg_sys::ExprState>();
        prepared.write(pg_sys::ExprState {
            type_: NodeTag::T_ExprState,
            flags: pg_sys::EEO_FLAG_IS_QUAL as u8,
            evalfunc: Some(check),
            evalfunc_private: info.cast(),
            expr: option.cast(),
            parent: state.cast(),
            ..Default::default()
        });
        let options = pg_sys::list_copy((*info).ri_WithCheckOptions);
        (*info).ri_WithCheckOptions = pg_sys::lappend(options, option.cast());
        (*info).ri_WithCheckOptionExprs =
            pg_sys::lappend((*info).ri_WithCheckOptionExprs, prepared.cast());
        pg_sys::MemoryContextSwitchTo(before);
    }
}

/// Takes back what [`add`] has given this table.
///
/// # Safety
/// Its statement runs, and checks no row just now.
pub(super) unsafe fn remove_all(info: *mut pg_sys::ResultRelInfo) {
    // SAFETY: the caller's promise. Ours are the last ones; a list that has none stays as it is.
    unsafe {
        let all = elements((*info).ri_WithCheckOptionExprs).into_iter();
        let others = all.filter(|one| !is_ours(*one)).count() as i32;
        for list in [&raw mut (*info).ri_WithCheckOptions, &raw mut (*info).ri_WithCheckOptionExprs]
        {
            *list = pg_sys::list_truncate(*list, others);
        }
    }
}

/// # Safety
/// A check of a running statement, or null.
unsafe fn is_ours(prepared: *mut pg_sys::ExprState) -> bool {
    // SAFETY: the caller's promise.
    let function = unsafe { prepared.as_ref() }.and_then(|one| one.evalfunc);
    function.is_some_and(|function| function as usize == check as *const () as usize)
}

/// # Safety
/// [`add`] has made it.
unsafe fn kind_of(prepared: *mut pg_sys::ExprState) -> WCOKind::Type {
    // SAFETY: the caller's promise.
    unsafe { (*(*prepared).expr.cast::<pg_sys::WithCheckOption>()).kind }
}

/// A plain frame.
unsafe extern "C-unwind" fn check(
    prepared: *mut pg_sys::ExprState,
    context: *mut pg_sys::ExprContext,
    is_null: *mut bool,
) -> pg_sys::Datum {
    // SAFETY: the server calls it with what `add` has made, and with a row of that table in the context.
    unsafe {
        let row = (*context).ecxt_scantuple;
        let (state, info) = ((*prepared).parent.cast(), (*prepared).evalfunc_private.cast());
        whole_errors::pass(|| lock(state, info, kind_of(prepared), row));
        (*context).ecxt_scantuple = row;
        *is_null = false;
        true.into()
    }
}

/// # Safety
/// `state` checks this row of the table. Within [`whole_errors::pass`].
unsafe fn lock(
    state: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
    kind: WCOKind::Type,
    row: *mut pg_sys::TupleTableSlot,
) {
    // SAFETY: the caller's promise.
    unsafe {
        let now = with_watched((*state).ps.lefttree, |watched| {
            (!watched.enough).then_some((watched.inserting, watched.changing))
        });
        let Some((inserting, changing)) = now.flatten() else { return };
        match kind {
            WCOKind::WCO_RLS_INSERT_CHECK => new_rows::lock(state, info, row, inserting),
            WCOKind::WCO_RLS_UPDATE_CHECK if info == changing => {
                changed_values::lock(state, info, row);
            }
            WCOKind::WCO_RLS_UPDATE_CHECK => new_rows::lock(state, info, row, Source::Moves),
            WCOKind::WCO_RLS_MERGE_UPDATE_CHECK
                if changed_values::merges_by_values(state, info) =>
            {
                changed_values::expect(state, info);
            }
            _ => changed_values::lock_for_action(
                state,
                info,
                row,
                kind == WCOKind::WCO_RLS_MERGE_UPDATE_CHECK,
            ),
        }
    }
}
