//! The other nodes of an old side that is a cluster.

use super::sides::{Sides, impatient, is_node};
use crate::sql::Node;
use anyhow::{Context, Result, bail};

const OTHERS: &str = "SELECT id, conninfo FROM mtm.nodes() WHERE NOT is_self ORDER BY id";

/// Their numbers, and how to reach them; none of an ordinary server.
fn others(side: &Node) -> Result<Vec<(String, Node)>> {
    if !is_node(side)? {
        return Ok(Vec::new());
    }
    let node = |row: Vec<String>| match row.as_slice() {
        [_, conninfo] if conninfo.is_empty() => bail!("only a superuser can move a cluster"),
        [id, conninfo] => Ok((id.clone(), side.clone().at(&impatient(conninfo)))),
        _ => bail!("unexpected answer"),
    };
    side.ask(OTHERS, &[])?.into_iter().map(node).collect()
}

/// All of them. Each has writers to hold, and alone knows how far it has used the sequences.
///
/// # Errors
/// When one takes no client from here.
pub(super) fn all_others(side: &Node) -> Result<Vec<Node>> {
    let answers = |(id, node): (String, Node)| {
        node.ask("SELECT", &[]).with_context(|| {
            format!(
                "node {id} must be online, and reached from here as mtm.nodes() says; drop it if it is lost"
            )
        })?;
        Ok(node)
    };
    others(side)?.into_iter().map(answers).collect()
}

/// A slot is one node's. Who named another node would take it for lost, and leave it there for ever.
///
/// # Errors
/// When another node that answers has the slot of a move.
pub(super) fn no_other_keeps(sides: &Sides) -> Result<()> {
    let keeps = "SELECT FROM pg_replication_slots WHERE database = current_database() \
         AND slot_name LIKE 'mtm\\_move\\_%'";
    for (id, node) in others(&sides.old)? {
        if node.one(&format!("SELECT EXISTS ({keeps})"), &[]).is_ok_and(|keeps| keeps == "t") {
            bail!("this move has begun with node {id} of the cluster; name that one again");
        }
    }
    Ok(())
}
