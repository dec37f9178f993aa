//! Sessions on other nodes for what a user does here. They belong to a superuser, and anybody may bring them about: they
//! leave the last connections to administrators, wait for no lock for long, and end soon after the user's own.

use crate::ddl::known_from_library;
use crate::guc;
use crate::pg::callbacks::callbacks;
use crate::pg::conn::{Conn, ConnError, refuse_lost};
use crate::pg::{node_sessions, session, shmem};
use mtm_core::NodeId;

const PREPARE: &str = "SET search_path = pg_catalog, pg_temp; SET lock_timeout = '10s'; \
     SET client_connection_check_interval = '500ms'";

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
    conn.query(PREPARE, &[])?;
    (callbacks().verify_address)(&mut conn, node)?;
    match LEAVE_LAST.iter().try_for_each(|query| conn.query(query, &[]).map(drop)) {
        // An older release has no such function.
        Err(ConnError::Server { sqlstate, .. }) if sqlstate == "42883" => {}
        answer => answer?,
    }
    Ok(conn)
}
