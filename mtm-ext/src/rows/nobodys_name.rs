//! `current_user` and its like, for functions that have the rights of [`User::nobody`]. He is no role, so the server would
//! fail to find his name: their queries get `public` instead, as its functions for privileges call everybody.

use crate::pg::compat::{expression_tree_mutator, query_tree_mutator};
use crate::pg::rights::{self, User};
use crate::pg::{next_hook, xact};
use core::ffi::{c_char, c_int, c_void};
use pgrx::pg_sys::{self, NodeTag, SQLValueFunctionOp as Op};

static mut PREVIOUS: pg_sys::planner_hook_type = None;

/// Installs the hook.
pub fn init() {
    // SAFETY: at library load nothing runs beside us.
    unsafe {
        PREVIOUS = pg_sys::planner_hook;
        pg_sys::planner_hook = Some(planner);
    }
}

/// A plain frame: errors of the planner pass through it as they are.
unsafe extern "C-unwind" fn planner(
    mut query: *mut pg_sys::Query,
    text: *const c_char,
    options: c_int,
    params: pg_sys::ParamListInfo,
) -> *mut pg_sys::PlannedStmt {
    let mut asks = false;
    // SAFETY: the server's arguments and the hook that was there before, which returns a plan.
    unsafe {
        if xact::is_applying() && (is_current() || is_of_session()) {
            query = query_tree_mutator(query, named, (&raw mut asks).cast(), 0);
        }
        let plan = next_hook::plan(PREVIOUS, query, text, options, params);
        (*plan).dependsOnRole |= asks;
        plan
    }
}

fn is_current() -> bool {
    User::current().role() == User::nobody().role()
}

/// Also within a function that has its owner's rights.
fn is_of_session() -> bool {
    rights::session_role() == User::nobody().role()
}

/// A copy of a node with the name wherever it is asked for, which the bool in `asks` then says. A plain frame within the
/// server's mutator.
unsafe extern "C-unwind" fn named(node: *mut pg_sys::Node, asks: *mut c_void) -> *mut pg_sys::Node {
    if node.is_null() {
        return node;
    }
    // SAFETY: a node of the query, read as what its tag says, and the bool of `planner`.
    unsafe {
        let is_nobody = match (*node).type_ {
            NodeTag::T_Query => return query_tree_mutator(node.cast(), named, asks, 0).cast(),
            NodeTag::T_SQLValueFunction => match (*node.cast::<pg_sys::SQLValueFunction>()).op {
                Op::SVFOP_CURRENT_ROLE | Op::SVFOP_CURRENT_USER | Op::SVFOP_USER => is_current(),
                Op::SVFOP_SESSION_USER => is_of_session(),
                _ => false,
            },
            NodeTag::T_FuncExpr => match (*node.cast::<pg_sys::FuncExpr>()).funcid.to_u32() {
                pg_sys::F_CURRENT_USER | pg_sys::F_GETPGUSERNAME => is_current(),
                pg_sys::F_SESSION_USER => is_of_session(),
                _ => false,
            },
            _ => false,
        };
        *asks.cast::<bool>() |= is_nobody;
        if is_nobody { name() } else { expression_tree_mutator(node, named, asks) }
    }
}

#[pgrx::pg_guard]
extern "C-unwind" fn name() -> *mut pg_sys::Node {
    let (kind, collation) = (pg_sys::NAMEOID, pg_sys::C_COLLATION_OID);
    // SAFETY: a value of this type is so many bytes that end with zeros; it and its node are in the planner's memory.
    unsafe {
        let name = pg_sys::palloc0(size_of::<pg_sys::NameData>()).cast::<pg_sys::NameData>();
        pg_sys::namestrcpy(name, c"public".as_ptr());
        let length = pg_sys::NAMEDATALEN.cast_signed();
        pg_sys::makeConst(kind, -1, collation, length, name.into(), false, false).cast()
    }
}
