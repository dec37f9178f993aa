//! The capacity of the table of transactions.
//!
//! Room for one more transaction: whatever may be begun must fit into the table, also after a
//! restart, which finds everything again that the last checkpoint does not call forgotten
//! (specs/adr/0115).
//!
//! Numbers of one origin are consecutive. So the numbers in use beyond what is saved as forgotten,
//! of all origins together, and stragglers, bound what a restart finds, and they stay within the table's places.
//! That one origin does not take the room of others, each has a share. Its stragglers are a part of it:
//! the places beyond all shares are for recovery, which cannot wait for a straggler to end.

use super::Node;
use super::retention::Retention;
use mtm_core::{Gid, Xid};

const fn between(high: Xid, low: Xid) -> u64 {
    high.0.saturating_sub(low.0)
}

impl Node<'_> {
    /// How many places one origin may take: for its stragglers, and for its numbers beyond what is
    /// saved as forgotten. Twice as much of each node fits in: whoever recovers may have saved that
    /// much less than its donor when the donor took a transaction.
    pub(super) fn share(&self) -> u64 {
        let nodes = self.core.membership.current().generation.configured.nodes.len() as u64;
        (self.table.capacity() as u64 / (2 * nodes + 1)).max(1)
    }

    /// Whether a restart would still find places for everything if this transaction were begun.
    pub fn has_room_for(&self, gid: &Gid) -> bool {
        let Retention { saved, highest, stragglers, .. } = &self.core.retention;
        let beyond = |(i, (high, low)): (usize, (&Xid, &Xid))| {
            let this = if i == gid.origin.index() { gid.xid.0.saturating_add(1) } else { 0 };
            between((*high).max(Xid(this)), *low)
        };
        let behind = stragglers[0].max(stragglers[1]);
        let used = highest.iter().zip(saved).enumerate().map(beyond);
        let used = used.fold(behind, u64::saturating_add);
        used <= self.table.capacity() as u64 || self.table.get(gid).is_some()
    }

    /// How much of its share the origin with this index takes with its numbers below `end`.
    const fn taken(&self, origin: usize, end: Xid) -> u64 {
        let Retention { saved, saved_stragglers_of, .. } = &self.core.retention;
        between(end, saved[origin]).saturating_add(saved_stragglers_of[origin])
    }

    /// Whether this new transaction is within its origin's share, too.
    pub(super) fn is_within_share(&self, gid: &Gid) -> bool {
        let taken = self.taken(gid.origin.index(), gid.xid);
        self.has_room_for(gid) && (taken < self.share() || self.table.get(gid).is_some())
    }

    /// Whether some origin has used half of its share.
    pub(super) fn is_tight(&self) -> bool {
        let half = self.share() / 2;
        self.core.retention.highest.iter().enumerate().any(|(i, high)| self.taken(i, *high) > half)
    }

    /// Whether a checkpoint would make much room, compared with what stragglers leave of a share.
    pub fn wants_checkpoint(&self) -> bool {
        let Retention { forgotten, saved, stragglers_of, saved_stragglers_of, .. } =
            &self.core.retention;
        let share = self.share();
        saved_stragglers_of.iter().enumerate().any(|(i, stragglers)| {
            let ended = stragglers.saturating_sub(stragglers_of[i]);
            let part = (share.saturating_sub(*stragglers) / 4).max(1);
            between(forgotten[i], saved[i]).saturating_add(ended) >= part
        })
    }
}
