//! PostgreSQL 15 and 16; [`super::pg17`] has the same for all versions since.

use core::ffi::{CStr, c_char, c_int, c_void};
use pgrx::{pg_guard, pg_sys};

#[pg_guard]
unsafe extern "C-unwind" {
    /// `replication/message.h`.
    fn LogLogicalMessage(
        prefix: *const c_char,
        message: *const c_char,
        size: usize,
        transactional: bool,
    ) -> pg_sys::XLogRecPtr;
    /// `libpq/libpq.h`.
    fn pq_buffer_has_data() -> bool;
}

/// Writes a logical message and returns the end of its record.
///
/// # Safety
/// Inside a transaction, if it is to belong to one.
pub unsafe fn log_message(
    prefix: &CStr,
    content: &[u8],
    transactional: bool,
) -> pg_sys::XLogRecPtr {
    // SAFETY: the server copies both into its log before it returns.
    unsafe {
        LogLogicalMessage(prefix.as_ptr(), content.as_ptr().cast(), content.len(), transactional)
    }
}

/// Whether bytes of the client are read already and not yet used.
pub fn has_buffered_input() -> bool {
    // SAFETY: looks at a buffer of this process.
    unsafe { pq_buffer_has_data() }
}

/// The old and the new tuple of a decoded change; null where there is none.
///
/// # Safety
/// `change` must be an INSERT, UPDATE or DELETE that logical decoding has given.
pub unsafe fn change_tuples(
    change: *mut pg_sys::ReorderBufferChange,
) -> (pg_sys::HeapTuple, pg_sys::HeapTuple) {
    // SAFETY: for such a change `tp` is the union's live member, and its tuples live as long as it.
    unsafe {
        let tp = (*change).data.tp;
        let tuple = |buf: *mut pg_sys::ReorderBufferTupleBuf| match buf.is_null() {
            true => core::ptr::null_mut(),
            false => &raw mut (*buf).tuple,
        };
        (tuple(tp.oldtuple), tuple(tp.newtuple))
    }
}

/// The number of a process' slot in the server's array.
///
/// # Safety
/// `process` is in that array.
pub unsafe fn number_of(process: *const pg_sys::PGPROC) -> c_int {
    // SAFETY: the caller's promise.
    unsafe { (*process).pgprocno }
}

/// What names the transaction that a process is in: its slot's number among backends, and a count.
///
/// # Safety
/// `process` is live.
pub unsafe fn virtual_transaction(process: *const pg_sys::PGPROC) -> (c_int, u32) {
    // SAFETY: the caller's promise.
    unsafe { ((*process).backendId, (*process).lxid) }
}

/// The lists of what a MERGE does with a table.
///
/// # Safety
/// The table is one of a statement that runs.
pub unsafe fn merge_actions(info: *const pg_sys::ResultRelInfo) -> Vec<*mut pg_sys::List> {
    // SAFETY: the caller's promise.
    unsafe { vec![(*info).ri_matchedMergeAction, (*info).ri_notMatchedMergeAction] }
}

/// The number in the names of this process' temporary files.
pub fn number_of_temporary_files() -> c_int {
    // SAFETY: a variable of this process.
    unsafe { pg_sys::MyBackendId }
}

/// The oldest transaction that the commit log knows of.
pub fn oldest_in_commit_log() -> u32 {
    // SAFETY: reads a number of shared memory at once.
    unsafe { (*pg_sys::ShmemVariableCache).oldestClogXid.into_inner() }
}

/// Whether the server gives out no transaction numbers until VACUUM has freed old ones.
pub fn is_out_of_transactions() -> bool {
    // SAFETY: reads numbers of shared memory, each at once.
    unsafe {
        let stop = (*pg_sys::ShmemVariableCache).xidStopLimit;
        pg_sys::TransactionIdFollowsOrEquals(pg_sys::ReadNextTransactionId(), stop)
    }
}

/// A set of `n` events that lives as long as the process, unless it is freed.
pub fn new_wait_events(n: c_int) -> *mut pg_sys::WaitEventSet {
    // SAFETY: that context lives as long as the process.
    unsafe { pg_sys::CreateWaitEventSet(pg_sys::TopMemoryContext, n) }
}

/// Whether this process holds exactly this lock.
pub fn holds_lock(tag: &pg_sys::LOCKTAG, mode: pg_sys::LOCKMODE) -> bool {
    // As those of `pg::unguarded`.
    unsafe extern "C-unwind" {
        fn LockHeldByMe(tag: *const pg_sys::LOCKTAG, mode: pg_sys::LOCKMODE) -> bool;
    }
    // SAFETY: looks into the locks of this process, and raises no error.
    unsafe { LockHeldByMe(tag, mode) }
}

/// Builds an index anew. Only if it `checks` do duplicates fail.
///
/// # Safety
/// The index exists, and its table is locked.
pub unsafe fn rebuild_index(index: pg_sys::Oid, checks: bool) {
    let mut params = pg_sys::ReindexParams::default();
    // SAFETY: the caller's promise.
    unsafe {
        pg_sys::reindex_index(index, !checks, pg_sys::get_rel_persistence(index), &raw mut params)
    }
}

/// Builds the indexes of a table and of its TOAST table anew.
///
/// # Safety
/// The table is locked exclusively.
pub unsafe fn rebuild_indexes(table: pg_sys::Oid) {
    let mut params = pg_sys::ReindexParams::default();
    let flags = pg_sys::REINDEX_REL_PROCESS_TOAST as c_int;
    // SAFETY: the caller's promise.
    unsafe { pg_sys::reindex_relation(table, flags, &raw mut params) };
}

/// The sequence of an identity column, if it is one.
///
/// # Safety
/// Inside a transaction; the table exists and is locked.
pub unsafe fn identity_sequence(table: pg_sys::Oid, column: i16) -> pg_sys::Oid {
    // SAFETY: the caller's promise.
    unsafe { pg_sys::getIdentitySequence(table, column, true) }
}

/// Whether this transaction has lasted for too long. There is no such limit yet.
pub const fn is_transaction_timed_out() -> bool {
    false
}

/// There is no such limit yet.
pub const fn unlimited_transactions() {}

/// There is no such limit yet.
pub const fn stop_transaction_timeout() {}

/// No event is a login yet.
pub const fn fire_event_triggers(fire: bool) -> bool {
    fire
}

/// CREATE MATERIALIZED VIEW fills it as CREATE TABLE AS does.
pub const CREATED_VIEWS_ARE_REFRESHED: bool = false;

/// The file in which the server keeps what is prepared under this number.
pub fn two_phase_file(xid: mtm_core::LocalXid) -> String {
    format!("pg_twophase/{:08X}", xid.short())
}

/// Whether a command of ALTER TABLE computes a stored column anew.
pub const fn computes_column(_command: pg_sys::AlterTableType::Type) -> bool {
    false
}

/// Whether the role may refresh a materialized view, and the like.
///
/// # Safety
/// Inside a transaction; the relation exists.
pub unsafe fn may_maintain(relation: pg_sys::Oid, role: pg_sys::Oid) -> bool {
    // SAFETY: the caller's promise.
    unsafe { super::is_owner_of_relation(relation, role) }
}

/// Whether the role may rebuild an index.
///
/// # Safety
/// Inside a transaction; the index exists.
pub unsafe fn may_maintain_index(index: pg_sys::Oid, role: pg_sys::Oid) -> bool {
    // SAFETY: the caller's promise.
    unsafe { super::is_owner_of_relation(index, role) }
}

/// A statement that made a trigger for logins has run. There are none yet.
pub const fn let_clients_log_in() {}

/// `miscadmin.h`: who has logged in.
type SetAuthenticatedUser = unsafe extern "C" fn(pg_sys::Oid, bool);

/// Whom the server takes for the one that has logged in; `false` in minor releases that cannot change it.
///
/// # Safety
/// In a process with its entry in shared memory.
pub unsafe fn set_authenticated_user(role: pg_sys::Oid, is_superuser: bool) -> bool {
    let Some(function) = super::find_authentication() else { return false };
    // SAFETY: the server's function of this name; it stores both and raises nothing.
    unsafe {
        core::mem::transmute::<*mut c_void, SetAuthenticatedUser>(function)(role, is_superuser)
    };
    true
}

/// Takes the `search_path` with which the server builds indexes: that is the session's.
///
/// # Safety
/// Within a level of settings, whose end takes it back.
pub const unsafe fn take_path_of_maintenance() {}
