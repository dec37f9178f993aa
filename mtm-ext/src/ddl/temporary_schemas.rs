//! Statements that name a schema for temporary objects. On other nodes `pg_temp_3` is another session's, or missing.

use super::temporary_dependencies;
use crate::pg::parse::{bytes, c_text, elements, strings};
use crate::report;
use pgrx::{PgSqlErrorCode, pg_sys};

/// Whether a name is that of one, also if this node has none such.
pub(super) fn is_one(name: &[u8]) -> bool {
    let is = name.starts_with(b"pg_temp_") || name.starts_with(b"pg_toast_temp_");
    if is {
        // SAFETY: a cache look-up, which gives 0 for what is missing.
        let schema = unsafe { pg_sys::get_namespace_oid(c_text(name).as_ptr(), true) };
        // This notes that the statement may touch what is in it.
        temporary_dependencies::is_temporary(pg_sys::NamespaceRelationId, schema);
    }
    is
}

/// For each schema of an ALTER DEFAULT PRIVILEGES, whether it is one.
///
/// # Safety
/// A statement of the parser.
pub(super) unsafe fn of_defaults(stmt: *const pg_sys::AlterDefaultPrivilegesStmt) -> Vec<bool> {
    // SAFETY: the caller's promise; this option has a list of String nodes.
    unsafe {
        let options = elements::<pg_sys::DefElem>((*stmt).options).into_iter();
        let lists = options.filter(|option| bytes((**option).defname) == b"schemas");
        lists.flat_map(|list| strings((*list).arg.cast())).map(|name| is_one(&name)).collect()
    }
}

/// An ERROR if a statement renames one: only its name makes it temporary.
///
/// # Safety
/// A statement of the parser.
pub(super) unsafe fn refuse_renaming(stmt: *const pg_sys::RenameStmt) {
    // SAFETY: the caller's promise; a schema is named in this field.
    if unsafe {
        (*stmt).renameType == pg_sys::ObjectType::OBJECT_SCHEMA && is_one(&bytes((*stmt).subname))
    } {
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot rename a temporary schema",
            "It would be an ordinary schema that only this node has.",
            "Use CREATE SCHEMA.",
        );
    }
}
