//! Whether the address of a node still leads to it. Another cluster or an ordinary server may have got it.

use crate::config;
use crate::pg::conn::{Conn, ConnError};
use crate::pg::shmem;
use core::sync::atomic::Ordering;
use mtm_core::NodeId;

/// No function that all releases have names a node's cluster. What is read ends before the connection strings.
const HEADS: &str = "SELECT \
     pg_catalog.encode(pg_catalog.pg_read_binary_file($1, 0, 50, true), 'escape'), \
     pg_catalog.encode(pg_catalog.pg_read_binary_file($2, 0, 50, true), 'escape')";

/// Asks a server whether it is `node` of this node's cluster, or about to become that.
///
/// # Errors
/// When it is not, or does not answer.
pub fn verify(conn: &mut Conn, node: NodeId) -> Result<(), ConnError> {
    verify_in(conn, shmem::header().cluster_id.load(Ordering::Relaxed), node)
}

/// The same for who is no node of `cluster` itself.
///
/// # Errors
/// As [`verify`].
pub fn verify_in(conn: &mut Conn, cluster: u64, node: NodeId) -> Result<(), ConnError> {
    if is_named(conn, [config::PENDING, config::FILE], cluster, node)? {
        return Ok(());
    }
    Err(ConnError::Connection(format!(
        "the server at its address is not node {node} of this cluster"
    )))
}

/// Whether a server is a standby or a base backup of `node` of this node's cluster.
///
/// # Errors
/// When it does not answer.
pub fn is_copy_of(conn: &mut Conn, node: NodeId) -> Result<bool, ConnError> {
    is_named(conn, [config::COPIED; 2], shmem::header().cluster_id.load(Ordering::Relaxed), node)
}

/// They are read in this order, so the first file may become the second meanwhile.
fn is_named(
    conn: &mut Conn,
    files: [&str; 2],
    cluster: u64,
    node: NodeId,
) -> Result<bool, ConnError> {
    let lines = config::identity_lines(cluster, node);
    Ok(conn.query(HEADS, &files)?.iter().flatten().flatten().any(|head| head.contains(&lines)))
}
