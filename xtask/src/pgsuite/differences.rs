//! What psql printed on the one server and not on the other, by kind.

use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

/// Why a line may differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// `Replica Identity: FULL`: a table without a key has that here.
    Identity,
    /// Also printed by a plain server that has a node's sequences and identities.
    Own,
    /// An error, a notice, or a field of one.
    Message,
    /// Anything else.
    Output,
}

impl Kind {
    /// Whether it counts against the cluster.
    pub(super) const fn counts(self) -> bool {
        matches!(self, Self::Message | Self::Output)
    }
}

/// Lines that differ next to each other, led by `-` (plain server) and `+` (node).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Hunk {
    pub(super) kind: Kind,
    /// Where, as diff says it.
    pub(super) place: String,
    pub(super) lines: Vec<String>,
}

impl Hunk {
    /// The first and the last of the node's lines, which count as 2, 4, 6, and so on: where only
    /// the other side has lines, it is the place between two.
    fn at(&self) -> (usize, usize) {
        let range = self.place.split_once('+').map_or("", |(_, range)| range);
        let (first, count) = range.split_once(',').unwrap_or((range, "1"));
        let first: usize = first.parse().unwrap_or(0);
        match count.parse().unwrap_or(1) {
            0 => (2 * first + 1, 2 * first + 1),
            count => (2 * first, 2 * (first + count - 1)),
        }
    }

    /// Whether both are about the same lines of the node, or about neighbours.
    fn touches(&self, other: &Self) -> bool {
        let ((from, to), (start, end)) = (self.at(), other.at());
        from <= end + 1 && start <= to + 1
    }
}

/// The differences of one test.
#[derive(Debug, Clone, Default)]
pub(super) struct Differences(pub(super) Vec<Hunk>);

impl Differences {
    /// Changed lines of a kind.
    pub(super) fn count(&self, kind: Kind) -> usize {
        self.0.iter().filter(|hunk| hunk.kind == kind).map(|hunk| hunk.lines.len()).sum()
    }

    /// Changed lines that count.
    pub(super) fn counted(&self) -> usize {
        self.0.iter().filter(|hunk| hunk.kind.counts()).map(|hunk| hunk.lines.len()).sum()
    }
}

/// Compares what a plain server and a node said in every test. `own` is what a plain server
/// said that has a node's sequences and identities.
///
/// # Errors
/// When a test has no result.
pub(super) fn compare(
    plain: &Path,
    own: &Path,
    node: &Path,
) -> Result<BTreeMap<String, Differences>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(plain).context("no results of the plain server")? {
        let file = entry?.path();
        if file.extension().is_none_or(|end| end != "out") {
            continue;
        }
        let name = file.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let result = format!("{name}.out");
        let node = node.join(&result);
        ensure!(node.exists(), "test {name} left no result on the node");
        let hunks = differ(&file, &node)?;
        found.insert(name, set_apart(hunks, &differ(&own.join(&result), &node)?));
    }
    Ok(found)
}

fn differ(one: &Path, two: &Path) -> Result<Vec<Hunk>> {
    // Tests write to catalogs here and there, of which a node is meant to warn.
    let meant = [
        "-I",
        "^WARNING:  direct changes of system catalog ",
        "-I",
        "^HINT:  Make the same change on every other node",
    ];
    let output = Command::new("diff").args(["-a", "-U0"]).args(meant).args([one, two]).output();
    let output = output.context("cannot run diff")?;
    ensure!(output.status.code().is_some_and(|code| code < 2), "cannot read {}", one.display());
    Ok(read(&String::from_utf8_lossy(&output.stdout)))
}

/// Sets apart what does not differ from the server with the same sequences and identities.
fn set_apart(hunks: Vec<Hunk>, from_own: &[Hunk]) -> Differences {
    let judged = hunks.into_iter().flat_map(|hunk| {
        let left: Vec<&Hunk> = from_own.iter().filter(|other| other.touches(&hunk)).collect();
        if left.is_empty() {
            let mut kinds = classify(hunk);
            kinds
                .iter_mut()
                .filter(|hunk| hunk.kind.counts())
                .for_each(|hunk| hunk.kind = Kind::Own);
            return kinds;
        }
        let lines: Vec<String> = left.iter().flat_map(|other| other.lines.clone()).collect();
        // Of a mixture only what they do not explain.
        let lines = if lines.len() < hunk.lines.len() { lines } else { hunk.lines };
        classify(Hunk { lines, ..hunk })
    });
    Differences(judged.collect())
}

/// Reads what `diff -U0` says of one file.
fn read(diff: &str) -> Vec<Hunk> {
    let mut hunks: Vec<Hunk> = Vec::new();
    for line in diff.lines().skip(2) {
        if line.starts_with("@@ ") {
            let place = line.trim_matches(['@', ' ']).to_owned();
            hunks.push(Hunk { kind: Kind::Output, place, lines: Vec::new() });
        } else if let Some(hunk) = hunks.last_mut() {
            hunk.lines.push(line.to_owned());
        }
    }
    hunks
}

fn classify(mut hunk: Hunk) -> Vec<Hunk> {
    let identity = |line: &String| line[1..].trim() == "Replica Identity: FULL";
    let (own, rest): (Vec<String>, Vec<String>) = hunk.lines.into_iter().partition(identity);
    let place = hunk.place.clone();
    hunk.lines = rest;
    let messages = hunk.lines.iter().all(|line| is_message(&line[1..]));
    hunk.kind = if messages { Kind::Message } else { Kind::Output };
    let own = Hunk { kind: Kind::Identity, place, lines: own };
    [own, hunk].into_iter().filter(|hunk| !hunk.lines.is_empty()).collect()
}

fn is_message(line: &str) -> bool {
    let words = [
        "ERROR:",
        "WARNING:",
        "NOTICE:",
        "DETAIL:",
        "HINT:",
        "CONTEXT:",
        "QUERY:",
        "LINE ",
        // Further lines of CONTEXT and DETAIL.
        "SQL statement ",
        "SQL function ",
        "PL/pgSQL function ",
        "drop cascades to ",
    ];
    let line = line.strip_prefix("psql:").and_then(|l| l.split_once(": ")).map_or(line, |p| p.1);
    words.iter().any(|word| line.starts_with(word)) || line.trim() == "^"
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is found if the server with the same sequences differs from the node by `own`.
    fn kinds(diff: &str, own: &str) -> Vec<(Kind, usize)> {
        let hunks = |diff| read(&format!("--- a\n+++ b\n{diff}"));
        let found = set_apart(hunks(diff), &hunks(own));
        found.0.iter().map(|hunk| (hunk.kind, hunk.lines.len())).collect()
    }

    #[test]
    fn effects_of_the_catalog_are_told_apart() {
        let value = "@@ -8 +8 @@\n-  2 | foo\n+  4 | foo\n";
        assert_eq!(kinds(value, ""), [(Kind::Own, 2)]);
        assert_eq!(kinds(value, "@@ -20 +20 @@\n-x\n+y\n"), [(Kind::Own, 2)]);
        assert_eq!(kinds(value, value), [(Kind::Output, 2)]);
        // A row that is missing on the node only.
        let less = "@@ -8,2 +7,0 @@\n-  2 | foo\n-  3 | bar\n";
        assert_eq!(kinds(less, ""), [(Kind::Own, 2)]);
        assert_eq!(kinds(less, "@@ -8 +7,0 @@\n-  7 | bar\n"), [(Kind::Output, 1)]);
    }

    #[test]
    fn messages_and_identities_are_told_apart() {
        let kinds = |diff| kinds(diff, diff);
        assert_eq!(
            kinds("@@ -3 +3 @@\n-ERROR:  a\n+ERROR:  b\n@@ -9,0 +9 @@\n+Replica Identity: FULL\n"),
            [(Kind::Message, 2), (Kind::Identity, 1)]
        );
        assert_eq!(kinds("@@ -3 +3 @@\n-LINE 1: x\n-        ^\n"), [(Kind::Message, 2)]);
    }
}
