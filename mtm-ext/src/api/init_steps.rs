//! The steps of `mtm.init_cluster` on each node.

use super::{require_preload, require_superuser};
use crate::health::{self, Cause};
use crate::pg::encoding::SqlText;
use crate::pg::spi::Spi;
use crate::pg::{proc, shmem};
use crate::report;
use crate::transaction::log_messages;
use crate::{config, ddl, sequences};
use core::sync::atomic::Ordering;
use mtm_core::NodeId;
use mtm_core::sequence::Share;
use mtm_generations::Record;
use pgrx::prelude::*;
use std::io;

const TO: &str = "make a node part of a multimaster cluster";

/// Gives the node its share of every sequence and every table an identity of rows, and writes the
/// configuration without using it yet. Returns the tables that have no primary key.
#[pg_extern]
fn prepare_node(cluster_id: &str, node_id: i32, conninfos: Vec<String>) -> Vec<SqlText> {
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
pub(super) const FREE_LOG: &str = of_log_functions!("GRANT EXECUTE ON FUNCTION %s TO PUBLIC");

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

pub(super) fn run_plain(sql: &str) {
    Spi::run(sql).unwrap_or_else(|error| pgrx::error!("{sql}: {error}"));
}

pub(super) fn wake_monitor() {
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
