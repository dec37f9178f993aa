//! Dependencies on temporary objects: what has one is on this node only, whatever its schema.

use super::effects::{Effect, Effects};
use crate::pg::catalog;
use crate::pg::lockwait::Object;
use crate::pg::parse::tag;
use crate::report;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, NodeTag, ObjectAddress, ObjectType};
use std::cell::RefCell;
use std::collections::{BTreeSet, HashSet};
use std::ffi::CStr;

/// pg_depend, and its indexes by what depends and by what is needed.
const DEPENDENCIES: u32 = 2608;
const BY_DEPENDENT: u32 = 2673;
const BY_NEEDED: u32 = 2674;

/// Catalogs of what belongs to a relation or a domain and is created with it.
const DEFAULTS: u32 = 2604;
const CONSTRAINTS: u32 = 2606;
const RULES: u32 = 2618;

/// A row of pg_depend.
struct Dependency {
    writer: pg_sys::TransactionId,
    object: Object,
    /// Whether it is one of its columns that needs the other.
    by_column: bool,
    needs: Object,
    /// Which column of it, or 0.
    column: u32,
    /// Whether one is a part of the other that the server looks after.
    internal: bool,
    /// Whether one goes with the other.
    belongs: bool,
    /// Whether the other is its extension.
    is_member: bool,
}

/// Which rows to read.
#[derive(Clone, Copy)]
enum Rows {
    All,
    Of(Object),
    Needing(Object),
}

thread_local! {
    /// Of which objects [`is_temporary`] has said so, within [`noting`].
    static FOUND: RefCell<Option<Vec<Object>>> = const { RefCell::new(None) };
}

/// Runs `look`, and returns also the objects that it has found to be temporary.
pub(super) fn noting<R>(look: impl FnOnce() -> R) -> (R, Vec<Object>) {
    FOUND.set(Some(Vec::new()));
    let result = look();
    (result, FOUND.take().unwrap_or_default())
}

/// Whether this object is temporary or needs, directly or not, something that is.
pub(crate) fn is_temporary(class: pg_sys::Oid, object: pg_sys::Oid) -> bool {
    let is = leads_to_temporary(&[(class, object)]);
    if is {
        FOUND.with_borrow_mut(|found| found.iter_mut().for_each(|all| all.push((class, object))));
    }
    is
}

/// Whether an object was there before the running command, and needed nothing temporary.
pub(super) fn was_common(object: Object) -> bool {
    let (before, mut was_there) = (core::ptr::null_mut(), false);
    scan_as_of(before, Rows::Of(object), |_| was_there = true);
    was_there && !leads_to_temporary_as_of(before, &[object])
}

/// Whether one of these is temporary or needs something that is.
fn leads_to_temporary(objects: &[Object]) -> bool {
    let has_schema = objects.iter().any(|(class, _)| *class == pg_sys::NamespaceRelationId);
    (has_schema || may_have_temporary())
        && leads_to_temporary_as_of(&raw mut pg_sys::SnapshotSelfData, objects)
}

/// False if a short look shows that the database has nothing temporary, as when a dump is restored.
fn may_have_temporary() -> bool {
    /// More would take as long as to follow the dependencies.
    const MOST_SCHEMAS: usize = 100;
    const MOST_TEMPORARY: usize = 4;
    let (class, mut seen, mut temporary) = (pg_sys::NamespaceRelationId, 0, Vec::new());
    // SAFETY: inside a transaction; rows of this catalog have this layout, and the snapshot is a constant of the server.
    let are_many = unsafe {
        catalog::scan(class, None, [], &raw mut pg_sys::SnapshotSelfData, |row| {
            let schema = &*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_namespace>();
            if CStr::from_ptr(schema.nspname.data.as_ptr()).to_bytes().starts_with(b"pg_temp_") {
                temporary.push(schema.oid);
            }
            seen += 1;
            seen > MOST_SCHEMAS || temporary.len() > MOST_TEMPORARY
        })
    };
    are_many || temporary.into_iter().any(|schema| !needing((class, schema)).is_empty())
}

fn leads_to_temporary_as_of(snapshot: pg_sys::Snapshot, objects: &[Object]) -> bool {
    let key = |(class, object): Object| (class.to_u32(), object.to_u32());
    let mut seen: BTreeSet<_> = objects.iter().copied().map(key).collect();
    let mut open = objects.to_vec();
    while let Some(one) = open.pop() {
        if one.0 == pg_sys::NamespaceRelationId {
            // SAFETY: reads the name of a schema.
            if unsafe { pg_sys::isAnyTempNamespace(one.1) } {
                return true;
            }
            continue;
        }
        let mut note = |needed: Object| {
            // What initdb makes needs nothing of users'.
            if needed.1.to_u32() >= pg_sys::FirstNormalObjectId && seen.insert(key(needed)) {
                open.push(needed);
            }
        };
        let is_relation = one.0 == pg_sys::RelationRelationId;
        if one.0 == pg_sys::TypeRelationId {
            // The columns of a composite type are its relation's, which is said to need the type.
            // SAFETY: a cache look-up.
            note((pg_sys::RelationRelationId, unsafe { pg_sys::get_typ_typrelid(one.1) }));
        }
        if is_relation || one.0 == pg_sys::TypeRelationId {
            // Defaults, constraints and a view's query need things by themselves. Triggers and
            // other rules may be on this node alone although their table is not. So may defaults of other
            // tables that use this sequence or type.
            scan_as_of(snapshot, Rows::Needing(one), |row| {
                let class = row.object.0.to_u32();
                let is_part = matches!(class, DEFAULTS | CONSTRAINTS) && row.belongs;
                if is_part || class == RULES && row.internal {
                    note(row.object);
                }
            });
        }
        // A foreign key refers to another table, which cannot be temporary. A trigger is no part of its table, also
        // if it is called a constraint.
        let is_constraint = one.0.to_u32() == CONSTRAINTS;
        scan_as_of(snapshot, Rows::Of(one), |row| {
            let others = [pg_sys::RelationRelationId, pg_sys::TriggerRelationId];
            if !is_constraint || !others.contains(&row.needs.0) {
                note(row.needs);
            }
        });
    }
    false
}

/// After a statement that all nodes execute: an ERROR if what it has made or altered needs something temporary here.
/// Then a name has found an object of this node alone, and whatever needs that would be taken for one, too.
pub(super) fn refuse_common(effects: &Effects) {
    const PARENTS: u32 = 2611;
    let relations = pg_sys::RelationRelationId.to_u32();
    // What others can need. Triggers and the like may be on this node alone.
    let needed = [pg_sys::TypeRelationId, pg_sys::ProcedureRelationId, pg_sys::ExtensionRelationId]
        .map(pg_sys::Oid::to_u32);
    let object = |effect: &Effect| match effect.class.to_u32() {
        _ if effect.access == pg_sys::ObjectAccessType::OAT_DROP => None,
        // The server reports these by their table.
        DEFAULTS | PARENTS => Some((relations, effect.object.to_u32())),
        class if [relations, CONSTRAINTS, RULES].contains(&class) || needed.contains(&class) => {
            Some((class, effect.object.to_u32()))
        }
        _ => None,
    };
    let objects: BTreeSet<(u32, u32)> = effects.0.iter().filter_map(object).collect();
    if objects.is_empty() {
        return;
    }
    // SAFETY: between two commands of a transaction.
    unsafe { pg_sys::CommandCounterIncrement() };
    let objects: Vec<Object> =
        objects.into_iter().map(|(class, object)| (class.into(), object.into())).collect();
    // A statement reaches temporary children of its table, too. An extension there would stay on this node only.
    let is_refused = |one: &Object| {
        leads_to_temporary(&[*one])
            && (one.0 == pg_sys::ExtensionRelationId || !is_in_temporary_schema(*one))
    };
    // All at once first: they need the same things, and nearly never anything temporary.
    if leads_to_temporary(&objects) && objects.iter().any(is_refused) {
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot replicate an object that needs a temporary one",
            "Something that it names needs a temporary object, and is on one node only.",
            "",
        );
    }
}

/// Whether it is, or belongs to, something of a session's own schema.
pub(super) fn is_in_temporary_schema(object: Object) -> bool {
    // SAFETY: an ERROR where users have nested things deeper than the stack is.
    unsafe { pg_sys::check_stack_depth() };
    let (mut found, mut wholes) = (false, Vec::new());
    scan(Rows::Of(object), |row| {
        // SAFETY: reads the name of a schema.
        found |= row.needs.0 == pg_sys::NamespaceRelationId
            && unsafe { pg_sys::isAnyTempNamespace(row.needs.1) };
        if row.belongs && row.needs != object {
            wholes.push(row.needs);
        }
    });
    found || wholes.into_iter().any(is_in_temporary_schema)
}

/// Whether something that this (sub)transaction has made so far needs something temporary.
pub(super) fn has_made_temporary() -> bool {
    // SAFETY: reads the state of this process' transaction.
    let current = unsafe { pg_sys::GetCurrentTransactionIdIfAny() };
    let mut found = Vec::new();
    scan(Rows::All, |row| {
        let is_new = row.writer == current && row.needs.1.to_u32() >= pg_sys::FirstNormalObjectId;
        if is_new && !found.contains(&row.needs) {
            found.push(row.needs);
        }
    });
    found.into_iter().any(|(class, object)| is_temporary(class, object))
}

/// What this (sub)transaction has defined anew, of the objects that were there when `next` was the next OID.
pub(super) fn replaced(next: pg_sys::Oid) -> Vec<Object> {
    // SAFETY: reads the state of this process' transaction, and takes an OID.
    let (current, last) =
        unsafe { (pg_sys::GetCurrentTransactionIdIfAny(), pg_sys::GetNewObjectId()) };
    let since = |object: pg_sys::Oid| object.to_u32().wrapping_sub(next.to_u32());
    let mut found = Vec::new();
    scan(Rows::All, |row| {
        if row.writer == current
            && since(row.object.1) > since(last)
            && !found.contains(&row.object)
        {
            found.push(row.object);
        }
    });
    found
}

/// What this object and its columns need by themselves.
pub(super) fn needed(class: pg_sys::Oid, object: pg_sys::Oid) -> Vec<catalog::Object> {
    let mut found = Vec::new();
    scan(Rows::Of((class, object)), |row| {
        let (class, oid) = row.needs;
        found.push(catalog::Object { class, oid, column: row.column.cast_signed() });
    });
    found
}

/// What it has come to need in this transaction.
pub(super) fn newly_needed(object: Object) -> Vec<Object> {
    let mut found = Vec::new();
    scan(Rows::Of(object), |row| {
        // SAFETY: reads the state of this process' transaction.
        if unsafe { pg_sys::TransactionIdIsCurrentTransactionId(row.writer) } {
            found.push(row.needs);
        }
    });
    found
}

/// What goes with this object, and the members of an extension.
pub(super) fn parts(object: Object) -> Vec<Object> {
    let mut found = Vec::new();
    scan(Rows::Needing(object), |row| {
        found.extend((row.belongs || row.is_member).then_some(row.object))
    });
    found
}

/// What these, and their parts, have come to need of other objects in this transaction.
pub(super) fn newly_needed_by_parts(object: Object) -> Vec<Object> {
    let (mut inside, mut open, mut found) = (HashSet::new(), vec![object], Vec::new());
    while let Some(one) = open.pop() {
        // What a script leaves in its temporary schema is gone on the peers.
        if inside.insert(one) && !is_temporary(one.0, one.1) {
            open.extend(parts(one));
            found.extend(newly_needed(one));
        }
    }
    found.retain(|one| inside.insert(*one));
    found
}

/// What needs this object by itself, and whether for one of its columns.
pub(super) fn needing(object: Object) -> Vec<(Object, bool)> {
    let mut found = Vec::new();
    scan(Rows::Needing(object), |row| found.push((row.object, row.by_column)));
    found
}

/// Whether an object goes with another one, as an index does with its table.
pub(super) fn belongs(object: Object, to: Object) -> bool {
    let mut found = false;
    scan(Rows::Of(object), |row| found |= row.needs == to && row.belongs);
    found
}

fn scan(rows: Rows, each: impl FnMut(&Dependency)) {
    // The self snapshot sees what this command wrote.
    scan_as_of(&raw mut pg_sys::SnapshotSelfData, rows, each);
}

fn scan_as_of(snapshot: pg_sys::Snapshot, rows: Rows, mut each: impl FnMut(&Dependency)) {
    let catalog = DEPENDENCIES.into();
    // SAFETY: pg_depend may be read in any transaction. A row of it begins with these numbers: class, OID and
    // column of what depends, the same of what it needs, and a letter.
    let look = |row: pg_sys::HeapTuple| unsafe {
        let data = pg_sys::GETSTRUCT(row).cast::<u32>();
        let [class, object, part, needed_class, needed, column] = *data.cast::<[u32; 6]>();
        let kind = *data.add(6).cast::<u8>();
        each(&Dependency {
            writer: catalog::writer(row),
            object: (class.into(), object.into()),
            by_column: part != 0,
            needs: (needed_class.into(), needed.into()),
            column,
            internal: kind == b'i',
            belongs: matches!(kind, b'a' | b'i'),
            is_member: kind == b'e',
        });
        false
    };
    // SAFETY: as above.
    unsafe {
        match rows {
            Rows::All => catalog::scan(catalog, None, [], snapshot, look),
            Rows::Of((class, object)) => {
                let keys = [(1, class), (2, object)];
                catalog::scan(catalog, Some(BY_DEPENDENT.into()), keys, snapshot, look)
            }
            Rows::Needing((class, object)) => {
                let keys = [(4, class), (5, object)];
                catalog::scan(catalog, Some(BY_NEEDED.into()), keys, snapshot, look)
            }
        }
    };
}

/// The object that a statement names, as far as it can depend on something and is no relation.
///
/// # Safety
/// `object` is what the parser makes for this kind.
pub(super) unsafe fn named(
    kind: ObjectType::Type,
    object: *mut pg_sys::Node,
) -> Option<ObjectAddress> {
    let knows = matches!(
        kind,
        ObjectType::OBJECT_AGGREGATE
            | ObjectType::OBJECT_CAST
            | ObjectType::OBJECT_COLLATION
            | ObjectType::OBJECT_CONVERSION
            | ObjectType::OBJECT_DOMAIN
            | ObjectType::OBJECT_DOMCONSTRAINT
            | ObjectType::OBJECT_FUNCTION
            | ObjectType::OBJECT_OPCLASS
            | ObjectType::OBJECT_OPERATOR
            | ObjectType::OBJECT_OPFAMILY
            | ObjectType::OBJECT_POLICY
            | ObjectType::OBJECT_PROCEDURE
            | ObjectType::OBJECT_ROUTINE
            | ObjectType::OBJECT_RULE
            | ObjectType::OBJECT_STATISTIC_EXT
            | ObjectType::OBJECT_TRANSFORM
            | ObjectType::OBJECT_TRIGGER
            | ObjectType::OBJECT_TSCONFIGURATION
            | ObjectType::OBJECT_TSDICTIONARY
            | ObjectType::OBJECT_TSPARSER
            | ObjectType::OBJECT_TSTEMPLATE
            | ObjectType::OBJECT_TYPE
    );
    if !knows {
        return None;
    }
    // SAFETY: the caller's promise.
    unsafe { found(kind, object) }
}

/// The object that a statement names, of any kind.
///
/// # Safety
/// As [`named`].
pub(super) unsafe fn found(
    kind: ObjectType::Type,
    object: *mut pg_sys::Node,
) -> Option<ObjectAddress> {
    if object.is_null() {
        return None;
    }
    let lock = pg_sys::AccessShareLock as i32;
    let mut relation = core::ptr::null_mut();
    // SAFETY: the caller's promise. The lock is taken and given back at once: the statement itself
    // takes a stronger one, and two sessions must not wait for each other's weak ones.
    unsafe {
        let is_type = matches!(kind, ObjectType::OBJECT_TYPE | ObjectType::OBJECT_DOMAIN);
        // GRANT and ALTER name types without the node that others have.
        let object = match tag(object) {
            NodeTag::T_List if is_type => pg_sys::makeTypeNameFromNameList(object.cast()).cast(),
            _ => object,
        };
        let address = pg_sys::get_object_address(kind, object, &raw mut relation, lock, true);
        if !relation.is_null() {
            pg_sys::relation_close(relation, lock);
        }
        let exists = address.objectId != pg_sys::InvalidOid;
        // A relation was let go of above.
        if exists && address.classId != pg_sys::RelationRelationId {
            let unlock = match pg_sys::IsSharedRelation(address.classId) {
                true => pg_sys::UnlockSharedObject,
                false => pg_sys::UnlockDatabaseObject,
            };
            unlock(address.classId, address.objectId, 0, lock);
        }
        exists.then_some(address)
    }
}
