//! The steps of `mtm.join_node` on the new node, which is a copy of another one until the last.

use super::members::{self, check_io, refuse};
use crate::pg::spi::Spi;
use crate::pg::{pipe, shmem, sqlrun, wal, xact};
use crate::sequences;
use crate::transaction::prepared;
use crate::{config, durable};
use core::sync::atomic::Ordering;
use mtm_core::sequence::Share;
use mtm_core::{Lsn, NodeId};
use mtm_generations::Record;
use pgrx::prelude::*;

const TO: &str = "make a node of a multimaster cluster";

fn origin() -> config::Config {
    super::require_preload();
    super::require_superuser(TO);
    check_io(config::copied())
        .unwrap_or_else(|| refuse("this server is no copy of a node", "", "Use a base backup."))
}

/// Of which node this server is a copy, where that node's log ended then, and what it knew of
/// transactions; nothing if this is no copy. `taken_over` says that this was told to the new node
/// `node_id` before, and is its own now.
#[pg_extern]
#[allow(clippy::type_complexity, reason = "pgrx wants the columns spelled out")]
fn copied_from(
    node_id: i32,
) -> TableIterator<
    'static,
    (
        name!(cluster_id, String),
        name!(origin, i32),
        name!(log_end, Option<i64>),
        name!(taken_over, bool),
        name!(transactions, Vec<u8>),
    ),
> {
    super::require_preload();
    super::require_superuser(TO);
    let node = members::number(node_id);
    let row = check_io(config::copied()).map(|origin| {
        let (cluster, me) = (origin.cluster_id, origin.me);
        let taken_over = durable::is_taken_over(node, cluster);
        let transactions = if taken_over { Vec::new() } else { durable::of_origin(me, cluster) };
        let end = log_end().map(|lsn| lsn.0 as i64);
        (cluster.to_string(), i32::from(me.get()), end, taken_over, transactions)
    });
    TableIterator::new(row)
}

/// Where the log of the copied node ended: there this server's own timeline began. `None` if it has
/// none of its own.
pub(super) fn log_end() -> Option<Lsn> {
    let timeline = wal::timeline();
    let file = format!("pg_wal/{timeline:08X}.history");
    let text = std::fs::read_to_string(sqlrun::data_directory().join(file)).ok()?;
    let last = text.lines().rfind(|line| !line.trim().is_empty())?;
    let (high, low) = last.split_whitespace().nth(1)?.split_once('/')?;
    let part = |digits| u64::from_str_radix(digits, 16).ok();
    Some(Lsn(part(high)? << 32 | part(low)?))
}

/// Keeps what the copied node has found out about this copy, under its new number.
#[pg_extern]
fn take_over_transactions(node_id: i32, transactions: &[u8]) {
    let cluster = origin().cluster_id;
    durable::take_over(transactions, members::number(node_id), cluster);
}

/// Gives up what was prepared in a cluster. In a copy that is everything: the new node gets it from
/// its donors. A server that has left keeps what its users have prepared.
#[pg_extern]
fn give_up_prepared() {
    super::require_preload();
    super::require_superuser(TO);
    let is_copy = check_io(config::copied()).is_some();
    if !is_copy && shmem::header().me().is_some() {
        refuse("this server is a node of a cluster", "", "Use mtm.leave().");
    }
    pipe::outside_transaction(|| {
        for gid in prepared(is_copy) {
            prepared::finish(gid, false);
        }
    });
}

fn prepared(by_users: bool) -> Vec<String> {
    sqlrun::in_transaction(|| {
        Spi::connect(|client| {
            let sql = "SELECT gid FROM pg_catalog.pg_prepared_xacts \
                       WHERE database = pg_catalog.current_database() \
                       AND ($1 OR pg_catalog.starts_with(gid, 'MTM-'))";
            let rows = client.select(sql, None, &[by_users.into()]).expect("a plain query");
            rows.filter_map(|row| row.get::<String>(1).ok()?).collect()
        })
    })
}

/// Gives the new node its share of every sequence, and writes its configuration without using it
/// yet: its number, and every node of the cluster.
#[pg_extern]
fn prepare_copy(node_id: i32, stride: i32, used: i64, ids: Vec<i32>, conninfos: Vec<String>) {
    let origin = origin();
    let me = members::number(node_id);
    let stride = u8::try_from(stride).unwrap_or(0);
    let Some(share) = Share::new(me, stride) else {
        refuse(format!("node {me} has no share of the sequences"), "", "")
    };
    sequences::adjust_all(Some(share));
    super::subscriptions::drop_here();
    super::subscriptions::disable_on_copy();
    let nodes: Vec<(NodeId, String)> =
        ids.into_iter().map(members::number).zip(conninfos).collect();
    // What the copied node could not read, this one cannot either.
    let config::Changes { strangers, told, holders, .. } = origin.changes;
    let used = u64::try_from(used).ok().and_then(mtm_core::NodeSet::from_bits).unwrap_or_default();
    let changes = config::Changes { stride, used, told, holders, joining: Vec::new(), strangers };
    let (cluster_id, database) = (origin.cluster_id, xact::my_database());
    check_io(config::Config { cluster_id, me, database, nodes, changes }.save_pending());
}

/// From here on this server is a node: `record` is what it knows of generations.
#[pg_extern]
fn activate_copy(record: &[u8]) {
    let origin = origin();
    let Some(pending) = check_io(config::pending()) else {
        refuse("this server was not prepared for a cluster", "", "Run mtm.join_node() again.")
    };
    let record = Record::from_bytes(record, pending.me, origin.cluster_id)
        .unwrap_or_else(|error| refuse(error.to_string(), "", ""));
    durable::begin_copy(&record);
    check_io(config::activate());
    crate::pg::proc::wake(shmem::header().monitor.load(Ordering::Acquire));
}
