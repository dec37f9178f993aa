//! `mtm.health()`: whether the cluster is well; if not, what is wrong, why, and what to do. Every node
//! judges itself (`mtm.node_health()`), and the one that is asked adds who does not answer.

use super::checking::continuous;
use super::synchronous_standby;
use crate::hook::catchup_delay;
use crate::pg::connecting::{Opening, Progress};
use crate::pg::encoding::{SqlText, readable};
use crate::pg::spi::Spi;
use crate::pg::{proc, shmem, sqlrun};
use crate::requirements::Problem as Shortfall;
use crate::{cluster, config, guc, health, machine, report};
use mtm_core::{Instant, NodeId};
use mtm_generations::NodeStatus;
use pgrx::prelude::*;
use std::collections::BTreeMap;

/// How long other nodes are waited for, in microseconds.
const ANSWER_US: u64 = 3_000_000;
const LOOK_US: u64 = 10_000;
/// Between parts, problems and fields of an answer: no text has them.
const PART: char = '\u{1d}';
const RECORD: char = '\u{1e}';
const FIELD: char = '\u{1f}';

/// What a node says of itself. Nodes of older releases have no such function.
const ASK: &str = "SELECT pg_catalog.concat_ws(pg_catalog.chr(29), s.status, \
     pg_catalog.current_setting('multimaster.heartbeat_recv_timeout'), \
     pg_catalog.current_setting('multimaster.heartbeat_send_timeout'), \
     (SELECT pg_catalog.string_agg(pg_catalog.concat_ws(pg_catalog.chr(31), level, problem, advice), \
         pg_catalog.chr(30)) FROM mtm.node_health())) FROM mtm.status() AS s";

/// What stands for too long.
const AGES: &str = "SELECT (SELECT count(*) FROM mtm.undecided WHERE age > '1 minute'), \
     (SELECT string_agg(gid, ', ' ORDER BY gid) FROM pg_prepared_xacts \
       WHERE NOT starts_with(gid, 'MTM-') AND prepared < now() - interval '5 minutes'), \
     (SELECT string_agg(substr(slot_name, 10), ', ' ORDER BY slot_name) FROM pg_replication_slots \
       WHERE slot_name ~ '^mtm_slot_[0-9]+$' AND restart_lsn IS NULL), \
     (SELECT string_agg(format('node %s: %s', substr(slot_name, 10), pg_size_pretty(bytes)), ', ' \
         ORDER BY slot_name) \
       FROM (SELECT slot_name, pg_wal_lsn_diff(pg_current_wal_insert_lsn(), restart_lsn) AS bytes \
         FROM pg_replication_slots WHERE slot_name ~ '^mtm_slot_[0-9]+$' AND NOT active) AS s \
       WHERE bytes > 1073741824), \
     (SELECT extversion FROM pg_extension AS e JOIN pg_available_extensions AS a ON a.name = extname \
       WHERE extname = 'multimaster' AND extversion <> a.default_version), \
     (SELECT format('%s, now %s', datcollversion, pg_database_collation_actual_version(oid)) \
       FROM pg_database WHERE datname = current_database() \
       AND datcollversion <> pg_database_collation_actual_version(oid)), \
     (SELECT string_agg(format('%s (%s)', datname, age(datfrozenxid)), ', ' ORDER BY datname) \
       FROM pg_database WHERE age(datfrozenxid) > 1000000000), \
     (SELECT string_agg(format('%I', relname), ', ' ORDER BY relname) FROM pg_class AS c \
       WHERE relnamespace = 'mtm'::regnamespace AND relkind IN ('r', 'p', 'm') AND NOT EXISTS ( \
         SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')), \
     (SELECT format('%s at %s', last_failed_wal, date_trunc('second', last_failed_time)) \
       FROM pg_stat_archiver WHERE current_setting('archive_mode') <> 'off' \
         AND last_failed_time > coalesce(last_archived_time, '-infinity')), \
     (SELECT string_agg(concat(indexrelid::regclass), ', ' ORDER BY indexrelid) FROM pg_index AS i \
       WHERE NOT indislive AND NOT EXISTS (SELECT FROM pg_locks WHERE relation = i.indrelid \
         AND mode = 'ShareUpdateExclusiveLock')), \
     (SELECT nullif(concat(count(DISTINCT grantee)), '0') FROM pg_proc, aclexplode(proacl) JOIN pg_roles AS r ON r.oid = grantee \
       WHERE proname = 'pg_logical_emit_message' AND pronamespace = 'pg_catalog'::regnamespace AND NOT rolsuper \
         AND NOT EXISTS (SELECT FROM pg_proc WHERE proname = 'emit_message' AND pronamespace = 'mtm'::regnamespace))";

/// Ordinary roles' functions that a superuser has put where statements call them without naming anything of theirs.
const UNNAMED: &str = "SELECT string_agg(concat(p.oid::regprocedure), ', ' ORDER BY p.oid) \
     FROM pg_proc AS p JOIN pg_roles AS r ON r.oid = proowner AND NOT rolsuper \
     WHERE p.oid IN (SELECT amproc::oid FROM pg_amproc WHERE oid >= 16384 \
       UNION ALL SELECT oprcode FROM pg_amop AS m JOIN pg_operator AS o ON o.oid = amopopr WHERE m.oid >= 16384 \
       UNION ALL SELECT castfunc FROM pg_cast WHERE oid >= 16384 AND greatest(castsource, casttarget) < 16384 \
       UNION ALL SELECT evtfoid FROM pg_event_trigger WHERE evtenabled <> 'D' \
       UNION ALL SELECT fdwvalidator FROM pg_foreign_data_wrapper)";

/// What to do about a node that has no majority.
const ISOLATED: &str = "Start the other nodes, and see that they reach each other. If most of them are lost \
     for good, docs/operations.md says how one that is left goes on: \"When most nodes are lost\".";

/// How bad it is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Level {
    Ok,
    Warning,
    Critical,
}

impl Level {
    const fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }

    fn parse(name: &str) -> Self {
        match name {
            "ok" => Self::Ok,
            "warning" => Self::Warning,
            _ => Self::Critical,
        }
    }
}

/// Something that is wrong.
#[derive(Clone)]
struct Problem {
    level: Level,
    what: String,
    advice: String,
}

impl Problem {
    fn new(level: Level, what: impl Into<String>, advice: impl Into<String>) -> Self {
        // Names that users have chosen must not end a line or a field for whoever reads this.
        let plain = |text: String| readable(text.replace(char::is_control, " "));
        Self { level, what: plain(what.into()), advice: plain(advice.into()) }
    }
}

/// A node's answer.
struct Report {
    status: String,
    timeouts: [String; 2],
    problems: Vec<Problem>,
}

impl Report {
    /// What a node has answered to [`ASK`].
    fn of(answer: Option<String>) -> Result<Self, String> {
        answer.as_deref().and_then(Self::parse).ok_or_else(|| "unexpected answer".to_owned())
    }

    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(PART).map(str::to_owned);
        let (status, timeouts) = (parts.next()?, [parts.next()?, parts.next()?]);
        let problem = |text: &str| {
            let mut fields = text.split(FIELD);
            let level = Level::parse(fields.next()?);
            let what = mtm_node::older_reasons::reported(&status, fields.next()?);
            Some(Problem::new(level, what, fields.next().unwrap_or_default()))
        };
        let problems = parts.next().unwrap_or_default();
        let problems = problems.split(RECORD).filter_map(problem).collect();
        Some(Self { status, timeouts, problems })
    }
}

type Row = (Option<i32>, String, String, Option<String>);

fn row(node: Option<NodeId>, problem: &Problem) -> Row {
    let advice = (!problem.advice.is_empty()).then(|| problem.advice.clone());
    let node = node.map(|node| i32::from(node.get()));
    (node, problem.level.name().to_owned(), problem.what.clone(), advice)
}

/// What is wrong on this node.
#[pg_extern]
fn node_health() -> TableIterator<
    'static,
    (name!(level, String), name!(problem, String), name!(advice, Option<String>)),
> {
    super::require_preload();
    let rows = own_problems().into_iter().map(|problem| {
        let (_, level, what, advice) = row(None, &problem);
        (level, what, advice)
    });
    TableIterator::new(rows.collect::<Vec<_>>())
}

/// The state of the cluster in its first row, and of every node.
#[pg_extern]
#[allow(clippy::type_complexity, reason = "pgrx wants the columns spelled out")]
fn health() -> TableIterator<
    'static,
    (
        name!(node_id, Option<i32>),
        name!(level, String),
        name!(problem, String),
        name!(advice, Option<String>),
    ),
> {
    super::require_preload();
    let Some(me) = shmem::header().me() else {
        if let Some((what, advice)) = cluster::copied() {
            let level = if proc::is_in_recovery() { Level::Ok } else { Level::Critical };
            return TableIterator::new(vec![row(None, &Problem::new(level, what, advice))]);
        }
        let none = Problem::new(
            Level::Critical,
            "this server belongs to no cluster",
            "Run mtm.init_cluster() on one node, or mtmctl join here.",
        );
        return TableIterator::new(vec![row(None, &none)]);
    };
    let mut reports = ask_others();
    let own = sqlrun::as_own(|| Spi::get_one::<String>(ASK));
    reports.insert(me, Report::of(own.ok().flatten()));
    if let Some(Ok(own)) = reports.get_mut(&me) {
        own.problems.extend(few_numbers());
    }
    let all = reports.len();
    let members = machine::look(|node| node.membership().members_online()).unwrap_or_default();
    let is_online = |(node, report): &(&NodeId, &Result<Report, String>)| match report {
        Ok(report) => report.status == NodeStatus::Online.to_string(),
        // It may refuse to be asked, and work.
        Err(_) => members.contains(**node) && cluster::is_linked(**node),
    };
    let online = reports.iter().filter(is_online).count();
    let expected = reports.get(&me).and_then(|own| Some(own.as_ref().ok()?.timeouts.clone()));
    let rows: Vec<_> = reports
        .iter()
        .flat_map(|(node, report)| {
            let problems = judge(*node, report, expected.as_ref());
            problems.into_iter().map(|problem| about(*node, problem))
        })
        .collect();
    let rows = without_praise(rows);
    let worst = rows.iter().map(|(_, problem)| problem.level).max().unwrap_or(Level::Ok);
    let level = if online == 0 { Level::Critical } else { worst.min(Level::Warning) };
    let summary = Problem::new(level, format!("{online} of {all} nodes are online"), "");
    let rows = rows.iter().map(|(node, problem)| row(Some(*node), problem));
    TableIterator::new(core::iter::once(row(None, &summary)).chain(rows).collect::<Vec<_>>())
}

/// What a node has found out about another one, `node 2: ...`, is said of that one.
fn about(node: NodeId, mut problem: Problem) -> (NodeId, Problem) {
    let other = problem.what.strip_prefix("node ").and_then(|rest| rest.split_once(": "));
    let other =
        other.and_then(|(id, what)| Some((NodeId::new(id.parse().ok()?)?, what.to_owned())));
    let Some((other, what)) = other else { return (node, problem) };
    problem.what = what;
    (other, problem)
}

/// By nodes, and without the line that a node is well if another one has found something there.
fn without_praise(mut rows: Vec<(NodeId, Problem)>) -> Vec<(NodeId, Problem)> {
    rows.sort_by_key(|(node, _)| *node);
    let online = NodeStatus::Online.to_string();
    let wrong: Vec<NodeId> = rows
        .iter()
        .filter(|(_, problem)| problem.level > Level::Ok)
        .map(|(node, _)| *node)
        .collect();
    rows.retain(|(node, problem)| problem.what != online || !wrong.contains(node));
    rows
}

/// So few replacements are too few to wait any longer.
const FEW: usize = 2;

/// Not all numbers of nodes come back. All nodes know the same, so one says it.
fn few_numbers() -> Option<Problem> {
    let config = config::read().ok()??;
    let (numbers, present) = (config.numbers(), config.set());
    let what = match numbers.replacements(present) {
        _ if present.len() < 2 || numbers.come_back(present) => return None,
        0 => "a node that is lost cannot be replaced any more: there is no number left".to_owned(),
        left @ 1..=FEW => format!("numbers for new nodes are running out: {left} left"),
        _ => return None,
    };
    let advice = "Run SELECT mtm.alter_sequences() while all nodes are online. From then on their numbers come back.";
    Some(Problem::new(Level::Warning, what, advice))
}

/// The lines about one node, at least one.
fn judge(
    node: NodeId,
    report: &Result<Report, String>,
    expected: Option<&[String; 2]>,
) -> Vec<Problem> {
    let report = match report {
        Ok(report) => report,
        Err(why) if why.starts_with("function mtm.") => {
            let what = "its functions and views are older than those of the node that you ask";
            let advice = "Run ALTER EXTENSION multimaster UPDATE there.";
            return vec![Problem::new(Level::Warning, what, advice)];
        }
        // A server that refuses a connection is there, and so is one that other connections still lead to.
        Err(why) if cluster::is_linked(node) || why.contains("FATAL: ") => {
            let what = format!("it runs, but cannot be asked: {why}");
            let advice = "Do not replace it. If it refuses the role or the password of its connection string, \
                          let that in, or give it another string with mtm.set_conninfo().";
            let level = if cluster::is_linked(node) { Level::Warning } else { Level::Critical };
            return vec![Problem::new(level, what, advice)];
        }
        Err(why) => {
            let what = format!("it does not say how it is: {why}");
            let advice = "Start it, and see its log. If it is lost, replace it with \
                          \"mtmctl join --replace\".";
            return vec![Problem::new(Level::Critical, what, advice)];
        }
    };
    let mut problems = report.problems.clone();
    if expected.is_some_and(|expected| *expected != report.timeouts) {
        problems.push(Problem::new(
            Level::Warning,
            format!(
                "its heartbeat_recv_timeout and heartbeat_send_timeout ({}) differ from those of the \
                 node that you ask",
                report.timeouts.join(" and ")
            ),
            "Set both to the same values on all nodes.",
        ));
    }
    if problems.iter().all(|problem| problem.level == Level::Ok) {
        problems.insert(0, Problem::new(Level::Ok, report.status.clone(), ""));
    }
    problems
}

/// Asks all other nodes at the same time; each has its own limit.
fn ask_others() -> BTreeMap<NodeId, Result<Report, String>> {
    let deadline = proc::now().plus_us(ANSWER_US);
    let mut reports = BTreeMap::new();
    let mut waiting: BTreeMap<NodeId, Opening> = BTreeMap::new();
    for node in shmem::header().peers_set() {
        match open(node, deadline) {
            Ok(opening) => drop(waiting.insert(node, opening)),
            Err(why) => drop(reports.insert(node, Err(why))),
        }
    }
    while !waiting.is_empty() {
        let mut left = BTreeMap::new();
        for (node, opening) in waiting {
            match opening.poll() {
                Ok(Progress::Waits(opening)) => drop(left.insert(node, opening)),
                Ok(Progress::Open(_, answer)) => {
                    reports.insert(node, Report::of(answer));
                }
                Err(error) => drop(reports.insert(node, Err(report::one_line(&error.to_string())))),
            }
        }
        waiting = left;
        if !waiting.is_empty() {
            proc::wait(None, Some(LOOK_US));
            proc::check_interrupts();
        }
    }
    reports
}

fn open(node: NodeId, deadline: Instant) -> Result<Opening, String> {
    let extra = [("application_name", cluster::ADMIN)];
    let ask = format!("{}; {ASK}", crate::pg::conn::REQUIRE_EXTENSION);
    Opening::start(&shmem::conninfo(node), &extra, deadline, &ask, "")
        .map_err(|error| report::one_line(&error.to_string()))
}

/// What this node can see of itself.
fn own_problems() -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut say =
        |level, what: String, advice: &str| problems.push(Problem::new(level, what, advice));
    let status = cluster::lasting_status();
    if status != NodeStatus::Online {
        let reason = cluster::status_reason();
        let advice = if status == NodeStatus::Isolated { ISOLATED } else { "" };
        say(Level::Critical, format!("{status}: {reason}"), advice);
    }
    if crate::worker::smart_shutdown::is_stopping() {
        say(Level::Warning, "it stops when its last client has gone".to_owned(), "");
    } else if super::clients::is_draining() {
        say(
            Level::Warning,
            "it is being drained".to_owned(),
            "SELECT mtm.resume() takes clients again.",
        );
    }
    if let Some((node, us)) = catchup_delay::asked() {
        let ms = us.div_ceil(1000);
        let what = format!("commits are delayed by {ms} ms so that node {node} can catch up");
        say(Level::Warning, what, catchup_delay::ADVICE);
    }
    let referee = health::about_referee();
    if !referee.is_empty() && status == NodeStatus::Online {
        say(
            Level::Warning,
            format!("the referee is of no help: {referee}"),
            "If the other node is lost now, this one cannot go on alone.",
        );
    }
    let (recv, send) = (guc::HEARTBEAT_RECV_TIMEOUT.get(), guc::HEARTBEAT_SEND_TIMEOUT.get());
    if send > recv / 5 {
        say(
            Level::Warning,
            format!(
                "heartbeats come every {send} ms, and after {recv} ms without one a node is lost"
            ),
            "Let multimaster.heartbeat_send_timeout be a fifth of heartbeat_recv_timeout or less.",
        );
    }
    if sqlrun::setting(c"fsync") == "off" {
        say(
            Level::Critical,
            "fsync is off: after a crash of this machine the node may have lost what it has promised"
                .to_owned(),
            "Set it to on.",
        );
    }
    let nodes = shmem::header().configured_nodes().len();
    if nodes > 2 && !sqlrun::setting(c"multimaster.referee_connstring").is_empty() {
        say(
            Level::Warning,
            format!("multimaster.referee_connstring has no effect on a cluster of {nodes} nodes"),
            "Reset it: a majority decides.",
        );
    }
    for short in config::shortfalls(nodes).iter().map(Shortfall::text) {
        say(
            Level::Warning,
            short.to_owned(),
            "Change it in postgresql.conf and restart the server.",
        );
    }
    say_ages(&mut say);
    let text_of = |query| {
        let ask =
            || Spi::connect(|client| client.select(query, Some(1), &[])?.first().get::<SqlText>(1));
        Some(String::from_utf8_lossy_owned(sqlrun::with_own_views(ask).ok()??.0))
    };
    if let Some(names) = text_of(synchronous_standby::MISSING) {
        say(Level::Warning, synchronous_standby::problem(&names), synchronous_standby::ADVICE);
    }
    if let Some(names) = text_of(UNNAMED) {
        say(
            Level::Warning,
            format!(
                "ordinary roles own functions of operator classes, built-in types' casts, event triggers or wrappers: {names}"
            ),
            "Statements of superusers call them, too. Read them, and give them to a superuser with ALTER FUNCTION ... OWNER TO.",
        );
    }
    for line in continuous::lines() {
        let level = if line.is_wrong { Level::Warning } else { Level::Ok };
        say(level, line.what, &line.advice);
    }
    problems
}

/// What has stood for too long.
fn say_ages(say: &mut impl FnMut(Level, String, &str)) {
    let rows = sqlrun::with_own_views(|| {
        Spi::connect(|client| {
            let rows = client.select(AGES, Some(1), &[])?;
            let row = rows.first();
            let shown = |text: SqlText| String::from_utf8_lossy_owned(text.0);
            let text = |i| row.get::<SqlText>(i).map(|text| text.map(shown));
            let undecided = row.get::<i64>(1)?.unwrap_or(0);
            let texts = (2..=11).map(text).collect::<Result<Vec<_>, _>>()?;
            Ok::<_, spi::Error>((undecided, texts))
        })
    });
    let Ok((undecided, texts)) = rows else { return };
    let Ok([prepared, lost, kept, old, collation, frozen, strange, unarchived, given_up, emitters]) =
        <[Option<String>; 10]>::try_from(texts)
    else {
        return;
    };
    if undecided > 0 {
        say(
            Level::Warning,
            format!("{undecided} transactions have been unfinished for more than a minute"),
            "See mtm.undecided for the nodes that they wait for.",
        );
    }
    if let Some(names) = prepared {
        say(
            Level::Warning,
            format!("prepared transactions are older than five minutes: {names}"),
            "They hold locks, and keep VACUUM from its work: commit them or roll them back.",
        );
    }
    if let Some(roles) = emitters {
        say(
            Level::Warning,
            format!("{roles} ordinary roles may call pg_logical_emit_message()"),
            "They can become superusers on other nodes until ALTER EXTENSION multimaster UPDATE has run.",
        );
    }
    for pid in crate::transaction::log_messages::writers() {
        say(
            Level::Warning,
            format!(
                "process {pid} has used pg_logical_emit_message() without a check of its prefix"
            ),
            "It can go on with that, and other nodes would obey: end it once the extension is updated.",
        );
    }
    if let Some(nodes) = lost {
        say(
            Level::Critical,
            format!("the WAL that these nodes need is gone: {nodes}"),
            "Replace them with \"mtmctl join --replace\" on their servers.",
        );
    }
    if let Some(kept) = kept {
        say(
            Level::Warning,
            format!("write-ahead log is kept for absent nodes ({kept})"),
            "Start them, or take them out with mtm.drop_node(). multimaster.max_retained_wal is a limit, but not for one that is being added.",
        );
    }
    if let Some(version) = old {
        say(
            Level::Warning,
            format!("the extension's functions and views are those of version {version}"),
            "Run ALTER EXTENSION multimaster UPDATE.",
        );
    }
    if let Some(versions) = collation {
        say(
            Level::Warning,
            format!(
                "its system sorts text by another version than its indexes were built with ({versions})"
            ),
            "REINDEX DATABASE on this node, then ALTER DATABASE ... REFRESH COLLATION VERSION.",
        );
    }
    if let Some(databases) = frozen {
        say(
            Level::Warning,
            format!("VACUUM does not free old transaction numbers (age by database: {databases})"),
            "Look for old transactions, also prepared ones, and for replication slots. At two thousand million the node \
             stops.",
        );
    }
    if let Some(failed) = unarchived {
        say(
            Level::Warning,
            format!("archiving fails: the last time with {failed}"),
            "Its log says why archive_command fails. Until that works, WAL fills its disk, and backups end \
             there.",
        );
    }
    if let Some(indexes) = given_up {
        say(
            Level::Warning,
            format!("these indexes are out of use here: {indexes}"),
            "A function that they call has failed on this node, or DROP INDEX CONCURRENTLY was ended. Mend the function \
             and run REINDEX INDEX on this node, or drop the index.",
        );
    }
    if let Some(tables) = strange {
        say(
            Level::Warning,
            format!("users have tables in the extension's schema, mtm: {tables}"),
            "Dumps that are made with \"pg_dump -N mtm\" lack them. ALTER TABLE ... SET SCHEMA moves them.",
        );
    }
}
