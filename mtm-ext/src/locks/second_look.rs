//! The server looks at a row's newer version with a copy of the plan (EvalPlanQual), whose subqueries lock rows of their own.
//!
//! No hook sees that copy. So the plan from which it is made gets a custom scan on top, which hands the rows through, and
//! whose callback comes when the copy is ready.

use crate::pg::compat;
use crate::pg::parse::elements;
use core::ffi::{c_int, c_void};
use pgrx::pg_sys::{self, CustomScanState, NodeTag};

/// Is called with a plan that is about to run.
type Watch = unsafe fn(*mut pg_sys::PlanState);

/// The top of the plan for second looks. The original is its left tree.
#[repr(C)]
struct Top {
    scan: pg_sys::CustomScan,
    of_plan: pg_sys::CustomScanMethods,
    of_state: pg_sys::CustomExecMethods,
    watch: Watch,
}

/// Has `watch` called with each copy of a part of this plan, and with those of its subqueries, if one of these locks rows.
///
/// # Safety
/// The plan is about to run.
pub(super) unsafe fn watch_copies(plan: *mut pg_sys::PlanState, mut watch: Watch) {
    // SAFETY: the caller's promise.
    unsafe {
        if subqueries((*plan).state).any(|one| locks(one, core::ptr::null_mut())) {
            visit(plan, (&raw mut watch).cast());
        }
    }
}

/// Those that may run again, which no WITH query does that writes. The walker does not find a WITH query from its reader.
///
/// # Safety
/// The query is ready to run.
unsafe fn subqueries(estate: *mut pg_sys::EState) -> impl Iterator<Item = *mut pg_sys::PlanState> {
    // SAFETY: the caller's promise; it has null for those that the plan does not use.
    unsafe {
        let all = elements::<pg_sys::PlanState>((*estate).es_subplanstates).into_iter();
        all.filter(|one| one.as_ref().is_some_and(|one| one.type_ != NodeTag::T_ModifyTableState))
    }
}

/// The server's walker calls it, and raises an ERROR when the stack is too deep.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn visit(node: *mut pg_sys::PlanState, watch: *mut c_void) -> bool {
    // SAFETY: a node of that plan or null, and the function of `watch_copies`.
    unsafe {
        let second = match node.as_ref().map(|node| node.type_) {
            None => return false,
            Some(NodeTag::T_ModifyTableState) => {
                Some(&raw mut (*node.cast::<pg_sys::ModifyTableState>()).mt_epqstate)
            }
            Some(NodeTag::T_LockRowsState) => {
                Some(&raw mut (*node.cast::<pg_sys::LockRowsState>()).lr_epqstate)
            }
            Some(_) => None,
        };
        // The walker comes to a subquery once for each of its uses.
        if let Some(second) = second
            && (*second).plan == (*(*node).plan).lefttree
        {
            put_on_top(second, *watch.cast::<Watch>());
        }
        compat::walk_plan_state(node, visit, watch)
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn locks(node: *mut pg_sys::PlanState, none: *mut c_void) -> bool {
    // SAFETY: a node of that plan, or null.
    !node.is_null()
        && unsafe {
            (*node).type_ == NodeTag::T_LockRowsState || compat::walk_plan_state(node, locks, none)
        }
}

/// # Safety
/// It has a plan, and no copy yet.
unsafe fn put_on_top(second: *mut pg_sys::EPQState, watch: Watch) {
    const NAME: &core::ffi::CStr = c"multimaster";
    // SAFETY: the caller's promise. The plan may be a cached one, and stays as it is; `second` is this query's own, and
    // goes with this memory.
    unsafe {
        let (original, memory) = ((*second).plan, (*(*second).parentestate).es_query_cxt);
        let top = pg_sys::MemoryContextAlloc(memory, size_of::<Top>()).cast::<Top>();
        let plan = pg_sys::Plan {
            type_: NodeTag::T_CustomScan,
            lefttree: original,
            // The server computes these for the copy.
            extParam: (*original).extParam,
            allParam: (*original).allParam,
            ..Default::default()
        };
        top.write(Top {
            scan: pg_sys::CustomScan {
                scan: pg_sys::Scan { plan, ..Default::default() },
                methods: &raw const (*top).of_plan,
                ..Default::default()
            },
            of_plan: pg_sys::CustomScanMethods {
                CustomName: NAME.as_ptr(),
                CreateCustomScanState: Some(create),
            },
            of_state: pg_sys::CustomExecMethods {
                CustomName: NAME.as_ptr(),
                BeginCustomScan: Some(begin),
                ExecCustomScan: Some(next_row),
                ReScanCustomScan: Some(rescan),
                EndCustomScan: Some(end),
                ..Default::default()
            },
            watch,
        });
        (*second).plan = top.cast();
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn create(top: *mut pg_sys::CustomScan) -> *mut pg_sys::Node {
    // SAFETY: only a `Top` has this function. The memory in use is the copy's.
    unsafe {
        let state = pg_sys::palloc0(size_of::<CustomScanState>()).cast::<CustomScanState>();
        (*state).ss.ps.type_ = NodeTag::T_CustomScanState;
        (*state).methods = &raw const (*top.cast::<Top>()).of_state;
        state.cast()
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn begin(
    state: *mut CustomScanState,
    estate: *mut pg_sys::EState,
    flags: c_int,
) {
    // SAFETY: the server's arguments, for a `Top`. It has made the copies of all subqueries before.
    unsafe {
        let top = (*state).ss.ps.plan;
        let copy = pg_sys::ExecInitNode((*top).lefttree, estate, flags);
        (*state).ss.ps.lefttree = copy;
        for plan in subqueries(estate).chain([copy]) {
            ((*top.cast::<Top>()).watch)(plan);
        }
    }
}

/// A plain frame: errors pass as they are.
unsafe extern "C-unwind" fn next_row(state: *mut CustomScanState) -> *mut pg_sys::TupleTableSlot {
    // SAFETY: `begin` has made the copy, and `rescan` leaves it no parameter that has changed.
    unsafe {
        let copy = (*state).ss.ps.lefttree;
        (*copy).ExecProcNode.map_or(core::ptr::null_mut(), |next| next(copy))
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn rescan(state: *mut CustomScanState) {
    // SAFETY: `begin` has made the copy; the server has told it which parameters have changed.
    unsafe { pg_sys::ExecReScan((*state).ss.ps.lefttree) }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn end(state: *mut CustomScanState) {
    // SAFETY: `begin` has made the copy.
    unsafe { pg_sys::ExecEndNode((*state).ss.ps.lefttree) }
}
