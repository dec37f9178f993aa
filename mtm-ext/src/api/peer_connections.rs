//! `mtm.dmq_receive` and `mtm.line_serve`: what a peer calls to make its connection carry messages or votes.

use super::{require_preload, require_superuser};
use crate::identity::{self, DROPPED};
use crate::pg::{pipe, shmem};
use crate::{config, report, worker};
use mtm_core::NodeId;
use pgrx::prelude::*;

/// Turns the connection of a peer's sender into a message pipe.
#[pg_extern]
fn dmq_receive(from_node: i32, cluster_id: &str) {
    let from = require_peer(from_node, cluster_id);
    pipe::outside_transaction(|| worker::accept_pipe(from));
}

/// Turns the connection of a peer's receiver into its line to this node.
#[pg_extern]
fn line_serve(from_node: i32, cluster_id: &str) {
    let from = require_peer(from_node, cluster_id);
    pipe::outside_transaction(|| worker::serve_line(from));
}

/// Refuses who is not a node of this cluster.
fn require_peer(node: i32, cluster_id: &str) -> NodeId {
    require_preload();
    require_superuser("connect nodes of a multimaster cluster");
    let header = shmem::header();
    let from = u8::try_from(node).ok().and_then(NodeId::new).filter(|_| header.me().is_some());
    // Who is told that it was dropped stays out for good, so neither another cluster nor a node with an old disk must say so.
    if from.is_some() {
        identity::require_cluster(node, cluster_id);
    }
    if from.is_some_and(|from| identity::compare_holder(from).is_gt()) {
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("this node does not know that number {node} was given to another node")
        );
    }
    let Some(from) = from.filter(|node| header.peers_set().contains(*node)) else {
        if from.is_some_and(config::was_dropped) {
            refuse_dropped(node);
        }
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("node {node} is not a peer of this node")
        );
    };
    // Another node has its number by now.
    if identity::compare_holder(from).is_lt() {
        refuse_dropped(node);
    }
    from
}

pub(super) fn refuse_dropped(node: i32) -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("node {node} {DROPPED}"),
        "",
        "It can come back only as a new node, with mtm.add_node() and a base backup.",
    )
}
