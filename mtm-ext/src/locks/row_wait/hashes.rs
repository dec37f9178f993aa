//! The hashes by which nodes know tables, rows and values of unique indexes.
//!
//! A value of a table's key has the name of the row, as for an UPDATE; others are named after their index. Of an exclusion
//! constraint the columns that must be equal are hashed, and one that must not overlap gives the [`super::spans`].

use super::spans::Ranges;
use crate::pg::catalog::key_index;
use crate::pg::parse::elements;
use crate::pg::shmem;
use core::cell::RefCell;
use core::ffi::{CStr, c_int};
use core::sync::atomic::Ordering;
use mtm_node::lock_manager::{Row, Span};
use pgrx::datum::numeric::Sign;
use pgrx::pg_sys::{self, Oid};
use pgrx::{AnyNumeric, FromDatum, IntoDatum};
use std::collections::BTreeMap;

/// How a column's values are hashed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Hashed {
    /// By this function, under this collation.
    Function(*mut pg_sys::FmgrInfo, Oid, Lost),
    /// By their bytes, since their type has no function. Equal values with other bytes meet at the votes.
    Bytes { length: i16, by_value: bool },
}

/// What the server's hash function does not tell apart, and gets as its seed. Otherwise keys such as
/// `tenant << 32 | number` would wait for each other.
#[derive(Clone, Copy, Debug)]
pub(super) enum Lost {
    Nothing,
    /// 64 bits are folded into 32.
    UpperHalf,
    Sign,
}

/// The names of an entry of an index. Only a multirange has several.
pub(super) type Names = smallvec::SmallVec<[Row; 1]>;

/// Bytes that are all zero must not give the name that stands for a whole table.
const SEED: u64 = 0xA076_1D64_78BD_642F;
const EQUALITY: c_int = pg_sys::TYPECACHE_EQ_OPR as c_int;
/// Of so many names a session remembers the hash.
const MOST_HASHES: usize = 1024;

thread_local! {
    /// To compute one is a large part of a small statement.
    static HASHES: RefCell<BTreeMap<Vec<u8>, u64>> = const { RefCell::new(BTreeMap::new()) };
}

/// Adds a value to the hash of those before it; `None` is null.
///
/// # Safety
/// The value is one of this column.
pub(super) unsafe fn add_value(before: u64, how: Hashed, value: Option<pg_sys::Datum>) -> u64 {
    // SAFETY: the caller's promise; the function is that of an entry of the type cache.
    let hash = value.map_or(0, |value| unsafe {
        match how {
            Hashed::Function(function, collation, lost) => {
                let seed = match lost {
                    Lost::Nothing => 0,
                    Lost::UpperHalf => value.value() as u64 >> 32,
                    Lost::Sign => AnyNumeric::from_datum(value, false)
                        .is_some_and(|number| matches!(number.sign(), Sign::Negative))
                        .into(),
                };
                pg_sys::FunctionCall2Coll(function, collation, value, seed.into()).value() as u64
            }
            // What lies beyond its length is not a part of it.
            Hashed::Bytes { length, by_value: true } => {
                SEED ^ (value.value() as u64 & u64::MAX >> (64 - 8 * length))
            }
            Hashed::Bytes { length: -1, .. } => {
                let hash = pg_sys::hashvarlenaextended;
                let hash = pgrx::direct_function_call(hash, &[Some(value), 0i64.into_datum()]);
                hash.map_or(0, i64::cast_unsigned)
            }
            Hashed::Bytes { length, .. } => {
                let bytes =
                    core::slice::from_raw_parts(value.cast_mut_ptr::<u8>(), length as usize);
                bytes.iter().fold(SEED, |hash, byte| mix(hash, (*byte).into()))
            }
        }
    });
    mix(before, hash)
}

const fn mix(before: u64, hash: u64) -> u64 {
    (before.rotate_left(5) ^ hash).wrapping_mul(0x9E37_79B9_7F4A_7C15)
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

/// How values of this type are hashed; `None` if they cannot be.
///
/// # Safety
/// The type exists.
pub(super) unsafe fn hashed(of: Oid, collation: Oid) -> Option<Hashed> {
    let flags =
        (pg_sys::TYPECACHE_HASH_EXTENDED_PROC_FINFO | pg_sys::TYPECACHE_DOMAIN_BASE_INFO) as c_int;
    // SAFETY: the caller's promise. Entries of the type cache live as long as the process.
    unsafe {
        let known = pg_sys::lookup_type_cache(of, flags).as_mut()?;
        let function = &raw mut known.hash_extended_proc_finfo;
        let base =
            if known.domainBaseType == pg_sys::InvalidOid { of } else { known.domainBaseType };
        // An enum's hash is that of its values' OIDs, which are the same on all nodes (specs/adr/0301).
        if (*function).fn_oid != pg_sys::InvalidOid {
            let lost = match base {
                pg_sys::INT8OID
                | pg_sys::TIMEOID
                | pg_sys::TIMESTAMPOID
                | pg_sys::TIMESTAMPTZOID => Lost::UpperHalf,
                pg_sys::NUMERICOID => Lost::Sign,
                _ => Lost::Nothing,
            };
            return Some(Hashed::Function(function, collation, lost));
        }
        // Arrays, rows and ranges have the numbers of types in them, which differ between nodes.
        let is_plain = pg_sys::get_typtype(base) as u8 == pg_sys::TYPTYPE_BASE
            && pg_sys::get_element_type(base) == pg_sys::InvalidOid;
        is_plain.then_some(Hashed::Bytes { length: known.typlen, by_value: known.typbyval })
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
        // SAFETY: the caller's promise: there is an expression for each 0, and a collation for each column. An exclusion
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
                    false => hashed(of, *(*index).rd_indcollation.add(at)).map(Column::Equal),
                }
            };
            let columns: Vec<_> = numbers.iter().enumerate().map(column).collect::<Option<_>>()?;
            let ranges = columns.iter().filter(|one| matches!(one, Column::Overlaps(_))).count();
            let is_key = !excludes && (*index).rd_id == key_index(relation);
            (ranges <= 1).then(|| Self {
                name: if is_key { 0 } else { name_of(index) },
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
