//! How many rows of a node in a plan are certain to be wanted: so many can be read ahead (specs/adr/0318).

use crate::pg::parse::cells;
use crate::pg::plan_tree;
use crate::transaction::statement_hooks;
use pgrx::pg_sys::{self, AggStrategy, NodeTag, PlanState};

/// As many as it has.
pub(super) const ALL: u64 = u64::MAX;

/// `None` if it may be left, or begun anew, after any row.
///
/// # Safety
/// The node belongs to this query, and has been asked for its first row.
pub(super) unsafe fn of(node: *mut PlanState, query: &pg_sys::QueryDesc) -> Option<u64> {
    let wanted = Some(statement_hooks::rows_wanted(query)?).filter(|count| *count != 0);
    let scrolls = (pg_sys::EXEC_FLAG_BACKWARD | pg_sys::EXEC_FLAG_REWIND).cast_signed();
    // SAFETY: the caller's promise.
    unsafe {
        if (*query.estate).es_top_eflags & scrolls != 0 {
            return None;
        }
        below(node, query.planstate, wanted.unwrap_or(ALL))
    }
}

/// The same, if so many are `wanted` of a node `above`. It looks only at children that run once.
///
/// # Safety
/// As [`of`]; the other one is null or of the same query.
unsafe fn below(node: *mut PlanState, above: *mut PlanState, wanted: u64) -> Option<u64> {
    if above == node {
        return Some(wanted);
    }
    // SAFETY: the caller's promise; the tags say what the nodes are. A limit is computed before rows are asked for.
    unsafe {
        let state = above.as_ref()?;
        let in_array = cells(state.initPlan)
            .map(|cell| &*cell.ptr_value.cast::<pg_sys::SubPlanState>())
            .filter(|one| (*one.subplan).subLinkType == pg_sys::SubLinkType::ARRAY_SUBLINK)
            .find_map(|one| below(node, one.planstate, ALL));
        if in_array.is_some() {
            return in_array;
        }
        let (child, wanted) = match state.type_ {
            NodeTag::T_ModifyTableState | NodeTag::T_SortState | NodeTag::T_HashState => {
                (state.lefttree, ALL)
            }
            NodeTag::T_AggState => match (*above.cast::<pg_sys::AggState>()).aggstrategy {
                AggStrategy::AGG_SORTED if wanted != ALL => return None,
                _ => (state.lefttree, ALL),
            },
            // Beside an empty hash table the other side is left.
            NodeTag::T_HashJoinState => (state.righttree, ALL),
            NodeTag::T_NestLoopState | NodeTag::T_UniqueState if wanted == ALL => {
                (state.lefttree, ALL)
            }
            NodeTag::T_LimitState => {
                let limit = &*above.cast::<pg_sys::LimitState>();
                let most = if limit.noCount { ALL } else { limit.count.unsigned_abs() };
                (state.lefttree, wanted.min(most).saturating_add(limit.offset.unsigned_abs()))
            }
            NodeTag::T_ResultState => (state.lefttree, wanted),
            NodeTag::T_SubqueryScanState => {
                ((*above.cast::<pg_sys::SubqueryScanState>()).subplan, wanted)
            }
            NodeTag::T_CteScanState if is_only_reader(state) => {
                ((*above.cast::<pg_sys::CteScanState>()).cteplanstate, wanted)
            }
            _ => return None,
        };
        below(node, child, wanted)
    }
}

/// Whether no other scan can have begun its query of WITH, for fewer rows.
///
/// # Safety
/// It is a CteScanState of a query that runs.
unsafe fn is_only_reader(scan: &PlanState) -> bool {
    // SAFETY: the caller's promise; the tag says what a node is.
    unsafe {
        let read = |plan: *mut pg_sys::Plan| {
            ((*plan).type_ == NodeTag::T_CteScan)
                .then(|| (*plan.cast::<pg_sys::CteScan>()).ctePlanId)
        };
        plan_tree::all(&*(*scan.state).es_plannedstmt)
            .all(|plan| plan == scan.plan || read(plan) != read(scan.plan))
    }
}
