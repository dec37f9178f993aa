//! Whether this node is who it thinks it is, and whether its peers are: what `mtm_node::identity`
//! compares goes from a node's sender to its peer's backend as a setting of their connection, which
//! a server of an older version takes and does not read. The answer is the connection, or an ERROR.
//! The name of its build goes the same way.
//!
//! A node is the server that answers at its address. A copy of its data directory that is started
//! elsewhere, for a test or as a promoted standby, is admitted nowhere, whether the real one runs or
//! not, and nobody else notices it.

use crate::health::{self, Cause};
use crate::pg::conn::ConnError;
use crate::pg::spi::Spi;
use crate::pg::{proc, shmem, sqlrun, wal};
use crate::requirements::SERVER;
use crate::{durable, report};
use core::cell::Cell;
use core::sync::atomic::Ordering;
use mtm_core::{Instant, Lsn, NodeId, NodeSet};
use mtm_generations::{Message, Record};
use mtm_node::identity::{Claim, Identity, Place};
use mtm_node::protocol::Protocol;
use mtm_node::wire::Wire;
use pgrx::PgSqlErrorCode;

/// What the two refusals say that a node must know when it gets them.
const PUT_BACK: &str = "was put back to an older state";
const NOT_THE_ONE: &str = "this server is not the one at the address of node";
/// What a node says to a peer of another cluster, after its number.
const OTHER_CLUSTER: &str = "belongs to another cluster";
/// The setting with a node's claim.
const CLAIM: &core::ffi::CStr = c"mtm_node.claim";
/// The setting with the protocol that a node knows.
const PROTOCOL: &core::ffi::CStr = c"mtm_node.protocol";
/// The setting that says which holder of its number a node is.
const HOLDER: &core::ffi::CStr = c"mtm_node.holder";
/// The setting with the cluster of a node that wants a stream. Older releases would refuse an option of the plugin.
const CLUSTER: &core::ffi::CStr = c"mtm_node.cluster";
/// The setting with the build that a node runs, for people.
const BUILD: &core::ffi::CStr = c"mtm_node.build";
/// How often to look while waiting.
const LOOK_US: u64 = 10_000;
/// The same where little can be hoped for.
const OUT_US: u64 = 2_000_000;
/// After so long without being found by its peers a node says that it may be a copy.
const ELSEWHERE_US: u64 = 5_000_000;
/// How long a peer is kept waiting until this node can answer, which may have just started.
const READY_US: u64 = 1_000_000;
/// Between two times at which what is known of peers is saved.
const SAVE_US: u64 = 5_000_000;

thread_local! {
    /// Whether the peer whose messages this process receives was admitted.
    static ADMITTED: Cell<bool> = const { Cell::new(false) };
    /// Since when peers find another server, or none, at the address of this one.
    static REFUSED: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// The identity of this node in its present cluster, once it is known.
fn look<R>(body: impl FnOnce(&mut Identity) -> R) -> Option<R> {
    let header = shmem::header();
    let (me, cluster) = (header.me()?, header.cluster_id.load(Ordering::Relaxed));
    shmem::identity(|identity| {
        let identity = identity.as_mut().filter(|i| i.node == me && i.cluster == cluster)?;
        Some(body(identity))
    })
}

/// At the server's start: from here on peers can be told who this node is, and be answered.
/// `starts` is where its log ended at its last starts.
pub fn begin(record: &Record, starts: &[Lsn]) {
    if look(|_| ()).is_some() {
        return; // an earlier campaigner has done it
    }
    let mut identity = durable::read_identity(record.node, record.cluster);
    let (last_vote, last_online_in) = (record.last_vote, record.last_online_in);
    let now = Place { log: wal::flushed(), last_vote, last_online_in };
    identity.started(own_name(), starts, now);
    durable::write_identity(&identity);
    shmem::header().protocol.store(durable::protocol().number(), Ordering::Release);
    shmem::identity(|place| *place = Some(identity));
}

/// What this node writes for others.
fn written() -> Protocol {
    let number = shmem::header().protocol.load(Ordering::Acquire);
    Protocol::from_number(number).unwrap_or(Protocol::FIRST)
}

/// What it may write by what the others have named.
fn common() -> Protocol {
    let named = |peer| Protocol::from_number(shmem::peer(peer).protocol.load(Ordering::Acquire));
    Protocol::common(written(), shmem::header().peers_set().iter().map(named))
}

/// This node and those peers that have named this protocol, or a newer one, when they connected.
pub fn of_protocol(protocol: Protocol) -> NodeSet {
    let header = shmem::header();
    let named = |peer: &NodeId| shmem::peer(*peer).protocol.load(Ordering::Acquire);
    let knows = |peer: &NodeId| named(peer) >= protocol.number();
    header.me().into_iter().chain(header.peers_set().iter().filter(knows)).collect()
}

/// Once all nodes are of a new release, what only that one knows is written, and an older one cannot
/// come back. For the campaigner.
pub fn raise_protocol() {
    let common = common();
    if common > written() && durable::save_protocol(common) {
        shmem::header().protocol.store(common.number(), Ordering::Release);
    }
}

/// Takes what `peer` names when it connects; an ERROR if it does not know what is written by now.
fn take_protocol(peer: NodeId) {
    let theirs = Protocol::named(sqlrun::setting_if_known(PROTOCOL).as_deref());
    if !theirs.knows(written()) {
        report::error(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("node {peer} runs an older release, which does not know what the others write"),
            "All nodes of the cluster ran a newer one before.",
            &format!("Install the newer release on node {peer}."),
        );
    }
    shmem::peer(peer).protocol.store(theirs.number(), Ordering::Release);
    shmem::set_build(peer, &sqlrun::setting(BUILD));
    // Who takes part with all others finds that settled.
    let start = proc::now();
    while common() > written() && proc::now().since(start) < READY_US {
        proc::wake(shmem::header().campaigner.load(Ordering::Acquire));
        proc::wait(None, Some(LOOK_US));
        proc::check_interrupts();
    }
}

/// What [`SERVER`] says of this server. Inside a transaction.
pub fn own_server() -> String {
    Spi::connect(|client| {
        let query = format!("SELECT {SERVER}");
        let rows = client.select(query.as_str(), Some(1), &[]).expect("a plain query");
        rows.first().get_one::<String>().ok().flatten().unwrap_or_default()
    })
}

/// A number that names this running server.
pub fn own_name() -> u64 {
    name_of(&sqlrun::in_transaction(own_server))
}

/// Whether this is what [`SERVER`] says here; `None` until this node has read its state.
pub fn is_own(server: &str) -> Option<bool> {
    look(|identity| identity.claim(identity.node).life == name_of(server))
}

/// A number for what a server says of itself, never 0.
pub fn name_of(server: &str) -> u64 {
    crate::config::checksum(server).max(1)
}

/// Another server was asked who it is, at the address of `node`.
pub fn found_at_address(node: NodeId, server: &str) {
    shmem::peer(node).server.store(name_of(server), Ordering::Release);
}

/// There is no connection to the address of `node`.
pub fn lost(node: NodeId) {
    shmem::peer(node).server.store(0, Ordering::Release);
}

/// `peer` has let this node connect: it has compared what it knows of this node with what it has.
pub fn admitted_by(peer: NodeId) {
    if shmem::peer(peer).admitted.swap(1, Ordering::AcqRel) == 0 {
        proc::wake(shmem::header().campaigner.load(Ordering::Acquire));
    }
    if health::standing(Cause::Elsewhere).is_some() {
        health::clear(Cause::Elsewhere);
    }
}

/// Whether `peer` has let this server connect since that started. Before, it is told nothing by
/// whatever connection, and nothing of it is taken: this may be no state to answer from.
pub fn is_admitted_by(peer: NodeId) -> bool {
    shmem::peer(peer).admitted.load(Ordering::Acquire) != 0
}

/// Whether any peer has.
pub fn is_admitted() -> bool {
    shmem::header().peers_set().iter().any(is_admitted_by)
}

/// Waits a moment until `peer` has let this node connect; tells whether it has.
pub fn await_admission(peer: NodeId) -> bool {
    let start = proc::now();
    while !is_admitted_by(peer) {
        if proc::now().since(start) > READY_US {
            return false;
        }
        proc::wait(None, Some(LOOK_US));
        proc::check_interrupts();
    }
    true
}

/// Notes durably who has compared; only then do they hear of more.
fn clear() {
    let admitted = shmem::header().peers_set().iter().filter(|peer| is_admitted_by(*peer));
    let admitted: NodeSet = admitted.collect();
    let cleared = look(|identity| {
        let mut cleared = *identity;
        cleared.clear(admitted).then_some(cleared)
    });
    if let Some(Some(cleared)) = cleared
        && durable::save_identity(&cleared)
    {
        look(|identity| identity.clear(admitted));
    }
}

/// When what is known of peers was saved, and what.
pub struct Keeper {
    next: Instant,
    saved: Option<Identity>,
}

impl Keeper {
    /// Nothing was saved yet.
    pub const fn new() -> Self {
        Self { next: Instant(0), saved: None }
    }

    /// Saves what is new. For the campaigner, which alone writes the file.
    pub fn turn(&mut self, now: Instant) {
        clear();
        if now < self.next {
            return;
        }
        self.next = now.plus_us(SAVE_US);
        let identity = look(|identity| *identity);
        if identity != self.saved {
            save();
        }
        self.saved = identity;
    }
}

/// Saves what is known of peers. If that fails, what was saved before still stands.
pub fn save() {
    if let Some(identity) = look(|identity| *identity) {
        durable::save_identity(&identity);
    }
}

/// How long to wait before this node may connect to others; `None` if it may now.
pub fn patience_us() -> Option<u64> {
    if [Cause::PutBack, Cause::Dropped].iter().any(|cause| health::standing(*cause).is_some()) {
        Some(OUT_US)
    } else {
        look(|_| ()).is_none().then_some(LOOK_US)
    }
}

/// How long to wait after an attempt to connect that failed.
pub fn pause_us(ordinary: u64) -> u64 {
    if health::standing(Cause::Elsewhere).is_some() { OUT_US } else { ordinary }
}

/// The statement by which this node names its cluster before it asks for a stream.
pub fn cluster_statement() -> String {
    let cluster = shmem::header().cluster_id.load(Ordering::Relaxed);
    format!("SET {} = '{cluster}'", CLUSTER.to_string_lossy())
}

/// An ERROR unless `node` has `named` this node's cluster.
pub fn require_cluster(node: impl core::fmt::Display, named: &str) {
    if named.parse() != Ok(shmem::header().cluster_id.load(Ordering::Relaxed)) {
        let code = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
        report::error(code, format!("node {node} {OTHER_CLUSTER}"), "", "");
    }
}

/// An ERROR if `peer`, which wants this node's log, does not let this node connect: it would take
/// places of an older state for those where it has to go on later. Also if it is of a cluster that had this address
/// before: it would move the slot of its namesake.
pub fn require_admission(peer: NodeId) {
    if let Some(named) = sqlrun::setting_if_known(CLUSTER) {
        require_cluster(peer, &named);
    }
    if !await_admission(peer) {
        let code = PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW;
        let message = format!("this node is not connected to node {peer} yet");
        report::error(code, message, "", "It tries again by itself.");
    }
}

/// Which holder of its number this node is; 0 the first one.
pub fn own_holder() -> u64 {
    shmem::header().me().map_or(0, holder)
}

/// The statement by which this node says that in a session on another one.
pub fn holder_statement() -> String {
    format!("SET {} = '{}'", HOLDER.to_string_lossy(), own_holder())
}

/// Whether this session has said that it belongs to an earlier holder of this number.
pub fn is_earlier_holder(node: NodeId) -> bool {
    sqlrun::setting_if_known(HOLDER).is_some() && compare_holder(node).is_lt()
}

/// Which one has the number of this node now.
fn holder(node: NodeId) -> u64 {
    shmem::peer(node).holder.load(Ordering::Acquire)
}

/// Whether the session belongs to an earlier or a later holder of this number than the one known here.
pub fn compare_holder(from: NodeId) -> core::cmp::Ordering {
    let named = sqlrun::setting_if_known(HOLDER);
    named.and_then(|named| named.parse::<u64>().ok()).unwrap_or(0).cmp(&holder(from))
}

/// What this node says of itself when it connects to `peer`; `None` until it is known.
pub fn claim(peer: NodeId) -> Option<String> {
    look(|identity| identity.claim(peer).to_string())
}

/// The end of this node's durable log as `peer` may hear it.
pub fn told(peer: NodeId) -> Lsn {
    let flushed = wal::flushed();
    look(|identity| identity.told(peer, flushed)).unwrap_or(Lsn(0))
}

/// Compares what a peer says of itself when it connects with what is known of it; an ERROR if it
/// must not take part.
pub fn admit(from: NodeId) {
    ADMITTED.set(false);
    // A node that stays out looks for nobody's address, and does not listen to anybody either.
    if health::standing(Cause::PutBack).is_some() {
        return;
    }
    let start = proc::now();
    while look(|_| ()).is_none() {
        if proc::now().since(start) > READY_US {
            let code = PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW;
            report::error(code, "this node has not read its own state yet", "", "Try again.");
        }
        proc::wait(None, Some(LOOK_US));
        proc::check_interrupts();
    }
    let claim = sqlrun::setting_if_known(CLAIM);
    // A peer of the first release says nothing of itself.
    let Some(claim) = claim.as_deref().and_then(Claim::parse) else {
        return take_protocol(from);
    };
    if look(|identity| identity.knows(from, claim.life)) != Some(true) {
        await_at_address(from, claim.life);
    }
    if let Some(Err(put_back)) = look(|identity| identity.admit(from, holder(from), &claim)) {
        report::error(
            PgSqlErrorCode::ERRCODE_DATA_CORRUPTED,
            format!("node {from} {PUT_BACK}"),
            &put_back.to_string(),
            &format!("On node {from}: {}.", health::replacement(from)),
        );
    }
    take_protocol(from);
    ADMITTED.set(true);
}

/// Returns when this server answers at the address of `node`; an ERROR if it does not.
fn await_at_address(node: NodeId, life: u64) {
    let start = proc::now();
    loop {
        let server = shmem::peer(node).server.load(Ordering::Acquire);
        if server == life {
            return;
        }
        if proc::now().since(start) > READY_US {
            let message = format!("{NOT_THE_ONE} {node}");
            let detail = if server == 0 {
                "No server answers there."
            } else {
                "Another server answers there."
            };
            let hint = "Do not start a copy of a node where it reaches the cluster. If the node has \
                        moved, make its old address lead to it.";
            report::error(PgSqlErrorCode::ERRCODE_OBJECT_IN_USE, message, detail, hint);
        }
        proc::wait(None, Some(LOOK_US));
        proc::check_interrupts();
    }
}

/// Notes how far a peer is that was admitted by this process.
pub fn heard(from: NodeId, message: &Wire<'_>) {
    let none = Place::default();
    let place = match message {
        Wire::Alive(log, _) => Place { log: *log, ..none },
        Wire::Generation(Message::Status { last_vote, last_online_in, .. }) => {
            Place { last_vote: *last_vote, last_online_in: *last_online_in, ..none }
        }
        Wire::Generation(Message::Vote { num, last_online_in }) => {
            Place { last_vote: *num, last_online_in: *last_online_in, ..none }
        }
        _ => return,
    };
    if ADMITTED.get() {
        look(|identity| identity.heard(from, &place));
    }
}

/// `by` has not let this node connect. If that is because this node lacks what it had, it stays
/// out, over restarts, too.
pub fn refused(by: NodeId, error: &ConnError) {
    let ConnError::Server { message, detail, .. } = error else { return };
    // Another server has its address now. What this node has of that one's log says nothing here.
    if message.ends_with(OTHER_CLUSTER) {
        shmem::peer(by).admitted.store(0, Ordering::Release);
    }
    if message.ends_with(PUT_BACK) && health::standing(Cause::PutBack).is_none() {
        let why = format!(
            "this node {PUT_BACK}, as node {by} knows: {detail}; what was committed in between is \
             missing here; {}",
            shmem::header().me().map_or_else(String::new, health::replacement)
        );
        durable::stay_out("put-back", &why);
        health::set(Cause::PutBack, &why);
    }
    // One that was admitted is the one; its peer may not reach it just now.
    if message.starts_with(NOT_THE_ONE) && !is_admitted() {
        let now = proc::now();
        let since = REFUSED.get().unwrap_or(now);
        REFUSED.set(Some(since));
        // The peer may take a moment to find a node that was started again.
        if now.since(since) > ELSEWHERE_US {
            let why = format!(
                "{message}, as node {by} says; if it is a copy, do not start it where it reaches \
                 the cluster; if the node has moved, make its old address lead here"
            );
            health::set(Cause::Elsewhere, &why);
        }
    }
}

/// What tells a node that it was dropped.
pub const DROPPED: &str = "was dropped from the cluster";

/// Whether a node does not let this one connect because it was dropped.
pub fn says_dropped(error: &ConnError) -> bool {
    matches!(error, ConnError::Server { message, .. } if message.ends_with(DROPPED))
}
