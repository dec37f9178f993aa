//! What happens to a cluster in its life, while clients write.

use super::load::Load;
use super::node::Node;
use super::{at_once, has_not_recovered, image, is_one_cluster, newer, says, stop};
use crate::session::Session;
use anyhow::{Result, ensure};

pub(super) fn loss_and_update(nodes: &[Node]) -> Result<()> {
    let nodes = &nodes[..3];
    // One after the other: who cannot be sure says what it waits for.
    nodes[2].start(&image())?;
    says(&nodes[2], "Waiting for node1 to make the cluster")?;
    // SIGTERM ends one that waits, too.
    stop(&nodes[2])?;
    nodes[2].start(&image())?;
    nodes[0].start(&image())?;
    says(&nodes[0], "before this node makes the cluster; node2 does not answer")?;
    nodes[1].start(&image())?;
    is_one_cluster(nodes)?;
    let load = Load::begin(nodes);
    load.goes_on()?;

    // The one that makes clusters must not make another one.
    nodes[0].remove()?;
    load.goes_on()?;
    // It is killed when its old place is free, and again when it has a copy.
    for step in ["making room for a new node ...", "starting the server ..."] {
        nodes[0].start(&image())?;
        says(&nodes[0], step)?;
        nodes[0].strike()?;
    }
    nodes[0].start(&image())?;
    is_one_cluster(nodes)?;
    load.goes_on()?;

    for node in nodes {
        stops_politely(node)?;
        load.goes_on()?;
        node.start(&newer())?;
        is_one_cluster(nodes)?;
        has_not_recovered(node)?;
        load.goes_on()?;
    }
    load.end(nodes)?;

    // All at once; the first one to come back has lost its volume.
    at_once(nodes, stop)?;
    nodes[0].remove()?;
    nodes[0].start(&newer())?;
    says(&nodes[0], "before this node makes the cluster; node2 does not answer")?;
    at_once(&nodes[1..], |node| node.start(&newer()))?;
    is_one_cluster(nodes)?;
    nodes[1..].iter().try_for_each(has_not_recovered)?;
    let differ = nodes[0].ask("SELECT count(*) FROM mtm.compare()")?;
    ensure!(differ == "0", "nodes differ in {differ} places");
    Ok(())
}

/// A transaction that is under way at SIGTERM commits, and new clients are sent elsewhere.
fn stops_politely(node: &Node) -> Result<()> {
    let client = Session::open(&node.way())?;
    client.run(&format!("BEGIN; INSERT INTO written VALUES (-{0}, {0})", node.id))?;
    std::thread::scope(|scope| {
        let stops = scope.spawn(|| stop(node));
        says(node, "waiting for clients to leave")?;
        crate::wait::until("new clients are refused", super::STOPPED_WITHIN, || {
            Ok(node.ask("SELECT 1").err())
        })?;
        client.run("COMMIT")?;
        drop(client);
        stops.join().expect("it does not panic")
    })
}

pub(super) fn more_and_fewer(nodes: &[Node]) -> Result<()> {
    let (three, two) = nodes.split_at(3);
    at_once(three, |node| node.start(&image()))?;
    is_one_cluster(three)?;
    let load = Load::begin(three);
    at_once(two, |node| node.start(&image()))?;
    is_one_cluster(nodes)?;
    load.goes_on()?;
    // What any role reads in PL/Perl.
    two[0]
        .ask("COPY (SELECT WHERE false) TO PROGRAM 'test -z \"$POSTGRES_PASSWORD\"'; SELECT 1")?;

    // Until somebody drops them, they may come back with what they have.
    at_once(two, stop)?;
    load.goes_on()?;
    at_once(two, |node| node.start(&image()))?;
    is_one_cluster(nodes)?;
    two.iter().try_for_each(has_not_recovered)?;

    at_once(two, stop)?;
    load.goes_on()?;
    let count = three[0].ask("SELECT count(*) FROM mtm.nodes()")?;
    ensure!(count == "5", "nobody was dropped, and there are {count} nodes");
    for node in two {
        // As docs/containers.md has it.
        three[0].ask(&format!(
            "SELECT mtm.drop_node(id) FROM mtm.nodes() WHERE conninfo LIKE 'host=node{} %'",
            node.id
        ))?;
    }
    is_one_cluster(three)?;
    load.goes_on()?;

    // Kubernetes keeps the volumes of pods that it has taken away.
    two[0].start(&image())?;
    says(&two[0], "this node was dropped from the cluster")?;
    ensure!(two[0].ask("SELECT 1").is_err(), "a node that was dropped takes clients");

    // The name of a node that was dropped is free.
    two[0].remove()?;
    two[0].start(&image())?;
    is_one_cluster(&nodes[..4])?;
    load.end(&nodes[..4])
}
