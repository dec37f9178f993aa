//! mtm-dmq-sender: one connection to each peer, all outgoing messages.
//!
//! It waits for all peers at once, also while it connects: what one of them, or the network to it,
//! swallows must not keep the others from hearing this node.

use super::inbox;
use super::reconnect::Renewal;
use super::referee::Referee;
use crate::health::{self, Cause};
use crate::pg::bgworker;
use crate::pg::conn::{Conn, ConnError, CopyIn, REQUIRE_EXTENSION};
use crate::pg::connecting::{Opening, Progress};
use crate::pg::proc;
use crate::pg::waitset::{WaitSet, Watch};
use crate::pg::{shmem, slots};
use crate::requirements::SERVER;
use crate::{durable, guc, identity};
use core::sync::atomic::Ordering;
use mtm_core::{Instant, NodeId, NodeSet};
use mtm_dmq::connection::{Incoming, Outgoing};
use mtm_node::protocol::Protocol;
use mtm_node::wire::Wire;
use std::collections::BTreeMap;

/// Pause between attempts to connect.
const RETRY_US: u64 = 200_000;
/// How long an attempt may take when nothing is set, in seconds.
const CONNECT_S: u32 = 2;
/// Bytes taken from one ring before the others are looked at.
const BATCH_BYTES: usize = 32 * 1024;

/// What there is of a connection.
enum State {
    Down {
        /// When the next attempt begins.
        until: Instant,
    },
    Opening(Opening),
    Up(Conn),
}

impl Default for State {
    fn default() -> Self {
        Self::Down { until: Instant(0) }
    }
}

#[derive(Default)]
struct Link {
    state: State,
    renewal: Renewal,
    outgoing: Outgoing,
    incoming: Incoming,
    next_heartbeat: Instant,
    unsent: bool,
    complained: bool,
}

/// Runs until the server stops.
pub fn run() {
    let header = shmem::header();
    bgworker::connect_to_database(header.database.load(Ordering::Relaxed));
    header.sender.store(proc::my_procno(), Ordering::Release);
    let mut links: BTreeMap<NodeId, Link> = BTreeMap::new();
    let mut set = WaitSet::default();
    let mut referee = Referee::default();
    loop {
        bgworker::handle_signals();
        follow(header.peers_set(), &mut links);
        for (node, link) in &mut links {
            serve(*node, link, &set);
        }
        referee.turn(&set);
        wait(&mut set, &links, &referee);
    }
}

/// Nodes come and go.
fn follow(peers: NodeSet, links: &mut BTreeMap<NodeId, Link>) {
    let linked = links.keys().copied().collect::<NodeSet>();
    for node in linked.difference(peers) {
        links.remove(&node);
        is_down(node);
    }
    for node in peers.difference(linked) {
        is_down(node);
        links.insert(node, Link::default());
    }
}

fn serve(node: NodeId, link: &mut Link, set: &WaitSet) {
    if let Err(error) = connect(node, link) {
        identity::refused(node, &error);
        pause(node, link);
        is_down(node);
        note_dropped(node, &error);
        if !core::mem::replace(&mut link.complained, true) {
            pgrx::log!("multimaster: could not connect to node {node}: {error}");
        }
    }
    renew(node, link);
    if let Err(error) = pump(node, link, set) {
        // The peer ends a connection when it has seen the next one, perhaps before this node has.
        if let Some(opening) = link.renewal.take() {
            link.state = State::Opening(opening);
            return;
        }
        pgrx::log!("multimaster: lost the connection to node {node}: {error}");
        pause(node, link);
        is_down(node);
        proc::wake(shmem::header().campaigner.load(Ordering::Acquire));
    }
}

/// A node that was away hears on its return that the others have dropped it.
fn note_dropped(node: NodeId, error: &ConnError) {
    if !identity::says_dropped(error) || health::standing(Cause::Dropped).is_some() {
        return;
    }
    let why = format!(
        "node {node} says that this node was dropped from the cluster; it can come back only as a \
         new node, with mtm.add_node() and a base backup"
    );
    durable::stay_out("dropped", &why);
    health::set(Cause::Dropped, &why);
}

/// Ends what there is of a connection, until the next attempt.
fn pause(node: NodeId, link: &mut Link) {
    identity::lost(node);
    link.state = State::Down { until: proc::now().plus_us(identity::pause_us(RETRY_US)) };
}

/// Does what can be done for a connection at this moment.
fn connect(node: NodeId, link: &mut Link) -> Result<(), ConnError> {
    if let State::Down { until } = link.state
        && until <= proc::now()
    {
        if let Some(us) = identity::patience_us() {
            link.state = State::Down { until: proc::now().plus_us(us) };
            return Ok(());
        }
        link.renewal = Renewal::of(node);
        link.state = State::Opening(open(node)?);
    }
    link.state = match core::mem::take(&mut link.state) {
        State::Opening(opening) => match opening.poll()? {
            Progress::Waits(mut opening) => {
                if let Some(server) = opening.take_answer() {
                    identity::found_at_address(node, &server);
                }
                State::Opening(opening)
            }
            Progress::Open(conn, server) => {
                if let Some(server) = server {
                    identity::found_at_address(node, &server);
                }
                is_up(node, link);
                State::Up(conn)
            }
        },
        other => other,
    };
    Ok(())
}

fn open(node: NodeId) -> Result<Opening, ConnError> {
    open_pipe(node, guc::connect_timeout_s(CONNECT_S), "mtm.dmq_receive")
}

/// Puts a connection of the new way in the place of an open one. What is under way on that is lost, and
/// asked for like any lost message.
fn renew(node: NodeId, link: &mut Link) {
    if matches!(link.state, State::Up(_))
        && let Some(conn) = link.renewal.poll(node, || open(node))
    {
        let renewal = core::mem::take(&mut link.renewal);
        *link = Link { state: State::Up(conn), renewal, ..Link::default() };
        pgrx::log!("multimaster: renewed the connection to node {node}");
    }
}

fn is_down(node: NodeId) {
    let peer = shmem::peer(node);
    if peer.link_up.load(Ordering::Acquire) != 0 {
        peer.last_linked_us.store(proc::now().0, Ordering::Release);
        peer.link_up.store(0, Ordering::Release);
    }
}

fn is_up(node: NodeId, link: &mut Link) {
    // What is in the ring was meant for the broken link.
    let _ = shmem::produce(node, |ring| ring.discard());
    *link = Link { renewal: core::mem::take(&mut link.renewal), ..Link::default() };
    shmem::peer(node).link_up.store(1, Ordering::Release);
    identity::admitted_by(node);
    pgrx::debug1!("multimaster: connected to node {node}");
}

/// Begins to connect to `node`, where the backend is to become a message pipe that `procedure`
/// serves.
///
/// # Errors
/// When it is known at once that there will be no connection.
pub fn open_pipe(node: NodeId, timeout_s: u32, procedure: &str) -> Result<Opening, ConnError> {
    let header = shmem::header();
    let name = [("application_name", "mtm_dmq"), ("fallback_application_name", "mtm_dmq")];
    let unknown = || ConnError::Connection("this node's own state is not known yet".to_owned());
    let claim = identity::claim(node).ok_or_else(unknown)?;
    let settings = format!(
        "{REQUIRE_EXTENSION}; \
         SELECT pg_catalog.count(pg_catalog.set_config(name, value, false)), {SERVER} \
         FROM (VALUES ('statement_timeout', '0'), ('lock_timeout', '0'), \
         ('idle_in_transaction_session_timeout', '0'), ('idle_session_timeout', '0'), \
         ('mtm_node.claim', '{claim}'), ('mtm_node.holder', '{}'), ('mtm_node.protocol', '{}'), \
         ('mtm_node.build', '{}')) AS t(name, value)",
        identity::own_holder(),
        Protocol::OURS,
        mtm_node::release::name()
    );
    let me = header.me().map_or(0, NodeId::get);
    let cluster = header.cluster_id.load(Ordering::Relaxed);
    let call = format!("CALL {procedure}({me}, '{cluster}')");
    let deadline = proc::now().plus_us(u64::from(timeout_s) * 1_000_000);
    Opening::start(&shmem::conninfo(node), &name, deadline, &settings, &call)
}

/// Reads the peer's answers and moves messages from the ring to the connection.
fn pump(node: NodeId, link: &mut Link, set: &WaitSet) -> Result<(), ConnError> {
    let State::Up(conn) = &mut link.state else { return Ok(()) };
    if set.may_read(conn) {
        conn.consume()?;
        loop {
            match conn.copy_data()? {
                CopyIn::Data(bytes) => {
                    inbox::heard(node);
                    link.incoming.feed(&bytes);
                }
                CopyIn::WouldBlock => break,
                CopyIn::End => {
                    return Err(ConnError::Connection("the peer ended the connection".to_owned()));
                }
            }
            inbox::take_all(node, &mut link.incoming)
                .map_err(|error| ConnError::Connection(format!("malformed answer: {error}")))?;
        }
    }
    let now = proc::now();
    let mut message = Vec::new();
    if now >= link.next_heartbeat {
        // From here, where only aborts wait for the disk: a slow one must not look like a dead node.
        let interval = u64::from(guc::HEARTBEAT_SEND_TIMEOUT.get().unsigned_abs()) * 1000;
        link.next_heartbeat = now.plus_us(interval);
        Wire::Alive(identity::told(node), now).encode(&mut message);
        link.outgoing.push(&message);
        let header = shmem::header();
        if header.peers_set().len() == 1 && identity::of_protocol(Protocol::THIRD).contains(node) {
            message.clear();
            Wire::Referee(header.referee.load(Ordering::Acquire)).encode(&mut message);
            link.outgoing.push(&message);
        }
        if header.left_out_set().contains(node)
            && identity::of_protocol(Protocol::THIRD).contains(node)
        {
            message.clear();
            Wire::Pinned(slots::pinned()).encode(&mut message);
            link.outgoing.push(&message);
        }
        let delay_us = header.wanted_delay_us.load(Ordering::Acquire);
        if delay_us != 0 && identity::of_protocol(Protocol::THIRD).contains(node) {
            message.clear();
            Wire::Delay(delay_us).encode(&mut message);
            link.outgoing.push(&message);
        }
    }
    let ring = shmem::ring(node);
    // What the connection does not take stays in the ring, which is bounded.
    while !link.unsent && link.outgoing.pending() < BATCH_BYTES {
        match ring.pop(&mut message) {
            Ok(true) => link.outgoing.push(&message),
            Ok(false) => break,
            Err(corrupt) => pgrx::error!("the ring to node {node} is corrupt: {corrupt}"),
        }
    }
    link.outgoing.drain(|bytes| conn.put_copy_data(bytes)).transpose()?;
    link.unsent = !conn.flush()?;
    Ok(())
}

/// Waits for work: messages to be sent, answers, the next heartbeat.
fn wait(set: &mut WaitSet, links: &BTreeMap<NodeId, Link>, referee: &Referee) {
    let ready = |(node, link): (&NodeId, &Link)| {
        matches!(link.state, State::Up(_)) && !link.unsent && !shmem::ring(*node).is_empty()
    };
    if links.iter().any(ready) {
        return set.pass();
    }
    let now = proc::now();
    let due = |link: &Link| match &link.state {
        State::Down { until } => until.since(now),
        State::Opening(opening) => opening.deadline().since(now),
        State::Up(_) => {
            let heartbeat = link.next_heartbeat.since(now);
            link.renewal.patience_us().map_or(heartbeat, |us| us.min(heartbeat))
        }
    };
    let timeout = links.values().map(due).chain([referee.due_us()]).min().unwrap_or(RETRY_US);
    let watch = |link: &Link| match &link.state {
        State::Down { .. } => None,
        State::Opening(opening) => Some(opening.watch()),
        State::Up(conn) => Some(Watch::new(conn, true, link.unsent)),
    };
    let watches: Vec<Watch> = links.values().filter_map(watch).chain(referee.watch()).collect();
    set.wait(&watches, Some(timeout.max(1000)));
}
