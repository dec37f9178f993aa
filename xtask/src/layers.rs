//! `cargo xtask test`: every layer of tests, and one sum at the end.
//!
//! A layer that fails does not stop the others. What each command said is kept in a file.

use crate::artefacts::{Profile, build, build_mtmctl};
use crate::host::{NEWEST, default_directory, repository, this_program, yield_to_others};
use crate::suite::long::{LONG, Length};
use crate::suite::{Plan, Reuse, Tally};
use anyhow::{Context, Result, bail};
use clap::ValueEnum;
use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

/// A layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Layer {
    /// Tests of the pure crates and of this program; needs no `PostgreSQL`.
    Unit,
    /// The ring under every interleaving loom can find.
    Loom,
    /// The protocol in a simulated world.
    Sim,
    /// The specification, model-checked.
    Tla,
    /// Three real servers.
    Cluster,
    /// Those of the cluster checks that move a database between servers, clusters and major versions.
    Move,
    /// Three real servers, their faults, and clients whose histories are checked.
    Torture,
    /// The package, installed on four Debian machines by the steps of README; needs root.
    Package,
    /// The package and some groups of the cluster checks with the newest `PostgreSQL`.
    Newest,
    /// `PostgreSQL`'s own regression tests on a node, compared with a plain server.
    Pgsuite,
    /// `PostgreSQL`'s isolation specs with their sessions on three nodes, compared with a plain server.
    Isolation,
    /// Three containers that become a cluster, lose a volume and are updated; needs root.
    Containers,
    /// Applications from `PyPI` and npm with an instance on each node, while one node is killed.
    Applications,
    /// All of them but pgsuite, isolation, move, containers and applications.
    All,
}

/// The groups of cluster checks that depend most on what differs between major versions.
const ON_NEWEST: [&str; 36] = [
    "receiver_terminated_within",
    "last_values::",
    "commit::",
    "unflushed::the_client_waits",
    "unflushed::a_lost_transaction",
    "schema::",
    "roles::defaults_that_end",
    "^rights::",
    "no_more_rights::",
    "shared_rights::",
    "schema_details::",
    "role_settings::",
    "remote_calls::",
    "log_messages::",
    "moved_fields::",
    "owners::",
    "applied_as::",
    "replay::",
    "newer::",
    "scram_keys::",
    "optimistic::",
    "value_waits::",
    "upsert_moments::",
    "needless_waits::",
    "local_waits::",
    "row_orders::",
    "awaited_rows::",
    "lock_extent::",
    "unlogged_as_logged::",
    "extension_triggers::",
    "object_waits::",
    "dependency_waits::",
    "exclusions::",
    "large_stream::schema",
    "large_stream::anothers_schema",
    "stored_together",
];

/// The short run of every test; longer ones are for `cargo xtask torture`.
const TORTURE_MINUTES: &str = "1";

/// Options of `cargo xtask test`.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Which layer.
    #[arg(value_enum, default_value_t = Layer::All)]
    layer: Layer,
    /// Only checks of the cluster or of containers whose name contains one of these (cluster: ^ is its beginning); pgsuite, isolation, applications: only these.
    filter: Vec<String>,
    /// Which of the cluster checks (default: short for all layers, else any).
    #[arg(long, value_enum)]
    length: Option<Length>,
    /// Leave the cluster's data behind.
    #[arg(long)]
    keep: bool,
    /// Where the cluster goes; others go beside it.
    #[arg(long, value_name = "D")]
    dir: Option<PathBuf>,
    /// First port of the cluster; its nodes and whatever else the checks start take the next ones, and
    /// another cluster those from 300 above it on.
    #[arg(long)]
    port: Option<u16>,
    /// So many clusters work through the cluster checks at the same time (default: 2 for all layers, else 1).
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=8))]
    clusters: Option<u8>,
    /// cluster: each group of checks goes on with the servers of the one before, and all that is in them (for all layers: until they have grown).
    #[arg(long)]
    reuse: bool,
    /// A setting for every node.
    #[arg(long, value_name = "name=value", value_parser = crate::cli::setting)]
    set: Vec<(String, String)>,
    /// How to compile the extension (default: `MTM_PROFILE`, else release).
    #[arg(long, value_enum)]
    profile: Option<Profile>,
    /// Print the names of the cluster checks and do nothing.
    #[arg(long)]
    list: bool,
    /// cluster, applications: on one plain server, as a test of the checks themselves.
    #[arg(long)]
    plain: bool,
    /// cluster: with a fourth node that stands still; for checks that neither change nor stop nodes.
    #[arg(long, conflicts_with = "plain")]
    degraded: bool,
    /// isolation: at most so many permutations of each spec.
    #[arg(long, value_name = "N")]
    permutations: Option<std::num::NonZeroUsize>,
    #[command(flatten)]
    schedules: crate::isolation::random::Options,
    /// containers: an image that podman has, in place of a new one.
    #[arg(long, value_name = "NAME")]
    image: Option<String>,
    /// applications: how long each one runs.
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..))]
    minutes: u16,
    #[command(flatten)]
    pgsuite: crate::pgsuite::Arguments,
}

/// Runs the tests.
///
/// # Errors
/// When one of them fails.
pub fn run(options: &Options) -> Result<()> {
    if options.list {
        crate::suite::names().iter().for_each(|name| println!("{name}"));
        return Ok(());
    }
    let logs = Logs { directory: logs_directory()?, shown: true };
    let sum = match options.layer {
        Layer::All => run_all(options, logs),
        layer => run_timed(layer, options, &logs),
    };
    if !sum.failures.is_empty() {
        println!("What failed:");
        sum.failures.iter().for_each(|what| println!("{}", what.trim_end()));
        println!();
    }
    println!("{} passed, {} failed", sum.passed, sum.failed);
    if sum.failed > 0 {
        bail!("some tests failed");
    }
    if sum.passed == 0 {
        bail!("nothing was tested");
    }
    Ok(())
}

/// What does nothing but compute takes the processors while the servers wait for something.
fn run_all(options: &Options, logs: Logs) -> Tally {
    let mut sum = Tally::default();
    std::thread::scope(|scope| {
        let quiet = Logs { directory: logs.directory.clone(), shown: false };
        let (building, built) = std::sync::mpsc::channel::<()>();
        let beside = scope.spawn(move || {
            // Whoever misses one afterwards says so.
            let _ = crate::packages::ensure_for_tests();
            yield_to_others();
            let mut sum = Tally::default();
            for layer in [Layer::Loom, Layer::Sim, Layer::Tla] {
                sum.add(run_timed(layer, options, &quiet));
            }
            // Made by the time their checks are due; these count them.
            let _ = crate::install::prepare();
            let _ = built.recv();
            let _ = newest_package(options, &quiet);
            sum
        });
        sum.add(run_timed(Layer::Unit, options, &logs));
        // Other builds begin with copies of these, and no check is to wait for a compiler that yields to it.
        let _ = Profile::choose(options.profile)
            .and_then(|profile| build(profile).and_then(|_| build_mtmctl(profile)));
        drop(building);
        for layer in [Layer::Cluster, Layer::Torture, Layer::Package, Layer::Newest] {
            sum.add(run_timed(layer, options, &logs));
            sum.remind();
        }
        sum.add(beside.join().unwrap_or_else(|_| failed("a layer panicked".to_owned())));
    });
    if length(options) == Length::Short {
        println!("Not run: {} long checks; --length any includes them.", LONG.len());
    }
    sum
}

/// A command of this program, in a process of its own.
fn own_process(options: &Options, arguments: &[&str]) -> Result<Command> {
    let mut command = Command::new(this_program().context("cannot find this program")?);
    command.args(arguments).args(["--profile", Profile::choose(options.profile)?.word()]);
    Ok(command)
}

fn clusters(options: &Options) -> u8 {
    options.clusters.unwrap_or(if options.layer == Layer::All { 2 } else { 1 })
}

fn length(options: &Options) -> Length {
    options.length.unwrap_or(if options.layer == Layer::All { Length::Short } else { Length::Any })
}

fn reuse(options: &Options) -> Reuse {
    match options.layer {
        _ if options.reuse => Reuse::Always,
        Layer::All => Reuse::WhileSmall,
        _ => Reuse::Never,
    }
}

/// Makes the package for the newest major version.
fn newest_package(options: &Options, logs: &Logs) -> Result<Tally> {
    // Two at a time would be in each other's way.
    static MAKING: Mutex<()> = Mutex::new(());
    let _making = MAKING.lock().unwrap_or_else(PoisonError::into_inner);
    let command = own_process(options, &["--pg", &NEWEST.to_string(), "package"])?;
    observe(command, logs, "newest-package")
}

fn run_timed(layer: Layer, options: &Options, logs: &Logs) -> Tally {
    let start = Instant::now();
    let tally = match run_layer(layer, options, logs) {
        Ok(Some(tally)) => tally,
        Ok(None) => return Tally::default(),
        Err(error) => {
            println!("{layer:?}: {error:#}");
            failed(format!("{layer:?}: {error:#}"))
        }
    };
    let seconds = start.elapsed().as_secs_f64();
    println!("{layer:?}: {} passed, {} failed ({seconds:.0} s)\n", tally.passed, tally.failed);
    tally
}

fn failed(what: String) -> Tally {
    let mut tally = Tally::default();
    tally.fail(what);
    tally
}

/// Where the output of commands goes.
struct Logs {
    /// Each has a file of its own here.
    directory: PathBuf,
    /// Whether it is printed as well.
    shown: bool,
}

fn logs_directory() -> Result<PathBuf> {
    let logs = repository().join(".mtm").join("logs");
    std::fs::create_dir_all(&logs).with_context(|| format!("cannot create {}", logs.display()))?;
    Ok(logs)
}

/// Nothing when the layer has nothing to run here.
fn run_layer(layer: Layer, options: &Options, logs: &Logs) -> Result<Option<Tally>> {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let mut command = Command::new(&cargo);
    match layer {
        Layer::Unit => {
            command.args(["test", "--no-fail-fast"]);
            let mut tally = observe(command, logs, "unit")?;
            let mut own = Command::new(&cargo);
            own.args(["test", "--no-fail-fast", "-p", "xtask"]);
            tally.add(observe(own, logs, "unit-xtask")?);
            // Each bench once, as a test: their numbers are for people, that they run is not.
            let mut benches = Command::new(&cargo);
            benches.args(["test", "-q", "-p", "mtm-benches", "--benches"]);
            tally.add(observe(benches, logs, "unit-benches")?);
            let mut docs = Command::new(&cargo);
            docs.args(["doc", "-q", "--no-deps"]).env("RUSTDOCFLAGS", "-Dwarnings");
            tally.add(observe(docs, logs, "unit-docs")?);
            tally.add(fuzzers_compile(&cargo, logs)?);
            Ok(Some(tally))
        }
        Layer::Loom => {
            if !repository().join("mtm-dmq/tests/loom.rs").exists() {
                return Ok(None);
            }
            // A target directory of its own: other flags would rebuild everything each time.
            let target = std::env::var("CARGO_TARGET_DIR")
                .map_or_else(|_| repository().join("target"), PathBuf::from);
            command.args(["test", "-p", "mtm-dmq", "--release", "--test", "loom"]);
            command.env("RUSTFLAGS", "--cfg loom").env("CARGO_TARGET_DIR", target.join("loom"));
            observe(command, logs, "loom").map(Some)
        }
        Layer::Sim => {
            let source = repository().join("specs/sim/src");
            if !source.join("main.rs").exists() && !source.join("bin").exists() {
                return Ok(None);
            }
            let mut tests = Command::new(&cargo);
            tests.args(["test", "--profile", "sim", "-p", "mtm-sim"]);
            let mut tally = observe(tests, logs, "sim-tests")?;
            // So many of each: 3 nodes, 5 nodes, 2 nodes and a referee.
            let sweep = ["--mixed", "--seeds", "667", "--from", "999700"];
            command.args(["run", "--profile", "sim", "-p", "mtm-sim", "--"]).args(sweep);
            tally.add(observe(command, logs, "sim")?);
            Ok(Some(tally))
        }
        Layer::Tla => {
            let script = repository().join("specs/tla/run.sh");
            if !script.exists() {
                return Ok(None);
            }
            crate::packages::ensure_for_models()?;
            let mut command = Command::new("bash");
            // Beside servers each model takes longer than the script allows by itself.
            command.arg(script).env("LIMIT", "3600");
            observe(command, logs, "tla").map(Some)
        }
        Layer::Torture => {
            let arguments = ["torture", "--minutes", TORTURE_MINUTES, "--seed", "2026"];
            observe(own_process(options, &arguments)?, logs, "torture").map(Some)
        }
        Layer::Newest => {
            let mut tally = newest_package(options, logs)?;
            if tally.failed == 0 {
                // The usual place may hold a cluster of the usual version.
                let dir = default_directory("newest")?.display().to_string();
                let (version, clusters) = (NEWEST.to_string(), clusters(options).to_string());
                let arguments = ["--pg", &version, "test", "--dir", &dir, "--clusters", &clusters];
                let mut checks = own_process(options, &arguments)?;
                checks
                    .args((reuse(options) != Reuse::Never).then_some("--reuse"))
                    .args(["--length", length(options).word(), "cluster"])
                    .args(ON_NEWEST);
                tally.add(observe(checks, logs, "newest")?);
            }
            Ok(Some(tally))
        }
        Layer::Package => crate::install::run(Profile::choose(options.profile)?),
        Layer::Containers => crate::containers::run(
            Profile::choose(options.profile)?,
            options.image.as_deref(),
            &options.filter,
            options.dir.as_deref(),
        ),
        Layer::Pgsuite => crate::pgsuite::run(&tests_of_postgres(options)?).map(Some),
        Layer::Isolation if options.schedules.random.is_some() => {
            crate::isolation::run_random(&tests_of_postgres(options)?, options.schedules).map(Some)
        }
        Layer::Isolation => {
            crate::isolation::run(&tests_of_postgres(options)?, options.permutations).map(Some)
        }
        Layer::Applications => {
            let plan = plan(options, options.filter.clone())?;
            crate::applications::run(&plan, options.minutes).map(Some)
        }
        Layer::Cluster | Layer::Move | Layer::All => {
            let moves = layer == Layer::Move && options.filter.is_empty();
            let filter = if moves { vec!["move::".to_owned()] } else { options.filter.clone() };
            crate::suite::run(&plan(options, filter)?).map(Some)
        }
    }
}

/// They are workspaces of their own, which nothing else builds.
fn fuzzers_compile(cargo: &str, logs: &Logs) -> Result<Tally> {
    let (mut tally, target) = (Tally::default(), repository().join("target/fuzz"));
    for library in ["mtm-dmq", "mtm-generations", "mtm-logrep", "mtm-paxos"] {
        let mut check = Command::new(cargo);
        check.args(["check", "-q", "--locked", "--manifest-path"]);
        check.arg(format!("{library}/fuzz/Cargo.toml")).env("CARGO_TARGET_DIR", &target);
        // Nothing is linked, so libFuzzer need not be compiled, nor be there.
        check.env("CUSTOM_LIBFUZZER_PATH", target.join("libfuzzer.a"));
        tally.add(observe(check, logs, &format!("unit-fuzzers-{library}"))?);
    }
    Ok(tally)
}

fn plan(options: &Options, filter: Vec<String>) -> Result<Plan> {
    Ok(Plan {
        filter,
        length: length(options),
        dir: options.dir.clone(),
        keep: options.keep,
        profile: Profile::choose(options.profile)?,
        set: options.set.clone(),
        plain: options.plain,
        degraded: options.degraded,
        port: options.port,
        clusters: clusters(options).into(),
        reuse: reuse(options),
    })
}

fn tests_of_postgres(options: &Options) -> Result<crate::pgsuite::Plan> {
    Ok(crate::pgsuite::Plan {
        options: options.pgsuite.clone(),
        tests: options.filter.clone(),
        dir: options.dir.clone(),
        port: options.port,
        keep: options.keep,
        profile: Profile::choose(options.profile)?,
        set: options.set.clone(),
    })
}

/// So many of the last lines of a command that failed are shown again at the end.
const LAST_LINES: usize = 12;

/// Runs a command, shows what it says line by line, keeps it in a file and counts tests: those
/// that cargo reports, those of lines ending in `ok` or `FAILED`, or else the command itself.
fn observe(mut command: Command, logs: &Logs, name: &str) -> Result<Tally> {
    let file = logs.directory.join(format!("{name}.log"));
    let mut log =
        std::fs::File::create(&file).with_context(|| format!("cannot write {}", file.display()))?;
    println!("{name}: {}", describe(&command));
    command
        .current_dir(repository())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit());
    let mut child = command.spawn().with_context(|| format!("cannot run {name}"))?;
    let mut tally = Tally::default();
    let (mut marked, mut last) = (Vec::new(), VecDeque::with_capacity(LAST_LINES));
    let output = child.stdout.take().context("the output is piped")?;
    for line in BufReader::new(output).lines() {
        let line = line?;
        writeln!(log, "{line}")?;
        if line.contains("FAILED") || line.contains("panicked at") {
            marked.push(format!("{name}: {line}"));
        }
        if last.len() == LAST_LINES {
            last.pop_front();
        }
        last.push_back(line.clone());
        if let Some(part) = summary(&line) {
            tally.add(part);
        } else if logs.shown
            && !line.trim_end().ends_with("... ok")
            && !line.is_empty()
            && !line.starts_with("running ")
        {
            println!("  {line}");
        }
    }
    let status = child.wait()?;
    let what = format!("{name} failed ({status}); its output is in {}", file.display());
    if !status.success() && tally.failed == 0 {
        println!("{what}");
        tally.failed = 1;
    } else if tally == Tally::default() {
        tally.passed = 1;
    }
    if tally.failed > 0 {
        tally.failures = marked.into_iter().chain(last).chain([what]).collect();
    }
    Ok(tally)
}

fn describe(command: &Command) -> String {
    let program = Path::new(command.get_program())
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    let arguments = command.get_args().map(|word| word.to_string_lossy().into_owned());
    std::iter::once(program).chain(arguments).collect::<Vec<_>>().join(" ")
}

/// Reads `test result: ok. 12 passed; 0 failed; ...` and `12 passed, 0 failed`.
fn summary(line: &str) -> Option<Tally> {
    let line = line
        .strip_prefix("test result: ")
        .map_or(line, |rest| rest.split_once(". ").map_or(rest, |pair| pair.1));
    let mut parts = line.split([';', ',']).map(str::trim);
    let passed = parts.next()?.strip_suffix(" passed")?.parse().ok()?;
    let failed = parts.next()?.strip_suffix(" failed")?.parse().ok()?;
    Some(Tally { passed, failed, ..Tally::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counted(passed: usize, failed: usize) -> Tally {
        Tally { passed, failed, ..Tally::default() }
    }

    #[test]
    fn summaries_are_read() {
        let cargo =
            "test result: FAILED. 12 passed; 3 failed; 0 ignored; 0 measured; 0 filtered out";
        assert_eq!(summary(cargo), Some(counted(12, 3)));
        assert_eq!(summary("7 passed, 0 failed"), Some(counted(7, 0)));
        assert_eq!(summary("test a ... ok"), None);
    }
}
