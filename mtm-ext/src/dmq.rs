//! Sending messages to peers through shared memory.

use crate::pg::bgworker::Caught;
use crate::pg::{proc, shmem};
use core::cell::RefCell;
use core::sync::atomic::Ordering;
use mtm_core::{Gid, NodeId, NodeSet};
use mtm_node::PeerMessage;
use mtm_node::message::Refusal;
use mtm_node::wire::Wire;
use std::sync::OnceLock;

thread_local! {
    /// Why this process refuses a transaction: travels with the vote "no".
    static WHY: RefCell<Option<(Gid, Caught)>> = const { RefCell::new(None) };
}

/// Puts a message on this process' own connection to a node. `false` if it has none.
pub type Reply = fn(NodeId, &[u8]) -> bool;

static REPLY: OnceLock<Reply> = OnceLock::new();

/// Only in `_PG_init`. The workers have the connections, and import this module.
pub fn init(reply: Reply) {
    REPLY.set(reply).expect("the library is loaded once");
}

fn reply(node: NodeId, message: &[u8]) -> bool {
    REPLY.get().is_some_and(|reply| reply(node, message))
}

/// What the next vote "no" of this process about this transaction says.
pub fn give_reason(gid: Gid, caught: Caught) {
    WHY.set(Some((gid, caught)));
}

/// Hands a message of the machine to the sender.
pub fn send_peer(nodes: NodeSet, message: &PeerMessage) {
    if let PeerMessage::Refused(gid) = message
        && let Some((_, why)) = WHY.take().filter(|(refused, _)| refused == gid)
    {
        let (message, detail) = (why.message.as_str(), why.detail.as_str());
        let refusal = Refusal { sqlstate: why.sqlstate, message, detail };
        return send_wire(nodes, &Wire::Refused(*gid, refusal));
    }
    match message {
        PeerMessage::Decided(gid, _) if shmem::header().me() == Some(gid.origin) => {
            send_outcome(nodes, &Wire::Peer(*message));
        }
        _ => send_wire(nodes, &Wire::Peer(*message)),
    }
}

/// The same for the outcome of one of this node's own transactions.
pub fn send_outcome(nodes: NodeSet, message: &Wire<'_>) {
    let bytes = encoded(message);
    // Whose vote has just come by this process is answered by it.
    let left = nodes.iter().filter(|node| !reply(*node, &bytes) && !offer(*node, &bytes));
    send_bytes(left.collect(), &bytes);
}

/// The same for a message that nobody waits for: it leaves with the sender's next one, or when that is woken.
pub fn send_later(nodes: NodeSet, message: &PeerMessage) {
    let bytes = encoded(&Wire::Peer(*message));
    nodes.iter().for_each(|node| push(node, &bytes));
}

/// Offers a message for `node` to its receiver's line to this node: outcomes of this node's own
/// transactions travel on it. `false` if it must go another way.
fn offer(node: NodeId, bytes: &[u8]) -> bool {
    let server = shmem::peer(node).line.load(Ordering::Acquire);
    if server == proc::NO_PROC || shmem::produce_line(node, |ring| ring.push(bytes)).is_err() {
        return false;
    }
    proc::wake(server);
    true
}

/// Hands a message to the sender. It travels at most once: while the link is down, or its ring is
/// full, it is dropped, and whoever waits for an answer asks again.
pub fn send_wire(nodes: NodeSet, message: &Wire<'_>) {
    send_bytes(nodes, &encoded(message));
}

fn encoded(message: &Wire<'_>) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(64);
    message.encode(&mut bytes);
    bytes
}

fn send_bytes(nodes: NodeSet, bytes: &[u8]) {
    let mut woken = false;
    for node in nodes {
        if reply(node, bytes) {
            continue;
        }
        woken = true;
        push(node, bytes);
    }
    if woken {
        wake_sender();
    }
}

fn push(node: NodeId, bytes: &[u8]) {
    if shmem::peer(node).link_up.load(Ordering::Acquire) != 0 {
        // A full ring means a peer that does not read; it will be found disconnected.
        let _ = shmem::produce(node, |ring| ring.push(bytes));
    }
}

/// Lets leave what the sender was given.
pub fn wake_sender() {
    proc::wake(shmem::header().sender.load(Ordering::Acquire));
}
