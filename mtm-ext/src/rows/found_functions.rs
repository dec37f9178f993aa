//! Functions that a table's function finds in schemas where others can create something.
//!
//! One that somebody has put into its way has no rights there (`function_rights`). But it would see the values of rows, and
//! say what the index has for them.

use super::{function_rights, shared_caches};
use crate::pg::next_hook;
use crate::pg::parse::{bytes, elements};
use crate::pg::rights::{self, User};
use crate::report;
use core::cell::Cell;
use pgrx::pg_sys::{self, Oid};
use pgrx::{FromDatum, PgSqlErrorCode};

thread_local! {
    /// The owner of the function that the table itself names.
    static AUTHOR: Cell<Oid> = const { Cell::new(pg_sys::InvalidOid) };
}

static mut PREVIOUS: pg_sys::ExecutorStart_hook_type = None;

/// Installs the hook.
pub fn init() {
    // SAFETY: at library load nothing runs beside us.
    unsafe {
        PREVIOUS = pg_sys::ExecutorStart_hook;
        pg_sys::ExecutorStart_hook = Some(start);
    }
}

/// A plain frame: errors of the executor pass through it as they are.
unsafe extern "C-unwind" fn start(desc: *mut pg_sys::QueryDesc, flags: core::ffi::c_int) {
    // SAFETY: the server's arguments, and the hook that was there before.
    unsafe {
        if shared_caches::needy_owner().is_some() {
            check_reads((*desc).plannedstmt);
        }
        next_hook::start(PREVIOUS, desc, flags);
    }
}

/// Before a function is called, by the table if it `is_first`. An ERROR if it, or something that it may find, is of a role
/// that could act neither as the table's owner nor as that of the first one; or if it would give rights to what it finds.
pub(crate) fn check(function: Oid, is_first: bool) {
    // A statement begins another turn; between turns no function of a user is called.
    let Some(table_owner) = shared_caches::needy_owner() else { return };
    let Some(Function { owner, is_definer, has_path }) = look_up(function) else { return };
    if is_first {
        AUTHOR.set(owner);
    }
    let is_foreign = |one: Oid| {
        // SAFETY: look-ups inside a transaction.
        [table_owner, AUTHOR.get()]
            .iter()
            .all(|role| unsafe { !pg_sys::has_privs_of_role(one, *role) })
    };
    let class = pg_sys::ProcedureRelationId;
    if is_foreign(owner) {
        refuse(class, function, "of another role is found by a function of an index");
    }
    // Another role's may decide by `session_user` what the table's owner gets.
    // SAFETY: a look-up inside a transaction.
    if is_definer && !(has_path && unsafe { pg_sys::has_privs_of_role(table_owner, owner) }) {
        refuse(class, function, "of an index is SECURITY DEFINER");
    }
    if let Some(one) = function_rights::namesake(table_owner, is_foreign) {
        refuse(one.class, one.oid, "of another role may be found by a function of an index");
    }
}

/// Policies, views and user mappings may show the table's owner less than the role that such a function has in his place, also
/// as `session_user`: an ERROR if a query reads through one.
///
/// # Safety
/// A plan that starts, or runs: a cursor can do that as two roles.
#[pgrx::pg_guard]
pub(crate) unsafe extern "C-unwind" fn check_reads(plan: *const pg_sys::PlannedStmt) {
    if shared_caches::needy_owner().is_none()
        || ![User::current().role(), rights::session_role()].contains(&User::nobody().role())
    {
        return;
    }
    // SAFETY: the caller's promise; the range table keeps views, too. Look-ups inside a transaction.
    unsafe {
        for entry in elements::<pg_sys::RangeTblEntry>((*plan).rtable) {
            let relation = (*entry).relid;
            if relation.to_u32() >= pg_sys::FirstNormalObjectId
                && ([pg_sys::RELKIND_VIEW, pg_sys::RELKIND_FOREIGN_TABLE]
                    .contains(&((*entry).relkind as u8))
                    || pg_sys::check_enable_rls(relation, pg_sys::InvalidOid, true)
                        == pg_sys::CheckEnableRlsResult::RLS_ENABLED.cast_signed())
            {
                let why = "may depend on the role, and is read by a function of an index";
                refuse(pg_sys::RelationRelationId, relation, why);
            }
        }
    }
}

struct Function {
    owner: Oid,
    is_definer: bool,
    /// Known of definers only.
    has_path: bool,
}

fn look_up(function: Oid) -> Option<Function> {
    let cache = pg_sys::SysCacheIdentifier::PROCOID as i32;
    // SAFETY: a look-up inside a transaction; the row is read before it is given back. Settings are an array of texts,
    // which are laid out as bytes are.
    unsafe {
        let row = pg_sys::SearchSysCache1(cache, function.into());
        if row.is_null() {
            return None;
        }
        let has_path = || {
            let (column, mut is_null) = (pg_sys::Anum_pg_proc_proconfig as i16, false);
            let settings = pg_sys::SysCacheGetAttr(cache, row, column, &raw mut is_null);
            pgrx::Array::<&[u8]>::from_datum(settings, is_null)
                .is_some_and(|all| all.iter().flatten().any(|one| one.starts_with(b"search_path=")))
        };
        let defined = &*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_proc>();
        let (owner, is_definer) = (defined.proowner, defined.prosecdef);
        let found = Function { owner, is_definer, has_path: is_definer && has_path() };
        pg_sys::ReleaseSysCache(row);
        Some(found)
    }
}

fn refuse(class: Oid, object: Oid, why: &str) -> ! {
    let address = pg_sys::ObjectAddress { classId: class, objectId: object, objectSubId: 0 };
    // SAFETY: look-ups inside a transaction, which give copies or NULL.
    let [kind, name] = unsafe {
        [
            pg_sys::getObjectTypeDescription(&raw const address, true),
            pg_sys::getObjectIdentity(&raw const address, true),
        ]
        .map(|text| String::from_utf8_lossy_owned(bytes(text)))
    };
    report::error(
        PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
        format!("{kind} {name} {why}"),
        "That function has no search_path of its own.",
        "",
    )
}
