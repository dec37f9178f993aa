//! `mtm.set_conninfo`: a node is reached in another way from now on.
//!
//! The change needs no agreement: whoever has not heard of it only fails to connect. So each node that
//! can be reached notes it at once, and this one says who could not.

use super::members::connect;
use super::members::{self, Member, check_io, refuse};
use crate::requirements::SERVER;
use crate::{config, report};
use core::sync::atomic::Ordering;
use mtm_core::NodeId;
use pgrx::prelude::*;

/// Says how the others reach a node, here and on all nodes that can be told.
#[pg_extern]
fn set_conninfo(node_id: i32, conninfo: &str) {
    super::require_preload();
    super::require_superuser("change the nodes of a multimaster cluster");
    let node = members::number(node_id);
    let config = members::config();
    if !config.set().contains(node) {
        refuse(members::unknown(node), "", "See mtm.nodes().");
    }
    super::add_node::check_conninfo(conninfo);
    super::outsiders::refuse();
    let unreachable = |error| {
        refuse(
            format!("could not connect to node {node} with the new connection string"),
            &format!("{error}"),
            "Start the node and check pg_hba.conf there, then try again.",
        )
    };
    let conn = connect(conninfo).unwrap_or_else(unreachable);
    let mut itself = Member { id: node, conninfo: conninfo.to_owned(), conn };
    let server = itself.ask(&format!("SELECT {SERVER}"), &[]).unwrap_or_default();
    let (mut others, mut untold) = (Vec::new(), Vec::new());
    for (id, way) in config.nodes.iter().filter(|(id, _)| *id != node && *id != config.me) {
        match connect(way) {
            Ok(conn) => others.push(Member { id: *id, conninfo: way.clone(), conn }),
            Err(error) => untold.push((*id, error.to_string())),
        }
    }
    for other in &mut others {
        let check = "SELECT mtm.check_connection($1, $2)";
        if let Some(why) = other.ask(check, &[conninfo, &server]) {
            refuse(format!("node {} does not reach node {node} like this", other.id), &why, "");
        }
    }
    let (cluster, id) = (config.cluster_id.to_string(), node.to_string());
    let note = "SELECT mtm.note_conninfo($1, $2, $3, $4)";
    // It is asked first: the connection string may lead to another cluster's node.
    itself.run(note, &[&cluster, &id, conninfo, &id]);
    for other in &mut others {
        let number = other.id.to_string();
        if let Err(error) = other.conn.query(note, &[&cluster, &id, conninfo, &number]) {
            untold.push((other.id, error.to_string()));
        }
    }
    note_here(node, conninfo);
    for (other, why) in untold {
        report::warning(
            format!("node {other} does not know the new connection string"),
            &format!("{why}."),
            "When it runs, call mtm.set_conninfo() there as well.",
        );
    }
}

fn note_here(node: NodeId, conninfo: &str) {
    check_io(config::change(|config| {
        for (id, known) in &mut config.nodes {
            if *id == node {
                conninfo.clone_into(known);
            }
        }
    }));
}

/// The part of `mtm.set_conninfo` on each node, which must be the one that is meant.
#[pg_extern]
fn note_conninfo(cluster_id: &str, node_id: i32, conninfo: &str, here: i32) {
    super::require_preload();
    super::require_superuser("change the nodes of a multimaster cluster");
    let header = crate::pg::shmem::header();
    let same = cluster_id.parse() == Ok(header.cluster_id.load(Ordering::Relaxed));
    let me = header.me().filter(|_| same).map(|me| i32::from(me.get()));
    if me != Some(here) {
        let found = match me {
            Some(me) => format!("It is node {me}."),
            None => "It is no node of this cluster.".to_owned(),
        };
        refuse(format!("this server is not node {here}"), &found, "");
    }
    note_here(members::number(node_id), conninfo);
}
