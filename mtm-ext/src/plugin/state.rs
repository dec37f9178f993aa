//! What one walsender's plugin remembers from one callback to the next.

use crate::rows::RowEncoder;
use mtm_core::{GenNum, Gid, LocalXid, Lsn};
use mtm_logrep::early::Early;
use mtm_logrep::journal::UserPrepared;
use pgrx::pg_sys;
use std::collections::{BTreeMap, BTreeSet};

pub(super) struct Current {
    pub(super) gid: Gid,
    pub(super) lsn: Lsn,
    /// Its committed subtransactions.
    pub(super) children: Vec<u32>,
    pub(super) first: bool,
    pub(super) failed: bool,
}

/// Marks that wait.
#[derive(Default)]
pub(super) struct Marks {
    pub(super) bytes: Vec<u8>,
    /// The walsender's own way to read the log; without one no mark waits.
    pub(super) read: pg_sys::XLogPageReadCB,
    /// That walsender serves a peer.
    pub(super) to_peer: bool,
    /// The last place told.
    pub(super) told: Lsn,
}

impl Marks {
    /// Those that wait; they leave with the caller's message.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// They have left.
    pub(super) fn clear(&mut self) {
        self.bytes.clear();
    }
}

/// The transactions in progress of which something was sent.
#[derive(Default)]
pub(super) struct Streams {
    pub(super) all: BTreeMap<u32, Early>,
    /// Those whose rows come behind their tables' signatures.
    pub(super) signed: BTreeSet<u32>,
    /// The one of which a part is being sent.
    pub(super) current: u32,
    /// The (sub)transaction that the message being built speaks of; 0 is none.
    pub(super) speaks_of: u32,
    /// Length of the message before what is being appended to it.
    pub(super) begun: Option<usize>,
}

impl Streams {
    pub(super) fn current(&mut self) -> &mut Early {
        self.all.entry(self.current).or_default()
    }

    /// No more of this one is sent.
    pub(super) fn end(&mut self, xid: u32) -> Option<Early> {
        self.signed.remove(&xid);
        self.all.remove(&xid)
    }
}

/// What there is of groups in one walsender.
#[derive(Default)]
pub(super) struct Groups {
    /// What may be announced again, by its short number in this server; with the whole one, which is never used again.
    pub(super) kept: BTreeMap<u32, (LocalXid, Kept)>,
    /// So many were left when those that have ended were last looked for.
    pub(super) left: usize,
    /// The rows of the transaction that has just been sent, if they were one piece.
    pub(super) sent: Option<Vec<u8>>,
    /// The member that is being replayed.
    pub(super) current: Option<Member>,
}

impl Groups {
    /// Whether a member of a group is being replayed: nothing is sent meanwhile.
    pub(super) const fn is_replaying(&self) -> bool {
        self.current.is_some()
    }

    /// One of its rows cannot be sent.
    pub(super) fn fail(&mut self, why: String) {
        if let Some(current) = &mut self.current {
            current.failure.get_or_insert(why);
        }
    }

    /// It was rolled back meanwhile.
    pub(super) fn was_aborted(&mut self) {
        if let Some(current) = &mut self.current {
            current.was_aborted = true;
        }
    }
}

/// What a member changed.
#[derive(Clone, Default)]
pub(super) struct Kept {
    /// Descriptions of tables that came before its own.
    pub(super) described: Vec<u8>,
    pub(super) rows: Vec<u8>,
    /// Why that cannot be sent.
    pub(super) failure: Option<String>,
}

#[derive(Default)]
pub(super) struct Member {
    pub(super) failure: Option<String>,
    pub(super) was_aborted: bool,
}

/// The transaction being replayed.
#[derive(Debug)]
pub(super) struct Recovery {
    /// Only ParallelSafe of this generation says what was held; all if `None`.
    pub(super) hold: Option<GenNum>,
    /// Pieces of it are under way.
    pub(super) sent: bool,
    /// Why it cannot be sent; an error as soon as it is known to be one of the cluster's.
    pub(super) failure: Option<String>,
    /// It is prepared: why it is replayed nevertheless.
    pub(super) prepared: Option<Prepared>,
    /// It is prepared to this moment, so the peer needs its row locks.
    pub(super) sends_locks: bool,
    /// A user's transaction that a record just read ends: its number.
    pub(super) ends_users: Option<u32>,
    /// What this node has voted for, with the number of the local transaction and those of parts that only a commit
    /// record would name. Some have ended.
    pub(super) promised: BTreeMap<Gid, (u32, Vec<u32>)>,
    /// Held transactions whose changes could not be read, since they were rolled back.
    pub(super) gone: BTreeSet<Gid>,
}

impl Recovery {
    pub(super) const fn new(hold: Option<GenNum>) -> Self {
        Self {
            hold,
            sent: false,
            failure: None,
            prepared: None,
            sends_locks: false,
            ends_users: None,
            promised: BTreeMap::new(),
            gone: BTreeSet::new(),
        }
    }
}

/// Why a prepared transaction is replayed.
#[derive(Debug)]
pub(super) enum Prepared {
    /// It was held, undecided, at ParallelSafe; and whether abort was accepted.
    Held(Gid, bool),
    /// It is user-prepared, which is the commit of what it says; the place of that.
    Users(UserPrepared, Lsn),
}

impl Prepared {
    pub(super) const fn gid(&self) -> Gid {
        match self {
            Self::Held(gid, _) => *gid,
            Self::Users(prepared, _) => prepared.gid,
        }
    }
}

/// What one walsender's plugin knows; hangs on the decoding context.
pub(super) struct Plugin {
    pub(super) encoder: RowEncoder,
    /// The announced transaction being replayed.
    pub(super) current: Option<Current>,
    /// What statements that have not ended at this point of the transaction say about rows.
    pub(super) said: Early,
    /// The message being built.
    pub(super) buffer: Vec<u8>,
    /// The reader has asked for long packets in [`super::parts`].
    pub(super) in_parts: bool,
    /// Marks that wait for what comes next.
    pub(super) marks: Marks,
    /// Transactions in progress.
    pub(super) streams: Streams,
    /// Transactions that are announced together.
    pub(super) group: Groups,
    /// The transaction that a recovering peer gets.
    pub(super) recovery: Recovery,
}
