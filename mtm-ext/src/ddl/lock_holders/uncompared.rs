//! Locks between statements whose outcome is not compared before the vote, or only in part, and those that change what they would do.

use crate::ddl::{acl, role_rights};
use crate::pg::parse::{bytes, elements, tag};
use crate::pg::session;
use pgrx::pg_sys::{self, NodeTag, ObjectType, Oid};

/// What is locked.
#[derive(Clone, Copy)]
enum Subject {
    /// What a role has outside the database: rights on it and on settings, the database itself, grants of roles; and
    /// its large objects.
    SharedOfRole(Oid),
    /// What a role is called. This one the server locks before it drops the role.
    NameOfRole(Oid),
    /// Who owns a database. Naming the present one writes no row.
    OwnerOfDatabase(Oid),
    /// The rights that the objects of an extension's script get, if it runs as this role; 0 stands for all superusers.
    DefaultRights(Oid),
    /// Those that this role's new large objects get, from PostgreSQL 18 on.
    DefaultsOfLargeObjects(Oid),
    /// From PostgreSQL 16 on, new memberships take this from their member.
    Inherits(Oid),
    /// And who is not becomes a member of the roles that he makes.
    IsSuperuser(Oid),
}

/// Those who read exclude those who change, and neither their like.
const READS: u32 = pg_sys::ShareLock;
const CHANGES: u32 = pg_sys::RowExclusiveLock;

fn take(subject: Subject, mode: u32) {
    let (class, object, part) = match subject {
        Subject::SharedOfRole(role) => (pg_sys::AuthIdRelationId, role, 1),
        Subject::NameOfRole(role) => (pg_sys::AuthIdRelationId, role, 0),
        Subject::OwnerOfDatabase(database) => (pg_sys::DatabaseRelationId, database, 1),
        Subject::DefaultRights(role) => (pg_sys::AuthIdRelationId, role, 2),
        Subject::Inherits(role) => (pg_sys::AuthIdRelationId, role, 3),
        Subject::IsSuperuser(role) => (pg_sys::AuthIdRelationId, role, 4),
        Subject::DefaultsOfLargeObjects(role) => (pg_sys::AuthIdRelationId, role, 5),
    };
    // SAFETY: a lock of this transaction.
    unsafe { pg_sys::LockSharedObject(class, object, part, mode.cast_signed()) };
}

/// The roles of a list but PUBLIC, which keep their names from now on.
///
/// # Safety
/// They are the parser's.
unsafe fn named(roles: Vec<*mut pg_sys::RoleSpec>) -> Vec<Oid> {
    // SAFETY: the caller's promise; a look-up that gives 0 for what is missing.
    let find = |role: *mut pg_sys::RoleSpec| unsafe {
        ((*role).roletype != pg_sys::RoleSpecType::ROLESPEC_PUBLIC)
            .then(|| pg_sys::get_rolespec_oid(role, true))
    };
    let roles: Vec<Oid> = roles.into_iter().filter_map(find).collect();
    roles.iter().for_each(|role| take(Subject::NameOfRole(*role), pg_sys::AccessShareLock));
    roles
}

/// The roles in options of these names.
///
/// # Safety
/// Options of the parser, of which these have lists of roles.
pub(super) unsafe fn in_options(
    options: *mut pg_sys::List,
    names: &[&[u8]],
) -> Vec<*mut pg_sys::RoleSpec> {
    // SAFETY: the caller's promise.
    unsafe {
        let options = elements::<pg_sys::DefElem>(options).into_iter();
        let lists = options.filter(|one| names.contains(&&bytes((**one).defname)[..]));
        lists.flat_map(|one| elements((*one).arg.cast())).collect()
    }
}

/// The roles that a statement about objects names. The server locks one only if something comes to depend on it.
///
/// # Safety
/// A utility statement.
unsafe fn unlocked_roles(stmt: *const pg_sys::Node) -> Vec<*mut pg_sys::RoleSpec> {
    // SAFETY: nodes are read as what their tags say.
    unsafe {
        match tag(stmt) {
            NodeTag::T_GrantStmt => elements((*stmt.cast::<pg_sys::GrantStmt>()).grantees),
            NodeTag::T_AlterOwnerStmt => vec![(*stmt.cast::<pg_sys::AlterOwnerStmt>()).newowner],
            NodeTag::T_AlterTableStmt => {
                let commands = elements::<pg_sys::AlterTableCmd>(
                    (*stmt.cast::<pg_sys::AlterTableStmt>()).cmds,
                );
                commands
                    .into_iter()
                    .map(|one| (*one).newowner)
                    .filter(|one| !one.is_null())
                    .collect()
            }
            NodeTag::T_AlterUserMappingStmt => {
                vec![(*stmt.cast::<pg_sys::AlterUserMappingStmt>()).user]
            }
            NodeTag::T_DropUserMappingStmt => {
                vec![(*stmt.cast::<pg_sys::DropUserMappingStmt>()).user]
            }
            NodeTag::T_AlterDefaultPrivilegesStmt => {
                let alter = &*stmt.cast::<pg_sys::AlterDefaultPrivilegesStmt>();
                [in_options(alter.options, &[b"roles"]), elements((*alter.action).grantees)]
                    .concat()
            }
            _ => Vec::new(),
        }
    }
}

/// Keeps the names of a statement's members, and the attributes of roles that say what comes of it.
///
/// # Safety
/// A utility statement.
unsafe fn lock_members(stmt: *const pg_sys::Node) {
    // SAFETY: nodes are read as what their tags say; a look-up that gives 0 for what is missing.
    unsafe {
        let members = match tag(stmt) {
            NodeTag::T_GrantRoleStmt => {
                elements((*stmt.cast::<pg_sys::GrantRoleStmt>()).grantee_roles)
            }
            NodeTag::T_CreateRoleStmt => {
                let options = (*stmt.cast::<pg_sys::CreateRoleStmt>()).options;
                take(Subject::IsSuperuser(pg_sys::GetUserId()), READS);
                named(in_options(options, &[b"addroleto"]));
                in_options(options, &[b"rolemembers", b"adminmembers"])
            }
            NodeTag::T_AlterRoleStmt => {
                let alter = &*stmt.cast::<pg_sys::AlterRoleStmt>();
                let role = || pg_sys::get_rolespec_oid(alter.role, true);
                for option in elements::<pg_sys::DefElem>(alter.options) {
                    match &bytes((*option).defname)[..] {
                        b"inherit" => take(Subject::Inherits(role()), CHANGES),
                        b"superuser" => take(Subject::IsSuperuser(role()), CHANGES),
                        _ => {}
                    }
                }
                in_options(alter.options, &[b"rolemembers"])
            }
            _ => return,
        };
        named(members).into_iter().for_each(|role| take(Subject::Inherits(role), READS));
    }
}

/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(super) unsafe fn lock(stmt: *const pg_sys::Node) {
    use ObjectType::{OBJECT_DATABASE, OBJECT_LARGEOBJECT, OBJECT_PARAMETER_ACL};
    const UNCOMPARED: [ObjectType::Type; 3] =
        [OBJECT_DATABASE, OBJECT_LARGEOBJECT, OBJECT_PARAMETER_ACL];
    // SAFETY: nodes are read as what their tags say; look-ups that give 0 for what is missing.
    unsafe {
        // He could keep one of these locks for as long as he lets the statement wait for the next.
        if role_rights::is_denied(stmt) {
            return;
        }
        lock_members(stmt);
        if session::is_in_cluster() {
            named(unlocked_roles(stmt));
        }
        let of_roles = |roles, mode| {
            named(roles).into_iter().for_each(|role| take(Subject::SharedOfRole(role), mode))
        };
        match tag(stmt) {
            NodeTag::T_DropOwnedStmt => {
                of_roles(elements((*stmt.cast::<pg_sys::DropOwnedStmt>()).roles), READS);
            }
            NodeTag::T_ReassignOwnedStmt => {
                of_roles(elements((*stmt.cast::<pg_sys::ReassignOwnedStmt>()).roles), READS)
            }
            NodeTag::T_GrantStmt => {
                let grant = &*stmt.cast::<pg_sys::GrantStmt>();
                if UNCOMPARED.contains(&grant.objtype) {
                    of_roles(elements(grant.grantees), CHANGES);
                }
            }
            NodeTag::T_AlterOwnerStmt => {
                let alter = &*stmt.cast::<pg_sys::AlterOwnerStmt>();
                if alter.objectType == OBJECT_DATABASE {
                    let name = (*alter.object.cast::<pg_sys::String>()).sval;
                    take(
                        Subject::OwnerOfDatabase(pg_sys::get_database_oid(name, true)),
                        pg_sys::ExclusiveLock,
                    );
                }
                if UNCOMPARED.contains(&alter.objectType) {
                    of_roles(vec![alter.newowner], CHANGES);
                }
            }
            NodeTag::T_AlterDefaultPrivilegesStmt if session::is_in_cluster() => {
                let role =
                    if pg_sys::superuser() { pg_sys::InvalidOid } else { pg_sys::GetUserId() };
                take(Subject::DefaultRights(role), CHANGES);
                let alter = &*stmt.cast::<pg_sys::AlterDefaultPrivilegesStmt>();
                if (*alter.action).objtype == OBJECT_LARGEOBJECT {
                    let mut roles = named(in_options(alter.options, &[b"roles"]));
                    if roles.is_empty() {
                        roles.push(pg_sys::GetUserId());
                    }
                    for role in roles {
                        take(Subject::DefaultsOfLargeObjects(role), CHANGES);
                    }
                }
            }
            NodeTag::T_GrantRoleStmt => match (*stmt.cast::<pg_sys::GrantRoleStmt>()).grantor {
                none if none.is_null() => lock_grantors(),
                grantor => of_roles(vec![grantor], CHANGES),
            },
            // These can name members, too.
            NodeTag::T_AlterRoleStmt | NodeTag::T_CreateRoleStmt => lock_grantors(),
            _ => {}
        }
    }
}

/// The user, and those of his roles through which he may grant a membership.
fn lock_grantors() {
    // SAFETY: a variable of this process, and cache look-ups.
    unsafe {
        let user = pg_sys::GetUserId();
        take(Subject::SharedOfRole(user), CHANGES);
        if !pg_sys::superuser() {
            for role in acl::administrators().filter(|role| pg_sys::has_privs_of_role(user, *role))
            {
                take(Subject::SharedOfRole(role), CHANGES);
            }
        }
    }
}

/// Before an extension's script, when the server has let its user run it.
pub(in crate::ddl) fn lock_default_rights() {
    if session::is_in_cluster() {
        // SAFETY: a variable of this process.
        for role in [pg_sys::InvalidOid, unsafe { pg_sys::GetUserId() }] {
            take(Subject::DefaultRights(role), READS);
        }
    }
}

/// Before a new large object, to which each node gives the privileges that are the default there at that moment.
pub(crate) fn lock_defaults_of_large_objects() {
    if pg_sys::PG_MAJORVERSION_NUM >= 18 {
        // SAFETY: a variable of this process.
        take(Subject::DefaultsOfLargeObjects(unsafe { pg_sys::GetUserId() }), READS);
    }
}
