//! How much a receiver searches for one transaction. A few rows may need scans of large tables, and all that follows from
//! their node would wait for that: then it is left to a worker.
//!
//! It is told beforehand, from plans and sizes. A timer would raise its error anywhere, also while caches are renewed.

use crate::pg::{bgworker, parse, plan_tree};
use core::cell::Cell;
use pgrx::pg_sys::{self, NodeTag};

/// In the planner's units: about 2,000 pages that are read one after the other, or 600 look-ups in an index.
const BUDGET: f64 = 5_000.0;
/// What a page costs with its rows.
const PAGE: f64 = 2.5;

thread_local! {
    /// What is left, where there is a budget.
    static LEFT: Cell<Option<f64>> = const { Cell::new(None) };
}

/// Runs `work` on the budget. It must catch its errors.
pub(crate) fn within<R>(work: impl FnOnce() -> R) -> R {
    LEFT.set(Some(BUDGET));
    let result = work();
    LEFT.set(None);
    result
}

/// Before a search that has this `cost`: an ERROR if that is more than is left.
fn spend(cost: impl FnOnce() -> f64) {
    let Some(left) = LEFT.get().map(|left| left - cost()) else { return };
    LEFT.set(Some(left));
    if left < 0.0 {
        bgworker::leave_to_worker();
    }
}

/// The same before so many pages are read.
pub(super) fn spend_pages(pages: impl FnOnce() -> u32) {
    spend(|| f64::from(pages()) * PAGE);
}

/// The same before a query looks for its first row, which mostly is not there.
///
/// # Safety
/// A kept plan of one query, where it could be executed: planning computes what is constant.
pub(super) unsafe fn spend_on(plan: pg_sys::SPIPlanPtr) {
    let cost_of = |node: &pg_sys::Plan| match node.type_ {
        NodeTag::T_SeqScan => node.total_cost,
        // The index leads to more rows than are wanted, and all of them are read.
        NodeTag::T_IndexScan | NodeTag::T_IndexOnlyScan | NodeTag::T_BitmapHeapScan
            if !node.qual.is_null() =>
        {
            node.total_cost
        }
        NodeTag::T_IndexScan | NodeTag::T_IndexOnlyScan | NodeTag::T_BitmapIndexScan => {
            // SAFETY: its tag says so.
            match unsafe { has_prefix(node) } {
                // The planner counts all the rows that a key has on average.
                true => node.total_cost / node.plan_rows.max(1.0),
                false => node.total_cost,
            }
        }
        _ => 0.0,
    };
    // SAFETY: the caller's promise; the reference belongs to the current resource owner. The server plans anew if a table or
    // a partition has changed.
    spend(|| unsafe {
        let generic = pg_sys::SPI_plan_get_cached_plan(plan);
        let statements = parse::elements::<pg_sys::PlannedStmt>((*generic).stmt_list);
        let nodes = statements.into_iter().flat_map(|one| plan_tree::all(&*one));
        let cost = nodes.map(|node| cost_of(&*node)).sum();
        pg_sys::ReleaseCachedPlan(generic, pg_sys::CurrentResourceOwner);
        cost
    });
}

/// Whether a scan knows values of the first columns of its index, and of no later one. Otherwise it passes over other keys.
///
/// # Safety
/// A scan of an index, in a plan.
unsafe fn has_prefix(scan: *const pg_sys::Plan) -> bool {
    // SAFETY: the tags say what the nodes are. The only columns in these conditions are those of the index.
    unsafe {
        let conditions = match (*scan).type_ {
            NodeTag::T_IndexScan => (*scan.cast::<pg_sys::IndexScan>()).indexqual,
            NodeTag::T_IndexOnlyScan => (*scan.cast::<pg_sys::IndexOnlyScan>()).indexqual,
            _ => (*scan.cast::<pg_sys::BitmapIndexScan>()).indexqual,
        };
        let columns = parse::elements::<pg_sys::Var>(pg_sys::pull_var_clause(conditions.cast(), 0));
        let columns: Vec<i16> = columns.into_iter().map(|column| (*column).varattno).collect();
        columns.iter().max().is_some_and(|last| (1..*last).all(|before| columns.contains(&before)))
    }
}
