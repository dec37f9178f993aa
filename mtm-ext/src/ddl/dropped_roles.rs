//! DROP ROLE on a peer, where the role may be needed in a database or a temporary schema that its origin does not have.

use super::concurrently::queried_oids;
use super::temporary_dependencies::is_in_temporary_schema;
use super::{acl, applying, describe, owned_objects};
use crate::pg::lockwait::Object;
use crate::pg::parse::{existing_roles, tag};
use crate::pg::{rights, xact};
use crate::report;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, NodeTag, Oid};

#[pgrx::pg_guard]
unsafe extern "C-unwind" {
    /// `commands/schemacmds.h`.
    fn AlterSchemaOwner_oid(schema: Oid, owner: Oid);
    /// `commands/policy.h`.
    fn RemoveRoleFromObjectPolicy(role: Oid, class: Oid, policy: Oid) -> bool;
}

/// pg_policy.
const POLICIES: Oid = Oid::from_u32(3256);

/// Before a statement that drops roles: an ERROR if another database needs one. Temporary schemas let go of them.
///
/// # Safety
/// `stmt` is a statement of the parser, inside a transaction.
pub(super) unsafe fn prepare(stmt: *const pg_sys::Node) {
    // SAFETY: read as what its tag says.
    let roles = unsafe {
        if tag(stmt) != NodeTag::T_DropRoleStmt {
            return;
        }
        existing_roles((*stmt.cast::<pg_sys::DropRoleStmt>()).roles)
    };
    let needed = queried_oids(&format!(
        "SELECT DISTINCT refobjid FROM pg_shdepend WHERE refclassid = 'pg_authid'::regclass AND (dbid NOT IN (0, {here}) \
         OR classid = 'pg_database'::regclass AND objid <> {here} OR classid = 'pg_tablespace'::regclass)",
        here = xact::my_database()
    ));
    if let Some(role) = roles.iter().copied().find(|role| needed.contains(role)) {
        report::error(
            PgSqlErrorCode::ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST,
            format!(
                "role \"{}\" cannot be dropped because some objects depend on it",
                rights::name_of(role)
            ),
            "They are not replicated: other databases, objects in them, or tablespaces.",
            "",
        );
    }
    // If its user may not drop them, the statement fails and takes this back.
    rights::acting_as(rights::User::server(), || roles.into_iter().for_each(release));
}

/// Takes from a role what it has in temporary schemas.
fn release(role: Oid) {
    for as_owner in [true, false] {
        for object in owned_objects::needing(role, as_owner) {
            // Asked one by one: it may have gone with an earlier one.
            if !gives_way(object) {
                continue;
            }
            // SAFETY: the object exists. The next step is to see what this one has written.
            unsafe {
                if as_owner {
                    disown(object)
                } else {
                    revoke(role, object)
                }
                pg_sys::CommandCounterIncrement();
            }
        }
    }
}

/// A temporary schema and its default privileges outlast their session, so no new try would help. What is in it may be in use,
/// and gives way only to what others have committed: a crash may have left it, and the node would stay out.
fn gives_way(object @ (class, oid): Object) -> bool {
    if class == pg_sys::NamespaceRelationId {
        // SAFETY: reads the name of a schema.
        return unsafe { pg_sys::isAnyTempNamespace(oid) };
    }
    (class == describe::DEFAULT_PRIVILEGES || applying::replays()) && is_in_temporary_schema(object)
}

/// A schema gets back its first owner. The rest goes: functions and views would act with the rights of a new one.
///
/// # Safety
/// The object exists.
unsafe fn disown(object @ (class, oid): Object) {
    // SAFETY: the caller's promise; the server locks what it deletes.
    unsafe {
        if class == pg_sys::NamespaceRelationId {
            AlterSchemaOwner_oid(oid, pg_sys::BOOTSTRAP_SUPERUSERID.into());
        } else {
            remove(object);
        }
    }
}

/// # Safety
/// The object exists.
pub(super) unsafe fn remove((class, oid): Object) {
    let address = pg_sys::ObjectAddress { classId: class, objectId: oid, objectSubId: 0 };
    let flags = (pg_sys::PERFORM_DELETION_INTERNAL
        | pg_sys::PERFORM_DELETION_QUIETLY
        | pg_sys::PERFORM_DELETION_SKIP_EXTENSIONS)
        .cast_signed();
    // SAFETY: the caller's promise; the server locks what it deletes.
    unsafe {
        pg_sys::performDeletion(&raw const address, pg_sys::DropBehavior::DROP_CASCADE, flags)
    };
}

/// # Safety
/// The object exists, and names the role in its rights or is a policy for it.
unsafe fn revoke(role: Oid, object @ (class, oid): Object) {
    // SAFETY: the caller's promise; these are the server's steps of DROP OWNED.
    unsafe {
        if class == POLICIES {
            if !RemoveRoleFromObjectPolicy(role, class, oid) {
                remove(object);
            }
            return;
        }
        pg_sys::RemoveRoleFromObjectACL(role, class, oid);
        pg_sys::CommandCounterIncrement();
        // That was in the owner's name, and has left what others have granted.
        let mut left = acl::read(class, oid).and_then(|acl| acl.items).unwrap_or_default();
        let is_its =
            |item: &mut pg_sys::AclItem| [item.ai_grantee, item.ai_grantor].contains(&role);
        if left.extract_if(.., is_its).count() > 0 {
            acl::write(class, oid, Some(acl::array(&left)));
        }
        // Or on a column.
        if class == pg_sys::RelationRelationId
            && owned_objects::needing(role, false).contains(&object)
        {
            remove(object);
        }
    }
}
