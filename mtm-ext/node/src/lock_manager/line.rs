//! A locker goes before others who wait for the same table, if these wait for it (specs/adr/0315).
//!
//! Lockers of different nodes stand in line by a row for the table. The first one has that row while it still waits for
//! the table's users, so a circle through the row may be one that a server ends by putting its line in another order.
//! Who finds such a circle takes the row beside the other, who keeps it and so his place.
//!
//! The servers keep the two apart: the proxies of who goes first are firm from the start, so the other one cannot pass
//! them on his own node. If he has the table there already, they wait for him. Nobody passes who goes first, so a circle
//! that is left is a deadlock.

use super::proxies::{Statement, Used};
use super::{Found, Lock, LockManager, Request, Search, Strength, table_bit};
use mtm_core::Instant;

impl LockManager<'_> {
    /// A statement of the locker at `at` is about to ask for the rows that stand for these tables.
    pub fn begin_statement(
        &mut self,
        at: usize,
        tables: impl Iterator<Item = u32>,
        used: Used,
        now: Instant,
    ) {
        let (had, tables) = (self.count(at), tables.fold(0, |all, one| all | table_bit(one)));
        self.places[at].tables.statement =
            Some(Statement { had, tables, used, since: now, goes_first: false });
    }

    /// It has ended, or is rolled back.
    pub fn end_statement(&mut self, at: usize) {
        self.places[at].tables.statement = None;
    }

    /// Whether it has left the line. That counts for all its tables, or each partition would need a search.
    pub fn goes_first(&self, at: usize) -> bool {
        self.places[at].tables.statement.is_some_and(|statement| statement.goes_first)
    }

    /// Whether the process at `at` is such a locker or its proxy, and passes tentative locks of this table.
    pub fn goes_first_at(&self, at: usize, table: u32) -> bool {
        let is_its = |one: Statement| one.goes_first && one.tables & table_bit(table) != 0;
        self.places.get(at).is_some_and(|place| {
            place.tables.statement.is_some_and(is_its)
                || place.tables.proxy.is_some_and(|proxy| proxy.locker.goes_first)
        })
    }

    /// Since when the locker at `at` would stand in line for this table on one server, if its statement locks it.
    pub fn in_line_since(&self, at: usize, table: u32) -> Option<Instant> {
        let statement = self.places.get(at)?.tables.statement?;
        (statement.tables & table_bit(table) != 0).then_some(statement.since)
    }

    /// Whether this lock is no more than a place in a line that the request has left.
    pub(super) fn lets_pass(&self, lock: &Lock, request: &Request) -> bool {
        let at = lock.place as usize;
        let is_passed = |statement: Statement| {
            // A deadlock with what he has done already is not to be found a search later.
            // And with the strongest lock a table can be replaced, while his proxies stay with the old one.
            let is_in_the_way =
                statement.used == Used::Written || request.strength == Strength::Update;
            !statement.goes_first && !is_in_the_way && self.is_since(lock, statement.had)
        };
        request.goes_first && self.places[at].tables.statement.is_some_and(is_passed)
    }

    /// Those who are [`Self::followed`], each with the search that goes on there: nobody gives way for whom the request
    /// could pass.
    pub fn chased(&self, search: Search, request: &Request) -> Vec<(usize, Search)> {
        let firm = self.followed(&Request { goes_first: request.row.is_whole(), ..*request });
        let line = self.followed(request).into_iter().filter(|at| !firm.contains(at));
        let line = line.map(|at| (at, search.in_line(request.ticket)));
        firm.iter().map(|at| (*at, search)).chain(line).collect()
    }

    /// The search for the process at `at`, which stands in line, has come round.
    pub(super) fn leave_line(&mut self, at: usize) -> Found {
        let place = &mut self.places[at];
        let stands = |request: Request| request.row.is_whole() && !request.goes_first;
        let wanted = place.wanted.filter(|one| stands(one.request) && !one.searches.deadlock);
        let Some(wanted) = wanted else { return Found::Enough };
        if let Some(statement) = &mut place.tables.statement {
            statement.goes_first = true;
        }
        // By their new tickets those who go first stand in a line of their own.
        self.renew(Request { goes_first: true, ..wanted.request }, wanted.others);
        Found::GoesFirst
    }
}
