//! The hashes by which nodes know tables, rows and values of unique indexes.
//!
//! A value of a table's key has the name of the row, as for an UPDATE; others are named after their index.

use crate::pg::catalog::key_index;
use crate::pg::parse::elements;
use crate::pg::shmem;
use core::cell::RefCell;
use core::ffi::{CStr, c_int};
use core::sync::atomic::Ordering;
use pgrx::IntoDatum;
use pgrx::pg_sys::{self, Oid};
use std::collections::BTreeMap;

/// How a column's values are hashed: by which function, and under which collation.
pub(super) type Hashed = (*mut pg_sys::FmgrInfo, Oid);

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
pub(super) unsafe fn add_value(
    before: u64,
    (function, collation): Hashed,
    value: Option<pg_sys::Datum>,
) -> u64 {
    let hash = value.map_or(0, |value| {
        let seed = pg_sys::Datum::from(0u64);
        // SAFETY: the caller's promise; an entry of the type cache.
        unsafe { pg_sys::FunctionCall2Coll(function, collation, value, seed) }.value() as u64
    });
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
    let flags = pg_sys::TYPECACHE_HASH_EXTENDED_PROC_FINFO as c_int;
    // SAFETY: the caller's promise. Entries of the type cache live as long as the process.
    unsafe {
        let known = pg_sys::lookup_type_cache(of, flags).as_mut()?;
        let function = &raw mut known.hash_extended_proc_finfo;
        // An enum's hash is that of its values' OIDs, which are the same on all nodes (specs/adr/0301).
        ((*function).fn_oid != pg_sys::InvalidOid).then_some((function, collation))
    }
}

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
