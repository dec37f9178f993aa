//! What a locker has its proxies lock: tables, and the other objects that its statement locks against everybody. The server
//! locks what a new object needs, so it is the server that lets the two wait for each other.

use super::dependents::{Object, relation};
use super::object_names::Name;
use super::orders::Kind;
use super::table_names::Place;
use super::tables::{Table, Tables, is_known_elsewhere};
use crate::ddl::{describe, temporary_dependencies as dependencies};
use crate::locks::row_wait::hash_name;
use crate::pg::{catalog, compat};
use pgrx::pg_sys::{self, Oid};
use std::collections::{HashSet, VecDeque};

/// So many objects that go with others are locked at most: each costs a round trip.
const MOST_DEPENDENTS: usize = 256;

/// pg_publication_rel and pg_publication_namespace.
const MEMBERSHIPS: [u32; 2] = [6106, 6237];

/// Something to be locked on other nodes.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) object: Object,
    pub(super) place: Place,
    pub(super) kind: Kind,
    /// The name of the row by which lockers of different nodes exclude each other, if it needs one.
    pub(super) line: Option<u64>,
}

impl Target {
    /// The tables of a statement, and then what goes or changes with what it names.
    pub(super) fn all(tables: Tables) -> Vec<Self> {
        let mut all: Vec<Self> = tables.all.into_iter().map(Self::table).collect();
        let is_common = |one: &Object| *one != relation(one.1) || is_known_elsewhere(one.1);
        let wholes = tables.wholes.into_iter().filter(is_common).collect();
        let dependents = dependents(wholes, tables.drops).filter_map(Self::dependent);
        all.extend(dependents.take(MOST_DEPENDENTS));
        all
    }

    fn table(Table { oid, mode, may_lock }: Table) -> Self {
        let place = place(oid, mode);
        let kind = if may_lock { Kind::Table } else { Kind::Users };
        Self { object: relation(oid), kind, line: may_lock.then(|| line_of(&place)), place }
    }

    /// An object that is no relation, if other nodes know it. Who may not change it must not keep others waiting.
    pub(super) fn object(object @ (class, oid): Object) -> Option<Self> {
        if object == relation(oid) || !describe::is_comparable(class) {
            return None;
        }
        let Name { word, schema, owner, key } =
            catalog::as_committed(|then| Name::of(object, then))?;
        // SAFETY: look-ups inside a transaction.
        let may_lock = unsafe {
            match class {
                pg_sys::AuthIdRelationId => compat::may_rename_role(oid, pg_sys::GetUserId()),
                _ => pg_sys::has_privs_of_role(pg_sys::GetUserId(), owner),
            }
        };
        let place = Place { schema, name: word, mode: pg_sys::AccessExclusiveLock as u8 };
        may_lock.then_some(Self {
            object,
            place,
            kind: Kind::Object(class.to_u32(), key),
            line: Some(key),
        })
    }

    /// For the type of a row or an array it is enough to stand in line for its relation or its element.
    fn dependent(object @ (class, oid): Object) -> Option<Self> {
        if MEMBERSHIPS.contains(&class.to_u32()) {
            return Self::membership(object);
        }
        // SAFETY: cache look-ups, which give 0 for other types.
        let is_part = class == pg_sys::TypeRelationId
            && unsafe { [pg_sys::get_typ_typrelid(oid), pg_sys::get_element_type(oid)] }
                != [pg_sys::InvalidOid; 2];
        Self::object(object).map(|one| Self { line: one.line.filter(|_| !is_part), ..one })
    }

    /// That a table or a schema is in a publication goes with either, whoever owns the other. It has no name by which a
    /// proxy would find it, but only lockers want it: their row is enough.
    fn membership(object @ (class, oid): Object) -> Option<Self> {
        let needed = dependencies::needed(class, oid);
        let end = |classes: &[Oid]| {
            let end = needed.iter().find(|one| classes.contains(&one.class))?;
            catalog::as_committed(|then| Name::of((end.class, end.oid), then))
        };
        let publication = end(&[pg_sys::PublicationRelationId])?;
        let member = end(&[pg_sys::RelationRelationId, pg_sys::NamespaceRelationId])?;
        // SAFETY: a look-up inside a transaction.
        let is_own =
            |end: &Name| unsafe { pg_sys::has_privs_of_role(pg_sys::GetUserId(), end.owner) };
        let key = hash_name(&publication.key.to_le_bytes(), &member.key.to_le_bytes());
        (is_own(&publication) || is_own(&member)).then_some(Self {
            object,
            place: Place {
                schema: member.schema,
                name: member.word,
                mode: pg_sys::AccessExclusiveLock as u8,
            },
            kind: Kind::Object(class.to_u32(), key),
            line: Some(key),
        })
    }

    pub(super) fn mode(&self) -> i32 {
        self.place.mode.into()
    }
}

/// These objects and their parts; if one `drops` them, all that needs them.
fn dependents(mut open: VecDeque<Object>, drops: bool) -> impl Iterator<Item = Object> {
    let mut seen = HashSet::new();
    open.retain(|one| seen.insert(*one));
    core::iter::from_fn(move || {
        let object = open.pop_front()?;
        let next = if drops {
            let all = dependencies::needing(object).into_iter();
            all.filter_map(|(one, by_column)| (!by_column).then_some(one)).collect()
        } else {
            dependencies::parts(object)
        };
        open.extend(next.into_iter().filter(|one| seen.insert(*one)));
        Some(object)
    })
}

/// A name that this transaction has given to it means nothing on other nodes yet, or somebody else's table.
pub(super) fn place(table: Oid, mode: i32) -> Place {
    let (schema, name) = catalog::names_elsewhere(table);
    Place { schema, name, mode: mode as u8 }
}

/// The [`Target::line`] of a table. No row has this name: those of rows are hashes of their keys in a table without it.
pub(super) fn line_of(table: &Place) -> u64 {
    hash_name(&[&table.schema[..], b"\0"].concat(), &table.name)
}
