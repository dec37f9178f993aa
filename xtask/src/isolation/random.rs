//! Random schedules of statements: three nodes have to answer, and to wait, as one server does.

use super::runner::{Runner, STUCK};
use super::spec::{Part, Spec};
use super::workloads::{ANY_LEVEL, Schedule, Workload};
use crate::cluster::Cluster;
use crate::torture::dice::Dice;
use anyhow::{Result, ensure};
use std::fmt::Write;

/// Who goes first after a wait can be chance on one server, too. So a difference has to show so often.
const TRIES: usize = 3;
/// A workload is given up after so many differences: it takes seconds to make each one short.
const MOST_DIFFERENCES: usize = 4;

/// Errors that a statement gets only since another one runs beside it.
const ACCIDENTS: [&str; 4] =
    ["40P01", "XX000", "23505: duplicate key value violates unique constraint \"pg_", "40001"];

/// Which schedules are drawn.
#[derive(Debug, Clone, Copy, clap::Args)]
#[group(id = "schedules")]
pub struct Options {
    /// isolation: so many random schedules of each workload, in place of the specs.
    #[arg(long, value_name = "N")]
    pub random: Option<u64>,
    /// isolation: the seed of the first random schedule.
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// isolation: how many sessions a random schedule has.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u8).range(2..))]
    pub(super) sessions: u8,
    /// isolation: sessions of random schedules do not take turns, and only their errors are compared.
    #[arg(long, requires = "random")]
    pub(super) race: bool,
}

impl Options {
    pub(super) fn seeds(self) -> impl Iterator<Item = u64> {
        (0..self.random.unwrap_or(0)).map(move |more| self.seed.wrapping_add(more))
    }
}

/// What the plain server and the nodes have said.
type Both = [Vec<String>; 2];

/// The sessions of a workload on some servers.
struct Side<'a> {
    servers: &'a Cluster,
    workload: &'a Workload,
    spec: &'a Spec,
    runner: Option<Runner<'a>>,
}

impl Side<'_> {
    fn play(&mut self, schedule: &Schedule) -> Result<Vec<String>> {
        let mut runner = match self.runner.take() {
            Some(runner) => runner,
            None => Runner::new(self.servers, self.workload.name, self.spec)?
                .prepared(&self.workload.once.join(";"))?,
        };
        let outcome = runner.play(schedule);
        match outcome {
            Ok((_, true)) => self.runner = Some(runner),
            _ => runner.sweep()?,
        }
        Ok(outcome?.0)
    }
}

/// What there is to say if nothing differs.
pub(super) fn compare(
    both: [&Cluster; 2],
    workload: &Workload,
    options: Options,
) -> Result<String> {
    let part = |number| Part { name: format!("s{number}"), ..Part::default() };
    let spec = Spec {
        setups: vec![workload.before.join(";")],
        teardown: Some(workload.after.join(";")),
        sessions: (1..=options.sessions).map(part).collect(),
        ..Spec::default()
    };
    let mut sides = both.map(|servers| Side { servers, workload, spec: &spec, runner: None });
    let verdict = search(&mut sides, options);
    sides.into_iter().filter_map(|side| side.runner).try_for_each(Runner::sweep)?;
    verdict
}

fn search(sides: &mut [Side<'_>; 2], options: Options) -> Result<String> {
    let (mut differences, mut with_waits, mut by_chance) = (Vec::new(), 0, Vec::new());
    for seed in options.seeds() {
        let schedule =
            sides[0].workload.draw(ANY_LEVEL, options.sessions.into(), &mut Dice::new(seed));
        let said = play(sides, &schedule)?;
        with_waits += usize::from(said[0].iter().any(|line| line.ends_with(" waits")));
        if agree(&said) {
            continue;
        }
        match lasting_difference(sides, &schedule, TRIES - 1)? {
            Some(said) => differences.push(describe(seed, &shorten(sides, schedule, said)?)),
            None => by_chance.push(describe(seed, &said)),
        }
        if differences.len() == MOST_DIFFERENCES {
            break;
        }
    }
    by_chance.iter().for_each(|one| println!("not every time, {one}"));
    ensure!(differences.is_empty(), "{}", differences.join("\n    "));
    Ok(format!(" ({with_waits} with waits, {} differ by chance)", by_chance.len()))
}

fn play([plain, nodes]: &mut [Side<'_>; 2], schedule: &Schedule) -> Result<Both> {
    super::side_by_side(|| plain.play(schedule), || nodes.play(schedule))
}

fn lasting_difference(
    sides: &mut [Side<'_>; 2],
    schedule: &Schedule,
    tries: usize,
) -> Result<Option<Both>> {
    let mut said = Both::default();
    for _ in 0..tries {
        said = play(sides, schedule)?;
        if agree(&said) {
            return Ok(None);
        }
    }
    Ok(Some(said))
}

/// Leaves out each statement without which there is a difference, too.
fn shorten(sides: &mut [Side<'_>; 2], mut schedule: Schedule, mut said: Both) -> Result<Both> {
    for at in (0..schedule.len()).rev() {
        let shorter = [&schedule[..at], &schedule[at + 1..]].concat();
        if let Some(still) = lasting_difference(sides, &shorter, 1)? {
            (schedule, said) = (shorter, still);
        }
    }
    Ok(said)
}

fn common_lines([plain, nodes]: &Both) -> usize {
    plain.iter().zip(nodes).take_while(|(one, other)| one == other).count()
}

/// Whether they say the same, or part where one server has an accident which the nodes spare everybody, or where
/// another session gives way in a deadlock.
fn agree(said: &Both) -> bool {
    let [plain, nodes] = said.each_ref().map(|lines| &lines[common_lines(said)..]);
    let is = |line: &String, errors: &[&str]| {
        errors.iter().any(|error| line.starts_with(&format!("  ERROR {error}")))
    };
    // Not a 40001: where one server says that, nodes must not go on.
    let is_spared = plain.iter().take(2).any(|line| is(line, &ACCIDENTS[..3]))
        && !nodes.iter().take(4).any(|line| is(line, &ACCIDENTS));
    let victims = |lines: &[String]| lines.iter().take(5).filter(|l| is(l, &["40P01"])).count();
    let has_other_victim = (1..=victims(plain)).contains(&victims(nodes));
    let ends = !nodes.iter().any(|line| line.ends_with(STUCK));
    plain == nodes || ends && (is_spared || has_other_victim)
}

fn describe(seed: u64, said @ [plain, nodes]: &Both) -> String {
    let same = common_lines(said);
    let mut text = format!("seed {seed}:");
    for (who, lines) in [("", &plain[..same]), ("plain", &plain[same..]), ("nodes", &nodes[same..])]
    {
        lines.iter().for_each(|line| _ = write!(text, "\n    {who:5} {line}"));
    }
    text
}
