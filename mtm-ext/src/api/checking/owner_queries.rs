//! Our own queries on users' tables, on any node, with the rights of the table's owner: see
//! [`crate::rows::query_as_owner`].
//!
//! `mtm.open_query()` runs them as well. Where an older release runs, it does not know them, so that such a node
//! is not asked at all: it would be with the rights of a superuser.

use super::sessions::{Failure, Session, Sessions, ask_each, ask_with};
use super::tables::{Table, literal};
use crate::pg::conn::{ConnError, Rows};
use crate::pg::shmem::health::Values;
use crate::pg::{session, xact};
use crate::rows::query_as_owner::{self, Question};
use crate::rows::query_as_user::{self, Query, cells};
use mtm_core::{NodeId, NodeSet};
use pgrx::{PgSqlErrorCode, pg_sys};
use std::ffi::CStr;

/// What a message for `mtm.open_query()` begins with. Those with users' queries begin with their version, which
/// is not 0. Next are a byte each for [`Answer`] and [`Values`], the table's name, a zero byte, and the query. A node that
/// asks itself may put two OIDs before the name.
const MARK: u8 = 0;

/// How a query is answered.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub enum Answer {
    /// All rows at once.
    Rows = b'r',
    /// By a cursor.
    Cursor = b'c',
}

/// A query for which the table is locked, and nothing of it is read or planned.
pub const LOCK_ONLY: &str = "SELECT 1";

/// Bytes of rows that are fetched at a time.
const BATCH: usize = 1 << 20;

/// SQL that returns all rows of a query on a table as one text, as COPY writes them. It means the same
/// in every session.
pub fn rows(table: &str, query: &str, values: Values) -> String {
    format!("SELECT mtm.open_query({})", message(Answer::Rows, table, query, values))
}

/// The same for a query that is given as `$1`: values of rows in it are not for those who see `pg_stat_activity`.
pub fn of_parameter(answer: Answer, table: &str, values: Values) -> String {
    format!("SELECT mtm.open_query({})", message_of(answer, table, "$1", values))
}

/// What to tell `mtm.open_query()`, as SQL.
pub fn message(answer: Answer, table: &str, query: &str, values: Values) -> String {
    message_of(answer, table, &literal(query), values)
}

/// The same of an expression that gives the query.
fn message_of(answer: Answer, table: &str, query: &str, values: Values) -> String {
    let bytes =
        |text: &str| format!("pg_catalog.convert_to({text}, pg_catalog.getdatabaseencoding())");
    let values = match values {
        Values::Ours => "00".to_owned(),
        Values::OfColumns => "01".to_owned(),
        Values::OfIndex([table, owner]) => format!("02{table:08x}{owner:08x}"),
    };
    let parts = [
        format!("pg_catalog.decode('{MARK:02x}{:02x}{values}', 'hex')", answer as u8),
        bytes(&literal(table)),
        "pg_catalog.decode('00', 'hex')".to_owned(),
        bytes(query),
    ];
    parts.join(" OPERATOR(pg_catalog.||) ")
}

/// Does what such a message says, on the node that is asked. `None` if it is none.
pub fn run(message: &[u8]) -> Option<(Query, Vec<u8>)> {
    let [MARK, answer, rest @ ..] = message else { return None };
    let (values, texts) = match rest {
        [0, texts @ ..] => (Values::Ours, texts),
        [1, texts @ ..] => (Values::OfColumns, texts),
        [2, rest @ ..] => {
            let (table, rest) = rest.split_first_chunk()?;
            let (owner, texts) = rest.split_first_chunk()?;
            (Values::OfIndex([*table, *owner].map(u32::from_be_bytes)), texts)
        }
        _ => return None,
    };
    let texts = [texts, &[0]].concat();
    let table = CStr::from_bytes_until_nul(&texts).ok()?;
    let query = CStr::from_bytes_with_nul(&texts[table.count_bytes() + 1..]).ok()?;
    let table = query_as_owner::find(table);
    // Who asks for the lock looks for himself what has become of the table.
    if query.to_bytes() != LOCK_ONLY.as_bytes() {
        query_as_owner::require_same_name(table);
        require_replicated(table);
    }
    let question = Question { table, query, values };
    let rows = match *answer {
        b'r' => query_as_owner::rows(question),
        b'c' => {
            query_as_user::open_ours(question);
            Vec::new()
        }
        _ => return None,
    };
    Some((Query::Ours(table), rows))
}

/// An ERROR if something else has got the name of the table that is meant: a view, or rows of each node's own.
fn require_replicated(table: pg_sys::Oid) {
    // On servers that are to become a cluster the caller has left local tables out.
    if !xact::is_logged_table(table) || session::is_in_cluster() && crate::ddl::is_local(table) {
        let code = PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE;
        crate::report::error(
            code,
            "the replicated table that had this name is gone",
            "",
            "Try again.",
        );
    }
}

impl Sessions {
    /// Nodes that do not know such queries. Their sessions are of no use any more.
    pub fn older(&mut self) -> NodeSet {
        let nodes: Vec<NodeId> = self.0.iter().map(|session| session.node).collect();
        let ask = rows("pg_catalog.pg_class", LOCK_ONLY, Values::Ours);
        let is_older = |answer: &Result<Rows, ConnError>| match answer {
            Err(ConnError::Server { sqlstate, .. }) => matches!(&sqlstate[..], "08P01" | "42883"),
            _ => false,
        };
        let answers = nodes.into_iter().zip(ask_each(&mut self.0, &ask, &[]));
        answers.filter(|(_, answer)| is_older(answer)).map(|(node, _)| node).collect()
    }

    /// Asks all nodes the same about a table, at the same time. Returns all rows of each.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub fn read(&mut self, table: &Table, query: &str) -> Result<Vec<Rows>, Failure> {
        let ask = of_parameter(Answer::Rows, &table.name, table.values());
        Ok(ask_with(&mut self.0, &ask, &[query])?.into_iter().map(unpacked).collect())
    }

    /// Opens a cursor on all nodes; [`Session::fetch`] reads from it. There is one at a time.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub fn open_cursor(&mut self, table: &Table, query: &str) -> Result<(), Failure> {
        let ask = of_parameter(Answer::Cursor, &table.name, table.values());
        ask_with(&mut self.0, &ask, &[query]).map(drop)
    }
}

impl Session {
    /// Asks this node only.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub fn read(&mut self, table: &Table, query: &str) -> Result<Rows, Failure> {
        let ask = of_parameter(Answer::Rows, &table.name, table.values());
        Ok(unpacked(ask_with(core::slice::from_mut(self), &ask, &[query])?.remove(0)))
    }

    /// The next rows of the cursor; none at its end.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub fn fetch(&mut self) -> Result<Rows, Failure> {
        let fetch = format!("SELECT mtm.fetch_rows({BATCH}); SELECT mtm.fetched_rows()");
        self.ask(&fetch).map(unpacked)
    }
}

/// The rows in an answer.
pub fn unpacked(answer: Rows) -> Rows {
    let text = answer.into_iter().flatten().flatten().next().unwrap_or_default();
    text.split_terminator('\n').map(cells).collect()
}
