//! The address of a node that is gone leads to another server by now. Neither side takes harm.

use super::arena::Arena;
use super::checks;
use super::cut::stop_at_rest;
use super::failing::{admin, all_are_online, said_since};
use super::standby::standby_of;
use crate::cluster::Kind;
use crate::server::Server;
use crate::wait::until;
use anyhow::{Result, ensure};
use std::time::Duration;

checks!("reused_addresses":
    no_slot_of_another_cluster_is_read,
    nobody_is_dropped_for_a_namesake,
    a_stranger_has_lost_no_log,
    a_standby_follows_no_stranger,
);

const PATIENCE: Duration = Duration::from_secs(30);

fn cluster(a: &Arena, name: &str, nodes: usize) -> Result<Arena> {
    Ok(Arena::new(a.cluster.beside(name, Kind::Multimaster, nodes, &[])?))
}

/// A cluster in which the address of node 1 leads to `stranger` when that node is gone.
fn misled(a: &Arena, name: &str, nodes: usize, stranger: &Server) -> Result<Arena> {
    let own = cluster(a, name, nodes)?;
    set_address(&own, own.cluster.node(1)?, stranger)?;
    Ok(own)
}

/// New connections to node 1 lead to the first of these that runs.
fn set_address(own: &Arena, first: &Server, second: &Server) -> Result<()> {
    let both = format!("host=127.0.0.1,127.0.0.1 port={},{}", first.port, second.port);
    own.run(1, &format!("SELECT mtm.set_conninfo(1, '{} {both}')", first.conninfo())).map(drop)
}

/// Waits until its log has these words so often.
fn says(server: &Server, words: &str, times: usize) -> Result<()> {
    until(words, PATIENCE, || Ok((said_since(server, 0, words)? >= times).then_some(())))
}

/// The stream gets there before the messages do, and finds the slot of a namesake free.
fn no_slot_of_another_cluster_is_read(a: &Arena) -> Result<()> {
    let other = cluster(a, "read", 2)?;
    let own = misled(a, "reading", 2, other.cluster.node(1)?)?;
    let sender = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'mtm-dmq-sender'";
    stop_at_rest(&own, 2, [admin(&own, 2)?.one(sender)?.parse()?])?;
    other.cluster.node(2)?.discard()?;
    own.cluster.node(1)?.discard()?;
    says(own.cluster.node(2)?, "broke: node 2 belongs to another cluster", 1)?;
    own.cluster.destroy()?;
    other.cluster.destroy()
}

/// As after "When most nodes are lost" in docs/operations.md, when one of the lost ones starts again.
fn nobody_is_dropped_for_a_namesake(a: &Arena) -> Result<()> {
    let other = cluster(a, "kept", 3)?;
    let own = misled(a, "lost", 2, other.cluster.node(1)?)?;
    own.cluster.node(1)?.discard()?;
    for call in ["leave", "alter_sequences"] {
        let refused = admin(&own, 2)?.refused(&format!("SELECT mtm.{call}()"))?;
        let said = refused.message + &refused.detail;
        ensure!(said.contains("is not node 1 of this cluster"), "{call}: {said}");
    }
    other.expect("SELECT count(*) FROM mtm.nodes()", "3")?;
    other.on(1)?.patience(PATIENCE).run("SELECT mtm.drop_node(2)")?;
    // Who has heard that it was dropped does not ask again.
    let (one, refusal) = (other.cluster.node(1)?, "node 2 belongs to another cluster");
    says(one, refusal, said_since(one, 0, refusal)? + 3)?;
    let reason = admin(&own, 2)?.one("SELECT reason FROM mtm.status()")?;
    ensure!(!reason.contains("dropped"), "{reason}");
    own.cluster.destroy()?;
    other.cluster.destroy()
}

/// A node that catches up finds no slot there, and must not give up for that.
fn a_stranger_has_lost_no_log(a: &Arena) -> Result<()> {
    let (other, own) = (cluster(a, "slotless", 1)?, cluster(a, "behind", 3)?);
    let (stranger, three) = (other.cluster.node(1)?, own.cluster.node(3)?);
    admin(&other, 1)?.run("SELECT mtm.unconfigure_node()")?;
    stranger.stop()?;
    let before = own.ask(1, "SELECT now()")?;
    set_address(&own, stranger, own.cluster.node(1)?)?;
    let renewed = format!(
        "SELECT count(*) FROM pg_stat_activity WHERE backend_start > '{before}' AND state = 'active'
         AND query ~ '^(/[*] multimaster [*]/ )?(CALL mtm.dmq_receive|START_REPLICATION)'"
    );
    until("both peers have their new connections", PATIENCE, || {
        Ok((own.ask(1, &renewed)? == "4").then_some(()))
    })?;
    all_are_online(&own)?;
    three.freeze();
    let left_out = "nodes {1,2} go on";
    let times = said_since(three, 0, left_out)?;
    until("the others go on", PATIENCE, || {
        own.run(1, "CREATE TABLE IF NOT EXISTS ra_missed(id int PRIMARY KEY)").map(Some)
    })?;
    own.run(1, "SELECT pg_terminate_backend(active_pid, 20000) FROM pg_replication_slots WHERE slot_name = 'mtm_slot_3'")?;
    stranger.start()?;
    three.thaw();
    says(three, left_out, times + 1)?;
    let missing = "\"mtm_slot_3\" does not exist";
    says(stranger, missing, said_since(stranger, 0, missing)? + 2)?;
    stranger.discard()?;
    all_are_online(&own)?;
    own.cluster.destroy()?;
    other.cluster.destroy()
}

/// It would take the place of that one's own standby, and its configuration.
fn a_standby_follows_no_stranger(a: &Arena) -> Result<()> {
    let other = cluster(a, "unrelated", 1)?;
    let own = misled(a, "followed", 1, other.cluster.node(1)?)?;
    let standby = standby_of(&own.cluster, 1)?;
    own.cluster.node(1)?.discard()?;
    standby.start()?;
    let refused = says(&standby, "is not node 1 of this cluster", 1);
    standby.discard()?;
    refused?;
    own.cluster.destroy()?;
    other.cluster.destroy()
}
