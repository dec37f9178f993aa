//! The effects of one statement: what the server has reported of it, without the statements of its functions.
//!
//! What is done after a statement takes its objects from here. Their names may mean other objects by then, and other
//! people's: the statement's functions can change the path, and other sessions the schemas.

use pgrx::pg_sys::{self, ObjectAccessType, Oid};

/// Something that a statement has done to an object.
#[derive(Clone, Copy, Debug)]
pub(super) struct Effect {
    pub(super) access: ObjectAccessType::Type,
    pub(super) class: Oid,
    pub(super) object: Oid,
    /// Of a relation, or 0.
    pub(super) column: i32,
    /// The base type that an altered column had.
    pub(super) former_type: Option<Oid>,
}

/// All that a statement has done, in its order.
#[derive(Debug, Default)]
pub(super) struct Effects(pub(super) Vec<Effect>);

impl Effects {
    fn created(&self, class: Oid) -> impl Iterator<Item = &Effect> {
        let all = self.0.iter();
        all.filter(move |one| one.access == ObjectAccessType::OAT_POST_CREATE && one.class == class)
    }

    /// Whether this is the end of something that the statement has made, such as the copy of a table that it rewrites.
    pub(super) fn drops_its_own(&self, effect: Effect) -> bool {
        effect.access == ObjectAccessType::OAT_DROP
            && self.created(effect.class).any(|one| one.object == effect.object && one.column == 0)
    }

    /// Whether it has made this relation.
    pub(super) fn has_made(&self, relation: Oid) -> bool {
        self.created(pg_sys::RelationRelationId)
            .any(|one| one.object == relation && one.column == 0)
    }

    /// The table that a CREATE TABLE has made.
    pub(super) fn new_table(&self) -> Option<Oid> {
        self.new_of(&[pg_sys::RELKIND_RELATION, pg_sys::RELKIND_PARTITIONED_TABLE]).next()
    }

    /// The tables and materialized views that it has made.
    pub(super) fn new_relations(&self) -> impl Iterator<Item = Oid> {
        self.new_of(&[pg_sys::RELKIND_RELATION, pg_sys::RELKIND_MATVIEW])
    }

    /// The partitioned tables that it has made.
    pub(super) fn new_partitioned(&self) -> impl Iterator<Item = Oid> {
        self.new_of(&[pg_sys::RELKIND_PARTITIONED_TABLE])
    }

    /// The columns that it has added or altered.
    pub(super) fn written_columns(&self) -> impl Iterator<Item = (Oid, i16)> {
        let altered = self.0.iter().filter(|one| one.former_type.is_some());
        self.new_columns()
            .chain(altered.filter_map(|one| Some((one.object, i16::try_from(one.column).ok()?))))
    }

    fn new_of(&self, kinds: &'static [u8]) -> impl Iterator<Item = Oid> {
        let made = self.created(pg_sys::RelationRelationId).filter(|one| one.column == 0);
        // SAFETY: a cache look-up; 0 for what is gone.
        let is_wanted =
            move |one: &Oid| kinds.contains(&(unsafe { pg_sys::get_rel_relkind(*one) } as u8));
        made.map(|one| one.object).filter(is_wanted)
    }

    /// The extensions that it has made, also by CASCADE.
    pub(super) fn new_extensions(&self) -> impl Iterator<Item = Oid> {
        self.created(pg_sys::ExtensionRelationId).map(|one| one.object)
    }

    /// The enum type that a CREATE TYPE has made.
    pub(super) fn new_enum(&self) -> Option<Oid> {
        // SAFETY: a cache look-up; 0 for what is gone.
        let is_enum =
            |one: &Oid| unsafe { pg_sys::get_typtype(*one) } as u8 == pg_sys::TYPTYPE_ENUM;
        self.created(pg_sys::TypeRelationId).map(|one| one.object).find(is_enum)
    }

    /// The relation of each column that it has dropped, also by CASCADE.
    pub(super) fn with_dropped_columns(&self) -> impl Iterator<Item = Oid> {
        let dropped = self.0.iter().filter(|one| one.access == ObjectAccessType::OAT_DROP);
        dropped
            .filter(|one| one.class == pg_sys::RelationRelationId && one.column != 0)
            .map(|one| one.object)
    }

    /// The columns that it has added, also those of children.
    pub(super) fn new_columns(&self) -> impl Iterator<Item = (Oid, i16)> {
        let made = self.created(pg_sys::RelationRelationId).filter(|one| one.column > 0);
        made.filter_map(|one| Some((one.object, i16::try_from(one.column).ok()?)))
    }
}
