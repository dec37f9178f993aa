//! Objects that a name without a schema may find in the place of somebody else's.
//!
//! The server tells nobody which types, views or operators a function finds. But it has found something of each name on the
//! origin of a row, so only what has a namesake can be something else here.

use crate::pg::parse::bytes;
use crate::pg::{catalog, rights};
use pgrx::pg_sys::{self, Oid};
use std::collections::HashMap;

/// Of types, which relations but sequences have too, functions, operators, collations, and configurations and dictionaries of text search.
const CATALOGS: [u32; 6] = [1247, 1255, 2617, 3456, 3602, 3600];

/// The first columns of these.
#[repr(C)]
struct Columns {
    oid: Oid,
    name: pg_sys::NameData,
    schema: Oid,
    owner: Oid,
}

/// Such an object.
#[derive(Clone, Copy)]
pub(super) struct Namesake {
    pub(super) class: Oid,
    pub(super) oid: Oid,
    pub(super) owner: Oid,
}

impl Namesake {
    const fn new(class: Oid, object: &Columns) -> Self {
        Self { class, oid: object.oid, owner: object.owner }
    }

    fn may_stand_for(self, other: Self) -> bool {
        self.owner != other.owner
            && (self.class == other.class
                || self.can_be_called() && other.can_be_called()
                || self.can_be_read() && other.can_be_read())
    }

    /// Whether it is a sequence, or the type of another relation.
    fn can_be_read(self) -> bool {
        self.class == pg_sys::RelationRelationId
            || self.class == pg_sys::TypeRelationId && !self.can_be_called()
    }

    /// A cast can be written as a call, but to no row type.
    fn can_be_called(self) -> bool {
        match self.class {
            // SAFETY: a cache look-up; 0 for other types.
            pg_sys::TypeRelationId => unsafe {
                pg_sys::get_typ_typrelid(self.oid) == pg_sys::InvalidOid
            },
            class => class == pg_sys::ProcedureRelationId,
        }
    }
}

/// Whether one of these roles has anything in a schema that a name can find. Inside a transaction.
pub(super) fn has_objects_of(schema: Oid, roles: &[Oid]) -> bool {
    any(|_, one| one.schema == schema && roles.contains(&one.owner))
}

/// Those that these roles have in these schemas, which may come `before_catalog` on the path. Inside a transaction.
pub(super) fn find(schemas: &[Oid], roles: &[Oid], before_catalog: bool) -> Vec<Namesake> {
    let mut theirs: HashMap<Vec<u8>, Vec<Namesake>> = HashMap::new();
    each(|class, one| {
        if schemas.contains(&one.schema) && roles.contains(&one.owner) {
            theirs.entry(name(one)).or_default().push(Namesake::new(class, one));
        }
    });
    let mut found = Vec::new();
    if theirs.is_empty() {
        return found;
    }
    each(|class, other| {
        for one in theirs.get(&name(other)).into_iter().flatten() {
            // The server's own types are found first, and those of its information schema not at all.
            let is_safe = [one.class, class] == [pg_sys::TypeRelationId; 2]
                && other.oid.to_u32() < pg_sys::FirstNormalObjectId
                && !before_catalog;
            // SAFETY: reads the name of a schema.
            let is_temporary = unsafe { pg_sys::isAnyTempNamespace(other.schema) };
            if !is_safe && !is_temporary && one.may_stand_for(Namesake::new(class, other)) {
                found.push(*one);
            }
        }
    });
    found
}

fn name(object: &Columns) -> Vec<u8> {
    // SAFETY: a name ends with a zero.
    unsafe { bytes(object.name.data.as_ptr()) }
}

fn each(mut look: impl FnMut(Oid, &Columns)) {
    any(|class, one| {
        look(class, one);
        false
    });
}

fn any(mut is_wanted: impl FnMut(Oid, &Columns) -> bool) -> bool {
    // SAFETY: inside a transaction; rows of these catalogs begin so.
    CATALOGS.map(Oid::from).into_iter().any(|class| unsafe {
        catalog::scan(class, None, [], core::ptr::null_mut(), |row| {
            let row = pg_sys::GETSTRUCT(row);
            let mut object = row.cast::<Columns>().read();
            if class == pg_sys::ProcedureRelationId {
                object.owner = maker(&*row.cast());
            }
            is_wanted(class, &object)
        })
    }) || any_sequence(is_wanted)
}

/// Who has chosen a function's name and types. The constructors of anybody's range belong to a superuser, and stay in their
/// schema when it moves.
fn maker(function: &pg_sys::FormData_pg_proc) -> Oid {
    const INTERNAL: Oid = Oid::from_u32(12);
    let made = function.prorettype;
    let constructs = function.prolang == INTERNAL
        && made.to_u32() >= pg_sys::FirstNormalObjectId
        // SAFETY: cache look-ups.
        && unsafe { pg_sys::type_is_range(made) || pg_sys::type_is_multirange(made) };
    constructs.then(|| rights::owner_of_type(made)).flatten().unwrap_or(function.proowner)
}

fn any_sequence(mut is_wanted: impl FnMut(Oid, &Columns) -> bool) -> bool {
    let class = pg_sys::RelationRelationId;
    // SAFETY: inside a transaction; rows of this catalog have this layout.
    unsafe {
        catalog::scan(class, None, [], core::ptr::null_mut(), |row| {
            let one = &*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_class>();
            let (oid, name, schema, owner) = (one.oid, one.relname, one.relnamespace, one.relowner);
            one.relkind as u8 == pg_sys::RELKIND_SEQUENCE
                && is_wanted(class, &Columns { oid, name, schema, owner })
        })
    }
}
