//! No question of ours casts a value of a user's type by a function. But one that was written for other columns is given
//! such casts by the parser, and even a function of the server, as `to_jsonb()`, may go on to one of the type's owner.
//! Nor is a whole row given to anything but `record_out()` or a bare `COALESCE`: without such a column, `x.to_jsonb` is a call.

use super::types;
use crate::pg::compat::{expression_tree_walker, query_tree_walker};
use crate::pg::parse::{elements, tag};
use core::ffi::c_void;
use pgrx::pg_sys::{self, CoercionForm, NodeTag};

/// Whether a plan has such a cast or row, or calls a user's function.
///
/// # Safety
/// A plan that has just been prepared.
pub(super) unsafe fn are_in(plan: pg_sys::SPIPlanPtr) -> bool {
    // SAFETY: the caller's promise; the server notes the functions that a query needs, except for its own.
    unsafe {
        let is_function = |item: *mut pg_sys::PlanInvalItem| {
            (*item).cacheId == pg_sys::SysCacheIdentifier::PROCOID as i32
        };
        let sources = elements::<pg_sys::CachedPlanSource>(pg_sys::SPI_plan_get_plan_sources(plan));
        sources.into_iter().any(|source| {
            elements((*source).invalItems).into_iter().any(is_function)
                || crate::ffi::pg_guard_ffi_boundary(|| {
                    visit((*source).query_list.cast(), core::ptr::null_mut())
                })
        })
    }
}

/// A plain frame: errors pass through it as they are.
unsafe extern "C-unwind" fn visit(node: *mut pg_sys::Node, none: *mut c_void) -> bool {
    // SAFETY: null, or a part of an analysed query, which is read as what its tag says.
    unsafe {
        !node.is_null()
            && match tag(node) {
                NodeTag::T_Query => query_tree_walker(node.cast(), visit, none, 0),
                NodeTag::T_FuncExpr if is_users_cast(node.cast()) => true,
                NodeTag::T_FuncExpr
                    if (*node.cast::<pg_sys::FuncExpr>()).funcid.to_u32()
                        == pg_sys::F_RECORD_OUT =>
                {
                    false
                }
                NodeTag::T_CoalesceExpr
                    if is_one_variable((*node.cast::<pg_sys::CoalesceExpr>()).args) =>
                {
                    false
                }
                NodeTag::T_Var => (*node.cast::<pg_sys::Var>()).varattno == 0,
                _ => expression_tree_walker(node, visit, none),
            }
    }
}

/// # Safety
/// A list of expressions.
unsafe fn is_one_variable(list: *mut pg_sys::List) -> bool {
    // SAFETY: the caller's promise.
    unsafe { matches!(elements::<pg_sys::Node>(list)[..], [only] if tag(only) == NodeTag::T_Var) }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn is_users_cast(call: *mut pg_sys::FuncExpr) -> bool {
    const CASTS: [CoercionForm::Type; 2] =
        [CoercionForm::COERCE_EXPLICIT_CAST, CoercionForm::COERCE_IMPLICIT_CAST];
    // SAFETY: an analysed call, whose arguments are expressions of types that exist.
    unsafe {
        CASTS.contains(&(*call).funcformat)
            && elements::<pg_sys::Node>((*call).args)
                .into_iter()
                .any(|value| !types::is_built_in(pg_sys::getBaseType(pg_sys::exprType(value))))
    }
}
