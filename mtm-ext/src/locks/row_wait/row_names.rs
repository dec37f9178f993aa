//! The names that rows have on all nodes.

use super::hashes::{name_of, name_of_index};
use super::value_hashes::{Hashed, add_value};
use crate::pg::catalog::{key_index, key_numbers};
use crate::pg::compat;
use crate::pg::parse::oids;
use core::ffi::c_int;
use mtm_node::lock_manager::Row;
use pgrx::pg_sys::{self, Oid};

/// How rows of a table are known.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) relid: Oid,
    pub(super) name: u64,
    /// Columns of its key, or [all](all_of) if it has none. Empty if its rows have no names.
    key: Vec<(i16, Hashed)>,
    /// Whether it has none: then each change gives a row another name.
    pub(super) is_keyless: bool,
    /// A unique index of such a table, with its name. A row that has no null there is known by that alone.
    unique: Option<(u64, Vec<(i16, Hashed)>)>,
}

impl Table {
    /// # Safety
    /// The table is open.
    pub(super) unsafe fn describe(relation: pg_sys::Relation) -> Self {
        // SAFETY: the caller's promise.
        unsafe {
            let (relid, name) = ((*relation).rd_id, name_of(relation));
            let index = key_index(relation);
            let is_keyless = index == pg_sys::InvalidOid;
            let (key, unique) = match is_keyless {
                true => (all_of(relation), unique_of(relation)),
                false => (columns_of(relation, index), None),
            };
            Self { relid, name, key, is_keyless, unique }
        }
    }

    /// `None` if its rows have no names.
    ///
    /// # Safety
    /// The slot has one of its rows.
    pub(super) unsafe fn name(&self, slot: *mut pg_sys::TupleTableSlot) -> Option<Row> {
        if self.key.is_empty() {
            return None;
        }
        // SAFETY: the caller's promise; a key's columns are among the row's.
        unsafe {
            pg_sys::slot_getallattrs(slot);
            let is_whole = |columns: &[(i16, Hashed)]| {
                columns.iter().all(|(number, _)| hidden(slot, i32::from(*number)).is_some())
            };
            let (mut key, columns) = match &self.unique {
                Some((name, columns)) if is_whole(columns) => (*name, columns),
                _ => (0, &self.key),
            };
            for (number, column) in columns {
                key = add_value(key, *column, hidden(slot, i32::from(*number)));
            }
            Some(Row::new(self.name, key))
        }
    }
}

/// The value of a column, `None` if it is null. The plan hands over some beside those of the row.
///
/// # Safety
/// All attributes of the slot are there.
pub(super) unsafe fn hidden(
    slot: *mut pg_sys::TupleTableSlot,
    number: i32,
) -> Option<pg_sys::Datum> {
    let at = usize::try_from(number).ok()?.checked_sub(1)?;
    // SAFETY: the caller's promise; numbers of the plan are within the slot.
    unsafe { (!*(*slot).tts_isnull.add(at)).then(|| *(*slot).tts_values.add(at)) }
}

/// The columns of a table whose hashes are the same on all nodes for certain, or all if there is none.
///
/// # Safety
/// The table is open.
unsafe fn all_of(relation: pg_sys::Relation) -> Vec<(i16, Hashed)> {
    // SAFETY: the caller's promise; the types of its columns exist.
    unsafe {
        let columns = compat::columns(relation).into_iter().filter(|column| !column.attisdropped);
        let (mut certain, mut others) = (Vec::new(), Vec::new());
        for column in columns {
            let how = Hashed::new(column.atttypid, column.attcollation);
            let kind = if how.is_certain(column.atttypid) { &mut certain } else { &mut others };
            kind.push((column.attnum, how));
        }
        if certain.is_empty() { others } else { certain }
    }
}

/// One of the indexes to which foreign keys can refer, with its name: the same one on all nodes.
///
/// # Safety
/// The table is open.
unsafe fn unique_of(relation: pg_sys::Relation) -> Option<(u64, Vec<(i16, Hashed)>)> {
    let lock = pg_sys::AccessShareLock as c_int;
    // SAFETY: the caller's promise; each index is closed again.
    unsafe {
        let named = |relid: Oid| {
            let index = pg_sys::index_open(relid, lock);
            let form = &*(*index).rd_index;
            let is_plain = form.indisunique
                && form.indisvalid
                && form.indimmediate
                && !form.indisexclusion
                && pg_sys::RelationGetIndexExpressions(index).is_null()
                && pg_sys::RelationGetIndexPredicate(index).is_null();
            let name = is_plain.then(|| name_of_index(relation, index));
            pg_sys::index_close(index, lock);
            Some((name?, columns_of(relation, relid)))
        };
        let all = oids(pg_sys::RelationGetIndexList(relation)).into_iter();
        all.filter_map(named).min_by_key(|(name, _)| *name)
    }
}

/// The columns of an index.
///
/// # Safety
/// The table is open, and has this index, which has no expressions.
unsafe fn columns_of(relation: pg_sys::Relation, index: Oid) -> Vec<(i16, Hashed)> {
    let lock = pg_sys::AccessShareLock as c_int;
    // SAFETY: the caller's promise; an index has a number for each column.
    unsafe {
        let index = pg_sys::index_open(index, lock);
        let columns = key_numbers((*index).rd_index);
        let column = |(at, number): (usize, &i16)| {
            (*number, Hashed::in_index(index, at, pg_sys::get_atttype((*relation).rd_id, *number)))
        };
        let key = columns.iter().enumerate().map(column).collect();
        pg_sys::index_close(index, lock);
        key
    }
}
