//! A network between nodes that swallows everything, made of processes that stand still: those at
//! which what a node sends arrives. What is on its way arrives late, or never.

use super::arena::Arena;
use crate::process::{self, State};
use crate::server::DATABASE;
use crate::wait::until;
use anyhow::{Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::time::Duration;

/// How long nodes may take to be connected to each other.
const CONNECTED_WITHIN: Duration = Duration::from_secs(30);

/// A node that does not answer for so long may wait for a process that stands still.
const ANSWERS_WITHIN: Duration = Duration::from_millis(500);

/// Ways between nodes that are cut while this lives, unless they are healed.
#[derive(Debug)]
pub(super) struct Cut {
    processes: Vec<Pid>,
}

impl Cut {
    /// Cuts the ways between a node and each of the others, in both directions.
    ///
    /// # Errors
    /// When a node does not say who serves its peers.
    pub(super) fn between(a: &Arena, node: usize, others: &[usize]) -> Result<Self> {
        // Who has lost a connection connects again; all are looked up at one time.
        let ends = until("the nodes serve each other", CONNECTED_WITHIN, || {
            let mut ends = Vec::new();
            for other in others {
                ends.push((node, serving(a, node, *other)?));
                ends.push((*other, serving(a, *other, node)?));
            }
            Ok(Some(ends))
        })?;
        let cut = Self { processes: ends.iter().flat_map(|(_, pids)| pids).copied().collect() };
        for (node, pids) in &ends {
            stop_at_rest(a, *node, pids.iter().map(|pid| pid.as_raw()))?;
        }
        Ok(cut)
    }

    /// Holds up what reads a node's log for its peers; they still hear of it otherwise.
    ///
    /// # Errors
    /// When the node does not say who reads.
    pub(super) fn readers(a: &Arena, node: usize) -> Result<Self> {
        let session = a.cluster.node(node)?.connect_as(DATABASE, "mtm_admin")?;
        let rows = session.run(
            "SELECT active_pid FROM pg_replication_slots WHERE slot_name ~ '^mtm_slot_' AND active",
        )?;
        let pids = rows.into_iter().flatten().flatten().map(|pid| Ok(Pid::from_raw(pid.parse()?)));
        let cut = Self { processes: pids.collect::<Result<_>>()? };
        stop_at_rest(a, node, cut.processes.iter().map(|pid| pid.as_raw()))?;
        Ok(cut)
    }

    /// What was on its way arrives now.
    ///
    /// # Errors
    /// When a process is gone.
    pub(super) fn heal(self) -> Result<()> {
        // Whatever the first error is, `drop` lets all others go on.
        self.processes.iter().try_for_each(|process| Ok(kill(*process, Signal::SIGCONT)?))
    }

    /// What was on its way is lost, and the nodes have to connect anew.
    ///
    /// # Errors
    /// When a process is gone.
    pub(super) fn reset(self) -> Result<()> {
        for process in &self.processes {
            kill(*process, Signal::SIGTERM)?;
        }
        self.heal()
    }
}

impl Drop for Cut {
    fn drop(&mut self) {
        for process in &self.processes {
            let _ = kill(*process, Signal::SIGCONT);
        }
    }
}

/// Stops processes of a node, each in a moment in which it waits. Otherwise it may have a lock in shared memory, and
/// the whole node would stand still with it.
pub(super) fn stop_at_rest(
    a: &Arena,
    node: usize,
    pids: impl IntoIterator<Item = i32>,
) -> Result<()> {
    let session = a.cluster.node(node)?.connect_as(DATABASE, "mtm_admin")?.patience(ANSWERS_WITHIN);
    for pid in pids.into_iter().map(Pid::from_raw) {
        let works = format!(
            "SELECT count(*) FROM pg_stat_activity WHERE pid = {pid}
             AND coalesce(wait_event_type IN ('LWLock', 'IO'), true)"
        );
        until("a process is stopped while it waits", CONNECTED_WITHIN, || {
            // One that has ended takes nothing either.
            let _ = kill(pid, Signal::SIGSTOP);
            let stands = || Ok((process::state(pid.as_raw()) != Some(State::Alive)).then_some(()));
            let rests = until("it stands still", CONNECTED_WITHIN, stands)
                .and_then(|()| Ok(session.one(&works)? == "0"));
            if !matches!(rests, Ok(true)) {
                kill(pid, Signal::SIGCONT)?;
            }
            Ok(rests?.then_some(()))
        })?;
    }
    Ok(())
}

/// Processes of a node that take what a peer sends, or send it what it asks for.
fn serving(a: &Arena, node: usize, peer: usize) -> Result<Vec<Pid>> {
    let session = a.cluster.node(node)?.connect_as(DATABASE, "mtm_admin")?;
    let rows = session.run(&format!(
        "SELECT pid FROM pg_stat_activity WHERE query LIKE '/* multimaster */ CALL mtm.%({peer},%'
            OR query LIKE 'START_REPLICATION SLOT \"mtm\\_slot\\_{peer}\"%'"
    ))?;
    let pids = rows.into_iter().flatten().flatten().map(|pid| Ok(Pid::from_raw(pid.parse()?)));
    let pids = pids.collect::<Result<Vec<_>>>()?;
    ensure!(pids.len() >= 2, "node {node} serves node {peer} with {} processes", pids.len());
    Ok(pids)
}
