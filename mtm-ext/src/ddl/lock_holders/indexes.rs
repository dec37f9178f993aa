//! Who alters an index locks its table first, as a reader does. The server locks the index alone. But to describe the change
//! needs the table, which those who rewrite or drop it lock before its indexes; and their proxies wait for tables only.

use crate::pg::parse::{look_up, tag};
use crate::pg::rights;
use pgrx::pg_sys::{self, NodeTag, Oid};

/// Before a statement, here or for another node. Who may not alter the index keeps nobody waiting.
///
/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(in crate::ddl) unsafe fn lock_table_of_index(stmt: *const pg_sys::Node) {
    // SAFETY: the caller's promise; 0 is the table of what is no index. The lock is this transaction's.
    unsafe {
        let Some(relation) = altered(stmt) else { return };
        let table = pg_sys::IndexGetRelation(relation, true);
        if table != pg_sys::InvalidOid && rights::owns(table) {
            pg_sys::LockRelationOid(table, pg_sys::AccessShareLock.cast_signed());
        }
    }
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
