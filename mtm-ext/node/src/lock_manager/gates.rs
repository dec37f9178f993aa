//! How a LOCK TABLE keeps the statements of other nodes out.
//!
//! Statements ask nobody for their tables. Who locks some closes a gate before them on each other node, and waits
//! for the transactions that use them there already. These go on through the gate. Others wait for a row that only
//! the locker has, as PostgreSQL's sessions do for a transaction's number: so they meet the rules for rows, and
//! searches for deadlocks pass them. A gate opens when that row is free, or its node has gone.

use super::{Found, LockManager, LockMessage, Request, Row, Search, Strength, Ticket, Wanted};
use mtm_core::NodeSet;

/// So many LOCK TABLE of other nodes keep statements out at a time.
pub(super) const GATES: usize = u64::BITS as usize;
/// Of so many tables each.
const MOST_TABLES: usize = 128;
/// The table of the lockers' own rows.
pub(super) const OF_GATES: u64 = 0;

/// A LOCK TABLE, as other nodes are told of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Locker {
    /// The name of its gates.
    pub gate: Ticket,
    /// It has not used the tables yet, so others can lock them before it.
    pub steps_back: bool,
}

/// What a statement is about to do with a table.
#[derive(Clone, Copy, Debug)]
pub struct Use {
    /// This node's number of the table.
    pub table: u32,
    /// PostgreSQL's number of the lock; 1 is that of readers.
    pub mode: u8,
    /// What tells its transaction from others of the same process.
    pub transaction: u32,
    /// The [`table_bit`]s of all tables that it has the server's locks on.
    pub locked: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Gate {
    locker: Locker,
    /// A bit for each mode that has to wait.
    keeps_out: u16,
    /// 0 is none.
    tables: [u32; MOST_TABLES],
}

/// What a process has to do with gates.
#[derive(Clone, Copy, Debug)]
pub(super) struct Part {
    /// This transaction of it goes through these gates: a bit for each.
    passes: (u32, u64),
    /// It waits for the users of tables here, for the locker with this gate.
    closes: Option<Ticket>,
    /// It locks tables, and waits for their users elsewhere.
    awaits: Option<Awaits>,
    /// Where its transaction has had gates closed.
    pub(super) told: NodeSet,
}

#[derive(Clone, Copy, Debug)]
struct Awaits {
    gate: Ticket,
    /// The last search that has passed here: each does so once.
    passed: Option<(Ticket, u8)>,
    is_to_step_back: bool,
}

impl Part {
    pub(super) const NONE: Self =
        Self { passes: (0, 0), closes: None, awaits: None, told: NodeSet::EMPTY };

    fn passes(&self, transaction: u32, gate: usize) -> bool {
        self.passes.0 == transaction && self.passes.1 & 1 << gate != 0
    }

    /// The process waits for nobody any more.
    pub(super) const fn stop(&mut self) {
        (self.closes, self.awaits) = (None, None);
    }

    /// Whether this row is that of a LOCK TABLE which does not have its tables yet.
    pub(super) fn is_still_waiting(&self, row: Row) -> bool {
        self.awaits.is_some_and(|awaits| row_of(awaits.gate) == row)
    }

    /// A search has come to a process that waits for no row.
    pub(super) fn found(&mut self, search: Search) -> Found {
        let Some(awaits) = &mut self.awaits else { return Found::NoWait };
        let this = (search.victim, search.number);
        if search.hops == 0 || awaits.passed.replace(this) == Some(this) {
            return Found::Enough;
        }
        let search = Search { hops: search.hops - 1, ..search };
        Found::Wait(self.told, LockMessage::ChaseUsers(search, awaits.gate))
    }
}

/// A set with the table of this number; others share its place.
#[must_use]
pub const fn table_bit(table: u32) -> u64 {
    1 << (table % u64::BITS)
}

const fn row_of(gate: Ticket) -> Row {
    Row { table: OF_GATES, key: gate.clock }
}

/// On the locker's node.
impl LockManager<'_> {
    /// The process at `at` is about to lock tables. Returns the name of its gates on the `others`.
    pub fn begin_gates(&mut self, at: usize, others: NodeSet) -> Ticket {
        let gate = self.ticket(at);
        self.take(at, row_of(gate), Strength::Update);
        let part = &mut self.places[at].gates;
        part.told = part.told.union(others);
        gate
    }

    /// From now on it waits for those who use the tables elsewhere; with `None` no more.
    pub fn await_users(&mut self, at: usize, gate: Option<Ticket>) {
        let awaits = gate.map(|gate| Awaits { gate, passed: None, is_to_step_back: false });
        self.places[at].gates.awaits = awaits;
    }

    /// One of those wants to lock a table first. Returns the process to be woken.
    pub fn asked_to_step_back(&mut self, gate: Ticket) -> Option<usize> {
        let at = gate.place as usize;
        let awaits = self.places.get_mut(at)?.gates.awaits.as_mut()?;
        awaits.is_to_step_back |= awaits.gate == gate;
        Some(at)
    }

    /// Whether it is to release what its statement has locked, and to begin again.
    pub fn is_to_step_back(&self, at: usize) -> bool {
        self.places[at].gates.awaits.is_some_and(|awaits| awaits.is_to_step_back)
    }
}

/// On the other nodes.
impl LockManager<'_> {
    fn gates(&self) -> impl Iterator<Item = (usize, &Gate)> {
        let all = self.shared.gates.iter().enumerate();
        all.filter_map(|(number, gate)| Some((number, gate.as_ref()?)))
    }

    fn number_of(&self, gate: Ticket) -> Option<usize> {
        self.gates().find(|(_, one)| one.locker.gate == gate).map(|(number, _)| number)
    }

    /// The process at `at` closes a gate for another node's locker. `keeps_out` has a bit for each mode that waits.
    pub fn close(&mut self, at: usize, locker: Locker, keeps_out: u16, tables: &[u32]) {
        // Nobody opens one whose locker has gone, unless he comes to it. A node that has restarted may use its name again.
        self.open(locker.gate);
        if self.gates().count() == self.shared.gates.len() {
            let left = self
                .gates()
                .map(|(_, one)| one.locker.gate)
                .filter(|one| self.closer(*one).is_none());
            if let Some(oldest) = left.min_by_key(|one| one.clock) {
                self.open(oldest);
            }
        }
        self.places[at].gates.closes = Some(locker.gate);
        let mut gate = Gate { locker, keeps_out, tables: [0; MOST_TABLES] };
        gate.tables.iter_mut().zip(tables).for_each(|(place, table)| *place = *table);
        if let Some(free) = self.shared.gates.iter_mut().find(|gate| gate.is_none()) {
            *free = Some(gate);
        }
        self.note_gated();
    }

    /// The process that has closed this gate, while it waits for the users of the tables.
    pub fn closer(&self, gate: Ticket) -> Option<usize> {
        self.places.iter().position(|place| place.gates.closes == Some(gate))
    }

    /// This transaction of the process at `at` has a lock on a table behind the gate. Returns whether the locker
    /// waits for its end: then it goes through. Not if the lock is that of a statement which stands before an
    /// earlier gate of that locker: it has not used the table.
    pub fn is_earlier(&mut self, at: usize, transaction: u32, table: u32, gate: Ticket) -> bool {
        let Some(place) = self.places.get(at) else { return true };
        let is_held_up = |(before, wish): (Ticket, Use)| {
            before != gate
                && (before.node, before.place) == (gate.node, gate.place)
                && wish.locked & table_bit(table) != 0
        };
        if place.wanted.and_then(|wanted| wanted.gate).is_some_and(is_held_up) {
            return false;
        }
        self.let_through(at, transaction, gate);
        true
    }

    /// This transaction of the process at `at` goes through a gate from now on.
    pub fn let_through(&mut self, at: usize, transaction: u32, gate: Ticket) {
        let bit = self.number_of(gate).map_or(0, |number| 1 << number);
        let place = &mut self.places[at];
        let (whose, bits) = place.gates.passes;
        place.gates.passes = (transaction, if whose == transaction { bits | bit } else { bit });
        place.wanted.take_if(|wanted| wanted.gate.is_some_and(|(before, _)| before == gate));
    }

    /// The lockers that wait for this transaction of the process at `at`.
    pub fn awaited_by(&self, at: usize, transaction: u32) -> Vec<Locker> {
        let part = &self.places[at].gates;
        let passed = self.gates().filter(|(number, _)| part.passes(transaction, *number));
        passed.map(|(_, gate)| gate.locker).collect()
    }

    /// A statement of the process at `at` is about to use a table. If a gate is in its way, it has to ask that gate's
    /// node, and comes here again when [`Self::look`] says that it has waited enough.
    pub fn enter(&mut self, at: usize, wish: Use) -> Option<(Ticket, Request)> {
        let part = &self.places[at].gates;
        let (_, gate) = self.gates().find(|(number, gate)| {
            gate.keeps_out >> wish.mode & 1 != 0
                && gate.tables.contains(&wish.table)
                && !part.passes(wish.transaction, *number)
        })?;
        let gate = gate.locker.gate;
        let (ticket, row) = (self.ticket(at), row_of(gate));
        let request = Request { ticket, row, strength: Strength::KeyShare, has: None };
        let node = NodeSet::only(gate.node);
        self.places[at].wanted =
            Some(Wanted { gate: Some((gate, wish)), ..Wanted::new(request, node, node) });
        Some((gate, request))
    }

    /// The locker has its tables no more.
    pub fn open(&mut self, gate: Ticket) {
        if let Some(number) = self.number_of(gate) {
            self.shared.gates[number] = None;
            self.places.iter_mut().for_each(|place| place.gates.passes.1 &= !(1 << number));
            self.note_gated();
        }
    }

    /// The [`table_bit`]s of all tables before which there is a gate: other statements need not [`Self::enter`].
    pub const fn gated(&self) -> u64 {
        self.shared.gated
    }

    fn note_gated(&mut self) {
        let tables = self.gates().flat_map(|(_, gate)| gate.tables).filter(|table| *table != 0);
        self.shared.gated = tables.fold(0, |all, table| all | table_bit(table));
    }
}
