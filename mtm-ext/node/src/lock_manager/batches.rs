//! Batches: a transaction with many rows asks for many at once (specs/adr/0317).
//!
//! It cannot say which rows it will come to. So it asks which ones it must *not* take, and is lent all others of the
//! table until it ends. The lender asks for each row from then on, and with that takes it back.

use super::{Request, Row, Strength};
use mtm_core::wire::{DecodeError, Reader, Writer};
use mtm_core::{NodeId, NodeSet};

/// After so many requests a transaction asks in batches.
const SINGLE_REQUESTS: u32 = 8;
/// So many requests it may make in any case,
const MOST_REQUESTS: u32 = 1024;
/// and one more for so many rows that it has wanted.
const ROWS_PER_REQUEST: u32 = 16;
/// So many do not count that have got their node a whole table. Not all: tables may take each other's place.
const MOST_TABLES: u32 = 16_384;
/// Of so many tables it has loans at a time.
const LOANS: usize = 16;
/// One that has more rows gives no loan up for another transaction.
const MANY_ROWS: u32 = 128;

/// A set of a table's rows, as a Bloom filter: it has others beside those that were put in.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Rows([u64; 16]);

impl Rows {
    /// None.
    pub const NONE: Self = Self([0; 16]);
    pub(super) const ALL: Self = Self([u64::MAX; 16]);

    fn bits(row: Row) -> [(usize, u64); 3] {
        let hash = (row.key ^ row.key >> 32).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        [54, 44, 34].map(|shift| ((hash >> shift) as usize / 64 % 16, 1 << ((hash >> shift) % 64)))
    }

    /// Puts a row in.
    pub fn insert(&mut self, row: Row) {
        Self::bits(row).into_iter().for_each(|(word, bit)| self.0[word] |= bit);
    }

    fn contains(&self, row: Row) -> bool {
        Self::bits(row).into_iter().all(|(word, bit)| self.0[word] & bit != 0)
    }

    pub(super) fn encode(&self, w: &mut Writer<'_>) {
        self.0.into_iter().for_each(|word| w.u64(word));
    }

    pub(super) fn decode(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut rows = Self::NONE;
        for word in &mut rows.0 {
            *word = r.u64()?;
        }
        Ok(rows)
    }
}

/// Rows of a table for which a transaction need not ask. It is noted with the request, so that what overtakes the answer
/// counts as well.
#[derive(Clone, Copy, Debug)]
struct Loan {
    table: u64,
    /// For locks up to this one.
    strength: Strength,
    lenders: NodeSet,
    /// Who has borrowed the table since the request: what they have lent is void.
    borrowers: NodeSet,
    /// What other nodes had, or have asked for since.
    except: Rows,
}

/// What one transaction has borrowed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Loans {
    requests: u32,
    /// The rows that it has wanted. One that it may have skipped counts for enough to pay for its request.
    rows: u32,
    /// The requests that have got their node a whole table.
    tables: u32,
    /// The newest one first.
    all: [Option<Loan>; LOANS],
}

impl Loans {
    pub(super) const NONE: Self = Self { requests: 0, rows: 0, tables: 0, all: [None; LOANS] };

    fn of(&self, table: u64) -> Option<&Loan> {
        let is_used = self.requests > SINGLE_REQUESTS;
        is_used.then(|| self.all.iter().flatten().find(|loan| loan.table == table))?
    }

    fn of_mut(&mut self, table: u64) -> Option<&mut Loan> {
        let is_used = self.requests > SINGLE_REQUESTS;
        is_used.then(|| self.all.iter_mut().flatten().find(|loan| loan.table == table))?
    }

    /// How rows of this table may be locked by a loan.
    pub(super) fn strength(&self, table: u64) -> Option<Strength> {
        Some(self.of(table)?.strength)
    }

    /// Who need not be asked for this lock.
    pub(super) fn lenders(&self, row: Row, strength: Strength) -> NodeSet {
        let covers = |loan: &&Loan| loan.strength >= strength && !loan.except.contains(row);
        self.of(row.table).filter(covers).map_or(NodeSet::EMPTY, |loan| loan.lenders)
    }

    /// Whether the transaction has made less than `1 / part` of its requests.
    pub(super) const fn may_ask(&self, part: u32) -> bool {
        self.requests < (MOST_REQUESTS + self.rows / ROWS_PER_REQUEST) / part + self.tables
    }

    /// Its last request has got the node the row's table.
    pub(super) fn count_table(&mut self) {
        self.tables = MOST_TABLES.min(self.tables + 1);
    }

    /// It wants another row.
    pub(super) const fn count_row(&mut self) {
        self.rows = self.rows.saturating_add(1);
    }

    /// Another node has the row that it has asked for, or it does not keep it. SKIP LOCKED may come to any number of these.
    pub(super) const fn refund(&mut self) {
        self.rows = self.rows.saturating_add(2 * ROWS_PER_REQUEST);
    }

    /// The transaction asks for a row. Returns whether that is for a batch.
    pub(super) fn ask(&mut self, row: Row, strength: Strength) -> bool {
        self.requests += 1;
        if self.requests <= SINGLE_REQUESTS || row.is_whole() {
            return false;
        }
        let is_it = |loan: &Option<Loan>| loan.is_some_and(|loan| loan.table == row.table);
        let old = self.all.iter().position(is_it).unwrap_or(LOANS - 1);
        self.all[..=old].rotate_right(1);
        let (lenders, borrowers) = (NodeSet::EMPTY, NodeSet::EMPTY);
        self.all[0] =
            Some(Loan { table: row.table, strength, lenders, borrowers, except: Rows::NONE });
        true
    }

    /// A node has answered the request for a batch.
    pub(super) fn lent(&mut self, table: u64, lender: NodeId, except: &Rows) {
        if let Some(loan) = self.of_mut(table).filter(|loan| !loan.borrowers.contains(lender)) {
            loan.lenders.insert(lender);
            loan.except.0.iter_mut().zip(except.0).for_each(|(mine, theirs)| *mine |= theirs);
        }
    }

    /// The loan that does not go with another node's request.
    fn against(&mut self, request: &Request) -> Option<&mut Loan> {
        self.of_mut(request.row.table).filter(|loan| loan.strength.excludes(request.strength))
    }

    /// Another node asks for a row.
    pub(super) fn asked(&mut self, request: &Request) {
        if let Some(loan) = self.against(request) {
            loan.except.insert(request.row);
        }
    }

    /// Whether a transaction that has `held` rows is too large to give a loan up for this request.
    pub(super) fn is_needed_against(&mut self, request: &Request, held: u32) -> bool {
        held > MANY_ROWS && self.against(request).is_some()
    }

    /// The table is lent for this request.
    pub(super) fn give_way(&mut self, request: &Request) {
        if let Some(loan) = self.against(request) {
            loan.lenders.remove(request.ticket.node);
            loan.borrowers.insert(request.ticket.node);
        }
    }

    /// The transaction has ended.
    pub(super) const fn end(&mut self) {
        if self.requests > SINGLE_REQUESTS {
            self.all = [None; LOANS];
        }
        (self.requests, self.rows, self.tables) = (0, 0, 0);
    }
}
