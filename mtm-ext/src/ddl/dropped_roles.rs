//! DROP ROLE on a peer, where the role may be needed in a database that its origin does not have.

use super::concurrently::queried_oids;
use crate::pg::parse::{elements, tag};
use crate::pg::{rights, xact};
use crate::report;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, NodeTag};

/// The detail of the error. Unlike what the server says of a dependency, it is not for a race, and no new try helps.
pub(super) const NEEDED_ELSEWHERE: &str =
    "They are not replicated: other databases, objects in them, or tablespaces.";

/// An ERROR if the statement drops such a role.
///
/// # Safety
/// `stmt` is a statement of the parser, inside a transaction.
pub(super) unsafe fn refuse_needed(stmt: *const pg_sys::Node) {
    // SAFETY: read as what its tag says; the look-up gives 0 for a role that is missing.
    let roles = unsafe {
        if tag(stmt) != NodeTag::T_DropRoleStmt {
            return;
        }
        let named = elements::<pg_sys::RoleSpec>((*stmt.cast::<pg_sys::DropRoleStmt>()).roles);
        named.into_iter().map(|role| pg_sys::get_rolespec_oid(role, true)).collect::<Vec<_>>()
    };
    let needed = queried_oids(&format!(
        "SELECT DISTINCT refobjid FROM pg_shdepend WHERE refclassid = 'pg_authid'::regclass AND (dbid NOT IN (0, {here}) \
         OR classid = 'pg_database'::regclass AND objid <> {here} OR classid = 'pg_tablespace'::regclass)",
        here = xact::my_database()
    ));
    if let Some(role) = roles.into_iter().find(|role| needed.contains(role)) {
        report::error(
            PgSqlErrorCode::ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST,
            format!(
                "role \"{}\" cannot be dropped because some objects depend on it",
                rights::name_of(role)
            ),
            NEEDED_ELSEWHERE,
            "",
        );
    }
}
