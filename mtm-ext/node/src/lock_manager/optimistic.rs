//! Optimistic locks: who can begin again unnoticed updates a row without asking (specs/adr/0316).
//!
//! Two of them may have one row, and the votes refuse one. None may meet a lock whose holder cannot begin again. So the keys of
//! a table are divided into 64 stripes. With its answer a node names the stripes in which it has no such lock, and its own
//! request takes one back.

use super::{LockManager, Purpose, Request, Row, Strength, UNUSED_US, Wish};
use mtm_core::{Instant, MAX_NODES, NodeId, NodeSet};

/// How an optimistic lock has its row.
const STRENGTH: Strength = Strength::NoKeyUpdate;
/// A conflict holds up two groups and who comes behind them, for about so long together.
const CONFLICT_US: u32 = 20_000;
/// With more debt everybody asks.
const CREDIT_US: u32 = 8 * CONFLICT_US;
/// Conflicts that have ceased are soon forgotten.
const MOST_DEBT_US: u32 = 2 * CREDIT_US;

/// How long a request usually takes that meets nobody, in microseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct RoundTrip(u32);

impl RoundTrip {
    /// Between nodes that are farther apart conflicts take longer, too.
    pub(super) const LONGEST: Self = Self(CONFLICT_US / 8);
    /// A request also costs processor time on all nodes.
    const SHORTEST: Self = Self(CONFLICT_US / 80);
    /// The last one is such a part of the usual one.
    const SMOOTHING: u32 = 8;

    fn note(&mut self, us: u64) {
        let last = us.clamp(Self::SHORTEST.0.into(), Self::LONGEST.0.into()) as u32;
        self.0 = (self.0 * (Self::SMOOTHING - 1) + last) / Self::SMOOTHING;
    }
}

/// The stripe that this lock closes for optimistic ones, as a set.
pub(super) const fn closed_by(row: Row, strength: Strength) -> u64 {
    match strength.excludes(STRENGTH) {
        true => 1 << (row.key.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 58),
        false => 0,
    }
}

/// Where in a table this node may be optimistic.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stripes {
    /// Those that each node has opened.
    open: [u64; MAX_NODES as usize],
    /// All are closed a while after this: nobody asks a node that is away.
    since: Instant,
    /// What conflicts have cost lately, less the requests that could be saved.
    debt_us: u32,
}

impl Stripes {
    pub(super) const CLOSED: Self =
        Self { open: [0; MAX_NODES as usize], since: Instant(0), debt_us: 0 };

    pub(super) const fn open(&mut self, node: NodeId, stripes: u64) {
        self.open[node.index()] |= stripes;
    }

    pub(super) const fn close(&mut self, node: NodeId, stripes: u64) {
        self.open[node.index()] &= !stripes;
    }

    /// That node may lock any row so, unasked.
    pub(super) const fn give_away(&mut self, node: NodeId, strength: Strength) {
        if strength.excludes(STRENGTH) {
            self.close(node, u64::MAX);
        }
    }

    /// A transaction has met one of another node.
    pub(super) fn conflict(&mut self) {
        self.debt_us = MOST_DEBT_US.min(self.debt_us + CONFLICT_US);
    }

    fn admit(&mut self, row: Row, nodes: NodeSet, saved: RoundTrip, now: Instant) -> bool {
        if now.since(self.since) > UNUSED_US {
            *self = Self { since: now, debt_us: self.debt_us, ..Self::CLOSED };
        }
        self.debt_us = self.debt_us.saturating_sub(saved.0);
        let stripe = closed_by(row, STRENGTH);
        self.debt_us <= CREDIT_US && nodes.iter().all(|node| self.open[node.index()] & stripe != 0)
    }
}

impl LockManager<'_> {
    /// As [`Self::want`] with [`Strength::NoKeyUpdate`], for a transaction that changes nothing but this row, and begins again
    /// if the votes refuse it.
    pub fn want_optimistically(
        &mut self,
        at: usize,
        row: Row,
        others: NodeSet,
        now: Instant,
    ) -> Wish {
        let wish = self.want(at, row, (STRENGTH, Purpose::Change), others, now);
        let Wish::Asks(_, nodes) = wish else { return wish };
        let saved = self.shared.round_trip;
        if self.count(at) > 0 || !self.shared.table(row.table).stripes.admit(row, nodes, saved, now)
        {
            return wish;
        }
        self.take(at, row, STRENGTH, Purpose::Change);
        (self.places[at].wanted, self.places[at].is_optimistic) = (None, true);
        Wish::Has
    }

    /// A request has met nobody, and taken so many microseconds: that is what an optimistic lock saves.
    pub fn note_round_trip(&mut self, us: u64) {
        self.shared.round_trip.note(us);
    }

    /// Whether this process has not asked for its first row, though other nodes use the table.
    pub fn is_optimistic(&self, at: usize) -> bool {
        self.places[at].is_optimistic
    }

    /// The votes have refused the transaction of this process for a conflict. Returns whether it was optimistic.
    pub fn lost(&mut self, at: usize) -> bool {
        let first = self.is_optimistic(at).then(|| self.locks_of(at).last()).flatten();
        if let Some(table) = first.map(|lock| lock.row.table) {
            self.shared.table(table).stripes.conflict();
        }
        self.is_optimistic(at)
    }

    /// What this node opens with its answer. A weaker request has left it the right to update rows unasked.
    pub(super) fn open_for(&self, request: &Request) -> u64 {
        if request.strength < STRENGTH {
            return 0;
        }
        let mut open = u64::MAX;
        for at in self.shared.active.iter() {
            let (place, table) = (&self.places[at], request.row.table);
            let (used, unlisted) = self.rows_used(at, table, false);
            let unknown = unlisted.max(place.loans.strength(table));
            if open == 0 || unknown.is_some_and(|how| how.excludes(STRENGTH)) {
                return 0;
            }
            // Such a transaction has this one row, unless something unforeseen has happened.
            let is_optimistic =
                place.is_optimistic && place.held.count == 1 && place.wanted.is_none();
            for (row, strength) in used.filter(|_| !is_optimistic) {
                open &= !closed_by(row, strength);
            }
        }
        open
    }
}
