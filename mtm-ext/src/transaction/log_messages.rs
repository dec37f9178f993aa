//! Users' calls of `pg_logical_emit_message()`. Messages in the log tell nodes what to do, so the right to write them is
//! taken away when a cluster is made; but the server asks for it once only in a query, which may be a cursor's.

use crate::pg::rights;
use pgrx::pg_sys::{self, Oid};

/// Whether this is the function for texts or that for bytes. Their names in the bindings depend on the version.
pub(super) fn is_writer(function: Oid) -> bool {
    matches!(function.to_u32(), 3577 | 3578)
}

/// The server has allowed calls of a function. Whoever makes a cluster waits for this lock after he has revoked the right.
pub(crate) fn allowed(function: Oid) {
    if !is_writer(function) || rights::is_superuser(rights::User::current().role()) {
        return;
    }
    // SAFETY: inside a transaction, whose end releases the lock.
    unsafe {
        pg_sys::LockDatabaseObject(
            pg_sys::ProcedureRelationId,
            function,
            0,
            pg_sys::AccessShareLock as i32,
        )
    };
    // He may have done both just now.
    rights::require_call(function);
}
