//! Objects that a name without a schema may find in the place of somebody else's.
//!
//! The server tells nobody which types, views or operators a function finds. But it has found something of each name on the
//! origin of a row, so only what has a namesake can be something else here.

use crate::pg::catalog;
use crate::pg::parse::bytes;
use pgrx::pg_sys::{self, Oid};
use std::collections::HashMap;

/// Of types, which relations have too, functions, operators, collations, and configurations and dictionaries of text search.
const CATALOGS: [u32; 6] = [1247, 1255, 2617, 3456, 3602, 3600];

/// The first columns of these.
#[repr(C)]
pub(super) struct Columns {
    oid: Oid,
    name: pg_sys::NameData,
    pub(super) schema: Oid,
    pub(super) owner: Oid,
}

/// Such an object.
#[derive(Clone, Copy)]
pub(super) struct Namesake {
    pub(super) class: Oid,
    pub(super) oid: Oid,
    pub(super) owner: Oid,
}

impl Namesake {
    /// A cast can be written as a call, but to no row type.
    fn may_stand_for(self, class: Oid) -> bool {
        // SAFETY: a cache look-up; 0 for other types.
        let is_cast = |of: Oid| unsafe { pg_sys::get_typ_typrelid(of) } == pg_sys::InvalidOid;
        self.class == class
            || (self.class, class) == (pg_sys::TypeRelationId, pg_sys::ProcedureRelationId)
                && is_cast(self.oid)
    }
}

/// Those that these roles have in these schemas. Inside a transaction.
pub(super) fn find(schemas: &[Oid], roles: &[Oid]) -> Vec<Namesake> {
    let mut theirs: HashMap<Vec<u8>, Vec<Namesake>> = HashMap::new();
    each(|class, one| {
        if schemas.contains(&one.schema) && roles.contains(&one.owner) {
            theirs.entry(name(one)).or_default().push(Namesake {
                class,
                oid: one.oid,
                owner: one.owner,
            });
        }
    });
    let mut found = Vec::new();
    if !theirs.is_empty() {
        each(|class, other| {
            // SAFETY: reads the name of a schema.
            let is_common = || unsafe { !pg_sys::isAnyTempNamespace(other.schema) };
            let named = theirs.get(&name(other)).into_iter().flatten();
            found.extend(
                named.filter(|one| {
                    one.owner != other.owner && one.may_stand_for(class) && is_common()
                }),
            );
        });
    }
    found
}

fn name(object: &Columns) -> Vec<u8> {
    // SAFETY: a name ends with a zero.
    unsafe { bytes(object.name.data.as_ptr()) }
}

fn each(mut look: impl FnMut(Oid, &Columns)) {
    for class in CATALOGS.map(Oid::from) {
        // SAFETY: inside a transaction; rows of these catalogs begin so.
        unsafe {
            catalog::scan(class, None, [], core::ptr::null_mut(), |row| {
                look(class, &*pg_sys::GETSTRUCT(row).cast());
                false
            });
        }
    }
}
