//! What a transaction asks other nodes for: which row, how, and since when.

use mtm_core::NodeId;

/// A row, by hashes that are the same on all nodes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Row {
    /// Of the table's name.
    pub table: u64,
    /// Of the values by which the row is known, or of others that no second row may have.
    pub key: u64,
    /// Which part of these values, if an exclusion constraint lets rows share them.
    pub span: Span,
}

/// A range of values, by numbers that are in the same order on all nodes. Both ends belong to it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Span {
    /// The lowest one.
    pub first: i64,
    /// The highest one.
    pub last: i64,
}

impl Span {
    /// Every value.
    pub const ALL: Self = Self { first: i64::MIN, last: i64::MAX };
}

impl Row {
    /// All that has this key.
    #[must_use]
    pub const fn new(table: u64, key: u64) -> Self {
        Self { table, key, span: Span::ALL }
    }

    pub(super) const fn has_key_of(self, other: Self) -> bool {
        self.table == other.table && self.key == other.key
    }

    /// Whether both have something in common.
    #[must_use]
    pub const fn meets(self, other: Self) -> bool {
        self.has_key_of(other)
            && self.span.first <= other.span.last
            && other.span.first <= self.span.last
    }

    /// Whether the other one is a part of it.
    #[must_use]
    pub const fn covers(self, other: Self) -> bool {
        self.has_key_of(other)
            && self.span.first <= other.span.first
            && other.span.last <= self.span.last
    }

    /// What those have or want who lock a whole table with this name.
    #[must_use]
    pub const fn whole(table: u64) -> Self {
        Self::new(table, 0)
    }

    /// Whether it stands for a table.
    #[must_use]
    pub const fn is_whole(self) -> bool {
        self.key == 0
    }
}

/// How a row is locked, as PostgreSQL's four ways. Numbered as those in the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Strength {
    /// FOR KEY SHARE.
    KeyShare = 0,
    /// FOR SHARE.
    Share = 1,
    /// FOR NO KEY UPDATE.
    NoKeyUpdate = 2,
    /// FOR UPDATE.
    Update = 3,
}

impl Strength {
    /// From the weakest to the strongest. What one excludes, the later ones exclude, too.
    pub(super) const ALL: [Self; 4] =
        [Self::KeyShare, Self::Share, Self::NoKeyUpdate, Self::Update];

    /// From its number.
    #[must_use]
    pub const fn from_number(number: u8) -> Option<Self> {
        match number {
            0 => Some(Self::KeyShare),
            1 => Some(Self::Share),
            2 => Some(Self::NoKeyUpdate),
            3 => Some(Self::Update),
            _ => None,
        }
    }

    /// Whether two transactions cannot have the same row so.
    #[must_use]
    pub const fn excludes(self, other: Self) -> bool {
        match (self, other) {
            (Self::Update, _) | (_, Self::Update) => true,
            (Self::KeyShare, _) | (_, Self::KeyShare) => false,
            (Self::Share, Self::Share) => false,
            (Self::NoKeyUpdate, _) | (_, Self::NoKeyUpdate) => true,
        }
    }
}

/// What a row is locked for. Each includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Purpose {
    /// To see whether it stays, as a unique index does: that waits only for who changes it, and then keeps nobody waiting.
    Check = 0,
    /// To keep it as it is.
    Hold = 1,
    /// To insert, update or delete it.
    Change = 2,
}

/// When somebody asked. The earlier one goes first, and no two are the same.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Ticket {
    /// Lamport's clock.
    pub clock: u64,
    /// Who asks.
    pub node: NodeId,
    /// The place of its process there.
    pub place: u32,
}

/// What somebody waits for.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Request {
    /// Since when.
    pub ticket: Ticket,
    /// Which row.
    pub row: Row,
    /// How.
    pub strength: Strength,
    /// What for.
    pub purpose: Purpose,
    /// How it has the row already, and keeps it whatever is answered.
    pub has: Option<Strength>,
    /// Whether it has other spans of the same key.
    pub has_spans: bool,
    /// Whether it wants to borrow other rows of the table, too.
    pub is_batch: bool,
    /// Whether it is for a table, and passes the lockers who only stand in line: they wait for its transaction.
    pub goes_first: bool,
}

impl Request {
    /// Whether another request waits for this one. Not if it keeps this one waiting in any case.
    pub(super) fn comes_before(&self, other: &Self) -> bool {
        self.ticket < other.ticket
            && (self.goes_first || !other.goes_first)
            && match self.purpose {
                // Or it would never get its turn at a row that is changed all the time.
                Purpose::Check => other.purpose == Purpose::Change,
                _ => other.purpose > Purpose::Check,
            }
            && self.row.meets(other.row)
            && self.strength.excludes(other.strength)
            && !other.has.is_some_and(|has| has.excludes(self.strength))
    }
}

/// A search for a deadlock. Of those who wait in a circle the last one to begin gives way: only its search
/// comes all the way round.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Search {
    /// Who searches, and gives way if it waits for itself.
    pub victim: Ticket,
    /// Which of its searches this is.
    pub number: u8,
    /// How many transactions it may pass yet.
    pub hops: u8,
}
