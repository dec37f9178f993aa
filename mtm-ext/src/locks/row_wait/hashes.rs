//! The hashes by which nodes know tables, rows and values of unique indexes.
//!
//! A value of a table's key has the name of the row, as for an UPDATE; others are named after their index's columns. Of an exclusion
//! constraint the columns that must be equal are hashed, and one that must not overlap gives the [`super::spans`].

use super::spans::Ranges;
use super::value_hashes::{Hashed, add_value};
use crate::pg::catalog::{key_index, key_numbers};
use crate::pg::parse::elements;
use crate::pg::{compat, shmem};
use core::cell::RefCell;
use core::ffi::{CStr, c_int};
use core::sync::atomic::Ordering;
use mtm_node::lock_manager::{Row, Span};
use pgrx::IntoDatum;
use pgrx::pg_sys;
use std::collections::BTreeMap;

/// The names of an entry of an index. Only a multirange has several.
pub(super) type Names = smallvec::SmallVec<Row, 1>;

const EQUALITY: c_int = pg_sys::TYPECACHE_EQ_OPR as c_int;
/// Of so many names a session remembers the hash.
const MOST_HASHES: usize = 1024;

thread_local! {
    /// To compute one is a large part of a small statement.
    static HASHES: RefCell<BTreeMap<Vec<u8>, u64>> = const { RefCell::new(BTreeMap::new()) };
}

/// The name of a table or an index, by a hash that is the same on all nodes.
///
/// # Safety
/// It is open.
pub(super) unsafe fn name_of(relation: pg_sys::Relation) -> u64 {
    // SAFETY: the caller's promise.
    unsafe {
        let name = CStr::from_ptr((*(*relation).rd_rel).relname.data.as_ptr());
        let schema = crate::rows::schema_name((*(*relation).rd_rel).relnamespace);
        hash_name(&schema, name.to_bytes())
    }
}

/// What nodes call a table when they ask each other for its rows. Users choose the names of their tables, and who
/// found one with the hash of another table's would lock that one's rows. So it is a hash for which that cannot be
/// computed: nodes share no secret that a simpler one could begin with.
pub fn hash_name(schema: &[u8], name: &[u8]) -> u64 {
    let cluster = shmem::header().cluster_id.load(Ordering::Relaxed).to_be_bytes();
    let text = [&cluster[..], schema, b"\0", name].concat();
    if let Some(hash) = HASHES.with_borrow(|known| known.get(&text).copied()) {
        return hash;
    }
    // SAFETY: the server's function with its one argument, a `bytea`, as its result is.
    let hash: Option<Vec<u8>> =
        unsafe { pgrx::direct_function_call(pg_sys::sha256_bytea, &[text[..].into_datum()]) };
    let hash = hash.expect("every text has a hash");
    let hash = u64::from_be_bytes(*hash.first_chunk().expect("a hash of 32 bytes"));
    HASHES.with_borrow_mut(|known| {
        if known.len() >= MOST_HASHES {
            known.clear();
        }
        known.insert(text, hash);
    });
    hash
}

/// What tells the values of an index from those of a table's others. That is its columns where these say all, so that
/// locks stay what they are when it is renamed or replaced.
///
/// # Safety
/// Both are open, and the index is one of the table's.
pub(super) unsafe fn name_of_index(table: pg_sys::Relation, index: pg_sys::Relation) -> u64 {
    // SAFETY: the caller's promise: each column has a type and a collation, and a number that is 0 or one of the table's.
    unsafe {
        let (row, condition) = ((*index).rd_indextuple, pg_sys::Anum_pg_index_indpred as c_int);
        let is_plain = !(*(*index).rd_index).indisexclusion
            && pg_sys::heap_attisnull(row, condition, core::ptr::null_mut());
        let columns = compat::attributes((*table).rd_att);
        let describe = |mut all: Vec<u8>, (at, number): (usize, &i16)| {
            let column = &columns[usize::try_from(number - 1).ok()?];
            // Of other types only this node has the number.
            let taken_for =
                (*(*index).rd_opcintype.add(at)).to_u32().min(pg_sys::FirstGenbkiObjectId);
            all.extend(CStr::from_ptr(column.attname.data.as_ptr()).to_bytes_with_nul());
            all.extend(taken_for.to_be_bytes());
            (is_plain && *(*index).rd_indcollation.add(at) == column.attcollation).then_some(all)
        };
        match key_numbers((*index).rd_index).iter().enumerate().try_fold(Vec::new(), describe) {
            // No schema has that name.
            Some(columns) => hash_name(b"", &columns),
            None => name_of(index),
        }
    }
}

/// What a column of an index adds to the names of its entries.
#[derive(Clone, Copy, Debug)]
enum Column {
    Equal(Hashed),
    Overlaps(Ranges),
}

/// How the values of an index are hashed.
#[derive(Debug)]
pub(super) struct IndexHash {
    /// What tells its values from those of other indexes; 0 for the table's key.
    pub(super) name: u64,
    table: u64,
    columns: Vec<Column>,
    equal_nulls: bool,
}

impl IndexHash {
    /// `None` if names cannot tell which of its entries meet: nobody is to wait for one that is not in his way.
    ///
    /// # Safety
    /// The index is open, and one of this open table.
    pub(super) unsafe fn new(
        relation: pg_sys::Relation,
        index: pg_sys::Relation,
        about: &pg_sys::IndexInfo,
    ) -> Option<Self> {
        let excludes = !about.ii_ExclusionOps.is_null();
        // SAFETY: the caller's promise: there is an expression for each 0. An exclusion
        // constraint has an operator for each, with its function.
        unsafe {
            let mut expressions = elements::<pg_sys::Node>(about.ii_Expressions).into_iter();
            let numbers = &about.ii_IndexAttrNumbers[..about.ii_NumIndexKeyAttrs as usize];
            let column = |(at, number): (usize, &i16)| {
                let of = match number {
                    0 => pg_sys::exprType(expressions.next()?),
                    _ => pg_sys::get_atttype((*relation).rd_id, *number),
                };
                let equals = || (*pg_sys::lookup_type_cache(of, EQUALITY)).eq_opr;
                match excludes && *about.ii_ExclusionOps.add(at) != equals() {
                    true => Ranges::new(of, *about.ii_ExclusionProcs.add(at)).map(Column::Overlaps),
                    false => Some(Column::Equal(Hashed::in_index(index, at, of))),
                }
            };
            let columns: Vec<_> = numbers.iter().enumerate().map(column).collect::<Option<_>>()?;
            let ranges = columns.iter().filter(|one| matches!(one, Column::Overlaps(_))).count();
            let is_key = !excludes && (*index).rd_id == key_index(relation);
            (ranges <= 1).then(|| Self {
                name: if is_key { 0 } else { name_of_index(relation, index) },
                table: name_of(relation),
                columns,
                equal_nulls: about.ii_NullsNotDistinct,
            })
        }
    }

    /// The names of these values; none if they meet no others.
    ///
    /// # Safety
    /// They are those of an entry of the index.
    pub(super) unsafe fn of(&self, values: &[pg_sys::Datum], nulls: &[bool]) -> Names {
        let (mut key, mut spans) = (self.name, None);
        for ((column, value), null) in self.columns.iter().zip(values).zip(nulls) {
            // SAFETY: the caller's promise.
            unsafe {
                match (*column, (!null).then_some(*value)) {
                    (Column::Equal(how), value) if !null || self.equal_nulls => {
                        key = add_value(key, how, value);
                    }
                    (Column::Overlaps(ranges), Some(value)) => spans = Some(ranges.spans(value)),
                    _ => return Names::new(),
                }
            }
        }
        let spans = spans.as_deref().unwrap_or(&[Span::ALL]);
        spans.iter().map(|span| Row { table: self.table, key, span: *span }).collect()
    }
}
