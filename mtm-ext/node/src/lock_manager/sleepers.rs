//! A sleeper has got a row from all other nodes, and waits in its server for a transaction that has not locked it: not yet, or
//! not since a rollback to a savepoint, through which the server may let it sleep.
//!
//! Those of other nodes who want the row wait for the sleeper, and so for that transaction. If it stood behind them, that would
//! be a deadlock which one server does not know. So it has the row together with the sleeper, and asks as one who has it.

use super::{LockManager, Purpose, Request, Strength, Wanted};

impl LockManager<'_> {
    /// Other processes of this node that are in the way of the one at `at`, and how much of its row they have. None unless
    /// all nodes have said that it only stands in line: a holder there might come to wait for the shared lock.
    fn local_holders(&self, at: usize) -> impl Iterator<Item = (usize, Strength)> {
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
