//! Sessions on the other nodes, in which they do their part of a statement at the same time.

use super::roles::Roles;
use crate::pg::awaits_sessions::AwaitsSessions;
use crate::pg::callbacks::callbacks;
use crate::pg::conn::{Answer, Conn, ConnError};
use crate::pg::proc::{self, Interest};
use crate::pg::{bgworker, node_sessions, session, shmem, sqlrun};
use crate::{guc, report};
use mtm_core::{Instant, NodeId, NodeSet};
use mtm_logrep::ddl::{Flags, Message, Statement};
use mtm_node::protocol::Protocol;
use pgrx::{PgSqlErrorCode, pg_sys};

/// How often to look who is still a member, in microseconds.
const LOOK_US: u64 = 200_000;
/// For how long a member may refuse connections, in microseconds: it is just starting, or about to be
/// left out.
const PATIENCE_US: u64 = 15_000_000;

/// Ends the session when this one has gone, also in the middle of its work.
const PREPARE: &str = concat!(
    "SET client_connection_check_interval = '500ms'; SET statement_timeout = 0; \
     SET idle_session_timeout = 0; ",
    known_from_library!("PROCEDURE pg_temp.mtm_index_step(bytea)", "index_step_wrapper")
);

/// With the type no namesake fits better: users' functions may have run in the session.
const CALL: &str = "CALL pg_temp.mtm_index_step($1::pg_catalog.bytea)";

/// What the other members do of a statement.
#[derive(Default)]
pub(super) struct Peers {
    /// Not they, but another session of this node does it.
    is_here: bool,
    /// What they do.
    step: Option<Statement>,
    /// As whom, unless they only wait.
    roles: Option<Roles>,
    sessions: Vec<Session>,
    /// Since when some member has no session.
    lacking: Option<Instant>,
}

struct Session {
    node: NodeId,
    conn: Conn,
    done: bool,
}

impl Peers {
    /// All members begin with a step in which they only wait.
    pub(super) fn begin(step: Statement) -> Self {
        Self::start_all(step, None, false)
    }

    /// All members begin with a step for which they need its roles.
    pub(super) fn begin_as(roles: Roles, step: Statement) -> Self {
        Self::start_all(step, Some(roles), false)
    }

    /// Another session of this node begins with the step.
    pub(super) fn here(step: Statement) -> Self {
        Self::start_all(step, None, true)
    }

    /// Members of the current generation except this node; or this one alone.
    fn members(&self) -> NodeSet {
        if self.is_here {
            return shmem::header().me().map_or(NodeSet::EMPTY, NodeSet::only);
        }
        shmem::other_members()
    }

    fn start_all(step: Statement, roles: Option<Roles>, is_here: bool) -> Self {
        let mut peers =
            Self { is_here, step: Some(step), roles, sessions: Vec::new(), lacking: None };
        for node in peers.members() {
            match peers.start(node) {
                Ok(session) => peers.sessions.push(session),
                Err(error) => refuse(node, &error),
            }
        }
        peers
    }

    /// Members without a session, because they were lost or have come back, begin now.
    fn join(&mut self, members: NodeSet) {
        let has = |node: &NodeId| self.sessions.iter().any(|session| session.node == *node);
        let lacking: Vec<NodeId> = members.iter().filter(|node| !has(node)).collect();
        if lacking.is_empty() {
            self.lacking = None;
            return;
        }
        // On the wrong side of a broken network nobody can be waited for.
        (callbacks().refuse_unless_online)();
        let since = *self.lacking.get_or_insert_with(proc::now);
        for node in lacking {
            match self.start(node) {
                Ok(session) => self.sessions.push(session),
                Err(error) if proc::now().since(since) > PATIENCE_US => refuse(node, &error),
                Err(_) => {}
            }
        }
    }

    fn start(&self, node: NodeId) -> Result<Session, ConnError> {
        let keywords = [("application_name", session::ADMIN)];
        let timeout = guc::connect_timeout();
        let mut conn = node_sessions::connect(node, &shmem::conninfo(node), &keywords, timeout)?;
        conn.query(PREPARE, &[])?;
        // It counts for the waits there as it does for those here.
        let limit = sqlrun::setting(c"lock_timeout");
        conn.query("SELECT pg_catalog.set_config('lock_timeout', $1, false)", &[&limit])?;
        let mut step = self.step.clone().expect("who starts sessions has a step");
        if let Some(roles) = self.roles {
            roles.lock();
            step = roles.put_into(&step);
            let told = tell_roles(&mut conn, &step);
            roles.unlock();
            match told {
                Err(ConnError::Server { sqlstate, message, detail, .. }) if !ends(&sqlstate) => {
                    fail(node, &sqlstate, &message, &detail);
                }
                told => told?,
            }
        }
        conn.send_with(CALL, &[&argument(step)])?;
        Ok(Session { node, conn, done: false })
    }

    /// All have built a lenient index, and are to enforce it now. Who begins anew does so from the start.
    pub(super) fn end_lenience(&mut self) {
        if let Some(step) = &mut self.step {
            step.flags = Flags::NONE;
        }
        let end = crate::pg::conn::bytea(&Message::End.encode());
        self.sessions.retain_mut(|session| {
            core::mem::take(&mut session.done) && session.conn.send_with(CALL, &[&end]).is_ok()
        });
    }

    /// Waits until every member has done its part; an ERROR when one cannot. Who is left out
    /// meanwhile catches up, and who comes back in time begins anew.
    pub(super) fn wait(&mut self) {
        let text = self.step.as_ref().map(|step| step.text.clone());
        if text.is_some() {
            self.wait_for(|| text.clone());
        }
    }

    /// The same for a step whose objects others can rename or take away meanwhile, so that a member would look
    /// for them for ever. `text` says what the step is called now, or that nothing is left to do. Inside a
    /// transaction.
    pub(super) fn wait_for(&mut self, text: impl Fn() -> Option<Vec<u8>>) {
        let mut seen =
            (!self.is_here).then(|| AwaitsSessions::begin(shmem::Errand::Step(proc::now())));
        loop {
            // SAFETY: inside a transaction: others' changes are read as of now.
            unsafe { pg_sys::AcceptInvalidationMessages() };
            let Some(text) = text() else { return };
            if let Some(step) = self.step.as_mut().filter(|step| step.text != text) {
                step.text = text;
                self.sessions.retain(|session| session.done);
            }
            if self.look() {
                return;
            }
            seen.iter_mut().for_each(AwaitsSessions::heed_deadlocks);
            // Who builds another index here waits for older snapshots, and its origin for him.
            // SAFETY: no catalog is being read; the next look-up takes a new one.
            unsafe { pg_sys::InvalidateCatalogSnapshot() };
            let waits = self.sessions.iter().find(|session| !session.done);
            let interest = waits.map(|session| session.interest());
            proc::wait(interest, Some(LOOK_US));
            proc::check_interrupts();
        }
    }

    /// Whether every member has done its part by now; an ERROR when one cannot.
    pub(super) fn look(&mut self) -> bool {
        let members = self.members();
        self.sessions.retain(|session| members.contains(session.node));
        let mut lost = Vec::new();
        for session in &mut self.sessions {
            match session.is_done() {
                Ok(done) => session.done = done,
                Err(ConnError::Server { sqlstate, message, detail, .. }) if !ends(&sqlstate) => {
                    fail(session.node, &sqlstate, &message, &detail);
                }
                Err(_) => lost.push(session.node),
            }
        }
        self.sessions.retain(|session| !lost.contains(&session.node));
        self.join(members);
        self.sessions.len() == members.len() && self.sessions.iter().all(|session| session.done)
    }
}

impl Session {
    fn interest(&self) -> Interest {
        Interest { fd: self.conn.fd(), read: true, write: false }
    }

    fn is_done(&mut self) -> Result<bool, ConnError> {
        self.conn.consume()?;
        loop {
            match self.conn.answer()? {
                Answer::Waits { .. } => return Ok(false),
                Answer::Part(Some(result)) => result.is_good()?,
                Answer::Part(None) => return Ok(true),
            }
        }
    }
}

/// A step as a `bytea`. It has the session's settings, so it is no part of a text that `current_query()` shows.
fn argument(step: Statement) -> String {
    crate::pg::conn::bytea(&Message::Statement(step).encode())
}

/// Lets a member find the roles while nobody can rename them, by a step without a text. Older releases know none.
fn tell_roles(conn: &mut Conn, step: &Statement) -> Result<(), ConnError> {
    if session::writes(Protocol::THIRD) {
        // Nobody looks meanwhile whether it is still a member.
        conn.limit_waits(Some(PATIENCE_US));
        conn.query(CALL, &[&argument(Statement { text: Vec::new(), ..step.clone() })])?;
        conn.limit_waits(None);
    }
    Ok(())
}

/// Whether the server says with this that it, or the session, is being ended.
fn ends(sqlstate: &str) -> bool {
    sqlstate.starts_with("57P")
}

fn fail(node: NodeId, sqlstate: &str, message: &str, detail: &str) -> ! {
    let space = if detail.is_empty() { "" } else { " " };
    bgworker::raise(sqlstate, message, &format!("{detail}{space}Node {node} says so."))
}

fn refuse(node: NodeId, error: &ConnError) -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE,
        format!("could not connect to node {node}: {}", error.for_user()),
        "Every node builds and drops its indexes itself.",
        "Try again when all nodes are online.",
    )
}
