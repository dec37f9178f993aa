//! `cargo xtask test applications`: applications that were written for one server, with an instance on each node.
//!
//! Each gets a new cluster and a light load. Node 1 is killed meanwhile and started again. Instances and loads
//! write down what was asked for, done and refused ([`journal`]), and that is judged. With `--plain` the same
//! three instances use one ordinary server: what goes wrong there is not the cluster's fault.

mod airflow;
mod balancer;
mod directus;
mod graphile_worker;
mod installed;
mod journal;
mod logged;
mod outage;
mod pg_boss;
mod processes;
mod stage;
mod synapse;
mod trial;

use crate::cluster::{Cluster, Kind, Order};
use crate::host::default_directory;
use crate::pgsuite::end;
use crate::suite::{Plan, Tally};
use anyhow::{Context, Result};
use stage::Stage;
use std::time::Duration;
use trial::Application;

const ALL: [&Application; 5] = [
    &pg_boss::APPLICATION,
    &graphile_worker::APPLICATION,
    &synapse::APPLICATION,
    &airflow::APPLICATION,
    &directus::APPLICATION,
];

/// Runs the applications that the plan names, or all, one after the other for so many minutes each.
///
/// # Errors
/// When they cannot be run at all.
pub fn run(plan: &Plan, minutes: u16) -> Result<Tally> {
    let chosen = choose(&plan.filter)?;
    installed::check_node()?;
    crate::packages::ensure_for_applications()?;
    let home = plan.dir.clone().map_or_else(|| default_directory("applications"), Ok)?;
    let length = Duration::from_secs(u64::from(minutes) * 60);
    let mut tally = Tally::default();
    for application in chosen {
        let name = application.name;
        println!("{name}");
        let packages = installed::ensure(name, application.packages)?;
        let dir = std::path::absolute(home.join(name))?;
        Cluster::clear(&dir)?;
        let (kind, nodes) = if plan.plain { (Kind::Plain, 1) } else { (Kind::Multimaster, 3) };
        let set = [logged::setting()].into_iter().chain(plan.set.clone()).collect();
        let order = Order { kind, nodes, dir, port: plan.port, set, profile: plan.profile };
        let cluster = Cluster::create(&order)?;
        let verdicts = Stage::new(&cluster, packages)
            .and_then(|mut stage| trial::run(application, &mut stage, length))
            .unwrap_or_else(|error| vec![("runs", Err(error))]);
        let is_well = verdicts.iter().all(|(_, verdict)| verdict.is_ok());
        for (what, verdict) in verdicts {
            note(&mut tally, &format!("check applications::{name}::{what}"), verdict);
        }
        end(cluster, plan.keep || !is_well)?;
    }
    Ok(tally)
}

fn choose(names: &[String]) -> Result<Vec<&'static Application>> {
    if names.is_empty() {
        return Ok(ALL.to_vec());
    }
    let known = ALL.map(|application| application.name).join(", ");
    let find = |name: &String| {
        let found = ALL.into_iter().find(|application| application.name == name);
        found.with_context(|| format!("no application {name}; there are {known}"))
    };
    names.iter().map(find).collect()
}

fn note(tally: &mut Tally, check: &str, verdict: Result<String>) {
    match verdict {
        Ok(fact) => {
            let fact = if fact.is_empty() { fact } else { format!(" ({fact})") };
            println!("{check} ... ok{fact}");
            tally.passed += 1;
        }
        Err(error) => {
            println!("{check} ... FAILED\n    {error:#}");
            tally.fail(format!("{check}\n    {error:#}"));
        }
    }
}
