//! `mtm.join_node`: makes a base backup of this node a node of its own.
//!
//! 1. The copy is asked what it is, and whether the nodes reach each other; nothing is written.
//! 2. This node reads in its log what the copy knows of transactions, and tells it.
//! 3. The copy gets replication slots, its share of the sequences and a pending configuration; all
//!    members get to know its address.
//! 4. The nodes agree that it is one of them, and it begins to catch up.
//!
//! Each step may be repeated: whatever fails on the way, the same call goes on from there.

use super::init_cluster::replication;
use super::members::connect_to_server;
use super::members::{self, Member, check_io, refuse, refuse_value};
use crate::config::{self, Config};
use crate::pg::{conn, proc};
use crate::requirements::{self, Facts};
use crate::{durable, hex, machine};
use mtm_core::{GenNum, Lsn, NodeId};
use mtm_generations::Record;
use mtm_node::restart::Prepared;
use pgrx::prelude::*;

/// How long a copy may take to end its recovery, in microseconds.
const PROMOTED_WITHIN_US: u64 = 10_000_000;
const LOOK_US: u64 = 50_000;

/// What a copy says of itself.
pub(super) struct Copy {
    cluster: String,
    pub(super) origin: String,
    end: Option<Lsn>,
    pub(super) taken_over: bool,
    transactions: Vec<u8>,
}

/// Makes a base backup of this node, taken since `mtm.add_node` and running, node `node_id`.
#[pg_extern]
fn join_node(node_id: i32, backup_end_lsn: i64) {
    let me = members::require_member("mtm.join_node");
    let node = members::number(node_id);
    let config = members::config();
    let (conninfo, since) = expected(&config, node);
    let backup = Lsn(backup_end_lsn.cast_unsigned());
    let refuse_old = || {
        if backup < since {
            refuse_value(
                format!(
                    "the base backup ended at {backup}, before node {node} was added at {since}"
                ),
                "Take a new one with pg_basebackup and give the position that it prints.",
            );
        }
    };
    let conn =
        connect_to_server(&conninfo, &[]).and_then(|conn| replication(&conninfo).map(|()| conn));
    let conn = conn.unwrap_or_else(|error| {
        refuse_old();
        refuse(
            format!("could not connect to node {node}: {error}"),
            &format!("It was added with \"{}\".", conn::without_password(&conninfo)),
            "Start it, and let the other nodes connect in its pg_hba.conf. If the connection string \
             is wrong, take it back with mtm.drop_node() and begin again.",
        )
    });
    let mut new = Member { id: node, conninfo, conn };
    let mut all = members::connect_all(&config, config.set().without(node));
    let facts = await_recovery(&mut new);
    let copy = ask(&mut new, &config);
    refuse_other_origin(&copy, me, node);
    refuse_old();
    let copy = Copy { end: copy.end.filter(|end| *end >= since), ..copy };
    let end = check_copy(&copy, node, backup);
    check_new(&mut new, &facts, &mut all);
    super::synchronous_standby::do_without(&mut new);
    let are_shared = |server: &mut Member| super::sequences::are_shared(server, config.stride());
    if !all.iter_mut().chain([&mut new]).all(are_shared) {
        super::add_node::unfinished(node);
    }
    if !copy.taken_over {
        tell(&mut new, &mut all, &config, &copy, end);
    }
    make_node(&mut new, &mut all, &config, Some(me));
}

/// Makes a copy that knows what it has one of the nodes. `copied` is the member that it was copied
/// from, if it is a member.
pub(super) fn make_node(
    new: &mut Member,
    all: &mut [Member],
    config: &Config,
    copied: Option<NodeId>,
) {
    let node = new.id;
    new.run("CALL mtm.give_up_prepared()", &[]);
    make_slots(new, all);
    super::subscriptions::warn_of(new);
    prepare(new, all, config);
    let now = machine::look(|node| node.membership().current().generation.num).unwrap_or_default();
    let id = node.to_string();
    for member in all {
        // The node that was copied has all that is in its copy.
        let num = if copied == Some(member.id) { GenNum(0) } else { now };
        member.run("SELECT mtm.admit_node($1, $2)", &[&id, &num.to_string()]);
    }
    members::agree(|present| present.adding(node));
    // It may be the only donor soon, and a standby was copied from none of the members (specs/adr/0112).
    members::await_that(
        &format!("the transactions from before node {node} was added have ended"),
        "See pg_prepared_xacts and mtm.status(), then run the same again.",
        || crate::worker::configuration::can_recover_from(node),
    );
    let elected = machine::look(|node| *node.membership().current());
    let Some(elected) = elected else { refuse("this node left the cluster", "", "") };
    let record = Record::joining(node, config.cluster_id, elected).to_bytes();
    new.run("SELECT mtm.activate_copy($1)", &[&hex::encode(&record)]);
}

/// How to connect to a node that is being added, and since when it is.
fn expected(config: &Config, node: NodeId) -> (String, Lsn) {
    if let Some(joining) = config.changes.joining.iter().find(|joining| joining.node == node) {
        super::add_node::refuse_unfinished(joining);
        return (joining.conninfo.clone(), joining.since);
    }
    if config.set().contains(node) {
        refuse(format!("node {node} is a node of the cluster already"), "", "See mtm.nodes().");
    }
    refuse(
        format!("no node {node} is being added"),
        "",
        "Run mtm.add_node() first, which returns the number, then take a base backup.",
    )
}

pub(super) fn ask(new: &mut Member, config: &Config) -> Copy {
    let id = new.id.to_string();
    // Without the extension anybody may have made a function of that name.
    let is_there = "SELECT 1 FROM pg_catalog.pg_proc p JOIN pg_catalog.pg_namespace n \
         ON n.oid = p.pronamespace WHERE n.nspname = 'mtm' AND p.proname = 'copied_from' \
         AND EXISTS (SELECT FROM pg_catalog.pg_extension WHERE extname = 'multimaster')";
    let rows = match new.ask(is_there, &[]) {
        None => Vec::new(),
        Some(_) => new.run(
            "SELECT cluster_id, origin, log_end, taken_over, \
             pg_catalog.encode(transactions, 'hex') FROM mtm.copied_from($1)",
            &[&id],
        ),
    };
    let copy = rows.into_iter().next().and_then(|row| {
        let mut row = row.into_iter();
        Some(Copy {
            cluster: row.next()??,
            origin: row.next()??,
            end: row.next()?.and_then(|end| end.parse().ok()).map(Lsn),
            taken_over: row.next()??.as_str() == "t",
            transactions: hex::decode(&row.next()??),
        })
    });
    let ours = |copy: &Copy| copy.cluster == config.cluster_id.to_string();
    copy.filter(ours).unwrap_or_else(|| {
        refuse(
            format!("the server at node {}'s address is no copy of a node of this cluster", new.id),
            &format!("It was added with \"{}\".", conn::without_password(&new.conninfo)),
            "Start a base backup there that was taken with pg_basebackup from this node.",
        )
    })
}

/// Positions in the log of another node say nothing here.
fn refuse_other_origin(copy: &Copy, me: NodeId, node: NodeId) {
    if copy.origin != me.to_string() {
        refuse(
            format!("node {node} was copied from node {}, not from this one", copy.origin),
            "",
            &format!("Run mtm.join_node() on node {}.", copy.origin),
        );
    }
}

/// Refuses a copy that cannot become this node's clone. Returns where it left this node's log.
fn check_copy(copy: &Copy, node: NodeId, backup: Lsn) -> Lsn {
    let Some(end) = copy.end else {
        refuse(
            format!("node {node} writes the WAL of the node that was copied"),
            "It was started without recovery.signal.",
            "Take a new base backup. Before its first start, create recovery.signal in the data \
             directory and set restore_command = 'false', recovery_target = 'immediate' and \
             recovery_target_action = 'promote'.",
        )
    };
    if end < backup {
        refuse_value(
            format!("node {node} has this node's WAL up to {end}, not up to {backup}"),
            "Give the position that pg_basebackup printed for this copy.",
        );
    }
    end
}

/// A server that was just started from a base backup lets sessions in shortly before it is promoted.
pub(super) fn await_recovery(new: &mut Member) -> Facts {
    let start = proc::now();
    loop {
        let facts = new.facts();
        if !facts.standby {
            return facts;
        }
        if proc::now().since(start) > PROMOTED_WITHIN_US {
            refuse(
                format!("node {} has not finished its recovery", new.id),
                "",
                "It needs recovery_target = 'immediate' and recovery_target_action = 'promote'; it \
                 may also be promoted now, with pg_promote(). Then run mtm.join_node() again.",
            );
        }
        proc::wait(None, Some(LOOK_US));
        proc::check_interrupts();
    }
}

/// Whether the new node can work, and reach the others, and they it.
pub(super) fn check_new(new: &mut Member, facts: &Facts, all: &mut [Member]) {
    let others = all.iter_mut().map(|member| (member.facts().server, member)).collect::<Vec<_>>();
    let n = i64::try_from(others.len() + 1).unwrap_or(i64::MAX);
    let peers = facts.settings.max_connections * (n - 1);
    let short = requirements::shortfalls(&facts.settings, n, peers);
    let mut lines: Vec<String> =
        short.iter().map(|problem| format!("node {}: {}", new.id, problem.text())).collect();
    const CHECK: &str = "SELECT mtm.check_connection($1, $2)";
    for (server, member) in others {
        if let Some(why) = new.ask(CHECK, &[&member.conninfo, &server]) {
            lines.push(format!("from node {} to node {}: {why}", new.id, member.id));
        }
        if let Some(why) = member.ask(CHECK, &[&new.conninfo, &facts.server]) {
            lines.push(format!("from node {} to node {}: {why}", member.id, new.id));
        }
    }
    if !lines.is_empty() {
        refuse(
            format!("node {} cannot be a node of the cluster yet", new.id),
            &lines.join("\n"),
            "Change settings in its postgresql.conf and restart it; each node must let all others \
             connect in pg_hba.conf. Then run mtm.join_node() again.",
        );
    }
}

/// Tells the copy what it knows of transactions.
fn tell(new: &mut Member, all: &mut [Member], config: &Config, copy: &Copy, end: Lsn) {
    let rows = new.run(
        "SELECT gid, transaction::pg_catalog.text FROM pg_catalog.pg_prepared_xacts \
         WHERE database = pg_catalog.current_database()",
        &[],
    );
    let column = |i: usize| rows.iter().filter_map(move |row| row.get(i)?.as_deref());
    let prepared = Prepared {
        gids: column(0).filter_map(|gid| gid.parse().ok()).collect(),
        local: column(1).filter_map(|local| local.parse().ok()).collect(),
    };
    let (me, cluster) = (config.me, config.cluster_id);
    let known = durable::inherited(&copy.transactions, me, cluster, end, &prepared);
    let mut known = known.unwrap_or_else(|why| {
        refuse(
            format!("it cannot be found out what node {} knows of transactions", new.id),
            &why,
            "Take a new base backup.",
        )
    });
    known.node = new.id;
    if config.holder(new.id) != 0 {
        known = known.succeeding(super::node_numbers::first_transaction(new.id, all));
    }
    let (id, known) = (new.id.to_string(), hex::encode(&known.to_bytes()));
    new.run("SELECT mtm.take_over_transactions($1, $2)", &[&id, &known]);
}

fn make_slots(new: &mut Member, all: &[Member]) {
    // Prepared transactions of other databases would keep these from being made.
    let others = "SELECT pg_catalog.string_agg(gid, ', ') FROM pg_catalog.pg_prepared_xacts";
    if let Some(names) = new.ask(others, &[]) {
        refuse(
            format!("node {} has prepared transactions in other databases: {names}", new.id),
            "",
            "Commit or roll them back there, then run mtm.join_node() again.",
        );
    }
    for member in all {
        let create = "SELECT pg_catalog.pg_create_logical_replication_slot(name, 'multimaster', \
             false, true) FROM (SELECT $1::pg_catalog.text::pg_catalog.name AS name) n \
             WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_replication_slots WHERE slot_name = name)";
        new.run(create, &[&format!("mtm_slot_{}", member.id)]);
    }
}

fn prepare(new: &mut Member, all: &[Member], config: &Config) {
    let mut nodes: Vec<_> = all.iter().map(|member| (member.id, &member.conninfo)).collect();
    let own = new.conninfo.clone();
    nodes.push((new.id, &own));
    let places = |from: usize| {
        let places: Vec<_> = (from..from + nodes.len()).map(|i| format!("${i}")).collect();
        places.join(", ")
    };
    let call = format!(
        "SELECT mtm.prepare_copy($1, $2, $3, ARRAY[{}]::int[], ARRAY[{}]::text[])",
        places(4),
        places(4 + nodes.len())
    );
    let used = config.changes.used.bits().to_string();
    let mut params = vec![new.id.to_string(), config.stride().to_string(), used];
    params.extend(nodes.iter().map(|(id, _)| id.to_string()));
    params.extend(nodes.iter().map(|(_, conninfo)| (*conninfo).clone()));
    let params: Vec<&str> = params.iter().map(String::as_str).collect();
    new.run(&call, &params);
}

/// The part of `mtm.join_node` on each member: the new node is a peer from now on. Its log begins
/// in generation `num`; 0 if this node could read it from the beginning.
#[pg_extern]
fn admit_node(node_id: i32, num: i64) {
    super::require_preload();
    super::require_superuser("add a node to a multimaster cluster");
    let node = members::number(node_id);
    let num = GenNum(num.cast_unsigned());
    check_io(config::change(|config| {
        let joining = &config.changes.joining;
        let joining = joining.iter().find(|joining| joining.node == node);
        let Some(joining) = joining else {
            if config.set().contains(node) {
                return;
            }
            refuse(format!("this node does not expect node {node}"), "", "Add it anew.");
        };
        if !config.nodes.iter().any(|(id, _)| *id == node) {
            config.nodes.push((node, joining.conninfo.clone()));
            config.nodes.sort_unstable();
            if num > GenNum(0) {
                config.changes.strangers.push((node, num));
            }
        }
    }));
    proc::wake(crate::pg::shmem::header().monitor.load(core::sync::atomic::Ordering::Acquire));
}
