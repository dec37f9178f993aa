//! Clients of the servers that `mtm.init_cluster` makes nodes. What they committed between the comparison and the
//! cluster's beginning would be on one node only.

use super::members::connect_to_server;
use crate::pg::conn::{Conn, ConnError};
use crate::pg::{proc, xact};
use crate::report;
use pgrx::prelude::*;

/// Writers are refused meanwhile, so nobody's transaction is waited for without end.
pub const LIMIT_WAITS: &str = "SET lock_timeout = '30s'";
const LOOK_US: u64 = 50_000;

/// Open transactions: the number of each that has written, and words for it.
const OPEN: &str = "SELECT backend_xid::text, format('process %s (role %s, database %s)', pid, \
     coalesce(usename, 'none'), datname) FROM pg_stat_activity WHERE datname IS NOT NULL";

/// Lets the transactions end that have written so far. A new slot would wait for them, in all databases, and not say so.
///
/// # Errors
/// When the connection breaks.
pub fn await_open(node: usize, conn: &mut Conn) -> Result<(), ConnError> {
    let query = format!("{OPEN} AND backend_xid IS NOT NULL");
    let mut open = conn.query(&query, &[])?;
    for who in open.iter().filter_map(|row| row.get(1)?.as_ref()) {
        report::notice(format!("node {node}: waiting for the transaction of {who}"));
    }
    while !open.is_empty() {
        proc::wait(None, Some(LOOK_US));
        proc::check_interrupts();
        let still = conn.query(&query, &[])?;
        open.retain(|row| still.contains(row));
    }
    Ok(())
}

/// Who may have been in the way, if that is the error: a line for each.
pub fn in_the_way(conninfo: &str, error: &ConnError) -> String {
    if !matches!(error, ConnError::Server { sqlstate, .. } if sqlstate == "55P03") {
        return String::new();
    }
    let query = format!(
        "{OPEN} AND xact_start < now() - interval '25 s' UNION ALL \
         SELECT NULL, format('the prepared transaction %L', gid) FROM pg_prepared_xacts"
    );
    let open = connect_to_server(conninfo, &[]).and_then(|mut conn| conn.query(&query, &[]));
    let open = open.unwrap_or_default().into_iter().filter_map(|mut row| row.pop()?);
    open.fold(String::new(), |lines, who| lines + "\nopen there all the time: " + &who)
}

/// The extension may not be there yet, and a library of an earlier release lacks the function. The lock outlives the
/// transaction, and nothing else does.
const HOLD: &str = "BEGIN; DO $$ BEGIN \
     BEGIN CREATE FUNCTION pg_temp.mtm_hold_writers() RETURNS void LANGUAGE c AS 'multimaster', 'hold_writers_wrapper'; \
     EXCEPTION WHEN undefined_function THEN RETURN; END; \
     PERFORM pg_temp.mtm_hold_writers(); END $$; ROLLBACK";

/// While this exists, clients commit no writes in a server's database, unless it has become a node. It has a session of
/// its own, in which no function of theirs runs.
pub struct Held(Conn);

impl Held {
    /// # Errors
    /// When there is no connection, or a commit that has begun does not end.
    pub fn begin(conninfo: &str) -> Result<Self, ConnError> {
        let mut conn = connect_to_server(conninfo, &[])?;
        conn.query(LIMIT_WAITS, &[])?;
        conn.query(HOLD, &[])?;
        Ok(Self(conn))
    }

    /// # Errors
    /// When it has ended before its time.
    pub fn check(&mut self) -> Result<(), ConnError> {
        self.0.query("SELECT", &[]).map(drop)
    }

    /// When this returns they write again. A session that is only closed ends a moment later.
    pub fn end(mut self) {
        let _ = self.0.query("SELECT pg_advisory_unlock_all()", &[]);
    }
}

/// For [`Held`] only.
#[pg_extern]
fn hold_writers() {
    super::require_preload();
    super::require_superuser("make a node part of a multimaster cluster");
    xact::close_gate();
}
