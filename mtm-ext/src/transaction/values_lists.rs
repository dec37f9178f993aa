//! The functions of `VALUES` lists: the server prepares those of a row only when it gets there, and so tells of them late.

use crate::pg::compat::{expression_tree_walker, walk_plan_state};
use crate::pg::parse::{elements, tag};
use core::ffi::c_void;
use pgrx::pg_sys::{self, NodeTag, Oid};

struct Search {
    is_wanted: fn(Oid) -> bool,
    /// Those that were met, each once.
    domains: Vec<Oid>,
}

/// Whether such a list calls a function that `is_wanted`, perhaps in the check of a domain.
///
/// # Safety
/// The query has been started.
pub(super) unsafe fn call(query: &pg_sys::QueryDesc, is_wanted: fn(Oid) -> bool) -> bool {
    let mut search = Search { is_wanted, domains: Vec::new() };
    // SAFETY: the caller's promise; the walkers get the search, which nobody else uses meanwhile.
    unsafe {
        let entries = crate::pg::parse::cells((*query.plannedstmt).rtable);
        let mut entries = entries.map(|cell| cell.ptr_value.cast::<pg_sys::RangeTblEntry>());
        if !entries.any(|entry| (*entry).rtekind == pg_sys::RTEKind::RTE_VALUES) {
            return false;
        }
        let mut is_found = in_plan(query.planstate, (&raw mut search).cast());
        let mut next = 0;
        while let Some(domain) = search.domains.get(next).copied().filter(|_| !is_found) {
            is_found = in_checks(domain, (*query.estate).es_query_cxt, (&raw mut search).cast());
            next += 1;
        }
        is_found
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn in_plan(node: *mut pg_sys::PlanState, search: *mut c_void) -> bool {
    // SAFETY: a live node, read as what its tag says.
    unsafe {
        let list = || (*(*node).plan.cast::<pg_sys::ValuesScan>()).values_lists;
        tag(node) == NodeTag::T_ValuesScanState && walk(list().cast(), search)
            || walk_plan_state(node, in_plan, search)
    }
}

/// # Safety
/// The domain exists, and `memory` is that of a running query.
unsafe fn in_checks(domain: Oid, memory: pg_sys::MemoryContext, search: *mut c_void) -> bool {
    // SAFETY: the caller's promise. The server keeps the checks until that memory is freed, with the reference in it.
    unsafe {
        let size = size_of::<pg_sys::DomainConstraintRef>();
        let checks = pg_sys::MemoryContextAlloc(memory, size).cast();
        pg_sys::InitDomainConstraintRef(domain, checks, memory, false);
        let checks = elements::<pg_sys::DomainConstraintState>((*checks).constraints);
        checks.into_iter().any(|check| walk((*check).check_expr.cast(), search))
    }
}

/// # Safety
/// NULL or a planned expression, and a [`Search`].
unsafe fn walk(node: *mut pg_sys::Node, search: *mut c_void) -> bool {
    // SAFETY: the caller's promise; the walker has nothing to drop.
    unsafe { crate::ffi::pg_guard_ffi_boundary(|| in_expression(node, search)) }
}

/// A plain frame: errors pass through it as they are.
unsafe extern "C-unwind" fn in_expression(node: *mut pg_sys::Node, search: *mut c_void) -> bool {
    // SAFETY: as for `walk`; each node is read as what its tag says.
    unsafe {
        let Search { is_wanted, domains } = &mut *search.cast();
        let is_found = match tag(node) {
            NodeTag::T_FuncExpr => is_wanted((*node.cast::<pg_sys::FuncExpr>()).funcid),
            NodeTag::T_OpExpr | NodeTag::T_DistinctExpr | NodeTag::T_NullIfExpr => {
                is_wanted((*node.cast::<pg_sys::OpExpr>()).opfuncid)
            }
            NodeTag::T_ScalarArrayOpExpr => {
                is_wanted((*node.cast::<pg_sys::ScalarArrayOpExpr>()).opfuncid)
            }
            NodeTag::T_CoerceToDomain => {
                let domain = (*node.cast::<pg_sys::CoerceToDomain>()).resulttype;
                if !domains.contains(&domain) {
                    domains.push(domain);
                }
                false
            }
            _ => false,
        };
        is_found || expression_tree_walker(node, in_expression, search)
    }
}
