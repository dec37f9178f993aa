//! Follows the cluster's configuration, which the nodes agree on in their generations: what this
//! node knows of others, and keeps for them, comes and goes with it.
//!
//! Every node does this by itself, so also one that was away when another was dropped.

use crate::pg::spi::Spi;
use crate::pg::{bgworker, shmem, sqlrun, walscan};
use crate::transaction::prepared;
use crate::{config, machine};
use core::cell::Cell;
use mtm_core::{GenNum, NodeId, NodeSet};
use mtm_node::changes::{has_finished, still_counted};
use std::io;

/// One of so many looks is for what was left behind.
const LEFT_EVERY: u32 = 10;

thread_local! {
    static LOOKS: Cell<u32> = const { Cell::new(0) };
}

/// What the nodes have agreed on, as far as this one knows.
struct View {
    num: GenNum,
    configured: NodeSet,
    /// See [`still_counted`].
    counted: NodeSet,
    online: NodeSet,
    serves: bool,
    /// The oldest generation of which something is held here, undecided.
    held: Option<GenNum>,
}

fn view() -> Option<View> {
    machine::look(|node| {
        let held = node.held().map(|(gid, _)| gid.generation).min();
        let serves = node.serves();
        let membership = node.membership();
        let generation = membership.current().generation;
        let online = membership.members_online();
        let (configured, counted) =
            (generation.configured.nodes, still_counted(&generation, online));
        View { num: generation.num, configured, counted, online, serves, held }
    })
}

/// Compares what this node knows with what was agreed on.
pub fn look(me: NodeId) {
    let header = shmem::header();
    let Some(view) = view().filter(|view| view.configured.contains(me)) else { return };
    let (nodes, joining) = (header.configured_nodes(), header.joining_set());
    for node in nodes.difference(view.counted).difference(joining) {
        carefully(|| {
            forget(node, true);
            pgrx::log!("multimaster: node {node} was dropped from the cluster");
        });
    }
    for node in joining.intersection(view.configured).intersection(view.online) {
        carefully(|| has_come(node));
    }
    if view.serves && !header.strangers_set().is_empty() {
        carefully(|| get_to_know(&view));
    }
    LOOKS.set(LOOKS.get() + 1);
    if LOOKS.get().is_multiple_of(LEFT_EVERY) {
        carefully(drop_left);
    }
}

/// Slots that could not be dropped with their node, because somebody still read from them, would keep
/// the log for ever.
fn drop_left() {
    let gone = || {
        let Ok(Some(config)) = config::read() else { return NodeSet::EMPTY };
        let joining = config.changes.joining.iter().map(|joining| joining.node).collect();
        config.changes.used.difference(config.set()).difference(joining)
    };
    if gone().is_empty() {
        return;
    }
    let left = sqlrun::in_transaction(|| {
        Spi::connect(|client| {
            let sql = "SELECT slot_name::pg_catalog.text FROM pg_catalog.pg_replication_slots \
                       WHERE slot_name ~ '^mtm_(slot|copy)_[0-9]+$'";
            let rows = client.select(sql, None, &[]).expect("a plain query");
            rows.filter_map(|row| row.get::<String>(1).ok()?).collect::<Vec<_>>()
        })
    });
    // A number may have been given again meanwhile, before there was a slot for its new holder.
    let gone = gone();
    let is_gone = |name: &&str| {
        let number = name.rsplit('_').next().and_then(|number| number.parse().ok());
        number.and_then(NodeId::new).is_some_and(|node| gone.contains(node))
    };
    drop_slots(&left.iter().map(String::as_str).filter(is_gone).collect::<Vec<_>>());
}

/// What fails is tried again the next time.
fn carefully(body: impl FnOnce() + core::panic::UnwindSafe) {
    if let Err(caught) = bgworker::catching(body) {
        prepared::abort();
        pgrx::log!("multimaster: could not follow the configuration: {}", caught.message);
    }
}

/// Lets go of a node that is none of the cluster's, be it that it was never made.
pub fn forget_node(node: NodeId) {
    if !view().is_some_and(|view| view.counted.contains(node)) {
        forget(node, shmem::header().configured_nodes().contains(node));
    }
}

/// The number of a node that `was` one is not simply used again (specs/adr/0122).
fn forget(node: NodeId, was: bool) {
    // First who it is, so that nobody makes a connection again that is ended now.
    change(|config| {
        config.changes.stride = config.stride();
        config.nodes.retain(|(other, _)| *other != node);
        config.changes.joining.retain(|joining| joining.node != node);
        config.changes.strangers.retain(|(other, _)| *other != node);
        if was {
            config.changes.used.insert(node);
        }
    });
    // In this order: once the last one is gone the number may be another node's.
    drop_slots(&[&format!("mtm_copy_{node}"), &format!("mtm_slot_{node}")]);
}

/// A new node is there: what was kept for its beginning is not needed any more.
fn has_come(node: NodeId) {
    drop_slots(&[&format!("mtm_copy_{node}")]);
    change(|config| config.changes.joining.retain(|joining| joining.node != node));
}

/// A clone was born with commits that are nowhere in its log. Whoever has them all can recover from
/// it: a node that was ONLINE in the generation of its birth or a later one, with nothing left
/// that was begun before (specs/adr/0112).
fn get_to_know(view: &View) {
    change(|config| {
        config.changes.strangers.retain(|(_, birth)| !has_finished(*birth, view.num, view.held));
    });
}

/// Whether this node could recover from that one, without waiting for the next [`look`].
pub fn can_recover_from(node: NodeId) -> bool {
    if let Some(view) = view().filter(|view| view.serves) {
        get_to_know(&view);
    }
    !shmem::header().strangers_set().contains(node)
}

fn change(change: impl FnOnce(&mut config::Config)) {
    match config::change(change) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            pgrx::error!("could not write the cluster's configuration: {error}");
        }
        _ => {}
    }
}

/// Drops replication slots, if they are there. Who streams from them is sent away.
fn drop_slots(names: &[&str]) {
    const END: &str = "SELECT pg_catalog.pg_terminate_backend(active_pid, 5000) \
         FROM pg_catalog.pg_replication_slots WHERE slot_name = $1::pg_catalog.text AND active";
    const DROP: &str = "SELECT pg_catalog.pg_drop_replication_slot(slot_name) \
         FROM pg_catalog.pg_replication_slots WHERE slot_name = $1::pg_catalog.text";
    let run = || {
        for name in names {
            for sql in [END, DROP] {
                let done =
                    Spi::connect(|client| client.select(sql, None, &[(*name).into()]).map(drop));
                done.expect("a plain query");
            }
        }
    };
    if walscan::in_transaction() { run() } else { sqlrun::in_transaction(run) }
}
