//! Which statements have the right of way in which tables, and who is to get it (specs/adr/0319).

use super::Ticket;
use mtm_core::Instant;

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
    pub(super) priority: Option<(Ticket, Instant)>,
}

impl Pursuit {
    pub(super) const NONE: Self = Self { lost: 0, last: Instant(0), priority: None };

    /// It has lost another one. Returns whether it is to get priority now, or to renew it.
    pub(super) fn lose_row(&mut self, now: Instant) -> bool {
        // Behind longer transactions that would be over before it helps.
        let is_quick = now.since(core::mem::replace(&mut self.last, now)) < HOLDS_US;
        self.lost = self.lost.saturating_add(1);
        let is_due = self.priority.is_none_or(|(_, sent)| now.since(sent) >= HOLDS_US / 4);
        self.lost >= LOST_ROWS && is_quick && is_due
    }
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

    /// Notes one, or renews it.
    pub(super) fn insert(&mut self, ticket: Ticket, table: u64, now: Instant) {
        let until = now.plus_us(HOLDS_US);
        let is_free = |one: &&mut Option<Priority>| one.is_none_or(|old| old.until <= now);
        if let Some(known) = self.0.iter_mut().flatten().find(|one| one.ticket == ticket) {
            (known.table, known.until) = (table, until);
        } else if let Some(free) = self.0.iter_mut().find(is_free) {
            *free = Some(Priority { ticket, table, since: now, until });
        }
    }

    pub(super) fn remove(&mut self, ticket: Ticket) {
        self.0.iter_mut().for_each(|one| _ = one.take_if(|its| its.ticket == ticket));
    }

    /// Whether one goes before who `came` then. Later ones do not count, or he would starve in his turn.
    pub(super) fn hold_back(&self, table: u64, came: Instant, now: Instant) -> bool {
        let counts = |one: &Priority| one.table == table && one.since <= came && now < one.until;
        now.since(came) < HOLDS_US && self.0.iter().flatten().any(counts)
    }
}
