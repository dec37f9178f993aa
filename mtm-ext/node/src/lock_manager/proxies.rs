//! Locks of tables that hold on all nodes (specs/adr/0315).
//!
//! A *locker* is a transaction that changes the definition of tables, or locks them. On each other node a *proxy* takes
//! the server's own locks for it, so the server keeps the line there. What no server sees is that who waits for a proxy
//! waits for its locker, and a locker for whom its proxies wait for: searches for deadlocks go both ways here.
//!
//! A lock is *tentative* while the statement that wants it still runs. On one server such a locker would stand in line,
//! and a circle through it would be ended by letting somebody go first. So it is here: *soft* searches look for these
//! circles, and others end at a tentative lock. Nor is a circle a deadlock in which somebody only stands in line.

use super::{
    Found, LockManager, LockMessage, Passed, Request, Search, Searches, Ticket, first_hops,
};
use mtm_core::{Gid, Instant, NodeSet};

/// The clock of soft searches: nobody's ticket is later, so nobody ends them.
const SOFT: u64 = u64::MAX;
/// That of searches for somebody who only stands in line. They take the place of soft ones, too: who goes past a proxy
/// may lose against its locker, and who goes past a waiter risks nothing.
const IN_LINE: u64 = SOFT - 1;

impl Search {
    /// Whether it only looks for somebody who can go first.
    #[must_use]
    pub const fn has_no_victim(self) -> bool {
        self.victim.clock >= IN_LINE
    }

    /// The one that goes on behind the process with this ticket, which only stands in line.
    pub(crate) const fn in_line(self, waiter: Ticket) -> Self {
        match self.victim.clock {
            IN_LINE => self,
            _ => Self {
                victim: Ticket { clock: IN_LINE, ..waiter },
                hops: first_hops(self.number),
                ..self
            },
        }
    }

    /// Whether it has begun so at that process.
    pub(crate) fn is_in_line_for(self, waiter: Ticket) -> bool {
        self.victim == Ticket { clock: IN_LINE, ..waiter }
    }
}

/// A locker, as its proxies know it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Locker {
    /// The name of its transaction.
    pub ticket: Ticket,
    /// It has not used the tables that it waits for, so others can lock them before it.
    pub steps_back: bool,
    /// Its statement passes the tentative locks of others, and has none itself.
    pub goes_first: bool,
}

/// A process that has locks of tables, or waits for them, for another node's transaction.
#[derive(Clone, Copy, Debug)]
pub struct Proxy {
    /// For whom.
    pub locker: Locker,
    /// The [`table_bit`]s of its tentative locks.
    pub tentative: u64,
    /// The name under which the locker commits, once it does.
    pub commits: Option<Gid>,
    /// The process that applies that here, and takes the locks over.
    pub heir: Option<usize>,
    /// It has them.
    pub is_relieved: bool,
    searches: Searches,
}

impl Proxy {
    /// Whether its lock of this table is tentative.
    #[must_use]
    pub const fn is_tentative(&self, table: u32) -> bool {
        !self.locker.goes_first && self.tentative & table_bit(table) != 0
    }
}

/// What a search does at somebody who waits for a proxy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Met {
    /// It ends.
    Enough,
    /// It goes on to the locker's node.
    Wait(NodeSet, LockMessage),
    /// The locker waits for him, and has not used the table: he goes first.
    Passes,
    /// He is part of a deadlock, and gives way.
    Deadlock,
}

/// What a process has to do with locks of tables.
#[derive(Clone, Copy, Debug)]
pub(super) struct Part {
    /// The name of its transaction as a locker, and where that has proxies.
    locker: Option<(Ticket, NodeSet)>,
    awaits: Option<Awaits>,
    pub(super) statement: Option<Statement>,
    pub(super) proxy: Option<Proxy>,
}

/// What a transaction has done with the tables that it is about to lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Used {
    /// Nothing.
    Not,
    /// It has read one, or locked rows there.
    Read,
    /// More than that.
    Written,
}

/// The running statement of a locker.
#[derive(Clone, Copy, Debug)]
pub(super) struct Statement {
    /// How many rows its transaction had before it.
    pub(super) had: u32,
    /// The [`table_bit`]s of what it locks.
    pub(super) tables: u64,
    pub(super) used: Used,
    pub(super) since: Instant,
    pub(super) goes_first: bool,
}

/// A locker waits until its proxies have their locks.
#[derive(Clone, Copy, Debug)]
struct Awaits {
    since: Ticket,
    searches: Searches,
    is_to_step_back: bool,
}

/// How such a wait stands.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Awaiting {
    /// It goes on.
    Waits,
    /// The locker is to release what its statement has locked, and to begin again.
    StepsBack,
    /// It is part of a deadlock, and gives way.
    Deadlock,
}

impl Part {
    pub(super) const NONE: Self = Self { locker: None, awaits: None, statement: None, proxy: None };

    /// A search has come to a process that waits for no row.
    pub(super) fn found(&mut self, search: Search) -> Found {
        let (Some(awaits), Some((locker, nodes))) = (&mut self.awaits, self.locker) else {
            return Found::NoWait;
        };
        match awaits.searches.pass(awaits.since, search) {
            Passed::Deadlock => Found::Deadlock,
            Passed::Enough => Found::Enough,
            Passed::On(search) => Found::Wait(nodes, LockMessage::ChaseUsers(search, locker)),
        }
    }
}

/// A set with the table of this number; others share its place.
#[must_use]
pub const fn table_bit(table: u32) -> u64 {
    1 << (table % u64::BITS)
}

/// On any node.
impl LockManager<'_> {
    /// A search has come to the process at `at`, which could have its table but for those who wait for it already.
    /// Returns the search that goes on at these, for which nobody gives way; `None` if they wait for this very process,
    /// which is to go first.
    pub fn found_in_line(&self, at: usize, search: Search) -> Option<Search> {
        let own = self.in_line(at);
        (!search.is_in_line_for(own)).then(|| search.in_line(own))
    }

    /// Such a search of its own, which begins at those before it. It can be made at any time, since it has no victim.
    pub fn search_line(&self, at: usize, number: u8) -> Search {
        Search { victim: self.in_line(at), number, hops: first_hops(number) }
    }

    const fn in_line(&self, at: usize) -> Ticket {
        Ticket { clock: IN_LINE, node: self.me, place: at as u32 }
    }
}

/// On the locker's node.
impl LockManager<'_> {
    /// A statement of the process at `at` is about to lock tables on the `others`. Returns the name of its transaction,
    /// and the ticket for [`Self::await_proxies`].
    pub fn begin_locking(&mut self, at: usize, others: NodeSet) -> (Ticket, Ticket) {
        let (fresh, since) = (self.ticket(at), self.ticket(at));
        self.shared.lockers.insert(at);
        let (locker, nodes) = self.places[at].tables.locker.get_or_insert((fresh, others));
        *nodes = nodes.union(others);
        (*locker, since)
    }

    /// From now on it waits for its proxies; with `None` no more.
    pub fn await_proxies(&mut self, at: usize, since: Option<Ticket>) {
        let awaits = |since| Awaits { since, searches: Searches::NONE, is_to_step_back: false };
        self.places[at].tables.awaits = since.map(awaits);
    }

    /// How that stands.
    pub fn awaiting(&self, at: usize) -> Awaiting {
        match self.places[at].tables.awaits {
            Some(awaits) if awaits.searches.deadlock => Awaiting::Deadlock,
            Some(awaits) if awaits.is_to_step_back => Awaiting::StepsBack,
            _ => Awaiting::Waits,
        }
    }

    /// It has waited for long: what its node asks the others, to find a deadlock.
    pub fn search_users(&mut self, at: usize) -> Option<(NodeSet, LockMessage)> {
        let part = &mut self.places[at].tables;
        let (awaits, (locker, nodes)) = (part.awaits.as_mut()?, part.locker?);
        Some((nodes, LockMessage::ChaseUsers(awaits.searches.begin(awaits.since), locker)))
    }

    /// Its transaction has ended.
    pub fn end_locking(&mut self, at: usize) {
        let part = &mut self.places[at].tables;
        self.shared.lockers.remove(at);
        (part.locker, part.awaits, part.statement) = (None, None, None);
        self.places[at].has_lost_locks = false;
    }

    /// Whether the process at `at` is a locker.
    pub fn is_locker(&self, at: usize) -> bool {
        self.places.get(at).is_some_and(|place| place.tables.locker.is_some())
    }

    /// The places of all lockers.
    pub fn lockers(&self) -> impl Iterator<Item = usize> {
        self.shared.lockers.iter()
    }

    /// The process of the locker with this name, unless its transaction has ended.
    pub fn locker(&self, ticket: Ticket) -> Option<usize> {
        let at = ticket.place as usize;
        (self.places.get(at)?.tables.locker?.0 == ticket).then_some(at)
    }

    /// One of those whom it waits for wants to lock a table. Returns the process to be woken, if it is in the way of that.
    pub fn asked_to_step_back(&mut self, ticket: Ticket, request: &Request) -> Option<usize> {
        let at = self.locker(ticket)?;
        self.holders(request).find(|lock| lock.place as usize == at)?;
        self.places[at].tables.awaits.as_mut()?.is_to_step_back = true;
        Some(at)
    }
}

/// On the other nodes.
impl LockManager<'_> {
    /// The process at `at` is about to lock tables for a locker.
    pub fn begin_proxy(&mut self, at: usize, locker: Locker) -> &mut Proxy {
        let proxy = &mut self.places[at].tables.proxy;
        self.shared.proxies.insert(at);
        let (commits, heir, searches) = (None, None, Searches::NONE);
        let fresh = Proxy { locker, tentative: 0, commits, heir, is_relieved: false, searches };
        let proxy = proxy.get_or_insert(fresh);
        if proxy.locker.goes_first {
            // They stay firm when a statement within that one locks more.
            proxy.tentative = 0;
        }
        // Its locker may try his commit again: who applies the first try inherits nothing any more.
        *proxy = Proxy { tentative: proxy.tentative, searches: proxy.searches, ..fresh };
        proxy
    }

    /// It has none any more.
    pub fn end_proxy(&mut self, at: usize) {
        self.places[at].tables.proxy = None;
        self.shared.proxies.remove(at);
    }

    /// The process at `at`, if it is a proxy.
    pub fn proxy(&mut self, at: usize) -> Option<&mut Proxy> {
        self.places.get_mut(at)?.tables.proxy.as_mut()
    }

    /// All proxies, with their places.
    pub fn proxies(&self) -> impl Iterator<Item = (usize, Proxy)> {
        self.shared.proxies.iter().filter_map(|at| Some((at, self.places[at].tables.proxy?)))
    }

    /// Whether there is any, or any locker.
    pub const fn has_table_locks(&self) -> bool {
        !self.shared.lockers.is_empty() || !self.shared.proxies.is_empty()
    }

    /// Somebody has waited for long for the proxy at `at`, which has this table: what its node asks the locker's.
    pub fn search_locker(&mut self, at: usize, table: u32) -> Option<(NodeSet, LockMessage)> {
        let proxy = self.proxy(at)?;
        let locker = proxy.locker.ticket;
        let clock = if proxy.is_tentative(table) { SOFT } else { locker.clock };
        let search = proxy.searches.begin(Ticket { clock, ..locker });
        Some((NodeSet::only(locker.node), LockMessage::ChaseLocker(search, locker)))
    }

    /// A search has come to somebody who waits for this table and the proxy at `at`. It `is_back` if it has come to this
    /// node by that proxy.
    pub fn met(&mut self, at: usize, table: u32, search: Search, is_back: bool) -> Met {
        let Some(proxy) = self.proxy(at) else { return Met::Enough };
        let locker = proxy.locker.ticket;
        if proxy.is_tentative(table) {
            if !search.has_no_victim() {
                return Met::Enough;
            }
            if search.victim == (Ticket { clock: SOFT, ..locker }) {
                return Met::Passes;
            }
        } else if is_back && !search.has_no_victim() {
            // The server sees this circle whole and ends it, perhaps with another victim than ours.
            return Met::Enough;
        }
        match proxy.searches.pass(locker, search) {
            Passed::Deadlock => Met::Deadlock,
            Passed::Enough => Met::Enough,
            Passed::On(search) => {
                Met::Wait(NodeSet::only(locker.node), LockMessage::ChaseLocker(search, locker))
            }
        }
    }
}
