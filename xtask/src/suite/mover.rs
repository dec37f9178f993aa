//! `mtmctl move` between two sides, as checks run it.

use super::arena::{Arena, flat};
use super::shop::SCHEMA;
use crate::artefacts::stage_mtmctl;
use crate::cluster::{Cluster, Kind};
use crate::host::{as_server, bindir};
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(300);

/// What a side has that is left of a move: subscriptions, publications, slots.
const LEFT: &str = "SELECT (SELECT count(*) FROM pg_subscription), (SELECT count(*) FROM pg_publication), \
     (SELECT count(*) FROM pg_replication_slots WHERE slot_name LIKE 'mtm\\_move%')";

/// New servers beside those of the checks: a cluster of three, or an ordinary one.
pub(super) fn empty(a: &Arena, name: &str, kind: Kind) -> Result<Cluster> {
    let set = [("wal_level", "logical"), ("wal_retrieve_retry_interval", "200ms")];
    a.cluster.beside(name, kind, if kind == Kind::Plain { 1 } else { 3 }, &set)
}

/// The same with the application's database.
pub(super) fn shop(a: &Arena, name: &str, kind: Kind) -> Result<Cluster> {
    let side = empty(a, name, kind)?;
    side.session(1)?.run(SCHEMA).context("the old side's schema")?;
    Ok(side)
}

/// That all nodes refuse writers, and answer readers.
pub(super) fn is_closed(side: &Cluster) -> Result<()> {
    for node in &side.nodes {
        let session = node.connect()?;
        for role in ["origin", "replica"] {
            session.run(&format!("SET session_replication_role = {role}"))?;
            let refused = session.refused("DELETE FROM shop.receipt")?;
            ensure!(refused.state == "57P03", "node {}, as {role}: {refused}", node.id);
        }
        session.run("SELECT FROM shop.receipt LIMIT 1")?;
    }
    Ok(())
}

/// That no node keeps or takes changes any more.
pub(super) fn nothing_left(side: &Cluster) -> Result<()> {
    for node in &side.nodes {
        let left = flat(&node.connect()?.run(LEFT)?);
        ensure!(
            left == "0,0,0",
            "subscriptions, publications and slots on node {}: {left}",
            node.id
        );
    }
    Ok(())
}

/// The command's arguments.
#[derive(Debug, Clone)]
pub(super) struct Mover {
    pub(super) tool: PathBuf,
    pub(super) from: String,
    pub(super) to: String,
    pub(super) programs: PathBuf,
}

impl Mover {
    /// From the first node of one side to that of the other.
    pub(super) fn new(a: &Arena, old: &Cluster, new: &Cluster) -> Result<Self> {
        let tool = stage_mtmctl(a.profile, &a.cluster.dir.join("tree"))?;
        let (from, to) = (old.node(1)?.conninfo(), new.node(1)?.conninfo());
        Ok(Self { tool, from, to, programs: bindir() })
    }

    fn command(&self, more: &[&str]) -> Result<Command> {
        let mut command = as_server(&self.tool)?;
        command.args(["move", "--from", &self.from, "--to", &self.to]);
        command.arg("--programs").arg(&self.programs).args(more);
        Ok(command)
    }

    /// Lets it begin.
    pub(super) fn start(&self, more: &[&str]) -> Result<Child> {
        let mut command = self.command(more)?;
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().context("cannot run mtmctl")
    }

    /// Whether it succeeds, and what it says. On a busy machine it may give way to the writers, and ask to be run again.
    fn says(&self, more: &[&str]) -> Result<(bool, String)> {
        until("mtmctl move does not give way", PATIENCE, || {
            let (done, said) = outcome(self.start(more)?)?;
            let gave_way = !done && GIVES_WAY.iter().any(|words| said.contains(words));
            if gave_way {
                super::note(format!("once more: {}", said.lines().last().unwrap_or_default()));
            }
            ensure!(!gave_way, "{said}");
            Ok(Some((done, said)))
        })
    }

    pub(super) fn succeeds(&self, more: &[&str], words: &str) -> Result<()> {
        let (done, said) = self.says(more)?;
        ensure!(done && said.contains(words), "move {more:?}, wanted {words:?}:\n{said}");
        Ok(())
    }

    pub(super) fn is_refused(&self, more: &[&str], words: &str) -> Result<()> {
        let (done, said) = self.says(more)?;
        ensure!(!done && said.contains(words), "move {more:?}, wanted {words:?}:\n{said}");
        Ok(())
    }
}

/// What it says when a moment was too long.
const GIVES_WAY: [&str; 5] = [
    "too far behind",
    "could not be held",
    "idle-in-transaction timeout",
    "lock timeout",
    "too busy for a schema change",
];

/// Waits for its end: whether it succeeds, and what it says.
pub(super) fn outcome(command: Child) -> Result<(bool, String)> {
    let output = command.wait_with_output()?;
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    Ok((output.status.success(), said.into_owned()))
}
