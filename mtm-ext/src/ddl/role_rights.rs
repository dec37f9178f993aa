//! Statements about roles that the server is going to refuse for a lack of rights: nothing is done for them beforehand.

use crate::pg::compat;
use crate::pg::parse::{bytes, elements, tag};
use pgrx::pg_sys::{self, NodeTag};

/// Whether this is certainly one.
///
/// # Safety
/// A utility statement.
pub(super) unsafe fn is_denied(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: nodes are read as what their tags say; look-ups that give 0 for what is missing.
    unsafe {
        let (user, find) = (pg_sys::GetUserId(), |role| pg_sys::get_rolespec_oid(role, true));
        let lacks_one = |roles| {
            let mut roles = elements::<pg_sys::RoleSpec>(roles).into_iter();
            roles.any(|role| !pg_sys::has_privs_of_role(user, find(role)))
        };
        match tag(stmt) {
            NodeTag::T_DropOwnedStmt => lacks_one((*stmt.cast::<pg_sys::DropOwnedStmt>()).roles),
            NodeTag::T_ReassignOwnedStmt => {
                lacks_one((*stmt.cast::<pg_sys::ReassignOwnedStmt>()).roles)
            }
            NodeTag::T_CreateRoleStmt => !pg_sys::has_createrole_privilege(user),
            NodeTag::T_AlterRoleStmt => {
                let alter = &*stmt.cast::<pg_sys::AlterRoleStmt>();
                let role = find(alter.role);
                let is_open = |option: *mut pg_sys::DefElem| match &bytes((*option).defname)[..] {
                    b"password" => role == user,
                    name => name == b"rolemembers",
                };
                !compat::may_rename_role(role, user)
                    && !elements(alter.options).into_iter().all(is_open)
            }
            _ => false,
        }
    }
}
