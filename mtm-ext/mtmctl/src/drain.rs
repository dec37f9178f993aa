//! `mtmctl drain` and `mtmctl resume`: clients leave a node before it is stopped, and come back.

use crate::node::Place;
use crate::progress::Step;
use crate::{addresses, sql};
use anyhow::{Context, Result, ensure};
use std::time::{Duration, Instant};

const LOOK: Duration = Duration::from_millis(200);

/// A node of the cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct Node {
    /// Its number
    node: u8,
    #[command(flatten)]
    place: Place,
}

/// Options of `mtmctl drain`.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    node: Node,
    /// Seconds that load balancers have to notice before new clients are refused
    #[arg(long, value_name = "S", default_value_t = 5)]
    notice: u64,
    /// Seconds that clients have to leave
    #[arg(long, value_name = "S", default_value_t = 60)]
    timeout: u64,
}

impl Node {
    fn reach(&self) -> Result<sql::Node> {
        let any = self.place.server()?.found().context("could not ask a node")?;
        ensure!(
            !any.is_old(),
            "the extension's functions are too old for that; when all nodes run the new release, run \
             ALTER EXTENSION multimaster UPDATE"
        );
        addresses::reach(&any, &self.node.to_string())
    }
}

/// Leads clients away from a node, and waits until they are gone.
pub(crate) fn run(options: &Options) -> Result<()> {
    let node = options.node.reach()?;
    let drain = |refuse: &str| -> Result<u64> {
        let left = node.one("SELECT mtm.drain(:'refuse')", &[("refuse", refuse)])?;
        left.parse().context("unexpected answer")
    };
    let step = Step::begin("telling load balancers");
    // After an earlier run it may refuse clients already, and shall go on with that.
    let is_drained = "SELECT status = 'online' AND NOT mtm.accepts_clients() FROM mtm.status()";
    if node.one(is_drained, &[])? != "t" {
        drain("false")?;
    }
    std::thread::sleep(Duration::from_secs(options.notice));
    step.end();
    let step = Step::begin("waiting for clients to leave");
    let until = Instant::now() + Duration::from_secs(options.timeout);
    loop {
        let left = drain("true")?;
        if left == 0 {
            step.end();
            return Ok(());
        }
        ensure!(
            Instant::now() < until,
            "{left} client(s) are still connected to node {}; new ones are refused; end theirs, or take \
             the node back with \"mtmctl resume {}\"",
            options.node.node,
            options.node.node
        );
        std::thread::sleep(LOOK);
    }
}

/// Lets clients come again.
pub(crate) fn resume(options: &Node) -> Result<()> {
    options.reach()?.ask("SELECT mtm.resume()", &[]).map(drop)
}
