//! The targets of GRANT, COMMENT, SECURITY LABEL, DEPENDS ON and VALIDATE CONSTRAINT, and whose rights DROP OWNED takes
//! away: the server reports nothing of that.

use super::local_objects::is_here_only;
use super::nameless::CONSTRAINTS;
use super::{owned_objects, sets, temporary_dependencies};
use crate::pg::parse::{self, c_text, elements, strings, tag};
use crate::pg::{compat, sys};
use pgrx::pg_sys::{self, NodeTag, ObjectType, Oid};

/// The objects of such a statement.
///
/// # Safety
/// `stmt` is a utility statement that has just run; a GRANT, COMMENT or SECURITY LABEL on objects may be about to.
pub(super) unsafe fn objects(stmt: *const pg_sys::Node) -> Vec<(Oid, Oid)> {
    // SAFETY: each arm reads the node as what its tag says; the parser made the object for its kind.
    unsafe {
        let object = |kind, object| {
            let found = temporary_dependencies::found(kind, object);
            found.map(|found| (found.classId, found.objectId)).into_iter().collect()
        };
        match tag(stmt) {
            NodeTag::T_GrantStmt => granted(stmt.cast()),
            NodeTag::T_GrantRoleStmt => {
                let grant = &*stmt.cast::<pg_sys::GrantRoleStmt>();
                let granted = elements::<pg_sys::AccessPriv>(grant.granted_roles).into_iter();
                let granted = granted.map(|role| pg_sys::get_role_oid((*role).priv_name, true));
                let members = elements::<pg_sys::RoleSpec>(grant.grantee_roles).into_iter();
                let members = members.map(|role| pg_sys::get_rolespec_oid(role, true));
                granted.chain(members).map(|role| (pg_sys::AuthIdRelationId, role)).collect()
            }
            // Where a node has no such tablespace, it may do nothing but what the server calls internal.
            NodeTag::T_AlterTableStmt => {
                let alter = &*stmt.cast::<pg_sys::AlterTableStmt>();
                let table = parse::look_up(alter.relation);
                let mut objects = vec![(pg_sys::RelationRelationId, table)];
                objects.extend(validated(table, alter).map(|one| (CONSTRAINTS, one)));
                objects.retain(|(_, oid)| *oid != pg_sys::InvalidOid);
                objects
            }
            NodeTag::T_CommentStmt => {
                let comment = stmt.cast::<pg_sys::CommentStmt>();
                object((*comment).objtype, (*comment).object)
            }
            NodeTag::T_AlterExtensionContentsStmt => {
                let alter = stmt.cast::<pg_sys::AlterExtensionContentsStmt>();
                object((*alter).objtype, (*alter).object)
            }
            NodeTag::T_AlterObjectDependsStmt => {
                match &*stmt.cast::<pg_sys::AlterObjectDependsStmt>() {
                    alter if alter.relation.is_null() => object(alter.objectType, alter.object),
                    alter => vec![(pg_sys::RelationRelationId, parse::look_up(alter.relation))],
                }
            }
            NodeTag::T_SecLabelStmt => {
                let label = stmt.cast::<pg_sys::SecLabelStmt>();
                object((*label).objtype, (*label).object)
            }
            _ => Vec::new(),
        }
    }
}

/// The constraints that a statement validates, with those of heirs. The server reports only those that were not valid, and
/// Rails has its fixtures checked by saying so in the catalog, which is one node's.
///
/// # Safety
/// A tree of the parser, inside a transaction.
unsafe fn validated(table: Oid, alter: &pg_sys::AlterTableStmt) -> impl Iterator<Item = Oid> {
    // SAFETY: the caller's promise: such a command has a name. Look-ups in the catalog.
    unsafe {
        elements::<pg_sys::AlterTableCmd>(alter.cmds)
            .into_iter()
            .filter(|command| (**command).subtype == pg_sys::AlterTableType::AT_ValidateConstraint)
            .flat_map(move |command| {
                let (lock, none) = (pg_sys::NoLock as i32, core::ptr::null_mut());
                let tables = parse::oids(sys::find_all_inheritors(table, lock, none)).into_iter();
                tables
                    .map(move |one| compat::get_relation_constraint_oid(one, (*command).name, true))
            })
    }
}

/// Those whose names do not say afterwards which ones a statement has meant: they get another schema, or go, perhaps after
/// the types that they are called after.
///
/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(super) unsafe fn losing_names(stmt: *const pg_sys::Node) -> Vec<(Oid, Oid)> {
    const OF_TYPES: [ObjectType::Type; 7] = [
        ObjectType::OBJECT_AGGREGATE,
        ObjectType::OBJECT_CAST,
        ObjectType::OBJECT_FUNCTION,
        ObjectType::OBJECT_OPERATOR,
        ObjectType::OBJECT_PROCEDURE,
        ObjectType::OBJECT_ROUTINE,
        ObjectType::OBJECT_TRANSFORM,
    ];
    // SAFETY: each arm reads the node as what its tag says; the parser made the objects for their kind.
    unsafe {
        let (kind, objects) = match tag(stmt) {
            NodeTag::T_AlterObjectSchemaStmt => {
                match &*stmt.cast::<pg_sys::AlterObjectSchemaStmt>() {
                    alter if alter.relation.is_null() => (alter.objectType, vec![alter.object]),
                    alter => {
                        return vec![(pg_sys::RelationRelationId, parse::look_up(alter.relation))];
                    }
                }
            }
            NodeTag::T_AlterOpFamilyStmt => return naming_members(&*stmt.cast()),
            NodeTag::T_DropStmt => match &*stmt.cast::<pg_sys::DropStmt>() {
                drop if OF_TYPES.contains(&drop.removeType) => {
                    (drop.removeType, elements(drop.objects))
                }
                _ => return Vec::new(),
            },
            _ => return Vec::new(),
        };
        let found = objects.into_iter().filter_map(|one| temporary_dependencies::found(kind, one));
        found.map(|found| (found.classId, found.objectId)).collect()
    }
}

/// The family and the types by which members are dropped from it, which have no names of their own.
///
/// # Safety
/// A statement of the parser.
unsafe fn naming_members(alter: &pg_sys::AlterOpFamilyStmt) -> Vec<(Oid, Oid)> {
    if !alter.isDrop {
        return Vec::new();
    }
    // SAFETY: the caller's promise; look-ups that give 0 for what is missing.
    unsafe {
        let method = pg_sys::get_index_am_oid(alter.amname, false);
        let family = pg_sys::get_opfamily_oid(method, alter.opfamilyname, true);
        let items = elements::<pg_sys::CreateOpClassItem>(alter.items).into_iter();
        let types = items.flat_map(|item| elements((*item).class_args));
        let types =
            types.filter_map(|one| temporary_dependencies::found(ObjectType::OBJECT_TYPE, one));
        types
            .map(|one| (one.classId, one.objectId))
            .chain([(pg_sys::OperatorFamilyRelationId, family)])
            .collect()
    }
}

/// The table that a statement may have made local, by a label or as a partition. What is local is not compared, so
/// nobody would notice if its name meant another table on the peers.
///
/// # Safety
/// `stmt` is a utility statement that has just run.
pub(super) unsafe fn made_local(stmt: *const pg_sys::Node) -> Option<Oid> {
    // SAFETY: each arm reads the node as what its tag says.
    unsafe {
        match tag(stmt) {
            NodeTag::T_SecLabelStmt => {
                let (class, object) = *objects(stmt).first()?;
                (class == pg_sys::RelationRelationId).then_some(object)
            }
            NodeTag::T_AlterTableStmt => {
                let commands = elements::<pg_sys::AlterTableCmd>(
                    (*stmt.cast::<pg_sys::AlterTableStmt>()).cmds,
                );
                let [command] = commands[..] else { return None };
                let attaches = (*command).subtype == pg_sys::AlterTableType::AT_AttachPartition;
                attaches
                    .then(|| parse::look_up((*(*command).def.cast::<pg_sys::PartitionCmd>()).name))
            }
            _ => None,
        }
    }
}

/// # Safety
/// `stmt` is a GRANT or REVOKE.
unsafe fn granted(stmt: *const pg_sys::GrantStmt) -> Vec<(Oid, Oid)> {
    // SAFETY: the caller's promise; the parser made the objects for their kind.
    unsafe {
        let (kind, objects) = ((*stmt).objtype, (*stmt).objects);
        match (*stmt).targtype {
            pg_sys::GrantTargetType::ACL_TARGET_OBJECT => {}
            pg_sys::GrantTargetType::ACL_TARGET_ALL_IN_SCHEMA => {
                let schemas = strings(objects);
                return schemas.into_iter().flat_map(|schema| all_in(kind, &schema)).collect();
            }
            _ => return Vec::new(),
        }
        let is_relation = matches!(kind, ObjectType::OBJECT_TABLE | ObjectType::OBJECT_SEQUENCE);
        let found = elements::<pg_sys::Node>(objects).into_iter().filter_map(|object| {
            if is_relation {
                let relation = parse::look_up(object.cast());
                return Some((pg_sys::RelationRelationId, relation));
            }
            temporary_dependencies::found(kind, object).map(|found| (found.classId, found.objectId))
        });
        found.collect()
    }
}

/// What a schema has of a kind, as GRANT ... ON ALL ... IN SCHEMA understands it.
fn all_in(kind: ObjectType::Type, schema: &[u8]) -> Vec<(Oid, Oid)> {
    let schema = c_text(schema);
    // SAFETY: a cache look-up.
    let schema = unsafe { pg_sys::get_namespace_oid(schema.as_ptr(), true) };
    let mut all = sets::members(kind, schema);
    all.retain(|(class, object)| !is_here_only(*class, *object));
    all
}

/// Before DROP OWNED: what its roles own or may use. Of the rights that they lose the server reports nothing.
///
/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(super) unsafe fn losing_rights(stmt: *const pg_sys::Node) -> Vec<(Oid, Oid)> {
    // SAFETY: the caller's promise.
    if unsafe { tag(stmt) } != NodeTag::T_DropOwnedStmt {
        return Vec::new();
    }
    // SAFETY: the caller's promise.
    unsafe { owned_objects::of(stmt) }.map(|set| set.objects()).unwrap_or_default()
}
