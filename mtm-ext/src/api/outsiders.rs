//! Copies of nodes, and nodes that are out for good. They have the connection strings of the real ones, and must change
//! nothing there.

use crate::health::{self, Cause};
use crate::pg::conn::{Conn, ConnError};
use crate::pg::{catalog, shmem, xact};
use crate::requirements::SERVER;
use crate::{addresses, cluster, guc, identity, report};
use core::sync::atomic::Ordering;
use mtm_core::NodeId;
use pgrx::PgSqlErrorCode;

/// An ERROR in another database of a node or a copy: its sequences and prepared transactions are not the cluster's.
pub(super) fn refuse_other_database() {
    let header = shmem::header();
    let ours = header.database.load(Ordering::Relaxed);
    let has_cluster = header.me().is_some() || header.copied.load(Ordering::Acquire) != 0;
    if !has_cluster || ours == xact::my_database() {
        return;
    }
    let name = catalog::database_name(ours.into());
    if !name.is_empty() {
        report::error(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "this is not the cluster's database",
            "",
            &format!("Connect to database \"{}\".", String::from_utf8_lossy(&name)),
        );
    }
}

/// An ERROR if this server is one of them.
pub(super) fn refuse() {
    refuse_other_database();
    if let Some(out) = [Cause::Dropped, Cause::PutBack].into_iter().find_map(health::standing) {
        error("this node is no longer part of its cluster".to_owned(), out.why.as_str());
    }
    if let Some(me) = shmem::header().me()
        && is_at_address(me).is_ok_and(|is_there| !is_there)
    {
        refuse_copy(me);
    }
}

/// An ERROR unless this very server answers at its address.
pub(super) fn require_own_address(me: NodeId) {
    refuse_other_database();
    match is_at_address(me) {
        Ok(true) => {}
        Ok(false) => refuse_copy(me),
        Err(why) => error(
            format!("could not find this server at the address of node {me}"),
            &why.to_string(),
        ),
    }
}

/// Whether the node that answers there is this server.
fn is_at_address(me: NodeId) -> Result<bool, ConnError> {
    // Nobody need answer at the old address of a node that has moved.
    let limit_s = guc::connect_timeout_s(5);
    let keywords = [("application_name", cluster::ADMIN)];
    let mut conn = Conn::connect(&shmem::conninfo(me), &keywords, limit_s.cast_signed())?;
    addresses::verify(&mut conn, me)?;
    Ok(conn.query(&format!("SELECT {SERVER}"), &[])? == [[Some(identity::own_server())]])
}

fn refuse_copy(me: NodeId) -> ! {
    error(
        format!("this server is a copy of node {me}"),
        "Another server answers at that node's address.",
    )
}

fn error(message: String, detail: &str) -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        message,
        detail,
        "To make it a server of its own, run mtm.unconfigure_node() with application_name = mtm_admin.",
    )
}
