//! Writers of the old side wait for a moment, or are refused from then on: specs/adr/0320.

use super::sides::{WRITABLE, is_node};
use super::{gate, names, nodes};
use crate::sql::{Node, Session};
use anyhow::{Context, Result, ensure};
use std::iter;
use std::time::{Duration, Instant};

/// How long all locks may take together, in ms, try by try. Up to `deadlock_timeout` (1 s) nobody who waits
/// for us meanwhile is told that this is a deadlock. After it the server makes an autovacuum give way.
const TRIES: [u64; 8] = [900, 900, 900, 900, 900, 2000, 900, 2000];
/// Applications work between two tries.
const PAUSE: Duration = Duration::from_secs(1);

/// Our own deadlocks are found first, where we may say so. Locks of a node stay on it.
const SETTINGS: &str = "SET client_min_messages = warning; \
     SELECT pg_catalog.set_config('deadlock_timeout', '100ms', false), \
            pg_catalog.set_config('multimaster.row_locks', 'off', false) \
       FROM pg_catalog.pg_roles WHERE rolname = current_user AND rolsuper";
/// The server lets writers go when it hears nothing for 4 s, and a lost commit cannot come back.
const BEGIN: &str = "BEGIN; SET LOCAL idle_in_transaction_session_timeout = '4s'; SET LOCAL synchronous_commit = on";
/// Between two statements that psql sends together: writers wait for one answer, not for hundreds.
pub(super) const AT_ONCE: &str = " \\; ";
/// Our triggers fire for all, and one that follows the other side must get past them.
pub(super) const LETS_FOLLOWER_PASS: &str = "IF current_setting('session_replication_role') = 'replica' THEN \
     IF EXISTS (SELECT FROM pg_stat_subscription WHERE pid = pg_backend_pid() AND subname = 'mtm_move') THEN \
     RETURN NULL; END IF; END IF";
/// What writers hear in the end.
pub(super) const REFUSAL: &str = "RAISE EXCEPTION 'this database has moved to another place' \
     USING ERRCODE = '57P03', HINT = 'Connect to the new place and repeat the transaction.'";

/// Writers of the old side wait as long as this lives. Readers do not.
#[derive(Debug)]
pub(super) struct Hold {
    pub(super) session: Session,
    /// Of a cluster: sessions that keep the writers of the other nodes at the gate.
    gates: Option<Vec<Session>>,
    since: Instant,
    relations: Vec<String>,
}

impl Hold {
    /// # Errors
    /// When a transaction keeps its tables for long.
    pub(super) fn begin(old: &Node) -> Result<Self> {
        let (of_cluster, others) = (is_node(old)?, nodes::all_others(old)?);
        let open = |node: &Node| -> Result<Session> {
            let mut session = node.session()?;
            session.ask(SETTINGS).context("could not ask the old side")?;
            Ok(session)
        };
        let mut tries = TRIES.iter();
        loop {
            let mut gates = others.iter().map(open).collect::<Result<Vec<_>>>()?;
            let mut session = open(old)?;
            let relations = format!(
                "SELECT pg_catalog.format('%I.%I', n.nspname, c.relname) FROM {WRITABLE} ORDER BY c.oid"
            );
            let relations: Vec<_> = session.ask(&relations)?.into_iter().flatten().collect();
            for name in &relations {
                names::checked(name)?;
            }
            let since = Instant::now();
            let until = since + Duration::from_millis(tries.next().copied().unwrap_or(900));
            // The first one is always there.
            let all: String = relations.iter().map(|name| format!(", {name}")).collect();
            let tables = format!("LOCK TABLE mtm_move.identity{all} IN SHARE ROW EXCLUSIVE MODE");
            // The tables last: who has passed a gate needs them here to commit.
            let held = gates.iter_mut().try_for_each(|node| lock(node, gate::LOCK, until));
            match held.and_then(|()| lock(&mut session, &tables, until)) {
                Ok(()) => {
                    let gates = of_cluster.then_some(gates);
                    return Ok(Self { session, gates, since, relations });
                }
                Err(error) if tries.len() == 0 => {
                    return Err(error.context(
                        "writers could not be held, and go on where they are: a transaction keeps its tables \
                         for longer than a second. End it, or run this again at a quieter time",
                    ));
                }
                Err(_) => drop(gates),
            }
            std::thread::sleep(PAUSE);
        }
    }

    /// The rows that all nodes answer, or the one server.
    pub(super) fn ask_all(&mut self, sql: &str) -> Result<Vec<Vec<String>>> {
        let all = iter::once(&mut self.session).chain(self.gates.iter_mut().flatten());
        Ok(all.map(|session| session.ask(sql)).collect::<Result<Vec<_>>>()?.concat())
    }

    /// Writers go on; says how long the first of them may have waited.
    pub(super) fn release(mut self) -> Result<Duration> {
        self.ask_all("ROLLBACK").context("could not ask the old side")?;
        Ok(self.since.elapsed())
    }

    /// From now on writers are refused. Says how long the first of them may have waited.
    ///
    /// # Errors
    /// When they are not, or when nobody can say whether they are.
    pub(super) fn close(mut self) -> Result<Duration> {
        let goes_on = "writers could not be refused, and go on where they are";
        let mut all = vec![format!(
            "CREATE FUNCTION mtm_move.refuse() RETURNS trigger LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp \
             AS $f$ BEGIN {LETS_FOLLOWER_PASS}; {REFUSAL}; END $f$"
        )];
        if self.gates.is_some() {
            let open = self.session.ask(&gate::unguarded()).context(goes_on)?.concat();
            ensure!(
                open.is_empty(),
                "{goes_on}: {} changed meanwhile. Run this again",
                open.join(", ")
            );
            all.push(gate::CLOSE.to_owned());
        } else {
            all.extend(self.relations.iter().map(|table| trigger("CREATE", table, "refuse")));
        }
        self.session.ask(&all.join(AT_ONCE)).context(goes_on)?;
        self.session.ask("COMMIT").context(
            "nobody can say whether the switch has happened: run the same command again, which finds out which side \
             takes writes",
        )?;
        Ok(self.since.elapsed())
    }
}

/// Statements that let all writers of a table call one of our functions, also loaders that turn triggers off.
pub(super) fn trigger(create: &str, table: &str, function: &str) -> String {
    format!(
        "{create} TRIGGER mtm_moved BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON {table} \
         FOR EACH STATEMENT EXECUTE FUNCTION mtm_move.{function}(){AT_ONCE}\
         ALTER TABLE ONLY {table} ENABLE ALWAYS TRIGGER mtm_moved"
    )
}

/// Begins a transaction with a statement that takes locks, unless somebody keeps them until then.
fn lock(session: &mut Session, statement: &str, until: Instant) -> Result<()> {
    let patience = until.saturating_duration_since(Instant::now()).as_millis().max(1);
    let lock = format!(
        "{BEGIN}; SET LOCAL statement_timeout = {patience}; {statement}; SET LOCAL statement_timeout = '4s'"
    );
    session.ask(&lock).map(drop)
}
