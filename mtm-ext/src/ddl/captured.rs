//! What is left to say to the peers when a captured statement has run.

use mtm_logrep::ddl::{Rows, Statement};
use pgrx::pg_sys::Oid;

/// A schema and a name in it.
pub(super) type Name = (Vec<u8>, Vec<u8>);

/// What the catalog said before CLUSTER or VACUUM FULL.
#[derive(Clone, Debug)]
pub(crate) struct Before {
    /// Indexes that it may make valid.
    pub(super) invalid: Vec<Name>,
    /// The table of `CLUSTER ... USING`, and its marked indexes.
    pub(super) marks: Option<(Oid, Vec<Mark>)>,
}

/// A marked index, and the transaction that wrote that down: another one may move the mark before the statement
/// has its lock, and the statement move it back.
pub(super) type Mark = [Oid; 2];

/// What the peers are told before they execute a statement.
#[derive(Clone, Debug)]
pub(crate) struct Announcement {
    /// The messages that must stand right before it.
    pub(super) lists: Vec<Vec<u8>>,
    pub(super) statement: Statement,
}

impl Announcement {
    /// Whether the statement's end is to be announced, too.
    pub(super) fn has_end(&self) -> bool {
        self.statement.rows != Rows::Ordinary
    }
}

/// What must still be said after a captured statement has run.
#[derive(Clone, Debug)]
pub(crate) enum Captured {
    /// Nothing.
    Nothing,
    /// All of it, once it has an effect.
    Pending(Box<Announcement>),
    /// That it has ended.
    End,
    /// The same of one whose rewritten rows travel.
    Rewritten,
    /// That the rows of the table that it makes stay here: the other nodes do not have it.
    Here,
    /// It was about temporary objects when it was looked at, and about these, which need such ones.
    Temporary(Vec<(Oid, Oid)>),
    /// The last step of an index's change CONCURRENTLY.
    Concurrently,
    /// The same where some node may be of the first release: the statement itself, which the others
    /// execute in one transaction. It commits in between, so only its last one takes it along.
    Whole(Box<Statement>),
    /// It had nothing to do with common objects when it was looked at.
    Skipped,
    /// Which of these invalid indexes a REINDEX has made valid.
    Repaired(Vec<Name>),
    /// What CLUSTER or VACUUM FULL has changed in the catalog.
    Maintained(Before),
}

impl Captured {
    /// Whether the statement's end is announced. `None` unless peers execute it as it is, if it does anything.
    pub(super) fn has_end(&self) -> Option<bool> {
        match self {
            Self::Nothing => Some(false),
            Self::End | Self::Rewritten => Some(true),
            Self::Pending(announcement) => Some(announcement.has_end()),
            _ => None,
        }
    }
}
