//! `mtm.drop_node`: the nodes agree to go on without one, running or dead.
//!
//! That is all it takes: each node lets go by itself of who is not configured any more
//! (`worker::configured`), also one that is away at the moment.

use super::add_node;
use super::members::{self, Member, refuse, unknown};
use crate::config::Config;
use crate::pg::{proc, shmem};
use crate::{machine, report};
use mtm_core::{NodeId, NodeSet};
use mtm_node::changes::can_do_without;
use pgrx::prelude::*;

/// How long to wait for the others to let go of the node, in microseconds.
const GONE_WITHIN_US: u64 = 10_000_000;
const LOOK_US: u64 = 50_000;

/// Fewer nodes do not tolerate the loss of one.
const ENOUGH: usize = 3;

/// Takes another node out of the cluster, for good.
#[pg_extern]
fn drop_node(node_id: i32) {
    drop_node_anyway(node_id, false);
}

/// The same, `anyway` also if nobody can ever come in its place.
#[pg_extern]
fn drop_node_anyway(node_id: i32, anyway: bool) {
    let me = members::require_member("mtm.drop_node");
    let node = members::number(node_id);
    // It wants to leave, and has not heard yet that another node has its number.
    if crate::identity::is_earlier_holder(node) {
        super::peer_connections::refuse_dropped(node_id);
    }
    if !anyway && node != me {
        refuse_last_number(&members::config(), node);
    }
    take_out(me, node);
}

/// Whoever drops a lost node mostly wants to add one next. Who has added it before may go on.
fn refuse_last_number(config: &Config, node: NodeId) {
    let rest = config.set().without(node);
    let is_last = config.set().contains(node)
        && config.changes.joining.is_empty()
        && !config.numbers().without(node).has_one_more(rest);
    if !is_last {
        return;
    }
    if rest.len() >= ENOUGH {
        return report::warning(add_node::NO_NUMBER, &add_node::few(), add_node::ANEW);
    }
    refuse(
        format!("no node could ever take the place of node {node}"),
        &format!("There is no number left for another node. {}", add_node::few()),
        &format!(
            "{} To take it out all the same: SELECT mtm.drop_node({node}, anyway => true).",
            add_node::ANEW
        ),
    )
}

/// Has the nodes agree to go on without `node`.
pub(super) fn take_out(me: NodeId, node: NodeId) {
    if node == me {
        refuse("a node cannot drop itself", "", "Run mtm.drop_node() on another node.");
    }
    let config = members::config();
    let present = machine::look(|node| node.membership().current().generation.configured);
    let Some(present) = present else { refuse("this node left the cluster", "", "") };
    if !present.nodes.contains(node) {
        return give_up(&config, node);
    }
    let Some(wanted) = present.dropping(node) else { refuse("this is the last node", "", "") };
    let rest = members::online_of(present.nodes.without(node));
    if !wanted.has_majority(rest) {
        refuse(
            format!("the nodes that would go on are too few: {rest} of {}", present.nodes),
            "Those who agree on it must be a majority of the nodes before, without the one that goes.",
            if present.nodes.len() == 2 {
                "Wait for the other node. If it is lost, begin anew with this one's data: SELECT \
                 mtm.unconfigure_node(), then mtm.init_cluster(my_conninfo, '{}'), then \"mtmctl join\"."
            } else {
                "Wait for absent nodes, drop those first that are lost, or add a new node first."
            },
        );
    }
    let mut others = members::connect_all(&config, rest);
    check_way_back(&mut others, node, present.nodes);
    members::agree(|present| present.dropping(node));
    await_gone(&mut others, node);
}

/// A node that was added and never joined is none of the cluster's yet.
fn give_up(config: &Config, node: NodeId) {
    let is_expected = config.changes.joining.iter().any(|joining| joining.node == node);
    if !is_expected && !config.set().contains(node) {
        refuse(unknown(node), "", "See mtm.nodes().");
    }
    let id = node.to_string();
    for mut member in members::connect_all(config, config.set().without(node)) {
        member.run("SELECT mtm.forget_node($1)", &[&id]);
    }
}

/// Refuses what would leave the cluster without a way back (specs/adr/0112).
fn check_way_back(others: &mut [Member], node: NodeId, configured: NodeSet) {
    let asked: Vec<(NodeId, NodeSet)> = others
        .iter_mut()
        .map(|member| {
            let unread = member.run("SELECT pg_catalog.unnest(mtm.unread_nodes())", &[]);
            let ids = unread.into_iter().flatten().flatten();
            (member.id, ids.filter_map(|id| id.parse().ok().and_then(NodeId::new)).collect())
        })
        .collect();
    // Who is away has known what all others know: nodes are added only when all are online.
    let any = asked.iter().fold(NodeSet::EMPTY, |any, (_, unread)| any.union(*unread));
    let unread = |reader| asked.iter().find(|(id, _)| *id == reader).map_or(any, |(_, set)| *set);
    let reads = |reader: NodeId, log: NodeId| !unread(reader).contains(log);
    if !can_do_without(node, configured, reads) {
        refuse(
            format!("node {node} cannot be dropped yet"),
            &format!(
                "Nodes {any} are new: not every other one could recover from their logs alone if \
                 it had to."
            ),
            "Try again when all nodes are online; that ends a few seconds later.",
        );
    }
}

/// Nodes from whose log this one cannot recover yet, or that are not there yet.
#[pg_extern]
fn unread_nodes() -> Vec<i32> {
    super::require_preload();
    let header = shmem::header();
    let joining = header.joining_set().intersection(header.configured_nodes());
    super::status::numbers(header.strangers_set().union(joining))
}

/// What was kept for the node is gone when this returns, where it can be.
fn await_gone(others: &mut [Member], node: NodeId) {
    let start = proc::now();
    let (id, slot) = (node.to_string(), format!("mtm_slot_{node}"));
    for member in others {
        // One that has joined just now may still be expected there.
        let forget =
            |member: &mut Member| member.conn.query("SELECT mtm.forget_node($1)", &[&id]).is_ok();
        let left = "SELECT 1 FROM mtm.nodes() WHERE id = $1 UNION ALL \
             SELECT 1 FROM pg_catalog.pg_replication_slots WHERE slot_name = $2::pg_catalog.text";
        while forget(member)
            && member.conn.query(left, &[&id, &slot]).is_ok_and(|rows| !rows.is_empty())
        {
            if proc::now().since(start) > GONE_WITHIN_US {
                let text = format!("node {} still keeps slot \"{slot}\"", member.id);
                report::warning(
                    text,
                    "",
                    "If it stays when all members are online, run mtm.drop_node() again.",
                );
                break;
            }
            proc::wait(None, Some(LOOK_US));
            proc::check_interrupts();
        }
    }
}
