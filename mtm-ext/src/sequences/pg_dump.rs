//! What `pg_dump` reads of a sequence: how far any node has used it. Each node has used its own share
//! only, and a restored database must not hand out again what another node had.

use super::{Superuser, is_permanent_sequence, last_value, recorded, share};
use crate::pg::catalog::{self, Known};
use crate::pg::conn::{Conn, ConnError};
use crate::pg::{compat, proc, rights, shmem};
use crate::report;
use crate::transaction::peer_sessions;
use core::ffi::{CStr, c_char};
use mtm_core::sequence::Position;
use mtm_core::{Instant, NodeId, NodeSet};
use pgrx::iter::TableIterator;
use pgrx::{name, pg_sys};
use std::cell::RefCell;

unsafe extern "C" {
    static application_name: *const c_char;
}

/// Without work a session ends after this time; it is told twice of it.
const IDLE_US: u64 = 5_000_000;

/// A session on another node.
struct Peer {
    node: NodeId,
    /// See [`shmem::way`].
    way: u32,
    conn: Conn,
    used: Instant,
}

/// They stay for the next sequence: `pg_dump` reads all, one after the other.
#[derive(Default)]
struct Peers {
    sessions: Vec<Peer>,
    transaction: u32,
    /// Who could not be asked in that transaction, and is not asked again.
    away: NodeSet,
}

thread_local! {
    static PEERS: RefCell<Peers> = RefCell::default();
}

/// Whether `pg_dump` is the client. Its user may have given it another name; then it is known by how it reads.
pub(super) fn is_reading() -> bool {
    // SAFETY: a C string of the session, never NULL after its start, and its settings.
    unsafe {
        CStr::from_ptr(application_name) == c"pg_dump"
            || !pg_sys::synchronize_seqscans && pg_sys::XactReadOnly
    }
}

/// Whether a sequence may be read.
pub(super) fn may_read(sequence: pg_sys::Oid) -> bool {
    // SAFETY: catalog look-ups.
    unsafe { compat::may_use_relation(sequence, pg_sys::GetUserId(), pg_sys::ACL_SELECT) }
}

/// What `pg_dump` gets instead of `pg_get_sequence_data()`. As there, nulls stand for what the user
/// may not read or what is another session's.
#[pgrx::pg_extern]
fn sequence_data(
    sequence: pg_sys::Oid,
) -> TableIterator<'static, (name!(last_value, Option<i64>), name!(is_called, Option<bool>))> {
    if compat::SEQUENCE_DATA != pg_sys::InvalidOid {
        rights::require_call(compat::SEQUENCE_DATA);
    }
    let readable = is_permanent_sequence(sequence) && may_read(sequence);
    let at = readable.then(|| position(sequence).unwrap_or_else(|| last_value::read(sequence)));
    TableIterator::once((at.map(|at| at.last), at.map(|at| at.called)))
}

/// Where a single server would stand that had handed out what all nodes have.
pub(super) fn position(sequence: pg_sys::Oid) -> Option<Position> {
    let share = share()?;
    let _superuser = Superuser::begin();
    let at = last_value::read(sequence);
    let record = recorded(sequence)?;
    let user = record.user;
    if super::is_whole(&user) && !super::shares_cycle(sequence, Some(record)) {
        return Some(user.together(share, at));
    }
    let mine = at.called.then_some(at.last);
    // One that this transaction has made is on no other node, where its name may be another's.
    let known = catalog::known_to_others(sequence);
    let theirs = known.as_ref().map(others).unwrap_or_default();
    let last = theirs.into_iter().chain(mine).reduce(|one, other| user.later(one, other));
    Some(match last {
        Some(last) => Position { last, called: true },
        // Nobody has used it since it was made or set.
        None if user.on_node(share).is_ok_and(|mine| mine.start == at.last) => {
            Position { last: user.start, called: false }
        }
        None => at,
    })
}

/// The last value that each other node has used of a sequence.
fn others(known: &Known) -> Vec<i64> {
    // After an ERROR the connections close.
    let mut peers = PEERS.take();
    // SAFETY: a variable of this process.
    let transaction = unsafe { compat::virtual_transaction(pg_sys::MyProc) }.1;
    if peers.transaction != transaction {
        (peers.transaction, peers.away) = (transaction, NodeSet::EMPTY);
    }
    let mut used = Vec::new();
    for node in shmem::header().peers_set().difference(peers.away) {
        match peers.ask(node, known) {
            Ok(last) => used.extend(last),
            Err(error) => {
                peers.away.insert(node);
                report::warning(
                    format!(
                        "could not ask node {node} how far it has used the sequences: {}",
                        error.for_user()
                    ),
                    "The dump does not know of values that only this node has handed out.",
                    "Use setval() after restoring it, or dump again when the node is online.",
                );
            }
        }
    }
    PEERS.set(peers);
    used
}

impl Peers {
    fn ask(&mut self, node: NodeId, known: &Known) -> Result<Option<i64>, ConnError> {
        let way = shmem::way(node);
        self.sessions.retain(|peer| {
            proc::now().since(peer.used) < IDLE_US && peer.way == shmem::way(peer.node)
        });
        let mut conn = match self.sessions.iter().position(|peer| peer.node == node) {
            Some(at) => self.sessions.swap_remove(at).conn,
            None => {
                let mut conn = peer_sessions::connect(node)?;
                conn.query("SET idle_session_timeout = '10s'", &[])?;
                conn
            }
        };
        let query = "SELECT pg_catalog.pg_sequence_last_value(oid) FROM pg_catalog.pg_class \
                     WHERE oid = pg_catalog.to_regclass($1) AND relkind = 'S' \
                     AND relpersistence <> 't' AND pg_catalog.pg_get_userbyid(relowner) = $2";
        let rows = conn.query(query, &[&known.name, &known.owner])?;
        self.sessions.push(Peer { node, way, conn, used: proc::now() });
        Ok(rows.into_iter().flatten().flatten().next().and_then(|last| last.parse().ok()))
    }
}
