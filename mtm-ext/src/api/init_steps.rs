//! The steps of `mtm.init_cluster` on each node.

use super::{require_preload, require_superuser};
use crate::health::{self, Cause};
use crate::pg::spi::Spi;
use crate::pg::{proc, shmem};
use crate::report;
use crate::transaction::{log_messages, prepared};
use crate::{cluster, config, ddl, machine, sequences};
use core::sync::atomic::Ordering;
use mtm_core::sequence::Share;
use mtm_core::{Gid, NodeId, NodeSet};
use mtm_generations::{NodeStatus, Record};
use mtm_paxos::commit::ParticipantState;
use pgrx::prelude::*;
use std::io;

const TO: &str = "make a node part of a multimaster cluster";
/// How long to wait until a node has read its log, in microseconds.
const START_US: u64 = 10_000_000;

/// Gives the node its share of every sequence and every table an identity of rows, and writes the
/// configuration without using it yet. Returns the tables that have no primary key.
#[pg_extern]
fn prepare_node(cluster_id: &str, node_id: i32, conninfos: Vec<String>) -> Vec<String> {
    require_preload();
    require_superuser(TO);
    let numbered = conninfos.into_iter().enumerate();
    let nodes: Vec<_> = numbered
        .filter_map(|(i, conninfo)| Some((NodeId::new(u8::try_from(i + 1).ok()?)?, conninfo)))
        .collect();
    let me = u8::try_from(node_id).ok().and_then(NodeId::new);
    let stride = u8::try_from(nodes.len()).unwrap_or(u8::MAX);
    let Some((me, share)) = me.and_then(|me| Some((me, Share::new(me, stride)?))) else {
        report::error(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            format!("node number {node_id} is out of range"),
            "",
            &format!("Numbers are 1 to {}, the number of nodes.", nodes.len()),
        );
    };
    let Ok(cluster_id) = cluster_id.parse() else {
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            format!("\"{cluster_id}\" is not the number of a cluster")
        );
    };
    refuse_member();
    sequences::adjust_all(Some(share));
    // As the extension has it; `unconfigure_node` gives it back.
    run_plain(PROTECT_LOG);
    let without_key = ddl::identify_all_rows();
    let database = crate::pg::xact::my_database();
    let config = config::Config { cluster_id, me, database, nodes, changes: Default::default() };
    check_io(config.save_pending());
    without_key
}

/// After [`PROTECT_LOG`] is committed.
#[pg_extern]
fn refuse_log_writers() {
    require_preload();
    let pids: Vec<String> = log_messages::writers().iter().map(i32::to_string).collect();
    if !pids.is_empty() {
        report::error(
            PgSqlErrorCode::ERRCODE_OBJECT_IN_USE,
            "sessions of ordinary roles have used pg_logical_emit_message()",
            &format!(
                "Other nodes would trust what they go on writing. Their processes are {}.",
                pids.join(", ")
            ),
            "End them with pg_terminate_backend().",
        );
    }
}

fn refuse_member() {
    if config::exists() {
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "the node belongs to a cluster already"
        );
    }
}

/// Lets the node take part in the cluster it was prepared for.
#[pg_extern]
fn activate_node() {
    require_preload();
    require_superuser(TO);
    refuse_member();
    let Some(config) = check_io(config::pending()) else {
        report::error(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "this node was not prepared for a cluster".to_owned(),
            "",
            "Run mtm.init_cluster() on one node.",
        );
    };
    let nodes = config.nodes.iter().map(|(node, _)| *node).collect();
    crate::durable::begin(&Record::initial(config.me, config.cluster_id, nodes));
    check_io(config::activate());
    wake_monitor();
}

/// A statement for each function that writes messages into the log; its arguments depend on the version.
macro_rules! of_log_functions {
    ($statement:literal) => {
        concat!(
            "DO $$ DECLARE f pg_catalog.regprocedure; BEGIN \
             FOR f IN SELECT oid FROM pg_catalog.pg_proc WHERE proname = 'pg_logical_emit_message' \
             AND pronamespace = 'pg_catalog'::pg_catalog.regnamespace LOOP \
             EXECUTE pg_catalog.format('",
            $statement,
            "', f); END LOOP; END $$"
        )
    };
}

/// Messages in the log tell nodes what is announced, decided and finished.
pub(super) const PROTECT_LOG: &str = of_log_functions!("REVOKE ALL ON FUNCTION %s FROM PUBLIC");
const FREE_LOG: &str = of_log_functions!("GRANT EXECUTE ON FUNCTION %s TO PUBLIC");

/// Drops the slots that nobody reads from; how many transactions of the cluster are prepared.
const GIVE_UP: &str = "SELECT (SELECT pg_catalog.count(pg_catalog.pg_drop_replication_slot(slot_name)) * 0 \
     FROM pg_catalog.pg_replication_slots \
     WHERE slot_name ~ '^mtm_(slot|copy)_[0-9]+$' AND NOT active) + pg_catalog.count(*) \
     FROM pg_catalog.pg_prepared_xacts WHERE database = pg_catalog.current_database() \
     AND pg_catalog.starts_with(gid, 'MTM-')";

/// Who keeps a lock on a sequence until somebody ends it. Those of a cluster that works end by themselves.
const HOLDERS: &str = "SELECT pg_catalog.string_agg(DISTINCT p.gid, ', ') \
     FROM pg_catalog.pg_prepared_xacts p \
     JOIN pg_catalog.pg_locks l ON l.virtualtransaction = '-1/' || p.transaction::text \
     JOIN mtm.sequence_definitions d ON d.sequence = l.relation \
     WHERE p.database = pg_catalog.current_database() AND p.gid <> ALL ($3) \
     AND ($1 OR NOT pg_catalog.starts_with(p.gid, 'MTM-') OR pg_catalog.starts_with(p.gid, $2))";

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

/// An ERROR if something of the cluster is prepared, of which this node knows nothing.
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
}

/// The definitions of sequences are about to change, which would wait for ever. Not for those that `end` before.
fn refuse_holders(end: &[String]) {
    let is_copy = check_io(config::copied()).is_some();
    // What a crash has left of this node's own commits only other nodes would end.
    let own = shmem::header().me().map(|me| format!("MTM-{me}-"));
    let args = [is_copy.into(), own.into(), end.to_vec().into()];
    let holders = Spi::get_one_with_args::<String>(HOLDERS, &args);
    if let Some(gids) = holders.unwrap_or_else(|error| pgrx::error!("{error}")) {
        report::error(
            PgSqlErrorCode::ERRCODE_OBJECT_IN_USE,
            "prepared transactions have taken values of sequences, and keep them locked".to_owned(),
            &gids,
            "Run COMMIT PREPARED or ROLLBACK PREPARED with application_name = mtm_admin. In a copy, \
             CALL mtm.give_up_prepared() rolls back all.",
        );
    }
}

fn run_plain(sql: &str) {
    Spi::run(sql).unwrap_or_else(|error| pgrx::error!("{sql}: {error}"));
}

/// Takes this node out of a cluster that could not be completed, or that goes on without it.
#[pg_extern]
fn unconfigure_node() {
    require_preload();
    require_superuser("take a node out of a multimaster cluster");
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
    refuse_holders(&in_doubt);
    // First: afterwards nobody knows which they are.
    for gid in in_doubt.iter().filter(|gid| prepared::commit_now(gid)) {
        report::notice(format!("committed transaction {gid}, whose client may have been told so"));
    }
    check_io(config::remove());
    crate::durable::remove();
    health::reset();
    sequences::restore_all();
    ddl::restore_identities();
    run_plain(FREE_LOG);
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

/// Lets a node come back whose data differed and were repaired.
#[pg_extern]
fn return_to_cluster() {
    require_preload();
    require_superuser("let a node come back to its cluster");
    let lacks = [Cause::LogLost, Cause::PutBack].map(health::standing);
    if lacks.iter().any(Option::is_some) {
        report::error(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "this node lacks transactions that it cannot take over from another node's WAL",
            "",
            "Replace it: mtm.drop_node() and mtm.add_node() on another node.",
        );
    }
    if let Some(standing) = health::standing(Cause::Dropped) {
        let why = standing.why.as_str().to_owned();
        super::members::refuse("this node was dropped from its cluster", &why, "");
    }
    crate::durable::return_to_cluster();
    health::clear(Cause::Differs);
}

fn wake_monitor() {
    proc::wake(shmem::header().monitor.load(Ordering::Acquire));
}

fn check_io<T>(result: io::Result<T>) -> T {
    match result {
        Ok(value) => value,
        Err(error) => {
            ereport!(
                ERROR,
                PgSqlErrorCode::ERRCODE_IO_ERROR,
                format!("could not write the cluster's configuration: {error}")
            );
        }
    }
}
