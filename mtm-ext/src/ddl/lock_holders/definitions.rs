//! Who changes an object waits for another node's open change of it, and then finds what that has left. Its definition is
//! asked for as a row is (specs/adr/0305), before the statement locks anything that the other change needs here.

use super::dependents::{Object, relation};
use super::object_names::Name;
use super::targets::{self, Target};
use super::{locker, new_names, signatures, tables};
use crate::ddl::{grant_targets, temporary_dependencies};
use crate::locks::row_wait::hash_name;
use crate::pg::callbacks::{Got, Policy, callbacks};
use crate::pg::parse::{bytes, commands, elements, look_up, strings, tag};
use crate::pg::{catalog, compat, rights};
use mtm_node::lock_manager::Strength;
use pgrx::pg_sys::{self, NodeTag, ObjectType, Oid};

/// Changes exclude each other.
const ALTERS: Strength = Strength::NoKeyUpdate;

/// Asks for what a statement changes, but for the tables that it locks.
///
/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(super) unsafe fn lock(stmt: *const pg_sys::Node) {
    // SAFETY: the caller's promise.
    let look = || unsafe {
        let mut keys =
            keys(changed(stmt), &aspect(stmt), |one, owner| may_change(tag(stmt), one, owner));
        // What a schema has comes in each node's own order.
        if tag(stmt) == NodeTag::T_GrantStmt
            && (*stmt.cast::<pg_sys::GrantStmt>()).targtype
                == pg_sys::GrantTargetType::ACL_TARGET_ALL_IN_SCHEMA
        {
            keys.sort_unstable();
        }
        keys
    };
    let (had, last) = ((callbacks().rows_locked)(), locker::last_number());
    let step_back = || {
        locker::release_after(last);
        (callbacks().free_rows)(had);
    };
    loop {
        // SAFETY: the caller's promise.
        let policy = if unsafe { await_dependents(stmt) } { Policy::Ask } else { Policy::Wait };
        let wanted = look();
        match ask(&wanted, policy) {
            // Who has the definition may be waiting for the proxies.
            Got::Busy => {
                step_back();
                ask(&wanted, Policy::Wait);
            }
            // Who was waited for may have dropped it, or put another one in its place.
            Got::Asked if look() != wanted => {}
            _ => return,
        }
        step_back();
    }
}

/// Asks for the index that a statement drops CONCURRENTLY, or marks for CLUSTER, once it has the table: that lock lets those
/// in who alter the index.
///
/// # Safety
/// As [`lock`].
pub(super) unsafe fn lock_behind_table(stmt: *const pg_sys::Node) {
    // SAFETY: each arm reads the node as what its tag says; indexes are named by lists of strings.
    let indexes = unsafe {
        match tag(stmt) {
            NodeTag::T_DropStmt if (*stmt.cast::<pg_sys::DropStmt>()).concurrent => {
                let names = elements((*stmt.cast::<pg_sys::DropStmt>()).objects).into_iter();
                names.filter_map(|one| unlocked(pg_sys::makeRangeVarFromNameList(one))).collect()
            }
            NodeTag::T_AlterTableStmt => clustered_on(stmt),
            _ => return,
        }
    };
    // SAFETY: the caller's promise.
    let statement = unsafe { tag(stmt) };
    ask(&keys(indexes, b"", |one, owner| may_change(statement, one, owner)), Policy::Wait);
}

/// # Safety
/// An ALTER TABLE of the parser, inside a transaction.
unsafe fn clustered_on(stmt: *const pg_sys::Node) -> Vec<Object> {
    // SAFETY: the caller's promise: such a command names an index in its table's schema. Look-ups that give 0 for what is missing.
    unsafe {
        let table = look_up((*stmt.cast::<pg_sys::AlterTableStmt>()).relation);
        let schema = pg_sys::get_rel_namespace(table);
        commands(stmt, pg_sys::AlterTableType::AT_ClusterOn)
            .into_iter()
            .map(|command| relation(pg_sys::get_relname_relid((*command).name, schema)))
            .collect()
    }
}

/// Has proxies lock what a statement locks against those who make something that needs it. First, as the server does: whom
/// they wait for may go on to change it. Returns whether there is any.
///
/// # Safety
/// As [`lock`].
unsafe fn await_dependents(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: the caller's promise.
    let unlocked: &[Oid] = match unsafe { tag(stmt) } {
        NodeTag::T_DropStmt
        | NodeTag::T_DropRoleStmt
        | NodeTag::T_CreateFunctionStmt
        | NodeTag::T_AlterObjectDependsStmt => &[],
        NodeTag::T_RenameStmt | NodeTag::T_AlterObjectSchemaStmt => &[pg_sys::TypeRelationId],
        NodeTag::T_AlterOwnerStmt => &[pg_sys::TypeRelationId, pg_sys::NamespaceRelationId],
        _ => return false,
    };
    // SAFETY: the caller's promise.
    let objects =
        unsafe { changed(stmt) }.into_iter().filter(|(class, _)| !unlocked.contains(class));
    let targets: Vec<Target> = objects.filter_map(Target::object).collect();
    if targets.is_empty() {
        return false;
    }
    locker::lock(targets, Policy::Wait, locker::Need::Change);
    // What they have made may go with it.
    new_names::await_schema_changes();
    true
}

/// GRANT and REVOKE change a table's row in the catalog without a lock on it, so they need no proxies. They only keep out
/// of the way of lockers, who may change the same row.
///
/// # Safety
/// One of them, which is about to run.
pub(super) unsafe fn lock_privileges(stmt: *const pg_sys::Node) {
    // SAFETY: the caller's promise.
    unsafe {
        if (*stmt.cast::<pg_sys::GrantStmt>()).is_grant {
            exclude_lockers(grant_targets::objects(stmt), Policy::Wait);
            lock(stmt);
        } else {
            lock(stmt);
            // Who is to lose his rights may have locked the table by them.
            exclude_lockers(grant_targets::objects(stmt), Policy::Ask);
        }
    }
}

fn exclude_lockers(mut objects: Vec<Object>, policy: Policy) {
    objects.retain(|one| {
        *one == relation(one.1) && tables::is_known_elsewhere(one.1) && rights::owns(one.1)
    });
    let mut places: Vec<_> =
        objects.into_iter().map(|(_, table)| targets::place(table, 0)).collect();
    // One order for all nodes, which list a schema's tables each in its own.
    places
        .sort_unstable_by(|one, other| (&one.schema, &one.name).cmp(&(&other.schema, &other.name)));
    for place in places.iter().take_while(|_| (callbacks().takes_values)()) {
        locker::stand_in_line(targets::line_of(place), ALTERS, policy);
    }
}

/// Says whether one is busy, or else whether other nodes had to be asked.
fn ask(keys: &[u64], policy: Policy) -> Got {
    let all: Vec<Got> = keys.iter().map(|key| new_names::ask(*key, ALTERS, policy)).collect();
    [Got::Busy, Got::Asked].into_iter().find(|got| all.contains(got)).unwrap_or(Got::Row)
}

/// Who may not must not keep others waiting.
fn may_change(statement: NodeTag, (class, object): Object, owner: Oid) -> bool {
    // SAFETY: look-ups inside a transaction.
    unsafe {
        let user = pg_sys::GetUserId();
        if class != pg_sys::AuthIdRelationId || statement == NodeTag::T_AlterDefaultPrivilegesStmt {
            return pg_sys::has_privs_of_role(user, owner);
        }
        compat::may_rename_role(object, user)
            || match statement {
                NodeTag::T_GrantRoleStmt => pg_sys::is_admin_of_role(user, object),
                NodeTag::T_AlterRoleStmt | NodeTag::T_AlterRoleSetStmt => user == object,
                _ => false,
            }
    }
}

/// The rows that stand for these objects, as far as other nodes know them.
fn keys(objects: Vec<Object>, aspect: &[u8], counts: impl Fn(Object, Oid) -> bool) -> Vec<u64> {
    if objects.is_empty() {
        return Vec::new();
    }
    let key = |object, snapshot| {
        let name = Name::of(object, snapshot).or_else(|| Name::of_part(object, snapshot));
        let name = name.filter(|name| counts(object, name.owner))?;
        Some(hash_name(aspect, &name.key.to_le_bytes()))
    };
    catalog::as_committed(|snapshot| {
        objects.into_iter().filter_map(|object| key(object, snapshot)).collect()
    })
}

/// What a statement changes of a role. The server keeps these in rows of their own, and a member who may change one must not
/// hold up the others.
///
/// # Safety
/// As [`lock`].
unsafe fn aspect(stmt: *const pg_sys::Node) -> Vec<u8> {
    // SAFETY: read as what its tag says; that option has a list of strings.
    unsafe {
        match tag(stmt) {
            NodeTag::T_AlterRoleSetStmt => b"settings".to_vec(),
            NodeTag::T_GrantRoleStmt => b"members".to_vec(),
            NodeTag::T_AlterDefaultPrivilegesStmt => {
                let options = (*stmt.cast::<pg_sys::AlterDefaultPrivilegesStmt>()).options;
                let options = elements::<pg_sys::DefElem>(options).into_iter();
                let lists = options.filter(|one| bytes((**one).defname) == b"schemas");
                let schemas = lists.flat_map(|one| strings((*one).arg.cast())).flatten();
                b"privileges".iter().copied().chain(schemas).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// # Safety
/// As [`lock`].
unsafe fn changed(stmt: *const pg_sys::Node) -> Vec<Object> {
    // SAFETY: each arm reads the node as what its tag says; the parser has made each object for its kind.
    unsafe {
        match tag(stmt) {
            NodeTag::T_DropStmt => {
                let drop = &*stmt.cast::<pg_sys::DropStmt>();
                elements(drop.objects)
                    .into_iter()
                    .filter_map(|one| named(drop.removeType, one))
                    .collect()
            }
            NodeTag::T_DropRoleStmt => {
                roles(elements((*stmt.cast::<pg_sys::DropRoleStmt>()).roles))
            }
            NodeTag::T_RenameStmt => {
                let rename = &*stmt.cast::<pg_sys::RenameStmt>();
                let found = super::renamed::of(stmt).or_else(|| unlocked(rename.relation));
                Vec::from_iter(found.or_else(|| named(rename.renameType, rename.object)))
            }
            NodeTag::T_AlterObjectSchemaStmt => {
                let alter = &*stmt.cast::<pg_sys::AlterObjectSchemaStmt>();
                Vec::from_iter(named(alter.objectType, alter.object))
            }
            NodeTag::T_GrantStmt => grant_targets::objects(stmt),
            NodeTag::T_CommentStmt | NodeTag::T_SecLabelStmt => {
                let mut objects = grant_targets::objects(stmt);
                objects.retain(|one| *one != relation(one.1) || !tables::is_known_elsewhere(one.1));
                objects
            }
            _ => altered(stmt).map_or_else(|| altered_roles(stmt), |one| vec![one]),
        }
    }
}

/// # Safety
/// As [`lock`].
unsafe fn altered(stmt: *const pg_sys::Node) -> Option<Object> {
    // SAFETY: each arm reads the node as what its tag says; look-ups that give 0 for what is missing.
    unsafe {
        let of_type = |names: *mut pg_sys::List| named(ObjectType::OBJECT_TYPE, names.cast());
        match tag(stmt) {
            NodeTag::T_AlterEnumStmt => of_type((*stmt.cast::<pg_sys::AlterEnumStmt>()).typeName),
            NodeTag::T_AlterDomainStmt => {
                of_type((*stmt.cast::<pg_sys::AlterDomainStmt>()).typeName)
            }
            NodeTag::T_AlterTableStmt => {
                unlocked((*stmt.cast::<pg_sys::AlterTableStmt>()).relation)
            }
            NodeTag::T_AlterObjectDependsStmt => dependent(&*stmt.cast()),
            NodeTag::T_AlterFunctionStmt => {
                let alter = &*stmt.cast::<pg_sys::AlterFunctionStmt>();
                named(alter.objtype, alter.func.cast())
            }
            NodeTag::T_AlterOwnerStmt => {
                let alter = &*stmt.cast::<pg_sys::AlterOwnerStmt>();
                named(alter.objectType, alter.object)
            }
            NodeTag::T_CreateFunctionStmt
                if (*stmt.cast::<pg_sys::CreateFunctionStmt>()).replace =>
            {
                Some((
                    pg_sys::ProcedureRelationId,
                    signatures::Signature::of(&*stmt.cast())?.find(),
                ))
            }
            NodeTag::T_AlterStatsStmt => {
                let names = (*stmt.cast::<pg_sys::AlterStatsStmt>()).defnames;
                named(ObjectType::OBJECT_STATISTIC_EXT, names.cast())
            }
            NodeTag::T_AlterExtensionStmt => {
                let name = (*stmt.cast::<pg_sys::AlterExtensionStmt>()).extname;
                Some((pg_sys::ExtensionRelationId, pg_sys::get_extension_oid(name, true)))
            }
            NodeTag::T_AlterPublicationStmt => {
                let name = (*stmt.cast::<pg_sys::AlterPublicationStmt>()).pubname;
                named(ObjectType::OBJECT_PUBLICATION, pg_sys::makeString(name).cast())
            }
            NodeTag::T_AlterDatabaseSetStmt => {
                let name = (*stmt.cast::<pg_sys::AlterDatabaseSetStmt>()).dbname;
                Some((pg_sys::DatabaseRelationId, pg_sys::get_database_oid(name, true)))
            }
            _ => None,
        }
    }
}

/// What is to depend on an extension, or no longer.
///
/// # Safety
/// A statement of the parser, inside a transaction.
unsafe fn dependent(alter: &pg_sys::AlterObjectDependsStmt) -> Option<Object> {
    // SAFETY: the caller's promise: a trigger comes with its table, and a list of its own name alone, which is copied.
    unsafe {
        if alter.objectType != ObjectType::OBJECT_TRIGGER {
            return unlocked(alter.relation).or_else(|| named(alter.objectType, alter.object));
        }
        let mut names = pg_sys::list_copy(alter.object.cast());
        for name in [(*alter.relation).relname, (*alter.relation).schemaname] {
            if !name.is_null() {
                names = pg_sys::lcons(pg_sys::makeString(name).cast(), names);
            }
        }
        let found = temporary_dependencies::found(alter.objectType, names.cast())?;
        Some((found.classId, found.objectId))
    }
}

/// Roles that get other attributes, settings, members or default privileges.
///
/// # Safety
/// As [`lock`].
unsafe fn altered_roles(stmt: *const pg_sys::Node) -> Vec<Object> {
    // SAFETY: each arm reads the node as what its tag says; look-ups that give 0 for what is missing.
    unsafe {
        match tag(stmt) {
            NodeTag::T_AlterRoleStmt => match &*stmt.cast::<pg_sys::AlterRoleStmt>() {
                // Then the server asks for no right.
                alter if alter.options.is_null() => Vec::new(),
                alter => roles(vec![alter.role]),
            },
            NodeTag::T_AlterRoleSetStmt => {
                roles(vec![(*stmt.cast::<pg_sys::AlterRoleSetStmt>()).role])
            }
            NodeTag::T_GrantRoleStmt => {
                let granted = (*stmt.cast::<pg_sys::GrantRoleStmt>()).granted_roles;
                let names =
                    elements::<pg_sys::AccessPriv>(granted).into_iter().map(|one| (*one).priv_name);
                names
                    .filter(|name| !name.is_null())
                    .map(|name| role(pg_sys::get_role_oid(name, true)))
                    .collect()
            }
            NodeTag::T_AlterDefaultPrivilegesStmt => {
                let options = (*stmt.cast::<pg_sys::AlterDefaultPrivilegesStmt>()).options;
                match super::uncompared::in_options(options, &[b"roles"]) {
                    none if none.is_empty() => vec![role(pg_sys::GetUserId())],
                    some => roles(some),
                }
            }
            _ => Vec::new(),
        }
    }
}

const fn role(role: Oid) -> Object {
    (pg_sys::AuthIdRelationId, role)
}

/// # Safety
/// Null, or the parser's names of roles.
unsafe fn roles(names: Vec<*mut pg_sys::RoleSpec>) -> Vec<Object> {
    // SAFETY: the caller's promise; a look-up that gives 0 for what is missing.
    let find = |name| role(unsafe { pg_sys::get_rolespec_oid(name, true) });
    names.into_iter().filter(|name| !name.is_null()).map(|name| find(name.cast_const())).collect()
}

/// A relation that no proxy locks: an index.
///
/// # Safety
/// Null, or a name of the parser.
unsafe fn unlocked(name: *const pg_sys::RangeVar) -> Option<Object> {
    // SAFETY: the caller's promise; look-ups that give 0 for what is missing.
    unsafe {
        let found = (!name.is_null()).then(|| look_up(name))?;
        b"iI".contains(&(pg_sys::get_rel_relkind(found) as u8)).then_some(relation(found))
    }
}

/// An object that is neither a relation nor a part of something.
///
/// # Safety
/// `object` is null, or what the parser makes for this kind.
unsafe fn named(kind: ObjectType::Type, object: *mut pg_sys::Node) -> Option<Object> {
    const OTHERS: [ObjectType::Type; 10] = [
        ObjectType::OBJECT_DOMCONSTRAINT,
        ObjectType::OBJECT_FOREIGN_TABLE,
        ObjectType::OBJECT_INDEX,
        ObjectType::OBJECT_MATVIEW,
        ObjectType::OBJECT_POLICY,
        ObjectType::OBJECT_RULE,
        ObjectType::OBJECT_SEQUENCE,
        ObjectType::OBJECT_TABLE,
        ObjectType::OBJECT_TRIGGER,
        ObjectType::OBJECT_VIEW,
    ];
    // SAFETY: the caller's promise.
    let found = (!OTHERS.contains(&kind))
        .then(|| unsafe { temporary_dependencies::found(kind, object) })??;
    Some((found.classId, found.objectId))
}
