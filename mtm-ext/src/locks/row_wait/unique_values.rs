//! Values that are unique among the nodes by themselves.
//!
//! Values of new rows that no other node gives as well, by the plan that makes the rows: those of sequences,
//! which differ between nodes, and random ones. Where this errs, somebody is asked without need, or gets a 40001.

use crate::pg::parse::{bytes, elements, tag};
use core::cell::Cell;
use pgrx::pg_sys::CoercionForm::{COERCE_EXPLICIT_CAST, COERCE_IMPLICIT_CAST};
use pgrx::pg_sys::{self, NodeTag};

/// Functions that give such values, in whatever schema.
const GENERATORS: [&[u8]; 10] = [
    b"nextval",
    // What a sequence has given to a row of this session, to which the new one belongs.
    b"currval",
    b"lastval",
    b"gen_random_uuid",
    b"gen_random_bytes",
    b"uuidv4",
    b"uuidv7",
    b"uuid_generate_v1",
    b"uuid_generate_v1mc",
    b"uuid_generate_v4",
];

/// Functions and operators that keep such values apart, as casts do.
const KEEPERS: [&[u8]; 11] = [
    b"||",
    b"+",
    b"-",
    b"*",
    b"concat",
    b"concat_ws",
    b"format",
    b"lpad",
    b"to_char",
    b"encode",
    b"md5",
];

/// So many parts of expressions are looked at for one value. A plan may reach them on more ways than can be walked, and
/// be deeper in all than the stack.
const MOST_STEPS: u32 = 200;

/// Whether a plan gives only such values in a column, counted from 1. A null is one unless nulls are equal.
///
/// # Safety
/// The plan is live, or null.
pub(super) unsafe fn gives(plan: *mut pg_sys::Plan, column: i16, equal_nulls: bool) -> bool {
    // SAFETY: the caller's promise.
    unsafe { gives_within(plan, column, equal_nulls, &Cell::new(MOST_STEPS)) }
}

/// The same of the values that an action of a MERGE inserts.
///
/// # Safety
/// The plan is that of the statement, and the list one of its actions'.
pub(super) unsafe fn are_merged(
    plan: *mut pg_sys::Plan,
    values: *mut pg_sys::List,
    column: i16,
    equal_nulls: bool,
) -> bool {
    // SAFETY: the caller's promise.
    unsafe { is_listed(plan, values, column, equal_nulls, &Cell::new(MOST_STEPS)) }
}

/// The same of the default of a column.
///
/// # Safety
/// The table is open, and the column is not a generated one.
pub(super) unsafe fn is_default(table: pg_sys::Relation, column: i16) -> bool {
    // SAFETY: the caller's promise. A default reads no column, and so needs no plan.
    unsafe {
        let value = pg_sys::build_column_default(table, column.into());
        !value.is_null()
            && is_own(core::ptr::null_mut(), value.cast(), true, &Cell::new(MOST_STEPS))
    }
}

/// # Safety
/// As [`gives`].
unsafe fn gives_within(
    plan: *mut pg_sys::Plan,
    column: i16,
    equal_nulls: bool,
    steps: &Cell<u32>,
) -> bool {
    // SAFETY: the caller's promise.
    unsafe { !plan.is_null() && is_listed(plan, (*plan).targetlist, column, equal_nulls, steps) }
}

/// # Safety
/// A target list of this plan.
unsafe fn is_listed(
    plan: *mut pg_sys::Plan,
    list: *mut pg_sys::List,
    column: i16,
    equal_nulls: bool,
    steps: &Cell<u32>,
) -> bool {
    // SAFETY: the caller's promise; a target list consists of such entries.
    unsafe {
        let entries = elements::<pg_sys::TargetEntry>(list);
        let entry = entries.into_iter().find(|entry| (**entry).resno == column);
        entry.is_some_and(|entry| is_own(plan, (*entry).expr, equal_nulls, steps))
    }
}

/// # Safety
/// An expression of this plan.
unsafe fn is_own(
    plan: *mut pg_sys::Plan,
    value: *mut pg_sys::Expr,
    equal_nulls: bool,
    steps: &Cell<u32>,
) -> bool {
    if steps.replace(steps.get().saturating_sub(1)) == 0 {
        return false;
    }
    // SAFETY: a node is what its tag says.
    unsafe {
        let same = |value: *mut pg_sys::Expr| is_own(plan, value, equal_nulls, steps);
        // Such as 'order-' || nextval('s').
        let one_of = |values: *mut pg_sys::List| {
            elements::<pg_sys::Expr>(values)
                .into_iter()
                .any(|value| is_own(plan, value, true, steps))
        };
        match tag(value) {
            NodeTag::T_NextValueExpr => true,
            NodeTag::T_Const => !equal_nulls && (*value.cast::<pg_sys::Const>()).constisnull,
            NodeTag::T_FuncExpr => {
                let call = value.cast::<pg_sys::FuncExpr>();
                let name = bytes(pg_sys::get_func_name((*call).funcid));
                let is_cast =
                    matches!((*call).funcformat, COERCE_EXPLICIT_CAST | COERCE_IMPLICIT_CAST);
                GENERATORS.contains(&&name[..])
                    || (is_cast || KEEPERS.contains(&&name[..])) && one_of((*call).args)
            }
            NodeTag::T_OpExpr => {
                let call = value.cast::<pg_sys::OpExpr>();
                KEEPERS.contains(&&bytes(pg_sys::get_opname((*call).opno))[..])
                    && one_of((*call).args)
            }
            NodeTag::T_RelabelType => same((*value.cast::<pg_sys::RelabelType>()).arg),
            NodeTag::T_CoerceViaIO => same((*value.cast::<pg_sys::CoerceViaIO>()).arg),
            NodeTag::T_CoerceToDomain => same((*value.cast::<pg_sys::CoerceToDomain>()).arg),
            NodeTag::T_Var => {
                let (of, column) = {
                    let var = value.cast::<pg_sys::Var>();
                    ((*var).varno, (*var).varattno)
                };
                match of {
                    pg_sys::OUTER_VAR => gives_within((*plan).lefttree, column, equal_nulls, steps),
                    pg_sys::INNER_VAR => {
                        gives_within((*plan).righttree, column, equal_nulls, steps)
                    }
                    _ => reads(plan, column, equal_nulls, steps),
                }
            }
            _ => false,
        }
    }
}

/// The same for a column of what a plan reads.
///
/// # Safety
/// The plan is live.
unsafe fn reads(
    plan: *mut pg_sys::Plan,
    column: i16,
    equal_nulls: bool,
    steps: &Cell<u32>,
) -> bool {
    // SAFETY: the caller's promise; a node is what its tag says.
    unsafe {
        match tag(plan) {
            NodeTag::T_SubqueryScan => gives_within(
                (*plan.cast::<pg_sys::SubqueryScan>()).subplan,
                column,
                equal_nulls,
                steps,
            ),
            NodeTag::T_ValuesScan => {
                let rows = (*plan.cast::<pg_sys::ValuesScan>()).values_lists;
                let Some(at) = usize::try_from(column).ok().and_then(|at| at.checked_sub(1)) else {
                    return false;
                };
                elements::<pg_sys::List>(rows).into_iter().all(|row| {
                    let value = elements::<pg_sys::Expr>(row).get(at).copied();
                    value.is_some_and(|value| {
                        is_own(plan, value, equal_nulls, &Cell::new(MOST_STEPS))
                    })
                })
            }
            _ => false,
        }
    }
}
