//! `mtm.add_node`: all nodes keep what a base backup that is taken from now on will lack.
//!
//! Each node gets a replication slot for the new one, a copy of a slot that stands far enough back
//! for whichever node will be copied, and keeps its own log, from which that node will tell the
//! clone what it knows. The new node counts only when it is there (`mtm.join_node`).

use super::members::{self, Member, check_io, refuse, refuse_value};
use super::node_numbers;
use crate::config::{self, Joining};
use crate::pg::bgworker::{self, Caught};
use crate::pg::{conn, proc, shmem, wal};
use crate::report;
use core::panic::AssertUnwindSafe;
use mtm_core::{NodeId, NodeSet};
use mtm_node::changes::Numbers;
use pgrx::prelude::*;

/// How long users' two-phase transactions are waited for, in microseconds.
const USERS_WITHIN_US: u64 = 10_000_000;
const LOOK_US: u64 = 50_000;
/// How long a node that has joined may take to be online, in microseconds.
const JOINED_WITHIN_US: u64 = 30_000_000;

/// The slot that stands farthest back, of those that are of use.
const COPY_SLOT: &str = "SELECT pg_catalog.pg_copy_logical_replication_slot(s.slot_name, \
     $1::pg_catalog.text::pg_catalog.name) FROM (SELECT slot_name \
     FROM pg_catalog.pg_replication_slots WHERE plugin = 'multimaster' \
     AND slot_name ~ '^mtm_slot_[0-9]+$' AND restart_lsn IS NOT NULL \
     ORDER BY confirmed_flush_lsn LIMIT 1) AS s";
/// The slot of this name, if it is of use.
const COPY_NAMED: &str = "SELECT pg_catalog.pg_copy_logical_replication_slot(s.slot_name, \
     $2::pg_catalog.text::pg_catalog.name) FROM pg_catalog.pg_replication_slots s \
     WHERE s.slot_name = $1::pg_catalog.text AND s.restart_lsn IS NOT NULL";
/// A slot of this name for a node's stream, where none can be copied.
pub const MAKE_SLOT: &str = "SELECT pg_catalog.pg_create_logical_replication_slot(\
     $1::pg_catalog.text::pg_catalog.name, 'multimaster', false, true)";
const COPY_OWN_SLOT: &str = "SELECT pg_catalog.pg_copy_physical_replication_slot('mtm_self', \
     $1::pg_catalog.text::pg_catalog.name)";

/// Makes room for a new node, which will be reached like this. Returns its number.
#[pg_extern]
fn add_node(connstr: &str) -> i32 {
    members::require_member("mtm.add_node");
    check_conninfo(connstr);
    let config = members::config();
    refuse_twin(&config, connstr);
    let config = await_last(config, None);
    refuse_without_number(&config);
    refuse_absent(&config);
    let mut all = members::connect_all(&config, config.set());
    one_at_a_time(&mut all);
    check_room(&mut all);
    // They may have sequences, for which everybody would wait behind this session.
    await_users(&mut all);
    let unused = config.numbers().next(config.set());
    let comes_back = unused.is_none();
    let (node, wide) =
        unused.unwrap_or_else(|| (node_numbers::await_free(&config, &mut all), config.numbers()));
    // An ERROR, such as a cancellation, must not leave anything behind.
    let made = bgworker::catching(AssertUnwindSafe(|| {
        for member in all.iter_mut().filter(|_| comes_back) {
            node_numbers::renew(member, node);
            // Before there are slots for it: those of a node that is gone are dropped at any time.
            expect(member, node, connstr, &wide);
        }
        expect_everywhere(&mut all, node, connstr, &wide);
        // Also if the shares are not new: an earlier attempt may have ended before this.
        super::sequences::share_anew();
        await_users(&mut all);
        for member in all.iter_mut().filter(|_| comes_back) {
            member.run("SELECT mtm.note_added($1)", &[&node.to_string()]);
        }
    }));
    if let Err(caught) = made {
        undo(&mut all, node, &caught);
    }
    i32::from(node.get())
}

/// Refuses what would keep a new node, which will be reached like this, from taking the place of another
/// one. So whoever replaces a node finds it out before that is taken out.
#[pg_extern]
fn check_replacement(node_id: i32, connstr: &str) {
    members::require_member("mtm.check_replacement");
    let lost = members::number(node_id);
    check_conninfo(connstr);
    let config = members::config();
    if !config.set().contains(lost) {
        refuse(members::unknown(lost), "", "See mtm.nodes().");
    }
    // What an earlier attempt has left is given up before the next one.
    let mut config = await_last(config, Some(connstr)).without(lost);
    config.changes.joining.retain(|joining| joining.conninfo != connstr);
    refuse_without_number(&config);
    refuse_twin(&config, connstr);
    refuse_absent(&config);
    let mut all = members::connect_all(&config, config.set());
    check_room(&mut all);
    await_users(&mut all);
}

/// Refuses what is no way to a node's database.
pub fn check_conninfo(connstr: &str) {
    let most = shmem::MAX_CONNINFO;
    if connstr.len() > most {
        refuse_value(format!("the connection string is longer than {most} bytes"), "");
    }
    match conn::database_of(connstr) {
        Err(why) => refuse_value(format!("invalid connection string: {}", why.trim()), EXAMPLE),
        Ok(None) => refuse_value("the connection string does not name the database", EXAMPLE),
        Ok(Some(_)) => {}
    }
}

const EXAMPLE: &str = "Say how the other nodes will reach the new one, for example \
                       'dbname=mydb user=mtmuser host=node4'.";

fn refuse_twin(config: &config::Config, connstr: &str) {
    if let Some(twin) = config.changes.joining.iter().find(|joining| joining.conninfo == connstr) {
        refuse_unfinished(twin);
        let node = twin.node;
        refuse(
            format!("node {node} is being added with this connection string already"),
            "",
            &format!(
                "Go on with pg_basebackup and mtm.join_node({node}, ...), or give it up with \
                 mtm.drop_node({node})."
            ),
        );
    }
    if let Some((node, _)) = config.nodes.iter().find(|(_, conninfo)| conninfo == connstr) {
        refuse(
            format!("node {node} has this connection string"),
            "",
            &format!("If that node is lost, take it out first: SELECT mtm.drop_node({node})."),
        );
    }
}

/// A crash leaves nobody to take back what was begun.
pub(super) fn refuse_unfinished(joining: &Joining) {
    if joining.since == config::UNFINISHED {
        unfinished(joining.node);
    }
}

/// The ERROR for that.
pub(super) fn unfinished(node: NodeId) -> ! {
    refuse(
        format!("mtm.add_node() has not come to its end for node {node}"),
        "",
        &format!("If it does not run any more, run mtm.drop_node({node}) and begin again."),
    )
}

/// Nodes are added one after the other: a copy knows only those that were there when it was taken. The one
/// with the connection string `but` is not waited for.
fn await_last(mut config: config::Config, but: Option<&str>) -> config::Config {
    let start = proc::now();
    let waits = |joining: &&Joining| but != Some(joining.conninfo.as_str());
    while let Some(last) = config.changes.joining.iter().find(waits) {
        let (node, joined) = (last.node, config.set().contains(last.node));
        if !joined || proc::now().since(start) > JOINED_WITHIN_US {
            refuse(
                format!("node {node} is being added"),
                &format!("It will be reached with \"{}\".", conn::without_password(&last.conninfo)),
                &format!("Wait until it is online, or give it up with mtm.drop_node({node})."),
            );
        }
        proc::wait(None, Some(LOOK_US));
        proc::check_interrupts();
        config = members::config();
    }
    config
}

/// The session on the first node keeps others out until it ends.
fn one_at_a_time(all: &mut [Member]) {
    const KEY: &str = "'mtm.status()'::pg_catalog.regprocedure::pg_catalog.oid";
    let Some(first) = all.first_mut() else { return };
    let lock = format!("SELECT pg_catalog.pg_try_advisory_lock({KEY}::pg_catalog.int8)");
    if first.ask(&lock, &[]).as_deref() != Some("f") {
        return;
    }
    // An application may use the same key.
    let holder = format!(
        "SELECT pg_catalog.format('Process %s of role %I on node {} has advisory lock %s.', l.pid, a.usename, l.objid) \
         FROM pg_catalog.pg_locks AS l JOIN pg_catalog.pg_stat_activity AS a ON a.pid = l.pid AND a.datid = l.database \
         WHERE l.locktype = 'advisory' AND l.granted AND l.classid = 0 AND l.objid = {KEY} AND l.objsubid = 1 \
         AND a.datname = pg_catalog.current_database()",
        first.id
    );
    refuse(
        "another node is being added at this moment",
        &first.ask(&holder, &[]).unwrap_or_default(),
        "Try again in a moment. If that process adds no node, end it with pg_terminate_backend().",
    );
}

/// Who is absent would not know the new node when it comes back.
fn refuse_absent(config: &config::Config) {
    let absent = config.set().difference(members::online_of(config.set()));
    if !absent.is_empty() {
        refuse(
            format!("all nodes must be online when one is added; missing: {absent}"),
            "",
            "Wait until mtm.status() says so, or take out who is lost with mtm.drop_node().",
        );
    }
}

/// Whether all have room for one more node.
fn check_room(all: &mut [Member]) {
    let mut facts: Vec<_> = all.iter_mut().map(|member| (member.id, member.facts())).collect();
    let n = i64::try_from(facts.len()).unwrap_or(i64::MAX) + 1;
    for (_, facts) in &mut facts {
        // Of `mtm_copy_<n>` and of the base backup itself.
        facts.settings.other_slots += 2;
    }
    let mut lines = Vec::new();
    for (id, own) in &facts {
        let others = facts.iter().filter(|(other, _)| other != id);
        let others: i64 = others.map(|(_, facts)| facts.settings.max_connections).sum();
        // The new one will have the settings of the node that is copied.
        let connections = others + own.settings.max_connections;
        let short = crate::requirements::shortfalls(&own.settings, n, connections);
        lines.extend(short.iter().map(|problem| format!("node {id}: {}", problem.text())));
    }
    members::refuse_settings(&lines);
}

fn expect_everywhere(all: &mut [Member], node: NodeId, connstr: &str, numbers: &Numbers) {
    let [slot, own] = slots(node);
    for member in all {
        if member.ask(COPY_SLOT, &[&slot]).is_none() {
            await_writers(member);
            member.run(MAKE_SLOT, &[&slot]);
        }
        member.run(COPY_OWN_SLOT, &[&own]);
        expect(member, node, connstr, numbers);
    }
}

/// Lets a member know of a node that is being added.
fn expect(member: &mut Member, node: NodeId, connstr: &str, numbers: &Numbers) {
    let (id, stride, used) =
        (node.to_string(), numbers.stride.to_string(), numbers.used.bits().to_string());
    member.run("SELECT mtm.expect_node($1, $2, $3, $4)", &[&id, connstr, &stride, &used]);
}

/// The same as `mtm.add_node` for a server that takes the place of `lost`: everything is kept for it
/// that is kept for that node. `check` is asked whether that is enough.
pub(super) fn add_for(
    lost: NodeId,
    connstr: &str,
    check: impl FnOnce(&mut [Member], NodeId),
) -> NodeId {
    // The lost one cannot be told that its share of the sequences is divided.
    let config = await_last(members::config(), None).without(lost);
    let (node, wide) = unused_number(&config);
    refuse_twin(&config, connstr);
    refuse_absent(&config);
    let mut all = members::connect_all(&config, config.set());
    one_at_a_time(&mut all);
    let made = bgworker::catching(AssertUnwindSafe(|| {
        let [kept, _] = slots(lost);
        let [slot, _] = slots(node);
        for member in &mut all {
            if member.ask(COPY_NAMED, &[&kept, &slot]).is_none() {
                refuse(format!("node {} keeps no WAL for node {lost}", member.id), "", "");
            }
            expect(member, node, connstr, &wide);
        }
        check(&mut all, node);
    }));
    if let Err(caught) = made {
        undo(&mut all, node, &caught);
    }
    node
}

fn refuse_without_number(config: &config::Config) {
    if !config.numbers().has_one_more(config.set()) {
        refuse(NO_NUMBER, &few(), ANEW);
    }
}

/// A number that no node has had. A standby may lack transactions of one that is gone, and would take them for its own
/// number's.
fn unused_number(config: &config::Config) -> (NodeId, Numbers) {
    config.numbers().next(config.set()).unwrap_or_else(|| {
        refuse_without_number(config);
        refuse(
            "there is no number left for a standby",
            "Numbers that come back are given to base backups only.",
            "Replace the node by one: \"mtmctl join --replace\" on its new server.",
        )
    })
}

pub(super) const NO_NUMBER: &str = "there is no number left for another node";
pub(super) const ANEW: &str = "Make a new cluster of the data, whose nodes are numbered anew: see \"A cluster from \
                               one node's data\" in docs/operations.md.";

pub(super) fn few() -> String {
    format!(
        "Numbers are 1 to {}. Those of nodes that were lost before the others knew enough of their sequences do not \
         come back.",
        mtm_core::MAX_NODES
    )
}

/// Names of the slots that a node keeps for a new one: for its stream, and for its own log.
pub fn slots(node: NodeId) -> [String; 2] {
    [format!("mtm_slot_{node}"), format!("mtm_copy_{node}")]
}

/// What is user-prepared now, the clone might get from nowhere: it gives up what is prepared, and
/// its slots begin about here.
pub(super) fn await_users(all: &mut [Member]) {
    const PREPARED: &str = "SELECT gid FROM pg_catalog.pg_prepared_xacts \
         WHERE NOT pg_catalog.starts_with(gid, 'MTM-') ORDER BY gid";
    await_end(all, PREPARED, |names| {
        refuse(
            format!("prepared transactions are in the way: {names}"),
            "A new node cannot get what was prepared before it was added: commit them or roll \
             them back, and try again.",
            "",
        )
    });
}

/// A new slot waits for everybody on the server who writes at that moment, in whatever database, and does
/// not say so.
fn await_writers(member: &mut Member) {
    const OPEN: &str = "SELECT 'process ' || pid || ' (' || backend_xid || ')' \
         FROM pg_catalog.pg_stat_activity WHERE backend_xid IS NOT NULL \
         UNION ALL SELECT 'prepared transaction ' || gid FROM pg_catalog.pg_prepared_xacts";
    let node = member.id;
    await_end(core::slice::from_mut(member), OPEN, |names| {
        refuse(
            format!("open transactions on node {node} are in the way: {names}"),
            "The place from which a new node gets changes is behind all that have begun to write.",
            "End them, and try again.",
        )
    });
}

/// Waits for the end of all that a query names now, and gives up in the end.
fn await_end(all: &mut [Member], query: &str, give_up: impl Fn(&str)) {
    let start = proc::now();
    let mut before: Option<Vec<String>> = None;
    loop {
        let rows: Vec<_> = all.iter_mut().flat_map(|member| member.run(query, &[])).collect();
        let mut now: Vec<String> = rows.into_iter().flatten().flatten().collect();
        now.sort_unstable();
        now.dedup();
        if let Some(before) = &before {
            now.retain(|name| before.contains(name));
        }
        if now.is_empty() {
            return;
        }
        if proc::now().since(start) > USERS_WITHIN_US {
            give_up(&now.join(", "));
        }
        before = Some(now);
        proc::wait(None, Some(LOOK_US));
        proc::check_interrupts();
    }
}

fn undo(all: &mut [Member], node: NodeId, caught: &Caught) -> ! {
    take_back(all, node);
    let state = core::str::from_utf8(&caught.sqlstate).unwrap_or("XX000");
    let detail = format!("{} The node was not added.", caught.detail);
    bgworker::raise(state, &caught.message, detail.trim())
}

/// Lets all go of what they keep for a node that was to come.
pub(super) fn take_back(all: &mut [Member], node: NodeId) {
    let id = node.to_string();
    for member in all {
        // Only an interrupted statement still runs; if the connection is broken, the next says so.
        let _ = member.conn.abandon();
        if let Err(error) = member.conn.query("SELECT mtm.forget_node($1)", &[&id]) {
            let text = format!("node {}: could not take back what was begun: {error}", member.id);
            report::warning(text, "", &format!("Run mtm.drop_node({node}) when it is online."));
        }
    }
}

/// Nodes that were added and have not joined yet.
#[pg_extern]
fn joining_nodes()
-> TableIterator<'static, (name!(id, i32), name!(conninfo, String), name!(since, i64))> {
    super::require_preload();
    super::require_superuser("read connection strings");
    let joining = check_io(config::read()).map(|config| config.changes.joining).unwrap_or_default();
    let row = |one: Joining| (i32::from(one.node.get()), one.conninfo, one.since.0.cast_signed());
    TableIterator::new(joining.into_iter().map(row).collect::<Vec<_>>())
}

/// The part of `mtm.add_node` on each node.
#[pg_extern]
fn expect_node(node_id: i32, conninfo: &str, stride: i32, used: i64) {
    super::require_preload();
    super::require_superuser("add a node to a multimaster cluster");
    let node = members::number(node_id);
    let stride = u8::try_from(stride).ok();
    let used = u64::try_from(used).ok().and_then(NodeSet::from_bits);
    let (Some(stride), Some(used)) = (stride, used) else {
        refuse_value("the arguments are not what mtm.add_node() gives", "")
    };
    check_io(config::change(|config| {
        let since = if config.holder(node) == 0 { wal::inserted() } else { config::UNFINISHED };
        let joining = Joining { node, since, conninfo: conninfo.to_owned() };
        config.changes.stride = stride;
        config.changes.used = used;
        config.changes.joining.retain(|other| other.node != node);
        config.changes.joining.push(joining);
    }));
}

/// The end of `mtm.add_node` on each node, for a number that came back.
#[pg_extern]
fn note_added(node_id: i32) {
    super::require_preload();
    super::require_superuser("add a node to a multimaster cluster");
    let node = members::number(node_id);
    check_io(config::change(|config| {
        for joining in config.changes.joining.iter_mut().filter(|joining| joining.node == node) {
            joining.since = wal::inserted();
        }
    }));
}

/// Takes a node out of what this one knows and keeps for it, if it is not one of the cluster's.
#[pg_extern]
fn forget_node(node_id: i32) {
    super::require_preload();
    super::require_superuser("take a node out of a multimaster cluster");
    crate::worker::configuration::forget_node(members::number(node_id));
}
