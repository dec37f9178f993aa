//! `mtm.promote_standby`: a hot standby of a lost node takes its place, with the data that it has.
//!
//! It becomes a new node, as a base backup does that `mtm.join_node` gets: what it has promised, only
//! the lost one knew. What it lacks it gets from the others, who have kept that for it (`mtm_node::standby`).

use super::join_node::{self, await_recovery, check_new};
use super::members::{self, Member, check_io, refuse};
use crate::config::{self, Config};
use crate::pg::spi::Spi;
use crate::pg::{bgworker, proc, shmem, wal};
use crate::{addresses, cluster, durable, machine, report};
use core::panic::AssertUnwindSafe;
use core::sync::atomic::Ordering;
use mtm_core::{Lsn, MAX_NODES, NodeId};
use mtm_node::restart::Prepared;
use pgrx::prelude::*;
use pgrx::spi::{SpiClient, SpiHeapTupleData};

/// What a standby asks its node.
pub const ASK: &str =
    "SELECT offer, transactions, configuration FROM mtm.keep_standby($1::int8, $2::int8)";

/// What this node offers to its standby, which has the offer with the number `has`; nothing if
/// another standby is kept.
#[pg_extern]
#[allow(clippy::type_complexity, reason = "pgrx wants the columns spelled out")]
fn keep_standby(
    standby: i64,
    has: i64,
) -> TableIterator<
    'static,
    (name!(offer, Vec<u8>), name!(transactions, Vec<u8>), name!(configuration, String)),
> {
    super::require_preload();
    super::require_superuser("keep a standby of a node ready");
    let header = shmem::header();
    let Some(me) = header.me() else { refuse("this node belongs to no cluster", "", "") };
    let transactions = durable::of_origin(me, header.cluster_id.load(Ordering::Relaxed));
    let configuration = check_io(config::text());
    let offer = shmem::keeping(|keeping| {
        let mut finished = [Lsn(0); MAX_NODES as usize];
        for peer in header.peers_set().iter() {
            finished[peer.index()] = Lsn(shmem::peer(peer).finished_lsn.load(Ordering::Acquire));
        }
        let (standby, has) = (standby.cast_unsigned(), has.cast_unsigned());
        keeping.ask(standby, has, finished, wal::flushed(), proc::now())
    });
    TableIterator::new(offer.map(|offer| (offer.to_bytes(), transactions, configuration)))
}

/// Up to where this standby, or copy, does not need the logs of the other nodes.
#[pg_extern]
fn standby_places() -> TableIterator<'static, (name!(node_id, i32), name!(lsn, i64))> {
    super::require_preload();
    super::require_superuser("look at a standby of a node");
    let nodes = check_io(config::copied()).map(|origin| origin.set()).unwrap_or_default();
    let rows: Vec<_> = durable::offer().map_or_else(Vec::new, |offer| {
        nodes
            .iter()
            .map(|node| (i32::from(node.get()), offer.place(node).0.cast_signed()))
            .collect()
    });
    TableIterator::new(rows)
}

/// On a promoted standby: finds out in its own log what it has of transactions, for its new number.
#[pg_extern]
fn take_over_own(node_id: i32) {
    super::require_preload();
    super::require_superuser("make a node of a multimaster cluster");
    let Some(origin) = check_io(config::copied()) else {
        refuse("this server is no copy of a node", "", "")
    };
    let Some(end) = super::join_steps::log_end() else {
        refuse("this server was not promoted", "", "")
    };
    let (me, cluster) = (origin.me, origin.cluster_id);
    let read = |client: &SpiClient<'_>| {
        let sql = "SELECT gid, transaction::pg_catalog.text FROM pg_catalog.pg_prepared_xacts \
             WHERE database = pg_catalog.current_database()";
        let rows = client.select(sql, None, &[]).expect("a plain query");
        let text = |row: &SpiHeapTupleData<'_>, i| row.get::<String>(i).ok().flatten();
        rows.map(|row| (text(&row, 1), text(&row, 2))).collect::<Vec<_>>()
    };
    let prepared = Spi::connect(read);
    let prepared = Prepared {
        gids: prepared.iter().filter_map(|(gid, _)| gid.as_deref()?.parse().ok()).collect(),
        local: prepared.iter().filter_map(|(_, local)| local.as_deref()?.parse().ok()).collect(),
    };
    let known = durable::inherited(&durable::of_origin(me, cluster), me, cluster, end, &prepared);
    let mut known = known.unwrap_or_else(|why| {
        refuse("it cannot be found out what this server has of transactions", &why, TAKE_BACKUP)
    });
    known.node = members::number(node_id);
    durable::take_over(&known.to_bytes(), known.node, cluster);
}

const TAKE_BACKUP: &str = "Replace the node by a base backup of another one: \"mtmctl join --replace\" on its new server.";

/// Lets a hot standby take the place of a node that is lost. Returns its new number.
#[pg_extern]
fn promote_standby(node_id: i32, conninfo: &str) -> i32 {
    let me = members::require_member("mtm.promote_standby");
    let lost = members::number(node_id);
    super::add_node::check_conninfo(conninfo);
    refuse_working(me, lost);
    let begun = members::config();
    if !begun.set().contains(lost)
        && let Some(node) = made_before(&begun, conninfo)
    {
        report::notice(format!("node {node} has this connection string already"));
        return i32::from(node.get());
    }
    let begun = begun.changes.joining.iter().find(|joining| joining.conninfo == conninfo);
    let node = match begun {
        Some(joining) => {
            let mut standby = connect(joining.node, conninfo);
            if standby.ask(COPIED, &[]).is_some() {
                check_origin(&mut standby, lost);
            }
            joining.node
        }
        None if !members::config().set().contains(lost) => refuse(
            format!("node {lost} is no node of this cluster"),
            "What its standby has not received is not kept any more.",
            "Use a base backup of another node: \"mtmctl join\" on the new server. See mtm.nodes() for the \
             nodes.",
        ),
        None => super::add_node::add_for(lost, conninfo, |all, node| {
            super::add_node::await_users(all);
            let mut standby = connect(node, conninfo);
            check_origin(&mut standby, lost);
            check_places(&mut standby, all, lost);
        }),
    };
    let mut new = connect(node, conninfo);
    super::synchronous_standby::do_without(&mut new);
    make_ready(me, &mut new, lost);
    if members::config().set().contains(lost) {
        super::drop_node::take_out(me, lost);
        let hint = "Run the same again when all members are online.";
        members::await_that("all members know", hint, || !members::config().set().contains(lost));
    }
    // It needs a share of its own, and the lost one could not be told.
    let floors = super::sequences::share_anew();
    // That share was a part of the others'. A base backup is taken after this, and knows how far they had come.
    if new.ask(COPIED, &[]).is_some() {
        // These may have the sequences locked.
        new.run("CALL mtm.give_up_prepared()", &[]);
        floors.advance(&mut new.conn).unwrap_or_else(|error| members::failed(node, &error));
    }
    let config = members::config();
    let mut all = members::connect_all(&config, config.set().without(node));
    join_node::make_node(&mut new, &mut all, &config, None);
    i32::from(node.get())
}

/// Promotes the standby, and finds out whatever keeps it from being a node while the lost one can still
/// come back: then that stays one of the cluster's.
fn make_ready(me: NodeId, new: &mut Member, lost: NodeId) {
    let (node, config) = (new.id, members::config());
    let is_there = config.set().contains(lost);
    let mut all = members::connect_all(&config, config.set().without(node).without(lost));
    let ready = bgworker::catching(AssertUnwindSafe(|| {
        promote(new);
        let facts = await_recovery(new);
        let copy = join_node::ask(new, &config);
        check_new(new, &facts, &mut all);
        if !copy.taken_over {
            refuse_prepared(new);
            new.run("SELECT mtm.take_over_own($1)", &[&node.to_string()]);
        }
        if is_there {
            refuse_working(me, lost);
        }
    }));
    let Err(caught) = ready else { return };
    let (mut detail, mut hint) = (caught.detail, "Run mtm.promote_standby() again.".to_owned());
    if is_there {
        super::add_node::take_back(&mut all, node);
        detail.push_str(&format!(" Node {lost} was not taken out."));
        hint = format!(
            "Start node {lost} again. If it is lost, replace it: \"mtmctl join --replace {lost}\"."
        );
    }
    let state = core::str::from_utf8(&caught.sqlstate).unwrap_or("XX000");
    report::error(bgworker::code(state), caught.message, detail.trim(), &hint)
}

/// The node that an earlier call has made of this server, whose answer was lost perhaps.
fn made_before(config: &Config, conninfo: &str) -> Option<NodeId> {
    let (node, _) = config.nodes.iter().find(|(_, known)| known == conninfo)?;
    connect(*node, conninfo).ask(COPIED, &[]).is_none().then_some(*node)
}

/// The node of which a server is a copy still.
const COPIED: &str = "SELECT c.node_id FROM mtm.copied_node() AS c(node_id)";

fn refuse_working(me: NodeId, lost: NodeId) {
    let online = machine::look(|node| node.membership().members_online()).unwrap_or_default();
    if lost == me || online.contains(lost) || cluster::is_linked(lost) {
        refuse(
            format!("node {lost} works"),
            "",
            "Stop it first. Its standby gets everything that it writes until then.",
        );
    }
}

fn connect(node: NodeId, conninfo: &str) -> Member {
    let conn = members::connect(conninfo).unwrap_or_else(|error| {
        refuse(format!("could not connect to the standby: {error}"), "", "")
    });
    Member { id: node, conninfo: conninfo.to_owned(), conn }
}

fn check_origin(standby: &mut Member, lost: NodeId) {
    let detail = match standby.ask(COPIED, &[]) {
        None => String::new(),
        Some(origin) if origin != lost.to_string() => format!("It is one of node {origin}."),
        Some(_) => match addresses::is_copy_of(&mut standby.conn, lost) {
            Ok(true) => return,
            Ok(false) => "It belongs to another cluster.".to_owned(),
            Err(error) => format!("{error}."),
        },
    };
    refuse(
        format!("the server with this connection string is no standby of node {lost}"),
        &detail,
        "",
    )
}

/// Whether the standby has all that the others have let go of.
fn check_places(standby: &mut Member, all: &mut [Member], lost: NodeId) {
    let rows = standby.run("SELECT node_id, lsn FROM mtm.standby_places()", &[]);
    let has = |node: NodeId| {
        let row = rows.iter().find(|row| row.first() == Some(&Some(node.to_string())))?;
        row.get(1)?.as_deref()?.parse::<u64>().ok()
    };
    let slot = format!("mtm_slot_{}", standby.id);
    const BEGINS: &str = "SELECT pg_catalog.pg_wal_lsn_diff(confirmed_flush_lsn, '0/0')::pg_catalog.int8 \
         FROM pg_catalog.pg_replication_slots WHERE slot_name = $1::pg_catalog.text";
    for member in all {
        let begins = member.ask(BEGINS, &[&slot]).and_then(|lsn| lsn.parse::<u64>().ok());
        let (Some(begins), Some(has)) = (begins, has(member.id)) else {
            refuse(
                format!("this standby of node {lost} was not kept ready"),
                "Its log says why, in lines that begin with \"multimaster\".",
                TAKE_BACKUP,
            )
        };
        if begins > has {
            refuse(
                format!("this standby of node {lost} is too far behind"),
                &format!(
                    "It has node {}'s transactions up to {}, and that node has kept those from {} on.",
                    member.id,
                    Lsn(has),
                    Lsn(begins)
                ),
                TAKE_BACKUP,
            );
        }
    }
}

fn promote(standby: &mut Member) {
    if standby.ask("SELECT pg_catalog.pg_is_in_recovery()", &[]).as_deref() == Some("t") {
        standby.run("SELECT pg_catalog.pg_promote()", &[]);
    }
}

/// What users have prepared the new node gets from nobody, if that was long ago.
fn refuse_prepared(new: &mut Member) {
    let open = "SELECT pg_catalog.string_agg(gid, ', ') FROM pg_catalog.pg_prepared_xacts \
         WHERE NOT pg_catalog.starts_with(gid, 'MTM-')";
    if let Some(names) = new.ask(open, &[]) {
        refuse(
            format!("prepared transactions were open when the node was lost: {names}"),
            "Its standby cannot take them over.",
            TAKE_BACKUP,
        );
    }
}

/// The node of which this server is a copy, or a standby; null if it is neither.
#[pg_extern]
fn copied_node() -> Option<i32> {
    super::require_preload();
    check_io(config::copied()).map(|origin| i32::from(origin.me.get()))
}
