//! Users' calls of `pg_logical_emit_message()`. Messages in the log tell nodes what to do, also as a superuser, so calls
//! are directed to our own function when they are planned, which refuses the nodes' prefixes. The server's own one says
//! nothing of its arguments, and is left to superusers.
//!
//! The server asks for rights when it makes an expression ready, and a session has many ways to keep one: who has been
//! allowed before there was a cluster may go on until his session ends.

use crate::pg::callbacks::callbacks;
use crate::pg::{proc, rights, session, shmem, xact};
use crate::report;
use mtm_logrep::announcement::PREFIX;
use pgrx::pg_sys::{self, Oid};
use pgrx::{IntoDatum, PgSqlErrorCode};

/// The server's function for texts and that for bytes. Their names in the bindings depend on the version.
const OF_TEXT: u32 = 3577;
const OF_BYTES: u32 = 3578;

/// Whether this is one of them.
pub(crate) fn is_writer(function: Oid) -> bool {
    matches!(function.to_u32(), OF_TEXT | OF_BYTES)
}

/// Our function in the place of one of them, if the extension has it already.
#[pgrx::pg_guard]
pub(crate) extern "C-unwind" fn ours(function: Oid) -> Oid {
    let message = if function.to_u32() == OF_TEXT { pg_sys::TEXTOID } else { pg_sys::BYTEAOID };
    let arguments = [pg_sys::BOOLOID, pg_sys::TEXTOID, message, pg_sys::BOOLOID];
    // SAFETY: look-ups in the catalog, inside a transaction.
    unsafe { rights::mtm_function(c"emit_message", &arguments) }
}

#[pgrx::pg_extern(name = "emit_message")]
fn emit_text(transactional: bool, prefix: &[u8], message: &[u8], flush: bool) -> i64 {
    emit(OF_TEXT.into(), transactional, prefix, message, flush)
}

#[pgrx::pg_extern(name = "emit_message")]
fn emit_bytes(transactional: bool, prefix: &[u8], message: &[u8], flush: bool) -> i64 {
    emit(OF_BYTES.into(), transactional, prefix, message, flush)
}

/// Whether messages with this prefix are the nodes'. The server reads it up to a zero byte.
pub(crate) fn is_reserved(prefix: &[u8]) -> bool {
    matches!(prefix.strip_prefix(PREFIX.as_bytes()), Some([] | [b'-' | 0, ..]))
}

/// Superusers are refused, too: theirs may be the function that takes the prefix from somebody's row.
fn emit(function: Oid, transactional: bool, prefix: &[u8], message: &[u8], flush: bool) -> i64 {
    rights::require_call(function);
    if is_reserved(prefix) {
        report::error(
            PgSqlErrorCode::ERRCODE_RESERVED_NAME,
            format!("message prefix \"{}\" is reserved", String::from_utf8_lossy(prefix)),
            "Nodes tell each other what to do with \"mtm\" and the prefixes that begin with \"mtm-\".",
            "Use another prefix.",
        );
    }
    let [prefix, message] = [prefix, message].map(|bytes| bytes.into_datum().expect("no NULL"));
    let (transactional, flush) = (transactional.into(), flush.into());
    // SAFETY: the server's function with its arguments; texts are laid out as `bytea` is. Before 17 it does not look at the last.
    let position = unsafe {
        pg_sys::OidFunctionCall4Coll(
            function,
            pg_sys::InvalidOid,
            transactional,
            prefix,
            message,
            flush,
        )
    };
    position.value() as i64
}

/// The server has allowed calls of a function.
pub(crate) fn allowed(function: Oid) {
    if !is_writer(function) {
        return;
    }
    let user = rights::User::current();
    // In any other context he acts for somebody else. Other nodes execute his schema changes in such a one.
    if user.security_context() == 0 && !session::is_capturing() && rights::is_superuser(user.role())
    {
        return;
    }
    if session::is_in_cluster() && ours(function) != pg_sys::InvalidOid {
        // SAFETY: only marks plans, of which one may be older than the cluster.
        unsafe { pg_sys::ResetPlanCache() };
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot call pg_logical_emit_message() in this place",
            "Its prefix is checked only in queries and in CALL, and not in constraints or in arguments of EXECUTE.",
            "Call it in a SELECT, or in a function in PL/pgSQL.",
        );
    }
    // Not while the server becomes a node: its peers read what is written from then on.
    (callbacks().writes)();
    shmem::node(|state| state.mine().emits = (proc::my_pid(), xact::my_database()));
    // It may have been revoked just now, by somebody who has looked for such sessions already.
    // SAFETY: inside a transaction; the server does the same whenever it takes a lock.
    unsafe { pg_sys::AcceptInvalidationMessages() };
    rights::require_call(function);
}

/// Sessions of this database that may go on calling the server's own function.
pub fn writers() -> Vec<i32> {
    shmem::node(|state| state.marked(xact::my_database(), |backend| backend.emits))
}
