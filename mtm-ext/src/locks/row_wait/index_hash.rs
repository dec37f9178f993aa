//! What nodes call a value of a unique index.
//!
//! One of the table's key has the name of the row, as for an UPDATE; others are named after their index.

use super::{Hashed, add_value, hashed, key_index, name_of};
use crate::pg::parse::elements;
use pgrx::pg_sys;

/// How the values of an index are hashed.
#[derive(Debug)]
pub(super) struct IndexHash {
    /// What tells its values from those of other indexes; 0 for the table's key.
    pub(super) name: u64,
    columns: Vec<Hashed>,
    equal_nulls: bool,
}

impl IndexHash {
    /// `None` if one of its columns cannot be hashed.
    ///
    /// # Safety
    /// The index is open, and one of this open table.
    pub(super) unsafe fn new(
        relation: pg_sys::Relation,
        index: pg_sys::Relation,
        about: &pg_sys::IndexInfo,
    ) -> Option<Self> {
        // SAFETY: the caller's promise: there is an expression for each 0, and a collation for each column.
        unsafe {
            let mut expressions = elements::<pg_sys::Node>(about.ii_Expressions).into_iter();
            let numbers = &about.ii_IndexAttrNumbers[..about.ii_NumIndexKeyAttrs as usize];
            let column = |(at, number): (usize, &i16)| {
                let of = match number {
                    0 => pg_sys::exprType(expressions.next()?),
                    _ => pg_sys::get_atttype((*relation).rd_id, *number),
                };
                hashed(of, *(*index).rd_indcollation.add(at))
            };
            Some(Self {
                name: if (*index).rd_id == key_index(relation) { 0 } else { name_of(index) },
                columns: numbers.iter().enumerate().map(column).collect::<Option<_>>()?,
                equal_nulls: about.ii_NullsNotDistinct,
            })
        }
    }

    /// `None` if these values meet no others.
    ///
    /// # Safety
    /// They are those of an entry of the index.
    pub(super) unsafe fn of(&self, values: &[pg_sys::Datum], nulls: &[bool]) -> Option<u64> {
        let mut key = self.name;
        for ((column, value), null) in self.columns.iter().zip(values).zip(nulls) {
            if *null && !self.equal_nulls {
                return None;
            }
            // SAFETY: the caller's promise.
            key = unsafe { add_value(key, *column, (!null).then_some(*value)) };
        }
        Some(key)
    }
}
