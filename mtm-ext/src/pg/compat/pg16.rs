//! PostgreSQL 16 and later; `pg15` has the same for version 15.

use super::{Checked, TreeMutator, TreeWalker};
use core::ffi::{CStr, c_char, c_int, c_void};
use pgrx::pg_sys;

// Without a guard: the walkers are plain frames.
unsafe extern "C-unwind" {
    /// `nodes/nodeFuncs.h`.
    #[link_name = "expression_tree_walker_impl"]
    pub fn expression_tree_walker(
        node: *mut pg_sys::Node,
        walker: TreeWalker,
        context: *mut c_void,
    ) -> bool;
    /// `nodes/nodeFuncs.h`.
    #[link_name = "query_tree_walker_impl"]
    pub fn query_tree_walker(
        query: *mut pg_sys::Query,
        walker: TreeWalker,
        context: *mut c_void,
        flags: c_int,
    ) -> bool;
    /// `nodes/nodeFuncs.h`.
    #[link_name = "expression_tree_mutator_impl"]
    pub fn expression_tree_mutator(
        node: *mut pg_sys::Node,
        mutator: TreeMutator,
        context: *mut c_void,
    ) -> *mut pg_sys::Node;
    /// `nodes/nodeFuncs.h`.
    #[link_name = "query_tree_mutator_impl"]
    pub fn query_tree_mutator(
        query: *mut pg_sys::Query,
        mutator: TreeMutator,
        context: *mut c_void,
        flags: c_int,
    ) -> *mut pg_sys::Query;
}

/// Calls `walker` for each node right below one of a plan that runs.
///
/// # Safety
/// `node` is live.
pub unsafe fn walk_plan_state(
    node: *mut pg_sys::PlanState,
    walker: unsafe extern "C-unwind" fn(*mut pg_sys::PlanState, *mut c_void) -> bool,
    context: *mut c_void,
) -> bool {
    // SAFETY: the caller's promise.
    unsafe { pg_sys::planstate_tree_walker_impl(node, Some(walker), context) }
}

/// The range table of one table.
///
/// # Safety
/// `estate` must be live, `entry` too.
pub unsafe fn init_range_table(estate: *mut pg_sys::EState, entry: *mut pg_sys::RangeTblEntry) {
    // SAFETY: lists of one range table entry and of what is checked for it are what the function
    // wants.
    unsafe {
        let cell = pg_sys::ListCell { ptr_value: entry.cast() };
        let tables = pg_sys::list_make1_impl(pg_sys::NodeTag::T_List, cell);
        let mut checked = core::ptr::null_mut();
        pg_sys::addRTEPermissionInfo(&raw mut checked, entry);
        #[cfg(not(feature = "pg18"))]
        pg_sys::ExecInitRangeTable(estate, tables, checked);
        #[cfg(feature = "pg18")]
        pg_sys::ExecInitRangeTable(estate, tables, checked, pg_sys::bms_make_singleton(1));
    }
}

/// What stands where rights are checked for a relation.
pub type Rights = pg_sys::RTEPermissionInfo;

/// What is checked when a plan runs, as a list.
///
/// # Safety
/// `plan` is live.
pub(super) unsafe fn rights_of_plan(plan: *const pg_sys::PlannedStmt) -> *mut pg_sys::List {
    // SAFETY: the caller's promise.
    unsafe { (*plan).permInfos }
}

/// The same of a plan that is running.
///
/// # Safety
/// `estate` is live.
pub(super) unsafe fn rights_of_state(estate: *const pg_sys::EState) -> *mut pg_sys::List {
    // SAFETY: the caller's promise.
    unsafe { (*estate).es_rteperminfos }
}

/// What is checked for a relation.
///
/// # Safety
/// It is live.
pub(super) unsafe fn rights(of: Checked) -> *mut Rights {
    // SAFETY: the caller's promise.
    unsafe { pg_sys::getRTEPermissionInfo((*of.query).rteperminfos, of.entry) }
}

/// Nothing is checked for what was a relation.
///
/// # Safety
/// `entry` is live.
pub unsafe fn check_nothing(entry: *mut pg_sys::RangeTblEntry) {
    // SAFETY: the caller's promise; what nothing points to is not checked.
    unsafe { (*entry).perminfoindex = 0 };
}

/// Which indexes a new version of a row needs entries in.
pub type IndexUpdate = pg_sys::TU_UpdateIndexes::Type;

/// Makes the index entries of a new row, or of a new version of one. The unique indexes in
/// `tolerant`, a list of OIDs, take what is there already.
///
/// # Safety
/// As `ExecInsertIndexTuples`.
pub unsafe fn insert_index_entries(
    relinfo: *mut pg_sys::ResultRelInfo,
    slot: *mut pg_sys::TupleTableSlot,
    estate: *mut pg_sys::EState,
    update: Option<IndexUpdate>,
    tolerant: *mut pg_sys::List,
) -> *mut pg_sys::List {
    let none = core::ptr::null_mut();
    if update == Some(pg_sys::TU_UpdateIndexes::TU_None) {
        return none;
    }
    // SAFETY: the caller's promise.
    unsafe {
        pg_sys::ExecInsertIndexTuples(
            relinfo,
            slot,
            estate,
            // For its hint to indexes the server would prepare generating expressions, and call users' functions.
            false,
            !tolerant.is_null(),
            none.cast(),
            tolerant,
            update == Some(pg_sys::TU_UpdateIndexes::TU_Summarizing),
        )
    }
}

/// Whether the role owns a relation, or may do what its owner may.
///
/// # Safety
/// Inside a transaction; the relation exists.
pub unsafe fn is_owner_of_relation(relation: pg_sys::Oid, role: pg_sys::Oid) -> bool {
    // SAFETY: catalog look-ups.
    unsafe { pg_sys::object_ownercheck(pg_sys::RelationRelationId, relation, role) }
}

/// Whether the role owns a schema, or may do what its owner may.
///
/// # Safety
/// Inside a transaction; the schema exists.
pub unsafe fn is_owner_of_schema(schema: pg_sys::Oid, role: pg_sys::Oid) -> bool {
    // SAFETY: catalog look-ups.
    unsafe { pg_sys::object_ownercheck(pg_sys::NamespaceRelationId, schema, role) }
}

/// Whether the role may create something in a schema.
///
/// # Safety
/// Inside a transaction; the schema exists.
pub unsafe fn may_create_in_schema(schema: pg_sys::Oid, role: pg_sys::Oid) -> bool {
    let (catalog, create) = (pg_sys::NamespaceRelationId, pg_sys::ACL_CREATE.into());
    // SAFETY: catalog look-ups.
    let answer = unsafe { pg_sys::object_aclcheck(catalog, schema, role, create) };
    answer == pg_sys::AclResult::ACLCHECK_OK
}

/// Whether the role may find what is in a schema.
///
/// # Safety
/// Inside a transaction; the schema exists.
pub unsafe fn may_use_schema(schema: pg_sys::Oid, role: pg_sys::Oid) -> bool {
    let (catalog, usage) = (pg_sys::NamespaceRelationId, pg_sys::ACL_USAGE.into());
    // SAFETY: catalog look-ups.
    let answer = unsafe { pg_sys::object_aclcheck(catalog, schema, role, usage) };
    answer == pg_sys::AclResult::ACLCHECK_OK
}

/// Whether the role may create something in a tablespace.
///
/// # Safety
/// Inside a transaction; the tablespace exists.
pub unsafe fn may_create_in_tablespace(tablespace: pg_sys::Oid, role: pg_sys::Oid) -> bool {
    let (catalog, create) = (pg_sys::TableSpaceRelationId, pg_sys::ACL_CREATE.into());
    // SAFETY: catalog look-ups.
    let answer = unsafe { pg_sys::object_aclcheck(catalog, tablespace, role, create) };
    answer == pg_sys::AclResult::ACLCHECK_OK
}

/// A relation's files, as they stand in log records.
pub type File = pg_sys::RelFileLocator;

/// The file that holds a relation's main fork.
///
/// # Safety
/// `relation` is open.
pub unsafe fn file_of(relation: pg_sys::Relation) -> File {
    // SAFETY: the caller's promise.
    unsafe { (*relation).rd_locator }
}

/// Whether two of them are the same. A database has a number only once, in whatever tablespace.
pub fn is_same_file(one: File, other: File) -> bool {
    (one.dbOid, one.relNumber) == (other.dbOid, other.relNumber)
}

/// The number in the name of that file.
///
/// # Safety
/// `relation` is open.
pub unsafe fn file_number(relation: pg_sys::Relation) -> u32 {
    // SAFETY: the caller's promise.
    unsafe { (*relation).rd_locator.relNumber.to_u32() }
}

/// Whether the relation was given new files in this transaction.
///
/// # Safety
/// `relation` is open.
pub unsafe fn has_new_files(relation: pg_sys::Relation) -> bool {
    // SAFETY: the caller's promise.
    unsafe { (*relation).rd_newRelfilelocatorSubid != 0 }
}

/// A file of this number in the database's own tablespace.
pub fn own_file(number: u32) -> File {
    // SAFETY: variables of this process.
    unsafe {
        pg_sys::RelFileLocator {
            spcOid: pg_sys::MyDatabaseTableSpace,
            dbOid: pg_sys::MyDatabaseId,
            relNumber: number.into(),
        }
    }
}

/// Gives a relation new, empty files; the old ones come back if the transaction aborts.
///
/// # Safety
/// `relation` is open, locked exclusively and used by nobody.
pub unsafe fn set_new_files(relation: pg_sys::Relation, persistence: c_char) {
    // SAFETY: the caller's promise.
    unsafe { pg_sys::RelationSetNewRelfilenumber(relation, persistence) }
}

/// Writes into the log that these tables, a list of OIDs, were emptied.
///
/// # Safety
/// They were, in this transaction, by somebody who may do so.
pub unsafe fn log_truncate(tables: *mut pg_sys::List, restart: bool) {
    let none = core::ptr::null_mut();
    let behavior = pg_sys::DropBehavior::DROP_RESTRICT;
    // SAFETY: the caller's promise. Without tables to empty, that is all the function does.
    unsafe { pg_sys::ExecuteTruncateGuts(none, none, tables, behavior, restart, false) }
}

/// Defines an index as a statement says that its analysis has passed; returns its OID. With `checks`, if the
/// user may create it in that schema and tablespace; without `builds`, nothing is put into it.
///
/// # Safety
/// The table is locked.
pub unsafe fn define_index(
    table: pg_sys::Oid,
    stmt: *mut pg_sys::IndexStmt,
    checks: bool,
    builds: bool,
) -> pg_sys::Oid {
    let no = pg_sys::InvalidOid;
    // SAFETY: the caller's promise.
    unsafe { pg_sys::DefineIndex(table, stmt, no, no, no, -1, false, checks, false, !builds, true) }
        .objectId
}

/// The settings of this server.
pub fn settings() -> Vec<*mut pg_sys::config_generic> {
    let mut n = 0;
    // SAFETY: an array with that many elements, which the server has made for us.
    unsafe {
        let all = pg_sys::get_guc_variables(&raw mut n);
        let copy = core::slice::from_raw_parts(all, usize::try_from(n).unwrap_or(0)).to_vec();
        pg_sys::pfree(all.cast());
        copy
    }
}

/// Lets any source give a setting its value, as the server does with one that has left the configuration file.
///
/// # Safety
/// It is one of this process' settings, and its source is not the default.
pub unsafe fn forget_source(setting: *mut pg_sys::config_generic) {
    // SAFETY: the caller's promise. Such settings, and only they, are in a circular list.
    unsafe {
        let pg_sys::dlist_node { prev, next } = (*setting).nondef_link;
        ((*prev).next, (*next).prev) = (next, prev);
        (*setting).source = pg_sys::GucSource::PGC_S_DEFAULT;
        (*setting).reset_source = pg_sys::GucSource::PGC_S_DEFAULT;
    }
}

/// After names of settings were changed in place. Each stays where the hash of its first name has put it.
pub const fn settings_renamed() {}

/// Wakes all walsenders.
pub fn wake_walsenders() {
    // SAFETY: wakes who waits at variables in shared memory; anyone may.
    unsafe { pg_sys::WalSndWakeup(true, true) }
}

/// This walsender is woken with the others, once, until [`leave_walsenders`].
pub fn join_walsenders() {
    // SAFETY: the variable at which logical walsenders wait; the control block lives as long as the server.
    unsafe { pg_sys::ConditionVariablePrepareToSleep(&raw mut (*pg_sys::WalSndCtl).wal_replay_cv) }
}

/// See [`join_walsenders`].
pub fn leave_walsenders() {
    // SAFETY: nothing happens if this process waits at no variable.
    unsafe { pg_sys::ConditionVariableCancelSleep() };
}

/// Whether so many more processes find a place, without those that the server keeps for some.
pub fn has_room(connections: c_int) -> bool {
    let mut free = 0;
    // SAFETY: a plain variable, and a count under the server's own lock.
    unsafe {
        let kept = pg_sys::SuperuserReservedConnections + pg_sys::ReservedConnections;
        pg_sys::HaveNFreeProcs(kept.saturating_add(connections), &raw mut free)
    }
}

/// Whether a user may give a role another name.
///
/// # Safety
/// Inside a transaction.
pub unsafe fn may_rename_role(role: pg_sys::Oid, user: pg_sys::Oid) -> bool {
    // SAFETY: catalog look-ups, as the server's before it renames one.
    unsafe {
        pg_sys::superuser_arg(user)
            || !pg_sys::superuser_arg(role)
                && pg_sys::has_createrole_privilege(user)
                && pg_sys::is_admin_of_role(user, role)
    }
}

/// Whether the role may take places that the server keeps, as a superuser may.
///
/// # Safety
/// Inside a transaction.
pub unsafe fn may_take_reserved(role: pg_sys::Oid) -> bool {
    let right = pg_sys::Oid::from(pg_sys::ROLE_PG_USE_RESERVED_CONNECTIONS);
    // SAFETY: the caller's promise; the server asks the same while a client logs in. A role that is missing has no rights.
    unsafe {
        let may = pg_sys::has_privs_of_role(role, right);
        // The server keeps the memberships of the last role that was asked for. Without a database these lack
        // pg_database_owner, and nothing can invalidate them yet.
        pg_sys::has_privs_of_role(pg_sys::InvalidOid, right);
        may
    }
}

/// A link of a list of locks that a process holds.
pub type LockLink = pg_sys::dlist_node;

/// The head of the list of locks that a process holds in a partition of the lock table.
///
/// # Safety
/// `process` is live.
pub unsafe fn held_locks(process: *mut pg_sys::PGPROC, partition: usize) -> *mut LockLink {
    // SAFETY: the caller's promise.
    unsafe { &raw mut (*process).myProcLocks[partition].head }
}

/// A setting's record; null if there is no such setting.
///
/// # Safety
/// Nobody defines settings meanwhile.
pub unsafe fn setting(name: &CStr) -> *mut pg_sys::config_generic {
    // SAFETY: a C string.
    unsafe { pg_sys::find_option(name.as_ptr(), false, true, pgrx::PgLogLevel::ERROR as c_int) }
}

/// Whether a slot can still be read from.
///
/// # Safety
/// Its mutex is held.
pub unsafe fn is_slot_valid(slot: *const pg_sys::ReplicationSlot) -> bool {
    use pg_sys::ReplicationSlotInvalidationCause::RS_INVAL_NONE;
    // SAFETY: the caller's promise.
    unsafe { (*slot).data.restart_lsn != 0 && (*slot).data.invalidated == RS_INVAL_NONE }
}

/// Notes in a slot that its log may be removed, and why.
///
/// # Safety
/// Its mutex is held, and the slot is this process'.
pub unsafe fn invalidate_slot(slot: *mut pg_sys::ReplicationSlot, is_idle: bool) {
    use pg_sys::ReplicationSlotInvalidationCause as Cause;
    // SAFETY: the caller's promise.
    unsafe {
        #[cfg(feature = "pg18")]
        if is_idle {
            (*slot).data.invalidated = Cause::RS_INVAL_IDLE_TIMEOUT;
            return;
        }
        debug_assert!(!is_idle, "no slot is given up for that before version 18");
        (*slot).data.invalidated = Cause::RS_INVAL_WAL_REMOVED;
        (*slot).data.restart_lsn = 0;
        #[cfg(feature = "pg18")]
        {
            (*slot).last_saved_restart_lsn = 0;
        }
    }
}

/// The sets that together have all columns which a table's indexes use.
pub const INDEXED_COLUMNS: [pg_sys::IndexAttrBitmapKind::Type; 2] = [
    pg_sys::IndexAttrBitmapKind::INDEX_ATTR_BITMAP_HOT_BLOCKING,
    pg_sys::IndexAttrBitmapKind::INDEX_ATTR_BITMAP_SUMMARIZED,
];

/// How the catalogs are at the record that is being decoded. Without a guard.
///
/// # Safety
/// The builder is consistent.
pub unsafe fn decoding_snapshot(builder: *mut pg_sys::SnapBuild) -> pg_sys::Snapshot {
    unsafe extern "C-unwind" {
        /// `replication/snapbuild.h`.
        fn SnapBuildGetOrBuildSnapshot(builder: *mut pg_sys::SnapBuild) -> pg_sys::Snapshot;
    }
    // SAFETY: the caller's promise.
    unsafe { SnapBuildGetOrBuildSnapshot(builder) }
}
