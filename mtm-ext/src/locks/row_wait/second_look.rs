//! The server looks at a row's newer version with a copy of the plan (EvalPlanQual), whose subqueries lock rows of their own.
//!
//! No hook sees that copy. So where it may be needed, it is made here before the server does.

use crate::pg::compat;
use core::ffi::c_void;
use pgrx::pg_sys::{self, NodeTag};
use std::sync::OnceLock;

type Watch = unsafe fn(*mut pg_sys::PlanState);

static WATCH: OnceLock<Watch> = OnceLock::new();

/// This function is called with each copy before it runs, in the place of the hook. When the library is loaded.
pub(in crate::locks) fn show_copies_to(watch: Watch) {
    WATCH.get_or_init(|| watch);
}

/// # Safety
/// The plan is ready to run.
pub(super) unsafe fn has_locking_subquery(plan: *mut pg_sys::PlanState) -> bool {
    #[pgrx::pg_guard]
    unsafe extern "C-unwind" fn locks(node: *mut pg_sys::PlanState, none: *mut c_void) -> bool {
        // SAFETY: a node of that plan, or null.
        !node.is_null()
            && unsafe {
                (*node).type_ == NodeTag::T_LockRowsState
                    || compat::walk_plan_state(node, locks, none)
            }
    }
    // SAFETY: the caller's promise.
    unsafe {
        let statement = &*(*(*plan).state).es_plannedstmt;
        !statement.subplans.is_null()
            && !statement.rowMarks.is_null()
            && locks(plan, core::ptr::null_mut())
    }
}

/// Whether there is no copy yet, and making one runs no subquery that the statement has had no use for so far.
///
/// # Safety
/// It belongs to a node that runs.
pub(super) unsafe fn can_begin(second: *const pg_sys::EPQState) -> bool {
    // SAFETY: the caller's promise; its statement has a value for each parameter that a plan names.
    unsafe {
        let (wanted, values) =
            ((*(*second).plan).extParam, (*(*second).parentestate).es_param_exec_vals);
        let next =
            |last: &i32| Some(pg_sys::bms_next_member(wanted, *last)).filter(|one| *one >= 0);
        (*second).recheckestate.is_null()
            && core::iter::successors(next(&-1), next)
                .all(|one| (*values.add(one as usize)).execPlan.is_null())
    }
}

/// Makes the copy. The server finds it ready, and ends it with the plan.
///
/// # Safety
/// As [`can_begin`].
pub(super) unsafe fn begin(second: *mut pg_sys::EPQState) -> *mut pg_sys::PlanState {
    // SAFETY: the caller's promise.
    unsafe {
        pg_sys::EvalPlanQualBegin(second);
        let copy = (*second).recheckplanstate;
        if let Some(watch) = WATCH.get() {
            watch(copy);
        }
        copy
    }
}
