//! Forced policies hold while a query of ours is planned that reads past them.
//!
//! Its own policies are settled by then. But the planner computes what is constant in the table's indexes, and through a
//! function in C and the check of a domain that can run any query, without a call of which the server would tell.

use crate::pg::next_hook;
use crate::pg::rights::{self, User};
use core::ffi::{c_char, c_int};
use pgrx::pg_sys;

static mut PREVIOUS: pg_sys::planner_hook_type = None;

/// Installs the hook.
pub fn init() {
    // SAFETY: at library load nothing runs beside us.
    unsafe {
        PREVIOUS = pg_sys::planner_hook;
        pg_sys::planner_hook = Some(planner);
    }
}

/// A plain frame: errors of the planner pass through it as they are, and the abort restores the user.
unsafe extern "C-unwind" fn planner(
    query: *mut pg_sys::Query,
    text: *const c_char,
    options: c_int,
    params: pg_sys::ParamListInfo,
) -> *mut pg_sys::PlannedStmt {
    let is_ours = User::current().is_confined_past_policies();
    if is_ours {
        rights::force_policies(true);
    }
    // SAFETY: the server's arguments and the hook that was there before.
    let plan = unsafe { next_hook::plan(PREVIOUS, query, text, options, params) };
    if is_ours {
        rights::force_policies(false);
    }
    plan
}

/// A call is prepared, perhaps for a virtual column. This one function of the server computes what is constant in any
/// partition key, as the planner does.
pub(crate) fn before_call(function: pg_sys::Oid) {
    if function.to_u32() == pg_sys::F_SATISFIES_HASH_PARTITION
        && User::current().is_confined_past_policies()
        && !crate::pg::xact::is_applying()
    {
        rights::force_policies(true);
    }
}
