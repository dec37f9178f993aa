//! Whether the indexes of a table may call users' functions.
//!
//! Those that do are computed in a worker, one row at a time, under the owner's path and with a limit of time. Most partial
//! and expression indexes need none of that: `WHERE deleted_at IS NULL`, `lower(email)`. What is not known to be of that
//! kind counts as a user's.

use super::types;
use crate::pg::compat::expression_tree_walker;
use crate::pg::parse::{elements, oids};
use core::ffi::c_void;
use pgrx::pg_sys::{self, Node, NodeTag, Oid};

/// Functions of the server that fail for no value and read no setting, though they are not marked leakproof.
const HARMLESS: [u32; 7] = [
    pg_sys::F_LOWER_TEXT,
    pg_sys::F_UPPER_TEXT,
    pg_sys::F_ENUM_EQ,
    pg_sys::F_ENUM_NE,
    pg_sys::F_JSONB_OBJECT_FIELD,
    pg_sys::F_JSONB_OBJECT_FIELD_TEXT,
    pg_sys::F_JSONB_EXTRACT_PATH_TEXT,
];

/// Whether one of them has such expressions, such a predicate, or operators of its own.
///
/// # Safety
/// The table is open.
pub(super) unsafe fn may_call(table: pg_sys::Relation) -> bool {
    // SAFETY: the caller's promise; an open index has its row of pg_index, with these columns.
    unsafe {
        oids(pg_sys::RelationGetIndexList(table)).into_iter().any(|index| {
            let index = pg_sys::index_open(index, pg_sys::AccessShareLock as i32);
            let form = &*(*index).rd_index;
            // What is not valid may be missing on the origin, and must be given up if it fails here.
            let calls = |column| {
                tree(index, column).is_some_and(|tree| !form.indisvalid || !is_harmless(tree))
            };
            let found = form.indisexclusion
                || calls(pg_sys::Anum_pg_index_indexprs)
                || calls(pg_sys::Anum_pg_index_indpred);
            pg_sys::index_close(index, pg_sys::NoLock as i32);
            found
        })
    }
}

/// What stands in this column of `pg_index`, as it is stored: the relation cache would compute what is constant in it.
///
/// # Safety
/// The index is open, and the column has trees.
unsafe fn tree(index: pg_sys::Relation, column: u32) -> Option<*mut Node> {
    let (cache, mut is_null) = (pg_sys::SysCacheIdentifier::INDEXRELID as i32, false);
    // SAFETY: the caller's promise: then its row is there. The tree lives as long as the current memory context.
    unsafe {
        let text =
            pg_sys::SysCacheGetAttr(cache, (*index).rd_indextuple, column as i16, &raw mut is_null);
        (!is_null)
            .then(|| pg_sys::stringToNode(pg_sys::text_to_cstring(text.cast_mut_ptr())).cast())
    }
}

/// # Safety
/// A tree of expressions, inside a transaction.
unsafe fn is_harmless(tree: *mut Node) -> bool {
    let mut all: Vec<*mut Node> = Vec::new();
    // SAFETY: the caller's promise; the context is this vector.
    unsafe {
        !pg_sys::ffi::pg_guard_ffi_boundary(|| collect(tree, (&raw mut all).cast()))
            && all.into_iter().all(|node| is_harmless_itself(node))
    }
}

/// Adds a node and those below it to a vector; `true` at the first one of a kind that is not looked at.
unsafe extern "C-unwind" fn collect(node: *mut Node, all: *mut c_void) -> bool {
    use NodeTag::*;
    // SAFETY: null or a node, and the vector of `is_harmless`. Nothing here needs to be dropped if the server raises an error.
    unsafe {
        match node.as_ref().map(|node| node.type_) {
            None => return false,
            Some(T_List) => {}
            Some(
                T_Var | T_Const | T_NullTest | T_BooleanTest | T_BoolExpr | T_CoalesceExpr
                | T_RelabelType | T_CollateExpr | T_ArrayExpr | T_ArrayCoerceExpr | T_CaseTestExpr
                | T_FuncExpr | T_OpExpr | T_ScalarArrayOpExpr,
            ) => (*all.cast::<Vec<*mut Node>>()).push(node),
            Some(_) => return true,
        }
        expression_tree_walker(node, collect, all)
    }
}

/// # Safety
/// A node that [`collect`] has taken, inside a transaction.
unsafe fn is_harmless_itself(node: *mut Node) -> bool {
    // SAFETY: the caller's promise; its tag says what it is.
    unsafe {
        let call = match (*node).type_ {
            // The table is asked for the types of its columns.
            NodeTag::T_Var => return (*node.cast::<pg_sys::Var>()).varattno > 0,
            NodeTag::T_FuncExpr => {
                let call = &*node.cast::<pg_sys::FuncExpr>();
                Some((call.funcid, call.inputcollid, call.args))
            }
            NodeTag::T_OpExpr => {
                let call = &*node.cast::<pg_sys::OpExpr>();
                Some((function_of(call.opno, call.opfuncid), call.inputcollid, call.args))
            }
            NodeTag::T_ScalarArrayOpExpr => {
                let call = &*node.cast::<pg_sys::ScalarArrayOpExpr>();
                Some((function_of(call.opno, call.opfuncid), call.inputcollid, call.args))
            }
            _ => None,
        };
        let cannot_fail = |(function, collation, arguments): (Oid, Oid, *mut pg_sys::List)| {
            let is_text = |one: *mut Node| pg_sys::type_is_collatable(pg_sys::exprType(one));
            (HARMLESS.contains(&function.to_u32())
                || is_servers(function) && pg_sys::get_func_leakproof(function))
                && (collation != pg_sys::InvalidOid
                    || !elements(arguments).into_iter().any(is_text))
        };
        types::has_servers_functions(pg_sys::exprType(node)) && call.is_none_or(cannot_fail)
    }
}

/// Whether a function or an operator has come with the server.
fn is_servers(object: Oid) -> bool {
    (1..pg_sys::FirstGenbkiObjectId).contains(&object.to_u32())
}

/// What is called for an operator with this `function`; 0 if that is not known. Under NOT the server calls the negator's,
/// which a user can give his operator at any time.
fn function_of(operator: Oid, function: Oid) -> Oid {
    if is_servers(operator) { function } else { pg_sys::InvalidOid }
}
