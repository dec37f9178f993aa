//! Comparing all the time: the first node that is online does it for all, a part of a table at a time.
//!
//! No snapshot is held for longer than a few seconds and the part that is being compared then, and no
//! lock for longer than a part. What differs is looked at again and again, so that a repair is seen soon.

use super::compare::{OLDER, and_let_go, definitions, is_gone, is_written_anew};
use super::definitions::look;
use super::digests::differences;
use super::repair::findings;
use super::sessions::{Failure, Sessions, fail};
use super::snapshots;
use super::tables::{ALL, Table, list};
use crate::pg::conn::ConnError;
use crate::pg::{proc, shmem, sqlrun};
use crate::{cluster, durable, guc, machine, report};
use mtm_core::{NodeId, NodeSet};
use mtm_node::comparison::{Found, Part, Place, Progress, Shares, most_common};
use pgrx::PgSqlErrorCode;
use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

/// How long snapshots are used, in microseconds.
const TURN_US: u64 = 3_000_000;
/// How long to try to take them.
const PATIENCE_US: u64 = 2_000_000;
/// Rows that are compared at a time, if the table has a key.
const ROWS: u64 = 100_000;
/// What a table without a key may take.
const LIMIT: &str = "SET statement_timeout = '2min'";
/// How often to come back to a table that is locked before the others are compared.
const TRIES: u32 = 5;
/// Rows of a part that are looked at for the nodes that differ.
const SAMPLES: usize = 20;
/// What is wrong with a table whose file is damaged on a node.
const UNREADABLE: &str = "cannot be read";
const DAMAGED: &str = "Its file may be damaged: docs/checking.md says how to mend it from the other nodes. \
     First see in that node's log that no function of an index has raised the error.";
/// Tables that are named one by one.
const NAMED: usize = 10;
/// Objects with other definitions that are remembered.
const OBJECTS: usize = 50;
/// What could not be compared if no definition could.
const DEFINITIONS: &str = "definitions";

/// Whether it is this node that compares: the first one that is online, while no member is missing.
pub fn is_ours() -> bool {
    let look = machine::look(|node| {
        let first = node.membership().members_online().lowest();
        cluster::may_announce(node) && first == Some(node.membership().node())
    });
    look == Some(true)
}

/// Seconds since 1970.
pub fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// How far this node is.
pub fn progress(me: NodeId) -> Progress {
    let kept = durable::comparison();
    kept.and_then(|bytes| Progress::from_bytes(&bytes, me)).unwrap_or_default()
}

/// What is remembered from one turn to the next.
#[derive(Debug, Default)]
pub struct Turns {
    shares: Shares,
    /// The part that was looked at again last.
    last: Option<Part>,
    /// How often the next table was locked.
    locked: u32,
    /// Whether definitions were compared in this round.
    has_definitions: bool,
}

/// Looks again at what differed, and goes on with the round if there is one. In a transaction.
pub fn compare(progress: &mut Progress, turns: &mut Turns, goes_round: bool) {
    let mut sessions = snapshots::take_within(PATIENCE_US);
    if let Some(node) = sessions.older().lowest() {
        let why = format!("node {node} {OLDER}");
        let code = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
        report::error(code, why, "", "");
    }
    let start = proc::now();
    sessions.must(LIMIT);
    let own = sessions.own();
    let tables = list(&mut sessions.0[own], None).unwrap_or_else(|failure| fail(&failure));
    let mut tables: BTreeMap<String, Table> =
        tables.into_iter().map(|table| (table.name.clone(), table)).collect();
    progress.found.retain(|part, _| part.is_definition() || tables.contains_key(&part.table));
    let Turns { shares, last, locked, has_definitions } = turns;
    *has_definitions &= !goes_round || progress.place.is_some();
    let differ = progress.found.keys().any(Part::is_definition);
    let mut comparison = Comparison { sessions, own, progress, locked };
    let has_time = || proc::now().since(start) < TURN_US;
    if !*has_definitions || differ && (!goes_round || shares.looks_again()) {
        comparison.definitions();
        *has_definitions = true;
    }
    if !goes_round || shares.looks_again() {
        // After each part: one that ends a session ends the turn, and the round must get its share all the same.
        let mut since = start;
        let mut charge = || {
            let from = core::mem::replace(&mut since, proc::now());
            if goes_round {
                shares.looked_again(since.since(from));
            }
        };
        charge();
        let again = comparison.progress.again(last.as_ref());
        for part in again.into_iter().filter(|part| !part.is_definition()) {
            if !has_time() {
                break;
            }
            *last = Some(part.clone());
            comparison.look_again(&part, &mut tables);
            charge();
        }
    }
    // A round begins however long the definitions have taken, or they would be compared again for ever.
    if goes_round && (has_time() || comparison.progress.place.is_none()) {
        let from = proc::now();
        while comparison.go_on(&mut tables) && has_time() {}
        shares.went_on(proc::now().since(from), comparison.progress.place.is_none());
    }
}

struct Comparison<'a> {
    sessions: Sessions,
    /// The place of this node's session.
    own: usize,
    progress: &'a mut Progress,
    /// How often the next table was locked.
    locked: &'a mut u32,
}

/// What there is to say about a part: nodes that differ, and how one of them does.
type Wrong = Option<(NodeSet, String)>;

impl Comparison<'_> {
    /// Compares the definitions of everything. While that is not possible, it is tried again and again.
    fn definitions(&mut self) {
        let differing = match look(&mut self.sessions, None) {
            Ok(differing) => differing,
            Err(failure) => {
                return self.note(&Part::definition(DEFINITIONS.to_owned()), Err(failure));
            }
        };
        let known = self.progress.found.keys().filter(|part| part.is_definition());
        let well = known.filter(|part| !differing.contains_key(&part.table));
        for part in well.cloned().collect::<Vec<_>>() {
            self.is_well(&part);
        }
        for (object, digests) in differing.into_iter().take(OBJECTS) {
            let right = most_common(&digests);
            let nodes = self.sessions.0.iter().zip(&digests);
            let nodes = nodes.filter(|(_, digest)| **digest != digests[right]);
            let nodes: NodeSet = nodes.map(|(session, _)| session.node).collect();
            // The definitions themselves are not for everybody who reads the log.
            let what = "its definition is another one".to_owned();
            self.note(&Part::definition(object), Ok(Some((nodes, what))));
        }
    }

    fn look_again(&mut self, part: &Part, tables: &mut BTreeMap<String, Table>) {
        let Some(table) = tables.get_mut(&part.table) else { return };
        let (own, rows) = (self.own, part.rows.clone());
        let seen =
            and_let_go(&mut self.sessions, |sessions| rows_where(sessions, own, table, rows));
        self.note(part, seen);
    }

    /// Compares the next part. Returns whether there is another one just now.
    fn go_on(&mut self, tables: &mut BTreeMap<String, Table>) -> bool {
        if self.progress.place.is_none() {
            self.progress.began_s = now_s();
        }
        let names: Vec<&str> = tables.keys().map(String::as_str).collect();
        let next = self.progress.next(&names).map(|(name, behind)| (name.to_owned(), behind));
        let Some((name, behind)) = next else {
            self.progress.place = None;
            self.progress.ended_s = now_s();
            self.progress.ended = sqlrun::time_of_day();
            return false;
        };
        let Some(table) = tables.get_mut(&name) else { return false };
        let (own, mut end) = (self.own, None);
        let mut seen = and_let_go(&mut self.sessions, |sessions| {
            next_rows(sessions, own, table, behind.as_deref(), &mut end)
        });
        if seen.as_ref().is_err_and(has_no_order) {
            end = None;
            seen = and_let_go(&mut self.sessions, |sessions| {
                rows_where(sessions, own, table, ALL.to_owned())
            });
        }
        // What is gone may be something that a function of an index names: then it is so with new snapshots, too.
        let may_pass = |failure: &Failure| gives_way(failure) || is_gone(&failure.1);
        if seen.as_ref().is_err_and(may_pass) && *self.locked + 1 < TRIES {
            *self.locked += 1;
            return false;
        }
        *self.locked = 0;
        if behind.is_none() {
            let failed = |part: &Part, found: &Found| part.table == name && found.nodes.is_empty();
            self.progress.found.retain(|part, found| !failed(part, found));
        }
        let part = Part { table: name.clone(), rows: table.which.clone() };
        self.progress.place = Some(Place { table: name, behind: end });
        self.note(&part, seen);
        true
    }

    fn note(&mut self, part: &Part, seen: Result<Wrong, Failure>) {
        let (nodes, what) = match seen {
            Ok(Some(wrong)) => wrong,
            Ok(None) => return self.is_well(part),
            Err((_, error)) if is_gone(&error) && self.may_be_outdated(part) => {
                return self.is_well(part);
            }
            // It is looked at again until it can be compared.
            Err(failure) if gives_way(&failure) && self.progress.found.contains_key(part) => return,
            // It may have come from a function of the table's owner, with values of rows.
            Err((node, ConnError::Server { message, sqlstate, .. })) => {
                if !self.progress.found.contains_key(part) {
                    let text = format!("{part} could not be compared on node {node}");
                    report::log(format!("multimaster: {text}: {message}"), "");
                }
                match &sqlstate[..] {
                    // Its file, or the disk, is damaged there. That is looked at again until it is mended.
                    "XX001" | "XX002" | "58030" => {
                        (NodeSet::only(node), format!("{UNREADABLE} (SQLSTATE {sqlstate})"))
                    }
                    _ => (NodeSet::EMPTY, format!("SQLSTATE {sqlstate}, see this server's log")),
                }
            }
            Err(failure) => fail(&failure),
        };
        if self.progress.saw(part, nodes, what.clone(), sqlrun::time_of_day()) {
            let text = format!("multimaster: {part} is not the same on all nodes");
            report::log(format!("{text}: {what}"), &advice(part));
        }
    }

    /// Whether a part may name what has been dropped or renamed since it was found. The next round finds it anew.
    fn may_be_outdated(&self, part: &Part) -> bool {
        let differed = self.progress.found.get(part).is_some_and(|found| !found.nodes.is_empty());
        part.is_definition() || differed && part.rows != ALL
    }

    /// Nobody can say that of a node that was not asked.
    fn is_well(&mut self, part: &Part) {
        let configured = shmem::header().configured_nodes();
        let asked = self.sessions.nodes();
        let differed = self.progress.found.get(part).map_or(NodeSet::EMPTY, |found| found.nodes);
        if differed.intersection(configured).is_subset(asked) {
            self.progress.found.remove(part);
        }
    }
}

/// Whether a schema change is under way, which goes first, or has just ended.
fn gives_way((_, error): &Failure) -> bool {
    matches!(error, ConnError::Server { sqlstate, .. } if sqlstate == "55P03")
        || is_written_anew(error)
}

/// Keys of some types cannot be compared with a literal: there is no such operator where the server's own
/// are, or there are several, or it cannot tell what the literal is.
fn has_no_order((_, error): &Failure) -> bool {
    matches!(error, ConnError::Server { sqlstate, .. } if matches!(&sqlstate[..], "42883" | "42725" | "0A000"))
}

/// Compares the rows behind a key: about [`ROWS`] of them, and says where they `end`, or all that are left.
fn next_rows(
    sessions: &mut Sessions,
    own: usize,
    table: &mut Table,
    behind: Option<&str>,
    end: &mut Option<String>,
) -> Result<Wrong, Failure> {
    let other = definition(sessions, own, table)?;
    if other.is_some() {
        return Ok(other);
    }
    table.which = ALL.to_owned();
    table.begin_behind(behind);
    if table.has_parts() && (table.rows > ROWS || behind.is_some()) {
        let rows = sessions.0[own].read(table, &table.key_after(ROWS))?;
        *end = rows.into_iter().flatten().flatten().next();
    }
    if let Some(end) = end {
        table.end_at(end, ROWS);
    }
    rows_of(sessions, table)
}

/// Compares the rows for which this condition is true.
fn rows_where(
    sessions: &mut Sessions,
    own: usize,
    table: &mut Table,
    which: String,
) -> Result<Wrong, Failure> {
    let other = definition(sessions, own, table)?;
    if other.is_some() {
        return Ok(other);
    }
    table.which = which;
    rows_of(sessions, table)
}

/// Whether the table itself is another one somewhere. Finds out its columns if not.
fn definition(sessions: &mut Sessions, own: usize, table: &mut Table) -> Result<Wrong, Failure> {
    let other = definitions(sessions, own, table)?;
    if let Some(first) = other.first() {
        let nodes = other.iter().map(|finding| finding.node).collect();
        return Ok(Some((nodes, first.problem.clone())));
    }
    table.describe(&mut sessions.0[own])?;
    Ok(None)
}

fn rows_of(sessions: &mut Sessions, table: &Table) -> Result<Wrong, Failure> {
    let mut wrong: Wrong = None;
    for difference in differences(sessions, table)?.iter().take(SAMPLES) {
        for finding in findings(sessions, table, difference)? {
            let (nodes, _) = wrong.get_or_insert((NodeSet::EMPTY, finding.problem));
            *nodes = nodes.with(finding.node);
        }
    }
    Ok(wrong)
}

/// A line for people who ask whether the cluster is well.
pub struct Line {
    /// Whether something must be done.
    pub is_wrong: bool,
    /// What there is to say.
    pub what: String,
    /// What to do.
    pub advice: String,
}

fn advice(part: &Part) -> String {
    let name = super::tables::literal(&part.table);
    if part.is_definition() {
        // Not everybody who reads this may see them.
        return format!(
            "SELECT * FROM mtm.compare_definitions() WHERE object = {name} shows a superuser both \
             definitions, and what would repair it."
        );
    }
    format!("SELECT * FROM mtm.compare({name}) shows the rows and what would repair them.")
}

/// What this node has found, if it is the one that compares.
fn ours() -> Option<Progress> {
    let me = shmem::header().me()?;
    (guc::COMPARE_INTERVAL.get() > 0 && is_ours()).then(|| progress(me))
}

/// What is to be said of it.
pub fn lines() -> Vec<Line> {
    let Some(progress) = ours() else { return Vec::new() };
    let well = |what| Line { is_wrong: false, what, advice: String::new() };
    let mut lines = Vec::new();
    for (part, found) in &what_differs(&progress) {
        if lines.len() == NAMED {
            let text = "more tables or definitions are not the same on all nodes".to_owned();
            let advice = "SELECT * FROM mtm.compare() shows all.".to_owned();
            lines.push(Line { is_wrong: true, what: text, advice });
            break;
        }
        if found.what.starts_with(UNREADABLE)
            && let Some(node) = found.nodes.lowest()
        {
            lines.push(Line {
                is_wrong: true,
                what: format!("node {node}: {part} {}, known since {}", found.what, found.since),
                advice: DAMAGED.to_owned(),
            });
            continue;
        }
        let nodes = found.nodes.iter().map(|node| node.to_string()).collect::<Vec<_>>().join(", ");
        let what = format!(
            "{part} is not the same on all nodes: node {nodes} differs, known since {}",
            found.since
        );
        lines.push(Line { is_wrong: true, what, advice: advice(part) });
    }
    let failed = progress.found.iter().filter(|(_, found)| found.nodes.is_empty());
    lines.extend(
        failed
            .take(NAMED)
            .map(|(part, found)| well(format!("{part} could not be compared: {}", found.what))),
    );
    if !progress.trouble.is_empty() {
        lines.push(well(format!("tables cannot be compared just now: {}", progress.trouble)));
    }
    lines.push(well(match progress.ended.as_str() {
        "" => "the tables of all nodes are being compared for the first time".to_owned(),
        ended => format!("the tables of all nodes were compared, the last time until {ended}"),
    }));
    lines
}

/// Each table and each definition of which that is sure once, with all nodes that differ, and since when.
fn what_differs(progress: &Progress) -> BTreeMap<Part, Found> {
    let mut all: BTreeMap<Part, Found> = BTreeMap::new();
    for (part, found) in progress.differing() {
        let rows = if part.is_definition() { "" } else { ALL }.to_owned();
        let whole = Part { table: part.table.clone(), rows };
        let known = all.entry(whole).or_insert_with(|| found.clone());
        known.nodes = known.nodes.union(found.nodes);
    }
    all
}

/// The same for monitoring.
pub fn numbers() -> Vec<(&'static str, f64)> {
    let Some(progress) = ours() else { return Vec::new() };
    let all = what_differs(&progress);
    let definitions = all.keys().filter(|part| part.is_definition()).count();
    vec![
        ("mtm_differing_tables", (all.len() - definitions) as f64),
        ("mtm_differing_definitions", definitions as f64),
        ("mtm_compared_timestamp_seconds", progress.ended_s as f64),
    ]
}
