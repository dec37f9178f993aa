//! Random schedules whose sessions do not take turns, for what goes wrong only within a moment.
//!
//! No order can be compared then. But in READ COMMITTED nodes have no reason for an error that one server never has.

use super::random::Options;
use super::runner::{self, DEADLOCK};
use super::workloads::{READ_COMMITTED, Schedule, Workload};
use crate::cluster::Cluster;
use crate::session::{Session, SqlError};
use crate::torture::dice::Dice;
use anyhow::{Result, ensure};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A statement that takes so long waits for ever.
const TIMEOUT: &str = "10s";
/// How the codes of errors begin that no statement deserves by what it says.
const UNDESERVED: [&str; 7] = ["08", "0A", "40", "53", "57", "58", "XX"];

/// A statement that has ended.
struct Step {
    begun: Duration,
    ended: Duration,
    line: String,
    error: Option<SqlError>,
}

/// What has happened on some servers.
#[derive(Default)]
struct Outcome {
    statements: usize,
    deadlocks: usize,
    /// By their text without digits: how many, and the shortest way to one.
    errors: BTreeMap<String, (usize, Vec<String>)>,
}

/// What there is to say if nodes have no errors of their own.
pub(super) fn compare(
    [plain, nodes]: [&Cluster; 2],
    workload: &Workload,
    options: Options,
) -> Result<String> {
    let on = |servers| move || play_all(servers, workload, options);
    let [expected, mut found] = super::side_by_side(on(plain), on(nodes))?;
    found.errors.retain(|error, _| !expected.errors.contains_key(error));
    let summary = format!(
        " ({} statements; {} deadlocks, {} on one server)",
        found.statements, found.deadlocks, expected.deadlocks
    );
    let errors = found.errors.iter().map(|(error, (count, lines))| {
        format!("\n    {count} times {error}\n      {}", lines.join("\n      "))
    });
    ensure!(found.errors.is_empty(), "only on nodes{summary}:{}", String::from_iter(errors));
    Ok(summary)
}

fn play_all(servers: &Cluster, workload: &Workload, options: Options) -> Result<Outcome> {
    let open = |at: usize| {
        let name = format!("isolation/s{}", at + 1);
        let session = runner::open(servers, at % servers.nodes.len(), &name)?;
        let search = DEADLOCK.as_millis();
        session.run(&format!("SET deadlock_timeout = {search}"))?;
        session.run(&format!("SET statement_timeout = '{TIMEOUT}'"))?;
        Ok(session)
    };
    let play_each = || {
        let sessions = (0..options.sessions.into()).map(open).collect::<Result<Vec<_>>>()?;
        sessions[0].run(&workload.once.join(";"))?;
        let mut outcome = Outcome::default();
        for seed in options.seeds() {
            sessions[0].run(&workload.before.join(";"))?;
            let schedule = workload.draw(READ_COMMITTED, sessions.len(), &mut Dice::new(seed));
            outcome.add(&play(&sessions, &schedule));
        }
        Ok(outcome)
    };
    let outcome = play_each();
    runner::sweep(servers)?;
    outcome
}

/// The steps of all sessions, in the order in which they began.
fn play(sessions: &[Session], schedule: &Schedule) -> Vec<Step> {
    let start = Instant::now();
    let step = |at: usize, sql: &str| {
        let (begun, error, ended) = (start.elapsed(), sessions[at].run(sql).err(), start.elapsed());
        let [from, to] = [begun, ended].map(|time| time.as_secs_f64() * 1000.0);
        let state = error.as_ref().map_or("", |error| &error.state);
        let line = format!("{from:6.1} {to:6.1} ms {state:5} s{}: {sql}", at + 1);
        Step { begun, ended, line, error }
    };
    let steps_of = |at: usize| {
        let own = schedule.iter().filter(|(session, _)| *session == at).map(|(_, sql)| &sql[..]);
        own.chain(runner::LAST).map(|sql| step(at, sql)).collect::<Vec<_>>()
    };
    let mut steps: Vec<Step> = std::thread::scope(|scope| {
        let all: Vec<_> = (0..sessions.len()).map(|at| scope.spawn(move || steps_of(at))).collect();
        let ended = all.into_iter().map(std::thread::ScopedJoinHandle::join);
        ended.flat_map(|one| one.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    });
    steps.sort_by_key(|step| step.begun);
    steps
}

impl Outcome {
    fn add(&mut self, steps: &[Step]) {
        self.statements += steps.len();
        for step in steps {
            let Some(error) = &step.error else { continue };
            self.deadlocks += usize::from(error.state == "40P01");
            if !UNDESERVED.iter().any(|begin| error.state.starts_with(begin)) {
                continue;
            }
            let text = format!("{}: {}", error.state, error.message.replace(char::is_numeric, ""));
            let before = steps.iter().filter(|other| other.begun <= step.ended);
            let lines = before.map(|other| other.line.clone()).chain([error.detail.clone()]);
            let lines: Vec<_> = lines.collect();
            let (count, shortest) = self.errors.entry(text).or_default();
            if *count == 0 || lines.len() < shortest.len() {
                *shortest = lines;
            }
            *count += 1;
        }
    }
}
