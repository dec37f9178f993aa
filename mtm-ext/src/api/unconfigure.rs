//! `mtm.unconfigure_node`: a server gives up what made it a node.

use super::init_steps::{FREE_LOG, run_plain, wake_monitor};
use super::members::{await_that, check_io};
use super::{require_preload, require_superuser};
use crate::health::{self, Cause};
use crate::locks::proxies;
use crate::pg::spi::Spi;
use crate::pg::{proc, shmem, xact};
use crate::transaction::prepared;
use crate::{cluster, config, machine, report, rows, sequences};
use core::sync::atomic::Ordering;
use mtm_core::{Gid, NodeSet};
use mtm_generations::NodeStatus;
use mtm_paxos::commit::ParticipantState;
use pgrx::prelude::*;

/// How long to wait until a node has read its log, in microseconds.
const START_US: u64 = 10_000_000;

/// Drops the slots that nobody reads from; how many transactions of the cluster are prepared.
const GIVE_UP: &str = "SELECT (SELECT pg_catalog.count(pg_catalog.pg_drop_replication_slot(slot_name)) * 0 \
     FROM pg_catalog.pg_replication_slots \
     WHERE slot_name ~ '^mtm_(slot|copy)_[0-9]+$' AND NOT active) + pg_catalog.count(*) \
     FROM pg_catalog.pg_prepared_xacts WHERE database = pg_catalog.current_database() \
     AND pg_catalog.starts_with(gid, 'MTM-')";

/// Prepared transactions with locks that keep sequences, or the tables in `$1`, from being changed, or any from being read.
/// GRANT locks nothing but the row of the catalog: `$2` has the transactions of its [`WRITERS`].
const HOLDERS: &str = "SELECT pg_catalog.array_agg(DISTINCT p.gid) \
     FROM pg_catalog.pg_prepared_xacts p \
     WHERE p.database = pg_catalog.current_database() AND p.transaction IN ( \
       SELECT x.transactionid FROM pg_catalog.pg_locks x \
       JOIN pg_catalog.pg_locks l ON l.pid IS NULL AND l.virtualtransaction = x.virtualtransaction \
       JOIN pg_catalog.pg_class c ON c.oid = l.relation \
       WHERE x.pid IS NULL AND (c.relkind = 'S' OR l.mode = 'AccessExclusiveLock' \
         OR c.oid = ANY ($1) AND l.mode NOT IN ('AccessShareLock', 'RowShareLock')) \
       UNION ALL SELECT pg_catalog.unnest($2)::text::xid)";

/// Those who have written the rows of these relations in the catalog, and may not have ended.
const WRITERS: &str = "SELECT pg_catalog.array_agg(DISTINCT xmax::text::oid) FROM pg_catalog.pg_class \
     WHERE (relkind = 'S' OR oid = ANY ($1)) AND xmax <> '0'";

/// Ends those that work on the cluster's transactions, and counts them. Idle ones would wait for more.
const END_WORKERS: &str = "SELECT pg_catalog.count(pg_catalog.pg_terminate_backend(pid)) \
     FROM pg_catalog.pg_stat_activity \
     WHERE backend_type ~ '^mtm-' AND backend_type <> 'mtm-monitor'";

/// The same with those who read the nodes' slots. A peer that has vanished closes no connection.
pub(super) const END_READERS: &str = "SELECT pg_catalog.count(pg_catalog.pg_terminate_backend(active_pid, 5000)) \
     FROM pg_catalog.pg_replication_slots WHERE slot_name ~ '^mtm_(slot|copy)_[0-9]+$' AND active";

/// What this node has voted for and not heard the outcome of. Clients may have been told that it is committed, and none
/// that it is rolled back: that needs this node's word, or a generation without it. So a node that goes on by itself
/// commits it. Not a copy, which is of an earlier moment, nor one that was dropped: its cluster goes on.
fn perhaps_acknowledged() -> Vec<String> {
    if check_io(config::copied()).is_some() || health::standing(Cause::Dropped).is_some() {
        return Vec::new();
    }
    // One that has just started is still reading its log; one that cannot will never know.
    let (header, until) = (shmem::header(), proc::now().plus_us(START_US));
    while header.me().is_some()
        && header.started.load(Ordering::Acquire) == 0
        && proc::now() < until
    {
        proc::wait(None, Some(20_000));
        proc::check_interrupts();
    }
    if header.me().is_some() && header.started.load(Ordering::Acquire) == 0 {
        refuse_unknown();
    }
    shmem::node(|state| {
        let held: Vec<_> = state.node().map(|node| node.held().collect()).unwrap_or_default();
        let is_in_doubt = |gid: &Gid| {
            matches!(
                state.participant(gid),
                Some(ParticipantState::Prepared | ParticipantState::Committing(_))
            ) && state.users().get(gid).is_none()
        };
        held.into_iter()
            .map(|(gid, _)| gid)
            .filter(is_in_doubt)
            .map(|gid| gid.to_string())
            .collect()
    })
}

/// An ERROR if something of the cluster is prepared, of which this node knows nothing; a warning otherwise.
fn refuse_unknown() {
    const ALL: &str = "SELECT pg_catalog.string_agg(gid, ', ') FROM pg_catalog.pg_prepared_xacts \
         WHERE database = pg_catalog.current_database() AND pg_catalog.starts_with(gid, 'MTM-')";
    let all = Spi::get_one::<String>(ALL);
    if let Some(gids) = all.unwrap_or_else(|error| pgrx::error!("{error}")) {
        report::error(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "transactions of the cluster are prepared, and this node has not read its log yet",
            &format!("Clients may have been told of {gids}."),
            "Try again, or run COMMIT PREPARED for each with application_name = mtm_admin.",
        );
    }
    // What it has promised without PREPARE is in that log only.
    report::warning(
        "this node has not read its log, and may lack the last transactions before its start",
        "Clients of other nodes may have been told of them.",
        "",
    );
}

fn holders() -> Vec<String> {
    let tables = rows::given_identities();
    let all = Spi::get_one_with_args::<Vec<pg_sys::Oid>>(WRITERS, &[tables.clone().into()])
        .and_then(|writers| {
            let writers =
                writers.into_iter().flatten().filter_map(|one| xact::running_top(one.to_u32()));
            let writers: Vec<_> = writers.map(pg_sys::Oid::from).collect();
            Spi::get_one_with_args::<Vec<String>>(HOLDERS, &[tables.into(), writers.into()])
        });
    all.unwrap_or_else(|error| pgrx::error!("{error}")).unwrap_or_default()
}

/// An ERROR for these [`holders`], which would be waited for without end.
fn refuse_holders(gids: &[String]) {
    if !gids.is_empty() {
        report::error(
            PgSqlErrorCode::ERRCODE_OBJECT_IN_USE,
            "prepared transactions keep sequences or tables locked",
            &gids.join(", "),
            "Run COMMIT PREPARED or ROLLBACK PREPARED with application_name = mtm_admin. In a copy, \
             CALL mtm.give_up_prepared() rolls back all.",
        );
    }
}

fn commit(gids: &[String]) {
    for gid in gids.iter().filter(|gid| prepared::finish_now(gid, true)) {
        report::notice(format!("committed transaction {gid}, whose client may have been told so"));
    }
}

fn remove_after_commit() {
    if let Err(error) = config::remove() {
        let message = format!("this server is still a copy of a node: {error}");
        report::warning(message, "", "Run mtm.unconfigure_node() again.");
    }
}

fn forget_state() {
    crate::durable::remove();
    health::reset();
}

/// Afterwards nobody takes locks for other nodes any more.
fn end_workers() {
    proxies::all().iter().for_each(|one| proc::terminate_pid(one.pid));
    end_all("the workers of this node end", END_WORKERS);
}

/// Repeats a query that ends processes, until it finds none.
fn end_all(what: &str, query: &str) {
    await_that(what, "Run mtm.unconfigure_node() again.", || {
        run_plain("SELECT pg_catalog.pg_stat_clear_snapshot()");
        Spi::get_one::<i64>(query).unwrap_or_else(|error| pgrx::error!("{error}")) == Some(0)
    });
}

/// Takes this node out of a cluster that could not be completed, or that goes on without it.
#[pg_extern]
fn unconfigure_node() {
    require_preload();
    require_superuser("take a node out of a multimaster cluster");
    super::outsiders::refuse_other_database();
    // One that works alone loses nobody by leaving: the other of two nodes is lost, or there is none.
    let alone = machine::look(|node| {
        let membership = node.membership();
        membership.current().generation.members == NodeSet::only(membership.node())
    });
    if cluster::status() == NodeStatus::Online && alone != Some(true) {
        report::error(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "this node works in a complete cluster",
            "",
            "Use mtm.drop_node() on another node to take it out.",
        );
    }
    let in_doubt = perhaps_acknowledged();
    // A copy has no number: there, as for users' own and for what a crash has left of this node's, the caller decides.
    let me = shmem::header().me();
    let is_of_peer =
        |gid: &String| gid.parse::<Gid>().is_ok_and(|gid| me.is_some_and(|me| gid.origin != me));
    let mut staying = holders();
    staying.retain(|gid| !in_doubt.contains(gid) && !is_of_peer(gid));
    refuse_holders(&staying);
    let has_subscriptions =
        check_io(config::copied()).is_some() && super::subscriptions::disable_on_copy();
    // First: afterwards nobody knows which they are.
    commit(&in_doubt);
    match has_subscriptions {
        true => xact::when_durable(remove_after_commit),
        false => check_io(config::remove()),
    }
    forget_state();
    end_workers();
    // Both once more: a worker prepares what it has kept open, and may have found out that nobody knows this node.
    commit(&in_doubt);
    forget_state();
    // Their outcome will never be heard here.
    for gid in holders().into_iter().filter(is_of_peer) {
        prepared::finish_now(&gid, false);
    }
    sequences::restore_all();
    rows::restore_identities();
    run_plain(FREE_LOG);
    end_all("nobody reads the log of this node", END_READERS);
    let left = Spi::get_one::<i64>(GIVE_UP);
    let left = left.unwrap_or_else(|error| pgrx::error!("{error}"));
    if left.is_some_and(|left| left > 0) {
        report::warning(
            "transactions of the cluster are still prepared here",
            "They hold locks, and keep VACUUM from its work.",
            "Run CALL mtm.give_up_prepared().",
        );
    }
    wake_monitor();
}
