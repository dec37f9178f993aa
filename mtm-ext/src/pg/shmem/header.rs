//! The fixed part of shared memory: what is known of this node, and of each peer.

use super::health::Health;
use super::{MAX_BUILD, MAX_CONNINFO, MAX_NAMES, NODES, Pause, Text};
use crate::counters::Counters;
use crate::pg::proc::NO_PROC;
use core::sync::atomic::{AtomicI32, AtomicU32, AtomicU64, Ordering};
use mtm_core::{LocalXid, NodeId, NodeSet};
use mtm_dmq::holder::Holder;
use mtm_node::group::Groups;
use mtm_node::identity::Identity;
use mtm_node::standby::Keeping;

/// What is known of a peer.
pub struct Peer {
    /// When its last message came; monotonic us, 0 if none since the link broke.
    pub last_heard_us: AtomicU64,
    /// Backend that receives its messages, 0 if none.
    pub inbox_pid: AtomicI32,
    /// Whether our link to it is up.
    pub link_up: AtomicU32,
    /// Counts the connection strings that it has had since this server started ([`super::way`]).
    pub(super) way: AtomicU32,
    /// Which holder of its number it is: 0 the first one (specs/adr/0122).
    pub holder: AtomicU64,
    /// The server that answers at its address, as [`crate::identity`] names it; 0 if none does.
    pub server: AtomicU64,
    /// What it has said last of its [`Header::referee`].
    pub referee: AtomicU64,
    /// Whether it has let this server connect since that started.
    pub admitted: AtomicU32,
    /// The protocol that it has named when it connected last, 0 if it has not since this server
    /// started ([`mtm_node::protocol`]).
    pub protocol: AtomicU32,
    /// When it was last found up, while it is not; monotonic us.
    pub last_linked_us: AtomicU64,
    /// The process that serves its receiver's own line to this node (`worker::line`).
    pub line: AtomicI32,
    /// When our receiver of its stream was last found streaming; monotonic us.
    pub last_streamed_us: AtomicU64,
    /// 1 while the machine has been told that it is not heard.
    pub unheard: AtomicU32,
    /// End of its flushed log as it said last.
    pub log_end: AtomicU64,
    /// One more than the bytes that a new stream from it would decode again; 0 if it has not said that.
    pub pinned: AtomicU64,
    /// By how long it has asked last that commits are delayed, in us.
    pub delay_us: AtomicU64,
    /// When that was; monotonic us, 0 if never.
    pub delay_asked_us: AtomicU64,
    /// 1 while our receiver reads every origin's commits from it.
    pub replaying: AtomicU32,
    /// Our receiver of its stream.
    pub receiver_pid: AtomicI32,
    /// The same receiver's process slot.
    pub receiver: AtomicI32,
    /// The walsender that sends this node's transactions to it, 0 if none.
    pub walsender_pid: AtomicI32,
    /// Up to where that has copied the log from its buffers, and needs no flush.
    pub copied_lsn: AtomicU64,
    /// 1 while our receiver waits for an idle apply worker.
    pub wants_worker: AtomicU32,
    /// 1 when our receiver ends in good order, until the next one is to be started: without a pause.
    pub hands_over: AtomicU32,
    /// Whether our receiver streams.
    pub streaming: AtomicU32,
    /// Position up to which its stream was received.
    pub received_lsn: AtomicU64,
    /// Position up to which everything it announced is finished here.
    pub finished_lsn: AtomicU64,
    /// In the log of which holder of its number both are.
    pub(super) places_of: AtomicU64,
    /// Apply workers for its transactions.
    pub n_workers: AtomicI32,
}

impl Peer {
    /// Before its stream is read: where an earlier holder of its number was in a log of its own says nothing
    /// of this one's.
    pub fn begin_places(&self) {
        let holder = self.holder.load(Ordering::Acquire);
        if self.places_of.swap(holder, Ordering::AcqRel) != holder {
            self.received_lsn.store(0, Ordering::Release);
            self.finished_lsn.store(0, Ordering::Release);
        }
    }

    /// Its number is another node's from now on. Processes that serve the last one find out that they are not
    /// the ones any more.
    pub fn begin_anew(&self) {
        self.inbox_pid.store(0, Ordering::Release);
        self.line.store(NO_PROC, Ordering::Release);
        for known in [&self.link_up, &self.admitted, &self.protocol] {
            known.store(0, Ordering::Release);
        }
        let places = [&self.log_end, &self.received_lsn, &self.finished_lsn];
        let others = [&self.pinned, &self.server, &self.last_heard_us, &self.last_linked_us];
        for known in places.into_iter().chain(others) {
            known.store(0, Ordering::Release);
        }
    }
}

/// The fixed part of shared memory.
pub struct Header {
    /// 1 when this node belongs to a cluster.
    pub configured: AtomicU32,
    /// Number of this node, 0 if none.
    pub my_id: AtomicU32,
    /// The replicated database.
    pub database: AtomicU32,
    /// Configured nodes.
    pub nodes: AtomicU64,
    /// Nodes that are being added; they may be configured already.
    pub joining: AtomicU64,
    /// Configured nodes from whose log this one cannot recover yet.
    pub strangers: AtomicU64,
    /// Configured nodes that are no members of this node's generation.
    pub left_out: AtomicU64,
    /// Those of them that are silent.
    pub lost: AtomicU64,
    /// How often this node has returned after it may have been left out.
    pub returns: AtomicU64,
    /// The first transaction ID since the last time.
    pub return_xid: AtomicU64,
    /// Into how many classes the values of sequences are divided.
    pub stride: AtomicU32,
    /// What this node writes for others, 0 before that is known: see [`super::session::writes`].
    pub protocol: AtomicU32,
    /// The node of which this server's data directory is a copy, 0 if none.
    pub copied: AtomicU32,
    /// 1 while a process takes a place among the prepared transactions: see `twophase::places`.
    pub takes_place: AtomicU32,
    /// Places that were given back for the server's own PREPARE, which may not have taken them yet.
    pub promised_places: AtomicI32,
    /// Places that own transactions would need after a crash: see `transaction::prepared_by_crash`.
    pub spared_places: AtomicI32,
    /// How far this node sends its clients away, see `api::clients`.
    pub draining: AtomicU32,
    /// What was counted since the start.
    pub(super) counters: Counters,
    /// 1 if that copy was started as a standby.
    pub standby: AtomicU32,
    /// Name of the cluster, drawn at random when it was made.
    pub cluster_id: AtomicU64,
    /// Until then clients are served without another look at the machine; monotonic us. Set and
    /// taken back under `NODE` only.
    pub serving_until_us: AtomicU64,
    /// So many times something was promised that readers wait for, or the node was found to serve. Changes under
    /// `NODE` only.
    pub promises: AtomicU64,
    /// So many of them had been given when somebody found that nothing was left of them. Changes under `NODE`
    /// only.
    pub settled: AtomicU64,
    /// Whether there are lockers of tables here, or proxies: a copy of what the lock manager knows.
    pub has_table_locks: AtomicU32,
    /// So many times a sequence was set, perhaps back.
    pub sequences_set: AtomicU64,
    /// Until then new writers wait, see `transaction::writer_gate`; monotonic us, 0 if they do not.
    pub writer_gate_us: AtomicU64,
    /// So many rows of other nodes may have been duplicates in an index that was not valid.
    pub duplicates_taken: AtomicU64,
    /// When the replay of `replay_from` began; monotonic us.
    pub replay_begun_us: AtomicU64,
    /// Where in that node's log it began.
    pub replay_begun_lsn: AtomicU64,
    /// By how long this node asks the members to delay their commits, so that it catches up; in us.
    pub wanted_delay_us: AtomicU64,
    /// 1 once the machine has its state: unfinished work from before the start is known.
    pub started: AtomicU32,
    /// Node whose log is replayed here, 0 if none: see `replay_generation`.
    pub replay_from: AtomicU32,
    /// The generation for which it is.
    pub replay_generation: AtomicU64,
    /// The process that replays it, or that brings the replay before it to its end: the next one
    /// waits for that.
    pub replayer: Holder,
    /// 1 while a checkpoint waits for the moment in which recovery has nothing under way.
    pub checkpoint_waits: AtomicU32,
    /// When walsenders were last woken for records that our streams skip; monotonic us.
    pub streams_woken_us: AtomicU64,
    /// End of the last announcement that may leave before it is flushed.
    pub unflushed: AtomicU64,
    /// A number for the database in which this node has found its referee; 0 if it has not.
    pub referee: AtomicU64,
    /// The generation for which the referee is to be asked, 0 if none.
    pub ask_referee: AtomicU64,
    /// The last generation in which both nodes were ONLINE, as the referee is to know.
    pub clean_referee: AtomicU64,
    /// 1 when the referee did not let this node go on alone, or did not answer.
    pub refereed_out: AtomicU32,
    /// Processes that others wake.
    pub monitor: AtomicI32,
    /// See `monitor`.
    pub sender: AtomicI32,
    /// See `monitor`.
    pub resolver: AtomicI32,
    /// See `monitor`.
    pub campaigner: AtomicI32,
    /// See `monitor`.
    pub health: AtomicI32,
    /// 1 while there is a cause for this node to stay out by itself.
    pub unfit: AtomicU32,
    /// 1 when a transaction was refused for this node's own sake and none was prepared since.
    pub refuses: AtomicU32,
    /// Peers by `NodeId::index`.
    pub peers: [Peer; NODES],
    pub(super) conninfo: [Text<MAX_CONNINFO>; NODES],
    pub(super) names: [Text<MAX_NAMES>; NODES],
    pub(super) builds: [Text<MAX_BUILD>; NODES],
    pub(super) fitness: Health,
    pub(super) identity: Option<Identity>,
    pub(super) keeping: Keeping,
    pub(super) pause: Pause,
    pub(super) groups: Groups,
}

impl Header {
    /// This node's number, if it belongs to a cluster.
    pub fn me(&self) -> Option<NodeId> {
        if self.configured.load(Ordering::Acquire) == 0 {
            return None;
        }
        NodeId::new(self.my_id.load(Ordering::Relaxed) as u8)
    }

    /// Configured nodes.
    pub fn configured_nodes(&self) -> NodeSet {
        NodeSet::from_bits(self.nodes.load(Ordering::Acquire)).unwrap_or_default()
    }

    /// Configured nodes from whose log this one cannot recover yet.
    pub fn strangers_set(&self) -> NodeSet {
        NodeSet::from_bits(self.strangers.load(Ordering::Acquire)).unwrap_or_default()
    }

    /// Whether this transaction has written before this node's last return.
    pub fn is_before_return(&self, xid: LocalXid) -> bool {
        xid.0 < self.return_xid.load(Ordering::Acquire)
    }

    /// Configured nodes that are no members, without a lock.
    pub fn left_out_set(&self) -> NodeSet {
        NodeSet::from_bits(self.left_out.load(Ordering::Acquire)).unwrap_or_default()
    }

    /// Those of them that are silent.
    pub fn lost_set(&self) -> NodeSet {
        NodeSet::from_bits(self.lost.load(Ordering::Acquire))
            .unwrap_or_default()
            .intersection(self.left_out_set())
    }

    /// Nodes that are being added.
    pub fn joining_set(&self) -> NodeSet {
        NodeSet::from_bits(self.joining.load(Ordering::Acquire)).unwrap_or_default()
    }

    /// Configured nodes other than this one.
    pub fn peers_set(&self) -> NodeSet {
        self.me().map_or(NodeSet::EMPTY, |me| self.configured_nodes().without(me))
    }
}
