//! Bringing the sequences of several nodes to a standstill, while their clients go on working.
//!
//! Each node's part is in [`crate::sequences`].

use crate::pg::conn::{Conn, ConnError};
use crate::pg::{proc, shmem};
use crate::sequences;
use mtm_core::{NodeId, NodeSet};

/// `lock_not_available`.
pub const LOCKED: &str = "55P03";
/// `deadlock_detected`.
const DEADLOCK: &str = "40P01";
/// How long to try, and how long to let others go on in between, in microseconds.
pub const WITHIN_US: u64 = 60_000_000;
const PAUSE_US: u64 = 500_000;
/// How long writers are kept waiting in one attempt: twice as long as transactions with sequences were seen to take, within
/// these bounds.
const LEAST_US: u64 = 500_000;
pub const MOST_US: u64 = 10_000_000;
/// How often to look whether these have ended.
const LOOK_US: u64 = 20_000;

/// The node that failed, and how.
pub type Failure = (NodeId, ConnError);
/// A session on each node.
pub type Conns = Vec<(NodeId, Conn)>;

/// Does `work`, which locks all sequences, in a transaction on each of `nodes`; again while it meets a lock, `within_us`.
/// It ends with [`commit`], and may go on in the same sessions.
pub fn at_a_standstill<R>(
    nodes: NodeSet,
    within_us: u64,
    work: impl Fn(&mut Conns) -> Result<R, Failure>,
) -> Result<R, Failure> {
    let (start, mut limit_us) = (proc::now(), LEAST_US);
    let mut attempt = || {
        let mut conns = connect_each(nodes)?;
        limit_us = limit_us.max(2 * await_users(&mut conns)?);
        begin(&mut conns, limit_us)?;
        work(&mut conns)
    };
    loop {
        match attempt() {
            Err((_, ConnError::Server { sqlstate, .. }))
                if [LOCKED, DEADLOCK].contains(&&*sqlstate)
                    && proc::now().since(start) < within_us =>
            {
                proc::wait(None, Some(PAUSE_US));
                proc::check_interrupts();
            }
            result => return result,
        }
    }
}

/// Waits for the transactions that have taken values, and keeps nobody waiting: one that stays open shall stop no writer.
/// Returns how long that took.
fn await_users(conns: &mut Conns) -> Result<u64, Failure> {
    const USERS: &str = "SELECT COALESCE(pg_catalog.array_agg(DISTINCT virtualtransaction), '{}'), pg_catalog.min(pid) \
         FROM pg_catalog.pg_locks JOIN pg_catalog.pg_class AS c ON c.oid = relation \
         JOIN pg_catalog.pg_database AS d ON d.oid = database AND datname = pg_catalog.current_database() \
         WHERE relkind = 'S' AND relpersistence <> 't' AND granted AND mode <> 'AccessShareLock' \
           AND ($1 = '' OR virtualtransaction = ANY (NULLIF($1, '')::pg_catalog.text[]))";
    const NOBODY: &str = "{}";
    let began = proc::now();
    let mut users = vec![String::new(); conns.len()];
    loop {
        let mut busy = None;
        for ((node, conn), users) in
            conns.iter_mut().zip(&mut users).filter(|(_, of)| *of != NOBODY)
        {
            let rows = conn.query(USERS, &[users]).map_err(|error| (*node, error))?;
            let mut row = rows.into_iter().flatten();
            *users = row.next().flatten().unwrap_or_else(|| NOBODY.to_owned());
            if users != NOBODY {
                busy = Some((*node, row.next().flatten()));
            }
        }
        let waited_us = proc::now().since(began);
        let Some((node, pid)) = busy else { return Ok(waited_us.min(MOST_US / 2)) };
        if waited_us > MOST_US / 2 {
            let who = pid.map_or_else(
                || "a prepared transaction".to_owned(),
                |pid| format!("process {pid}"),
            );
            let (sqlstate, message) =
                (LOCKED.to_owned(), format!("{who} uses a sequence and does not end"));
            let (detail, hint) = Default::default();
            return Err((node, ConnError::Server { sqlstate, message, detail, hint }));
        }
        proc::wait(None, Some(LOOK_US));
        proc::check_interrupts();
    }
}

/// Everybody goes in the order of numbers, so that two of these do not wait for each other.
fn connect_each(nodes: NodeSet) -> Result<Conns, Failure> {
    let connect = |node: NodeId| {
        let conn = super::members::connect_to_node(node, &shmem::conninfo(node));
        conn.map(|conn| (node, conn)).map_err(|error| (node, error))
    };
    nodes.iter().map(connect).collect()
}

fn begin(conns: &mut Conns, limit_us: u64) -> Result<(), Failure> {
    // A sequence that is being created is seen by nobody else, and has its old share. Its row here shows that.
    const AWAIT_NEW: &str = "LOCK mtm.sequence_definitions IN SHARE ROW EXCLUSIVE MODE";
    let limit = sequences::STANDSTILL_US.to_string_lossy();
    // Writers of all nodes wait for this commit. A standby gets a share of its own when it is promoted.
    let settings = format!(
        "SET synchronous_commit = local; SET client_min_messages = error; \
         SET lock_timeout = '500ms'; SET {limit} = {limit_us}"
    );
    for (node, conn) in conns {
        let at = |error| (*node, error);
        conn.query(&settings, &[]).map_err(at)?;
        conn.query("BEGIN", &[]).map_err(at)?;
        conn.query(AWAIT_NEW, &[]).map_err(at)?;
    }
    Ok(())
}

/// Ends the standstill.
pub fn commit(conns: &mut Conns) -> Result<(), Failure> {
    for (node, conn) in conns {
        conn.query("COMMIT", &[]).map_err(|error| (*node, error))?;
    }
    Ok(())
}
