//! What the peer hears: up to where its log is done with.

use super::Receiver;
use crate::pg::conn::{Conn, ConnError};
use crate::pg::{bgworker, proc, shmem};
use core::sync::atomic::Ordering;
use mtm_core::{GenNum, Gid, Instant, Lsn};
use mtm_generations::{Membership, StatusInGeneration};
use mtm_node::Role;
use mtm_paxos::commit::{Decree, ParticipantState};

const FEEDBACK_US: u64 = 1_000_000;
/// How long a peer that is shutting down is kept waiting for what it could still settle.
const FAREWELL_US: u64 = 500_000;

impl Receiver {
    /// Tells the peer up to where everything it announced is finished here, so that it may
    /// discard its log.
    pub(super) fn feed_back(&mut self, conn: &mut Conn) -> Result<(), ConnError> {
        let now = proc::now();
        if now < self.next_feedback {
            return Ok(());
        }
        self.next_feedback = now.plus_us(FEEDBACK_US);
        bgworker::report_statistics();
        self.is_streaming();
        self.confirm();
        let finished = self.position.confirmed();
        let peer = shmem::peer(self.origin);
        peer.received_lsn.store(self.position.received().0, Ordering::Release);
        peer.finished_lsn.store(finished.0, Ordering::Release);
        // A standby that takes this node's place asks for what it lacks.
        let finished = shmem::keeping(|keeping| keeping.confirm(self.origin, finished, now));
        // Everything finished was made durable by COMMIT PREPARED or needs no trace.
        let mut reply = Vec::with_capacity(34);
        reply.push(b'r');
        for lsn in [self.position.received(), finished, finished] {
            reply.extend_from_slice(&lsn.0.to_be_bytes());
        }
        reply.extend_from_slice(&[0; 9]);
        conn.put_copy_data(&reply)?;
        self.farewell(now, finished)
    }

    /// A server that shuts down keeps its walsenders until everything they sent is confirmed. What
    /// is undecided here can be settled only by its origin, whose backends are gone by then: each
    /// would wait for the other for ever. Leaving the stream ends that; the rest is asked for when
    /// the origin is back.
    fn farewell(&mut self, now: Instant, finished: Lsn) -> Result<(), ConnError> {
        if finished >= self.position.received() {
            self.asked = None;
        }
        match self.asked {
            Some(since) if now.since(since) > FAREWELL_US => {
                let why = "it shuts down and leaves transactions in doubt";
                Err(ConnError::Connection(why.to_owned()))
            }
            _ => Ok(()),
        }
    }

    /// Moves up to before the first commit in the peer's log, of whatever origin, that is not
    /// durably committed here (duty 29).
    fn confirm(&mut self) {
        let idle = self.incoming.is_none() && self.held.is_none();
        let position = &mut self.position;
        shmem::node(|state| {
            let Some(mut node) = state.node() else { return };
            position.pass_unless(|num| may_recover_for(node.membership(), num));
            position.confirm(idle, |gid| is_durable(&mut node, gid));
        });
    }
}

/// Whether this node recovers for that generation, or has not heard of it yet.
fn may_recover_for(membership: &Membership, num: GenNum) -> bool {
    let current = membership.current().generation.num;
    let recovers = membership.status_in_generation() == StatusInGeneration::Recovery;
    current < num || current == num && recovers
}

/// Whether a transaction that a peer has committed is durably committed here.
fn is_durable(node: &mut mtm_node::Node<'_>, gid: &Gid) -> bool {
    if gid.xid < node.forgotten()[gid.origin.index()] {
        return node.transaction(gid).is_none_or(|entry| is_committed(&entry.role));
    }
    node.transaction(gid).is_some_and(|entry| is_committed(&entry.role))
}

fn is_committed(role: &Role) -> bool {
    match role {
        Role::Own(own) => own.decree() == Some(Decree::Commit) && own.is_durable(),
        Role::Peer(peer) => peer.state() == ParticipantState::Committed,
    }
}
