//! Statements that have nothing to do here because of `IF EXISTS` or `IF NOT EXISTS`, where that cannot wait for their
//! first effect ([`super::announcement`]): above all in sessions and functions that may not change the schema.

use super::temporary_dependencies;
use crate::pg::parse::{elements, look_up, tag};
use pgrx::pg_sys::{self, NodeTag};

/// Whether a statement has nothing to do here because of `IF EXISTS` or `IF NOT EXISTS`. On other nodes it
/// could find something else by the time of the commit.
pub(super) unsafe fn does_nothing(stmt: *mut pg_sys::Node) -> bool {
    // SAFETY: inside a transaction; each arm reads the node as what its tag says.
    unsafe {
        // The server looks again under a lock, and a lock comes with the news of what others have changed.
        pg_sys::AcceptInvalidationMessages();
        match tag(stmt) {
            NodeTag::T_CreateExtensionStmt => {
                let create = stmt.cast::<pg_sys::CreateExtensionStmt>();
                (*create).if_not_exists
                    && pg_sys::get_extension_oid((*create).extname, true) != pg_sys::InvalidOid
            }
            NodeTag::T_DropStmt => {
                let drop = stmt.cast::<pg_sys::DropStmt>();
                (*drop).missing_ok && !(*drop).concurrent && drops_nothing(drop)
            }
            NodeTag::T_AlterTableStmt => {
                let alter = stmt.cast::<pg_sys::AlterTableStmt>();
                (*alter).missing_ok && look_up((*alter).relation) == pg_sys::InvalidOid
            }
            NodeTag::T_AlterSeqStmt => {
                let alter = stmt.cast::<pg_sys::AlterSeqStmt>();
                (*alter).missing_ok && look_up((*alter).sequence) == pg_sys::InvalidOid
            }
            NodeTag::T_RenameStmt => {
                let rename = stmt.cast::<pg_sys::RenameStmt>();
                (*rename).missing_ok
                    && is_missing((*rename).renameType, (*rename).relation, (*rename).object)
            }
            NodeTag::T_AlterObjectSchemaStmt => {
                let alter = stmt.cast::<pg_sys::AlterObjectSchemaStmt>();
                (*alter).missing_ok
                    && is_missing((*alter).objectType, (*alter).relation, (*alter).object)
            }
            // ALL has found nothing.
            NodeTag::T_GrantStmt => (*stmt.cast::<pg_sys::GrantStmt>()).objects.is_null(),
            NodeTag::T_DropRoleStmt => {
                let drop = stmt.cast::<pg_sys::DropRoleStmt>();
                let roles = elements::<pg_sys::RoleSpec>((*drop).roles);
                let is_missing = |role| pg_sys::get_rolespec_oid(role, true) == pg_sys::InvalidOid;
                (*drop).missing_ok && roles.into_iter().all(|role| is_missing(role))
            }
            // A foreign table begins with what all tables have.
            NodeTag::T_CreateStmt | NodeTag::T_CreateForeignTableStmt => {
                makes_no_table(stmt.cast())
            }
            NodeTag::T_CreateTableAsStmt => {
                let create = stmt.cast::<pg_sys::CreateTableAsStmt>();
                (*create).if_not_exists && exists((*(*create).into).rel)
            }
            NodeTag::T_CreateForeignServerStmt => {
                let create = stmt.cast::<pg_sys::CreateForeignServerStmt>();
                (*create).if_not_exists
                    && pg_sys::get_foreign_server_oid((*create).servername, true)
                        != pg_sys::InvalidOid
            }
            NodeTag::T_CreateSeqStmt => {
                let create = stmt.cast::<pg_sys::CreateSeqStmt>();
                (*create).if_not_exists && exists((*create).sequence)
            }
            NodeTag::T_CreateSchemaStmt => {
                let create = stmt.cast::<pg_sys::CreateSchemaStmt>();
                (*create).if_not_exists
                    && !(*create).schemaname.is_null()
                    && pg_sys::get_namespace_oid((*create).schemaname, true) != pg_sys::InvalidOid
            }
            NodeTag::T_IndexStmt => {
                let create = stmt.cast::<pg_sys::IndexStmt>();
                !(*create).concurrent && makes_no_index(create)
            }
            _ => false,
        }
    }
}

/// Whether `IF NOT EXISTS` finds the table.
///
/// # Safety
/// `create` is a CREATE TABLE.
pub(crate) unsafe fn makes_no_table(create: *const pg_sys::CreateStmt) -> bool {
    // SAFETY: the caller's promise.
    unsafe { (*create).if_not_exists && exists((*create).relation) }
}

/// The same of an index.
///
/// # Safety
/// `create` is a CREATE INDEX.
pub(super) unsafe fn makes_no_index(create: *const pg_sys::IndexStmt) -> bool {
    // SAFETY: the caller's promise. An index is in the schema of its table.
    unsafe {
        let schema = || pg_sys::get_rel_namespace(look_up((*create).relation));
        (*create).if_not_exists
            && !(*create).idxname.is_null()
            && pg_sys::get_relname_relid((*create).idxname, schema()) != pg_sys::InvalidOid
    }
}

/// Whether an object that a statement names is not there. Relations, and what belongs to one, are named by
/// it.
unsafe fn is_missing(
    kind: pg_sys::ObjectType::Type,
    relation: *const pg_sys::RangeVar,
    object: *mut pg_sys::Node,
) -> bool {
    // SAFETY: the parser's names for this kind.
    unsafe {
        if relation.is_null() {
            temporary_dependencies::found(kind, object).is_none()
        } else {
            look_up(relation) == pg_sys::InvalidOid
        }
    }
}

/// Whether nothing of what is to be dropped is there.
pub(super) unsafe fn drops_nothing(stmt: *const pg_sys::DropStmt) -> bool {
    // SAFETY: a valid DropStmt; the parser made its objects for this kind.
    unsafe {
        let (kind, objects) = ((*stmt).removeType, elements::<pg_sys::Node>((*stmt).objects));
        objects.into_iter().all(|object| temporary_dependencies::found(kind, object).is_none())
    }
}

unsafe fn exists(relation: *const pg_sys::RangeVar) -> bool {
    // SAFETY: as the caller promises. Not along the path, as for other names.
    unsafe {
        let schema = pg_sys::RangeVarGetCreationNamespace(relation);
        pg_sys::get_relname_relid((*relation).relname, schema) != pg_sys::InvalidOid
    }
}
