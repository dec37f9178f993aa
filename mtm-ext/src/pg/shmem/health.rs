//! What is known of this node's fitness. `health.rs` of the extension says what it means.

use super::Text;
use mtm_core::Instant;

/// A cause to stay out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cause {
    /// This node's own system fails: it refused transactions that the others could prepare.
    System,
    /// A transaction that is committed elsewhere cannot be replayed.
    Replay,
    /// This node's rows differ from the others'.
    Differs,
    /// A peer has dropped the log that this node needs.
    LogLost,
    /// The others have dropped this node.
    Dropped,
    /// This node's data directory is an older state of itself.
    PutBack,
    /// Another server is this node.
    Elsewhere,
}

/// How many causes there are.
pub const CAUSES: usize = 7;

/// A cause that holds.
#[derive(Clone, Copy)]
pub struct Standing {
    /// Since when, by the monotonic clock.
    pub since: Instant,
    /// Since when, as text.
    pub since_text: Text<40>,
    /// What failed and what to do.
    pub why: Text<600>,
}

/// Refusals for this node's own sake.
#[derive(Clone, Copy)]
pub struct Refusals {
    /// Those of which each came soon after the one before.
    pub recent: u32,
    /// Those since a transaction was prepared here.
    pub in_a_row: u32,
    /// When the first of those in a row came.
    pub row_began: Instant,
    /// When the last one came.
    pub last: Instant,
    /// What it said.
    pub sqlstate: [u8; 5],
    /// See `sqlstate`.
    pub why: Text<300>,
}

/// Rows that take a longer query are not looked for.
pub const LONGEST_QUERY: usize = 2000;

/// Which row a transaction could not be applied to, and how often.
#[derive(Clone, Copy)]
pub struct Suspect {
    /// Its table, as SQL names it.
    pub table: Text<264>,
    /// The columns that it is found by.
    pub columns: Text<200>,
    /// The refusal's text, which has their values: for the log only.
    pub text: Text<300>,
    /// Distinct transactions that were refused for it.
    pub refused: u32,
    /// When the last of them was.
    pub last: Instant,
    /// How to look for the row on any node: an SQL query that returns the row's digest.
    pub query: Text<LONGEST_QUERY>,
    /// Whose values are in the query.
    pub values: Values,
}

/// Suspicious rows that are watched at a time.
const SUSPECTS: usize = 8;

/// What is known of this node's fitness.
pub struct Health {
    /// By [`Cause`].
    pub standing: [Option<Standing>; CAUSES],
    /// Refusals for this node's own sake.
    pub refusals: Refusals,
    /// Rows that could not be found, or should not be there.
    pub suspects: [Option<Suspect>; SUSPECTS],
    /// Why the referee is of no help; empty if it is.
    pub referee: Text<300>,
}

impl Health {
    /// Nothing is wrong.
    pub fn fit() -> Self {
        Self {
            standing: [None; CAUSES],
            refusals: Refusals {
                recent: 0,
                in_a_row: 0,
                row_began: Instant(0),
                last: Instant(0),
                sqlstate: *b"00000",
                why: Text::new(""),
            },
            suspects: [None; SUSPECTS],
            referee: Text::new(""),
        }
    }
}

/// Whose values stand in the text of a query.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Values {
    /// Numbers and texts of ours: to read the query is to run nothing of a user's.
    Ours,
    /// Those of columns. What reads them may be a user's, such as the check of a domain, so already that is
    /// done as the table's owner. It fails if he may not use the schema that it is in.
    OfColumns,
    /// Expressions of an index, with the OIDs of its table and its owner on this node. For others they are not even read.
    OfIndex([u32; 2]),
}
