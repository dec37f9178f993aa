//! Users' calls of `pg_logical_emit_message()`. Messages in the log tell nodes what to do, so the right to write them is
//! taken away when a cluster is made. But the server asks for it when it makes an expression ready, and a session has many
//! ways to keep one: who has been allowed once may go on until his session ends.

use crate::pg::{proc, rights, shmem, xact};
use pgrx::pg_sys::{self, Oid};

/// Whether this is the function for texts or that for bytes. Their names in the bindings depend on the version.
pub(super) fn is_writer(function: Oid) -> bool {
    matches!(function.to_u32(), 3577 | 3578)
}

/// The server has allowed calls of a function.
pub(crate) fn allowed(function: Oid) {
    if !is_writer(function) || rights::is_superuser(rights::User::current().role()) {
        return;
    }
    // Who has it by a grant of his own keeps it. Role 0 is PUBLIC.
    if rights::may_call(pg_sys::InvalidOid, function) {
        shmem::node(|state| state.mine().emits = (proc::my_pid(), xact::my_database()));
    }
    // It may have been revoked just now, by somebody who has looked for such sessions already.
    // SAFETY: inside a transaction; the server does the same whenever it takes a lock.
    unsafe { pg_sys::AcceptInvalidationMessages() };
    rights::require_call(function);
}

/// Sessions of this database that may go on writing messages after the right has been taken from PUBLIC.
pub fn writers() -> Vec<i32> {
    let database = xact::my_database();
    shmem::node(|state| {
        let goes_on = |(at, backend): (usize, &shmem::Backend)| {
            let (pid, of) = backend.emits;
            // SAFETY: no signal is sent. The place of a process that has ended may still have its number.
            let lives =
                || proc::pid_of(at as proc::ProcNo) == pid && unsafe { libc::kill(pid, 0) } == 0;
            (pid != 0 && of == database && lives()).then_some(pid)
        };
        state.backends.iter().enumerate().filter_map(goes_on).collect()
    })
}
