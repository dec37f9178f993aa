//! What a procedural language keeps of a function for the life of a process, such as the types of its variables. It finds
//! them with the path of whoever calls first, and a worker serves one user after the other.

use super::applying::{self, Execution};
use crate::pg::xact;
use crate::report;
use crate::transaction::statement_hooks;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Oid};
use std::cell::RefCell;
use std::collections::BTreeMap;

thread_local! {
    /// For each function that this worker has called, as whom and in which transaction it did so first.
    static FIRST: RefCell<BTreeMap<u32, (Oid, u32)>> = const { RefCell::new(BTreeMap::new()) };
}

/// A function is about to be called.
pub(super) fn called(function: Oid) {
    if function.to_u32() < pg_sys::FirstNormalObjectId || !xact::is_applying() {
        return;
    }
    // SAFETY: reads a variable of this process.
    let now = (unsafe { pg_sys::GetUserId() }, statement_hooks::transaction());
    let first = FIRST.with_borrow_mut(|all| *all.entry(function.to_u32()).or_insert(now));
    if applying::execution() == Execution::Nothing {
        return;
    }
    // Whatever it leaves here is not for the next user.
    applying::note_session();
    // Another owner's index has called it. No function can catch this, and the origin tries again with another worker.
    if first.0 != now.0 && first.1 != now.1 && !applying::replays() && is_procedural(function) {
        report::fatal(
            PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            "multimaster: this worker has called a function for another role before, and leaves it to a new one",
            "",
            "",
        );
    }
}

fn is_procedural(function: Oid) -> bool {
    // SAFETY: a cache look-up inside a transaction; the row is read before it is given back.
    unsafe {
        let row =
            pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::PROCOID as i32, function.into());
        if row.is_null() {
            return false;
        }
        let language = (*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_proc>()).prolang;
        pg_sys::ReleaseSysCache(row);
        // Languages internal, C and SQL come with the server; PL/pgSQL is an extension.
        !(12..=14).contains(&language.to_u32())
    }
}
