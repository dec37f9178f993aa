//! PostgreSQL 17 and later; `until16` has the same for the versions before.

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
        flush: bool,
    ) -> pg_sys::XLogRecPtr;
    /// `libpq/libpq.h`.
    fn pq_buffer_remaining_data() -> isize;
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
        let (prefix, size) = (prefix.as_ptr(), content.len());
        LogLogicalMessage(prefix, content.as_ptr().cast(), size, transactional, false)
    }
}

/// Whether bytes of the client are read already and not yet used.
pub fn has_buffered_input() -> bool {
    // SAFETY: looks at a buffer of this process.
    unsafe { pq_buffer_remaining_data() > 0 }
}

/// The old and the new tuple of a decoded change; null where there is none.
///
/// # Safety
/// `change` must be an INSERT, UPDATE or DELETE that logical decoding has given.
pub unsafe fn change_tuples(
    change: *mut pg_sys::ReorderBufferChange,
) -> (pg_sys::HeapTuple, pg_sys::HeapTuple) {
    // SAFETY: for such a change `tp` is the union's live member, and its tuples live as long as it.
    unsafe { ((*change).data.tp.oldtuple, (*change).data.tp.newtuple) }
}

/// The number of a process' slot in the server's array.
///
/// # Safety
/// `process` is in that array.
pub unsafe fn number_of(process: *const pg_sys::PGPROC) -> c_int {
    // SAFETY: the caller's promise.
    unsafe { process.offset_from((*pg_sys::ProcGlobal).allProcs) as c_int }
}

/// What names the transaction that a process is in: its slot's number among backends, and a count.
///
/// # Safety
/// `process` is live.
pub unsafe fn virtual_transaction(process: *const pg_sys::PGPROC) -> (c_int, u32) {
    // SAFETY: the caller's promise.
    unsafe { ((*process).vxid.procNumber, (*process).vxid.lxid) }
}

/// The lists of what a MERGE does with a table.
///
/// # Safety
/// The table is one of a statement that runs.
pub unsafe fn merge_actions(info: *const pg_sys::ResultRelInfo) -> Vec<*mut pg_sys::List> {
    // SAFETY: the caller's promise.
    unsafe { (*info).ri_MergeActions.to_vec() }
}

/// The number in the names of this process' temporary files.
pub fn number_of_temporary_files() -> c_int {
    // SAFETY: a variable of this process.
    unsafe { pg_sys::MyProcNumber }
}

/// The oldest transaction that the commit log knows of.
pub fn oldest_in_commit_log() -> u32 {
    // SAFETY: reads a number of shared memory at once.
    unsafe { (*pg_sys::TransamVariables).oldestClogXid.into_inner() }
}

/// Whether the server gives out no transaction numbers until VACUUM has freed old ones.
pub fn is_out_of_transactions() -> bool {
    // SAFETY: reads numbers of shared memory, each at once.
    unsafe {
        let stop = (*pg_sys::TransamVariables).xidStopLimit;
        pg_sys::TransactionIdFollowsOrEquals(pg_sys::ReadNextTransactionId(), stop)
    }
}

/// A set of `n` events that lives as long as the process, unless it is freed.
pub fn new_wait_events(n: c_int) -> *mut pg_sys::WaitEventSet {
    // SAFETY: without an owner it lives as long as the process.
    unsafe { pg_sys::CreateWaitEventSet(core::ptr::null_mut(), n) }
}

/// Whether this process holds exactly this lock.
pub fn holds_lock(tag: &pg_sys::LOCKTAG, mode: pg_sys::LOCKMODE) -> bool {
    // As those of `pg::unguarded`.
    unsafe extern "C-unwind" {
        fn LockHeldByMe(tag: *const pg_sys::LOCKTAG, mode: pg_sys::LOCKMODE, or_more: bool)
        -> bool;
    }
    // SAFETY: looks into the locks of this process, and raises no error.
    unsafe { LockHeldByMe(tag, mode, false) }
}

/// Builds an index anew. Only if it `checks` do duplicates fail.
///
/// # Safety
/// The index exists, and its table is locked.
pub unsafe fn rebuild_index(index: pg_sys::Oid, checks: bool) {
    let params = pg_sys::ReindexParams::default();
    // SAFETY: the caller's promise; no statement is told about it.
    unsafe {
        pg_sys::reindex_index(
            core::ptr::null(),
            index,
            !checks,
            pg_sys::get_rel_persistence(index),
            &raw const params,
        );
    }
}

/// Builds the indexes of a table and of its TOAST table anew.
///
/// # Safety
/// The table is locked exclusively.
pub unsafe fn rebuild_indexes(table: pg_sys::Oid) {
    let params = pg_sys::ReindexParams::default();
    let flags = pg_sys::REINDEX_REL_PROCESS_TOAST as c_int;
    // SAFETY: the caller's promise; no statement is told about it.
    unsafe { pg_sys::reindex_relation(core::ptr::null(), table, flags, &raw const params) };
}

/// The sequence of an identity column, if it is one.
///
/// # Safety
/// Inside a transaction.
pub unsafe fn identity_sequence(table: pg_sys::Oid, column: i16) -> pg_sys::Oid {
    let lock = pg_sys::AccessShareLock as c_int;
    // SAFETY: the caller's promise. For a partition the server goes to the last ancestor, without a look whether there
    // is one; there is none while it is being detached.
    unsafe {
        let relation = pg_sys::try_relation_open(table, lock);
        if relation.is_null() {
            return pg_sys::InvalidOid;
        }
        let is_partition = (*(*relation).rd_rel).relispartition;
        let sequence = match is_partition && super::get_partition_ancestors(table).is_null() {
            true => pg_sys::InvalidOid,
            false => pg_sys::getIdentitySequence(relation, column, true),
        };
        pg_sys::relation_close(relation, lock);
        sequence
    }
}

/// Whether this transaction has lasted for longer than `transaction_timeout`.
pub fn is_transaction_timed_out() -> bool {
    // SAFETY: a sig_atomic_t flag set by a signal handler.
    unsafe { (&raw const pg_sys::TransactionTimeoutPending).read_volatile() != 0 }
}

/// It does not count for this transaction any more, as from the server's own commit on.
pub fn stop_transaction_timeout() {
    // SAFETY: a timer of this process, and the flag that it sets.
    unsafe {
        crate::pg::sys::disable_timeout(super::server::TRANSACTION_TIMEOUT, false);
        (&raw mut pg_sys::TransactionTimeoutPending).write_volatile(0);
    }
}

/// `transaction_timeout` is 0, whatever the configuration says.
pub fn unlimited_transactions() {
    crate::pg::bgworker::set_config(c"transaction_timeout", c"0");
}

/// Switches event triggers on or off, whatever has been set, and says what was so before.
pub fn fire_event_triggers(fire: bool) -> bool {
    // SAFETY: the variable of a setting, which says nothing else than this.
    unsafe { core::mem::replace(&mut *(&raw mut pg_sys::event_triggers), fire) }
}

/// CREATE MATERIALIZED VIEW makes an empty one, and fills it as REFRESH does.
pub const CREATED_VIEWS_ARE_REFRESHED: bool = true;

/// The file in which the server keeps what is prepared under this number.
pub fn two_phase_file(xid: mtm_core::LocalXid) -> String {
    format!("pg_twophase/{:016X}", xid.0)
}

/// Whether a command of ALTER TABLE computes a stored column anew.
pub const fn computes_column(command: pg_sys::AlterTableType::Type) -> bool {
    command == pg_sys::AlterTableType::AT_SetExpression
}

/// Whether the role may refresh a materialized view, and the like.
///
/// # Safety
/// Inside a transaction; the relation exists.
pub unsafe fn may_maintain(relation: pg_sys::Oid, role: pg_sys::Oid) -> bool {
    let right = u64::from(pg_sys::ACL_MAINTAIN);
    // SAFETY: the caller's promise.
    let answer = unsafe { pg_sys::pg_class_aclcheck(relation, role, right) };
    answer == pg_sys::AclResult::ACLCHECK_OK
}

/// Whether the role may rebuild an index.
///
/// # Safety
/// Inside a transaction; the index exists.
pub unsafe fn may_maintain_index(index: pg_sys::Oid, role: pg_sys::Oid) -> bool {
    // SAFETY: catalog look-ups; an index has a table.
    unsafe { may_maintain(pg_sys::IndexGetRelation(index, true), role) }
}

/// A statement that made a trigger for logins has run. Until its transaction ends it holds a lock that
/// keeps everybody from connecting, also the nodes' own sessions, without which the transaction cannot
/// end. A weaker one does what it is for: nobody takes back the note that there are such triggers.
pub fn let_clients_log_in() {
    let database = pg_sys::LOCKTAG {
        locktag_field1: 0,
        // SAFETY: a variable of this process.
        locktag_field2: pg_sys::DatabaseRelationId.to_u32(),
        locktag_field3: unsafe { pg_sys::MyDatabaseId }.to_u32(),
        locktag_field4: 0,
        locktag_type: pg_sys::LockTagType::LOCKTAG_OBJECT as u8,
        locktag_lockmethodid: pg_sys::DEFAULT_LOCKMETHOD as u8,
    };
    let (strong, weak) = (pg_sys::AccessExclusiveLock as c_int, pg_sys::AccessShareLock as c_int);
    if holds_lock(&database, strong) {
        // SAFETY: in a transaction, which holds the one lock and gets the other without waiting.
        unsafe {
            let (relation, this) = (pg_sys::DatabaseRelationId, pg_sys::MyDatabaseId);
            pg_sys::LockSharedObject(relation, this, 0, weak);
            pg_sys::UnlockSharedObject(relation, this, 0, strong);
        }
    }
}

/// `miscadmin.h`: who has logged in.
type SetAuthenticatedUser = unsafe extern "C" fn(pg_sys::Oid);

/// Whom the server takes for the one that has logged in; `false` in minor releases that cannot change it.
/// What he may do it looks up itself.
///
/// # Safety
/// In a process with its entry in shared memory.
pub unsafe fn set_authenticated_user(role: pg_sys::Oid, _is_superuser: bool) -> bool {
    let Some(function) = super::find_authentication() else { return false };
    // SAFETY: the server's function of this name; it stores the role and raises nothing.
    unsafe { core::mem::transmute::<*mut c_void, SetAuthenticatedUser>(function)(role) };
    true
}

/// Takes the `search_path` with which the server builds indexes.
///
/// # Safety
/// Within a level of settings, whose end takes it back.
pub unsafe fn take_path_of_maintenance() {
    // SAFETY: the caller's promise.
    unsafe { pg_sys::RestrictSearchPath() }
}
