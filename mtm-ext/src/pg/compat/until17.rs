//! PostgreSQL 15 to 17; [`super::pg18`] has the same for all versions since.

use core::ffi::c_int;
use pgrx::pg_sys;

/// The attributes of a descriptor.
///
/// # Safety
/// `desc` must live as long as what is returned is used.
pub unsafe fn attributes<'a>(desc: pg_sys::TupleDesc) -> &'a [pg_sys::FormData_pg_attribute] {
    // SAFETY: a descriptor has natts attributes behind its head.
    unsafe { (*desc).attrs.as_slice((*desc).natts as usize) }
}

/// Relations in a process' own short table of locks, and the bits of their modes from 1 on.
///
/// # Safety
/// `process` is live; its `fpInfoLock` is held.
pub unsafe fn fast_path_locks(process: *const pg_sys::PGPROC) -> Vec<(pg_sys::Oid, u64)> {
    // SAFETY: the caller's promise; each of the entries has three bits.
    unsafe {
        let (relations, bits) = ((*process).fpRelId, (*process).fpLockBits);
        (0..).zip(relations).map(|(i, relation)| (relation, bits >> (3 * i) & 7)).collect()
    }
}

/// A hook for `ExecutorRun`: a plain frame around `$run`, which takes the query, what is [`Wanted`]
/// of it, and goes on.
///
/// [`Wanted`]: super::Wanted
macro_rules! executor_run_hook {
    ($name:ident, $run:path) => {
        unsafe extern "C-unwind" fn $name(
            desc: *mut pgrx::pg_sys::QueryDesc,
            direction: pgrx::pg_sys::ScanDirection::Type,
            count: u64,
            once: bool,
        ) {
            // SAFETY: the server's arguments.
            unsafe { $run(desc, $crate::pg::compat::Wanted { direction, count, once }) }
        }
    };
}
pub(crate) use executor_run_hook;

/// Goes on to the hook that was there before ours, or to what the server does.
///
/// # Safety
/// Within a hook, with its arguments.
#[inline]
pub unsafe fn run_query(
    previous: pg_sys::ExecutorRun_hook_type,
    desc: *mut pg_sys::QueryDesc,
    wanted: super::Wanted,
) {
    // Without the guard that turns the server's errors into panics.
    unsafe extern "C-unwind" {
        fn standard_ExecutorRun(
            desc: *mut pg_sys::QueryDesc,
            direction: pg_sys::ScanDirection::Type,
            count: u64,
            once: bool,
        );
    }
    let next = previous.unwrap_or(standard_ExecutorRun);
    // SAFETY: the caller's promise.
    unsafe { next(desc, wanted.direction, wanted.count, wanted.once) }
}

/// Begins to look into an index.
///
/// # Safety
/// As `index_beginscan`.
pub unsafe fn begin_index_scan(
    table: pg_sys::Relation,
    index: pg_sys::Relation,
    snapshot: pg_sys::Snapshot,
    keys: usize,
) -> pg_sys::IndexScanDesc {
    // SAFETY: the caller's promise.
    unsafe { pg_sys::index_beginscan(table, index, snapshot, keys as c_int, 0) }
}

/// The index of a table's primary key, or 0; not of one that is checked late.
///
/// # Safety
/// The table is open.
pub unsafe fn primary_key_index(table: pg_sys::Relation) -> pg_sys::Oid {
    // SAFETY: the caller's promise.
    unsafe { pg_sys::RelationGetPrimaryKeyIndex(table) }
}

/// A row that a new one meets in these unique indexes, or in any, after the end of a transaction that has just
/// inserted or is changing it.
///
/// # Safety
/// The slot holds a row for this table, whose indexes are open for ON CONFLICT.
pub unsafe fn conflicting_row(
    info: *mut pg_sys::ResultRelInfo,
    slot: *mut pg_sys::TupleTableSlot,
    estate: *mut pg_sys::EState,
    indexes: *mut pg_sys::List,
) -> Option<pg_sys::ItemPointerData> {
    let mut found = pg_sys::ItemPointerData::default();
    // SAFETY: the caller's promise.
    let free =
        unsafe { pg_sys::ExecCheckIndexConstraints(info, slot, estate, &raw mut found, indexes) };
    (!free).then_some(found)
}

/// For each table of an UPDATE that runs, the list of the columns that it sets.
///
/// # Safety
/// The state is live.
pub unsafe fn updated_columns(state: *const pg_sys::ModifyTableState) -> *mut pg_sys::List {
    // SAFETY: the caller's promise.
    unsafe { (*(*state).ps.plan.cast::<pg_sys::ModifyTable>()).updateColnosLists }
}

/// Which operator of an index column's family says that two values are equal.
///
/// # Safety
/// The index is open.
pub const unsafe fn equal_strategy(_index: pg_sys::Relation, _column: usize) -> u16 {
    pg_sys::BTEqualStrategyNumber as u16
}

/// Sets a handler of a signal; returns the one before.
///
/// # Safety
/// `handler` does only what handlers may do.
pub unsafe fn handle_signal(signal: c_int, handler: pg_sys::pqsigfunc) -> pg_sys::pqsigfunc {
    // SAFETY: the caller's promise.
    unsafe { pg_sys::pqsignal(signal, handler) }
}

/// Flags of a transaction in the reorder buffer.
pub mod txn_flags {
    use pgrx::pg_sys;

    /// It is prepared.
    pub const PREPARED: u32 = pg_sys::RBTXN_PREPARE;
    /// It is prepared, and that was sent.
    pub const PREPARED_AND_SENT: u32 = PREPARED;
    /// All that make it other than an ordinary transaction.
    pub const PREPARE: u32 = pg_sys::RBTXN_PREPARE | pg_sys::RBTXN_SKIPPED_PREPARE;
}

/// Whether a transaction was found to be rolled back while it was being decoded.
///
/// # Safety
/// `txn` is a live transaction of a reorder buffer.
pub unsafe fn was_aborted_concurrently(txn: *const pg_sys::ReorderBufferTXN) -> bool {
    // SAFETY: the caller's promise.
    unsafe { (*txn).concurrent_abort }
}

/// All constraints are in force.
pub const fn enforce(_constraint: &mut pg_sys::Constraint) {}

/// `pg_dump` reads sequences as it reads tables.
pub const SEQUENCE_DATA: pg_sys::Oid = pg_sys::InvalidOid;

/// Whether nobody has read from a slot for longer than is allowed: there is no such limit.
///
/// # Safety
/// Its mutex is held.
pub const unsafe fn is_slot_idle(
    _slot: *const pg_sys::ReplicationSlot,
    _now: pg_sys::TimestampTz,
    _limit_s: c_int,
) -> bool {
    false
}

/// Runs a client's portal to its end. A plain frame: errors of the server pass through it.
///
/// # Safety
/// As `PortalRun`.
pub unsafe fn run_portal(
    portal: pg_sys::Portal,
    to: *mut pg_sys::DestReceiver,
    completion: *mut pg_sys::QueryCompletion,
) {
    unsafe extern "C-unwind" {
        fn PortalRun(
            portal: pg_sys::Portal,
            count: core::ffi::c_long,
            is_top_level: bool,
            once: bool,
            to: *mut pg_sys::DestReceiver,
            others_to: *mut pg_sys::DestReceiver,
            completion: *mut pg_sys::QueryCompletion,
        ) -> bool;
    }
    // SAFETY: the caller's promise.
    unsafe { PortalRun(portal, core::ffi::c_long::MAX, true, true, to, to, completion) };
}

/// Takes a lock for the transaction; `false` if the table of locks is full, or if it is not free and nobody `waits`.
///
/// # Safety
/// Inside a transaction.
pub unsafe fn lock_if_room(tag: &pg_sys::LOCKTAG, mode: i32, waits: bool) -> bool {
    let no_entry = core::ptr::null_mut();
    // SAFETY: the caller's promise.
    let got = unsafe { pg_sys::LockAcquireExtended(tag, mode, false, !waits, false, no_entry) };
    got != pg_sys::LockAcquireResult::LOCKACQUIRE_NOT_AVAIL
}

/// Takes a lock for the transaction, and returns this process' entry for it.
///
/// # Safety
/// Inside a transaction.
pub unsafe fn acquire_lock(tag: &pg_sys::LOCKTAG, mode: i32) -> *mut pg_sys::LOCALLOCK {
    let mut entry = core::ptr::null_mut();
    // SAFETY: the caller's promise. It waits, and raises an error rather than fail.
    unsafe { pg_sys::LockAcquireExtended(tag, mode, false, false, true, &raw mut entry) };
    entry
}

/// Sessions do not keep the SCRAM keys of their login yet.
pub const fn lend_scram_keys(_lends: bool) -> bool {
    false
}

/// Whether ADD FOREIGN KEY locks the table to which it refers before the partitions of its own.
pub const REFERS_BEFORE_PARTITIONS: bool = true;

/// Every foreign key is enforced.
///
/// # Safety
/// What the parser has made of ALTER CONSTRAINT.
pub const unsafe fn enforcement(_alter: *const pg_sys::Node) -> Option<(Vec<u8>, bool)> {
    None
}
