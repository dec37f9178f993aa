//! `mtm.check_query()`: the same query on all nodes, and the first difference between the results.

use super::sessions::{Sessions, ask_with, fail, may_begin_anew};
use super::{owner_queries, snapshots};
use crate::api::{require_preload, require_superuser};
use crate::ddl;
use crate::pg::conn::Rows;
use crate::pg::proc;
use crate::pg::rights;
use crate::report;
use crate::rows::query_as_user::{self, Query, cells};
use mtm_core::NodeId;
use mtm_logrep::ddl::{Flags, Message, Rows as Shipped};
use pgrx::prelude::*;
use std::cell::RefCell;

thread_local! {
    /// The query whose results this session reads for another node.
    static QUERY: RefCell<Option<Query>> = const { RefCell::new(None) };
    /// The rows that were read last.
    static ROWS: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Bytes of results that are compared at a time.
const BATCH: usize = 1 << 20;
/// Characters of a value in a message.
const SHOWN: usize = 100;

/// Opens a query of another node's user here, in a transaction that only reads. Returns the names of its
/// columns as a row in COPY's text format. Or runs one of [`owner_queries`] on a table.
///
/// Texts are in the encoding of the database, and in SQL of type `text`, whose values are made like these.
#[pg_extern]
fn open_query(statement: &[u8]) -> Vec<u8> {
    require_preload();
    require_superuser("run queries for another node");
    let (query, answer) = match Message::decode(statement) {
        Ok(Message::Statement(mut query)) => {
            let names = query_as_user::open(&mut query);
            (Query::Users(query), names)
        }
        _ => owner_queries::run(statement).unwrap_or_else(|| {
            ereport!(ERROR, PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION, "unreadable query");
        }),
    };
    QUERY.set(Some(query));
    answer
}

/// Reads its next rows. Returns how many, 0 at the end, and a digest of them.
#[pg_extern]
fn fetch_rows(bytes: i32) -> String {
    let (rows, number) = query_as_user::fetch(&query(), bytes.unsigned_abs() as usize);
    let [one, two] = query_as_user::digest(&rows);
    ROWS.set(rows);
    format!("{number} {one:016x}{two:016x}")
}

/// The rows that were read last, likewise.
#[pg_extern]
fn fetched_rows() -> Vec<u8> {
    require_superuser("run queries for another node");
    ROWS.with_borrow(Clone::clone)
}

/// Skips the rows that are left, and returns how many.
#[pg_extern]
fn skip_rows() -> i64 {
    query_as_user::skip(&query()).cast_signed()
}

fn query() -> Query {
    require_superuser("run queries for another node");
    QUERY.with_borrow(Clone::clone).unwrap_or_else(|| {
        ereport!(ERROR, PgSqlErrorCode::ERRCODE_INVALID_CURSOR_STATE, "no query is open");
    })
}

/// Whether a query returns the same on all nodes. Warns of the first difference.
#[pg_extern]
fn check_query(query_text: &[u8]) -> bool {
    let text = query_text.to_vec();
    let statement = ddl::in_context(text, Shipped::None, Flags::default());
    refuse_new_role();
    let (mut sessions, names) = open(&Message::Statement(statement).encode());
    if let Some((one, other)) = first_difference(&names) {
        let shown = |i: usize| {
            let names: Vec<String> = cells(&names[i]).into_iter().flatten().collect();
            format!("{} on node{}", names.join(", "), sessions.0[i].node)
        };
        report::warning(format!("mismatch in columns: {}; {}", shown(one), shown(other)), "", "");
        return false;
    }
    let mut before = 0;
    loop {
        // Equal rows make equal batches: these differ first where the first row does, or one ends.
        let digests = texts(sessions.must(&format!("SELECT mtm.fetch_rows({BATCH})")));
        if first_difference(&digests).is_some() {
            let batches = texts(sessions.must("SELECT mtm.fetched_rows()"));
            warn(&mut sessions, &cells(&names[0]), before, &batches);
            return false;
        }
        let number = digests[0].split(' ').next().and_then(|number| number.parse().ok());
        match number.unwrap_or(0) {
            0 => return true,
            number => before += number,
        }
    }
}

/// Nobody has voted on its name yet, which may be a superuser's on another node.
fn refuse_new_role() {
    if [rights::session_role(), rights::User::current().role()]
        .into_iter()
        .any(rights::is_changed_now)
    {
        report::error(
            PgSqlErrorCode::ERRCODE_ACTIVE_SQL_TRANSACTION,
            "cannot ask other nodes as a role that this transaction has created or changed",
            "",
            "Commit first.",
        );
    }
}

/// Opens the query on new snapshots. A schema change that waits on one node for us, and for which we wait on
/// another, goes first.
fn open(statement: &[u8]) -> (Sessions, Vec<String>) {
    // It has the session's settings, which `current_query()` is not to show.
    let statement = crate::pg::conn::bytea(statement);
    let start = proc::now();
    loop {
        let mut sessions = snapshots::take();
        match ask_with(&mut sessions.0, "SELECT mtm.open_query($1)", &[&statement]) {
            Ok(names) => return (sessions, texts(names)),
            Err(failure) if may_begin_anew(&failure, start) => {}
            Err(failure) => fail(&failure),
        }
    }
}

/// The single value of each answer.
fn texts(answers: Vec<Rows>) -> Vec<String> {
    let text = |rows: Rows| rows.into_iter().flatten().flatten().next().unwrap_or_default();
    answers.into_iter().map(text).collect()
}

/// The first one, and the next that differs from it.
fn first_difference(all: &[String]) -> Option<(usize, usize)> {
    (1..all.len()).find(|&i| all[i] != all[0]).map(|i| (0, i))
}

fn lines(batch: &str) -> u64 {
    batch.split_terminator('\n').count() as u64
}

/// Says what differs first in these batches, which come after `before` equal rows; or how many rows there are, if
/// it is not the same everywhere.
fn warn(sessions: &mut Sessions, names: &[Option<String>], before: u64, batches: &[String]) {
    let nodes: Vec<NodeId> = sessions.0.iter().map(|session| session.node).collect();
    let difference = mismatch(&nodes, names, before, batches);
    let left = texts(sessions.must("SELECT mtm.skip_rows()"));
    let count = |(batch, left): (&String, &String)| {
        before + lines(batch) + left.parse::<u64>().unwrap_or_default()
    };
    let counts: Vec<String> =
        batches.iter().zip(&left).map(|pair| count(pair).to_string()).collect();
    if first_difference(&counts).is_some() {
        let counts = on_nodes(&nodes, &counts);
        let detail = difference.map(|(first, _)| format!("The first one is a {first}."));
        let message = format!("mismatch in number of rows: {counts}");
        report::warning(message, &detail.unwrap_or_default(), "");
    } else {
        let unknown = || (format!("mismatch in bytes after row {before}"), String::new());
        let (first, detail) = difference.unwrap_or_else(unknown);
        report::warning(first, &detail, "");
    }
}

/// The first row that differs, if all have one there; and what all nodes have, if there are more than two.
fn mismatch(
    nodes: &[NodeId],
    names: &[Option<String>],
    before: u64,
    batches: &[String],
) -> Option<(String, String)> {
    let mut batches: Vec<_> = batches.iter().map(|batch| batch.split_terminator('\n')).collect();
    for number in before.. {
        let rows = batches.iter_mut().map(Iterator::next).collect::<Option<Vec<&str>>>()?;
        let rows: Vec<_> = rows.into_iter().map(cells).collect();
        for (column, name) in names.iter().enumerate() {
            let values: Vec<Option<String>> =
                rows.iter().map(|row| row.get(column).cloned().flatten()).collect();
            let Some(other) = (1..values.len()).find(|&i| values[i] != values[0]) else { continue };
            let values = shown(&values);
            let name = name.as_deref().unwrap_or_default();
            let first = format!(
                "mismatch in column '{name}' of row {number}: {} on node{}, {} on node{}",
                values[0], nodes[0], values[other], nodes[other]
            );
            let all = format!("On all nodes: {}.", on_nodes(nodes, &values));
            return Some((first, if nodes.len() > 2 { all } else { String::new() }));
        }
    }
    None
}

fn on_nodes(nodes: &[NodeId], what: &[String]) -> String {
    let one = |(what, node): (&String, &NodeId)| format!("{what} on node{node}");
    what.iter().zip(nodes).map(one).collect::<Vec<_>>().join(", ")
}

/// Values for a message: of long ones the part where they begin to differ. A text that could be taken for
/// something else has quotes.
pub fn shown(values: &[Option<String>]) -> Vec<String> {
    let texts: Vec<&str> = values.iter().flatten().map(String::as_str).collect();
    let same =
        texts.iter().map(|text| common(texts[0], text)).filter(|n| *n < texts[0].chars().count());
    let from = same.min().unwrap_or(0).saturating_sub(SHOWN / 2);
    let show = |value: &Option<String>| {
        let Some(text) = value else { return "NULL".to_owned() };
        if text.is_empty() || text == "NULL" || text.trim() != text {
            return format!("'{}'", excerpt(text, from));
        }
        excerpt(text, from)
    };
    values.iter().map(show).collect()
}

fn excerpt(text: &str, from: usize) -> String {
    let length = text.chars().count();
    if length <= SHOWN {
        return text.to_owned();
    }
    let from = from.min(length - SHOWN);
    let part: String = text.chars().skip(from).take(SHOWN).collect();
    let (before, after) =
        (if from > 0 { "..." } else { "" }, if from + SHOWN < length { "..." } else { "" });
    format!("{before}{part}{after}")
}

/// How many characters two texts begin with in common.
fn common(one: &str, other: &str) -> usize {
    one.chars().zip(other.chars()).take_while(|(a, b)| a == b).count()
}
