//! What instances and loads have written down, and whether that is right.
//!
//! All append to one file, outside of the database under test. A line is `TIME INSTANCE KIND TEXT`:
//!
//! - `ready`: the instance is at work;
//! - `asked KEY`: the application has accepted a job or a message;
//! - `done KEY`: it has carried that out or delivered it;
//! - `failed WHY`: it has refused a request, or reported an error.

use super::outage::{Outage, PHASES};
use super::stage::INSTANCES;
use crate::table::Table;
use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::path::Path;

/// So many wrong lines are shown.
const SHOWN: usize = 5;

#[derive(Debug)]
struct Entry {
    time: u64,
    instance: usize,
    kind: String,
    text: String,
}

#[derive(Debug)]
pub(super) struct Journal(Vec<Entry>);

impl Journal {
    pub(super) fn read(file: &Path) -> Result<Self> {
        Self::parse(&std::fs::read_to_string(file)?)
    }

    fn parse(text: &str) -> Result<Self> {
        let entry = |line: &str| {
            let mut words = line.splitn(4, ' ');
            let (time, instance) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
            let (kind, text) = (words.next()?.into(), words.next().unwrap_or_default().into());
            Some(Entry { time, instance, kind, text })
        };
        let whole = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        let entries = whole.map(|line| entry(line).with_context(|| format!("a bad line: {line}")));
        entries.collect::<Result<_>>().map(Self)
    }

    fn of(&self, kind: &'static str) -> impl Iterator<Item = &Entry> {
        self.0.iter().filter(move |entry| entry.kind == kind)
    }

    pub(super) fn count(&self, kind: &'static str) -> usize {
        self.of(kind).count()
    }

    fn done(&self) -> BTreeMap<&str, Vec<&Entry>> {
        let mut done = BTreeMap::<_, Vec<_>>::new();
        for entry in self.of("done") {
            done.entry(entry.text.as_str()).or_default().push(entry);
        }
        done
    }

    pub(super) fn nothing_lost(&self) -> Result<String> {
        let (done, asked) = (self.done(), self.count("asked"));
        ensure!(asked > 0, "nothing was asked for");
        none("not done", self.of("asked").filter(|entry| !done.contains_key(entry.text.as_str())))?;
        Ok(format!("{asked} of {asked} done"))
    }

    /// Work is rightly repeated when the kill came between doing it and marking it as done.
    pub(super) fn nothing_twice(&self, outage: &Outage) -> Result<String> {
        let done = self.done();
        let repeated: Vec<&Entry> =
            done.values().flat_map(|all| all[..all.len() - 1].iter().copied()).collect();
        none("done again later", outside(outage, &repeated))?;
        Ok(format!("{} at the kill", repeated.len()))
    }

    pub(super) fn nothing_fails(&self, outage: &Outage) -> Result<String> {
        let failed: Vec<&Entry> = self.of("failed").collect();
        none("failed", outside(outage, &failed))?;
        Ok(format!("{} at the kill", failed.len()))
    }

    fn done_by(&self, instance: usize, outage: &Outage) -> [usize; PHASES.len()] {
        let mut counts = [0; PHASES.len()];
        for entry in self.of("done").filter(|entry| entry.instance == instance) {
            counts[outage.phase(entry.time)] += 1;
        }
        counts
    }

    /// Work was done before the kill and after the return; if `by_each`, by every instance, and in between.
    pub(super) fn work_goes_on(&self, outage: &Outage, by_each: bool) -> Result<()> {
        let counts = INSTANCES.map(|instance| self.done_by(instance, outage));
        let works = |phase: usize| counts.iter().filter(|counts| counts[phase] > 0).count();
        let least = if by_each { [counts.len(), 0, 1, counts.len()] } else { [1, 0, 0, 1] };
        for (phase, name) in PHASES.iter().enumerate() {
            ensure!(works(phase) >= least[phase], "{name}: {} instances work", works(phase));
        }
        Ok(())
    }

    pub(super) fn table(&self, outage: &Outage) -> String {
        let mut table = Table::new(["done by instance"].into_iter().chain(PHASES));
        for instance in INSTANCES {
            let cells = [instance].into_iter().chain(self.done_by(instance, outage));
            table.row(cells.map(|number| number.to_string()));
        }
        table.text("  ")
    }
}

fn outside<'a>(outage: &Outage, entries: &[&'a Entry]) -> impl Iterator<Item = &'a Entry> {
    entries.iter().copied().filter(|entry| !outage.window.contains(&entry.time))
}

fn none<'a>(what: &str, wrong: impl Iterator<Item = &'a Entry>) -> Result<()> {
    let line =
        |entry: &Entry| format!("{} instance {}: {}", entry.time, entry.instance, entry.text);
    let lines: Vec<String> = wrong.map(line).collect();
    let shown = lines[..lines.len().min(SHOWN)].join("\n      ");
    ensure!(lines.is_empty(), "{} {what}:\n      {shown}", lines.len());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn journal(text: &str) -> Journal {
        Journal::parse(text).unwrap()
    }

    #[test]
    fn what_was_asked_must_be_done() {
        assert!(journal("1 1 done a\n2 2 asked a\n").nothing_lost().is_ok());
        assert!(journal("1 1 asked a\n2 2 done b\n3 2 done a").nothing_lost().is_err());
        assert!(journal("1 1 ready\n").nothing_lost().is_err());
    }

    #[test]
    fn only_the_kill_excuses() {
        let outage = Outage::new(50_000, 50_000);
        assert!(journal("50001 1 failed lost it\n").nothing_fails(&outage).is_ok());
        assert!(journal("70000 1 failed lost it\n").nothing_fails(&outage).is_err());
        assert!(journal("49999 1 done a\n90000 2 done a\n").nothing_twice(&outage).is_ok());
        assert!(journal("10000 1 done a\n50001 2 done a\n").nothing_twice(&outage).is_err());
    }
}
