//! Who alters an index or a statistics object comes to its table first. The server locks that part alone. But to describe the
//! change needs the table, which those who rewrite or drop it lock before its parts; and their proxies wait for tables only.

use super::{locker, tables, targets};
use crate::pg::callbacks::{Policy, callbacks};
use crate::pg::parse::{look_up, tag};
use crate::pg::{rights, shmem};
use mtm_node::lock_manager::Strength;
use pgrx::pg_sys::{self, NodeTag, ObjectType, Oid};

const READS: i32 = pg_sys::AccessShareLock.cast_signed();

/// Before another node's statement.
///
/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(in crate::ddl) unsafe fn lock_table_of_part(stmt: *const pg_sys::Node) {
    // SAFETY: the caller's promise; a lock of this transaction.
    unsafe { table_of_part(stmt).into_iter().for_each(|one| pg_sys::LockRelationOid(one, READS)) }
}

/// Before a statement of this session's user. Until its transaction ends, lockers of other nodes wait who need more of the
/// table than to keep writers out. Returns the table, for [`leave_table_of_part`].
///
/// # Safety
/// As [`lock_table_of_part`].
pub(in crate::ddl) unsafe fn enter_table_of_part(stmt: *const pg_sys::Node) -> Option<Oid> {
    // SAFETY: the caller's promise.
    let table = unsafe { table_of_part(stmt) }?;
    // SAFETY: the caller's promise.
    if unsafe { excludes_everybody(stmt) } {
        // It is a locker of the table. Two that shared its row first would wait for each other. The hook's own call finds all held.
        // SAFETY: the caller's promise.
        unsafe { super::await_users_elsewhere(stmt, false) };
    } else if (callbacks().locks_rows)()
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
pub(in crate::ddl) fn leave_table_of_part(table: Oid) {
    // SAFETY: the statement has taken it.
    unsafe { pg_sys::UnlockRelationOid(table, READS) };
}

/// Whether the server lets nobody else have the index that a statement alters.
///
/// # Safety
/// As [`lock_table_of_part`].
unsafe fn excludes_everybody(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: read as what its tag says.
    unsafe {
        match tag(stmt) {
            NodeTag::T_AlterTableStmt => {
                pg_sys::AlterTableGetLockLevel((*stmt.cast::<pg_sys::AlterTableStmt>()).cmds)
                    == pg_sys::AccessExclusiveLock.cast_signed()
            }
            // Only ALTER INDEX ... RENAME TO is content with less.
            NodeTag::T_RenameStmt => {
                let rename = &*stmt.cast::<pg_sys::RenameStmt>();
                !rename.relation.is_null() && rename.renameType != ObjectType::OBJECT_INDEX
            }
            other => other == NodeTag::T_AlterObjectDependsStmt,
        }
    }
}

/// Who may not alter the table keeps nobody waiting.
///
/// # Safety
/// As [`lock_table_of_part`].
unsafe fn table_of_part(stmt: *const pg_sys::Node) -> Option<Oid> {
    // SAFETY: the caller's promise; 0 is the table of what is missing, or no index.
    let table = unsafe {
        match altered_statistics(stmt) {
            Some(statistics) => pg_sys::StatisticsGetRelation(statistics, true),
            None => pg_sys::IndexGetRelation(altered(stmt)?, true),
        }
    };
    (table != pg_sys::InvalidOid && rights::owns(table)).then_some(table)
}

/// The relation of a statement that may be about an index.
///
/// # Safety
/// As [`lock_table_of_part`].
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
                (comment.objtype == ObjectType::OBJECT_INDEX)
                    .then(|| pg_sys::makeRangeVarFromNameList(comment.object.cast()))?
            }
            _ => return None,
        };
        (!name.is_null()).then(|| look_up(name))
    }
}

/// The statistics object of a statement that is about one.
///
/// # Safety
/// As [`lock_table_of_part`].
unsafe fn altered_statistics(stmt: *const pg_sys::Node) -> Option<Oid> {
    const STATISTICS: ObjectType::Type = ObjectType::OBJECT_STATISTIC_EXT;
    // SAFETY: each arm reads the node as what its tag says; such an object is named by a list of strings.
    unsafe {
        let (kind, names) = match tag(stmt) {
            NodeTag::T_AlterStatsStmt => {
                (STATISTICS, (*stmt.cast::<pg_sys::AlterStatsStmt>()).defnames.cast())
            }
            NodeTag::T_RenameStmt => {
                let rename = &*stmt.cast::<pg_sys::RenameStmt>();
                (rename.renameType, rename.object)
            }
            NodeTag::T_AlterOwnerStmt => {
                let alter = &*stmt.cast::<pg_sys::AlterOwnerStmt>();
                (alter.objectType, alter.object)
            }
            NodeTag::T_AlterObjectSchemaStmt => {
                let alter = &*stmt.cast::<pg_sys::AlterObjectSchemaStmt>();
                (alter.objectType, alter.object)
            }
            NodeTag::T_CommentStmt => {
                let comment = &*stmt.cast::<pg_sys::CommentStmt>();
                (comment.objtype, comment.object)
            }
            _ => return None,
        };
        (kind == STATISTICS).then(|| pg_sys::get_statistics_object_oid(names.cast(), true))
    }
}
