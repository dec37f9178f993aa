//! Locks on objects that the server does not take. Without them a change could come between a statement and its execution
//! on the peers, and no comparison would show what it has done there.

use super::dependents;
use crate::pg::parse::{elements, tag};
use crate::pg::{compat, shmem, xact};
use crate::rows;
use core::sync::atomic::Ordering;
use pgrx::pg_sys::{self, NodeTag, ObjectType, Oid};
use std::collections::HashSet;

/// pg_db_role_setting and pg_parameter_acl. The server locks none of their rows as objects.
const SETTINGS: u32 = 2964;
const PARAMETERS: u32 = 6243;

/// After a statement: keeps the enums, composite types and domains within the rows of these tables as they are. Rows and defaults
/// have their values, fields and names, and who changes one does not see a new column yet.
pub(in crate::ddl) fn lock_types_of(tables: &[Oid]) {
    let tables = tables.iter().filter(|table| xact::is_logged_table(**table));
    let mut domains = Vec::new();
    for of in tables.flat_map(|table| rows::types_of_rows(*table).into_iter().skip(1)) {
        if of.to_u32() < pg_sys::FirstNormalObjectId {
            continue;
        }
        // SAFETY: cache look-ups, and locks of this transaction.
        unsafe {
            let (composite, mode) =
                (pg_sys::get_typ_typrelid(of), pg_sys::AccessShareLock.cast_signed());
            if pg_sys::type_is_enum(of) {
                pg_sys::LockDatabaseObject(pg_sys::TypeRelationId, of, 0, mode);
            } else if composite != pg_sys::InvalidOid {
                pg_sys::LockRelationOid(composite, mode);
            } else if pg_sys::get_typtype(of) as u8 == pg_sys::TYPTYPE_DOMAIN {
                domains.push((pg_sys::TypeRelationId, of));
            }
        }
    }
    if !xact::is_applying() {
        super::described::lock_names(domains, HashSet::new());
    }
}

/// Before an object goes: keeps the name of its schema, by which the peers find it. Who renames that locks its tables anyway.
pub(in crate::ddl) fn lock_schema_of(class: Oid, object: Oid) {
    // SAFETY: a cache look-up, and a lock of this transaction.
    unsafe {
        if class == pg_sys::RelationRelationId
            && b"rpmS".contains(&(pg_sys::get_rel_relkind(object) as u8))
        {
            return;
        }
        for needed in crate::ddl::temporary_dependencies::needed(class, object) {
            if needed.class == pg_sys::NamespaceRelationId {
                pg_sys::LockDatabaseObject(
                    needed.class,
                    needed.oid,
                    0,
                    pg_sys::AccessShareLock.cast_signed(),
                );
            }
        }
    }
}

/// Before a statement that renames a value of an enum: waits for those. Returns whether it is one.
///
/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(super) unsafe fn lock_relabeled_enum(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: read as what its tag says; a lock of this transaction.
    unsafe {
        if tag(stmt) != NodeTag::T_AlterEnumStmt
            || (*stmt.cast::<pg_sys::AlterEnumStmt>()).oldVal.is_null()
        {
            return false;
        }
        let (kind, name) =
            (ObjectType::OBJECT_TYPE, (*stmt.cast::<pg_sys::AlterEnumStmt>()).typeName.cast());
        let Some((class, of)) = dependents::named(kind, name) else { return false };
        // Who may not rename it must not have others wait behind him.
        let address = pg_sys::ObjectAddress { classId: class, objectId: of, objectSubId: 0 };
        pg_sys::check_object_ownership(
            pg_sys::GetUserId(),
            kind,
            address,
            name,
            core::ptr::null_mut(),
        );
        pg_sys::LockDatabaseObject(class, of, 0, pg_sys::AccessExclusiveLock.cast_signed());
        true
    }
}

/// Before a statement about settings or members of roles, in any database. One that finds nothing to take away writes no
/// row, and so keeps nobody from giving that meanwhile. Who may not give it fails as soon as he has the lock.
///
/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(in crate::ddl) unsafe fn lock_shared(stmt: *const pg_sys::Node) {
    // SAFETY: a variable of this process. The server refuses these statements then, in its own words.
    if shmem::header().configured.load(Ordering::Acquire) == 0 || unsafe { pg_sys::XactReadOnly } {
        return;
    }
    // SAFETY: nodes are read as what their tags say; look-ups that give 0 for what is missing, and locks of this transaction.
    unsafe {
        let lock = |class: Oid, object: Oid, part: u16| {
            pg_sys::LockSharedObject(
                class,
                object,
                part,
                pg_sys::ShareUpdateExclusiveLock.cast_signed(),
            );
        };
        let database = |name: *const core::ffi::c_char| match name.is_null() {
            true => pg_sys::InvalidOid,
            false => pg_sys::get_database_oid(name, true),
        };
        super::uncompared::lock(stmt);
        match tag(stmt) {
            NodeTag::T_AlterRoleSetStmt => match &*stmt.cast::<pg_sys::AlterRoleSetStmt>() {
                alter if alter.role.is_null() => lock(SETTINGS.into(), database(alter.database), 1),
                alter => lock(SETTINGS.into(), pg_sys::get_rolespec_oid(alter.role, true), 0),
            },
            NodeTag::T_AlterDatabaseSetStmt => {
                lock(
                    SETTINGS.into(),
                    database((*stmt.cast::<pg_sys::AlterDatabaseSetStmt>()).dbname),
                    1,
                );
            }
            // Others can only pass on what has a row already, and everybody may revoke nothing.
            NodeTag::T_GrantStmt
                if (*stmt.cast::<pg_sys::GrantStmt>()).objtype
                    == ObjectType::OBJECT_PARAMETER_ACL
                    && pg_sys::superuser() =>
            {
                lock(PARAMETERS.into(), pg_sys::InvalidOid, 0);
            }
            // As the server does since version 16.
            NodeTag::T_GrantRoleStmt => {
                for role in elements::<pg_sys::AccessPriv>(
                    (*stmt.cast::<pg_sys::GrantRoleStmt>()).granted_roles,
                ) {
                    if (*role).priv_name.is_null() {
                        continue;
                    }
                    // He would keep the first one of a list while he waits for the next.
                    let (role, user) =
                        (pg_sys::get_role_oid((*role).priv_name, true), pg_sys::GetUserId());
                    if role != pg_sys::InvalidOid
                        && (pg_sys::is_admin_of_role(user, role)
                            || compat::may_rename_role(role, user))
                    {
                        lock(pg_sys::AuthIdRelationId, role, 0);
                    }
                }
            }
            // Without options the server asks for no right.
            NodeTag::T_AlterRoleStmt
                if !(*stmt.cast::<pg_sys::AlterRoleStmt>()).options.is_null() =>
            {
                let role =
                    pg_sys::get_rolespec_oid((*stmt.cast::<pg_sys::AlterRoleStmt>()).role, true);
                lock(pg_sys::AuthIdRelationId, role, 0);
            }
            _ => {}
        }
    }
}
