//! Hashes of values: equal on all nodes if the values are, and else as a rule different.
//!
//! The server's own are neither. They take objects by their OIDs, and leave out what it is cheap to compare afterwards;
//! here nobody compares, and two rows with one hash wait for each other.

use crate::pg::{catalog, containers, memory, ranges};
use crate::rows::{catalog_named_by, types_within};
use core::ffi::c_int;
use pgrx::datum::numeric::Sign;
use pgrx::pg_sys::{self, Datum, Oid};
use pgrx::{AnyNumeric, FromDatum, IntoDatum};

/// How a column's values are hashed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Hashed {
    /// By this function, under this collation.
    Function(*mut pg_sys::FmgrInfo, Oid, Lost),
    /// By their bytes, since their type has no function. Equal values with other bytes meet at the votes.
    Bytes { length: i16, by_value: bool },
    /// By the names of the objects that they are in this catalog.
    Name(Oid),
    /// By the values within them.
    Parts(Container),
    /// All alike: rights have the numbers of roles in them.
    Not,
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

/// A type whose values have others within them.
#[derive(Clone, Copy, Debug)]
pub(super) enum Container {
    /// With the collation of its elements.
    Array(Oid),
    /// Of this composite type.
    Row(Oid),
    /// Of this type.
    Range(Oid),
    /// With ranges of this type.
    Multirange(Oid),
    Jsonb,
}

/// Bytes that are all zero must not give the name that stands for a whole table.
const SEED: u64 = 0xA076_1D64_78BD_642F;

/// The hash of null. The server's is 0 for a float that is 0.
const NULL: u64 = !SEED;

/// Of more bytes only their number is hashed: they would have to be fetched.
const LONG: usize = 32 * 1024;

/// Types without a hash function whose values have the same bytes on all nodes. Others may be read anew from a text.
const ARRIVE_UNCHANGED: [Oid; 13] = [
    pg_sys::JSONOID,
    pg_sys::XMLOID,
    pg_sys::MONEYOID,
    pg_sys::BITOID,
    pg_sys::VARBITOID,
    pg_sys::TSVECTOROID,
    pg_sys::POINTOID,
    pg_sys::LSEGOID,
    pg_sys::LINEOID,
    pg_sys::BOXOID,
    pg_sys::PATHOID,
    pg_sys::POLYGONOID,
    pg_sys::CIRCLEOID,
];

impl Hashed {
    /// For values of this type, under this collation.
    ///
    /// # Safety
    /// Inside a transaction; a table or an index can have the type.
    pub(super) unsafe fn new(of: Oid, collation: Oid) -> Self {
        let flags = pg_sys::TYPECACHE_HASH_EXTENDED_PROC_FINFO as c_int;
        // SAFETY: the caller's promise. Entries of the type cache live as long as the process.
        unsafe {
            let known = &mut *pg_sys::lookup_type_cache(of, flags);
            let container = match known.typtype as u8 {
                pg_sys::TYPTYPE_DOMAIN => return Self::new(pg_sys::getBaseType(of), collation),
                pg_sys::TYPTYPE_COMPOSITE => Container::Row(of),
                pg_sys::TYPTYPE_RANGE => Container::Range(of),
                pg_sys::TYPTYPE_MULTIRANGE => {
                    Container::Multirange(pg_sys::get_multirange_range(of))
                }
                _ if known.typsubscript.to_u32() == pg_sys::F_ARRAY_SUBSCRIPT_HANDLER => {
                    // The server's function is faster, and good enough if that of the elements is.
                    match Self::new(known.typelem, collation) {
                        Self::Function(.., Lost::Nothing) => {
                            return Self::of_scalar(known, collation);
                        }
                        _ => Container::Array(collation),
                    }
                }
                _ if of == pg_sys::JSONBOID => Container::Jsonb,
                _ => return Self::of_scalar(known, collation),
            };
            Self::Parts(container)
        }
    }

    /// For the column at this place in an index, whose values are of this type. Its operator class may take them for
    /// those of another, as `text_pattern_ops` does with a `citext`.
    ///
    /// # Safety
    /// The index is open, and its key has that column.
    pub(super) unsafe fn in_index(index: pg_sys::Relation, at: usize, of: Oid) -> Self {
        // SAFETY: the caller's promise: there is a type and a collation for each column. The class takes the bytes as they are.
        unsafe {
            let (taken_for, collation) =
                (*(*index).rd_opcintype.add(at), *(*index).rd_indcollation.add(at));
            let says_less = taken_for == of
                || taken_for == pg_sys::OIDOID
                || pg_sys::get_typtype(taken_for) as u8 == pg_sys::TYPTYPE_PSEUDO;
            Self::new(if says_less { of } else { taken_for }, collation)
        }
    }

    fn of_scalar(known: &mut pg_sys::TypeCacheEntry, collation: Oid) -> Self {
        let lost = match known.type_id {
            pg_sys::INT8OID
            | pg_sys::PG_LSNOID
            | pg_sys::TIMEOID
            | pg_sys::TIMESTAMPOID
            | pg_sys::TIMESTAMPTZOID => Lost::UpperHalf,
            pg_sys::NUMERICOID => Lost::Sign,
            pg_sys::ACLITEMOID => return Self::Not,
            other => match catalog_named_by(other) {
                Some(class) => return Self::Name(class),
                None => Lost::Nothing,
            },
        };
        // An enum's hash is that of its values' OIDs, which are the same on all nodes (specs/adr/0301).
        match known.hash_extended_proc_finfo.fn_oid {
            pg_sys::InvalidOid => Self::Bytes { length: known.typlen, by_value: known.typbyval },
            _ => Self::Function(&raw mut known.hash_extended_proc_finfo, collation, lost),
        }
    }

    /// Whether all nodes have the same hash of every value of this type, for which it was made.
    ///
    /// # Safety
    /// As [`Self::new`].
    pub(super) unsafe fn is_certain(self, of: Oid) -> bool {
        let is_certain = |one: Oid| {
            // SAFETY: the caller's promise holds for the types within one.
            let how = unsafe { Self::new(one, pg_sys::InvalidOid) };
            // SAFETY: likewise.
            !matches!(how, Self::Bytes { .. })
                || ARRIVE_UNCHANGED.contains(&unsafe { pg_sys::getBaseType(one) })
        };
        matches!(self, Self::Function(..)) || types_within(of).into_iter().all(is_certain)
    }
}

/// Adds a value to the hash of those before it; `None` is null.
///
/// # Safety
/// The value is one of this column.
pub(super) unsafe fn add_value(before: u64, how: Hashed, value: Option<Datum>) -> u64 {
    // SAFETY: the caller's promise; the function is that of an entry of the type cache.
    let hash = value.map_or(NULL, |value| unsafe {
        match how {
            Hashed::Function(function, collation, lost) => {
                let seed = match lost {
                    Lost::Nothing => 0,
                    Lost::UpperHalf => value.value() as u64 >> 32,
                    Lost::Sign => AnyNumeric::from_datum(value, false)
                        .is_some_and(|number| matches!(number.sign(), Sign::Negative))
                        .into(),
                };
                SEED ^ pg_sys::FunctionCall2Coll(function, collation, value, seed.into()).value()
                    as u64
            }
            // What lies beyond its length is not a part of it.
            Hashed::Bytes { length, by_value: true } => {
                SEED ^ (value.value() as u64 & u64::MAX >> (64 - 8 * length))
            }
            Hashed::Bytes { length: -1, .. } => {
                let size = pg_sys::toast_raw_datum_size(value);
                if size > LONG {
                    return size as u64;
                }
                let hash = pg_sys::hashvarlenaextended;
                let hash = pgrx::direct_function_call(hash, &[Some(value), 0i64.into_datum()]);
                hash.map_or(0, i64::cast_unsigned)
            }
            Hashed::Bytes { length, .. } => {
                of_bytes(core::slice::from_raw_parts(value.cast_mut_ptr::<u8>(), length as usize))
            }
            Hashed::Name(class) => {
                let object = Oid::from(value.value() as u32);
                let name = memory::in_scratch(|| catalog::name_in(class, object));
                of_bytes(&name.unwrap_or_default())
            }
            Hashed::Parts(container) => memory::in_scratch(|| {
                pg_sys::check_stack_depth();
                container.hash(pg_sys::pg_detoast_datum(value.cast_mut_ptr()))
            }),
            Hashed::Not => SEED,
        }
    });
    mix(before, hash)
}

const fn mix(before: u64, hash: u64) -> u64 {
    (before.rotate_left(5) ^ hash).wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

fn of_bytes(bytes: &[u8]) -> u64 {
    bytes.iter().fold(SEED, |hash, byte| mix(hash, (*byte).into()))
}

impl Container {
    /// # Safety
    /// The value is of this type, and not toasted.
    unsafe fn hash(self, value: *mut pg_sys::varlena) -> u64 {
        // SAFETY: the caller's promise.
        unsafe {
            match self {
                Self::Array(collation) => of_array(value.cast(), collation),
                Self::Row(of) => {
                    containers::fields(of, value).into_iter().fold(SEED, |hash, (field, value)| {
                        add_value(hash, Hashed::new(field.atttypid, field.attcollation), value)
                    })
                }
                Self::Range(of) => of_range(of, value),
                Self::Multirange(of) => ranges::of_multirange(of, value)
                    .into_iter()
                    .fold(SEED, |hash, range| mix(hash, of_range(of, range.cast_mut_ptr()))),
                Self::Jsonb => of_jsonb(value.cast()),
            }
        }
    }
}

/// # Safety
/// It is not toasted.
unsafe fn of_array(array: *mut pg_sys::ArrayType, collation: Oid) -> u64 {
    // SAFETY: the caller's promise. The lengths of the dimensions follow the header, and their lower bounds these.
    unsafe {
        let shape = 2 * (*array).ndim as usize * size_of::<c_int>();
        let shape = of_bytes(core::slice::from_raw_parts(array.add(1).cast(), shape));
        let how = Hashed::new((*array).elemtype, collation);
        containers::elements(array).fold(shape, |hash, one| add_value(hash, how, one))
    }
}

/// # Safety
/// The value is of this type, and not toasted.
unsafe fn of_range(of: Oid, value: *mut pg_sys::varlena) -> u64 {
    // SAFETY: the caller's promise: the type has one of bounds, and these have values unless they are infinite.
    unsafe {
        let about = &*ranges::about(of);
        let how = Hashed::new((*about.rngelemtype).type_id, about.rng_collation);
        ranges::bounds(of, value).into_iter().flatten().fold(SEED, |hash, bound| {
            let kind = u64::from(bound.inclusive) << 1 | u64::from(bound.infinite);
            add_value(mix(hash, kind), how, (!bound.infinite).then_some(bound.val))
        })
    }
}

/// The keys of an object are stored in an order of their own, so equal values have equal sequences of parts.
///
/// # Safety
/// It is not toasted.
unsafe fn of_jsonb(whole: *mut pg_sys::Jsonb) -> u64 {
    use pg_sys::JsonbIteratorToken::{WJB_DONE, WJB_ELEM, WJB_KEY, WJB_VALUE};
    use pg_sys::jbvType;
    // SAFETY: the caller's promise. With these tokens the server gives a scalar, whose kind says what it has.
    unsafe {
        let numbers = Hashed::new(pg_sys::NUMERICOID, pg_sys::InvalidOid);
        let mut hash = mix(SEED, ((*whole).root.header & pg_sys::JB_FSCALAR).into());
        let mut parts = pg_sys::JsonbIteratorInit(&raw mut (*whole).root);
        let mut part = pg_sys::JsonbValue::default();
        loop {
            let token = pg_sys::JsonbIteratorNext(&raw mut parts, &raw mut part, false);
            if token == WJB_DONE {
                return hash;
            }
            hash = mix(hash, token.into());
            if [WJB_KEY, WJB_VALUE, WJB_ELEM].contains(&token) {
                let value = match part.type_ {
                    jbvType::jbvString => {
                        let text = part.val.string;
                        of_bytes(core::slice::from_raw_parts(text.val.cast(), text.len as usize))
                    }
                    jbvType::jbvNumeric => add_value(SEED, numbers, Some(part.val.numeric.into())),
                    jbvType::jbvBool => part.val.boolean.into(),
                    _ => 0,
                };
                hash = mix(mix(hash, part.type_.into()), value);
            }
        }
    }
}
