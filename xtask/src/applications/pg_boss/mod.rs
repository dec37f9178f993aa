//! pg-boss, a queue of jobs that polls with `SKIP LOCKED`. Each instance adds jobs and does them.

use super::balancer::Balancer;
use super::installed::Packages;
use super::outage::Outage;
use super::processes::Frail;
use super::stage::{INSTANCES, Stage};
use super::trial::{Application, CATCHING_UP};
use anyhow::Result;

pub(super) const APPLICATION: Application = Application {
    name: "pg-boss",
    packages: Packages::Npm("pg-boss@12.45.0\npg@8.23.1"),
    start,
    finish,
};

/// One after the other: those that make a queue at the same moment end in a deadlock, with one server too.
fn start(stage: &mut Stage<'_>) -> Result<()> {
    let balancer = Balancer::start(stage)?;
    stage.write("instance.mjs", include_str!("instance.mjs"))?;
    for instance in INSTANCES {
        let mut node = balancer.node(stage, instance);
        node.arg("instance.mjs");
        // Nobody catches the error of the statement that marks a job as done.
        stage.processes.start_frail(
            &format!("instance{instance}"),
            Frail { instance, lingers: 0 },
            node,
        )?;
        stage.wait_ready(instance)?;
    }
    Ok(())
}

fn finish(stage: &mut Stage<'_>, _: &Outage) -> Result<String> {
    let jobs = "SELECT count(*) FROM pgboss.job WHERE name = 'work'";
    stage.until_none("open jobs", CATCHING_UP, &format!("{jobs} AND state <> 'completed'"))?;
    Ok(format!("{} jobs completed", stage.ask(jobs)?))
}
