//! The locks that this node's transactions have: one pool for all, found by their row and listed by their process.

use super::{LockManager, Purpose, Request, Row, Span, Strength};

/// So many locks of the pool are kept for each process.
pub const RESERVED: usize = 256;
/// So many more are shared by transactions that need them.
pub const SHARED: usize = 200_000;
/// Up to so many locks of a transaction are looked at for an answer.
const MOST_LOOKED_AT: u32 = 1024;
const BUCKETS: usize = 1 << 15;
/// The end of a list.
const END: u32 = u32::MAX;

/// The size of the pool for so many processes.
#[must_use]
pub const fn pool_size(places: usize) -> usize {
    places * RESERVED + SHARED
}

/// Whether a lock is one of the [`super::preclaims`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Ordinary,
    Preclaim,
    /// It was one, and is redeemed or has lapsed.
    Spent,
}

/// A locked row.
#[derive(Clone, Copy, Debug)]
pub struct Lock {
    pub(super) row: Row,
    pub(super) strength: Strength,
    pub(super) purpose: Purpose,
    pub(super) kind: Kind,
    /// The process that has it.
    pub(super) place: u32,
    /// The one that it took before; of a free lock, the next free one.
    older: u32,
    /// The one that it took before in a table with the same bit.
    alike: u32,
    /// The next one in its bucket.
    next: u32,
}

impl Lock {
    /// A free place.
    pub const FREE: Self = Self {
        row: Row::new(0, 0),
        strength: Strength::KeyShare,
        purpose: Purpose::Check,
        kind: Kind::Ordinary,
        place: 0,
        older: END,
        alike: END,
        next: END,
    };

    pub(super) fn is_preclaim(&self) -> bool {
        self.kind == Kind::Preclaim
    }

    /// From now on it is for this purpose at most. For a check that leaves nothing: it spares no request, either.
    pub(super) fn lower(&mut self, purpose: Purpose) {
        self.purpose = self.purpose.min(purpose);
        if purpose == Purpose::Check {
            self.strength = Strength::KeyShare;
        }
    }

    /// Whether a request for its row waits for it.
    pub(super) fn keeps_waiting(&self, request: &Request) -> bool {
        let least = if request.purpose == Purpose::Check { Purpose::Change } else { Purpose::Hold };
        self.purpose >= least && self.strength.excludes(request.strength)
    }
}

/// The locks of one process.
#[derive(Clone, Copy, Debug)]
pub(super) struct Held {
    pub(super) count: u32,
    /// How many of them are not [`Kind::Ordinary`].
    pub(super) extra: u32,
    newest: u32,
    /// For each strength, a bit for each table in which it may have some.
    tables: [u64; 4],
    /// For each of these bits, how many it has.
    counts: [u32; 64],
    /// And the newest of them.
    newest_in: [u32; 64],
}

impl Held {
    pub(super) const NONE: Self = Self {
        count: 0,
        extra: 0,
        newest: END,
        tables: [0; 4],
        counts: [0; 64],
        newest_in: [END; 64],
    };
}

/// What is known of the pool.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pool {
    buckets: [u32; BUCKETS],
    /// The first of those that were given back.
    free: u32,
    /// From here on none was ever used.
    unused: u32,
    /// How many of the shared ones are in use.
    shared: u32,
}

impl Pool {
    pub(super) const EMPTY: Self =
        Self { buckets: [END; BUCKETS], free: END, unused: 0, shared: 0 };
}

const fn bucket(row: Row) -> usize {
    ((row.table ^ row.key).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> (64 - BUCKETS.ilog2())) as usize
}

const fn place_of(table: u64) -> usize {
    (table % 64) as usize
}

const fn bit(table: u64) -> u64 {
    1 << place_of(table)
}

impl LockManager<'_> {
    fn list(&self, first: u32, next: fn(&Lock) -> u32) -> impl Iterator<Item = &Lock> {
        let at = |number: u32| self.locks.get(number as usize);
        core::iter::successors(at(first), move |lock| at(next(lock)))
    }

    /// The locks of the process at `at`, from the newest to the oldest.
    pub(super) fn locks_of(&self, at: usize) -> impl Iterator<Item = &Lock> {
        self.list(self.places[at].held.newest, |lock| lock.older)
    }

    /// Whether its process has got this lock since it `had` so many.
    pub(super) fn is_since(&self, lock: &Lock, had: u32) -> bool {
        let at = lock.place as usize;
        let new = self.count(at).saturating_sub(had) as usize;
        self.locks_of(at).take(new).any(|one| core::ptr::eq(one, lock))
    }

    /// The locks of the process at `at` in one table. If it has too many to look at: none, and how strong they may be.
    /// Only for a loan is it worth looking at those of a transaction that is large elsewhere.
    pub(super) fn locks_in(
        &self,
        at: usize,
        table: u64,
        is_for_loan: bool,
    ) -> (impl Iterator<Item = &Lock>, Option<Strength>) {
        let held = &self.places[at].held;
        let count = held.counts[place_of(table)];
        let is_listed = if is_for_loan { count } else { held.count } <= MOST_LOOKED_AT;
        let alike = self.list(held.newest_in[place_of(table)], |lock| lock.alike);
        let locks = alike.take(if is_listed { count as usize } else { 0 });
        let unlisted = self.strongest_in(at, table).filter(|_| !is_listed && count > 0);
        (locks.filter(move |lock| lock.row.table == table), unlisted)
    }

    /// How strong they are at most.
    pub(super) fn strongest_in(&self, at: usize, table: u64) -> Option<Strength> {
        let tables = &self.places[at].held.tables;
        Strength::ALL.into_iter().rfind(|how| tables[*how as usize] & bit(table) != 0)
    }

    /// The locks of all processes with the key of a row, from the newest to the oldest.
    fn locks_with_key(&self, row: Row) -> impl Iterator<Item = &Lock> {
        let first = self.shared.pool.buckets[bucket(row)];
        self.list(first, |lock| lock.next).filter(move |lock| lock.row.has_key_of(row))
    }

    /// Those of them that meet it.
    pub(super) fn locks_on(&self, row: Row) -> impl Iterator<Item = &Lock> {
        self.locks_with_key(row).filter(move |lock| lock.row.meets(row))
    }

    /// How many other spans of this row's key the process at `at` has.
    pub(super) fn spans_beside(&self, at: usize, row: Row) -> usize {
        match row.span {
            Span::ALL => 0,
            _ => self.locks_with_key(row).filter(|lock| lock.place as usize == at).count(),
        }
    }

    /// Whether the process at `at` can have another lock, so that `1 / part` of the shared ones are in use at most.
    pub(super) fn has_room(&self, at: usize, part: usize) -> bool {
        (self.count(at) as usize) < RESERVED / part
            || (self.shared.pool.shared as usize)
                < (self.locks.len() - self.places.len() * RESERVED) / part
    }

    /// Gives a lock to the process at `at`, unless there is no room.
    pub(super) fn take(&mut self, at: usize, row: Row, strength: Strength, purpose: Purpose) {
        if !self.has_room(at, 1) {
            return;
        }
        let (pool, held) = (&mut self.shared.pool, &mut self.places[at].held);
        let number = match pool.free {
            END => {
                pool.unused += 1;
                pool.unused - 1
            }
            free => core::mem::replace(&mut pool.free, self.locks[free as usize].older),
        };
        let older = core::mem::replace(&mut held.newest, number);
        let alike = core::mem::replace(&mut held.newest_in[place_of(row.table)], number);
        let next = core::mem::replace(&mut pool.buckets[bucket(row)], number);
        self.locks[number as usize] = Lock {
            row,
            strength,
            purpose,
            kind: Kind::Ordinary,
            place: at as u32,
            older,
            alike,
            next,
        };
        pool.shared += u32::from(held.count as usize >= RESERVED);
        held.count += 1;
        held.counts[place_of(row.table)] += 1;
        held.tables[strength as usize] |= bit(row.table);
    }

    /// Changes its locks beyond the first `keeps`.
    pub(super) fn change_since(
        &mut self,
        at: usize,
        keeps: u32,
        mut change: impl FnMut(&mut Lock),
    ) {
        let Held { count, mut newest, .. } = self.places[at].held;
        for _ in keeps..count {
            let lock = &mut self.locks[newest as usize];
            change(lock);
            newest = lock.older;
        }
    }

    /// Changes the [`Self::locks_on`] a row.
    pub(super) fn change_on(&mut self, row: Row, mut change: impl FnMut(&mut Lock)) {
        let mut next = self.shared.pool.buckets[bucket(row)];
        while let Some(lock) = self.locks.get_mut(next as usize) {
            if lock.row.meets(row) {
                change(lock);
            }
            next = lock.next;
        }
    }

    /// Takes its newest locks back, until it `keeps` so many.
    pub(super) fn give_back(&mut self, at: usize, keeps: u32) {
        let (pool, held) = (&mut self.shared.pool, &mut self.places[at].held);
        while held.count > keeps {
            let number = held.newest;
            let Lock { row, kind, older, alike, next, .. } = self.locks[number as usize];
            let mut link = &mut pool.buckets[bucket(row)];
            while *link != number {
                let before = *link as usize;
                link = &mut self.locks[before].next;
            }
            *link = next;
            self.locks[number as usize].older = core::mem::replace(&mut pool.free, number);
            held.newest = older;
            held.newest_in[place_of(row.table)] = alike;
            held.count -= 1;
            held.extra -= u32::from(kind != Kind::Ordinary);
            held.counts[place_of(row.table)] -= 1;
            pool.shared -= u32::from(held.count as usize >= RESERVED);
        }
        if held.count == 0 {
            held.tables = [0; 4];
        }
    }
}
