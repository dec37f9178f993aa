//! Reads `workloads.txt`, and draws schedules from it.

use crate::torture::dice::Dice;
use anyhow::{Context, Result};

const LIST: &str = include_str!("workloads.txt");
/// With a query: a first one that waits for a table gets a younger snapshot on a node than on one server.
pub(super) const ANY_LEVEL: &str =
    "BEGIN{|||| ISOLATION LEVEL REPEATABLE READ; SELECT FROM pg_am LIMIT 0}";
pub(super) const READ_COMMITTED: &str = "BEGIN";
const STEPS_OF_EACH: usize = 8;

/// Statements in the order in which they are given, each with its session.
pub(super) type Schedule = Vec<(usize, String)>;

/// Tables, and statements that meet in them.
#[derive(Debug, Default)]
pub(super) struct Workload {
    pub(super) name: &'static str,
    pub(super) once: Vec<&'static str>,
    pub(super) before: Vec<&'static str>,
    pub(super) after: Vec<&'static str>,
    /// Its answers or its waits differ from those of one server, and only its errors are compared.
    pub(super) only_races: bool,
    /// Each line is a transaction.
    autocommits: bool,
    statements: Vec<&'static str>,
}

pub(super) fn all() -> Result<Vec<Workload>> {
    let mut all: Vec<Workload> = Vec::new();
    for line in LIST.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(name) = line.strip_prefix('[') {
            let (name, marks) = name.split_once(']').with_context(|| format!("no ] in: {line}"))?;
            let [only_races, autocommits] = ["race", "autocommit"].map(|mark| marks.contains(mark));
            all.push(Workload { name, only_races, autocommits, ..Workload::default() });
            continue;
        }
        let last = all.last_mut().with_context(|| format!("no [name] above: {line}"))?;
        match line.split_once(": ") {
            Some(("once", sql)) => last.once.push(sql),
            Some(("before", sql)) => last.before.push(sql),
            Some(("after", sql)) => last.after.push(sql),
            _ => last.statements.push(line),
        }
    }
    Ok(all)
}

#[derive(Clone, Copy)]
enum Within {
    Nothing,
    Transaction,
    Savepoint,
}

impl Workload {
    pub(super) fn draw(&self, begin: &str, sessions: usize, dice: &mut Dice) -> Schedule {
        let mut within = vec![Within::Nothing; sessions];
        let step = |_| {
            let session = dice.below(sessions as u64) as usize;
            let (pattern, next) = match (within[session], dice.below(12)) {
                (Within::Nothing, 0..=8) if !self.autocommits => (begin, Within::Transaction),
                (Within::Transaction | Within::Savepoint, 0..=2) => {
                    ("{COMMIT|COMMIT|ROLLBACK}", Within::Nothing)
                }
                (Within::Transaction, 3) => ("SAVEPOINT s", Within::Savepoint),
                (Within::Savepoint, 3..=5) => ("ROLLBACK TO s", Within::Savepoint),
                (same, _) => (*dice.pick(&self.statements), same),
            };
            within[session] = next;
            (session, fill(pattern, dice))
        };
        (0..sessions * STEPS_OF_EACH).map(step).collect()
    }
}

/// Makes the choices that a pattern leaves.
fn fill(mut pattern: &str, dice: &mut Dice) -> String {
    let mut text = String::new();
    while let Some((before, rest)) = pattern.split_once('{') {
        let (choices, behind) = rest.split_once('}').unwrap_or((rest, ""));
        text.extend([before, *dice.pick(&choices.split('|').collect::<Vec<_>>())]);
        pattern = behind;
    }
    let digit = |sign| if sign == '?' { *dice.pick(&['1', '2', '3']) } else { sign };
    text.chars().chain(pattern.chars()).map(digit).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_choice_is_made() {
        let mut dice = Dice::new(1);
        let all: BTreeSet<_> = (0..100).map(|_| fill("a{|b?}c", &mut dice)).collect();
        assert_eq!(Vec::from_iter(all), ["ab1c", "ab2c", "ab3c", "ac"]);
    }
}
