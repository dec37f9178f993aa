//! What differs between PostgreSQL versions, under one name and signature each.
//!
//! `pgN` has what is so since version N. Its counterpart, `pg15` or `untilN`, has the same names for
//! the versions before.

mod foreign_key;

#[cfg(feature = "pg15")]
mod pg15;
#[cfg(feature = "pg15")]
pub use pg15::*;
#[cfg(not(feature = "pg15"))]
mod pg16;
#[cfg(not(feature = "pg15"))]
pub use pg16::*;

#[cfg(any(feature = "pg15", feature = "pg16"))]
mod until16;
#[cfg(any(feature = "pg15", feature = "pg16"))]
pub use until16::*;
#[cfg(not(any(feature = "pg15", feature = "pg16")))]
mod pg17;
#[cfg(not(any(feature = "pg15", feature = "pg16")))]
pub use pg17::*;

#[cfg(not(feature = "pg18"))]
mod until17;
#[cfg(not(feature = "pg18"))]
pub use until17::*;
#[cfg(feature = "pg18")]
mod pg18;
#[cfg(feature = "pg18")]
pub use pg18::*;

pub use foreign_key::{ForeignKeyRow, foreign_key};

use core::ffi::{c_char, c_void};
use pgrx::{pg_guard, pg_sys};
use std::sync::OnceLock;

/// What the server's headers say and the bindings do not, from `server.c`.
pub mod server {
    include!(concat!(env!("OUT_DIR"), "/server.rs"));
}

/// `libpq/libpq-be.h`: a client's connection.
#[repr(C)]
pub struct Port([u8; 0]);

impl Port {
    /// Which database the startup packet names.
    ///
    /// # Safety
    /// The connection is open.
    pub unsafe fn database_name(this: *const Self) -> *const c_char {
        // SAFETY: the caller's promise; a pointer stands at this place.
        unsafe { this.byte_add(server::PORT_DATABASE_NAME).cast::<*const c_char>().read() }
    }

    /// The same of the role.
    ///
    /// # Safety
    /// The connection is open.
    pub unsafe fn user_name(this: *const Self) -> *const c_char {
        // SAFETY: the caller's promise; a pointer stands at this place.
        unsafe { this.byte_add(server::PORT_USER_NAME).cast::<*const c_char>().read() }
    }

    /// The same of `application_name`; null if the client gave none.
    ///
    /// # Safety
    /// The connection is open.
    pub unsafe fn application_name(this: *const Self) -> *const c_char {
        // SAFETY: the caller's promise; a pointer stands at this place.
        unsafe { this.byte_add(server::PORT_APPLICATION_NAME).cast::<*const c_char>().read() }
    }
}

#[pg_guard]
unsafe extern "C-unwind" {
    /// `executor/nodeModifyTable.h`: computes stored generated columns.
    pub fn ExecComputeStoredGenerated(
        relinfo: *mut pg_sys::ResultRelInfo,
        estate: *mut pg_sys::EState,
        slot: *mut pg_sys::TupleTableSlot,
        command: pg_sys::CmdType::Type,
    );
    /// `catalog/pg_constraint.h`: a table's constraint by its name.
    pub fn get_relation_constraint_oid(
        table: pg_sys::Oid,
        name: *const c_char,
        missing_ok: bool,
    ) -> pg_sys::Oid;
    /// `executor/execPartition.h`: where a row belongs. An ERROR if there is no such partition.
    pub fn ExecFindPartition(
        state: *mut pg_sys::ModifyTableState,
        root: *mut pg_sys::ResultRelInfo,
        routing: *mut pg_sys::PartitionTupleRouting,
        slot: *mut pg_sys::TupleTableSlot,
        estate: *mut pg_sys::EState,
    ) -> *mut pg_sys::ResultRelInfo;
    /// `executor/execPartition.h`: what is needed for that.
    pub fn ExecSetupPartitionTupleRouting(
        estate: *mut pg_sys::EState,
        table: pg_sys::Relation,
    ) -> *mut pg_sys::PartitionTupleRouting;
    /// `utils/datum.h`: whether two values look the same, whatever their compression or storage.
    pub fn datum_image_eq(
        a: pg_sys::Datum,
        b: pg_sys::Datum,
        by_value: bool,
        len: core::ffi::c_int,
    ) -> bool;
    /// `utils/datum.h`: a hash that values have in common for which `datum_image_eq` says yes.
    pub fn datum_image_hash(
        value: pg_sys::Datum,
        by_value: bool,
        len: core::ffi::c_int,
    ) -> pg_sys::uint32;
    /// `catalog/partition.h`: a list of all that a partition belongs to, nearest first.
    pub fn get_partition_ancestors(relid: pg_sys::Oid) -> *mut pg_sys::List;
}

/// Whether commits are to wait for synchronous standbys.
///
/// # Safety
/// `control` must be the server's control block of walsenders.
pub unsafe fn sync_standbys_defined(control: *const pg_sys::WalSndCtlData) -> bool {
    // SAFETY: the caller's promise; a byte is read at once.
    let status = unsafe { (&raw const (*control).sync_standbys_status).read_volatile() };
    status & server::SYNC_STANDBY_DEFINED != 0
}

/// What a walker of trees calls for each node.
pub type TreeWalker = unsafe extern "C-unwind" fn(*mut pg_sys::Node, *mut c_void) -> bool;

/// The same where a tree is copied: returns what takes the node's place.
pub type TreeMutator =
    unsafe extern "C-unwind" fn(*mut pg_sys::Node, *mut c_void) -> *mut pg_sys::Node;

/// What an `ExecutorRun` hook is asked for, besides the query.
#[derive(Clone, Copy, Debug)]
pub struct Wanted {
    /// Forward, backward or nowhere.
    pub direction: pg_sys::ScanDirection::Type,
    /// So many rows; 0 for all.
    pub count: u64,
    /// Nobody will ask for more rows. Since version 18 nobody says so any more.
    #[cfg_attr(feature = "pg18", expect(dead_code, reason = "the server does not ask for it"))]
    pub once: bool,
}

/// The catalog of extended statistics.
pub const STATISTICS: pg_sys::Oid = pg_sys::Oid::from_u32(server::STATISTICS);

/// The name in a row of that catalog.
///
/// # Safety
/// `row` is one.
pub unsafe fn name_of_statistics(row: pg_sys::HeapTuple) -> pg_sys::Name {
    // SAFETY: the caller's promise; the name stands at this place.
    unsafe { pg_sys::GETSTRUCT(row).byte_add(server::STATISTICS_NAME).cast() }
}

/// Tells the executor which columns of its first table an UPDATE sets.
///
/// # Safety
/// `estate` must be live, with a range table of its own.
pub unsafe fn set_updated_columns(estate: *mut pg_sys::EState, columns: *mut pg_sys::Bitmapset) {
    // SAFETY: the caller's promise; the list is not empty then.
    unsafe {
        let cells = (*rights_of_state(estate)).elements;
        (*(*cells).ptr_value.cast::<Rights>()).updatedCols = columns;
    }
}

/// Tables of a plan of which one of these rights is needed.
///
/// # Safety
/// `plan` is live.
pub unsafe fn tables_used_for(plan: *const pg_sys::PlannedStmt, rights: u32) -> Vec<pg_sys::Oid> {
    let rights = rights as pg_sys::AclMode;
    // SAFETY: such a list or null.
    unsafe {
        let list = rights_of_plan(plan);
        let all = (0..pg_sys::list_length(list) as usize)
            .map(|i| (*(*list).elements.add(i)).ptr_value.cast::<Rights>());
        all.filter(|one| (**one).requiredPerms & rights != 0).map(|one| (*one).relid).collect()
    }
}

/// A relation in a query that is to be planned, the rights to which are checked when it runs.
#[derive(Clone, Copy, Debug)]
pub struct Checked {
    /// The query that reads it.
    pub query: *mut pg_sys::Query,
    /// Its place there.
    pub entry: *mut pg_sys::RangeTblEntry,
}

impl Checked {
    /// The same rights are asked for this relation, of the same role.
    ///
    /// # Safety
    /// Both are live.
    pub unsafe fn check_as(self, other: Self) {
        // SAFETY: the caller's promise.
        unsafe {
            let (mine, its) = (rights(self), rights(other));
            (*mine).requiredPerms = (*its).requiredPerms;
            (*mine).checkAsUser = (*its).checkAsUser;
            (*mine).selectedCols = (*its).selectedCols;
        }
    }

    /// The rights to it are asked of this role.
    ///
    /// # Safety
    /// It is live.
    pub unsafe fn check_role(self, role: pg_sys::Oid) {
        // SAFETY: the caller's promise.
        unsafe { (*rights(self)).checkAsUser = role };
    }
}

/// A copy of a table's columns, for who looks into the catalog meanwhile. That may free their description even while
/// the table is locked, as after somebody's VALIDATE CONSTRAINT.
///
/// # Safety
/// The table is open.
pub unsafe fn columns(table: pg_sys::Relation) -> Vec<pg_sys::FormData_pg_attribute> {
    // SAFETY: the caller's promise.
    unsafe { attributes((*table).rd_att) }.to_vec()
}

/// Whether rows have nothing in this column: it is computed when they are read, since version 18.
pub const fn is_virtual(column: &pg_sys::FormData_pg_attribute) -> bool {
    column.attgenerated as u8 == b'v'
}

/// Replaces a row; does not wait when `wait` is false and somebody holds it.
///
/// # Safety
/// As `table_tuple_update`.
pub unsafe fn update(
    rel: pg_sys::Relation,
    tid: pg_sys::ItemPointer,
    slot: *mut pg_sys::TupleTableSlot,
    wait: bool,
    failure: &mut pg_sys::TM_FailureData,
    indexes: &mut IndexUpdate,
) -> pg_sys::TM_Result::Type {
    let none = core::ptr::null_mut();
    let mut mode = pg_sys::LockTupleMode::LockTupleExclusive;
    // SAFETY: the caller's promise; the heap needs no snapshot without a crosscheck.
    unsafe {
        let cid = pg_sys::GetCurrentCommandId(true);
        pg_sys::table_tuple_update(
            rel, tid, slot, cid, none, none, wait, failure, &mut mode, indexes,
        )
    }
}

/// Whether the role has one of these rights to a relation.
///
/// # Safety
/// Inside a transaction.
pub unsafe fn may_use_relation(relation: pg_sys::Oid, role: pg_sys::Oid, rights: u32) -> bool {
    // SAFETY: catalog look-ups.
    let answer = unsafe { pg_sys::pg_class_aclcheck(relation, role, rights as pg_sys::AclMode) };
    answer == pg_sys::AclResult::ACLCHECK_OK
}

/// The function with which the server notes who has logged in, if this minor release has it.
fn find_authentication() -> Option<*mut c_void> {
    static FOUND: OnceLock<usize> = OnceLock::new();
    let name = c"SetAuthenticatedUserId";
    // SAFETY: looks for a name in what is loaded.
    let found =
        FOUND.get_or_init(|| unsafe { libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr()) } as usize);
    (*found != 0).then_some(*found as *mut c_void)
}
