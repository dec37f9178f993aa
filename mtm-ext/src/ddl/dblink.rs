//! Connections that dblink keeps open belong to a process, and outlast a rollback. One that works for peers has them for
//! no longer than the statement that has opened them may need them.

use super::retry_without_functions::{Kind, kind};
use super::{applying, describe};
use crate::pg::parse::bytes;
use crate::pg::sqlrun;
use crate::report;
use core::cell::Cell;
use core::ffi::CStr;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Datum, FunctionCallInfo, Oid};

thread_local! {
    /// Whether a peer's statement may have opened one in this process.
    static MAY_BE_OPEN: Cell<bool> = const { Cell::new(false) };
}

/// A function is about to be called for somebody else. A connection would be there for the next role, with the rights of
/// whoever has opened it; only after a statement's functions the process ends.
pub(super) fn check_call(function: Oid) {
    if kind(function) != Kind::Server || !connects(function) {
        return;
    }
    if !applying::running() {
        report::error(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "cannot keep a connection of dblink open for another node",
            "This process serves other roles, too.",
            "Give the connection string to dblink() or dblink_exec() itself.",
        );
    }
    MAY_BE_OPEN.set(true);
}

fn connects(function: Oid) -> bool {
    let is_it = |source: Datum| {
        // SAFETY: that column is a text; the result is a copy.
        unsafe { bytes(pg_sys::text_to_cstring(source.cast_mut_ptr())) == b"dblink_connect" }
    };
    let source = |_| pg_sys::Anum_pg_proc_prosrc as i16;
    describe::read(pg_sys::ProcedureRelationId, function, source, is_it) == Some(true)
}

/// Closes those that have a name; the one without gives way to the next. Outside a transaction.
pub(super) fn close_all() {
    if !MAY_BE_OPEN.get() {
        return;
    }
    // SAFETY: the first takes nothing and returns texts or NULL, the second takes one of them.
    sqlrun::in_transaction(|| unsafe {
        let list = |info| call(c"dblink_get_connections", info);
        let names = pgrx::direct_function_call::<pgrx::Array<'_, Datum>>(list, &[]);
        for name in names.iter().flat_map(pgrx::Array::iter) {
            pgrx::direct_function_call_as_datum(|info| call(c"dblink_disconnect", info), &[name]);
        }
    });
}

/// The rollback may have taken the extension away, so its functions are found in its library.
///
/// # Safety
/// The arguments are those of the function with this name.
unsafe fn call(name: &CStr, info: FunctionCallInfo) -> Datum {
    type Function = unsafe extern "C-unwind" fn(FunctionCallInfo) -> Datum;
    // SAFETY: C strings; the library has such a function, or this is an ERROR.
    unsafe {
        let (library, none) = (c"$libdir/dblink".as_ptr(), core::ptr::null_mut());
        let found = pg_sys::load_external_function(library, name.as_ptr(), true, none);
        let function: Function = core::mem::transmute(found);
        crate::ffi::pg_guard_ffi_boundary(|| function(info))
    }
}
