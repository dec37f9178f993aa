//! `cargo xtask test pgsuite`: `PostgreSQL`'s own regression tests on node 1 of three.
//!
//! What they print is compared with what they print on a plain server of the same version, so
//! nothing but the cluster can be the cause of a difference. Afterwards all nodes are compared.

mod differences;
mod own;
mod regress;
mod same;
pub(crate) mod servers;
pub(crate) mod sources;
mod standstill;

use crate::artefacts::Profile;
use crate::cluster::Cluster;
use crate::host::default_directory;
use crate::stop_flag::StopFlag;
use crate::suite::Tally;
use crate::table::Table;
use crate::wait::step;
use anyhow::{Context, Result, bail, ensure};
use differences::{Differences, Kind};
use regress::Selection;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// So many changed lines are allowed; `CONTRIBUTING.md` explains them.
const ALLOWED: usize = 46;
/// And so many in tests with rows that nodes refuse on purpose.
const OF_REFUSALS: [(&str, usize); 3] =
    [("attribute_version", 101), ("rowtypes_alter", 22), ("foreign_key", 11)];

/// Options of this layer alone.
#[derive(Debug, Clone, clap::Args)]
pub struct Arguments {
    /// pgsuite: a schedule instead of `PostgreSQL`'s own.
    #[arg(long, value_name = "FILE")]
    schedule: Option<PathBuf>,
    /// pgsuite, isolation: print the lines that differ.
    #[arg(long, short)]
    pub(crate) verbose: bool,
}

/// How to run the tests.
#[derive(Debug)]
pub struct Plan {
    /// Options of this layer alone.
    pub options: Arguments,
    /// Only these tests.
    pub tests: Vec<String>,
    /// Where the cluster goes; the usual place if nothing is said.
    pub dir: Option<PathBuf>,
    /// The first port of the servers; free ones if nothing is said.
    pub port: Option<u16>,
    /// Leave the cluster's data behind.
    pub keep: bool,
    /// How to compile the extension.
    pub profile: Profile,
    /// Settings for every server.
    pub set: Vec<(String, String)>,
}

/// Runs the tests on both, and compares.
///
/// # Errors
/// When they cannot be run at all.
pub fn run(plan: &Plan) -> Result<Tally> {
    crate::packages::ensure()?;
    let home = default_directory("pgsuite")?;
    std::fs::create_dir_all(&home).with_context(|| format!("cannot make {}", home.display()))?;
    let regress = sources::regress(&home)?;
    let schedule = plan.options.schedule.as_ref().map(std::path::absolute).transpose()?;
    let selection = Selection { schedule, tests: plan.tests.clone() };
    let expected = on_plain_server(&home, &regress, &selection, plan, Catalog::Ordinary)?;
    let own = on_plain_server(&home, &regress, &selection, plan, Catalog::AsOnNode)?;

    let dir = match &plan.dir {
        Some(dir) => std::path::absolute(dir)?,
        None => home.join("cluster"),
    };
    let cluster = servers::start(&dir, 3, plan.port, &plan.set, plan.profile)?;
    let out = dir.join("out");
    let (results, standstills) = watched(&cluster, "the tests on node 1 of three", || {
        regress::run(&cluster.nodes[0], &regress, &selection, &out)
    })?;
    let found = differences::compare(&expected, &own, &results)?;
    println!("{}", report(&found));
    if plan.options.verbose {
        print_lines(&found);
    }

    let mut tally = Tally::default();
    judge(&mut tally, "no_crash", no_crash(&cluster));
    judge(&mut tally, "no_standstill", none(&standstills));
    judge(&mut tally, "same_answers", few(&found));
    judge(&mut tally, "all_online", servers::wait_online(&cluster, Duration::from_secs(60)));
    judge(&mut tally, "nothing_prepared", same::nothing_prepared(&cluster));
    for part in same::PARTS {
        judge(&mut tally, &format!("equal_{}", part.0), same::compare(&cluster, *part));
    }
    end(cluster, plan.keep || tally.failed > 0)?;
    Ok(tally)
}

/// What sequences and replica identities of a plain server are like.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Catalog {
    Ordinary,
    AsOnNode,
}

/// What the same tests say on a plain server. The whole suite's answers are kept: they change
/// with the server's version and settings only.
fn on_plain_server(
    home: &Path,
    regress: &Path,
    selection: &Selection,
    plan: &Plan,
    catalog: Catalog,
) -> Result<PathBuf> {
    let version = crate::host::server_version()?;
    let (name, what) = match catalog {
        Catalog::Ordinary => ("plain", "the tests on a plain server"),
        Catalog::AsOnNode => {
            ("own", "the tests on a plain server with a node's sequences and identities")
        }
    };
    let kept = home.join(format!("{name}-{version}"));
    let reusable = selection.is_all() && plan.set.is_empty();
    if reusable && kept.join("complete").exists() {
        return Ok(kept.join("results"));
    }
    let out = if reusable { kept } else { home.join(format!("{name}-selection")) };
    let cluster = servers::start(&home.join("plain"), 1, plan.port, &plan.set, plan.profile)?;
    if catalog == Catalog::AsOnNode {
        own::adapt(&cluster.nodes[0])?;
    }
    let (results, _) =
        watched(&cluster, what, || regress::run(&cluster.nodes[0], regress, selection, &out))?;
    no_crash(&cluster).context("the plain server")?;
    cluster.destroy()?;
    std::fs::write(out.join("complete"), "")?;
    Ok(results)
}

/// Does `work` while somebody looks for standstills.
fn watched<T>(
    cluster: &Cluster,
    what: &str,
    work: impl FnOnce() -> Result<T>,
) -> Result<(T, Vec<String>)> {
    let done = StopFlag::default();
    std::thread::scope(|scope| {
        let watcher = scope.spawn(|| standstill::watch(cluster, &done));
        let result = done.set_after(|| step(what, work));
        let found = watcher.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        Ok((result?, found))
    })
}

pub(crate) fn end(mut cluster: Cluster, keep: bool) -> Result<()> {
    if keep {
        cluster.stop_all()?;
        println!("the cluster's data and logs are kept in {}", cluster.dir.display());
        return Ok(());
    }
    cluster.destroy()
}

fn judge(tally: &mut Tally, name: &str, result: Result<()>) {
    match result {
        Ok(()) => {
            println!("check pgsuite::{name} ... ok");
            tally.passed += 1;
        }
        Err(error) => {
            println!("check pgsuite::{name} ... FAILED\n    {error:#}");
            tally.fail(format!("check pgsuite::{name}\n    {error:#}"));
        }
    }
}

/// No process of any server ended in an unorderly way.
pub(crate) fn no_crash(cluster: &Cluster) -> Result<()> {
    let signs = ["was terminated by signal", "PANIC:", "TRAP:"];
    for node in &cluster.nodes {
        let log = std::fs::read(&node.log).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<&str> = log.lines().collect();
        let Some(at) = lines.iter().position(|line| signs.iter().any(|sign| line.contains(sign)))
        else {
            continue;
        };
        let count =
            lines.iter().filter(|line| signs.iter().any(|sign| line.contains(sign))).count();
        let around = lines[at..(at + 3).min(lines.len())].join("\n    ");
        bail!("node {} crashed; {count} lines in {}:\n    {around}", node.id, node.log.display());
    }
    Ok(())
}

fn none(standstills: &[String]) -> Result<()> {
    ensure!(standstills.is_empty(), "{} standstills\n{}", standstills.len(), standstills.concat());
    Ok(())
}

fn few(found: &BTreeMap<String, Differences>) -> Result<()> {
    let mut count = 0;
    for (test, what) in found {
        let lines = what.counted();
        match OF_REFUSALS.iter().find(|(name, _)| name == test) {
            // Older minor releases have no such rows in it.
            Some((_, expected)) => ensure!(
                [0, *expected].contains(&lines),
                "{lines} changed lines in {test}, not {expected}"
            ),
            None => count += lines,
        }
    }
    ensure!(count <= ALLOWED, "{count} changed lines, at most {ALLOWED} are allowed");
    // However few its lines are: these tests do not race.
    let mut lines = found.values().flat_map(|what| &what.0).flat_map(|hunk| &hunk.lines);
    let refused = lines.find(|line| line.starts_with("+ERROR:  could not serialize"));
    ensure!(refused.is_none(), "a statement was refused: {refused:?}");
    Ok(())
}

/// The tests with changed lines, most changes first.
fn report(found: &BTreeMap<String, Differences>) -> String {
    let kinds = [Kind::Message, Kind::Output, Kind::Own, Kind::Identity];
    let mut table = Table::new([
        "test",
        "messages",
        "other output",
        "own values and identities",
        "identity shown",
    ]);
    let mut changed: Vec<_> = found.iter().filter(|(_, what)| !what.0.is_empty()).collect();
    changed.sort_by_key(|(_, what)| std::cmp::Reverse(what.counted()));
    for (name, what) in &changed {
        let counts = kinds.map(|kind| what.count(kind).to_string());
        table.row(std::iter::once((*name).clone()).chain(counts));
    }
    let sums = kinds.map(|kind| found.values().map(|what| what.count(kind)).sum::<usize>());
    table.row(std::iter::once("all".to_owned()).chain(sums.map(|sum| sum.to_string())));
    format!(
        "Changed lines in {} of {} tests; those of the last two columns do not count:\n{}",
        changed.len(),
        found.len(),
        table.text("  ")
    )
}

fn print_lines(found: &BTreeMap<String, Differences>) {
    for (name, what) in found {
        for hunk in &what.0 {
            println!("=== {name} {} ({:?})", hunk.place, hunk.kind);
            hunk.lines.iter().for_each(|line| println!("{line}"));
        }
    }
}
