//! Who alters an index comes to its table first. The server locks the index alone. But to describe the change needs the
//! table, which those who rewrite or drop it lock before its indexes; and their proxies wait for tables only.

use super::{locker, tables, targets};
use crate::pg::callbacks::{Policy, callbacks};
use crate::pg::parse::{look_up, tag};
use crate::pg::{rights, shmem};
use mtm_node::lock_manager::Strength;
use pgrx::pg_sys::{self, NodeTag, Oid};

const READS: i32 = pg_sys::AccessShareLock.cast_signed();

/// Before another node's statement.
///
/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(in crate::ddl) unsafe fn lock_table_of_index(stmt: *const pg_sys::Node) {
    // SAFETY: the caller's promise; a lock of this transaction.
    unsafe { table_of_index(stmt).into_iter().for_each(|one| pg_sys::LockRelationOid(one, READS)) }
}

/// Before a statement of this session's user. Until its transaction ends, lockers of other nodes wait who need more of the
/// table than to keep writers out. Returns the table, for [`leave_table_of_index`].
///
/// # Safety
/// As [`lock_table_of_index`].
pub(in crate::ddl) unsafe fn enter_table_of_index(stmt: *const pg_sys::Node) -> Option<Oid> {
    // SAFETY: the caller's promise.
    let table = unsafe { table_of_index(stmt) }?;
    if (callbacks().locks_rows)()
        && (callbacks().takes_values)()
        && !shmem::other_members().is_empty()
        && tables::is_known_elsewhere(table)
    {
        let line = targets::line_of(&targets::place(table, READS));
        locker::stand_in_line(line, Strength::KeyShare, Policy::Wait);
    }
    // SAFETY: a lock of this transaction; any OID can be locked, also one that is gone by then.
    unsafe { pg_sys::LockRelationOid(table, READS) };
    Some(table)
}

/// That statement has run and is described. One server has no lock on the table now.
pub(in crate::ddl) fn leave_table_of_index(table: Oid) {
    // SAFETY: the statement has taken it.
    unsafe { pg_sys::UnlockRelationOid(table, READS) };
}

/// Who may not alter the index keeps nobody waiting.
///
/// # Safety
/// As [`lock_table_of_index`].
unsafe fn table_of_index(stmt: *const pg_sys::Node) -> Option<Oid> {
    // SAFETY: the caller's promise; 0 is the table of what is no index.
    let table = unsafe { pg_sys::IndexGetRelation(altered(stmt)?, true) };
    (table != pg_sys::InvalidOid && rights::owns(table)).then_some(table)
}

/// The relation of a statement that may be about an index.
///
/// # Safety
/// As [`lock_table_of_index`].
unsafe fn altered(stmt: *const pg_sys::Node) -> Option<Oid> {
    // SAFETY: each arm reads the node as what its tag says; an index is named by a list of strings.
    unsafe {
        let name = match tag(stmt) {
            NodeTag::T_AlterTableStmt => (*stmt.cast::<pg_sys::AlterTableStmt>()).relation,
            NodeTag::T_RenameStmt => (*stmt.cast::<pg_sys::RenameStmt>()).relation,
            NodeTag::T_AlterObjectDependsStmt => {
                (*stmt.cast::<pg_sys::AlterObjectDependsStmt>()).relation
            }
            NodeTag::T_CommentStmt => {
                let comment = &*stmt.cast::<pg_sys::CommentStmt>();
                (comment.objtype == pg_sys::ObjectType::OBJECT_INDEX)
                    .then(|| pg_sys::makeRangeVarFromNameList(comment.object.cast()))?
            }
            _ => return None,
        };
        (!name.is_null()).then(|| look_up(name))
    }
}
