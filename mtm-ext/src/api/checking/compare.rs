//! `mtm.compare()`: which rows and definitions are not the same on all nodes.

use super::definitions::find;
use super::digests::{MOST, differences};
use super::repair::findings;
use super::sessions::{Failure, Sessions, ask_each, fail, may_begin_anew};
use super::snapshots;
use super::tables::{Table, family, list, take};
use crate::api::require_superuser;
use crate::pg::conn::ConnError;
use crate::pg::encoding::{SqlText, as_database};
use crate::pg::proc;
use crate::report;
use crate::rows;
use crate::transaction::writes_past_cluster;
use mtm_core::NodeId;
use pgrx::prelude::*;

/// Something that is wrong.
#[derive(Debug)]
pub struct Finding {
    /// The table; kind and name of an object that belongs to none.
    pub table: String,
    /// What finds the row; `None` of a definition.
    pub key: Option<String>,
    pub node: NodeId,
    pub problem: String,
    pub repair: Option<String>,
}

/// Of a node that cannot read tables with the rights of their owners.
pub const OLDER: &str = "runs an older release of multimaster";

/// Compares a table, or everything, on all nodes, as of one moment.
#[pg_extern]
#[allow(clippy::type_complexity, reason = "pgrx wants the columns spelled out")]
fn compare(
    relation: Option<pg_sys::Oid>,
) -> TableIterator<
    'static,
    (
        name!(table_name, SqlText),
        name!(key, Option<SqlText>),
        name!(node, i32),
        name!(problem, SqlText),
        name!(repair, Option<SqlText>),
    ),
> {
    require_superuser("compare the nodes of a multimaster cluster");
    let (mut sessions, own, tables) = begin(relation);
    let mut found = Vec::new();
    for mut table in tables {
        found.extend(compare_table(&mut sessions, own, &mut table));
    }
    let names = relation.map(|oid| family(&mut sessions.0[own], oid));
    let other: Vec<Finding> =
        find(sessions, names.as_deref()).into_iter().map(Finding::from).collect();
    // Of a table whose rows could not be compared it is told now what exactly is different.
    let is_explained =
        |one: &Finding| other.iter().any(|two| two.table == one.table && two.node == one.node);
    found.retain(|one| one.key.is_some() || !is_explained(one));
    found.extend(other);
    let row = |f: Finding| {
        let [key, repair] = [f.key, f.repair].map(|text| text.map(SqlText::from));
        (f.table.into(), key, i32::from(f.node.get()), f.problem.into(), repair)
    };
    TableIterator::new(found.into_iter().map(row))
}

/// Compares the rows of a table, or of all, and repairs those that are wrong on this node. Returns how many. Given by a
/// superuser, the same statements would run what the owner has written with a superuser's rights, and find whatever has
/// the table's name by then.
#[pg_extern]
fn repair_rows(relation: Option<pg_sys::Oid>) -> i64 {
    require_repairer();
    let (mut sessions, own, mut tables) = begin(relation);
    let me = sessions.0[own].node;
    let mut repairs = Vec::new();
    for (at, table) in tables.iter_mut().enumerate() {
        table.pins_versions = true;
        let found = compare_table(&mut sessions, own, table).into_iter();
        repairs
            .extend(found.filter(|one| one.node == me).filter_map(|one| Some((at, one.repair?))));
    }
    drop(sessions);
    let repaired = repairs.len();
    // One REFRESH repairs all rows of a view.
    repairs.dedup_by(|one, before| one == before && tables[one.0].is_view);
    for (at, statements) in repairs {
        let name = as_database(&tables[at].name);
        rows::repair_rows(tables[at].oid(), &name, &as_database(&statements));
    }
    i64::try_from(repaired).unwrap_or(i64::MAX)
}

/// An ERROR unless this is a superuser whose writes stay on this node.
pub fn require_repairer() {
    require_superuser("repair a node of a multimaster cluster");
    if !writes_past_cluster::is_past() {
        report::error(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "a repair must stay on its node",
            "",
            "Connect with application_name = mtm_admin.",
        );
    }
}

/// Sessions of the nodes that can be compared, the place of this node's, and the tables.
fn begin(relation: Option<pg_sys::Oid>) -> (Sessions, usize, Vec<Table>) {
    let mut sessions = snapshots::take();
    let older = sessions.older();
    sessions.0.retain(|session| !older.contains(session.node));
    for node in older.iter() {
        report::notice(format!("node {node} {OLDER} and is left out"));
    }
    let own = sessions.own();
    let tables = list(&mut sessions.0[own], relation).unwrap_or_else(|failure| fail(&failure));
    (sessions, own, tables)
}

/// Compares a table; its locks are gone afterwards.
fn compare_table(sessions: &mut Sessions, own: usize, table: &mut Table) -> Vec<Finding> {
    let start = proc::now();
    loop {
        match and_let_go(sessions, |sessions| look(sessions, own, table)) {
            Ok(found) => return found,
            Err(failure) if may_begin_anew(&failure, start) => {}
            Err(failure) if is_written_anew(&failure.1) => break,
            // That may be the table or a column, or something that a function of its index names.
            Err((node, error)) if is_gone(&error) => {
                let (name, why) = (&table.name, error.for_user());
                report::notice(format!("table {name} is left out: {why} on node {node}"));
                return Vec::new();
            }
            Err((node, ConnError::Server { sqlstate, message, .. })) if sqlstate == DENIED => {
                let name = &table.name;
                report::notice(format!(
                    "table {name} is left out: {message} for its owner on node {node}"
                ));
                return Vec::new();
            }
            Err(failure) => fail(&failure),
        }
    }
    report::notice(format!("table {} was changed meanwhile and is left out", table.name));
    Vec::new()
}

/// Looks at a table; the locks that this takes are gone afterwards.
pub fn and_let_go<T>(
    sessions: &mut Sessions,
    look: impl FnOnce(&mut Sessions) -> Result<T, Failure>,
) -> Result<T, Failure> {
    sessions.must("SAVEPOINT compared");
    let found = look(sessions);
    match sessions.ask("ROLLBACK TO SAVEPOINT compared; RELEASE SAVEPOINT compared") {
        // A function of the table may have ended a session: then the caller is to know which table it was.
        Err(failure) if !matches!(found, Err((_, ConnError::Server { .. }))) => fail(&failure),
        _ => found,
    }
}

/// Whether something does not exist.
pub fn is_gone(error: &ConnError) -> bool {
    matches!(error, ConnError::Server { sqlstate, .. } if matches!(&sqlstate[..], "42P01" | "42703" | "3F000"))
}

/// Whether the snapshots do not show the rows that the table has.
pub fn is_written_anew(error: &ConnError) -> bool {
    matches!(error, ConnError::Server { sqlstate, .. } if sqlstate == WRITTEN_ANEW)
}

/// The SQLSTATE of what a table's owner may not do, with whose rights it is read.
const DENIED: &str = "42501";

/// An SQLSTATE that no server answers with.
const WRITTEN_ANEW: &str = "MTM01";

fn look(sessions: &mut Sessions, own: usize, table: &mut Table) -> Result<Vec<Finding>, Failure> {
    let other = definitions(sessions, own, table)?;
    if !other.is_empty() {
        return Ok(other);
    }
    table.describe(&mut sessions.0[own])?;
    let differing = differences(sessions, table)?;
    let name = &table.name;
    if differing.len() == MOST && table.pins_versions {
        report::warning(
            format!("the repair of table {name} may not be complete"),
            &format!("Only the first {MOST} rows that differ between any nodes were looked at."),
            "Run mtm.repair_rows() again, on each node that mtm.compare() names.",
        );
    } else if differing.len() == MOST {
        report::notice(format!("only the first {MOST} rows of table {name} that differ are shown"));
    }
    let mut found = Vec::new();
    for difference in &differing {
        found.extend(findings(sessions, table, difference)?);
    }
    Ok(found)
}

/// Nodes on which the table is not what it is here. Finds out how many rows it has, about.
pub fn definitions(
    sessions: &mut Sessions,
    own: usize,
    table: &mut Table,
) -> Result<Vec<Finding>, Failure> {
    let nodes: Vec<NodeId> = sessions.0.iter().map(|session| session.node).collect();
    let mut answers = Vec::new();
    for (node, answer) in nodes.iter().zip(ask_each(&mut sessions.0, &table.lock(), &[])) {
        answers.push(match answer {
            Ok(rows) => rows.into_iter().next().map(take::<4>),
            Err(error) if is_gone(&error) => None,
            Err(error) => return Err((*node, error)),
        });
    }
    let Some([right, _, rows, _]) = answers[own].clone() else { return Ok(Vec::new()) };
    table.rows = rows.parse().unwrap_or(0);
    let is_new =
        |answer: &Option<[String; 4]>| answer.as_ref().is_some_and(|[_, same, ..]| same != "t");
    if let Some(on) = answers.iter().position(is_new) {
        let message = format!("table {} was written anew meanwhile", table.name);
        let (sqlstate, detail, hint) = (WRITTEN_ANEW.to_owned(), String::new(), String::new());
        return Err((nodes[on], ConnError::Server { sqlstate, message, detail, hint }));
    }
    let differs = |(node, answer): (NodeId, Option<[String; 4]>)| {
        let problem = match answer {
            Some([.., filled]) if filled == "f" => format!("has no data on node {node}"),
            Some([columns, ..]) if columns == right => return None,
            Some([columns, ..]) => format!("has other columns on node {node}: {columns}"),
            None => format!("does not exist on node {node}"),
        };
        Some(Finding { table: table.name.clone(), key: None, node, problem, repair: None })
    };
    Ok(nodes.into_iter().zip(answers).filter_map(differs).collect())
}
