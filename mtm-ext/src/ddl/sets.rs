//! Statements about sets of objects travel with the list of those that the origin has found: `ALL ... IN SCHEMA`, and
//! several names with `IF EXISTS`. By the time of the commit the same words may mean more.

use super::classify::command_tag;
use super::local_objects::is_here_only;
use super::{describe, grant, temporary_dependencies};
use crate::pg::catalog::{self, Object};
use crate::pg::parse::{bytes, c_text, elements, quoted, strings, tag, with_text};
use crate::pg::rights;
use pgrx::pg_sys::{self, NodeTag, ObjectType, Oid};
use std::ffi::c_char;

/// A GRANT or REVOKE on all objects of schemas, with their names in its place; and its text. The origin executes that,
/// too: the server would make its own list a moment later, and report nothing of it.
///
/// # Safety
/// `pstmt` is what the server handed to the utility hook.
pub(super) unsafe fn granted(
    pstmt: *mut pg_sys::PlannedStmt,
    query: *const c_char,
) -> Option<(*mut pg_sys::PlannedStmt, *const c_char)> {
    // SAFETY: the node is read as what its tag says; catalog look-ups.
    unsafe {
        let stmt = (*pstmt).utilityStmt.cast::<pg_sys::GrantStmt>();
        if tag(stmt) != NodeTag::T_GrantStmt
            || (*stmt).targtype != pg_sys::GrantTargetType::ACL_TARGET_ALL_IN_SCHEMA
        {
            return None;
        }
        pg_sys::AcceptInvalidationMessages();
        let mut names = Vec::new();
        for schema in strings((*stmt).objects) {
            let schema = pg_sys::get_namespace_oid(c_text(&schema).as_ptr(), true);
            // What is wrong with it the server says.
            if schema == pg_sys::InvalidOid || !rights::may_use(schema) {
                return None;
            }
            for (class, object) in members((*stmt).objtype, schema) {
                names.push(name_of(class, object)?);
            }
        }
        if names.is_empty() {
            // The server still looks at privileges and roles.
            let copy: *mut pg_sys::PlannedStmt = pg_sys::copyObjectImpl(pstmt.cast()).cast();
            (*(*copy).utilityStmt.cast::<pg_sys::GrantStmt>()).objects = core::ptr::null_mut();
            return Some((copy, query));
        }
        with_text(pstmt, &grant::text(stmt, &names))
    }
}

/// The objects of a schema that `ALL` of this kind means.
pub(super) fn members(kind: ObjectType::Type, schema: Oid) -> Vec<(Oid, Oid)> {
    let (class, kinds): (Oid, &[u8]) = match kind {
        ObjectType::OBJECT_TABLE => (pg_sys::RelationRelationId, b"rvmfp"),
        ObjectType::OBJECT_SEQUENCE => (pg_sys::RelationRelationId, b"S"),
        ObjectType::OBJECT_FUNCTION => (pg_sys::ProcedureRelationId, b"faw"),
        ObjectType::OBJECT_PROCEDURE => (pg_sys::ProcedureRelationId, b"p"),
        _ => (pg_sys::ProcedureRelationId, b"fawp"),
    };
    // SAFETY: inside a transaction; the look-ups give 0 for what is gone.
    unsafe {
        let kind_of = |one: Oid| match class {
            pg_sys::RelationRelationId => pg_sys::get_rel_relkind(one) as u8,
            _ => function_row(one, |row| row.prokind as u8).unwrap_or(0),
        };
        let all = catalog::members(class, schema).into_iter();
        all.filter(|one| kinds.contains(&kind_of(*one))).map(|one| (class, one)).collect()
    }
}

/// `None` if the current user could not name it, or other nodes may not have it.
fn name_of(class: Oid, object: Oid) -> Option<Vec<u8>> {
    if is_here_only(class, object) {
        return None;
    }
    if class == pg_sys::ProcedureRelationId {
        let needed = temporary_dependencies::needed(class, object).into_iter();
        let mut types = needed.filter(|one| one.class == pg_sys::TypeRelationId);
        let is_usable = |one: Object| {
            let address =
                pg_sys::ObjectAddress { classId: one.class, objectId: one.oid, objectSubId: 0 };
            // SAFETY: catalog look-ups inside a transaction; the second is of a type that the first has found.
            unsafe {
                pg_sys::get_typtype(one.oid) != 0
                    && rights::may_use(pg_sys::get_object_namespace(&raw const address))
            }
        };
        if temporary_dependencies::is_temporary(class, object) || !types.all(is_usable) {
            return None;
        }
    }
    written(class, object)
}

/// An object's name in a statement.
fn written(class: Oid, oid: Oid) -> Option<Vec<u8>> {
    let mut name = describe::identity(Object { class, oid, column: 0 })?.name;
    if class == pg_sys::ProcedureRelationId && !name.ends_with(b"()") {
        // Without a mode the types could be those of another function's results, too.
        let mut is_quoted = false;
        let opens = |byte: &u8| {
            is_quoted ^= *byte == b'"';
            !is_quoted && *byte == b'('
        };
        let at = name.iter().position(opens)? + 1;
        name.splice(at..at, *b"IN ");
    }
    Some(name)
}

/// Reads a function's row; `None` if it is gone.
fn function_row<R>(function: Oid, read: impl FnOnce(&pg_sys::FormData_pg_proc) -> R) -> Option<R> {
    // SAFETY: a cache look-up inside a transaction; the row is read before it is given back.
    unsafe {
        let row =
            pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::PROCOID as i32, function.into());
        (!row.is_null()).then(|| {
            let found = read(&*pg_sys::GETSTRUCT(row).cast());
            pg_sys::ReleaseSysCache(row);
            found
        })
    }
}

/// A `DROP ... IF EXISTS` without the names that are missing here, if there are such. The origin executes it as it was
/// given, and says what it skips.
///
/// # Safety
/// `stmt` is a utility statement that is about to run, and not about temporary objects.
pub(super) unsafe fn dropped(stmt: *mut pg_sys::Node) -> Option<Vec<u8>> {
    // SAFETY: each arm reads the node as what its tag says; the parser made the objects for their kind.
    let (names, given, cascade) = unsafe {
        match tag(stmt) {
            NodeTag::T_DropRoleStmt if (*stmt.cast::<pg_sys::DropRoleStmt>()).missing_ok => {
                let roles =
                    elements::<pg_sys::RoleSpec>((*stmt.cast::<pg_sys::DropRoleStmt>()).roles);
                // The server refuses CURRENT_USER and its like.
                if roles.iter().any(|role| (**role).rolename.is_null()) {
                    return None;
                }
                let is_there = |role: &&*mut pg_sys::RoleSpec| {
                    pg_sys::get_role_oid((***role).rolename, true) != pg_sys::InvalidOid
                };
                let found = roles.iter().filter(is_there);
                (found.map(|role| quoted(&bytes((**role).rolename))).collect(), roles.len(), false)
            }
            NodeTag::T_DropStmt => {
                let drop = &*stmt.cast::<pg_sys::DropStmt>();
                let objects = elements::<pg_sys::Node>(drop.objects);
                // An aggregate without arguments is not called as its identity is. Indexes always travel by their names.
                let others = [ObjectType::OBJECT_AGGREGATE, ObjectType::OBJECT_INDEX];
                if !drop.missing_ok || objects.len() < 2 || others.contains(&drop.removeType) {
                    return None;
                }
                let found = objects
                    .iter()
                    .filter_map(|one| temporary_dependencies::found(drop.removeType, *one));
                let name = |one: pg_sys::ObjectAddress| written(one.classId, one.objectId);
                let cascade = drop.behavior == pg_sys::DropBehavior::DROP_CASCADE;
                (found.map(name).collect::<Option<Vec<_>>>()?, objects.len(), cascade)
            }
            _ => return None,
        }
    };
    let rest: &[u8] = if cascade { b" CASCADE" } else { b"" };
    // SAFETY: a utility statement.
    let command = unsafe { command_tag(stmt) }.as_bytes();
    (1..given)
        .contains(&names.len())
        .then(|| [command, b" IF EXISTS ", &names.join(&b", "[..]), rest].concat())
}
