//! Walks plans that have no state yet, for which the server has no walker.

use super::parse::elements;
use pgrx::pg_sys::{self, NodeTag};
use smallvec::SmallVec;

/// The plans in a list. Subplans that are not used are null.
///
/// # Safety
/// It is part of a plan, which stays as it is meanwhile.
pub(crate) unsafe fn plans(list: *mut pg_sys::List) -> impl Iterator<Item = *mut pg_sys::Plan> {
    // SAFETY: the caller's promise.
    unsafe { elements(list) }.into_iter()
}

/// The [`nodes`] of a statement, with those of its subplans.
///
/// # Safety
/// As [`plans`].
pub(crate) unsafe fn all(
    statement: &pg_sys::PlannedStmt,
) -> impl Iterator<Item = *mut pg_sys::Plan> {
    // SAFETY: the caller's promise.
    unsafe { nodes(plans(statement.subplans).chain([statement.planTree])) }
}

/// The nodes of these plans, but for those below an extension's.
///
/// # Safety
/// As [`plans`].
pub(crate) unsafe fn nodes(
    tops: impl Iterator<Item = *mut pg_sys::Plan>,
) -> impl Iterator<Item = *mut pg_sys::Plan> {
    let mut open: SmallVec<_, 8> = tops.collect();
    // SAFETY: the caller's promise; the tags say what the nodes are.
    core::iter::from_fn(move || unsafe {
        let plan = core::iter::from_fn(|| open.pop()).find(|plan| !plan.is_null())?;
        match (*plan).type_ {
            NodeTag::T_Append => open.extend(plans((*plan.cast::<pg_sys::Append>()).appendplans)),
            NodeTag::T_MergeAppend => {
                open.extend(plans((*plan.cast::<pg_sys::MergeAppend>()).mergeplans));
            }
            NodeTag::T_SubqueryScan => open.push((*plan.cast::<pg_sys::SubqueryScan>()).subplan),
            NodeTag::T_CustomScan | NodeTag::T_ForeignScan => {}
            _ => open.extend([(*plan).lefttree, (*plan).righttree]),
        }
        Some(plan)
    })
}
