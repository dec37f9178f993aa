//! What a statement gives another name is what its locks were taken for. The server looks the name up anew, after our waits.

use super::dependents::{self, Object};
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
