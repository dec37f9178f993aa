//! Transactions of this server.

mod catalogs;
mod checks;
mod gate;
mod lock_table;
mod locks;
mod process;

pub use super::interrupts::{hold_interrupts, resume_interrupts, without_interrupts};
pub use catalogs::free_catalogs;
pub use checks::{
    check_left_behind, check_notifications, check_preparable, check_queue, check_serializable,
    do_what_can_fail, drop_notifications_if_full, fire_deferred, has_notifications, lock_queue_for,
};
pub use gate::{close_gate, pass_gate, pass_gate_of_roles};
pub use lock_table::{await_lock_places, say_lock_table_is_full, transfer_fast_path_locks};
pub use locks::{
    entries_of, exclusively_locked_relations, has_row_lock, holds_advisory_locks, is_same_lock,
    is_trying_a_row, is_waited_for, lock_again, lock_definitions_again, objects_locked_by,
    rewrites_catalogs, row_locked_relations, row_locked_tables, row_shared_relations,
    times_row_locked, try_lock_for_reading, users_of,
};
pub use process::{
    READER, application_name, is_application, is_applying, is_autovacuum, is_ordinary_process,
    is_subscriber, my_database, set_applying,
};

use crate::pg::unguarded;
use core::cell::Cell;
use mtm_core::LocalXid;
use pgrx::pg_sys;

// Processes of PostgreSQL have one thread; thread-locals are process state without unsafe.
thread_local! {
    static REPLICABLE: Cell<bool> = const { Cell::new(false) };
}

/// The transaction's 64-bit number, if it has one.
pub fn full_xid() -> Option<LocalXid> {
    // SAFETY: reads the state of this process' transaction.
    let xid = unsafe { unguarded::GetTopFullTransactionIdIfAny() }.value;
    (xid != 0).then_some(LocalXid(xid))
}

/// The same; it gets one if it has none.
pub fn assign_number() -> LocalXid {
    // SAFETY: inside a transaction that is not over.
    LocalXid(unsafe { pg_sys::GetTopFullTransactionId() }.value)
}

/// Whether this session is inside a transaction block that has not failed.
pub fn in_sound_block() -> bool {
    // SAFETY: reads the state of this process' transaction.
    unsafe { unguarded::IsTransactionBlock() && !pg_sys::IsAbortedTransactionBlockState() }
}

/// How deep the running subtransaction is; 1 for the transaction itself.
pub fn nest_level() -> i32 {
    // SAFETY: reads the state of this process' transaction.
    unsafe { pg_sys::GetCurrentTransactionNestLevel() }
}

/// The transaction of which the one with this number is a part, or that itself, unless it has ended or not begun.
pub fn running_top(xid: u32) -> Option<u32> {
    // SAFETY: it is asked only for numbers that it has given out, and knows the parents of all that runs or is prepared.
    unsafe {
        let has_begun = pg_sys::TransactionIdPrecedes(xid.into(), pg_sys::ReadNextTransactionId());
        (has_begun && pg_sys::TransactionIdIsInProgress(xid.into()))
            .then(|| pg_sys::SubTransGetTopmostTransaction(xid.into()).into_inner())
    }
}

/// Runs `body` in a subtransaction, which is rolled back if it returns an error. An ERROR it must catch itself.
///
/// # Safety
/// Inside a transaction that is in progress.
pub unsafe fn in_subtransaction<R, E>(body: impl FnOnce() -> Result<R, E>) -> Result<R, E> {
    // SAFETY: the caller's promise. What the server changes at both ends is put back.
    unsafe {
        let (context, owner) = (pg_sys::CurrentMemoryContext, pg_sys::CurrentResourceOwner);
        pg_sys::BeginInternalSubTransaction(core::ptr::null());
        pg_sys::MemoryContextSwitchTo(context);
        let outcome = body();
        match outcome {
            Ok(_) => pg_sys::ReleaseCurrentSubTransaction(),
            Err(_) => pg_sys::RollbackAndReleaseCurrentSubTransaction(),
        }
        pg_sys::MemoryContextSwitchTo(context);
        pg_sys::CurrentResourceOwner = owner;
        outcome
    }
}

/// The transaction's committed subtransactions.
pub fn committed_children() -> Vec<u32> {
    let mut children = core::ptr::null_mut();
    // SAFETY: returns a count and a pointer to so many elements that live until the transaction's
    // state changes; they are copied at once.
    unsafe {
        let n = pg_sys::xactGetCommittedChildren(&raw mut children);
        (0..n as usize).map(|i| (*children.add(i)).into_inner()).collect()
    }
}

/// Notes that the running transaction did something that peers must do too and that shows in no
/// row lock: DDL, TRUNCATE.
pub fn mark_replicable() {
    REPLICABLE.set(true);
}

/// The transaction has ended.
pub fn unmark_replicable() {
    REPLICABLE.set(false);
}

/// Whether [`mark_replicable`] was called in this transaction.
pub fn is_marked_replicable() -> bool {
    REPLICABLE.get()
}

/// Calls `then`, which must raise no ERROR, once what the running (sub)transaction writes is committed and durable.
pub fn when_durable(then: fn()) {
    // SAFETY: inside a transaction.
    let written = unsafe {
        pg_sys::ForceSyncCommit();
        pg_sys::GetCurrentTransactionId()
    };
    pgrx::register_xact_callback(pgrx::PgXactCallbackEvent::Commit, move || {
        // SAFETY: reads the commit log, which has the outcome by now.
        if unsafe { pg_sys::TransactionIdDidCommit(written) } {
            then();
        }
    });
}

/// Whether rows of this relation live in the write-ahead log: permanent tables and their
/// partitions; not sequences, views, temporary or unlogged tables.
pub fn is_logged_table(relation: pg_sys::Oid) -> bool {
    // SAFETY: syscache lookups inside a transaction.
    unsafe {
        // 0 for a table that this transaction has dropped; if it was permanent, the DROP travels.
        let kind = pg_sys::get_rel_relkind(relation) as u8;
        (kind == pg_sys::RELKIND_RELATION
            || kind == pg_sys::RELKIND_PARTITIONED_TABLE
            || kind == pg_sys::RELKIND_MATVIEW)
            && pg_sys::get_rel_persistence(relation) as u8 == pg_sys::RELPERSISTENCE_PERMANENT
    }
}

/// What the commit log says of a transaction of this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum XidStatus {
    /// Running, or prepared by a user.
    InProgress,
    /// Committed.
    Committed,
    /// Rolled back, or lost in a crash.
    Aborted,
}

/// What became of a transaction of this node.
pub fn status_of(xid: LocalXid) -> XidStatus {
    let short = pg_sys::TransactionId::from(xid.short());
    // SAFETY: in this order, as everywhere in PostgreSQL: the commit log is written before a
    // transaction leaves the process array.
    unsafe {
        let next = pg_sys::ReadNextFullTransactionId().value;
        if xid.0 >= next {
            // Not assigned (yet): it was lost with the log's unflushed end.
            XidStatus::Aborted
        } else if pg_sys::TransactionIdIsInProgress(short) {
            XidStatus::InProgress
        } else if pg_sys::TransactionIdDidCommit(short) {
            XidStatus::Committed
        } else {
            XidStatus::Aborted
        }
    }
}

/// Whether the commit log says that it was rolled back. It does not of one that was lost in a crash.
pub fn was_rolled_back(xid: LocalXid) -> bool {
    // SAFETY: looks a number up that the commit log still knows.
    crate::pg::walscan::is_recent(xid)
        && unsafe { pg_sys::TransactionIdDidAbort(pg_sys::TransactionId::from(xid.short())) }
}

/// Makes a worker what it was at its start: the bootstrap superuser, without restrictions.
pub fn act_as_worker() {
    // SAFETY: outside a transaction, or before anything is done in it; a worker's authenticated
    // user is the bootstrap superuser, who may be anybody.
    unsafe {
        pg_sys::SetSessionAuthorization(pg_sys::Oid::from(pg_sys::BOOTSTRAP_SUPERUSERID), true);
        unguarded::SetUserIdAndSecContext(pg_sys::Oid::from(pg_sys::BOOTSTRAP_SUPERUSERID), 0);
    }
}

/// Begins an ordinary transaction in a worker.
pub fn begin() {
    // SAFETY: outside a transaction, in a process with a database.
    unsafe {
        pg_sys::SetCurrentStatementStartTimestamp();
        pg_sys::StartTransactionCommand();
    }
}

/// Commits what [`begin`] began and runs `done`; nothing can end the process in between, so what
/// `done` writes down is true.
pub fn commit_and(done: impl FnOnce()) {
    // SAFETY: a counter of this process; an ERROR resets it.
    unsafe { pg_sys::InterruptHoldoffCount += 1 };
    commit();
    done();
    // SAFETY: as above.
    unsafe { pg_sys::InterruptHoldoffCount -= 1 };
}

/// Commits what [`begin`] began; durably or not, as `synchronous_commit` says.
pub fn commit() {
    // SAFETY: inside the transaction that `begin` began.
    unsafe { pg_sys::CommitTransactionCommand() }
}

/// Runs `work`, which ends no transaction, so that its locks are the (sub)transaction's at once. It inherits those of a
/// statement anyway; but if they are more than fifteen, the server goes through all that it has to find them.
pub fn keeping_locks<R>(work: impl FnOnce() -> R) -> R {
    struct Owner(pg_sys::ResourceOwner);
    impl Drop for Owner {
        fn drop(&mut self) {
            // SAFETY: a variable of this process; the former owner lasts as long as its statement.
            unsafe { pg_sys::CurrentResourceOwner = self.0 }
        }
    }
    // SAFETY: variables of this process, inside a transaction, whose abort frees what an ERROR leaves.
    let _owner = unsafe {
        let before = Owner(pg_sys::CurrentResourceOwner);
        pg_sys::CurrentResourceOwner = pg_sys::CurTransactionResourceOwner;
        before
    };
    work()
}

/// A snapshot that sees what transactions in progress have written. A scan notes in it whose the last row was.
pub fn dirty_snapshot() -> pg_sys::SnapshotData {
    let snapshot_type = pg_sys::SnapshotType::SNAPSHOT_DIRTY;
    pg_sys::SnapshotData { snapshot_type, ..pg_sys::SnapshotData::default() }
}
