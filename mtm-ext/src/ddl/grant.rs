//! GRANT and REVOKE, written anew for some of their objects.

use super::passwords::role_spec;
use crate::pg::parse::{bytes, elements, quoted, strings, tag};
use pgrx::pg_sys::{self, DropBehavior, NodeTag, ObjectType};

/// The statement for these objects only: names as they are written.
///
/// # Safety
/// `stmt` is about tables, sequences, functions, schemas, databases or large objects.
pub(super) unsafe fn text(stmt: *const pg_sys::GrantStmt, objects: &[Vec<u8>]) -> Vec<u8> {
    let names = objects.join(&b", "[..]);
    // SAFETY: a valid GrantStmt; its lists hold what the parser puts there.
    unsafe {
        let grants = (*stmt).is_grant;
        let mut text = if grants { b"GRANT ".to_vec() } else { b"REVOKE ".to_vec() };
        if !grants && (*stmt).grant_option {
            text.extend_from_slice(b"GRANT OPTION FOR ");
        }
        let privileges = elements::<pg_sys::AccessPriv>((*stmt).privileges);
        if privileges.is_empty() {
            text.extend_from_slice(b"ALL");
        }
        let privileges = privileges.into_iter().map(|one| privilege(one)).collect::<Vec<_>>();
        text.extend_from_slice(&privileges.join(&b", "[..]));
        let kind: &[u8] = match (*stmt).objtype {
            ObjectType::OBJECT_DATABASE => b"DATABASE",
            ObjectType::OBJECT_LARGEOBJECT => b"LARGE OBJECT",
            ObjectType::OBJECT_SCHEMA => b"SCHEMA",
            ObjectType::OBJECT_SEQUENCE => b"SEQUENCE",
            ObjectType::OBJECT_FUNCTION
            | ObjectType::OBJECT_PROCEDURE
            | ObjectType::OBJECT_ROUTINE => b"ROUTINE",
            _ => b"TABLE",
        };
        let to: &[u8] = if grants { b" TO " } else { b" FROM " };
        text.extend_from_slice(&[b" ON ", kind, b" ", &names, to].concat());
        let grantees = elements::<pg_sys::RoleSpec>((*stmt).grantees);
        let grantees = grantees.into_iter().map(|role| role_spec(role)).collect::<Vec<_>>();
        text.extend_from_slice(&grantees.join(&b", "[..]));
        if grants && (*stmt).grant_option {
            text.extend_from_slice(b" WITH GRANT OPTION");
        }
        if !(*stmt).grantor.is_null() {
            text.extend_from_slice(&[b" GRANTED BY ", &role_spec((*stmt).grantor)[..]].concat());
        }
        if !grants && (*stmt).behavior == DropBehavior::DROP_CASCADE {
            text.extend_from_slice(b" CASCADE");
        }
        text
    }
}

/// `privilege [(column, ...)]`.
unsafe fn privilege(one: *const pg_sys::AccessPriv) -> Vec<u8> {
    // SAFETY: a valid AccessPriv: its name is NULL for all, its columns are String nodes.
    let (name, columns) = unsafe { (bytes((*one).priv_name), strings((*one).cols)) };
    let mut text = if name.is_empty() { b"ALL".to_vec() } else { quoted(&name) };
    if !columns.is_empty() {
        let columns = columns.iter().map(|column| quoted(column)).collect::<Vec<_>>();
        text.extend_from_slice(&[b" (", &columns.join(&b", "[..])[..], b")"].concat());
    }
    text
}

/// The names of relations as written.
///
/// # Safety
/// `objects` are RangeVar nodes.
pub(super) unsafe fn relation_names(objects: &[*mut pg_sys::Node]) -> Vec<Vec<u8>> {
    let relations = objects.iter().filter(|object| {
        // SAFETY: the caller's promise.
        unsafe { tag(**object) == NodeTag::T_RangeVar }
    });
    // SAFETY: as above.
    relations.map(|one| unsafe { crate::pg::parse::written_name(one.cast()) }).collect()
}
