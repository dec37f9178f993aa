//! What a statement gives another name is what its locks were taken for. The server looks the name up anew, after our waits.

use super::dependents::{self, Object};
use super::tables;
use crate::ddl::effects::Effects;
use crate::pg::parse::tag;
use crate::report;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, NodeTag, ObjectType};

/// The schema, role or type that a statement is to give another name, with 0 for one that is not there. `None` if it is no
/// such statement.
///
/// # Safety
/// A utility statement that is about to run.
pub(in crate::ddl) unsafe fn of(stmt: *const pg_sys::Node) -> Option<Object> {
    // SAFETY: nodes are read as what their tags say; look-ups that raise nothing for what is missing.
    unsafe {
        let of_type = |kind, name| {
            let missing = (pg_sys::TypeRelationId, pg_sys::InvalidOid);
            matches!(kind, ObjectType::OBJECT_TYPE | ObjectType::OBJECT_DOMAIN)
                .then(|| dependents::named(kind, name).unwrap_or(missing))
        };
        match tag(stmt) {
            NodeTag::T_RenameStmt => match &*stmt.cast::<pg_sys::RenameStmt>() {
                rename if rename.renameType == ObjectType::OBJECT_SCHEMA => Some((
                    pg_sys::NamespaceRelationId,
                    pg_sys::get_namespace_oid(rename.subname, true),
                )),
                rename if rename.renameType == ObjectType::OBJECT_ROLE => {
                    Some((pg_sys::AuthIdRelationId, pg_sys::get_role_oid(rename.subname, true)))
                }
                rename => of_type(rename.renameType, rename.object),
            },
            NodeTag::T_AlterObjectSchemaStmt => {
                let alter = &*stmt.cast::<pg_sys::AlterObjectSchemaStmt>();
                of_type(alter.objectType, alter.object)
            }
            NodeTag::T_AlterEnumStmt => {
                let alter = &*stmt.cast::<pg_sys::AlterEnumStmt>();
                (!alter.oldVal.is_null())
                    .then(|| of_type(ObjectType::OBJECT_TYPE, alter.typeName.cast()))?
            }
            _ => None,
        }
    }
}

/// After the statement: an ERROR if it has changed another one. Rows would travel under a name that is gone.
pub(in crate::ddl) fn confirm((class, object): Object, effects: &Effects) {
    let mut changed = effects.0.iter().filter(|effect| effect.class == class).peekable();
    if changed.peek().is_some() && changed.all(|effect| effect.object != object) {
        report::error(
            PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            "could not serialize access due to a concurrent change of the name",
            "When the statement began, it meant something else.",
            "Retry the transaction.",
        );
    }
}

/// After the statement: takes the locks that it has left out because its user did not seem to have the right. The server
/// has asked later. Who uses the old name is waited for now, which is as good: nobody sees the new one yet.
pub(in crate::ddl) fn lock((class, object): Object) {
    let alone = pg_sys::AccessExclusiveLock.cast_signed();
    // SAFETY: a cache look-up, and locks of this transaction.
    unsafe {
        let mut tables = match class {
            _ if object == pg_sys::InvalidOid => return,
            pg_sys::AuthIdRelationId => return pg_sys::LockSharedObject(class, object, 0, alone),
            pg_sys::NamespaceRelationId => tables::lock_schema(object),
            _ => {
                if pg_sys::type_is_enum(object) {
                    pg_sys::LockDatabaseObject(class, object, 0, alone);
                    super::described::lock_renamed((class, object));
                }
                dependents::with_columns_of(object)
            }
        };
        tables.sort_unstable_by_key(|table| table.to_u32());
        tables.into_iter().for_each(|table| pg_sys::LockRelationOid(table, tables::NAMES));
    }
}
