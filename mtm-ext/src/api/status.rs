//! What users see: `mtm.status()`, `mtm.nodes()` and `mtm.transaction_table()`.

use crate::pg::shmem;
use crate::{cluster, machine};
use core::sync::atomic::Ordering;
use mtm_core::{NodeId, NodeSet};
use pgrx::prelude::*;

/// Nodes as SQL has them.
pub fn numbers(nodes: NodeSet) -> Vec<i32> {
    nodes.iter().map(|node| i32::from(node.get())).collect()
}

/// State of this node.
#[pg_extern]
#[allow(clippy::type_complexity, reason = "pgrx wants the columns spelled out")]
fn status() -> TableIterator<
    'static,
    (
        name!(my_node_id, Option<i32>),
        name!(status, String),
        name!(connected, Vec<i32>),
        name!(gen_num, Option<i64>),
        name!(gen_members, Vec<i32>),
        name!(gen_members_online, Vec<i32>),
        name!(gen_configured, Vec<i32>),
        name!(reason, String),
    ),
> {
    super::require_preload();
    let status = cluster::lasting_status();
    let header = shmem::header();
    let me = header.me();
    let configured = header.configured_nodes();
    let connected = cluster::connected();
    let peers = me.map_or(NodeSet::EMPTY, |me| connected.without(me));
    let generation = machine::look(|node| {
        let membership = node.membership();
        (membership.current().generation, membership.members_online())
    });
    TableIterator::once((
        me.map(|node| i32::from(node.get())),
        status.to_string(),
        numbers(peers),
        generation.map(|(generation, _)| generation.num.0 as i64),
        numbers(generation.map_or(NodeSet::EMPTY, |(generation, _)| generation.members)),
        numbers(generation.map_or(NodeSet::EMPTY, |(_, online)| online)),
        numbers(configured),
        cluster::status_reason(),
    ))
}

/// How full the table of transactions is. Nothing while this node is in no cluster.
#[pg_extern]
#[allow(clippy::type_complexity, reason = "pgrx wants the columns spelled out")]
fn transaction_table()
-> TableIterator<'static, (name!(used, i32), name!(places, i32), name!(next_number, i64))> {
    super::require_preload();
    let look = machine::look(|node| {
        // Both fit: multimaster.max_transactions is an int.
        (node.len() as i32, node.capacity() as i32, node.next_number().0 as i64)
    });
    TableIterator::new(look)
}

/// The build that a node runs; `None` if it is of a release that does not say, or was not heard yet.
pub fn build(node: NodeId) -> Option<String> {
    if Some(node) == shmem::header().me() {
        return Some(mtm_node::release::name().to_owned());
    }
    Some(shmem::build(node)).filter(|build| !build.is_empty())
}

/// All nodes of the cluster as this one sees them.
#[pg_extern]
#[allow(clippy::type_complexity, reason = "pgrx wants the columns spelled out")]
fn nodes_and_builds() -> TableIterator<
    'static,
    (
        name!(id, i32),
        name!(conninfo, String),
        name!(is_self, bool),
        name!(enabled, bool),
        name!(connected, bool),
        name!(sender_pid, Option<i32>),
        name!(receiver_pid, Option<i32>),
        name!(n_workers, Option<i32>),
        name!(receiver_mode, Option<String>),
        name!(build, Option<String>),
    ),
> {
    let builds = shmem::is_there().then(|| shmem::header().configured_nodes());
    let builds = builds.unwrap_or_default().iter().map(build).collect::<Vec<_>>();
    let row = |(n, build): (Node, _)| (n.0, n.1, n.2, n.3, n.4, n.5, n.6, n.7, n.8, build);
    TableIterator::new(all_nodes().into_iter().zip(builds).map(row).collect::<Vec<_>>())
}

/// Their columns without the build.
type Node = (i32, String, bool, bool, bool, Option<i32>, Option<i32>, Option<i32>, Option<String>);

/// The same for the extension up to version 1.5.
#[pg_extern]
#[allow(clippy::type_complexity, reason = "pgrx wants the columns spelled out")]
fn nodes() -> TableIterator<
    'static,
    (
        name!(id, i32),
        name!(conninfo, String),
        name!(is_self, bool),
        name!(enabled, bool),
        name!(connected, bool),
        name!(sender_pid, Option<i32>),
        name!(receiver_pid, Option<i32>),
        name!(n_workers, Option<i32>),
        name!(receiver_mode, Option<String>),
    ),
> {
    TableIterator::new(all_nodes())
}

fn all_nodes() -> Vec<Node> {
    super::require_preload();
    let header = shmem::header();
    let me = header.me();
    let online = machine::look(|node| node.membership().members_online()).unwrap_or_default();
    let row = move |node: NodeId| {
        let is_self = Some(node) == me;
        let peer = shmem::peer(node);
        let of_peer = |n: i32| (!is_self && n != 0).then_some(n);
        let streaming = peer.streaming.load(Ordering::Acquire) != 0;
        let mode = match (streaming, peer.replaying.load(Ordering::Acquire) != 0) {
            (false, _) => "disabled",
            (true, true) => "recovery",
            (true, false) => "normal",
        };
        (
            i32::from(node.get()),
            shmem::conninfo(node),
            is_self,
            online.contains(node),
            is_self || cluster::is_linked(node),
            of_peer(peer.walsender_pid.load(Ordering::Acquire)),
            of_peer(peer.receiver_pid.load(Ordering::Acquire)),
            (!is_self).then(|| peer.n_workers.load(Ordering::Acquire)),
            (!is_self).then(|| mode.to_owned()),
        )
    };
    header.configured_nodes().iter().map(row).collect()
}
