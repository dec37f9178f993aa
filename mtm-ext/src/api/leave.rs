//! `mtm.leave`: this node becomes an ordinary server, and the others go on without it.
//!
//! It is dropped as with `mtm.drop_node`, then it gives up what was the cluster's. If it was online, it has everything
//! that was acknowledged before the call, which waits as a reader of all tables. Whatever fails on the way, the same call
//! goes on from there.

use super::members::{self, Member, refuse};
use super::{outsiders, sequences};
use crate::config::Config;
use crate::health::{self, Cause};
use crate::pg::conn::{Conn, ConnError};
use crate::pg::{shmem, xact};
use crate::{cluster, durable, identity, report};
use mtm_core::{NodeId, NodeSet};
use mtm_generations::NodeStatus;
use pgrx::prelude::*;

const LEFT: &str = "this node was dropped from its cluster at its own wish; run mtm.leave() again to \
                    make it an ordinary server";

/// Takes this node out of its cluster.
#[pg_extern]
fn leave() {
    super::require_preload();
    super::require_superuser("take a node out of a multimaster cluster");
    if xact::full_xid().is_some() {
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_ACTIVE_SQL_TRANSACTION,
            "mtm.leave() cannot run in a transaction that has written"
        );
    }
    let Some(me) = shmem::header().me() else {
        refuse("this server belongs to no cluster", "", "")
    };
    let config = members::config();
    // All that follows is done at that address.
    outsiders::require_own_address(me);
    if cluster::lasting_status() != NodeStatus::Online {
        report::warning(
            "this server may lack transactions that the cluster has committed",
            "It is not online.",
            "",
        );
    }
    if health::standing(Cause::Dropped).is_none() {
        have_dropped(&config, me);
        durable::stay_out("dropped", LEFT);
        health::set(Cause::Dropped, LEFT);
    }
    let own = members::connect_all(&config, NodeSet::only(me)).pop();
    let Some(mut own) = own else { refuse("this node is not in its own configuration", "", "") };
    go_on_behind(&config, me);
    members::await_that("this node notices that it was dropped", "Run mtm.leave() again.", || {
        cluster::status() != NodeStatus::Online
    });
    drop_slots(&mut own);
    own.run("SELECT mtm.unconfigure_node()", &[]);
    own.run("CALL mtm.give_up_prepared()", &[]);
    report::notice(
        "this server is on its own now: what clients write here is in no cluster".to_owned(),
    );
}

/// Has another node drop this one.
fn have_dropped(config: &Config, me: NodeId) {
    let others = config.set().without(me);
    if others.is_empty() {
        return;
    }
    let mut why = "no other node can be reached".to_owned();
    let mut detail = String::new();
    for (node, conninfo) in config.nodes.iter().filter(|(node, _)| others.contains(*node)) {
        // In a session that goes on when the others cease to hear this node.
        let asked = members::connect(conninfo).and_then(|mut conn| {
            crate::addresses::verify(&mut conn, *node)?;
            conn.query(&identity::holder_statement(), &[])?;
            let query = drop_query(&mut conn)?;
            conn.query(query, &[&me.to_string()])
        });
        match asked {
            Ok(_) => return,
            // An earlier call has come so far, or somebody else has dropped this node.
            Err(error) if is_gone(&error, me) => return,
            Err(error) => {
                if let ConnError::Server { detail: said, .. } = &error {
                    why = "the other nodes cannot go on without this one".to_owned();
                    detail.push_str(&format!("node {node}: {error} {said}\n"));
                } else {
                    detail.push_str(&format!("node {node}: {error}\n"));
                }
            }
        }
    }
    refuse(
        why,
        detail.trim(),
        "Try again when they are online. To end a whole cluster, stop the other nodes and run \
         mtm.unconfigure_node() here, with application_name = mtm_admin.",
    )
}

/// This node goes whether another one can ever take its place or not, which other releases do not ask.
fn drop_query(conn: &mut Conn) -> Result<&'static str, ConnError> {
    let asks = "SELECT pg_catalog.to_regprocedure('mtm.drop_node(integer, boolean)')";
    let knows = conn.query(asks, &[])?.iter().flatten().any(Option::is_some);
    Ok(if knows { "SELECT mtm.drop_node($1, true)" } else { "SELECT mtm.drop_node($1)" })
}

fn is_gone(error: &ConnError, me: NodeId) -> bool {
    let gone = members::unknown(me);
    identity::says_dropped(error)
        || matches!(error, ConnError::Server { message, .. } if *message == gone)
}

/// The rows here have values of all nodes.
fn go_on_behind(config: &Config, me: NodeId) {
    let reached = config.nodes.iter().filter(|(node, conninfo)| {
        *node == me || members::connect_to_node(*node, conninfo).is_ok()
    });
    let reached = reached.map(|(node, _)| *node).collect::<NodeSet>();
    let failed = sequences::catch_up(me, reached).err();
    let missing = config.set().difference(reached);
    if failed.is_some() || !missing.is_empty() {
        let detail = failed.map(|(node, error)| format!("node {node}: {error}"));
        report::warning(
            "sequences may give values that other nodes have used",
            &detail.unwrap_or_else(|| format!("Not reached: {missing}")),
            "Set them behind the rows of their tables with setval().",
        );
    }
}

/// Who still streams from here is sent away.
fn drop_slots(own: &mut Member) {
    const DROP: &str = "SELECT pg_catalog.pg_drop_replication_slot(slot_name) \
         FROM pg_catalog.pg_replication_slots WHERE slot_name ~ '^mtm_(slot|copy)_[0-9]+$'";
    const ATTEMPTS: u32 = 20;
    for attempt in 1..=ATTEMPTS {
        own.run(super::unconfigure::END_READERS, &[]);
        match own.conn.query(DROP, &[]) {
            Ok(_) => return,
            // A node that has not heard of it yet has connected again in between.
            Err(ConnError::Server { sqlstate, .. })
                if sqlstate == "55006" && attempt < ATTEMPTS => {}
            Err(error) => members::failed(own.id, &error),
        }
    }
}
