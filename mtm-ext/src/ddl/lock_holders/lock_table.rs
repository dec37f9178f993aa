//! LOCK TABLE, on all nodes (specs/adr/0305).
//!
//! Of those whose modes exclude each other only one node at a time has the tables. Then sessions on the other
//! nodes close gates before them, and wait for those who use them there.

use super::table_names::{self, Locking, Place};
use super::{SESSIONS, place, wait};
use crate::locks::{row_wait, table_wait};
use crate::pg::callbacks::{Got, Policy, callbacks};
use crate::pg::{lockwait, proc, shmem};
use mtm_node::lock_manager::{Locker, Row, Strength};
use pgrx::pg_sys::{self, Oid};

/// Locks the statement's tables on the other nodes, if this session's locks hold there.
pub(super) fn lock(stmt: &pg_sys::LockStmt, tables: &[(Oid, i32)]) {
    if !(callbacks().locks_rows)() {
        return;
    }
    let tables: Vec<Oid> = tables.iter().map(|(table, _)| *table).collect();
    let all = pg_sys::AccessExclusiveLock.cast_signed();
    let is_new = |table: &Oid| !lockwait::holds(*table, stmt.mode) && !lockwait::holds(*table, all);
    let new: Vec<Oid> = tables.iter().copied().filter(is_new).collect();
    if new.is_empty() {
        return exclude_lockers(stmt, &tables);
    }
    let places: Vec<Place> = new.iter().map(|table| place(*table, stmt.mode)).collect();
    let steps_back = !tables.iter().any(|one| (1..=all).any(|mode| lockwait::holds(*one, mode)));
    let (me, start) = (proc::my_procno() as usize, proc::now());
    let is_to_step_back = || shmem::row_locks(|locks| locks.is_to_step_back(me));
    loop {
        let had = (callbacks().rows_locked)();
        let gate = (callbacks().begin_gates)();
        exclude_lockers(stmt, &tables);
        let locking = Locking { locker: Locker { gate, steps_back }, waits: !stmt.nowait };
        shmem::row_locks(|locks| locks.await_users(me, Some(gate)));
        // After an ERROR the connections close, and their sessions end.
        let mut sessions = SESSIONS.take();
        sessions.begin(shmem::other_members(), &table_names::encode(&places, Some(locking)));
        // Circles in which somebody waits for another node's row or table are found by his search.
        let is_done = wait(&mut sessions, start, lockwait::is_waited_for, is_to_step_back);
        if stmt.nowait && sessions.were_refused() {
            table_wait::refuse(new[0]);
        }
        if is_done {
            SESSIONS.set(sessions);
        } else if is_to_step_back() {
            (callbacks().free_rows)(had);
            continue;
        }
        return shmem::row_locks(|locks| locks.await_users(me, None));
    }
}

/// Waits for each LOCK TABLE of other nodes that is in the way.
fn exclude_lockers(stmt: &pg_sys::LockStmt, tables: &[Oid]) {
    let policy = if stmt.nowait { Policy::Ask } else { Policy::Wait };
    for table in tables {
        let place = place(*table, stmt.mode);
        // No row has this name: those of rows are hashes of their keys in a table without it.
        let name = row_wait::hash_name(&[&place.schema[..], b"\0"].concat(), &place.name);
        if (callbacks().lock_row)(Row::whole(name), strength(stmt.mode), policy) == Got::Busy {
            table_wait::refuse(*table);
        }
    }
}

/// How tables are locked, in the words for rows: which locks exclude each other is the same.
const fn strength(mode: i32) -> Strength {
    match mode.cast_unsigned() {
        pg_sys::ShareLock => Strength::Share,
        pg_sys::ShareUpdateExclusiveLock | pg_sys::ShareRowExclusiveLock => Strength::NoKeyUpdate,
        _ => Strength::Update,
    }
}
