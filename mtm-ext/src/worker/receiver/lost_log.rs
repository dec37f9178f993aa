//! A peer that has no longer the log that this node needs.

use crate::health::{self, Cause};
use crate::pg::conn::{Conn, ConnError};
use crate::pg::shmem;
use crate::{addresses, cluster, durable, machine};
use mtm_core::NodeId;
use mtm_generations::StatusInGeneration;

/// A node that is no member and whose slot is gone lacks what it can get nowhere: it must not take
/// part, not even when somebody makes the slot anew.
pub(super) fn note_lost_log(origin: NodeId, error: &ConnError) {
    let ConnError::Server { sqlstate, message, .. } = error else { return };
    // Undefined, or perhaps invalidated while this library was not loaded.
    if sqlstate != "42704" && sqlstate != "55000" {
        return;
    }
    let dead = machine::look(|node| {
        let membership = node.membership();
        membership.status_in_generation() == StatusInGeneration::Dead && !membership.is_fenced()
    });
    if dead != Some(true) || health::standing(Cause::LogLost).is_some() || !is_slot_lost(origin) {
        return;
    }
    let why = format!(
        "node {origin} no longer has the WAL that this node needs ({message}); {}",
        shmem::header().me().map_or_else(String::new, health::replacement)
    );
    durable::stay_out("log-lost", &why);
    health::set(Cause::LogLost, &why);
}

/// Whether `origin` says that this node's slot on it is gone, or of no use any more.
fn is_slot_lost(origin: NodeId) -> bool {
    let me = shmem::header().me().map_or(0, NodeId::get);
    let ask = || -> Result<bool, ConnError> {
        let extra = [("application_name", cluster::ADMIN), ("options", "-c statement_timeout=5s")];
        let mut conn = Conn::connect(&shmem::conninfo(origin), &extra, 5)?;
        conn.limit_waits(Some(10_000_000)); // the network may swallow what the server says
        addresses::verify(&mut conn, origin)?;
        let usable = "SELECT 1 FROM pg_catalog.pg_replication_slots \
            WHERE slot_name = $1::text AND plugin = 'multimaster' AND wal_status IS DISTINCT FROM 'lost'";
        Ok(conn.query(usable, &[&format!("mtm_slot_{me}")])?.is_empty())
    };
    ask().unwrap_or(false)
}
