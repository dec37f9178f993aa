//! From one node to another, by the connection strings that it knows. A copy of it knows them, too, and they may lead
//! to another cluster by now.

use crate::sql::Node;
use anyhow::{Context, Result, ensure};

/// The configuration of a node, in its data directory.
pub(crate) const CONFIG: &str = "multimaster.conf.state";

/// A server's number, and what tells it from its copies.
const ITSELF: &str =
    "id, extract(epoch FROM pg_postmaster_start_time()) FROM mtm.nodes() WHERE is_self";

/// The node with this number in the cluster of `any`, as the nodes connect to it.
///
/// # Errors
/// When `any` is a copy, or that node does not answer at its address.
pub(crate) fn reach(any: &Node, id: &str) -> Result<Node> {
    // In one session: a connection string may name several hosts.
    let query =
        format!("SELECT (SELECT conninfo FROM mtm.nodes() WHERE id = :'id'), conninfo, {ITSELF}");
    let [address, own_address, own_id, own_start] =
        row(any, &query, ("id", id)).context("could not ask for the cluster's nodes")?;
    ensure!(!address.is_empty(), "there is no node {id}");
    let real = identify(&any.clone().at(&own_address)).ok();
    ensure!(
        real.as_ref().is_none_or(|[.., start]| *start == own_start),
        "this server is a copy of node {own_id}: another one answers at its address; name a node of the cluster"
    );
    let wanted = any.clone().at(&address);
    let [cluster, found, _] =
        identify(&wanted).with_context(|| format!("could not ask node {id} at its address"))?;
    ensure!(
        found == id && real.is_none_or(|[ours, ..]| ours == cluster),
        "the server at its address is not node {id} of this cluster; see mtm.nodes()"
    );
    Ok(wanted)
}

/// Its cluster, and [`ITSELF`]. No function that all releases have names the cluster.
fn identify(node: &Node) -> Result<[String; 3]> {
    let line = "split_part(encode(pg_read_binary_file(:'file', 0, 50), 'escape'), E'\\n', 2)";
    row(node, &format!("SELECT {line}, {ITSELF}"), ("file", CONFIG))
}

fn row<const N: usize>(node: &Node, query: &str, value: (&str, &str)) -> Result<[String; N]> {
    node.ask(query, &[value])?
        .concat()
        .try_into()
        .ok()
        .context("the server is no node of a cluster")
}

/// The number and the address of the node that has this [`CONFIG`].
pub(crate) fn of_config(text: &str) -> Option<(&str, &str)> {
    let value = |name: &str| text.lines().find_map(|line| line.strip_prefix(name));
    let id = value("me ")?;
    Some((id, value(&format!("node {id} "))?))
}
