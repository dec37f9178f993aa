//! Are all definitions the same on all nodes? What is asked is in [`mtm_node::definitions`]: it reads catalogs only
//! and runs nothing that a user has written.

use super::compare::{Finding, and_let_go, require_repairer};
use super::query::shown;
use super::sessions::{Failure, Sessions, fail};
use super::snapshots;
use super::tables::family;
use crate::api::require_superuser;
use crate::pg::conn::{ConnError, Rows};
use crate::pg::encoding::SqlText;
use crate::pg::rights::User;
use crate::report;
use crate::rows::query_as_owner;
use mtm_core::{NodeId, NodeSet};
use mtm_node::comparison::most_common;
use mtm_node::definitions::{self, Differing};
use pgrx::prelude::*;
use std::collections::BTreeSet;

/// How often to look while schema changes are in the way.
const TRIES: usize = 20;
/// Objects that are shown.
const MOST: usize = 1_000;

/// An object that a node has otherwise than another one.
#[derive(Debug)]
pub struct Difference {
    pub node: NodeId,
    /// The node that is taken for right.
    pub right: NodeId,
    pub what: definitions::Finding,
}

/// Objects that are not the same on all nodes, as these snapshots show them. All that is locked for it is free
/// afterwards.
pub fn look(sessions: &mut Sessions, tables: Option<&[String]>) -> Result<Differing, Failure> {
    let answers = ask(sessions, &definitions::digests(tables))?;
    let entries: Vec<_> = answers.into_iter().map(definitions::entries).collect();
    Ok(definitions::differing(&entries))
}

/// Asks all nodes the same about their catalogs. To compile such a query would take longer than to run it.
fn ask(sessions: &mut Sessions, query: &str) -> Result<Vec<Rows>, Failure> {
    let query = format!("SET LOCAL jit = off; {query}");
    and_let_go(sessions, |sessions| sessions.ask(&query))
}

/// Whether a schema change is in the way, or something was dropped while it was being described.
fn is_in_the_way((_, error): &Failure) -> bool {
    matches!(error, ConnError::Server { sqlstate, .. } if matches!(&sqlstate[..], "55P03" | "XX000"))
}

/// What differs of everything, or of these tables. It must differ in the same way in two snapshots: the server
/// writes expressions, indexes, functions and the like as they are now and not as a snapshot shows them, so that one
/// that is being changed may look different.
pub fn find(mut sessions: Sessions, tables: Option<&[String]>) -> Vec<Difference> {
    let mut seen: Option<(NodeSet, Differing)> = None;
    let mut why = "they change all the time".to_owned();
    for _ in 0..TRIES {
        sessions = snapshots::renew(sessions);
        match attempt(&mut sessions, tables, &mut seen) {
            Ok(Some(found)) => return found,
            Ok(None) => {}
            Err(failure) if is_in_the_way(&failure) => {
                why = format!("{} on node {}", failure.1, failure.0);
            }
            Err(failure) => fail(&failure),
        }
    }
    report::notice(format!("definitions are left out: {why}"));
    Vec::new()
}

/// Looks once; `None` if it takes another look to be sure.
fn attempt(
    sessions: &mut Sessions,
    tables: Option<&[String]>,
    seen: &mut Option<(NodeSet, Differing)>,
) -> Result<Option<Vec<Difference>>, Failure> {
    let mut now = look(sessions, tables)?;
    let nodes = sessions.nodes();
    let before = seen.take().filter(|(asked, _)| *asked == nodes);
    let lasts = |object: &&String| {
        before.as_ref().is_none_or(|(_, before)| before.get(*object) == now.get(*object))
    };
    let lasting: Vec<&String> = now.keys().filter(lasts).collect();
    if lasting.is_empty() {
        return Ok(Some(Vec::new()));
    }
    if before.is_none() {
        *seen = Some((nodes, now));
        return Ok(None);
    }
    let shown = to_show(lasting);
    now.retain(|object, _| shown.contains(object) || definitions::comes_first(object));
    let untrusted = ask(sessions, definitions::UNTRUSTED)?;
    let answers = ask(sessions, &definitions::texts(&now, &untrusted))?;
    let answers: Vec<_> = answers.into_iter().map(definitions::definitions).collect();
    let node = |at: usize| sessions.0[at].node;
    let found = definitions::findings(&answers, most_common).into_iter();
    Ok(Some(
        found
            .filter(|what| shown.contains(&what.object))
            .map(|what| Difference { node: node(what.on), right: node(what.right), what })
            .collect(),
    ))
}

/// At most [`MOST`] objects. Those for which other repairs wait come first, but leave half to the rest: they may need it.
fn to_show(objects: Vec<&String>) -> BTreeSet<String> {
    if objects.len() > MOST {
        report::notice(format!("only the first {MOST} objects that differ are shown"));
    }
    let (first, others): (Vec<_>, Vec<_>) =
        objects.into_iter().partition(|object| definitions::comes_first(object));
    let room = MOST - others.len().min(MOST / 2);
    first.into_iter().take(room).chain(others).take(MOST).cloned().collect()
}

/// What is wrong, in a line for people, with both definitions. Numbers are those of the nodes.
pub fn described(what: &definitions::Finding, node: impl ToString, right: impl ToString) -> String {
    let (object, node, right) = (&what.object, node.to_string(), right.to_string());
    let text = |definition: &Option<String>| definition.as_deref().map(report::one_line);
    // Many things are nothing but their names.
    let as_it_is = |definition: &Option<String>| match text(definition) {
        Some(text) if !text.is_empty() => format!(": {}", shown(&[Some(text)]).concat()),
        _ => String::new(),
    };
    match (&what.found, &what.expected) {
        (None, there) => {
            format!("{object} is on node {right} and not on node {node}{}", as_it_is(there))
        }
        (here, None) => {
            format!("{object} is on node {node} and not on node {right}{}", as_it_is(here))
        }
        (here, there) => {
            let texts = shown(&[text(here), text(there)]);
            format!(
                "{object} is defined differently on node {right} and node {node}: {} on node {right}, {} on node {node}",
                texts[1], texts[0]
            )
        }
    }
}

impl From<Difference> for Finding {
    fn from(Difference { node, right, what }: Difference) -> Self {
        let problem = described(&what, node, right);
        let repair = Some(what.repair_on_node());
        Self { table: what.relation.unwrap_or(what.object), key: None, node, problem, repair }
    }
}

/// Executes a repair with the rights of the object's owner. As a superuser's own statement it would run what the owner
/// has written with a superuser's.
#[pg_extern]
fn repair_definition(owner: pg_sys::Oid, repair: &[u8], schema: pg_sys::Oid) {
    require_repairer();
    // He may have been given what he has there. His functions can create nothing with the right: they write nothing.
    crate::ddl::with_schema(owner, schema, true, || {
        query_as_owner::repair(User::confined(owner), None, repair);
    });
}

/// Compares the definitions of everything, or of a table and its partitions, and shows them in full.
#[pg_extern]
#[allow(clippy::type_complexity, reason = "pgrx wants the columns spelled out")]
fn compare_definitions(
    relation: Option<pg_sys::Oid>,
) -> TableIterator<
    'static,
    (
        name!(object, SqlText),
        name!(node, i32),
        name!(definition, Option<SqlText>),
        name!(other_node, i32),
        name!(other_definition, Option<SqlText>),
        name!(repair, Option<SqlText>),
    ),
> {
    require_superuser("compare the nodes of a multimaster cluster");
    let mut sessions = snapshots::take();
    let own = sessions.own();
    let tables = relation.map(|oid| family(&mut sessions.0[own], oid));
    let number = |node: NodeId| i32::from(node.get());
    let row = move |Difference { node, right, what }: Difference| {
        let repair = Some(what.repair_on_node());
        let definitions::Finding { object, found, expected, .. } = what;
        let [found, expected, repair] =
            [found, expected, repair].map(|text| text.map(SqlText::from));
        (object.into(), number(node), found, number(right), expected, repair)
    };
    TableIterator::new(find(sessions, tables.as_deref()).into_iter().map(row))
}
