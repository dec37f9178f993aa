//! A sleeper has got a row from all other nodes, and waits in its server for another transaction. On one server it would not
//! have the row yet, so who waits for it may be in a deadlock which that does not know.
//!
//! A request of another node that goes with the locks for which it waits takes the row from it, and it asks again.
//!
//! It may also wait for a transaction that has not locked the row: not yet, or not since a rollback to a savepoint, through which
//! the server may let it sleep. If that one wants the row, it has it together with the sleeper, and asks as one who has it.

use super::{Lock, LockManager, Purpose, Request, Sleep, Strength, Wanted};
use mtm_core::Instant;

impl LockManager<'_> {
    /// The process at `at` does not use the locks that it has got since it `had` so many, until [`Self::wake`].
    pub fn sleep(&mut self, at: usize, had: u32, yields_at: Instant) {
        self.places[at].sleep = Some(Sleep { had, yields_at });
    }

    /// Whether it still has them.
    #[must_use]
    pub fn wake(&mut self, at: usize) -> bool {
        self.places[at].sleep.take().is_some()
    }

    /// The sleep in which this lock is not used.
    fn unused_in(&self, lock: &Lock) -> Option<Sleep> {
        self.places[lock.place as usize].sleep.filter(|sleep| self.is_since(lock, sleep.had))
    }

    /// Takes their row from sleepers if nobody else is in the way of this request. One whose turn has come keeps it.
    /// Whether there were any.
    pub(super) fn pass_sleepers(&mut self, request: &Request, now: Instant) -> bool {
        let yields = |lock: &Lock| {
            let sleep = self.unused_in(lock).filter(|sleep| sleep.yields_at <= now)?;
            let keeps_it_waiting = |other: &Lock| {
                other.place != lock.place
                    && other.purpose > Purpose::Check
                    && other.strength.excludes(lock.strength)
                    && self.unused_in(other).is_none()
            };
            self.locks_on(lock.row)
                .any(keeps_it_waiting)
                .then_some((lock.place as usize, sleep.had))
        };
        let sleepers =
            self.holders(request).map(yields).collect::<Option<Vec<_>>>().unwrap_or_default();
        for &(at, had) in &sleepers {
            self.give_back(at, had);
            self.places[at].loans.refund();
            self.places[at].sleep = None;
        }
        !sleepers.is_empty()
    }

    /// Other processes of this node that are in the way of the one at `at`, and how much of its row they have. None unless
    /// all nodes have said that it only stands in line: a holder there might come to wait for the shared lock.
    pub(super) fn local_holders(&self, at: usize) -> impl Iterator<Item = (usize, Strength)> {
        let stands_in_line =
            |one: &Wanted| one.missing.difference(one.busy).is_empty() && one.behind().is_none();
        let request = self.places[at].wanted.filter(stands_in_line).map(|one| one.request);
        // Lockers of tables have a line of their own, and a check waits for holders only.
        let request = request.filter(|one| !one.row.is_whole() && one.purpose > Purpose::Check);
        request.into_iter().flat_map(move |request| {
            self.locks_on(request.row)
                .filter(move |lock| lock.keeps_waiting(&request) && lock.row.covers(request.row))
                .map(move |lock| (lock.place as usize, lock.strength.min(request.strength)))
                .filter(move |(_, strength)| Some(*strength) > request.has)
        })
    }

    /// Those who are sleepers if their server lets them wait for the process at `at`.
    pub fn possible_sleepers(&self, at: usize) -> Vec<usize> {
        self.local_holders(at).map(|(place, _)| place).collect()
    }

    /// The process at `at` shares the row of a sleeper that waits for it. Whether it has a new [`Self::request`].
    pub fn join_sleeper(&mut self, at: usize, sleeper: usize) -> bool {
        let its = self.local_holders(at).filter(|(place, _)| *place == sleeper);
        let (Some((_, strength)), Some(wanted)) = (its.max(), self.places[at].wanted) else {
            return false;
        };
        if !self.has_room(at, 1) {
            return false;
        }
        // The sleeper may be canceled before the answers come.
        self.take(at, wanted.request.row, strength, Purpose::Hold);
        self.renew(Request { has: Some(strength), ..wanted.request }, wanted.others);
        true
    }
}
