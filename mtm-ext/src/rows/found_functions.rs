//! Functions that a table's function finds in schemas where others can create something.
//!
//! One that somebody has put into its way has no rights there (`function_rights`). But it would see the values of rows, and
//! say what the index has for them.

use super::shared_caches;
use crate::pg::parse::bytes;
use crate::report;
use core::cell::Cell;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Oid};

thread_local! {
    /// The owner of the function that the table itself names.
    static AUTHOR: Cell<Oid> = const { Cell::new(pg_sys::InvalidOid) };
}

/// Before a function is called, by the table if it `is_first`: an ERROR unless its owner could act as the table's, or as
/// that of the first one.
pub(crate) fn check(function: Oid, is_first: bool) {
    // A statement begins another turn; between turns no function of a user is called.
    let Some(table_owner) = shared_caches::needy_owner() else { return };
    // SAFETY: look-ups inside a transaction; the row is read before it is given back.
    unsafe {
        let row =
            pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::PROCOID as i32, function.into());
        if row.is_null() {
            return;
        }
        let owner = (*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_proc>()).proowner;
        pg_sys::ReleaseSysCache(row);
        if is_first {
            AUTHOR.set(owner);
        }
        if [table_owner, AUTHOR.get()].iter().all(|role| !pg_sys::has_privs_of_role(owner, *role)) {
            let name =
                String::from_utf8_lossy(&bytes(pg_sys::get_func_name(function))).into_owned();
            report::error(
                PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
                format!("function {name} of another role is found by a function of an index"),
                "That one has no search_path of its own.",
                "",
            );
        }
    }
}
