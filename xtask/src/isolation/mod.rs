//! `cargo xtask test isolation`: `PostgreSQL`'s isolation specs, with the sessions of each on three nodes.
//!
//! The same runner runs them on one plain server, and what the two say is compared. What differs is listed in
//! `exceptions.txt`. With `--random` it runs schedules that are drawn from `workloads.txt` instead.

mod exceptions;
mod race;
pub mod random;
mod runner;
mod spec;
mod waits;
mod workloads;

use crate::cluster::Cluster;
use crate::host::default_directory;
use crate::pgsuite::{Plan, end, no_crash, servers, sources};
use crate::suite::Tally;
use crate::table::Table;
use anyhow::{Context, Result, ensure};
use exceptions::{Exception, Outcome};
use runner::{Runner, STUCK};
use spec::Spec;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// Autovacuum takes locks and changes plans when it likes; nothing here has to survive a crash.
const SETTINGS: [(&str, &str); 2] = [("autovacuum", "off"), ("fsync", "off")];
/// After so many permutations that wait for ever the others of a spec are not run: each costs seconds.
const MOST_STUCK: usize = 3;

/// What each permutation has said, by its number.
type Said = BTreeMap<usize, Vec<String>>;
/// For each kind of outcome the specs that have it, and how many permutations.
type Counts = BTreeMap<String, (BTreeSet<String>, usize)>;

/// Runs the specs on both, at most so many permutations of each, and compares.
///
/// # Errors
/// When they cannot be run at all.
pub fn run(plan: &Plan, most: Option<NonZeroUsize>) -> Result<Tally> {
    let specs = specs(&sources::isolation(&home()?)?, &plan.tests)?;
    let listed = exceptions::all()?;
    on_both(plan, |both, tally| {
        let (out, mut counts) = (both[1].dir.with_extension("out"), Counts::new());
        std::fs::create_dir_all(&out).with_context(|| format!("cannot make {}", out.display()))?;
        for (name, spec) in &specs {
            let begun = Instant::now();
            let listed: Vec<_> = listed.iter().filter(|one| one.spec == name).collect();
            let numbers = spread(spec.permutations.len(), most);
            let verdict = compare(both, name, spec, &numbers, &out).and_then(|outcome| {
                count(&mut counts, name, &listed, &outcome);
                let verdict = exceptions::judge(&listed, &outcome);
                if plan.options.verbose && verdict.is_err() {
                    let files = ["plain", "nodes"].map(|side| out.join(format!("{name}.{side}")));
                    Command::new("diff").args(["-u", "-F^permutation"]).args(files).status()?;
                }
                let (same, differing) = (outcome.same.len(), outcome.differing.len());
                let seconds = begun.elapsed().as_secs_f64();
                verdict.map(|()| format!(" ({same} the same, {differing} listed, {seconds:.1} s)"))
            });
            note(tally, name, verdict);
        }
        println!("{}What each spec said on both is in {}", report(&counts), out.display());
        Ok(())
    })
}

/// Runs random schedules on both, and compares.
///
/// # Errors
/// When they cannot be run at all.
pub fn run_random(plan: &Plan, options: random::Options) -> Result<Tally> {
    let mut all = workloads::all()?;
    all.retain(|one| options.race || !one.only_races);
    let names: Vec<_> = all.iter().map(|one| one.name).collect();
    for name in &plan.tests {
        ensure!(names.contains(&name.as_str()), "no workload {name}, only {}", names.join(", "));
    }
    all.retain(|one| plan.tests.is_empty() || plan.tests.iter().any(|name| name == one.name));
    let compare = if options.race { race::compare } else { random::compare };
    on_both(plan, |both, tally| {
        all.iter().for_each(|one| note(tally, one.name, compare(both, one, options)));
        Ok(())
    })
}

fn home() -> Result<PathBuf> {
    crate::packages::ensure()?;
    let home = default_directory("isolation")?;
    std::fs::create_dir_all(&home).with_context(|| format!("cannot make {}", home.display()))?;
    Ok(home)
}

/// Has a plain server and three nodes for `body`, which have to outlive it.
fn on_both(
    plan: &Plan,
    body: impl FnOnce([&Cluster; 2], &mut Tally) -> Result<()>,
) -> Result<Tally> {
    let dir = std::path::absolute(plan.dir.clone().unwrap_or(home()?.join("cluster")))?;
    let ours = SETTINGS.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let set = [&ours[..], &plan.set].concat();
    let nodes = servers::start(&dir, 3, plan.port, &set, plan.profile)?;
    let port = Some(nodes.free_ports(1)?);
    let plain = servers::start(&dir.with_extension("plain"), 1, port, &set, plan.profile)?;

    let mut tally = Tally::default();
    body([&plain, &nodes], &mut tally)?;
    note(&mut tally, "no_crash", no_crash(&nodes).map(|()| String::new()));
    let online = servers::wait_online(&nodes, Duration::from_secs(60));
    note(&mut tally, "all_online", online.map(|()| String::new()));
    plain.destroy()?;
    end(nodes, plan.keep || tally.failed > 0)?;
    Ok(tally)
}

fn side_by_side<T: Send>(
    on_plain: impl FnOnce() -> Result<T> + Send,
    on_nodes: impl FnOnce() -> Result<T>,
) -> Result<[T; 2]> {
    std::thread::scope(|scope| {
        let expected = scope.spawn(on_plain);
        let found = on_nodes();
        let expected = expected.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        Ok([expected.context("on the plain server")?, found?])
    })
}

/// The specs of these names, or all.
fn specs(directory: &Path, names: &[String]) -> Result<BTreeMap<String, Spec>> {
    let mut names = names.to_vec();
    if names.is_empty() {
        for entry in std::fs::read_dir(directory)? {
            let file = entry?.file_name();
            names.extend(file.to_string_lossy().strip_suffix(".spec").map(str::to_owned));
        }
    }
    let read = |name: String| {
        let file = directory.join(format!("{name}.spec"));
        let spec = std::fs::read_to_string(&file).map_err(Into::into).and_then(|t| Spec::read(&t));
        Ok((name, spec.with_context(|| format!("cannot read {}", file.display()))?))
    };
    names.into_iter().map(read).collect()
}

/// Numbers of permutations, evenly spread: neighbours are much alike.
fn spread(all: usize, most: Option<NonZeroUsize>) -> Vec<usize> {
    let count = most.map_or(all, |most| all.min(most.get()));
    (0..count).map(|at| 1 + (2 * at + 1) * all / (2 * count)).collect()
}

fn compare(
    [plain, nodes]: [&Cluster; 2],
    name: &str,
    spec: &Spec,
    numbers: &[usize],
    out: &Path,
) -> Result<Outcome> {
    let on = |servers| move || said_on(servers, name, spec, numbers);
    let [mut expected, found] = side_by_side(on(plain), on(nodes))?;
    expected.retain(|number, _| found.contains_key(number));
    std::fs::write(out.join(format!("{name}.plain")), text(spec, &expected))?;
    std::fs::write(out.join(format!("{name}.nodes")), text(spec, &found))?;
    ensure!(!expected.values().any(|lines| is_stuck(lines)), "on the plain server a step {STUCK}");
    let (same, differing) = found.keys().partition(|n| expected.get(*n) == found.get(*n));
    Ok(Outcome { same, differing, is_complete: found.len() == spec.permutations.len() })
}

fn said_on(servers: &Cluster, name: &str, spec: &Spec, numbers: &[usize]) -> Result<Said> {
    let (mut said, mut kept) = (Said::new(), None);
    for number in numbers {
        let mut runner = kept.take().map_or_else(|| Runner::new(servers, name, spec), Ok)?;
        let outcome = runner.run(&spec.permutations[number - 1]);
        match outcome {
            Ok((_, true)) => kept = Some(runner),
            _ => runner.sweep()?,
        }
        said.insert(*number, outcome.with_context(|| format!("permutation {number}"))?.0);
        if said.values().filter(|lines| is_stuck(lines)).count() == MOST_STUCK {
            break;
        }
    }
    kept.map_or(Ok(()), Runner::sweep).map(|()| said)
}

fn is_stuck(lines: &[String]) -> bool {
    lines.last().is_some_and(|line| line.ends_with(STUCK))
}

fn text(spec: &Spec, said: &Said) -> String {
    let one = |(number, lines): (&usize, &Vec<String>)| {
        let turns = spec.permutations[number - 1].iter();
        let names: Vec<&str> = turns.map(|turn| spec.steps[turn.step].name.as_str()).collect();
        format!("permutation {number}: {}\n{}\n", names.join(" "), lines.join("\n"))
    };
    said.iter().map(one).collect::<Vec<_>>().join("\n")
}

fn note(tally: &mut Tally, name: &str, verdict: Result<String>) {
    match verdict {
        Ok(more) => {
            println!("check isolation::{name} ... ok{more}");
            tally.passed += 1;
        }
        Err(error) => {
            println!("check isolation::{name} ... FAILED\n    {error:#}");
            tally.fail(format!("check isolation::{name}\n    {error:#}"));
        }
    }
}

fn count(counts: &mut Counts, name: &str, listed: &[&Exception], outcome: &Outcome) {
    // A spec is the same only as a whole.
    let (specs, permutations) = counts.entry("the same".to_owned()).or_default();
    specs.extend(outcome.differing.is_empty().then(|| name.to_owned()));
    *permutations += outcome.same.len();
    for number in &outcome.differing {
        let kind = match listed.iter().find(|one| one.covers(*number)) {
            Some(one) if one.is_allowed => format!("allowed: {}", one.kind),
            Some(one) => format!("known: {}", one.kind),
            None => "not listed".to_owned(),
        };
        let (specs, permutations) = counts.entry(kind).or_default();
        specs.insert(name.to_owned());
        *permutations += 1;
    }
}

fn report(counts: &Counts) -> String {
    let mut table = Table::new(["outcome", "specs", "permutations"]);
    for (kind, (specs, permutations)) in counts {
        table.row([kind.clone(), specs.len().to_string(), permutations.to_string()]);
    }
    format!("{}\n", table.text("  ").trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permutations_are_spread() {
        assert_eq!(spread(3, None), [1, 2, 3]);
        assert_eq!(spread(2, NonZeroUsize::new(5)), [1, 2]);
        assert_eq!(spread(12, NonZeroUsize::new(3)), [3, 7, 11]);
    }
}
