//! The moments before the server looks into an index for a row's values, and before it makes the row's entry.
//!
//! No hook sees these, but the condition of a partial index does. So an index of a running statement gets one of ours in
//! front of its own, in what the statement has noted of it.

use pgrx::pg_sys::{self, NodeTag};

/// Gets a row, its table and the place of the index. Says whether the server may leave out a look into that.
pub(super) type Listener = unsafe fn(
    *mut pg_sys::ModifyTableState,
    *mut pg_sys::ResultRelInfo,
    *mut pg_sys::TupleTableSlot,
    usize,
) -> bool;

#[repr(C)]
struct Condition {
    /// What the server knows of it.
    prepared: pg_sys::ExprState,
    /// That of the index itself, or null.
    own: *mut pg_sys::ExprState,
    info: *mut pg_sys::ResultRelInfo,
    at: usize,
    listener: Listener,
}

/// From now on `listener` is told whenever the condition of the index at this place is wanted.
///
/// # Safety
/// The table is one of `state`'s, and has an open index there.
pub(super) unsafe fn add(
    state: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
    at: usize,
    listener: Listener,
) {
    // SAFETY: the caller's promise. Of a prepared condition the server reads only the function; of the list, whether it
    // is empty.
    unsafe {
        let (estate, index) = ((*state).ps.state, &mut **(*info).ri_IndexRelationInfo.add(at));
        if ours(index).is_some() {
            return;
        }
        let before = pg_sys::MemoryContextSwitchTo((*estate).es_query_cxt);
        let own = pg_sys::ExecPrepareQual(index.ii_Predicate, estate);
        let prepared = pg_sys::ExprState {
            type_: NodeTag::T_ExprState,
            flags: pg_sys::EEO_FLAG_IS_QUAL as u8,
            evalfunc: Some(evaluate),
            parent: state.cast(),
            ..Default::default()
        };
        let condition = pg_sys::palloc(size_of::<Condition>()).cast::<Condition>();
        condition.write(Condition { prepared, own, info, at, listener });
        if index.ii_Predicate.is_null() {
            let always = pg_sys::makeBoolConst(true, false);
            index.ii_Predicate = pg_sys::lappend(core::ptr::null_mut(), always.cast());
        }
        index.ii_PredicateState = condition.cast();
        pg_sys::MemoryContextSwitchTo(before);
    }
}

/// Whether an index has a condition of its own.
///
/// # Safety
/// Its statement runs.
pub(super) unsafe fn is_partial(index: &pg_sys::IndexInfo) -> bool {
    // SAFETY: the caller's promise.
    unsafe { ours(index) }.map_or_else(|| !index.ii_Predicate.is_null(), |one| !one.own.is_null())
}

/// # Safety
/// As [`is_partial`].
unsafe fn ours(index: &pg_sys::IndexInfo) -> Option<&Condition> {
    // SAFETY: the caller's promise; only `add` gives this function to anything.
    unsafe {
        let function = index.ii_PredicateState.as_ref()?.evalfunc?;
        (function as usize == evaluate as *const () as usize)
            .then(|| &*index.ii_PredicateState.cast::<Condition>())
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn evaluate(
    prepared: *mut pg_sys::ExprState,
    context: *mut pg_sys::ExprContext,
    is_null: *mut bool,
) -> pg_sys::Datum {
    // SAFETY: the server calls it with what `add` has made, and with a row of that table in the context.
    unsafe {
        let (condition, row) = (&*prepared.cast::<Condition>(), (*context).ecxt_scantuple);
        let state = condition.prepared.parent.cast();
        let is_needless = (condition.listener)(state, condition.info, row, condition.at);
        // A row that gets entries has a place, so that none is left out whatever the listener believes.
        let is_stored = (*row).tts_tid.ip_posid != pg_sys::InvalidOffsetNumber;
        (*context).ecxt_scantuple = row;
        *is_null = false;
        ((is_stored || !is_needless) && pg_sys::ExecQual(condition.own, context)).into()
    }
}
