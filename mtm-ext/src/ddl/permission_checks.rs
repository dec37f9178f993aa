//! Permission checks for commands that are carried out here in the server's place.
//!
//! Names come as the origin has found them, with their schema. Whoever may do something to a relation need not have
//! rights on its schema any more when the statement gets here. Also of what others have committed the rights on the
//! relation are asked for, as the server does: the name may mean another one here.

use super::applying;
use crate::pg::parse;
use crate::pg::{compat, rights, sqlrun};
use pgrx::pg_sys::{self, Oid};
use pgrx::{PgSqlErrorCode, ereport};

/// What is to be done to a relation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Right {
    /// As ALTER TABLE and CREATE INDEX.
    Alter,
    /// As REFRESH.
    Refresh,
    /// As REINDEX, of one index or of all in a schema or the database.
    Rebuild,
    /// As REINDEX INDEX.
    Reindex,
    /// As DROP.
    Drop,
}

/// Refuses what this role may not do to the relation, which may be another one than on the origin.
pub(super) fn check(relation: Oid, right: Right, role: Oid) {
    if !has(relation, right, role) {
        if sqlrun::relation_name(relation).is_empty() {
            ereport!(
                ERROR,
                PgSqlErrorCode::ERRCODE_UNDEFINED_TABLE,
                "relation was dropped meanwhile"
            );
        }
        if !applying::running() {
            // On its own node the server says it in its own words.
            ereport!(
                ERROR,
                PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
                format!("must be owner of \"{}\"", sqlrun::relation_name(relation))
            );
        }
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            format!("\"{}\" belongs to another role on this node", sqlrun::relation_name(relation))
        );
    }
}

/// Whether this role may do that to the relation.
pub(super) fn has(relation: Oid, right: Right, role: Oid) -> bool {
    // SAFETY: catalog look-ups inside a transaction, of a relation that the first has found.
    unsafe {
        if pg_sys::get_rel_relkind(relation) == 0 {
            // As the server says, only without an ERROR for others.
            return rights::is_superuser(role);
        }
        let owns = || compat::is_owner_of_relation(relation, role);
        let owns_schema = || compat::is_owner_of_schema(pg_sys::get_rel_namespace(relation), role);
        match right {
            Right::Alter => owns(),
            Right::Refresh => compat::may_maintain(relation, role),
            Right::Rebuild => {
                compat::may_maintain_index(relation, role)
                    || owns_schema()
                    || pg_sys::has_privs_of_role(role, rights::owner_of_database())
            }
            Right::Reindex => compat::may_maintain_index(relation, role),
            Right::Drop => owns() || owns_schema(),
        }
    }
}

/// The relation of this name; 0 if there is none.
///
/// # Safety
/// A name of the parser, inside a transaction.
pub(super) unsafe fn named(name: *const pg_sys::RangeVar) -> Oid {
    // SAFETY: the caller's promise; catalog look-ups.
    unsafe {
        if (*name).schemaname.is_null() {
            return parse::look_up(name);
        }
        pg_sys::get_relname_relid(
            (*name).relname,
            pg_sys::get_namespace_oid((*name).schemaname, true),
        )
    }
}

/// The relation of this name, locked, if the current user has the right to it.
///
/// # Safety
/// As [`named`].
pub(super) unsafe fn locked(
    name: *const pg_sys::RangeVar,
    mode: pg_sys::LOCKMODE,
    right: Right,
) -> Oid {
    // SAFETY: the caller's promise; catalog look-ups.
    let find = || unsafe {
        match named(name) {
            // The server says what is missing, or finds what has come meanwhile, or is in `pg_temp`.
            pg_sys::InvalidOid => {
                let none = core::ptr::null_mut();
                pg_sys::RangeVarGetRelidExtended(name, pg_sys::NoLock as i32, 0, None, none)
            }
            relation => relation,
        }
    };
    loop {
        let relation = find();
        // SAFETY: what is found exists, and is what it was if it is found again with the lock.
        unsafe {
            check(relation, right, pg_sys::GetUserId());
            pg_sys::LockRelationOid(relation, mode);
            if find() == relation {
                // It may have got another owner during the wait.
                check(relation, right, pg_sys::GetUserId());
                return relation;
            }
            pg_sys::UnlockRelationOid(relation, mode);
        }
    }
}
