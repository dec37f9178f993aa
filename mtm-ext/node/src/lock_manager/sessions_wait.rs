//! A process waits for its own sessions on other nodes. In a deadlock it gives way only if nobody waits for a lock of the
//! cluster; last of all a statement CONCURRENTLY, which would leave an invalid index.

use super::{Found, LockMessage, Passed, Search, Searches, Ticket};
use mtm_core::{NodeId, NodeSet};

/// The clock of its searches: those of others are no earlier, so it ends at whoever searches himself.
const EARLY: u64 = 1;
/// That of such a statement.
const LAST_RESORT: u64 = 0;

impl Search {
    /// Whether it goes on through commits. A circle with one is ended by refusing that (specs/adr/0310).
    #[must_use]
    pub const fn passes_commits(self) -> bool {
        self.victim.clock != LAST_RESORT
    }
}

/// Such a wait.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionsWait {
    /// By this its sessions know the process.
    pub pid: i32,
    ticket: Ticket,
    searches: Searches,
}

impl SessionsWait {
    /// That of the process at this place.
    #[must_use]
    pub const fn new(node: NodeId, place: u32, pid: i32) -> Self {
        Self { pid, ticket: Ticket { clock: EARLY, node, place }, searches: Searches::NONE }
    }

    /// The same for a statement CONCURRENTLY.
    #[must_use]
    pub const fn last_to_give_way(self) -> Self {
        Self { ticket: Ticket { clock: LAST_RESORT, ..self.ticket }, ..self }
    }

    /// It has lasted long: what its node asks the others, to find a deadlock.
    pub const fn search(&mut self) -> LockMessage {
        LockMessage::ChaseSessions(self.searches.begin(self.ticket), self.pid)
    }

    /// A search has come to the process, which may have sessions on the `others`.
    pub fn found(&mut self, search: Search, others: NodeSet) -> Found {
        // An earlier wait at this place had the same ticket.
        if search.victim == self.ticket && self.searches.begun == 0 {
            return Found::Enough;
        }
        match self.searches.pass(self.ticket, search) {
            Passed::Deadlock => Found::Deadlock,
            Passed::Enough => Found::Enough,
            Passed::On(search) => Found::Wait(others, LockMessage::ChaseSessions(search, self.pid)),
        }
    }

    /// Whether it is part of a deadlock, and gives way.
    #[must_use]
    pub const fn gives_way(&self) -> bool {
        self.searches.deadlock
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on(node: u8) -> SessionsWait {
        SessionsWait::new(NodeId::new(node).unwrap(), 7, 100)
    }

    /// What comes of a search that goes round and round, and through how many it went.
    fn go_round(ring: &mut [SessionsWait], mut search: Search) -> (Found, usize) {
        for passed in 0.. {
            match ring[passed % ring.len()].found(search, NodeSet::EMPTY) {
                Found::Wait(_, next) => search = next.search().unwrap(),
                end => return (end, passed),
            }
        }
        unreachable!()
    }

    #[test]
    fn one_of_a_circle_gives_way() {
        let mut ring = [on(2), on(3), on(1)];
        for _ in 0..ring.len() {
            let search = ring[0].search().search().unwrap();
            ring.rotate_left(1);
            go_round(&mut ring, search);
        }
        assert_eq!(ring.iter().filter(|one| one.gives_way()).count(), 1);
    }

    #[test]
    fn a_bystanders_search_goes_round_once() {
        let (mut ring, mut searches) = ([on(1), on(2)], Searches::NONE);
        let search = searches.begin(Ticket { clock: 2, ..ring[0].ticket });
        assert_eq!(go_round(&mut ring, search), (Found::Enough, 2));
    }

    #[test]
    fn a_statement_concurrently_leaves_it_to_a_query() {
        for (first, second) in [(1, 2), (2, 1)] {
            let mut ring = [on(first), on(second).last_to_give_way()];
            let searches = [ring[0].search(), ring[1].search()].map(|one| one.search().unwrap());
            go_round(&mut ring, searches[1]);
            ring.reverse();
            go_round(&mut ring, searches[0]);
            assert_eq!(ring.map(|one| one.gives_way()), [false, true]);
        }
    }

    #[test]
    fn that_of_an_earlier_wait_does_not_count() {
        let (search, mut later) = (on(1).search().search().unwrap(), on(1));
        assert_eq!(later.found(search, NodeSet::EMPTY), Found::Enough);
        assert!(!later.gives_way());
    }
}
