//! Scans of indexes whose keys are computed while the query runs, as on the inner side of a join. They wait for promised
//! commits when their keys are known, and so only for those of their rows (specs/adr/0123).

use super::snapshot::{is_partial, show_more};
use crate::pg::compat::walk_plan_state;
use crate::pg::parse::{elements, tag};
use crate::rows::lookups::{self, Places};
use core::cell::Cell;
use core::ffi::c_void;
use mtm_node::reach::Reads;
use pgrx::pg_sys::{self, NodeTag, PlanState, TupleTableSlot};

/// The server's functions without the guard that turns their errors into panics.
mod server {
    use super::PlanState;

    unsafe extern "C-unwind" {
        /// `executor/executor.h`.
        pub(super) fn ExecReScan(node: *mut PlanState);
    }
}

const KINDS: [NodeTag; 3] =
    [NodeTag::T_IndexScanState, NodeTag::T_IndexOnlyScanState, NodeTag::T_BitmapHeapScanState];

thread_local! {
    /// What fetches rows for each of these [`KINDS`].
    static REAL: [Cell<pg_sys::ExecProcNodeMtd>; 3] = const { [const { Cell::new(None) }; 3] };
}

/// Whether the scans of a plan that is about to start can wait by themselves. Those of workers cannot, and who writes or
/// locks may run a copy of them for a newer version. A cursor would show what was decided after its statement had ended.
///
/// # Safety
/// Within the hook that starts it.
pub(super) unsafe fn can_wait(plan: &pg_sys::PlannedStmt) -> bool {
    // SAFETY: a variable of this process; a portal has a name, which is empty for a driver's statement.
    let is_cursor = unsafe { pg_sys::ActivePortal.as_ref() }
        .is_some_and(|portal| portal.visible && unsafe { *portal.name } != 0);
    !plan.parallelModeNeeded
        && plan.resultRelations.is_null()
        && plan.rowMarks.is_null()
        && !is_cursor
}

/// Lets the scans of these places wait.
///
/// # Safety
/// The query has been started, and has not run yet.
#[pgrx::pg_guard]
pub(super) unsafe extern "C-unwind" fn watch(query: *mut pg_sys::QueryDesc, places: &mut Places) {
    // SAFETY: the caller's promise. Some subplans are no node's, as those that only prune partitions.
    unsafe {
        let subplans = elements::<PlanState>((*(*query).estate).es_subplanstates);
        for top in subplans.into_iter().chain([(*query).planstate]) {
            visit(top, (&raw mut *places).cast());
        }
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn visit(node: *mut PlanState, places: *mut c_void) -> bool {
    // SAFETY: null or a node that has not run, read as what its tag says. On its first call the server takes from this field
    // what it calls from then on.
    unsafe {
        let Some(real) = node.as_ref().and_then(|node| node.ExecProcNodeReal) else { return false };
        let place = || (*(*node).plan.cast::<pg_sys::Scan>()).scanrelid as usize;
        if let Some(kind) = kind(node)
            && (*places.cast::<Places>()).contains(place())
            && real as usize != next_row as *const () as usize
        {
            let known = REAL.with(|all| all[kind].get()).unwrap_or(real);
            if known as usize == real as usize {
                REAL.with(|all| all[kind].set(Some(real)));
                (*node).ExecProcNodeReal = Some(next_row);
            } else if is_partial((*(*node).state).es_snapshot) {
                // Another extension has its own function there.
                show_more((*(*node).state).es_snapshot, &Reads::ALL);
            }
        }
        walk_plan_state(node, visit, places)
    }
}

/// # Safety
/// A node of a plan's state.
unsafe fn kind(node: *mut PlanState) -> Option<usize> {
    // SAFETY: the caller's promise.
    let tag = unsafe { tag(node) };
    KINDS.iter().position(|kind| *kind == tag)
}

/// A plain frame, so that errors of the server pass through it as they are.
unsafe extern "C-unwind" fn next_row(node: *mut PlanState) -> *mut TupleTableSlot {
    // SAFETY: `visit` has stored the function of this kind of scan before it put this one in its place.
    unsafe {
        if is_partial((*(*node).state).es_snapshot) && begins(node) {
            let lookup = Lookup::of(node);
            // As the scan would in a moment.
            if !lookup.is_ready {
                server::ExecReScan(lookup.node);
            }
            await_rows(node);
        }
        let real = kind(node).and_then(|kind| REAL.with(|all| all[kind].get()));
        real.unwrap_unchecked()(node)
    }
}

/// Whether a scan may have other keys than for its last row.
///
/// # Safety
/// It is of one of the [`KINDS`].
unsafe fn begins(node: *mut PlanState) -> bool {
    // SAFETY: the caller's promise. Who lets a scan begin again empties its slot.
    unsafe {
        if tag(node) == NodeTag::T_BitmapHeapScanState {
            return !(*node.cast::<pg_sys::BitmapHeapScanState>()).initialized;
        }
        let slot = (*node.cast::<pg_sys::ScanState>()).ss_ScanTupleSlot;
        u32::from((*slot).tts_flags) & pg_sys::TTS_FLAG_EMPTY != 0
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn await_rows(node: *mut PlanState) {
    // SAFETY: a scan whose keys have been computed. A function may have waited for that, and left nothing to wait for.
    unsafe {
        let snapshot = (*(*node).state).es_snapshot;
        if !is_partial(snapshot) {
            return;
        }
        let Lookup { index, keys, count, .. } = Lookup::of(node);
        let keys = if count == 0 { &[] } else { core::slice::from_raw_parts(keys, count as usize) };
        let table = (*node.cast::<pg_sys::ScanState>()).ss_currentRelation;
        show_more(snapshot, &lookups::wanted_now(&*table, &*index, keys));
    }
}

/// What a scan asks of its index.
struct Lookup {
    /// What computes the keys, and whether it has.
    node: *mut PlanState,
    is_ready: bool,
    index: pg_sys::Relation,
    keys: *const pg_sys::ScanKeyData,
    count: i32,
}

impl Lookup {
    /// # Safety
    /// A running scan of one of the [`KINDS`], with one index.
    unsafe fn of(node: *mut PlanState) -> Self {
        // SAFETY: the caller's promise; the tag says what it is.
        unsafe {
            match tag(node) {
                NodeTag::T_IndexScanState => {
                    let scan = &*node.cast::<pg_sys::IndexScanState>();
                    Self {
                        node,
                        is_ready: scan.iss_NumRuntimeKeys == 0 || scan.iss_RuntimeKeysReady,
                        index: scan.iss_RelationDesc,
                        keys: scan.iss_ScanKeys,
                        count: scan.iss_NumScanKeys,
                    }
                }
                NodeTag::T_IndexOnlyScanState => {
                    let scan = &*node.cast::<pg_sys::IndexOnlyScanState>();
                    Self {
                        node,
                        is_ready: scan.ioss_NumRuntimeKeys == 0 || scan.ioss_RuntimeKeysReady,
                        index: scan.ioss_RelationDesc,
                        keys: scan.ioss_ScanKeys,
                        count: scan.ioss_NumScanKeys,
                    }
                }
                _ => {
                    let node = (*node).lefttree;
                    let scan = &*node.cast::<pg_sys::BitmapIndexScanState>();
                    let is_ready = (*node).chgParam.is_null()
                        && (scan.biss_NumRuntimeKeys == 0 || scan.biss_RuntimeKeysReady);
                    // An index that takes no arrays is given one element after the other: no key tells of all.
                    let has_all = scan.biss_NumArrayKeys == 0;
                    Self {
                        node,
                        is_ready: is_ready || !has_all,
                        index: scan.biss_RelationDesc,
                        keys: scan.biss_ScanKeys,
                        count: if has_all { scan.biss_NumScanKeys } else { 0 },
                    }
                }
            }
        }
    }
}
