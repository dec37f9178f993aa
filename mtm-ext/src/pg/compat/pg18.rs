//! PostgreSQL 18; `until17` has the same for the versions before.

use core::ffi::c_int;
use pgrx::pg_sys;

/// The attributes of a descriptor.
///
/// # Safety
/// `desc` must live as long as what is returned is used.
pub unsafe fn attributes<'a>(desc: pg_sys::TupleDesc) -> &'a [pg_sys::FormData_pg_attribute] {
    // SAFETY: a descriptor has natts attributes, one behind the other.
    unsafe {
        let count = (*desc).natts as usize;
        if count == 0 {
            &[]
        } else {
            core::slice::from_raw_parts(pg_sys::TupleDescAttr(desc, 0), count)
        }
    }
}

/// Relations in a process' own short table of locks, and the bits of their modes from 1 on.
///
/// # Safety
/// `process` is live; its `fpInfoLock` is held.
pub unsafe fn fast_path_locks(process: *const pg_sys::PGPROC) -> Vec<(pg_sys::Oid, u64)> {
    // SAFETY: the caller's promise; there are so many groups of 16 entries, and each of the entries
    // has three bits in its group's number.
    unsafe {
        let groups = pg_sys::FastPathLockGroupsPerBackend as usize;
        let relations = core::slice::from_raw_parts((*process).fpRelId, 16 * groups);
        let bits = core::slice::from_raw_parts((*process).fpLockBits, groups);
        let modes = |i: usize| bits[i / 16] >> (3 * (i % 16)) & 7;
        relations.iter().enumerate().map(|(i, relation)| (*relation, modes(i))).collect()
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
        ) {
            // SAFETY: the server's arguments.
            unsafe { $run(desc, $crate::pg::compat::Wanted { direction, count, once: false }) }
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
        );
    }
    let super::Wanted { direction, count, once: _ } = wanted;
    let next = previous.unwrap_or(standard_ExecutorRun);
    // SAFETY: the caller's promise.
    unsafe { next(desc, direction, count) }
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
    unsafe {
        pg_sys::index_beginscan(table, index, snapshot, core::ptr::null_mut(), keys as c_int, 0)
    }
}

/// The index of a table's primary key, or 0; not of one that is checked late.
///
/// # Safety
/// The table is open.
pub unsafe fn primary_key_index(table: pg_sys::Relation) -> pg_sys::Oid {
    // SAFETY: the caller's promise.
    unsafe { pg_sys::RelationGetPrimaryKeyIndex(table, false) }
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
    // SAFETY: the caller's promise; no row is to be passed over.
    let free = unsafe {
        let mut none = pg_sys::ItemPointerData::default();
        let (found, none) = (&raw mut found, &raw mut none);
        pg_sys::ExecCheckIndexConstraints(info, slot, estate, found, none, indexes)
    };
    (!free).then_some(found)
}

/// For each table of an UPDATE that runs, the list of the columns that it sets.
///
/// # Safety
/// The state is live.
pub unsafe fn updated_columns(state: *const pg_sys::ModifyTableState) -> *mut pg_sys::List {
    // SAFETY: the caller's promise.
    unsafe { (*state).mt_updateColnosLists }
}

/// Which operator of an index column's family says that two values are equal.
///
/// # Safety
/// The index is open.
pub unsafe fn equal_strategy(index: pg_sys::Relation, column: usize) -> u16 {
    // SAFETY: an open index has a family for each column; a key WITHOUT OVERLAPS is no B-tree.
    unsafe {
        let family = *(*index).rd_opfamily.add(column);
        let equal = pg_sys::CompareType::COMPARE_EQ;
        pg_sys::IndexAmTranslateCompareType(equal, (*(*index).rd_rel).relam, family, false)
    }
}

/// The handler of SIGTERM that [`handle_signal`] has set: the server no longer tells.
static mut OF_SIGTERM: pg_sys::pqsigfunc = Some(crate::pg::sys::die);

/// Sets a handler of a signal; returns the one before if it was that of SIGTERM. Backends begin with
/// `die`.
///
/// # Safety
/// `handler` does only what handlers may do.
pub unsafe fn handle_signal(signal: c_int, handler: pg_sys::pqsigfunc) -> pg_sys::pqsigfunc {
    // SAFETY: the caller's promise; this process has one thread.
    unsafe {
        pg_sys::pqsignal_be(signal, handler);
        if signal != libc::SIGTERM {
            return None;
        }
        (&raw mut OF_SIGTERM).replace(handler)
    }
}

/// Flags of a transaction in the reorder buffer.
pub mod txn_flags {
    use pgrx::pg_sys;

    /// It is prepared.
    pub const PREPARED: u32 = pg_sys::RBTXN_IS_PREPARED;
    /// It is prepared, and that was sent.
    pub const PREPARED_AND_SENT: u32 = PREPARED | pg_sys::RBTXN_SENT_PREPARE;
    /// All that make it other than an ordinary transaction.
    pub const PREPARE: u32 = PREPARED_AND_SENT | pg_sys::RBTXN_SKIPPED_PREPARE;
}

/// Whether a transaction was found to be rolled back while it was being decoded.
///
/// # Safety
/// `txn` is a live transaction of a reorder buffer.
pub unsafe fn was_aborted_concurrently(txn: *const pg_sys::ReorderBufferTXN) -> bool {
    // SAFETY: the caller's promise.
    unsafe { (*txn).txn_flags & pg_sys::RBTXN_IS_ABORTED != 0 }
}

/// Says that a new constraint is in force.
pub const fn enforce(constraint: &mut pg_sys::Constraint) {
    constraint.is_enforced = true;
}

/// The function by which `pg_dump` reads sequences.
pub const SEQUENCE_DATA: pg_sys::Oid = pg_sys::Oid::from_u32(pg_sys::F_PG_GET_SEQUENCE_DATA);

/// Whether nobody has read from a slot for longer than is allowed; 0 is no limit. A standby's copies of its
/// primary's slots are never read from.
///
/// # Safety
/// Its mutex is held.
pub unsafe fn is_slot_idle(
    slot: *const pg_sys::ReplicationSlot,
    now: pg_sys::TimestampTz,
    limit_s: c_int,
) -> bool {
    // SAFETY: the caller's promise.
    let (since, synced) = unsafe { ((*slot).inactive_since, (*slot).data.synced != 0) };
    limit_s > 0 && since > 0 && !synced && now - since >= i64::from(limit_s) * 1_000_000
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
            to: *mut pg_sys::DestReceiver,
            others_to: *mut pg_sys::DestReceiver,
            completion: *mut pg_sys::QueryCompletion,
        ) -> bool;
    }
    // SAFETY: the caller's promise.
    unsafe { PortalRun(portal, core::ffi::c_long::MAX, true, to, to, completion) };
}

/// Takes a lock for the transaction; `false` if the table of locks is full, or if it is not free and nobody `waits`.
///
/// # Safety
/// Inside a transaction.
pub unsafe fn lock_if_room(tag: &pg_sys::LOCKTAG, mode: i32, waits: bool) -> bool {
    let no_entry = core::ptr::null_mut();
    // SAFETY: the caller's promise.
    let got =
        unsafe { pg_sys::LockAcquireExtended(tag, mode, false, !waits, false, no_entry, false) };
    got != pg_sys::LockAcquireResult::LOCKACQUIRE_NOT_AVAIL
}

/// Takes a lock for the transaction, and returns this process' entry for it.
///
/// # Safety
/// Inside a transaction.
pub unsafe fn acquire_lock(tag: &pg_sys::LOCKTAG, mode: i32) -> *mut pg_sys::LOCALLOCK {
    let mut entry = core::ptr::null_mut();
    // SAFETY: the caller's promise. It waits, and raises an error rather than fail.
    unsafe { pg_sys::LockAcquireExtended(tag, mode, false, false, true, &raw mut entry, false) };
    entry
}

/// Says whether foreign-data wrappers may log in elsewhere with the SCRAM keys of this session's login, which they do for
/// whoever is the current user. Returns whether they could.
pub fn lend_scram_keys(lends: bool) -> bool {
    // SAFETY: null without a client; otherwise a flag stands at this place.
    unsafe {
        let port = pg_sys::MyProcPort.cast::<bool>();
        !port.is_null() && port.byte_add(super::server::PORT_HAS_SCRAM_KEYS).replace(lends)
    }
}

/// Whether ADD FOREIGN KEY locks the table to which it refers before the partitions of its own.
pub const REFERS_BEFORE_PARTITIONS: bool = false;

/// The name of a constraint and whether it is to be enforced, if that is said.
///
/// # Safety
/// What the parser has made of ALTER CONSTRAINT.
pub unsafe fn enforcement(alter: *const pg_sys::Node) -> Option<(Vec<u8>, bool)> {
    // SAFETY: the caller's promise; the name is a C string.
    unsafe {
        let alter = &*alter.cast::<pg_sys::ATAlterConstraint>();
        let name = || core::ffi::CStr::from_ptr(alter.conname).to_bytes().to_vec();
        alter.alterEnforceability.then(|| (name(), alter.is_enforced))
    }
}
