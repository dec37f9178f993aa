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
    // In this order, since the first file becomes the second.
    let heads = conn.query(HEADS, &[config::PENDING, config::FILE])?;
    let lines = config::identity_lines(cluster, node);
    if heads.iter().flatten().flatten().any(|head| head.contains(&lines)) {
        return Ok(());
    }
    Err(ConnError::Connection(format!(
        "the server at its address is not node {node} of this cluster"
    )))
}
