//! Sessions on other nodes for what a user does here. They belong to a superuser, and anybody may bring them about: they
//! leave the last connections to administrators, wait for no lock for long, and end soon after the user's own.

use crate::ddl::known_from_library;
use crate::pg::callbacks::callbacks;
use crate::pg::conn::{Conn, ConnError, refuse_lost};
use crate::pg::{node_sessions, session, shmem, timeouts};
use crate::{guc, report};
use mtm_core::NodeId;
use pgrx::PgSqlErrorCode;

/// They wait for a lock no longer than this, nor than their user would.
const PATIENCE_US: u64 = 10_000_000;
/// But so long in any case: it takes a moment to pass their user's own proxy.
const LEAST_US: u64 = 1_000_000;

const LEAVE_LAST: [&str; 2] = [
    known_from_library!("FUNCTION pg_temp.mtm_leave_last() RETURNS void", "leave_last_wrapper"),
    "SELECT pg_temp.mtm_leave_last()",
];

/// Opens one, in which names without a schema are the server's own.
///
/// # Errors
/// When there is no connection, or no place for it.
pub fn connect(node: NodeId) -> Result<Conn, ConnError> {
    refuse_lost(node)?;
    let keywords = [("application_name", session::ADMIN), ("client_encoding", "UTF8")];
    let mut conn =
        node_sessions::connect(node, &shmem::conninfo(node), &keywords, guc::connect_timeout())?;
    let patience_ms =
        timeouts::lock_us().map_or(PATIENCE_US, |us| us.clamp(LEAST_US, PATIENCE_US)) / 1000;
    let settings = format!(
        "SET search_path = pg_catalog, pg_temp; SET lock_timeout = {patience_ms}; \
         SET client_connection_check_interval = '500ms'"
    );
    conn.query(&settings, &[])?;
    (callbacks().verify_address)(&mut conn, node)?;
    match LEAVE_LAST.iter().try_for_each(|query| conn.query(query, &[]).map(drop)) {
        // An older release has no such function.
        Err(ConnError::Server { sqlstate, .. }) if sqlstate == "42883" => {}
        answer => answer?,
    }
    Ok(conn)
}

/// The ERROR for a node that could not be asked `what`. The `hint` is for one that is out of reach.
pub fn refuse(node: NodeId, what: &str, error: &ConnError, hint: &str) -> ! {
    let message = format!("could not ask node {node} {what}: {}", error.for_user());
    match error {
        ConnError::Server { sqlstate, .. } if sqlstate == "55P03" => report::error(
            PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
            message,
            &format!(
                "A transaction of that node has locked it. The wait ends with lock_timeout, or after {} s.",
                PATIENCE_US / 1_000_000
            ),
            "Try again when that transaction has ended.",
        ),
        _ => report::error(PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE, message, "", hint),
    }
}
