//! Finding out that this node's rows differ from the others'.
//!
//! A row that an update cannot find, or that is in an insert's way, is mostly one that another
//! transaction is just changing: a retry succeeds. When transactions are refused for one and the
//! same row again and again, the other members are asked. Only if all of them agree with each other
//! and not with this node, over several looks, is it this node that differs: then it leaves, and
//! says which row it is.
//!
//! A conflict in flight cannot look like that. Nobody can change the row while this node refuses,
//! so in a lasting difference the others' row stands still; and before this node's own row is
//! looked at, everything that was prepared here when the others were asked is finished. Nor can a row
//! be deleted and inserted in step with the looks: who has it must have the same version each time.
//!
//! Nodes are asked for nothing but the values of columns. An expression may have another value on each, even if it is
//! the server's own: that of an index only finds the row that is in the way here.

use crate::api::checking::owner_queries;
use crate::api::checking::tables::literal;
use crate::health::{self, Cause, Suspect};
use crate::pg::conn::{Conn, ConnError};
use crate::pg::encoding::SqlText;
use crate::pg::shmem::health::Values;
use crate::pg::spi::Spi;
use crate::pg::{bgworker, proc, shmem, sqlrun, xact};
use crate::rows::{self, Suspicious};
use crate::{cluster, durable, machine};
use mtm_core::{GenNum, NodeId, NodeSet};
use mtm_generations::StatusInGeneration;
use pgrx::pg_sys::Oid;
use std::collections::BTreeSet;

/// Refusals of different transactions for one row before anybody is asked.
const REFUSALS: u32 = 4;
/// Looks that must all say the same.
const LOOKS: u32 = 3;
/// Between two of them.
const BETWEEN_US: u64 = 300_000;
/// How long to wait for what is prepared here.
const PATIENCE_US: u64 = 5_000_000;

/// Looks into the suspicious rows, if there are any.
pub fn look() {
    for suspect in take_ripe() {
        if let Some((others_have_it, nodes)) = differs(&suspect) {
            if health::others_suffice() {
                leave(&suspect, others_have_it, nodes);
                return;
            }
            // Without this one nobody could write. It goes on refusing what concerns that row.
            pgrx::log!(
                "multimaster: this node's data differ, and it stays because the others are no majority of all \
                 nodes: {}",
                suspect.text.as_str()
            );
        }
    }
}

/// Those with enough refusals; they begin anew.
fn take_ripe() -> Vec<Suspect> {
    shmem::health(|health| {
        let ripe = |place: &mut Option<Suspect>| {
            if place.is_some_and(|s| s.refused >= REFUSALS) { place.take() } else { None }
        };
        health.suspects.iter_mut().filter_map(ripe).collect()
    })
}

fn leave(suspect: &Suspect, others_have_it: bool, nodes: NodeSet) {
    let nodes: Vec<String> = nodes.iter().map(|node| node.to_string()).collect();
    let (here, there) = match others_have_it {
        true => ("no row", "have it"),
        false => ("a row", "do not have it"),
    };
    // Everybody may read why a node stays out.
    let [begin, end] = mtm_node::older_reasons::DIFFERS;
    let why = format!(
        "{begin}: table {} has {here} for a value of {} although nodes {} {there}; {end}",
        suspect.table.as_str(),
        suspect.columns.as_str(),
        nodes.join(" and "),
    );
    pgrx::log!("multimaster: this node's data differ: {}", suspect.text.as_str());
    durable::stay_out("differs", &why);
    health::set(Cause::Differs, &why);
}

/// Whether the others have the row and this node does not, or the reverse, and who they are; `None` if
/// that is not so for good.
fn differs(suspect: &Suspect) -> Option<(bool, NodeSet)> {
    let query = question(suspect)?;
    let mut before = None;
    for _ in 0..LOOKS {
        let seen = compare(suspect, &query).filter(|_| is_comparable(suspect))?;
        if before.as_ref().is_some_and(|before| *before != seen) {
            return None;
        }
        before = Some(seen);
        pause(BETWEEN_US);
    }
    before.map(|seen| (seen.mine.is_empty(), seen.others))
}

/// Whether the suspect's own query computes the expression of an index.
fn is_by_expression(suspect: &Suspect) -> bool {
    matches!(suspect.values, Values::OfIndex(_))
}

/// What all nodes are asked.
fn question(suspect: &Suspect) -> Option<String> {
    let (table, query) = (suspect.table.as_str(), suspect.query.as_str());
    if !is_by_expression(suspect) {
        return Some(query.to_owned());
    }
    let found = ask(shmem::header().me()?, table, query, suspect.values).ok()?;
    (!found.is_empty()).then(|| rows::row_with_digest(table, &literal(digest(&found))))
}

/// The digest in an answer.
fn digest(answer: &str) -> &str {
    answer.split_whitespace().next().unwrap_or_default()
}

/// Whether equal rows look the same on all nodes, as the table is now. The digest has virtual columns, too.
fn is_comparable(suspect: &Suspect) -> bool {
    const TABLE: &str = "SELECT t::pg_catalog.oid, EXISTS (SELECT FROM pg_catalog.pg_attribute \
        WHERE attrelid OPERATOR(pg_catalog.=) t::pg_catalog.oid AND attgenerated OPERATOR(pg_catalog.=) 'v') \
        FROM pg_catalog.to_regclass($1) t";
    sqlrun::in_transaction(|| {
        let found = Spi::connect(|client| {
            let name = SqlText::from(suspect.table.as_str().to_owned());
            let rows = client.select(TABLE, Some(1), &[name.into()]);
            let row = rows.ok()?.next()?;
            Some((row.get::<Oid>(1).ok()??, row.get::<bool>(2).ok()??))
        });
        found.is_some_and(|(table, has_virtual)| {
            !(rows::names_objects(table) || has_virtual && is_by_expression(suspect))
        })
    })
}

fn pause(us: u64) {
    let until = proc::now().plus_us(us);
    while proc::now() < until {
        proc::wait(None, Some(until.since(proc::now())));
        bgworker::handle_signals();
    }
}

/// What the nodes answer at one look: the digest and the version of the row, or nothing.
#[derive(PartialEq, Eq)]
struct Seen {
    num: GenNum,
    others: NodeSet,
    theirs: Vec<String>,
    mine: String,
}

/// One look, if the others agree with each other and not with this node.
fn compare(suspect: &Suspect, query: &str) -> Option<Seen> {
    let table = suspect.table.as_str();
    let (num, others) = others()?;
    let theirs = ask_all(others, table, query)?;
    let prepared = prepared_here();
    let start = proc::now();
    while !prepared.is_disjoint(&prepared_here()) {
        if proc::now().since(start) > PATIENCE_US {
            return None;
        }
        pause(20_000);
    }
    let mine = ask(shmem::header().me()?, table, query, Values::Ours).ok()?;
    let again = ask_all(others, table, query)?;
    let stable = theirs == again && self::others() == Some((num, others));
    let differs = theirs.iter().all(|answer| answer.is_empty() != mine.is_empty());
    (stable && differs).then_some(Seen { num, others, theirs, mine })
}

/// The other members, if this node and all of them work, and are enough to judge.
fn others() -> Option<(GenNum, NodeSet)> {
    let (num, status, members, online) = machine::look(|node| {
        let membership = node.membership();
        let generation = membership.current().generation;
        let status = membership.status_in_generation();
        (generation.num, status, generation.members, membership.members_online())
    })?;
    let me = shmem::header().me()?;
    let all = status == StatusInGeneration::Online && members == online;
    (all && members.len() >= 3).then(|| (num, members.without(me)))
}

/// What all these nodes answer, if they agree.
fn ask_all(nodes: NodeSet, table: &str, query: &str) -> Option<Vec<String>> {
    let answers = nodes.iter().map(|node| ask(node, table, query, Values::Ours).ok());
    let answers: Vec<String> = answers.collect::<Option<_>>()?;
    let first = digest(answers.first()?);
    answers.iter().all(|answer| digest(answer) == first).then_some(answers)
}

/// Asks a node, also this one, in a session that ends when it takes too long. One that cannot answer with the
/// rights of the table's owner refuses.
fn ask(node: NodeId, table: &str, query: &str, values: Values) -> Result<String, ConnError> {
    let extra = [
        ("application_name", cluster::ADMIN),
        ("client_encoding", "UTF8"),
        ("options", "-c statement_timeout=5s"),
    ];
    let mut conn = Conn::connect(&shmem::conninfo(node), &extra, 5)?;
    // Its server may stand still.
    conn.limit_waits(Some(10_000_000));
    let ask = owner_queries::of_parameter(owner_queries::Answer::Rows, table, values);
    let rows = conn.query(&ask, &[query])?;
    Ok(rows.into_iter().flatten().flatten().next().unwrap_or_default())
}

fn prepared_here() -> BTreeSet<String> {
    sqlrun::in_transaction(|| {
        Spi::connect(|client| {
            let sql = "SELECT gid FROM pg_catalog.pg_prepared_xact() WHERE gid LIKE 'MTM-%'";
            let rows = client.select(sql, None, &[]).expect("a plain query");
            rows.filter_map(|row| row.get::<String>(1).ok().flatten()).collect()
        })
    })
}

/// The row that is in the way, by a refusal for a duplicate key.
///
/// The text is in whatever language the server speaks, so no word of it is looked at: the index is
/// the one whose columns the detail names, as `(a, b)=(1, x)`, and the values go up to the last
/// parenthesis.
pub fn duplicate(oid: u32, detail: &str) -> Option<Suspicious> {
    let (values, _) = detail.rsplit_once(')')?;
    let found = sqlrun::in_transaction(|| {
        // The query would wait for it, before the vote and where no cancel counts.
        if !xact::try_lock_for_reading(oid.into()) {
            return None;
        }
        Spi::connect(|client| {
            let rows = client.select(UNIQUE_KEY, Some(1), &[Oid::from(oid).into(), detail.into()]);
            let row = rows.ok()?.next()?;
            let text = |i: usize| row.get::<SqlText>(i).ok().flatten().map(String::from);
            Some((text(1)?, text(2)?, text(3)?, row.get::<Oid>(4).ok()?))
        })
    });
    let (table, key, columns, author) = found?;
    let (_, values) = values.split_once(columns.as_str())?;
    let condition = format!("{key} OPERATOR(pg_catalog.=) {}", literal(values));
    let query = rows::digest_of_row(&table, &condition);
    // Everybody may read it, and constants of an expression are not for everybody.
    let has_constants =
        author.is_some() && columns.contains(|c: char| c == '\'' || c.is_ascii_digit());
    let columns =
        if has_constants { "a unique expression" } else { columns.trim_end_matches("=(") }
            .to_owned();
    // Columns are compared as text; an expression may have constants of any type.
    let values = author.map_or(Values::Ours, |role| Values::OfIndex([oid, role.to_u32()]));
    Some(Suspicious { table, columns, query, values })
}

/// For the table and the detail of an error: the table's name, the key's value as the detail has
/// it, what stands before the value, and its owner if it has expressions. An index on `(b)` is not the one on `(a)`
/// whose value happens to say `(b)=(`: the first place counts. Not one that calls functions or operators of
/// users, or has values of their types: the question is to run nothing of theirs. Nor one that computes with a value
/// for whose type a user can make a cast, which the text would find when it is read again.
///
/// Another table may have the name by the time of the question. So expressions are computed only for the same one, and
/// none that selects a field: for a column of another type that would be the call of any function.
const UNIQUE_KEY: &str = "SELECT pg_catalog.concat(i.indrelid::pg_catalog.regclass), \
        k.value, k.columns, \
        (SELECT relowner FROM pg_catalog.pg_class WHERE oid = i.indrelid AND i.indexprs IS NOT NULL) \
    FROM pg_catalog.pg_index i CROSS JOIN LATERAL (\
        SELECT '(' || pg_catalog.string_agg(d.def, ', ' ORDER BY d.k) || ')=(' AS columns, \
            pg_catalog.string_agg(\
                pg_catalog.format('CASE WHEN (%1$s) IS NULL THEN ''null'' \
                    ELSE pg_catalog.format(''%%s'', %1$s) END', d.def), ' || '', '' || ' \
                ORDER BY d.k) AS value \
        FROM (SELECT k, pg_catalog.pg_get_indexdef(i.indexrelid, k, true) AS def \
            FROM pg_catalog.generate_series(1, i.indnkeyatts::int) k) d) k \
    WHERE i.indrelid = $1 AND i.indisunique \
        AND pg_catalog.concat(i.indexprs) !~ 'FIELDSELECT' \
        AND NOT EXISTS (SELECT FROM pg_catalog.regexp_matches(pg_catalog.concat(i.indexprs), 'type(?:id)? ([0-9]+)', 'g') m \
            JOIN pg_catalog.pg_type t ON t.oid = pg_catalog.oidin(pg_catalog.textout(m[1])) WHERE t.oid >= '16384' \
            AND NOT (t.typtype = 'd' AND t.typbasetype < '16384' OR t.typtype = 'b' AND t.typelem = '0')) \
        AND NOT EXISTS (SELECT FROM pg_catalog.pg_depend d \
            WHERE d.classid = 'pg_catalog.pg_class'::pg_catalog.regclass AND d.objid = i.indexrelid \
            AND d.refclassid IN ('pg_catalog.pg_proc'::pg_catalog.regclass, \
                'pg_catalog.pg_operator'::pg_catalog.regclass, 'pg_catalog.pg_type'::pg_catalog.regclass)) \
        AND pg_catalog.strpos($2, k.columns) > 0 \
    ORDER BY pg_catalog.strpos($2, k.columns) LIMIT 1";
