//! Right of way for a statement that is always second at the head of a queue (specs/adr/0319).
//!
//! Newcomers only pause, and for a limited time. So no message must arrive, and no search for a deadlock need know of it.

use super::priorities::Pursuit;
use super::{LockManager, LockMessage, Strength, Ticket};
use mtm_core::{Instant, NodeSet};

impl LockManager<'_> {
    /// The statement of the process at `at` goes on to another row of a `queue`, since its last one has ceased to match.
    /// The row is in `table`, which may be a partition of that. Returns what the `others` are to be told.
    pub fn lose_row(
        &mut self,
        at: usize,
        (queue, table): (u64, u64),
        others: NodeSet,
        now: Instant,
    ) -> Option<LockMessage> {
        self.places[at].loans.refund();
        let priority = self.places[at].pursuit.priority;
        if !self.places[at].pursuit.lose_row(now)
            || priority.is_none() && !self.is_used_elsewhere(table, Strength::NoKeyUpdate, others)
        {
            return None;
        }
        let ticket = priority.map_or_else(|| self.ticket(at), |(ticket, _)| ticket);
        self.places[at].pursuit.priority = Some((ticket, now));
        self.overtaken(ticket, queue, now);
        Some(LockMessage::Overtaken(ticket, queue))
    }

    /// That statement has got a row, or its transaction is over. Returns the same.
    pub fn end_pursuit(&mut self, at: usize) -> Option<LockMessage> {
        let (ticket, _) =
            core::mem::replace(&mut self.places[at].pursuit, Pursuit::NONE).priority?;
        self.served(ticket);
        Some(LockMessage::Served(ticket))
    }

    /// For [`LockMessage::Overtaken`].
    pub fn overtaken(&mut self, ticket: Ticket, table: u64, now: Instant) {
        self.shared.priorities.insert(ticket, table, now);
    }

    /// For [`LockMessage::Served`].
    pub fn served(&mut self, ticket: Ticket) {
        self.shared.priorities.remove(ticket);
    }

    /// Whether a statement that `came` then for its first row of this table still pauses.
    pub fn yields(&self, table: u64, came: Instant, now: Instant) -> bool {
        self.shared.priorities.hold_back(table, came, now)
    }
}
