//! What the folders with unsafe code call of the layers above them, which they do not import: it is
//! handed in when the library is loaded.

use super::bgworker::Kind;
use super::conn::{Conn, ConnError};
use super::shmem::Awaited;
use mtm_core::{GenNum, Gid, Instant, LocalXid, NodeId};
use mtm_node::lock_manager::{Purpose, Row, Strength};
use mtm_node::reach::{Reach, Reads};
use mtm_node::user::{Name, User};
use mtm_paxos::commit::Decree;
use pgrx::pg_sys;
use std::sync::OnceLock;

/// One for each moment at which PostgreSQL asks us.
#[derive(Debug)]
pub struct Callbacks {
    /// The server starts: whether this node belongs to a cluster.
    pub load_config: fn(),
    /// A client of this application has proved who it is; the other argument finds the database's number.
    pub login: fn(&str, &dyn Fn() -> u32),
    /// A statement or a query is about to run.
    pub statement: fn(&dyn Fn() -> About),
    /// A query settles on its snapshot, perhaps long before it runs.
    pub query_starts: fn(&dyn Fn() -> About),
    /// A call of a function is made ready, perhaps outside of any statement.
    pub calls: fn(),
    /// Something is about to be written for good: returns if it may.
    pub writes: fn(),
    /// Something is about to read these rows: waits for what this node has promised to commit there. Takes
    /// the snapshot together with the list of that. `None`, and no snapshot, if nothing waits here.
    pub await_promised: fn(&Reads, &mut dyn FnMut(), IsSafe<'_>) -> Option<Waited>,
    /// More is about to be read with that snapshot: waits for these, too.
    pub await_postponed: fn(&Postponed),
    /// A query has missed a row for a transaction that is applied: whether it may find it after this wait.
    pub await_causes: fn() -> bool,
    /// A COMMIT begins: the transaction's number, if others have to agree to it.
    pub begins: fn() -> Option<LocalXid>,
    /// Nothing but the commit record is left to do.
    pub pre_commit: fn(LocalXid),
    /// A PREPARE TRANSACTION is about to write its record.
    pub pre_prepare: fn(),
    /// The transaction's commit record is written.
    pub committed: fn(),
    /// The transaction is prepared.
    pub prepared: fn(),
    /// The transaction is rolled back.
    pub ended: fn(),
    /// Whether rows that this session changes are asked for on other nodes.
    pub locks_rows: fn() -> bool,
    /// Whether other nodes may have rows of the table with this name, so that they exclude such a lock.
    pub is_contested: fn(u64, Strength) -> bool,
    /// Locks a row on all nodes.
    pub lock_row: fn(Row, (Strength, Purpose), Policy) -> Got,
    /// The same; while another node has it, the last argument is asked whether to do without.
    pub lock_row_unless: fn(Row, (Strength, Purpose), Policy, IsLost<'_>) -> Got,
    /// This session has waited long for its proxies: searches for a deadlock.
    pub search_users: fn(),
    /// The same for its sessions on other nodes.
    pub search_sessions: fn(),
    /// Whether other nodes are asked for this session's advisory locks.
    pub advisory_locks_travel: fn() -> bool,
    /// How many rows this session's transaction has locked.
    pub rows_locked: fn() -> u32,
    /// Whether it asks for more values of new rows.
    pub takes_values: fn() -> bool,
    /// Frees rows that it has locked since it had so many.
    pub free_rows: fn(u32),
    /// It keeps these, at most so strongly, and has not changed them.
    pub only_hold_rows: fn(u32, Strength),
    /// Its statement is yet to come to these, and locks each once more then.
    pub preclaim_rows: fn(u32),
    /// It comes to no more of these.
    pub drop_preclaims: fn(u32),
    /// It does not use these during a wait, in which other nodes may get them after so many microseconds. Whether it still
    /// has them.
    pub sleep_for_row: fn(u32, u64, &mut dyn FnMut()) -> bool,
    /// The DETAIL of the server's 40001, if that is about this row. While its query runs, with no page locked.
    pub explain_outdated: unsafe fn(TakenRow) -> Option<String>,
    /// Node and application of the transaction with this number in the server, as far as they are still known.
    pub winner: fn(u32) -> Option<(NodeId, String)>,
    /// Pauses while a statement has the right of way in this table.
    pub give_way: fn(u64),
    /// This session's statement goes on to another row of this table, in this partition, since its last one has ceased to match.
    pub lose_row: fn(u64, u64),
    /// It has got a row.
    pub end_pursuit: fn(),
    /// A part of the transaction begins that can be rolled back.
    pub part_begins: fn(),
    /// It has ended; whether it was rolled back.
    pub part_ended: fn(bool),
    /// The transaction has ended, and its rows are free.
    pub rows_released: fn(),
    /// Others see what is committed.
    pub locks_released: fn(),
    /// A transaction is committed, and no node has a lock for it any more.
    pub all_released: fn(),
    /// The transaction has released its advisory locks, and ended for all nodes.
    pub advisory_released: fn(),
    /// The server's own function takes one, where ours is not there yet.
    pub advisory_locks_early: fn(),
    /// Some may have been released at another time.
    pub advisory_unlocked: fn(),
    /// A user's prepared transaction has released its locks.
    pub prepared_ended: fn(),
    /// An ERROR if this node is not ONLINE, and will not be in a moment.
    pub refuse_unless_online: fn(),
    /// The server is about to take a PREPARE TRANSACTION with this name.
    pub before_prepare: fn(Name),
    /// It has taken it.
    pub after_prepare: fn(),
    /// The user's prepared transaction with this name, which is to be ended so.
    pub find_prepared: fn(&Name, Decree) -> Option<(Gid, User)>,
    /// COMMIT PREPARED or ROLLBACK PREPARED of it.
    pub end_prepared: fn(Gid, &Name, Decree),
    /// Runs a worker to its end.
    pub run_worker: fn(Kind),
    /// Prepares what this process keeps open, which is asked to end.
    pub leave_nothing_open: fn(),
    /// The server has stopped in good order.
    pub note_stop: fn(),
    /// An ERROR if this node, which wants our log, does not let us connect.
    pub require_admission: fn(NodeId),
    /// Whether the server at the other end is this node.
    pub verify_address: fn(&mut Conn, NodeId) -> Result<(), ConnError>,
    /// Whether a node, or one that is being added, is to go on from its slot here.
    pub keeps_log_for: fn(NodeId) -> bool,
}

static CALLBACKS: OnceLock<Callbacks> = OnceLock::new();

/// Only in `_PG_init`, before any hook is installed: all processes have them from the postmaster.
pub fn init(callbacks: Callbacks) {
    CALLBACKS.set(callbacks).expect("the library is loaded once");
}

/// What was handed in.
pub fn callbacks() -> &'static Callbacks {
    CALLBACKS.get().expect("the library was preloaded")
}

/// What a statement or a query is about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum About {
    /// The session: transactions, settings.
    Session,
    /// The state of the cluster, or something that reads no data by itself.
    Cluster,
    /// Data.
    Data,
}

/// What to do when another node's transaction has the row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Policy {
    /// Wait for its end.
    Wait,
    /// Say so at once.
    Ask,
    /// Say so after a wait of so many microseconds, which does not show as one for a lock.
    Briefly(u64),
    /// Take it only if no other node uses its table; otherwise it counts as busy.
    Uncontested,
    /// Wait, or leave it to the votes: the statement can be executed again (specs/adr/0316).
    Optimistic,
    /// Take it without asking: that only keeps out who comes later.
    Unasked,
}

impl Policy {
    /// After how long a row that another transaction has counts as busy, if ever.
    pub const fn patience_us(self) -> Option<u64> {
        match self {
            Self::Ask => Some(0),
            Self::Briefly(us) => Some(us),
            _ => None,
        }
    }
}

/// What became of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Got {
    /// The row is free, and nobody had to be asked.
    Row,
    /// The row is free by now: a transaction that had it may have changed it meanwhile.
    Asked,
    /// Another node's transaction has it.
    Busy,
    /// Nobody is asked or waited for, since the server is not going to take it.
    Needless,
    /// The transaction has locked so many rows that nobody is asked for more.
    Enough,
}

/// A row that a query has read, and that the server is about to change or lock.
#[derive(Clone, Copy, Debug)]
pub struct TakenRow {
    /// It is open while that query runs.
    pub table: pg_sys::Relation,
    /// Where the version is that was read.
    pub place: pg_sys::ItemPointerData,
    /// The server locks it at least so.
    pub strength: Strength,
}

/// What was waited for.
#[derive(Debug)]
pub struct Waited {
    /// The numbers of these transactions in this server, whatever became of them.
    pub numbers: Vec<u32>,
    /// So many promises had been given, and nothing is left of them.
    pub known: Option<u64>,
    /// What was not waited for, since it changes other rows.
    pub postponed: Option<Postponed>,
}

/// Transactions that were promised when a snapshot was taken.
#[derive(Debug)]
pub struct Postponed {
    /// When that was.
    pub came: Instant,
    /// See [`mtm_node::Node::recovered_into`].
    pub recovered_into: GenNum,
    /// With their numbers in this server, and what they change.
    pub all: Vec<(Awaited, u32, Reach)>,
}

/// For a `DEFERRABLE` reader: waits until it is known whether the snapshot that was just taken can be kept.
pub type IsSafe<'a> = Option<&'a dyn Fn() -> bool>;

/// Whether the server is not going to take a row, whatever becomes of who has its name.
pub type IsLost<'a> = &'a dyn Fn() -> bool;
