//! Snapshots of all nodes that show the same transactions.

use super::sessions::{Failure, Sessions, ask, fail};
use crate::api::members::refuse;
use crate::api::require_preload;
use crate::pg::conn::Rows;
use crate::pg::{proc, shmem};
use crate::{cluster, machine, report};
use mtm_core::NodeSet;

/// How long commits wait at most, in milliseconds: a few are enough, unless the machine is busy or who
/// asked is gone.
const PAUSE_MS: u32 = 150;
const LONGEST_PAUSE_MS: u32 = 600;
/// How long to try, in microseconds.
const PATIENCE_US: u64 = 30_000_000;

const TAKE: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; \
     SELECT pg_catalog.pg_export_snapshot()";

/// Takes them, in new sessions on all nodes that are online.
pub fn take() -> Sessions {
    take_within(PATIENCE_US)
}

/// The same; tries for so many microseconds.
pub fn take_within(patience_us: u64) -> Sessions {
    require_preload();
    // Its sessions are in the replicated database, to which the caller may have no right to connect.
    if shmem::header().me().is_some() && !crate::pg::session::is_in_cluster() {
        report::error(
            pgrx::PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "this is not the replicated database",
            "",
            "Connect to the one in which mtm.init_cluster() was called.",
        );
    }
    let sessions = taken(Sessions(Vec::new()), patience_us);
    for node in shmem::header().configured_nodes().difference(sessions.nodes()) {
        report::notice(format!("node {node} is not online and is left out"));
    }
    sessions
}

/// Takes new ones in place of those of these sessions.
pub fn renew(mut sessions: Sessions) -> Sessions {
    sessions.must("ROLLBACK");
    taken(sessions, PATIENCE_US)
}

/// Takes them in these sessions, which are in no transaction, or in new ones if other nodes are online.
fn taken(mut sessions: Sessions, patience_us: u64) -> Sessions {
    let start = proc::now();
    let mut pause_ms = PAUSE_MS;
    loop {
        let nodes = online();
        if sessions.nodes() != nodes {
            sessions = Sessions::open(nodes);
        }
        match attempt(&mut sessions, pause_ms) {
            Ok(true) => return sessions,
            Ok(false) => {}
            Err(failure) => fail(&failure),
        }
        if proc::now().since(start) > patience_us {
            refuse(
                "could not take snapshots that show the same transactions on all nodes",
                "Commits could not be paused for long enough, or the members changed.",
                "Try again. See mtm.undecided for transactions that do not end.",
            );
        }
        pause_ms = (2 * pause_ms).min(LONGEST_PAUSE_MS);
        sessions.must("ROLLBACK");
    }
}

/// Members that have everything. Waits for a generation that is beginning, as statements do.
fn online() -> NodeSet {
    let start = proc::now();
    loop {
        let look = machine::look(|node| (node.serves(), node.membership().members_online()));
        if let Some((true, online)) = look {
            return online;
        }
        let will_serve = cluster::state().is_some_and(|state| state.serves || state.moving);
        if !will_serve || proc::now().since(start) > cluster::patience_us() {
            refuse("this node is not online", &cluster::status_reason(), "");
        }
        proc::wait(None, Some(10_000));
        proc::check_interrupts();
    }
}

/// Takes them if commits stand still on all nodes from before the first until after the last one.
fn attempt(sessions: &mut Sessions, pause_ms: u32) -> Result<bool, Failure> {
    let nodes = sessions.nodes().bits();
    let pause = format!("SELECT mtm.pause_commits({nodes}, {pause_ms})");
    // Whoever has the first node's pause has all: two that ask at once do not wait for each other.
    let (first, others) = sessions.0.split_at_mut(1);
    let mut begun = ask(first, &pause)?;
    let paused = if generation(&begun).is_some() { ask(others, &pause) } else { Ok(Vec::new()) };
    let taken = paused.and_then(|paused| {
        begun.extend(paused);
        if begun.len() < sessions.0.len() || generation(&begun).is_none() {
            return Ok(None);
        }
        sessions.ask(TAKE).map(Some)
    });
    // In any case, so that nobody waits for nothing.
    let ended = sessions.ask("SELECT mtm.resume_commits()");
    let Some(names) = taken? else { return Ok(false) };
    for (session, name) in sessions.0.iter_mut().zip(names) {
        session.snapshot = name.into_iter().flatten().flatten().next().unwrap_or_default();
    }
    Ok(generation(&ended?).is_some_and(|number| Some(number) == generation(&begun)))
}

/// The generation that all these nodes name.
fn generation(answers: &[Rows]) -> Option<String> {
    let one = |rows: &Rows| rows.first()?.first()?.clone();
    let first = one(answers.first()?)?;
    answers.iter().all(|rows| one(rows).as_ref() == Some(&first)).then_some(first)
}
