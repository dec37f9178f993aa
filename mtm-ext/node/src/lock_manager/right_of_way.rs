//! Right of way for a statement that is always second at the head of a queue (specs/adr/0319).
//!
//! Newcomers only pause, and for a limited time. So no message must arrive, and no search for a deadlock need know of it.

use super::{LockManager, LockMessage, Strength, Ticket};
use mtm_core::{Instant, NodeSet};

/// A statement gets it when so many rows in a row have ceased to match before it got them.
const LOST_ROWS: u8 = 3;
/// For so long it holds, and a newcomer pauses at most, in microseconds.
const HOLDS_US: u64 = 100_000;
/// So many priorities a node knows. Who finds no room is noted when he renews his.
const MOST_PRIORITIES: usize = 64;

/// What a process knows of its own statement's search for a row.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pursuit {
    lost: u8,
    /// When it has lost the last one.
    last: Instant,
    /// Its priority, and when that was sent last.
    priority: Option<(Ticket, Instant)>,
}

impl Pursuit {
    pub(super) const NONE: Self = Self { lost: 0, last: Instant(0), priority: None };
}

#[derive(Clone, Copy, Debug)]
struct Priority {
    ticket: Ticket,
    table: u64,
    since: Instant,
    until: Instant,
}

/// Those of all nodes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Priorities([Option<Priority>; MOST_PRIORITIES]);

impl Priorities {
    pub(super) const NONE: Self = Self([None; MOST_PRIORITIES]);
}

impl LockManager<'_> {
    /// The statement of the process at `at` goes on to another row of this table, since its last one has ceased to match.
    /// Returns what the `others` are to be told.
    pub fn lose_row(
        &mut self,
        at: usize,
        table: u64,
        others: NodeSet,
        now: Instant,
    ) -> Option<LockMessage> {
        self.places[at].loans.refund();
        let pursuit = &mut self.places[at].pursuit;
        // Behind longer transactions it would be over before it helps.
        let is_quick = now.since(core::mem::replace(&mut pursuit.last, now)) < HOLDS_US;
        pursuit.lost = pursuit.lost.saturating_add(1);
        let Pursuit { lost, priority, .. } = *pursuit;
        let is_due = priority.is_none_or(|(_, sent)| now.since(sent) >= HOLDS_US / 4);
        if lost < LOST_ROWS
            || !(is_quick && is_due)
            || priority.is_none() && !self.is_used_elsewhere(table, Strength::NoKeyUpdate, others)
        {
            return None;
        }
        let ticket = priority.map_or_else(|| self.ticket(at), |(ticket, _)| ticket);
        self.places[at].pursuit.priority = Some((ticket, now));
        self.overtaken(ticket, table, now);
        Some(LockMessage::Overtaken(ticket, table))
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
        let (all, until) = (&mut self.shared.priorities.0, now.plus_us(HOLDS_US));
        if let Some(known) = all.iter_mut().flatten().find(|one| one.ticket == ticket) {
            (known.table, known.until) = (table, until);
        } else if let Some(free) = all.iter_mut().find(|one| one.is_none_or(|old| old.until <= now))
        {
            *free = Some(Priority { ticket, table, since: now, until });
        }
    }

    /// For [`LockMessage::Served`].
    pub fn served(&mut self, ticket: Ticket) {
        self.shared
            .priorities
            .0
            .iter_mut()
            .for_each(|one| _ = one.take_if(|its| its.ticket == ticket));
    }

    /// Whether a statement that `came` then for its first row of this table, and has no other, still pauses. Later priorities do
    /// not count, or it would starve in its turn.
    pub fn yields(&self, table: u64, came: Instant, now: Instant) -> bool {
        let counts = |one: &Priority| one.table == table && one.since <= came && now < one.until;
        now.since(came) < HOLDS_US && self.shared.priorities.0.iter().flatten().any(counts)
    }
}
