//! PostgreSQL 15; [`super::pg16`] has the same for all versions since.

use super::{Checked, TreeMutator, TreeWalker};
use core::ffi::{CStr, c_char, c_int, c_void};
use pgrx::pg_sys;

// Without a guard: the walkers are plain frames.
unsafe extern "C-unwind" {
    /// `nodes/nodeFuncs.h`.
    pub fn expression_tree_walker(
        node: *mut pg_sys::Node,
        walker: TreeWalker,
        context: *mut c_void,
    ) -> bool;
    /// `nodes/nodeFuncs.h`.
    pub fn query_tree_walker(
        query: *mut pg_sys::Query,
        walker: TreeWalker,
        context: *mut c_void,
        flags: c_int,
    ) -> bool;
    /// `nodes/nodeFuncs.h`.
    pub fn expression_tree_mutator(
        node: *mut pg_sys::Node,
        mutator: TreeMutator,
        context: *mut c_void,
    ) -> *mut pg_sys::Node;
    /// `nodes/nodeFuncs.h`.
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
    unsafe { pg_sys::planstate_tree_walker(node, Some(walker), context) }
}

/// The range table of one table.
///
/// # Safety
/// `estate` must be live, `entry` too.
pub unsafe fn init_range_table(estate: *mut pg_sys::EState, entry: *mut pg_sys::RangeTblEntry) {
    // SAFETY: a list of one range table entry is what the function wants.
    unsafe {
        let cell = pg_sys::ListCell { ptr_value: entry.cast() };
        pg_sys::ExecInitRangeTable(estate, pg_sys::list_make1_impl(pg_sys::NodeTag::T_List, cell));
    }
}

/// What stands where rights are checked for a relation: here its place in the range table itself.
pub type Rights = pg_sys::RangeTblEntry;

/// What is checked when a plan runs, as a list.
///
/// # Safety
/// `plan` is live.
pub(super) unsafe fn rights_of_plan(plan: *const pg_sys::PlannedStmt) -> *mut pg_sys::List {
    // SAFETY: the caller's promise.
    unsafe { (*plan).rtable }
}

/// The same of a plan that is running.
///
/// # Safety
/// `estate` is live.
pub(super) unsafe fn rights_of_state(estate: *const pg_sys::EState) -> *mut pg_sys::List {
    // SAFETY: the caller's promise.
    unsafe { (*estate).es_range_table }
}

/// What is checked for a relation.
///
/// # Safety
/// It is live.
pub(super) unsafe fn rights(of: Checked) -> *mut Rights {
    debug_assert!(!of.query.is_null());
    of.entry
}

/// Nothing is checked for what was a relation.
///
/// # Safety
/// `entry` is live.
pub unsafe fn check_nothing(entry: *mut pg_sys::RangeTblEntry) {
    // SAFETY: the caller's promise.
    unsafe {
        (*entry).requiredPerms = 0;
        (*entry).checkAsUser = pg_sys::InvalidOid;
        (*entry).selectedCols = core::ptr::null_mut();
    }
}

/// Which indexes a new version of a row needs entries in.
pub type IndexUpdate = bool;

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
    if update == Some(false) {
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
        )
    }
}

/// Whether the role owns a relation, or may do what its owner may.
///
/// # Safety
/// Inside a transaction; the relation exists.
pub unsafe fn is_owner_of_relation(relation: pg_sys::Oid, role: pg_sys::Oid) -> bool {
    // SAFETY: catalog look-ups.
    unsafe { pg_sys::pg_class_ownercheck(relation, role) }
}

/// Whether the role owns a schema, or may do what its owner may.
///
/// # Safety
/// Inside a transaction; the schema exists.
pub unsafe fn is_owner_of_schema(schema: pg_sys::Oid, role: pg_sys::Oid) -> bool {
    // SAFETY: catalog look-ups.
    unsafe { pg_sys::pg_namespace_ownercheck(schema, role) }
}

/// Whether the role may create something in a schema.
///
/// # Safety
/// Inside a transaction; the schema exists.
pub unsafe fn may_create_in_schema(schema: pg_sys::Oid, role: pg_sys::Oid) -> bool {
    // SAFETY: catalog look-ups.
    let answer = unsafe { pg_sys::pg_namespace_aclcheck(schema, role, pg_sys::ACL_CREATE) };
    answer == pg_sys::AclResult::ACLCHECK_OK
}

/// Whether the role may find what is in a schema.
///
/// # Safety
/// Inside a transaction; the schema exists.
pub unsafe fn may_use_schema(schema: pg_sys::Oid, role: pg_sys::Oid) -> bool {
    // SAFETY: catalog look-ups.
    let answer = unsafe { pg_sys::pg_namespace_aclcheck(schema, role, pg_sys::ACL_USAGE) };
    answer == pg_sys::AclResult::ACLCHECK_OK
}

/// Whether the role may create something in a tablespace.
///
/// # Safety
/// Inside a transaction; the tablespace exists.
pub unsafe fn may_create_in_tablespace(tablespace: pg_sys::Oid, role: pg_sys::Oid) -> bool {
    // SAFETY: catalog look-ups.
    let answer = unsafe { pg_sys::pg_tablespace_aclcheck(tablespace, role, pg_sys::ACL_CREATE) };
    answer == pg_sys::AclResult::ACLCHECK_OK
}

/// A relation's files, as they stand in log records.
pub type File = pg_sys::RelFileNode;

/// The file that holds a relation's main fork.
///
/// # Safety
/// `relation` is open.
pub unsafe fn file_of(relation: pg_sys::Relation) -> File {
    // SAFETY: the caller's promise.
    unsafe { (*relation).rd_node }
}

/// Whether two of them are the same. A database has a number only once, in whatever tablespace.
pub fn is_same_file(one: File, other: File) -> bool {
    (one.dbNode, one.relNode) == (other.dbNode, other.relNode)
}

/// The number in the name of that file.
///
/// # Safety
/// `relation` is open.
pub unsafe fn file_number(relation: pg_sys::Relation) -> u32 {
    // SAFETY: the caller's promise.
    unsafe { (*relation).rd_node.relNode.to_u32() }
}

/// Whether the relation was given new files in this transaction.
///
/// # Safety
/// `relation` is open.
pub unsafe fn has_new_files(relation: pg_sys::Relation) -> bool {
    // SAFETY: the caller's promise.
    unsafe { (*relation).rd_newRelfilenodeSubid != 0 }
}

/// A file of this number in the database's own tablespace.
pub fn own_file(number: u32) -> File {
    // SAFETY: variables of this process.
    unsafe {
        pg_sys::RelFileNode {
            spcNode: pg_sys::MyDatabaseTableSpace,
            dbNode: pg_sys::MyDatabaseId,
            relNode: number.into(),
        }
    }
}

/// Gives a relation new, empty files; the old ones come back if the transaction aborts.
///
/// # Safety
/// `relation` is open, locked exclusively and used by nobody.
pub unsafe fn set_new_files(relation: pg_sys::Relation, persistence: c_char) {
    // SAFETY: the caller's promise.
    unsafe { pg_sys::RelationSetNewRelfilenode(relation, persistence) }
}

/// Writes into the log that these tables, a list of OIDs, were emptied.
///
/// # Safety
/// They were, in this transaction, by somebody who may do so.
pub unsafe fn log_truncate(tables: *mut pg_sys::List, restart: bool) {
    let none = core::ptr::null_mut();
    let behavior = pg_sys::DropBehavior::DROP_RESTRICT;
    // SAFETY: the caller's promise. Without tables to empty, that is all the function does.
    unsafe { pg_sys::ExecuteTruncateGuts(none, none, tables, behavior, restart) }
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
    unsafe { pg_sys::DefineIndex(table, stmt, no, no, no, false, checks, false, !builds, true) }
        .objectId
}

/// The settings of this server.
pub fn settings() -> Vec<*mut pg_sys::config_generic> {
    // SAFETY: the server's array has that many elements.
    unsafe {
        let n = usize::try_from(pg_sys::GetNumConfigOptions()).unwrap_or(0);
        core::slice::from_raw_parts(pg_sys::get_guc_variables(), n).to_vec()
    }
}

/// Lets any source give a setting its value, as the server does with one that has left the configuration file.
///
/// # Safety
/// It is one of this process' settings, and its source is not the default.
pub const unsafe fn forget_source(setting: *mut pg_sys::config_generic) {
    // SAFETY: the caller's promise.
    unsafe {
        (*setting).source = pg_sys::GucSource::PGC_S_DEFAULT;
        (*setting).reset_source = pg_sys::GucSource::PGC_S_DEFAULT;
    }
}

/// After names of settings were changed in place: the server finds them in a sorted array.
pub fn settings_renamed() {
    // SAFETY: the server's array has that many elements, whose names are C strings. Nobody is reading it.
    unsafe {
        let n = usize::try_from(pg_sys::GetNumConfigOptions()).unwrap_or(0);
        // The server compares in lower case, as `char`.
        let name = |setting: &*mut pg_sys::config_generic| {
            let name = CStr::from_ptr((**setting).name).to_bytes();
            name.iter().map(|sign| c_char::from_ne_bytes([sign.to_ascii_lowercase()]))
        };
        core::slice::from_raw_parts_mut(pg_sys::get_guc_variables(), n)
            .sort_by(|one, other| name(one).cmp(name(other)));
    }
}

/// Wakes all walsenders.
pub fn wake_walsenders() {
    // SAFETY: sets latches of walsenders' slots in shared memory; anyone may.
    unsafe { pg_sys::WalSndWakeup() }
}

/// This walsender is woken with the others until [`leave_walsenders`]. In version 15 it always is.
pub const fn join_walsenders() {}

/// See [`join_walsenders`].
pub const fn leave_walsenders() {}

/// Whether so many more processes find a place, without those that the server keeps for some.
pub fn has_room(connections: c_int) -> bool {
    // SAFETY: a plain variable, and a count under the server's own lock.
    unsafe { pg_sys::HaveNFreeProcs(pg_sys::ReservedBackends.saturating_add(connections)) }
}

/// Whether a user may give a role another name. From version 16 on he must have been granted that role, too.
///
/// # Safety
/// Inside a transaction.
pub unsafe fn may_rename_role(role: pg_sys::Oid, user: pg_sys::Oid) -> bool {
    // SAFETY: catalog look-ups, as the server's before it renames one.
    unsafe {
        pg_sys::superuser_arg(user)
            || !pg_sys::superuser_arg(role) && pg_sys::has_createrole_privilege(user)
    }
}

/// Whether the role may take places that the server keeps, as a superuser may. From version 16 on others may,
/// too.
///
/// # Safety
/// Inside a transaction.
pub const unsafe fn may_take_reserved(_role: pg_sys::Oid) -> bool {
    false
}

/// A link of a list of locks that a process holds.
pub type LockLink = pg_sys::SHM_QUEUE;

/// The head of the list of locks that a process holds in a partition of the lock table.
///
/// # Safety
/// `process` is live.
pub unsafe fn held_locks(process: *mut pg_sys::PGPROC, partition: usize) -> *mut LockLink {
    // SAFETY: the caller's promise.
    unsafe { &raw mut (*process).myProcLocks[partition] }
}

/// A setting's record; null if there is no such setting.
///
/// # Safety
/// Nobody defines settings meanwhile.
pub unsafe fn setting(name: &CStr) -> *mut pg_sys::config_generic {
    // SAFETY: an array of so many records, each with its name.
    unsafe {
        let (all, count) = (pg_sys::get_guc_variables(), pg_sys::GetNumConfigOptions());
        let mut records = (0..count as usize).map(|i| *all.add(i));
        records.find(|one| CStr::from_ptr((**one).name) == name).unwrap_or(core::ptr::null_mut())
    }
}

/// Whether a slot can still be read from.
///
/// # Safety
/// Its mutex is held.
pub unsafe fn is_slot_valid(slot: *const pg_sys::ReplicationSlot) -> bool {
    // SAFETY: the caller's promise.
    unsafe { (*slot).data.restart_lsn != 0 }
}

/// Notes in a slot that its log may be removed. No slot is given up for being idle.
///
/// # Safety
/// Its mutex is held, and the slot is this process'.
pub unsafe fn invalidate_slot(slot: *mut pg_sys::ReplicationSlot, _is_idle: bool) {
    // SAFETY: the caller's promise.
    unsafe {
        (*slot).data.invalidated_at = (*slot).data.restart_lsn;
        (*slot).data.restart_lsn = 0;
    }
}

/// The sets that together have all columns which a table's indexes use.
pub const INDEXED_COLUMNS: [pg_sys::IndexAttrBitmapKind::Type; 1] =
    [pg_sys::IndexAttrBitmapKind::INDEX_ATTR_BITMAP_ALL];

/// How the catalogs are at the record that is being decoded. Without a guard.
///
/// # Safety
/// The builder is consistent.
pub unsafe fn decoding_snapshot(builder: *mut pg_sys::SnapBuild) -> pg_sys::Snapshot {
    unsafe extern "C-unwind" {
        /// `replication/snapbuild.h`.
        fn SnapBuildGetOrBuildSnapshot(
            builder: *mut pg_sys::SnapBuild,
            xid: pg_sys::TransactionId,
        ) -> pg_sys::Snapshot;
    }
    // SAFETY: the caller's promise.
    unsafe { SnapBuildGetOrBuildSnapshot(builder, pg_sys::InvalidTransactionId) }
}
