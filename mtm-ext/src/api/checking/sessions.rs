//! Sessions on all nodes, which are asked at the same time.

use crate::pg::conn::{Conn, ConnError, Rows};
use crate::pg::{bgworker, node_sessions, proc, shmem};
use crate::{cluster, guc, machine, report};
use mtm_core::{Instant, NodeId, NodeSet};
use pgrx::PgSqlErrorCode;

/// What is to be set on other nodes. A schema change may wait for us on one node while we wait for it on
/// another: then it goes first, and we begin anew. The server there notices when we are gone.
const SETTINGS: &str = "SET client_min_messages = error; SET search_path = pg_catalog, pg_temp; \
     SET lock_timeout = '500ms'; SET statement_timeout = 0; SET idle_session_timeout = 0; \
     SET idle_in_transaction_session_timeout = 0; SET client_connection_check_interval = '1s'; \
     SET DateStyle = ISO, YMD; SET IntervalStyle = postgres; SET TimeZone = 'UTC'; \
     SET extra_float_digits = 1; SET bytea_output = hex; SET xmloption = content; \
     SET lc_monetary = 'C'; SET standard_conforming_strings = on; SET quote_all_identifiers = off; \
     SET default_transaction_read_only = off; SET row_security = on";

/// A session on a node, in a transaction with a snapshot.
#[derive(Debug)]
pub struct Session {
    pub node: NodeId,
    /// Name of its exported snapshot.
    pub snapshot: String,
    conn: Conn,
}

/// One session on each node that takes part, in the order of their numbers.
#[derive(Debug)]
pub struct Sessions(pub Vec<Session>);

/// An error, and the node that it came from.
pub type Failure = (NodeId, ConnError);

impl Sessions {
    /// Connects to these nodes.
    pub fn open(nodes: NodeSet) -> Self {
        let open = |node: NodeId| {
            let keywords = [("application_name", "mtm_check"), ("client_encoding", "UTF8")];
            let conninfo = shmem::conninfo(node);
            let conn = node_sessions::connect(node, &conninfo, &keywords, guc::connect_timeout());
            let conn = conn.unwrap_or_else(|error| fail(&(node, error)));
            Session { node, snapshot: String::new(), conn }
        };
        let mut sessions = Self(nodes.iter().map(open).collect());
        sessions.must(SETTINGS);
        sessions
    }

    /// The place of this node's.
    pub fn own(&self) -> usize {
        let me = shmem::header().me();
        self.0.iter().position(|session| Some(session.node) == me).unwrap_or(0)
    }

    /// Their nodes.
    pub fn nodes(&self) -> NodeSet {
        self.0.iter().map(|session| session.node).collect()
    }

    /// Asks all the same; an ERROR if one cannot answer.
    pub fn must(&mut self, sql: &str) -> Vec<Rows> {
        self.ask(sql).unwrap_or_else(|failure| fail(&failure))
    }

    /// Asks all the same, at the same time.
    ///
    /// # Errors
    /// With the first node that does not answer as it should. All have answered then.
    pub fn ask(&mut self, sql: &str) -> Result<Vec<Rows>, Failure> {
        ask(&mut self.0, sql)
    }
}

/// Asks all of these the same, at the same time.
///
/// # Errors
/// With the first node that does not answer as it should. All have answered then.
pub fn ask(sessions: &mut [Session], sql: &str) -> Result<Vec<Rows>, Failure> {
    ask_with(sessions, sql, &[])
}

/// The same with values for `$1` and so on.
///
/// # Errors
/// As [`ask`].
pub fn ask_with(
    sessions: &mut [Session],
    sql: &str,
    params: &[&str],
) -> Result<Vec<Rows>, Failure> {
    let nodes: Vec<NodeId> = sessions.iter().map(|session| session.node).collect();
    let answers = ask_each(sessions, sql, params);
    nodes.into_iter().zip(answers).map(|(node, answer)| answer.map_err(|e| (node, e))).collect()
}

/// The same; returns what each of them says.
pub fn ask_each(
    sessions: &mut [Session],
    sql: &str,
    params: &[&str],
) -> Vec<Result<Rows, ConnError>> {
    let mut watch = Watch::new(sessions.iter().map(|session| session.node).collect());
    let sent: Vec<_> =
        sessions.iter_mut().map(|session| session.conn.send_with(sql, params)).collect();
    let hear = |(session, sent): (&mut Session, Result<(), ConnError>)| {
        sent.and_then(|()| session.conn.hear(|| watch.look()))
    };
    sessions.iter_mut().zip(sent).map(hear).collect()
}

impl Session {
    /// Asks this one only.
    ///
    /// # Errors
    /// When it does not answer as it should.
    pub fn ask(&mut self, sql: &str) -> Result<Rows, Failure> {
        let answer = ask_each(core::slice::from_mut(self), sql, &[]).remove(0);
        answer.map_err(|error| (self.node, error))
    }
}

/// Looks whether answers can still come from all who were asked: a server that stands still does not close
/// its connections, and another one may have work for hours.
struct Watch {
    nodes: NodeSet,
    /// Since when this node does not hear one of them.
    silent_since: Option<Instant>,
}

impl Watch {
    const fn new(nodes: NodeSet) -> Self {
        Self { nodes, silent_since: None }
    }

    /// An ERROR if that is not so.
    fn look(&mut self) {
        let look = machine::look(|machine| {
            (machine.membership().current().generation.members, cluster::missing(machine))
        });
        let (members, missing) = look.unwrap_or_default();
        let (gone, now) = (self.nodes.difference(members), proc::now());
        let silent = self.nodes.intersection(missing);
        self.silent_since = self.silent_since.or(Some(now)).filter(|_| !silent.is_empty());
        let for_us = self.silent_since.map_or(0, |since| now.since(since));
        let late = if for_us > cluster::patience_us() { silent } else { NodeSet::EMPTY };
        if let Some(node) = gone.union(late).lowest() {
            fail(&(node, ConnError::Connection("connection to the node was lost".to_owned())));
        }
    }
}

/// How long to begin anew when a lock was not to be had in time, in microseconds.
const PATIENCE_US: u64 = 30_000_000;

/// Whether to try again what began at `start`: all that it needed was a lock.
pub fn may_begin_anew((_, error): &Failure, start: Instant) -> bool {
    matches!(error, ConnError::Server { sqlstate, .. } if sqlstate == "55P03")
        && proc::now().since(start) < PATIENCE_US
}

/// Raises what a node has answered, as if it had happened here.
pub fn fail((node, error): &Failure) -> ! {
    match error {
        ConnError::Server { message, sqlstate, .. } if sqlstate == "57P01" => {
            fail(&(*node, ConnError::Connection(message.clone())))
        }
        ConnError::Connection(_) => report::error(
            PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE,
            format!("could not ask node {node}: {}", error.for_user()),
            "",
            "When the node is online again, or left out by the others, try again.",
        ),
        ConnError::Server { sqlstate, message, detail, hint } => {
            let hint = match &sqlstate[..] {
                "42883" if message.contains("mtm.") => "Run ALTER EXTENSION multimaster UPDATE.",
                "55P03" => {
                    "A schema change is under way, or this transaction itself holds the lock."
                }
                _ => hint,
            };
            let space = if detail.is_empty() { "" } else { " " };
            let detail = format!("{detail}{space}The error is from node {node}.");
            report::error(bgworker::code(sqlstate), message.clone(), &detail, hint)
        }
    }
}
