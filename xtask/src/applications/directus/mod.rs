//! Directus, a web interface to tables. It repeats nothing: each error of the server is an answer 500.

use super::balancer::Balancer;
use super::installed::Packages;
use super::journal::Journal;
use super::outage::Outage;
use super::stage::{INSTANCES, ROLE, Stage};
use super::trial::Application;
use crate::server::{DATABASE, succeed};
use anyhow::{Result, ensure};

pub(super) const APPLICATION: Application = Application {
    name: "directus",
    // 12.4.1 needs a version of `@directus/app` that npm does not find.
    packages: Packages::Npm("directus@12.4.0"),
    start,
    finish,
};

/// The command `directus` looks for updates and then runs this.
const PROGRAM: &str = "node_modules/@directus/api/dist/cli/run.js";

fn start(stage: &mut Stage<'_>) -> Result<()> {
    // The sandbox for users' scripts is loaded always, used never, and would take minutes to compile.
    std::fs::write(stage.packages.join("node_modules/isolated-vm/isolated-vm.js"), "")?;
    stage.write(".env", include_str!("directus.env"))?;
    stage.write("package.json", "{}")?;
    for directory in ["uploads", "extensions"] {
        std::fs::create_dir(stage.dir.join(directory))?;
    }
    let (balancer, web) = (Balancer::start(stage)?, stage.ports::<3>()?);
    let directus = |stage: &Stage<'_>, instance: usize, verb: &str| {
        let mut node = balancer.node(stage, instance);
        node.args([PROGRAM, verb]).envs([("DB_USER", ROLE), ("DB_DATABASE", DATABASE)]);
        node.env("DB_PORT", balancer.port(instance).to_string());
        node.env("PORT", web[instance - 1].to_string());
        node
    };
    succeed(directus(stage, 1, "bootstrap"), "directus bootstrap")?;
    stage.ask(&format!(
        "SET ROLE {ROLE};
         CREATE TABLE article (id serial PRIMARY KEY, title text);
         INSERT INTO article VALUES (0, 'everybody changes this one')"
    ))?;
    for instance in INSTANCES {
        let command = directus(stage, instance, "start");
        stage.processes.start(&format!("instance{instance}"), command)?;
    }
    stage.start_web_load(include_str!("load.mjs"), web)
}

fn finish(stage: &mut Stage<'_>, _: &Outage) -> Result<String> {
    let asked = Journal::read(&stage.journal())?.count("asked");
    let articles: usize = stage.ask("SELECT count(*) FROM article WHERE id <> 0")?.parse()?;
    ensure!(articles >= asked, "{asked} articles were accepted, and {articles} are there");
    let changes = stage.ask(
        "SELECT count(*) FROM directus_activity WHERE collection = 'article' AND item = '0'",
    )?;
    Ok(format!("{articles} articles, {changes} changes of one row"))
}
