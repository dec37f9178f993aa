//! graphile-worker, a queue of jobs that is woken by `NOTIFY`. Each instance adds jobs and does them.

use super::balancer::Balancer;
use super::installed::Packages;
use super::outage::Outage;
use super::stage::{INSTANCES, Stage};
use super::trial::{Application, CATCHING_UP};
use anyhow::Result;

pub(super) const APPLICATION: Application = Application {
    name: "graphile-worker",
    packages: Packages::Npm("graphile-worker@0.18.1\npg@8.23.1"),
    start,
    finish,
};

/// All at once, on an empty database.
fn start(stage: &mut Stage<'_>) -> Result<()> {
    let balancer = Balancer::start(stage)?;
    stage.write("instance.mjs", include_str!("instance.mjs"))?;
    for instance in INSTANCES {
        let mut node = balancer.node(stage, instance);
        node.arg("instance.mjs");
        stage.processes.start(&format!("instance{instance}"), node)?;
    }
    INSTANCES.into_iter().try_for_each(|instance| stage.wait_ready(instance))
}

/// A job whose worker lost the connection stays locked for four hours, with one server too. Those of the kill,
/// and no others, are freed here.
fn finish(stage: &mut Stage<'_>, outage: &Outage) -> Result<String> {
    let free = |table: &str| {
        stage.ask(&format!(
            "WITH freed AS (UPDATE graphile_worker.{table} SET locked_at = NULL, locked_by = NULL
                             WHERE locked_at <@ {} RETURNING 1)
             SELECT count(*) FROM freed",
            outage.range()
        ))
    };
    let freed = free("_private_jobs")?;
    free("_private_job_queues")?;
    stage.until_none("jobs left", CATCHING_UP, "SELECT count(*) FROM graphile_worker.jobs")?;
    Ok(format!("no job left; {freed} that were taken at the kill had to be unlocked"))
}
