//! How much a receiver searches for one transaction. A few rows may need scans of large tables, and all that follows from
//! their node would wait for that: then it is left to a worker.
//!
//! It is told beforehand, from plans and sizes. A timer would raise its error anywhere, also while caches are renewed.

use crate::pg::bgworker;
use core::cell::Cell;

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
pub(super) fn spend(cost: impl FnOnce() -> f64) {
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
