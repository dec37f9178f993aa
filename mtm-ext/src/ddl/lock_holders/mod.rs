//! A schema change waits for lock holders on other nodes first, and keeps later ones out.
//!
//! Proxies take its locks there (specs/adr/0315). Where that cannot be, sessions on the other members only wait for them
//! and hold nothing (specs/adr/0311): whoever comes to the table after the wait meets the change at COMMIT, where the rules
//! for conflicts decide. Then the statement takes its locks here, as on one server.

mod definitions;
mod dependents;
mod described;
mod links;
mod locker;
mod new_names;
mod object_names;
mod objects;
mod on_peer;
mod orders;
mod proxy;
pub(super) mod renamed;
mod sessions;
mod signatures;
mod table_names;
mod table_parts;
mod tables;
mod targets;
mod uncompared;
mod unreached;
mod views;

pub(super) use dependents::with_columns_of;
pub(super) use described::{lock_altered, lock_needed_names, lock_parts_of_name, was_replaced};
pub(super) use locker::statement_ended;
pub(crate) use locker::{
    commits, locks_released, part_rolled_back, relies_on_proxies, renew_locks, renew_lost_locks,
    transaction_ended,
};
pub(super) use objects::{lock_schema_of, lock_shared, lock_types_of};
pub(crate) use on_peer::await_users;
pub(crate) use proxy::serve as serve_as_proxy;
pub(super) use table_parts::{enter_table_of_part, leave_table_of_part, lock_table_of_part};
pub(super) use uncompared::lock_default_rights;
pub(crate) use uncompared::lock_defaults_of_large_objects;

use crate::pg::awaits_sessions::AwaitsSessions;
use crate::pg::callbacks::{Policy, callbacks};
use crate::pg::parse::tag;
use crate::pg::{lockwait, proc, session, shmem, sqlrun, timeouts};
use crate::transaction::snapshot::has_short_lock_timeout;
use core::cell::RefCell;
use locker::Need;
use mtm_core::{Instant, NodeId};
use mtm_node::protocol::Protocol;
use mtm_node::reach::{Reach, Reads};
use pgrx::pg_sys::{self, NodeTag, Oid};
use pgrx::{PgSqlErrorCode, ereport};
use sessions::Sessions;
use std::collections::BTreeSet;
use table_names::Place;
use targets::{Target, place};

/// How often to wait at most: meanwhile others may have come.
const ROUNDS: usize = 5;
/// Who has come during a wait shorter than this is about to go, in microseconds.
const SHORT_US: u64 = 100_000;
/// How often to look who is still a member, in microseconds.
const LOOK_US: u64 = 200_000;

thread_local! {
    static SESSIONS: RefCell<Sessions> = RefCell::default();
}

/// Waits for transactions of other nodes that have created or changed what a statement of this session's user does.
///
/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(super) unsafe fn await_changes_elsewhere(stmt: *const pg_sys::Node) {
    // SAFETY: the caller's promise, and a variable of this process.
    unsafe {
        if pg_sys::XactReadOnly || !(callbacks().locks_rows)() || shmem::other_members().is_empty()
        {
            return;
        }
        if tag(stmt) == NodeTag::T_GrantStmt {
            return definitions::lock_privileges(stmt);
        }
        definitions::lock(stmt);
        if !new_names::follows_table(stmt) && new_names::lock(stmt) {
            // There may be something to replace by now.
            definitions::lock(stmt);
        }
    }
}

/// Waits for transactions of other nodes that are in the way of a statement of this session's user.
///
/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(super) unsafe fn await_users_elsewhere(stmt: *const pg_sys::Node, is_top_level: bool) {
    // SAFETY: the caller's promise.
    let others = match unsafe { tag(stmt) } {
        // It counts for a node that returns before the commit, too.
        NodeTag::T_LockStmt => shmem::header().peers_set(),
        _ => shmem::other_members(),
    };
    if !session::writes(Protocol::SECOND) || others.is_empty() {
        return;
    }
    // SAFETY: the state of this process' transaction.
    let is_alone = is_top_level && !unsafe { pg_sys::IsTransactionBlock() };
    // SAFETY: the caller's promise.
    let tables = unsafe { tables::Tables::of(stmt, is_alone) };
    // SAFETY: read as what its tag says.
    let lock =
        unsafe { (tag(stmt) == NodeTag::T_LockStmt).then(|| &*stmt.cast::<pg_sys::LockStmt>()) };
    // SAFETY: a variable of this process. The server refuses these statements at once.
    if lock.map_or(unsafe { pg_sys::XactReadOnly }, |_| is_alone) {
        return;
    }
    // SAFETY: read as what its tag says.
    let nowait = unsafe {
        match tag(stmt) {
            NodeTag::T_AlterTableMoveAllStmt => {
                (*stmt.cast::<pg_sys::AlterTableMoveAllStmt>()).nowait
            }
            _ => lock.is_some_and(|lock| lock.nowait),
        }
    };
    // A commit that is acknowledged elsewhere may still be open here. Other statements wait for its locks.
    let is_impatient = nowait || has_short_lock_timeout();
    let passed =
        tables.all.iter().filter(|one| is_impatient || one.mode < pg_sys::ShareLock.cast_signed());
    let passed = Reach::tables(passed.map(|table| table.oid));
    if passed != 0 {
        (callbacks().await_promised)(&Reads::with_locks(passed), &mut || (), None);
    }
    if locker::is_on() {
        let need = if lock.is_some() { Need::Exclusion } else { Need::Change };
        let policy = if nowait { Policy::Ask } else { Policy::Wait };
        let (is_concurrent, targets) = (is_alone && tables.are_beside_writers, Target::all(tables));
        match is_concurrent {
            // It may wait for the build of an index, which waits for all older snapshots.
            true => sqlrun::without_snapshot(|| {
                // The statement cannot go on after an error, which leaves it without one.
                super::harmless_look::does_more();
                locker::lock(targets, policy, need);
            }),
            false => locker::lock(targets, policy, need),
        }
        // SAFETY: the caller's promise.
        unsafe {
            if new_names::follows_table(stmt) {
                new_names::lock(stmt);
            } else {
                definitions::lock_behind_table(stmt);
            }
        }
        return;
    }
    // Writers of other nodes wait for this transaction already where it has such a lock.
    let places: Vec<Place> = tables
        .all
        .into_iter()
        .filter(|table| tables.are_beside_writers || table.mode >= pg_sys::ShareLock.cast_signed())
        .filter(|table| !lockwait::excludes_writers(table.oid))
        .map(|table| place(table.oid, table.mode))
        .collect();
    if places.is_empty() || lock.is_some() || nowait {
        return;
    }
    let payload = table_names::encode(&places);
    let start = proc::now();
    // After an ERROR the connections close, and their sessions end.
    let mut sessions = SESSIONS.take();
    for _ in 0..ROUNDS {
        let begun = proc::now();
        sessions.begin(shmem::other_members(), &payload);
        if !wait(&mut sessions, start) {
            return;
        }
        if proc::now().since(begun) < SHORT_US {
            break;
        }
    }
    SESSIONS.set(sessions);
}

/// After a statement of this session's user. While `LOCK TABLE` has waited, its tables may have got other partitions or names,
/// and its views other tables. No vote would notice who writes to these.
///
/// # Safety
/// `stmt` is a utility statement that has just run.
pub(super) unsafe fn lock_what_has_come(stmt: *const pg_sys::Node) {
    // SAFETY: the caller's promise; read as what its tag says.
    let (tables, nowait) = unsafe {
        if tag(stmt) != NodeTag::T_LockStmt || !relies_on_proxies() {
            return;
        }
        (tables::Tables::of(stmt, false), (*stmt.cast::<pg_sys::LockStmt>()).nowait)
    };
    // The server has the tables now, so they stay what they are.
    let mut targets = Target::all(tables);
    targets.retain(|target| target.kind != orders::Kind::Users);
    locker::lock(targets, if nowait { Policy::Ask } else { Policy::Wait }, Need::Exclusion);
}

/// Within DETACH PARTITION ... CONCURRENTLY or FINALIZE of this session's user, when the server has waited for older queries and
/// is about to lock the other ends of foreign keys. Before the statement these would be locked for all that wait.
pub(super) fn lock_for_last_step(partition: Oid, table: Oid) {
    if locker::is_on() && !shmem::other_members().is_empty() {
        let targets = Target::all(tables::Tables::of_leaving(partition, table));
        locker::lock(targets, Policy::Wait, Need::Change);
    }
}

/// Before a statement that gives something another name, here or for another node: locks what is named by it on its
/// way to other nodes, as tables are by their rows, views by REFRESH, sequences by `setval()`.
///
/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(super) unsafe fn lock_written_by_name(stmt: *const pg_sys::Node) {
    // SAFETY: the caller's promise.
    unsafe {
        // Tables before their enum, as who changes one; then those that have come meanwhile.
        tables::Tables::lock_written_by_name(stmt);
        if objects::lock_relabeled_enum(stmt) {
            tables::Tables::lock_written_by_name(stmt);
        }
    }
}

/// The same after any statement, for the columns that it has added or dropped: the fields of a composite value travel
/// by position.
pub(super) fn lock_with_moved_fields(effects: &super::effects::Effects) {
    let changed =
        effects.new_columns().map(|(relation, _)| relation).chain(effects.with_dropped_columns());
    let changed: BTreeSet<u32> = changed.map(Oid::to_u32).collect();
    tables::Tables::lock_with_rows_of(changed.into_iter().map(Oid::from));
}

/// The same in a database that is not replicated, which has the roles of all.
///
/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(super) unsafe fn lock_renamed_role(stmt: *const pg_sys::Node) {
    // SAFETY: the caller's promise.
    unsafe { tables::lock_renamed_role(stmt) }
}

/// After a statement of this session's user: takes now what its COMMIT will need of the row types that it has named. Who
/// came to change one meanwhile would have its relation, and wait for this transaction.
pub(super) fn keep_fields(effects: &super::effects::Effects) {
    if locker::is_on() {
        described::try_to_lock_fields(
            effects.0.iter().map(|one| (one.class, one.object)).collect(),
        );
    }
}

fn serves() -> bool {
    shmem::node(|state| state.node().is_some_and(|node| node.serves()))
}

/// `false` if there is no point in waiting any longer: then the rules for conflicts decide.
fn wait(sessions: &mut Sessions, start: Instant) -> bool {
    let _seen = AwaitsSessions::begin(shmem::Errand::Query);
    let mut next_look = proc::now().plus_us(timeouts::deadlock_us());
    while let Some((node, interest)) = sessions.next(shmem::other_members()) {
        let now = proc::now();
        let left = timeouts::lock_us().map(|limit| limit.saturating_sub(now.since(start)));
        if left == Some(0) {
            expire(node);
        }
        // On the wrong side of a broken network nobody can be waited for.
        if !serves() {
            return false;
        }
        // Whom this transaction waits for may wait for what it holds from earlier statements. No server
        // sees that circle whole. Who waits for this process on another node searches; who waits here may not.
        if now >= next_look {
            if lockwait::is_waited_for() {
                return false;
            }
            next_look = now.plus_us(timeouts::deadlock_us());
        }
        proc::wait(Some(interest), Some(left.unwrap_or(LOOK_US).min(LOOK_US)));
        proc::check_interrupts();
    }
    true
}

fn expire(node: NodeId) -> ! {
    ereport!(
        ERROR,
        PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
        "canceling statement due to lock timeout",
        format!("A transaction on node {node} uses the object.")
    );
}
