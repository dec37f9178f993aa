//! Sessions on the other members, which wait there.

use crate::guc;
use crate::pg::conn::{Answer, Conn, ConnError};
use crate::pg::proc::{self, Interest};
use crate::pg::{node_sessions, session, shmem};
use core::fmt::Write;
use mtm_core::{Instant, NodeId, NodeSet};

/// A session without work ends after this time; the statement below says twice of it.
pub(super) const IDLE_US: u64 = 5_000_000;
/// How long a node may take to answer before its users are not waited for, in seconds.
const PATIENCE_S: i32 = 3;

/// Ends the session soon after this one, also while it waits. That is no news for the log.
const SETTINGS: &str = "SET log_min_messages = panic; SET client_connection_check_interval = '500ms'; \
     SET statement_timeout = 0; SET lock_timeout = 0; SET idle_session_timeout = '10s'; ";
const PREPARE: &str =
    known_from_library!("PROCEDURE pg_temp.mtm_await_users(bytea)", "await_users_wrapper");

struct Session {
    node: NodeId,
    /// See [`shmem::way`].
    way: u32,
    conn: Conn,
    waits: bool,
    /// When it was given work.
    used: Instant,
}

/// They stay for the next statement.
#[derive(Default)]
pub(super) struct Sessions {
    all: Vec<Session>,
}

impl Sessions {
    /// Every member begins to wait. For those that cannot be reached the rules for conflicts have to do.
    pub(super) fn begin(&mut self, members: NodeSet, payload: &[u8]) {
        let mut call = "CALL pg_temp.mtm_await_users(pg_catalog.decode('".to_owned();
        for byte in payload {
            let _ = write!(call, "{byte:02x}");
        }
        call.push_str("', 'hex'))");
        self.all.retain(|session| {
            proc::now().since(session.used) < IDLE_US && session.way == shmem::way(session.node)
        });
        for node in members.iter() {
            let way = shmem::way(node);
            if !self.all.iter().any(|session| session.node == node)
                && let Ok(conn) = connect(node, PREPARE)
            {
                self.all.push(Session { node, way, conn, waits: false, used: proc::now() });
            }
        }
        self.all.retain_mut(|session| {
            session.used = proc::now();
            session.waits = true;
            session.conn.send(&call).is_ok()
        });
    }

    /// The next one that still waits. Who was left out, or has gone, is not asked any more: its users have
    /// gone with it.
    pub(super) fn next(&mut self, members: NodeSet) -> Option<(NodeId, Interest)> {
        self.all.retain(|session| members.contains(session.node));
        self.all.retain_mut(|session| session.look().is_ok());
        let waits = self.all.iter().find(|session| session.waits)?;
        Some((waits.node, Interest { fd: waits.conn.fd(), read: true, write: false }))
    }
}

impl Session {
    fn look(&mut self) -> Result<(), ConnError> {
        if self.waits {
            self.conn.consume()?;
        }
        while self.waits {
            match self.conn.answer()? {
                Answer::Waits { .. } => break,
                Answer::Part(Some(result)) => result.is_good()?,
                Answer::Part(None) => self.waits = false,
            }
        }
        Ok(())
    }
}

/// Opens a session, and runs `prepare` in it.
pub(super) fn connect(node: NodeId, prepare: &str) -> Result<Conn, ConnError> {
    let keywords = [("application_name", session::ADMIN)];
    let timeout = guc::connect_timeout_s(1).cast_signed().min(PATIENCE_S);
    let mut conn = node_sessions::connect(node, &shmem::conninfo(node), &keywords, timeout)?;
    conn.limit_waits(Some(PATIENCE_S as u64 * 1_000_000));
    conn.query(&[SETTINGS, prepare].concat(), &[])?;
    Ok(conn)
}
