//! What every application goes through, and what is asked of it afterwards.

use super::installed::Packages;
use super::journal::Journal;
use super::logged;
use super::outage::{KILLED, Outage, now};
use super::stage::{INSTANCES, ROLE, Stage};
use crate::pgsuite::no_crash;
use crate::suite::arena::Arena;
use crate::suite::compare;
use crate::wait::step;
use anyhow::{Result, ensure};
use std::time::Duration;

/// For the answers to the load's last requests.
const LAST_REQUESTS: Duration = Duration::from_secs(5);
/// For work that is under way when the load ends.
pub(super) const CATCHING_UP: Duration = Duration::from_secs(180);
/// In a shorter run an instance may lose every race for work.
const LONG: Duration = Duration::from_secs(300);

/// What differs between applications.
pub(super) struct Application {
    pub(super) name: &'static str,
    pub(super) packages: Packages,
    /// Starts the instances and their load, and returns when they are at work.
    pub(super) start: fn(&mut Stage<'_>) -> Result<()>,
    /// Runs when the load has ended: asks the application's own tables, and says what it found.
    pub(super) finish: fn(&mut Stage<'_>, &Outage) -> Result<String>,
}

/// The name of a check, and what it found.
pub(super) type Verdict = (&'static str, Result<String>);

/// Two fifths of the time with all nodes, one fifth without the killed one, the rest with all again.
pub(super) fn run(
    application: &Application,
    stage: &mut Stage<'_>,
    length: Duration,
) -> Result<Vec<Verdict>> {
    let cluster = stage.cluster;
    step("three instances", || (application.start)(stage))?;
    step("load", || stage.processes.watch(length * 2 / 5))?;
    let spread = each_uses_its_node(stage);

    let (server, is_alone) = (cluster.node(KILLED)?, cluster.nodes.len() == 1);
    let killed = now();
    server.kill()?;
    if is_alone {
        server.start()?;
    }
    let mut outage = Outage::new(killed, now());
    stage.processes.expect(outage.window.clone(), is_alone);
    step(&format!("load after kill -9 of node {KILLED}"), || stage.processes.watch(length / 5))?;
    outage.back = now();
    server.start()?;
    cluster.wait_online()?;
    step("load with all nodes", || stage.processes.watch(length * 2 / 5))?;

    stage.end_load()?;
    stage.processes.watch(LAST_REQUESTS)?;
    let tables = step("the application's tables", || (application.finish)(stage, &outage));
    let nothing_lost = stage.until("all is done", CATCHING_UP, |stage| {
        Journal::read(&stage.journal())?.nothing_lost().map(Some)
    });
    // Before they are ended, which they may report as an error.
    let journal = Journal::read(&stage.journal())?;
    let nobody_dies = stage.processes.end();
    print!("{}{}", journal.table(&outage), logged::table(cluster, &outage)?);
    let plainly = |result: Result<()>| result.map(|()| String::new());
    Ok(vec![
        ("each_uses_its_node", plainly(spread)),
        ("no_process_dies", nobody_dies),
        ("work_goes_on", plainly(journal.work_goes_on(&outage, length >= LONG))),
        ("nothing_is_lost", nothing_lost),
        ("nothing_is_done_twice", journal.nothing_twice(&outage)),
        ("nothing_fails", journal.nothing_fails(&outage)),
        ("its_tables_agree", tables),
        ("no_server_crashes", plainly(no_crash(cluster))),
        ("nodes_are_equal", plainly(compare::everything(&Arena::new(cluster.clone())))),
    ])
}

/// A run in which all have drifted to one node would show nothing.
fn each_uses_its_node(stage: &Stage<'_>) -> Result<()> {
    for instance in INSTANCES {
        let node = stage.servers_of(instance)[0];
        let sessions = node.connect()?.one(&format!(
            "SELECT count(*) FROM pg_stat_activity
              WHERE usename = '{ROLE}' AND application_name = 'instance{instance}'"
        ))?;
        ensure!(sessions != "0", "instance {instance} has no session on node {}", node.id);
    }
    Ok(())
}
