//! Locks that keep the description of a transaction's changes true until it ends. Without them another change could commit
//! between that description and the execution on a peer, and the same words would stand for something else there.

use crate::ddl::acl::{self, Row};
use crate::ddl::describe::{DEFAULTS, as_oid};
use crate::ddl::temporary_dependencies as dependencies;
use crate::ddl::{constants, references};
use crate::pg::lockwait::Object;
use crate::pg::parse::bytes;
use crate::pg::{catalog, lockwait, xact};
use crate::rows;
use pgrx::pg_sys::{self, Oid};
use std::collections::{BTreeSet, HashSet};

/// A GRANT on all tables must not fill the table of locks: of more objects, all that their owners have are locked at once.
const MOST: usize = 256;

/// What of an object is locked; of a role, of all its objects. No column has these numbers.
#[derive(Clone, Copy)]
#[repr(u16)]
enum Part {
    Name = u16::MAX - 1,
    Definition = u16::MAX,
}

fn lock((class, object): Object, part: Part, mode: u32) {
    // SAFETY: a lock of this transaction.
    unsafe { pg_sys::LockDatabaseObject(class, object, part as u16, mode.cast_signed()) };
}

/// Takes the lock for which the server waits before it drops the object.
fn lock_existence(object: Object) {
    lockwait::lock(object, pg_sys::AccessShareLock.cast_signed());
}

/// What one version of an object's row says.
#[derive(Default)]
pub(super) struct Version {
    /// With the schema.
    pub(super) name: (Option<Oid>, Option<Vec<u8>>),
    pub(super) owner: Option<Oid>,
    is_ours: bool,
}

/// `None` if the snapshot does not show the object.
pub(super) fn version((class, oid): Object, snapshot: pg_sys::Snapshot) -> Option<Version> {
    // SAFETY: look-ups in a constant table of the server, of a class that is in it. The column of the name has a C string.
    unsafe {
        if !pg_sys::is_objectclass_supported(class) {
            return Some(Version::default());
        }
        let look = |row: &Row| {
            let name = row.get(pg_sys::get_object_attnum_name(class));
            let schema = row.get(pg_sys::get_object_attnum_namespace(class)).map(as_oid);
            Some(Version {
                name: (schema, name.map(|name| bytes(name.cast_mut_ptr()))),
                owner: row.get(pg_sys::get_object_attnum_owner(class)).map(as_oid),
                is_ours: row.is_written_now(),
            })
        };
        let (index, key) =
            (pg_sys::get_object_oid_index(class), pg_sys::get_object_attnum_oid(class));
        acl::rows_as_of(snapshot, class, Some(index), [(key, oid)], look).pop()
    }
}

/// Whether something that the server has reported as created was there before this transaction: it was replaced.
pub(in crate::ddl) fn was_replaced(object: Object) -> bool {
    const RULES: Oid = Oid::from_u32(2618);
    [RULES, pg_sys::TriggerRelationId, pg_sys::ProcedureRelationId].contains(&object.0)
        && catalog::as_committed(|snapshot| version(object, snapshot)).is_some()
}

fn is_locked_by_server((class, object): Object) -> bool {
    class == pg_sys::RelationRelationId && lockwait::excludes_writers(object)
}

/// Before altered objects are described: no other change of them commits before this one. A statement that had nothing to do
/// has locked nothing, and on the peers it would undo one that overtakes it.
pub(in crate::ddl) fn lock_altered(objects: impl Iterator<Item = Object>) {
    // For roles see `lock_shared`. What this transaction has made, no other one knows.
    let objects: Vec<(Object, Version)> = catalog::as_committed(|snapshot| {
        let objects = objects.filter(|(class, _)| *class != pg_sys::AuthIdRelationId);
        objects.filter_map(|one| Some((one, version(one, snapshot)?))).collect()
    });
    for (object, before) in &objects {
        let now = version(*object, core::ptr::null_mut()).unwrap_or_default();
        if now.is_ours && now.name != before.name {
            lock_renamed(*object);
        }
        if !now.is_ours {
            lock_existence(*object);
        }
    }
    let are_many = objects.len() > MOST;
    let owners: BTreeSet<u32> =
        objects.iter().filter_map(|(_, one)| Some(one.owner?.to_u32())).collect();
    for owner in owners {
        let mode = if are_many { pg_sys::ExclusiveLock } else { pg_sys::RowExclusiveLock };
        lock((pg_sys::AuthIdRelationId, owner.into()), Part::Definition, mode);
    }
    for (object, _) in objects.iter().filter(|(_, one)| !are_many || one.owner.is_none()) {
        lock(*object, Part::Definition, pg_sys::ExclusiveLock);
    }
}

/// For an object that gets another name or schema, or an enum whose value does.
pub(super) fn lock_renamed(object: Object) {
    if let Some(owner) = committed_owner(object) {
        lock(owner, Part::Name, pg_sys::RowExclusiveLock);
    }
    lock(object, Part::Name, pg_sys::ExclusiveLock);
}

fn committed_owner(object: Object) -> Option<Object> {
    Some((
        pg_sys::AuthIdRelationId,
        catalog::as_committed(|snapshot| version(object, snapshot))?.owner?,
    ))
}

/// On the origin, before these objects are described: what they need keeps its name.
pub(in crate::ddl) fn lock_needed_names(objects: impl Iterator<Item = Object>) {
    let objects: Vec<Object> = objects.collect();
    let (mut all, mut new) = (Vec::new(), Vec::new());
    for &object in &objects {
        let its = needed(object);
        if its.iter().any(|(class, _)| *class == pg_sys::TypeRelationId) {
            new.extend(dependencies::newly_needed(object));
        }
        all.extend(its);
        all.extend(references::unrecorded(object));
        all.extend(constants::named_by(object).into_iter().inspect(|named| lock_existence(*named)));
        if object.0 == pg_sys::RelationRelationId {
            let defaults = dependencies::parts(object)
                .into_iter()
                .filter(|(class, _)| class.to_u32() == DEFAULTS);
            new.extend(defaults.flat_map(dependencies::newly_needed));
        } else if object.0 == pg_sys::ExtensionRelationId {
            new.extend(dependencies::newly_needed_by_parts(object));
        }
    }
    with_fields(&new).for_each(|relation| lock_existence((pg_sys::RelationRelationId, relation)));
    all.extend(new);
    lock_names(all, objects.into_iter().collect());
}

/// The relations that have the fields of the types among these objects: the text of a constant says neither what they are
/// called, nor their types. Who changes one locks its relation.
fn with_fields(objects: &[Object]) -> impl Iterator<Item = Oid> {
    let types = objects.iter().filter(|(class, _)| *class == pg_sys::TypeRelationId);
    let types: BTreeSet<u32> = types.map(|(_, oid)| oid.to_u32()).collect();
    let within = types.into_iter().flat_map(|one| rows::types_within(one.into()));
    // SAFETY: a cache look-up; 0 for a type without fields.
    within
        .map(|of| unsafe { pg_sys::get_typ_typrelid(of) })
        .filter(|one| *one != pg_sys::InvalidOid)
}

/// Locks those that these objects have come to need, as far as that means no wait.
pub(super) fn try_to_lock_fields(objects: HashSet<Object>) {
    let new: Vec<Object> = objects.into_iter().flat_map(dependencies::newly_needed).collect();
    with_fields(&new).for_each(|relation| _ = xact::try_lock_for_reading(relation));
}

/// Before an object goes or moves: keeps the names of what it may be called after, as a function is after types and a rule
/// after its view.
pub(in crate::ddl) fn lock_parts_of_name(object: Object) {
    const SERVERS: Oid = Oid::from_u32(1417);
    let names_it = |&(class, oid): &Object| match class {
        pg_sys::TypeRelationId | SERVERS => true,
        // Who renames a schema locks its other relations.
        pg_sys::RelationRelationId => {
            b"vf".contains(&kind(oid)) && dependencies::belongs(object, (class, oid))
        }
        _ => false,
    };
    if ![pg_sys::RelationRelationId, pg_sys::TypeRelationId].contains(&object.0) {
        lock_names(needed(object).into_iter().filter(names_it).collect(), HashSet::new());
    }
}

/// Of these objects and of what they need in turn, such as their schemas; but for those that are `done`.
pub(super) fn lock_names(mut open: Vec<Object>, mut done: HashSet<Object>) {
    let mut locked = 0;
    while let Some(object) = open.pop() {
        if done.insert(object) {
            if !is_locked_by_server(object) {
                locked += 1;
                let owner = if locked > MOST { committed_owner(object) } else { None };
                lock(owner.unwrap_or(object), Part::Name, pg_sys::ShareLock);
            }
            open.extend(needed(object));
        }
    }
}

fn kind(relation: Oid) -> u8 {
    // SAFETY: a cache look-up; 0 for what is gone.
    unsafe { pg_sys::get_rel_relkind(relation) as u8 }
}

fn needed((class, oid): Object) -> Vec<Object> {
    let mut all: Vec<_> =
        dependencies::needed(class, oid).iter().map(|one| (one.class, one.oid)).collect();
    match class {
        // A statement that names a parent, or the table of a sequence, locks that. An index has its schema from its table.
        pg_sys::RelationRelationId if !b"iI".contains(&kind(oid)) => {
            all.retain(|needed| needed.0 != class)
        }
        pg_sys::TypeRelationId => {
            // SAFETY: a cache look-up. The fields of a composite type are its relation's.
            let fields = unsafe { pg_sys::get_typ_typrelid(oid) };
            all.extend(
                (fields != pg_sys::InvalidOid).then_some((pg_sys::RelationRelationId, fields)),
            );
        }
        _ => {}
    }
    all
}
