//! `mtmctl move` with a cluster as the old side. The long checks are in `moves` and `move_faults`.

use super::arena::Arena;
use super::balancing::{becomes, serve};
use super::mover::{Mover, empty, is_closed, nothing_left, shop};
use super::shop::under_load;
use super::{checks, compare};
use crate::cluster::Kind;
use anyhow::{Result, ensure};

checks!("moving_out": a_cluster_is_left_and_comes_back);

/// Clients write on all nodes. They are led to an ordinary server and back again, and no commit is lost.
fn a_cluster_is_left_and_comes_back(a: &Arena) -> Result<()> {
    if a.cluster.kind != Kind::Multimaster {
        return Ok(());
    }
    let old = shop(a, "out-old", Kind::Multimaster)?;
    let new = empty(a, "out-new", Kind::Plain)?;
    let mover = Mover::new(a, &old, &new)?;
    let port = old.free_ports(1)?;
    let _serves = serve(&mover.tool, old.node(3)?, port)?;
    under_load(&[&old, &new], &old, |clients| {
        mover.succeeds(&[], "follows")?;
        let astray = Mover { from: old.node(2)?.conninfo(), ..mover.clone() };
        astray.is_refused(&["--cancel"], "has begun with node 1")?;
        becomes(port, "/online", 200)?;
        let early = old.session(2)?;
        early.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM shop.client LIMIT 1")?;

        mover.succeeds(&["--switch", "--way-back"], "the old side follows")?;
        clients.write_on(1)?;
        is_closed(&old)?;
        becomes(port, "/online", 503)?;
        let refused = early.refused("INSERT INTO shop.client(name) VALUES ('late')")?;
        ensure!(refused.state == "57P03", "with a snapshot from before the switch: {refused}");
        drop(early);

        mover.succeeds(&["--back"], "the old side takes writes again")?;
        clients.write_on(0)?;
        becomes(port, "/online", 200)?;
        is_closed(&new)
    })?;
    nothing_left(&old)?;
    nothing_left(&new)?;
    compare::everything(&Arena::new(old.clone()))?;
    old.destroy()?;
    new.destroy()
}
