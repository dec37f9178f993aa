//! `mtm.alter_sequences`: every node gets its share of every sequence, behind what any has used.

use super::members::Member;
use super::standstill::{Conns, Failure, LOCKED, MOST_US, WITHIN_US, at_a_standstill, commit};
use super::{require_preload, require_superuser};
use crate::pg::conn::{Conn, ConnError, Rows};
use crate::pg::encoding::{SqlText, as_utf8};
use crate::pg::shmem;
use crate::sequences;
use crate::{config, report};
use mtm_core::{NodeId, NodeSet};
use mtm_node::protocol::Protocol;
use pgrx::prelude::*;
use std::collections::BTreeMap;

const TO: &str = "share the values of sequences between nodes";

/// How far each sequence has been used on this node. Nobody takes values until the end of the
/// transaction. For `mtm.alter_sequences` only.
#[pg_extern]
fn sequence_floors() -> TableIterator<'static, (name!(name, SqlText), name!(used, i64))> {
    require_preload();
    require_superuser(TO);
    TableIterator::new(sequences::floors().into_iter().map(|(name, used)| (name.into(), used)))
}

/// Gives this node its share of every sequence; those named continue behind the farther of two
/// values, which is the greater one if they ascend. For `mtm.alter_sequences` only.
#[pg_extern]
fn adjust_sequences<'a>(names: Array<'a, &'a [u8]>, least: Vec<i64>, most: Vec<i64>) {
    require_preload();
    require_superuser(TO);
    let floors = names.iter_deny_null().map(as_utf8).zip(least.into_iter().zip(most)).collect();
    sequences::continue_behind(&floors);
}

/// Gives every node its share of every sequence.
#[pg_extern]
fn alter_sequences() -> bool {
    require_preload();
    require_superuser(TO);
    super::outsiders::refuse();
    share_anew();
    true
}

/// Gives every node its share of every sequence, behind what any has used. Returns how far that was.
pub fn share_anew() -> Floors {
    let altered = at_a_standstill(shmem::header().configured_nodes(), WITHIN_US, alter_all);
    altered.unwrap_or_else(|(node, error)| {
        let hint = match &error {
            ConnError::Server { sqlstate, .. } if sqlstate == LOCKED => {
                "Run it again when the transactions have ended that use or create sequences there."
            }
            _ => "Run mtm.alter_sequences() again when all nodes are online.",
        };
        report::error(
            PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE,
            format!("could not adjust the sequences of node {node}: {error}"),
            "",
            hint,
        )
    })
}

/// Whether all sequences of this server are shared by that stride.
pub fn are_shared(server: &mut Member, stride: u8) -> bool {
    const OTHER: &str = "SELECT 1 FROM mtm.sequence_definitions JOIN pg_catalog.pg_class c ON c.oid = sequence \
         WHERE relkind = 'S' AND relpersistence = 'p' AND stride <> $1::pg_catalog.int4 LIMIT 1";
    server.ask(OTHER, &[&stride.to_string()]).is_none()
}

/// All sequences of all nodes stand still from the first to the last of these steps.
fn alter_all(conns: &mut Conns) -> Result<Floors, Failure> {
    let floors = Floors::of(conns)?;
    for (node, conn) in &mut *conns {
        floors.adjust(conn).map_err(|error| (*node, error))?;
    }
    commit(conns)?;
    for (node, conn) in &mut *conns {
        match conn.query("SELECT mtm.note_told()", &[]) {
            // Its functions are older than its library.
            Err(ConnError::Server { sqlstate, .. }) if sqlstate == "42883" => {}
            Err(error) => return Err((*node, error)),
            Ok(_) => {}
        }
    }
    Ok(floors)
}

/// No sequence of any node was ahead of the others' a moment ago. From here on none is far ahead without their
/// knowing it ([`mtm_node::told`]), if all run this release.
#[pg_extern]
fn note_told() {
    require_preload();
    require_superuser(TO);
    if !crate::cluster::writes(Protocol::THIRD) {
        return;
    }
    super::members::check_io(config::change(|config| {
        let joining = config.changes.joining.iter().map(|joining| joining.node);
        let all = joining.collect::<NodeSet>().union(config.set());
        config.changes.told = config.changes.told.union(all);
    }));
}

/// Lets this node's sequences go on behind what `nodes` have used, of which it is one.
///
/// # Errors
/// With the node that failed.
pub fn catch_up(me: NodeId, nodes: NodeSet) -> Result<(), Failure> {
    // What a node that leaves has in doubt keeps its locks.
    at_a_standstill(nodes, MOST_US / 2, |conns| {
        let floors = Floors::of(conns)?;
        for (_, conn) in conns.iter_mut().filter(|(node, _)| *node == me) {
            floors.adjust(conn).map_err(|error| (me, error))?;
        }
        commit(conns)
    })
}

/// Lets the sequences of servers that are to be one cluster go on behind what any of them has used: what keeps
/// rows equal often leaves sequences alone. Within a transaction on each.
///
/// # Errors
/// With the place of the one that failed.
pub fn level(conns: &mut [&mut Conn]) -> Result<(), (usize, ConnError)> {
    let mut floors = BTreeMap::new();
    for (i, conn) in conns.iter_mut().enumerate() {
        note(conn.query(FLOORS, &[]).map_err(|error| (i, error))?, &mut floors);
    }
    let floors = Floors::new(&floors);
    for (i, conn) in conns.iter_mut().enumerate() {
        floors.advance(conn).map_err(|error| (i, error))?;
    }
    Ok(())
}

/// How far sequences have been used, as arrays: names, least and greatest values.
#[derive(Debug)]
pub struct Floors([String; 3]);

impl Floors {
    /// The sequences of each node stand still until its transaction ends.
    fn of(conns: &mut Conns) -> Result<Self, Failure> {
        let mut floors: BTreeMap<String, (i64, i64)> = BTreeMap::new();
        // All at once: writers wait until the last node is done.
        for (node, conn) in &mut *conns {
            conn.send(FLOORS).map_err(|error| (*node, error))?;
        }
        for (node, conn) in conns {
            note(conn.rows().map_err(|error| (*node, error))?, &mut floors);
        }
        Ok(Self::new(&floors))
    }

    fn new(floors: &BTreeMap<String, (i64, i64)>) -> Self {
        Self([
            array(floors.keys().map(|name| quoted(name))),
            array(floors.values().map(|floor| floor.0.to_string())),
            array(floors.values().map(|floor| floor.1.to_string())),
        ])
    }

    /// Lets the sequences of a server that is no node go on behind these.
    ///
    /// # Errors
    /// The server's.
    pub fn advance(&self, conn: &mut Conn) -> Result<(), ConnError> {
        const ADVANCE: &str = "SELECT pg_catalog.count(pg_catalog.setval(seqrelid, last, true)) \
             FROM ROWS FROM (pg_catalog.unnest($1::pg_catalog.text[]), \
               pg_catalog.unnest($2::pg_catalog.int8[]), pg_catalog.unnest($3::pg_catalog.int8[])) \
               AS f(name, least, most) \
             JOIN pg_catalog.pg_sequence ON seqrelid = pg_catalog.to_regclass(name) \
             CROSS JOIN LATERAL (SELECT CASE WHEN seqincrement > 0 THEN most ELSE least END AS last) AS l \
             LEFT JOIN mtm.sequence_floors() AS own ON own.name = f.name \
             WHERE last BETWEEN seqmin AND seqmax \
               AND (CASE WHEN seqincrement > 0 THEN own.used >= last ELSE own.used <= last END) IS NOT TRUE";
        let [names, least, most] = &self.0;
        conn.query(ADVANCE, &[names, least, most]).map(drop)
    }

    fn adjust(&self, conn: &mut Conn) -> Result<(), ConnError> {
        let [names, least, most] = &self.0;
        conn.query("SELECT mtm.adjust_sequences($1, $2, $3)", &[names, least, most]).map(drop)
    }
}

const FLOORS: &str = "SELECT name, used FROM mtm.sequence_floors()";

/// Adds what one node has used.
fn note(rows: Rows, floors: &mut BTreeMap<String, (i64, i64)>) {
    for row in rows {
        let mut columns = row.into_iter().flatten();
        let (Some(name), Some(used)) = (columns.next(), columns.next()) else { continue };
        let Ok(used) = used.parse::<i64>() else { continue };
        let floor = floors.entry(name).or_insert((used, used));
        *floor = (floor.0.min(used), floor.1.max(used));
    }
}

/// The text of an array.
fn array(elements: impl Iterator<Item = String>) -> String {
    format!("{{{}}}", elements.collect::<Vec<_>>().join(","))
}

/// An element of an array.
fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
}
