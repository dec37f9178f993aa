//! Calling the next hook: the one that was there before ours, or what the server does without hooks.
//!
//! Errors that the server raises behind this point pass through our hooks as they were made, with
//! all their fields: nothing here catches them. So whoever calls these functions must be a plain
//! frame, without anything that has a destructor, up to the server's own code.

use core::ffi::{c_char, c_int};
use pgrx::pg_sys;

/// The server's functions without the guard that turns their errors into panics.
mod server {
    use super::{c_char, c_int, pg_sys};

    unsafe extern "C-unwind" {
        pub(super) fn standard_ProcessUtility(
            pstmt: *mut pg_sys::PlannedStmt,
            query: *const c_char,
            read_only_tree: bool,
            context: pg_sys::ProcessUtilityContext::Type,
            params: pg_sys::ParamListInfo,
            query_env: *mut pg_sys::QueryEnvironment,
            dest: *mut pg_sys::DestReceiver,
            completion: *mut pg_sys::QueryCompletion,
        );
        pub(super) fn standard_ExecutorStart(desc: *mut pg_sys::QueryDesc, flags: c_int);
        pub(super) fn standard_ExecutorFinish(desc: *mut pg_sys::QueryDesc);
        pub(super) fn standard_ExecutorEnd(desc: *mut pg_sys::QueryDesc);
        pub(super) fn standard_planner(
            query: *mut pg_sys::Query,
            text: *const c_char,
            options: c_int,
            params: pg_sys::ParamListInfo,
        ) -> *mut pg_sys::PlannedStmt;
    }
}

/// What the server hands to a utility hook.
#[derive(Clone, Copy, Debug)]
pub struct Utility {
    pub pstmt: *mut pg_sys::PlannedStmt,
    pub query: *const c_char,
    pub read_only_tree: bool,
    pub context: pg_sys::ProcessUtilityContext::Type,
    pub params: pg_sys::ParamListInfo,
    pub query_env: *mut pg_sys::QueryEnvironment,
    pub dest: *mut pg_sys::DestReceiver,
    pub completion: *mut pg_sys::QueryCompletion,
}

/// A hook for `ProcessUtility`: a plain frame around `$run`, which takes a [`Utility`] and goes on.
macro_rules! utility_hook {
    ($name:ident, $run:path) => {
        #[allow(clippy::too_many_arguments, reason = "the server's signature")]
        unsafe extern "C-unwind" fn $name(
            pstmt: *mut pgrx::pg_sys::PlannedStmt,
            query: *const core::ffi::c_char,
            read_only_tree: bool,
            context: pgrx::pg_sys::ProcessUtilityContext::Type,
            params: pgrx::pg_sys::ParamListInfo,
            query_env: *mut pgrx::pg_sys::QueryEnvironment,
            dest: *mut pgrx::pg_sys::DestReceiver,
            completion: *mut pgrx::pg_sys::QueryCompletion,
        ) {
            let call = $crate::pg::next_hook::Utility {
                pstmt,
                query,
                read_only_tree,
                context,
                params,
                query_env,
                dest,
                completion,
            };
            // SAFETY: the server's arguments.
            unsafe { $run(call) }
        }
    };
}
pub(crate) use utility_hook;

/// Executes a utility statement.
///
/// # Safety
/// Within a utility hook of ours, with its arguments and the hook that it replaced; no caller up to
/// the server has anything to drop.
#[inline]
pub unsafe fn utility(previous: pg_sys::ProcessUtility_hook_type, call: Utility) {
    let Utility { pstmt, query, read_only_tree, context, params, query_env, dest, completion } =
        call;
    let next = previous.unwrap_or(server::standard_ProcessUtility);
    // SAFETY: the caller's promise.
    unsafe { next(pstmt, query, read_only_tree, context, params, query_env, dest, completion) }
}

/// Starts a query.
///
/// # Safety
/// As [`utility`], within an `ExecutorStart` hook.
#[inline]
pub unsafe fn start(
    previous: pg_sys::ExecutorStart_hook_type,
    desc: *mut pg_sys::QueryDesc,
    flags: c_int,
) {
    // SAFETY: the caller's promise.
    unsafe { previous.unwrap_or(server::standard_ExecutorStart)(desc, flags) }
}

/// Runs a query, as [`utility`] within an `ExecutorRun` hook.
pub use super::compat::run_query as run;

/// Does what is left of a query after its last row.
///
/// # Safety
/// As [`utility`], within an `ExecutorFinish` hook.
#[inline]
pub unsafe fn finish(previous: pg_sys::ExecutorFinish_hook_type, desc: *mut pg_sys::QueryDesc) {
    // SAFETY: the caller's promise.
    unsafe { previous.unwrap_or(server::standard_ExecutorFinish)(desc) }
}

/// Ends a query.
///
/// # Safety
/// As [`utility`], within an `ExecutorEnd` hook.
#[inline]
pub unsafe fn end(previous: pg_sys::ExecutorEnd_hook_type, desc: *mut pg_sys::QueryDesc) {
    // SAFETY: the caller's promise.
    unsafe { previous.unwrap_or(server::standard_ExecutorEnd)(desc) }
}

/// Plans a query.
///
/// # Safety
/// As [`utility`], within a planner hook.
#[inline]
pub unsafe fn plan(
    previous: pg_sys::planner_hook_type,
    query: *mut pg_sys::Query,
    text: *const c_char,
    options: c_int,
    params: pg_sys::ParamListInfo,
) -> *mut pg_sys::PlannedStmt {
    let next = previous.unwrap_or(server::standard_planner);
    // SAFETY: the caller's promise.
    unsafe { next(query, text, options, params) }
}
