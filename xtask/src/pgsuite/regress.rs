//! Runs `pg_regress` against a server that is there already.

use super::servers::{TESTED, USER};
use crate::host::{as_server, bindir, give_to_server};
use crate::server::Server;
use anyhow::{Context, Result, ensure};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;

/// Which tests.
#[derive(Debug, Clone)]
pub(super) struct Selection {
    /// A schedule's file; the suite's own if nothing is said.
    pub(super) schedule: Option<PathBuf>,
    /// Single tests, behind the one that makes the tables all others use; overrides the schedule.
    pub(super) tests: Vec<String>,
}

impl Selection {
    /// Whether it is the whole suite.
    pub(super) const fn is_all(&self) -> bool {
        self.schedule.is_none() && self.tests.is_empty()
    }
}

/// Makes all tables that the other tests use.
const FIRST: &str = "test_setup";

/// Runs the tests; what psql printed is in `out/results` then. Whether that is what the suite
/// expects is not asked: it is compared with another server's.
///
/// # Errors
/// When the tests could not be run at all.
pub(super) fn run(
    server: &Server,
    regress: &Path,
    selection: &Selection,
    out: &Path,
) -> Result<PathBuf> {
    if out.exists() {
        std::fs::remove_dir_all(out).with_context(|| format!("cannot empty {}", out.display()))?;
    }
    std::fs::create_dir_all(out)?;
    give_to_server(out)?;
    let mut command = as_server(crate::postgres::pgxs()?.join("src/test/regress/pg_regress"))?;
    command.args(["--use-existing", "--host=127.0.0.1", "--max-concurrent-tests=20"]);
    command.args([format!("--port={}", server.port), format!("--user={USER}")]);
    command.arg(format!("--dbname={TESTED}"));
    for (name, path) in
        [("inputdir", regress), ("outputdir", out), ("dlpath", regress), ("bindir", &bindir())]
    {
        command.arg(format!("--{name}={}", path.display()));
    }
    if selection.tests.is_empty() {
        let own = regress.join("parallel_schedule");
        let schedule = selection.schedule.as_ref().unwrap_or(&own);
        command.arg(format!("--schedule={}", schedule.display()));
    } else {
        command.arg(FIRST).args(selection.tests.iter().filter(|test| *test != FIRST));
    }
    command.current_dir(out).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().context("cannot run pg_regress")?;
    let mut log = std::fs::File::create(out.join("pg_regress.log"))?;
    let said = child.stdout.take().context("the output is piped")?;
    for line in BufReader::new(said).split(b'\n') {
        let line = String::from_utf8_lossy_owned(line?);
        writeln!(log, "{line}")?;
        if let Some(group) = progress(&line) {
            eprintln!("     {group}");
        }
    }
    let status = child.wait()?;
    let results = out.join("results");
    let some = std::fs::read_dir(&results).is_ok_and(|mut entries| entries.next().is_some());
    ensure!(
        some,
        "pg_regress did not run ({status}); see {}",
        out.join("pg_regress.log").display()
    );
    Ok(results)
}

/// The names of the tests that were begun, without a verdict that nobody asked for.
fn progress(line: &str) -> Option<String> {
    let names = match line.strip_prefix("parallel group") {
        Some(rest) => rest.split_once(": ")?.1.trim(),
        None => line.strip_prefix("test ")?.split_whitespace().next()?,
    };
    let words: Vec<&str> = names.split_whitespace().collect();
    let shown = words[..words.len().min(6)].join(" ");
    Some(match words.len() {
        0..=6 => shown,
        more => format!("{shown} and {} more", more - 6),
    })
}

#[cfg(test)]
mod tests {
    use super::progress;

    #[test]
    fn progress_has_no_verdicts() {
        let said = |line| progress(line).unwrap_or_default();
        assert_eq!(said("test test_setup                   ... FAILED      334 ms"), "test_setup");
        assert_eq!(said("parallel group (2 tests):  a b"), "a b");
        assert_eq!(said("parallel group (7 tests):  a b c d e f g"), "a b c d e f and 1 more");
        assert_eq!(said("     boolean    ... ok   12 ms"), "");
    }
}
