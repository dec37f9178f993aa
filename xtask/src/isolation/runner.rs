//! Runs the permutations of a spec on some servers, and writes down what each step says and when it waits.
//!
//! After each step all sessions come to rest: each is idle, or waits. What has ended by then is written down in
//! the order in which it began, so that the text does not depend on who was faster.

use super::spec::{Spec, Turn};
use super::waits::{Observer, Process};
use super::workloads::Schedule;
use crate::cluster::Cluster;
use crate::pgsuite::servers::{TESTED, USER, visit};
use crate::session::Session;
use crate::wait::until;
use anyhow::{Context, Result, bail, ensure};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// The last line of a permutation in which a session is to go on, but waits.
pub(super) const STUCK: &str = "waits for ever";
/// Longer than the timeouts which specs expect to end a wait.
const TIMEOUTS: Duration = Duration::from_secs(4);
/// Within this time all sessions come to rest; one spec commits a million rows.
const PATIENCE: Duration = Duration::from_secs(300);

/// The `deadlock_timeout` of random schedules.
pub(super) const DEADLOCK: Duration = Duration::from_millis(30);
/// With these each session ends a random schedule.
pub(super) const LAST: [&str; 2] =
    ["COMMIT", "SELECT FROM pg_advisory_unlock_all() WHERE random() < 0"];

/// Removes what specs make.
const SWEEP: &str = r"SET client_min_messages = error; DO $$ DECLARE name text; BEGIN
    FOR name IN SELECT nspname FROM pg_namespace WHERE nspname !~ '^(pg_.*|information_schema|mtm)$' LOOP
        EXECUTE format('DROP SCHEMA %I CASCADE', name);
    END LOOP;
    FOR name IN SELECT rolname FROM pg_roles WHERE rolname ~ '^regress_' LOOP
        EXECUTE format('DROP OWNED BY %I; DROP ROLE %1$I', name);
    END LOOP;
    CREATE SCHEMA public; GRANT USAGE ON SCHEMA public TO PUBLIC;
END $$";

struct Client {
    name: String,
    session: Arc<Session>,
    process: Process,
}

/// A step whose end is not written down yet.
struct Running {
    turn: Turn,
    client: usize,
    name: String,
    said: Option<Vec<String>>,
    /// That it waits is written down.
    waits: bool,
}

/// The sessions of a spec.
pub(super) struct Runner<'a> {
    servers: &'a Cluster,
    spec: &'a Spec,
    observer: Observer,
    /// The last one sets up and tears down.
    clients: Vec<Client>,
    running: Vec<Running>,
    ended: Receiver<(usize, Vec<String>)>,
    ends: Sender<(usize, Vec<String>)>,
    lines: Vec<String>,
}

impl<'a> Runner<'a> {
    /// Connects the sessions to one server after the other.
    pub(super) fn new(servers: &'a Cluster, name: &str, spec: &'a Spec) -> Result<Self> {
        let places = spec.sessions.iter().enumerate().map(|(at, part)| (at, part.name.as_str()));
        let connect = |(at, part): (usize, &str)| {
            let node = at % servers.nodes.len();
            let session = open(servers, node, &format!("isolation/{name}/{part}"))?;
            let process = (node, session.backend()?);
            Ok(Client { name: part.to_owned(), session: Arc::new(session), process })
        };
        let clients = places.chain([(0, "control")]).map(connect).collect::<Result<_>>()?;
        let (observer, (ends, ended)) = (Observer::new(servers)?, channel());
        let (running, lines) = (Vec::new(), Vec::new());
        Ok(Self { servers, spec, observer, clients, running, ended, ends, lines })
    }

    /// What a permutation says, and whether it has left everything as the next one needs it.
    pub(super) fn run(&mut self, turns: &[Turn]) -> Result<(Vec<String>, bool)> {
        let is_clean = self.set_up()? && self.take(turns)? && self.tear_down()?;
        // Without a teardown the setup removes only what is there after the outcome that the spec expects.
        Ok((std::mem::take(&mut self.lines), is_clean && self.spec.teardown.is_some()))
    }

    /// Makes what all random schedules need.
    pub(super) fn prepared(self, sql: &str) -> Result<Self> {
        for client in &self.clients {
            client.session.run(&format!("SET deadlock_timeout = {}", DEADLOCK.as_millis()))?;
        }
        self.clients[self.spec.sessions.len()].session.run(sql)?;
        Ok(self)
    }

    /// As [`Self::run`], for statements of which nobody knows which ones wait: the later ones of a session are put
    /// off for as long. In the end all commit.
    pub(super) fn play(&mut self, schedule: &Schedule) -> Result<(Vec<String>, bool)> {
        ensure!(self.set_up()?, "{}", self.lines.join("\n"));
        self.lines.clear();
        let mut left = schedule.clone();
        for sql in LAST {
            left.extend((0..self.spec.sessions.len()).map(|client| (client, sql.to_owned())));
        }
        loop {
            let is_idle = |client| self.running.iter().all(|one| one.client != client);
            if let Some(at) = left.iter().position(|(client, _)| is_idle(*client)) {
                let (client, sql) = left.remove(at);
                let name = format!("{}: {sql}", self.clients[client].name);
                self.launch(client, name, &sql, Turn::default());
            } else if self.running.is_empty() || !self.hear(TIMEOUTS) {
                break;
            }
            self.settle_deadlocks()?;
            self.write_down();
            self.write_wait();
        }
        self.lines.extend(self.running.iter().map(|one| format!("{} {STUCK}", one.name)));
        let is_clean = self.running.is_empty() && self.tear_down()?;
        Ok((std::mem::take(&mut self.lines), is_clean))
    }

    /// As [`Self::settle`], and who begins to wait has looked for a deadlock: so it is the last one who finds it.
    fn settle_deadlocks(&mut self) -> Result<()> {
        loop {
            self.settle()?;
            let time = match self.running.iter().filter(|one| one.said.is_none()).count() {
                0 => return Ok(()),
                1 => 2 * DEADLOCK,
                _ => 6 * DEADLOCK,
            };
            if !self.hear(time) {
                return Ok(());
            }
        }
    }

    /// Ends the sessions, and removes whatever they have left.
    pub(super) fn sweep(self) -> Result<()> {
        sweep(self.servers)
    }

    fn set_up(&mut self) -> Result<bool> {
        let spec = self.spec;
        let common = spec.setups.iter().map(|sql| (spec.sessions.len(), sql));
        let own = spec.sessions.iter().enumerate();
        let own = own.filter_map(|(at, part)| Some((at, part.setup.as_ref()?)));
        self.one_by_one("setup", common.chain(own))
    }

    fn tear_down(&mut self) -> Result<bool> {
        let spec = self.spec;
        let all = spec.sessions.iter().map(|part| &part.teardown).chain([&spec.teardown]);
        let all = all.enumerate().filter_map(|(at, sql)| Some((at, sql.as_ref()?)));
        self.one_by_one("teardown", all)
    }

    /// `false` if one of them fails, or does not end.
    fn one_by_one(
        &mut self,
        what: &str,
        all: impl Iterator<Item = (usize, &'a String)>,
    ) -> Result<bool> {
        for (client, sql) in all {
            let (name, before) =
                (format!("{what} of {}", self.clients[client].name), self.lines.len());
            self.launch(client, name, sql, Turn { step: usize::MAX, ..Turn::default() });
            if !self.finish(client)?
                || self.lines[before..].iter().any(|l| l.starts_with("  ERROR"))
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// `false` if it cannot be done to its end.
    fn take(&mut self, turns: &[Turn]) -> Result<bool> {
        for turn in turns {
            let step = &self.spec.steps[turn.step];
            if !self.finish(step.session)? {
                return Ok(false);
            }
            let session = self.session_for(turn)?;
            self.launch_in(session, step.session, step.name.clone(), &step.sql, turn.clone());
            self.settle()?;
            // Whether its timeout has come by now, and has freed others, is chance.
            if !turn.timed {
                self.write_down();
            }
            self.write_wait();
        }
        while let Some(first) = self.running.first() {
            if !self.finish(first.client)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn launch(&mut self, client: usize, name: String, sql: &str, turn: Turn) {
        self.launch_in(Arc::clone(&self.clients[client].session), client, name, sql, turn);
    }

    /// The number of a process means something on its own server only: a step that cancels another one is given there.
    fn session_for(&self, turn: &Turn) -> Result<Arc<Session>> {
        let client = |step: usize| &self.clients[self.spec.steps[step].session];
        let cancels = self.spec.steps[turn.step].sql.contains("pg_cancel_backend");
        Ok(match turn.after.first().filter(|_| cancels) {
            Some(other) => Arc::new(open(self.servers, client(*other).process.0, "canceler")?),
            None => Arc::clone(&client(turn.step).session),
        })
    }

    fn launch_in(
        &mut self,
        session: Arc<Session>,
        client: usize,
        name: String,
        sql: &str,
        turn: Turn,
    ) {
        let (sql, ends) = (sql.to_owned(), self.ends.clone());
        // Nobody listens any more to a step that was given up.
        std::thread::spawn(move || drop(ends.send((client, said(&session, &sql)))));
        self.running.push(Running { turn, client, name, said: None, waits: false });
    }

    /// Waits for the end of what a session does, which only a timeout can bring by now; `false` if none does.
    fn finish(&mut self, client: usize) -> Result<bool> {
        let is_its = |running: &Running| running.client == client;
        while let Some(at) = self.running.iter().position(is_its) {
            self.settle()?;
            if self.has_ended(&self.running[at]) {
                self.write_down();
            } else if !self.hear(TIMEOUTS) {
                self.lines.push(format!("{} {STUCK}", self.running[at].name));
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns when each session is idle or waits.
    fn settle(&mut self) -> Result<()> {
        let (begun, mut pause) = (Instant::now(), Duration::from_millis(10));
        loop {
            let busy = self.running.iter().filter(|running| running.said.is_none());
            let busy: Vec<Process> = busy.map(|one| self.clients[one.client].process).collect();
            // The pause only spares the servers questions while they work.
            if busy.is_empty() || !self.hear(pause) && self.observer.all_wait(&busy)? {
                return Ok(());
            }
            if begun.elapsed() > PATIENCE {
                let (lines, seen) = (self.lines.join("\n"), self.observer.describe()?);
                bail!("{busy:?} neither end nor wait after\n{lines}\n{seen}");
            }
            pause = (pause * 3 / 2).min(Duration::from_millis(100));
        }
    }

    /// Whether a step has ended within this time.
    fn hear(&mut self, time: Duration) -> bool {
        let Ok((client, said)) = self.ended.recv_timeout(time) else { return false };
        if let Some(running) = self.running.iter_mut().find(|running| running.client == client) {
            running.said = Some(said);
        }
        true
    }

    fn has_ended(&self, one: &Running) -> bool {
        let holds =
            |other: &Running| other.said.is_none() && one.turn.after.contains(&other.turn.step);
        one.said.is_some() && !self.running.iter().any(holds)
    }

    fn write_wait(&mut self) {
        if let Some(last) = self.running.last_mut().filter(|last| !last.waits) {
            last.waits = true;
            self.lines.push(format!("{} waits", last.name));
        }
    }

    /// The step that was begun last comes first: it has ended the waits of the others.
    fn write_down(&mut self) {
        loop {
            let ended = (0..self.running.len()).filter(|at| self.has_ended(&self.running[*at]));
            let Some(at) = ended.min_by_key(|at| self.running[*at].waits) else { return };
            let one = self.running.remove(at);
            self.lines.push(format!("{} {}", one.name, if one.waits { "goes on" } else { "ends" }));
            let session = &self.clients[one.client].session;
            let heard = session.notifications().into_iter();
            let heard = heard.map(|(channel, payload)| format!("NOTIFY {channel} '{payload}'"));
            // Some specs write to catalogs, of which a node is meant to warn.
            let counts = |line: &String| !line.contains("direct changes of system catalog");
            let all =
                session.notices().into_iter().filter(counts).chain(one.said.into_iter().flatten());
            self.lines.extend(all.chain(heard).map(|line| format!("  {line}")));
        }
    }
}

/// Ends all sessions of tests, and removes whatever they have left.
pub(super) fn sweep(servers: &Cluster) -> Result<()> {
    let ours = "FROM pg_stat_activity WHERE application_name LIKE 'isolation/%'";
    let end = format!("SELECT count(pg_terminate_backend(pid)) {ours}");
    for node in &servers.nodes {
        let session = visit(node)?;
        until("the sessions have ended", PATIENCE, || {
            Ok((session.one(&end)? == "0").then_some(()))
        })?;
    }
    let session = open(servers, 0, "sweeper")?;
    until("what the spec has left is removed", PATIENCE, || {
        let prepared = "SELECT quote_literal(gid) FROM pg_prepared_xacts WHERE gid !~ '^MTM-'";
        for gid in session.run(prepared)?.into_iter().flatten().flatten() {
            session.run(&format!("ROLLBACK PREPARED {gid}"))?;
        }
        Ok(Some(session.run(SWEEP).map(drop)?))
    })
}

pub(super) fn open(servers: &Cluster, node: usize, application: &str) -> Result<Session> {
    let port = servers.nodes[node].port;
    let place = format!("host=127.0.0.1 port={port} dbname={TESTED} user={USER}");
    let session = Session::open(&format!("{place} application_name='{application}'"));
    Ok(session.with_context(|| format!("connecting as {application}"))?.patience(2 * PATIENCE))
}

/// Details of errors are left out: they name processes and nodes.
fn said(session: &Session, sql: &str) -> Vec<String> {
    match session.transcript(sql) {
        Ok(lines) => lines,
        Err(error) => vec![format!("ERROR {}: {}", error.state, error.message)],
    }
}
