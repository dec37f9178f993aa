//! How values of a type travel.
//!
//! Binary is what the type's send function would give. For the commonest built-in types that is so
//! simple that both sides do it themselves. A send function of an array, a record or a range may
//! put OIDs of contained types among the bytes: such a value travels in binary only when all of
//! these have the same OIDs on all nodes, which users' types have not. Text is always right.

use core::ffi::{CStr, c_int};

use mtm_logrep::row::ColumnType;
use mtm_node::protocol::Protocol;
use pgrx::pg_sys::{self, Oid};

use super::invalidation::Stamp;
use crate::pg::session;

/// What is done to a value of a type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    /// A number of so many bytes, passed by value, sent in network order.
    Fixed(u8),
    /// Bytes of any length, sent as they are.
    Bytes,
    /// Whatever the send and receive functions do.
    Function,
}

/// First OID that may differ between nodes.
const FIRST_USER_OID: u32 = pg_sys::FirstNormalObjectId;

pub(super) fn is_built_in(oid: Oid) -> bool {
    oid.to_u32() < FIRST_USER_OID
}

/// Whether the server's own functions read, write and compare values of this type: those of enums and their arrays, too.
pub(super) fn has_servers_functions(typid: Oid) -> bool {
    // SAFETY: catalog look-ups inside a transaction; there is no element's type, 0, unless it is an array.
    is_built_in(typid)
        || unsafe {
            pg_sys::type_is_enum(typid) || pg_sys::type_is_enum(pg_sys::get_element_type(typid))
        }
}

/// Whether a type has its OID on every server of this major version. What initdb makes after the collations, such as
/// `information_schema`, has others where it finds other locales.
pub(super) fn has_fixed_number(typid: Oid) -> bool {
    typid.to_u32() < pg_sys::FirstUnpinnedObjectId
}

/// Whether the peers are told a type's OID. Older releases expect that of all that initdb makes.
pub(super) fn goes_by_number(typid: Oid) -> bool {
    has_fixed_number(typid) || is_built_in(typid) && !session::writes(Protocol::THIRD)
}

/// The shape of a built-in type.
pub(super) fn shape(typid: Oid) -> Shape {
    match typid {
        pg_sys::BOOLOID | pg_sys::CHAROID => Shape::Fixed(1),
        pg_sys::INT2OID => Shape::Fixed(2),
        pg_sys::INT4OID
        | pg_sys::OIDOID
        | pg_sys::XIDOID
        | pg_sys::CIDOID
        | pg_sys::FLOAT4OID
        | pg_sys::DATEOID => Shape::Fixed(4),
        pg_sys::INT8OID
        | pg_sys::FLOAT8OID
        | pg_sys::MONEYOID
        | pg_sys::TIMEOID
        | pg_sys::TIMESTAMPOID
        | pg_sys::TIMESTAMPTZOID
        | pg_sys::XID8OID
        | pg_sys::PG_LSNOID => Shape::Fixed(8),
        pg_sys::BYTEAOID
        | pg_sys::TEXTOID
        | pg_sys::JSONOID
        | pg_sys::XMLOID
        | pg_sys::BPCHAROID
        | pg_sys::VARCHAROID => Shape::Bytes,
        _ if takes_no_input(typid) => Shape::Bytes,
        _ => Shape::Function,
    }
}

/// Types that the catalogs use and that accept no value from outside, in whatever form. A table
/// made from a catalog has such columns nevertheless.
pub(super) fn takes_no_input(typid: Oid) -> bool {
    matches!(
        typid,
        pg_sys::PG_NODE_TREEOID
            | pg_sys::PG_NDISTINCTOID
            | pg_sys::PG_DEPENDENCIESOID
            | pg_sys::PG_MCV_LISTOID
    )
}

/// Whether an index measures ranges of this type with a function that a user has written.
///
/// # Safety
/// Inside a transaction.
pub(super) unsafe fn measures_by_function(typid: Oid) -> bool {
    // SAFETY: a catalog look-up; entries of the type cache stay as long as the process lives.
    unsafe {
        !is_built_in(typid) && pg_sys::get_typtype(typid) as u8 == pg_sys::TYPTYPE_RANGE && {
            let wanted = pg_sys::TYPECACHE_RANGE_INFO.cast_signed();
            let entry = pg_sys::lookup_type_cache(typid, wanted);
            !is_built_in((*entry).rng_subdiff_finfo.fn_oid)
        }
    }
}

/// Whether values of a column of this type travel in binary. What is asked of the catalogs is
/// noted in `stamp`.
///
/// # Safety
/// Inside a transaction, or in an output plugin's callback.
pub(super) unsafe fn goes_binary(typid: Oid, stamp: &mut Stamp, depth: u32) -> bool {
    if !is_built_in(typid) {
        stamp.depends_on_types();
    }
    // PostgreSQL does not take an empty vector in the form that it gives, nor in every version an empty query.
    if depth > 8
        || matches!(typid, pg_sys::INT2VECTOROID | pg_sys::OIDVECTOROID | pg_sys::TSQUERYOID)
    {
        return false;
    }
    // SAFETY: catalog lookups, allowed by the caller's promise.
    unsafe {
        match pg_sys::get_typtype(typid) as u8 {
            pg_sys::TYPTYPE_BASE => {
                let element = pg_sys::get_element_type(typid);
                if element != pg_sys::InvalidOid {
                    goes_by_number(element) && goes_binary(element, stamp, depth + 1)
                } else {
                    is_built_in(typid) && !names_an_object(typid) && has_send(typid)
                }
            }
            pg_sys::TYPTYPE_DOMAIN => goes_binary(pg_sys::getBaseType(typid), stamp, depth + 1),
            pg_sys::TYPTYPE_RANGE => {
                goes_binary(pg_sys::get_range_subtype(typid), stamp, depth + 1)
            }
            pg_sys::TYPTYPE_MULTIRANGE => {
                goes_binary(pg_sys::get_multirange_range(typid), stamp, depth + 1)
            }
            pg_sys::TYPTYPE_COMPOSITE => composite_goes_binary(typid, stamp, depth),
            _ => false,
        }
    }
}

/// # Safety
/// As [`goes_binary`].
unsafe fn composite_goes_binary(typid: Oid, stamp: &mut Stamp, depth: u32) -> bool {
    // SAFETY: the descriptor is reference-counted and given back.
    unsafe {
        stamp.depends_on(pg_sys::get_typ_typrelid(typid));
        let desc = pg_sys::lookup_rowtype_tupdesc_copy(typid, -1);
        let all = attributes(desc)
            .iter()
            .filter(|a| !a.attisdropped)
            .all(|a| goes_by_number(a.atttypid) && goes_binary(a.atttypid, stamp, depth + 1));
        pg_sys::FreeTupleDesc(desc);
        all
    }
}

pub(super) use crate::pg::compat::attributes;

/// Whether equal values of a column may differ in their bytes, as arrays and composites do: with and without
/// a list of nulls, or with columns that the type has got since. Types of extensions may do anything.
///
/// # Safety
/// Inside a transaction.
pub(super) unsafe fn has_many_forms(column: &pg_sys::FormData_pg_attribute) -> bool {
    // Most columns, without asking the catalogs for each row.
    let is_plain = matches!(
        column.atttypid,
        pg_sys::TEXTOID
            | pg_sys::VARCHAROID
            | pg_sys::BPCHAROID
            | pg_sys::NUMERICOID
            | pg_sys::BYTEAOID
            | pg_sys::JSONOID
            | pg_sys::JSONBOID
    );
    if is_plain || column.attlen != -1 && is_built_in(column.atttypid) {
        return false;
    }
    // SAFETY: catalog lookups.
    unsafe {
        let base = pg_sys::getBaseType(column.atttypid);
        match pg_sys::get_typtype(base) as u8 {
            // The order of their parts, and what fills the gaps, depend on the function that has made them.
            _ if matches!(base, pg_sys::TSQUERYOID | pg_sys::TSVECTOROID | pg_sys::JSONPATHOID) => {
                true
            }
            pg_sys::TYPTYPE_BASE => {
                // Extensions' types travel as text, which need not give the same bytes again.
                !is_built_in(base) || pg_sys::get_element_type(base) != pg_sys::InvalidOid
            }
            pg_sys::TYPTYPE_ENUM => false,
            _ => true,
        }
    }
}

/// A value that is passed by value, with the bits that it has when it is read from a row. An input function
/// may leave others behind the type's own: the number of an enum's label or of a table is unsigned there.
pub(super) fn as_read(value: pg_sys::Datum, len: i16) -> pg_sys::Datum {
    let bits = value.value();
    pg_sys::Datum::from(match len {
        1 => bits as i8 as usize,
        2 => bits as i16 as usize,
        4 => bits as i32 as usize,
        _ => bits,
    })
}

/// Whether two values of a column have the same bytes.
///
/// # Safety
/// They are of its type, and not null.
pub(crate) unsafe fn are_identical(
    column: &pg_sys::FormData_pg_attribute,
    values: [pg_sys::Datum; 2],
) -> bool {
    let [one, other] = match column.attbyval {
        true => values.map(|value| as_read(value, column.attlen)),
        false => values,
    };
    // SAFETY: the caller's promise.
    unsafe {
        crate::pg::compat::datum_image_eq(one, other, column.attbyval, i32::from(column.attlen))
    }
}

/// The same without a look into values that are compressed or out of line.
///
/// # Safety
/// As [`are_identical`].
pub(crate) unsafe fn are_stored_alike(
    column: &pg_sys::FormData_pg_attribute,
    values: [pg_sys::Datum; 2],
) -> bool {
    // SAFETY: the caller's promise: one of variable length says how many bytes it has.
    unsafe {
        if column.attlen != -1 || !values.iter().any(|value| is_toasted(value.cast_mut_ptr())) {
            return are_identical(column, values);
        }
        let [one, other] = values.map(|value| {
            let length = pgrx::varsize_any(value.cast_mut_ptr());
            core::slice::from_raw_parts(value.cast_mut_ptr::<u8>(), length)
        });
        one == other
    }
}

/// A value as users see it, in the current memory context.
///
/// # Safety
/// It is of this type, and the context lives as long as the text.
pub(super) unsafe fn text<'a>(typid: Oid, value: pg_sys::Datum) -> &'a CStr {
    // SAFETY: the caller's promise; output functions give C strings.
    unsafe {
        let (mut output, mut varlena) = (pg_sys::InvalidOid, false);
        pg_sys::getTypeOutputInfo(typid, &mut output, &mut varlena);
        CStr::from_ptr(pg_sys::OidOutputFunctionCall(output, value))
    }
}

/// While this exists, values that differ have different texts, whatever the database's owner has set. With the settings of
/// before: to set them as a session does would take longer than to write a value.
struct Exact([(*mut c_int, c_int); 3]);

impl Exact {
    fn begin() -> Self {
        let wanted = [
            (&raw mut pg_sys::extra_float_digits, 1),
            // The others name a zone, which may have had two offsets under one name.
            (&raw mut pg_sys::DateStyle, pg_sys::USE_ISO_DATES.cast_signed()),
            (&raw mut pg_sys::IntervalStyle, pg_sys::INTSTYLE_POSTGRES.cast_signed()),
        ];
        // SAFETY: variables of this process; only output functions run until they are put back, also after an ERROR.
        Self(wanted.map(|(setting, value)| (setting, unsafe { setting.replace(value) })))
    }
}

impl Drop for Exact {
    fn drop(&mut self) {
        for (setting, before) in self.0 {
            // SAFETY: as in `begin`.
            unsafe { setting.write(before) };
        }
    }
}

/// What `read` makes of the [`Exact`] texts of some values. Nothing else is left of them: tables have many rows.
///
/// # Safety
/// They are of this type.
pub(super) unsafe fn with_texts<const N: usize, R>(
    typid: Oid,
    values: [pg_sys::Datum; N],
    text: unsafe fn(Oid, pg_sys::Datum) -> &'static CStr,
    read: impl FnOnce([&CStr; N]) -> R,
) -> R {
    let _exact = Exact::begin();
    // SAFETY: an ERROR removes the new context with the one above it.
    unsafe {
        let own =
            crate::pg::memory::memory_context(pg_sys::CurrentMemoryContext, c"multimaster texts");
        let before = pg_sys::MemoryContextSwitchTo(own);
        let answer = read(values.map(|value| text(typid, value)));
        pg_sys::MemoryContextSwitchTo(before);
        pg_sys::MemoryContextDelete(own);
        answer
    }
}

/// Types whose binary form is the OID of an object.
pub(crate) fn names_an_object(typid: Oid) -> bool {
    catalog_named_by(typid).is_some()
}

/// The catalog of those objects.
pub(crate) fn catalog_named_by(typid: Oid) -> Option<Oid> {
    Some(match typid {
        pg_sys::REGPROCOID | pg_sys::REGPROCEDUREOID => pg_sys::ProcedureRelationId,
        pg_sys::REGOPEROID | pg_sys::REGOPERATOROID => pg_sys::OperatorRelationId,
        pg_sys::REGCLASSOID => pg_sys::RelationRelationId,
        pg_sys::REGCOLLATIONOID => pg_sys::CollationRelationId,
        pg_sys::REGTYPEOID => pg_sys::TypeRelationId,
        pg_sys::REGROLEOID => pg_sys::AuthIdRelationId,
        pg_sys::REGNAMESPACEOID => pg_sys::NamespaceRelationId,
        // pg_ts_config and pg_ts_dict.
        pg_sys::REGCONFIGOID => Oid::from_u32(3602),
        pg_sys::REGDICTIONARYOID => Oid::from_u32(3600),
        _ => return None,
    })
}

/// Types whose values are made of OIDs, which are each node's own, and shown with names.
pub(crate) fn has_own_numbers(typid: Oid) -> bool {
    names_an_object(typid) || typid == pg_sys::ACLITEMOID
}

/// # Safety
/// As [`goes_binary`].
unsafe fn has_send(typid: Oid) -> bool {
    // SAFETY: a syscache entry is valid until it is released.
    unsafe {
        let tuple = type_tuple(typid);
        let form = pg_sys::GETSTRUCT(tuple).cast::<pg_sys::FormData_pg_type>();
        let both =
            (*form).typsend != pg_sys::InvalidOid && (*form).typreceive != pg_sys::InvalidOid;
        pg_sys::ReleaseSysCache(tuple);
        both
    }
}

/// The type over which a domain is defined, which may be another domain, and its owner.
///
/// # Safety
/// As [`goes_binary`].
pub(super) unsafe fn domain(typid: Oid) -> Option<(Oid, Oid)> {
    // SAFETY: a syscache entry is valid until it is released.
    unsafe {
        let tuple = type_tuple(typid);
        let form = pg_sys::GETSTRUCT(tuple).cast::<pg_sys::FormData_pg_type>();
        let (below, owner) = ((*form).typbasetype, (*form).typowner);
        pg_sys::ReleaseSysCache(tuple);
        (below != pg_sys::InvalidOid).then_some((below, owner))
    }
}

/// # Safety
/// As [`goes_binary`]; the caller releases it.
unsafe fn type_tuple(typid: Oid) -> pg_sys::HeapTuple {
    // SAFETY: a syscache lookup.
    let tuple = unsafe {
        let id = pg_sys::SysCacheIdentifier::TYPEOID as i32;
        pg_sys::SearchSysCache1(id, pg_sys::Datum::from(typid))
    };
    assert!(!tuple.is_null(), "cache lookup failed for type {}", typid.to_u32());
    tuple
}

/// A type as the peers know it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum TypeName {
    BuiltIn(u32),
    Named { schema: Vec<u8>, name: Vec<u8> },
}

impl TypeName {
    /// What the peers are told of a type.
    ///
    /// # Safety
    /// As [`goes_binary`].
    pub(super) unsafe fn of(typid: Oid) -> Self {
        if goes_by_number(typid) {
            return Self::BuiltIn(typid.to_u32());
        }
        // SAFETY: the caller's promise.
        unsafe { Self::named(typid) }
    }

    /// Whether a peer means this type, in whichever way its release says so.
    ///
    /// # Safety
    /// As [`goes_binary`].
    pub(super) unsafe fn means(told: ColumnType<'_>, typid: Oid) -> bool {
        match told {
            ColumnType::BuiltIn(oid) => is_built_in(typid) && oid == typid.to_u32(),
            // SAFETY: the caller's promise.
            ColumnType::Named { .. } => unsafe {
                !has_fixed_number(typid) && Self::named(typid).as_column_type() == told
            },
        }
    }

    /// An array is named after its element: the names of array types are made up by the server and may differ.
    ///
    /// # Safety
    /// As [`goes_binary`].
    pub(super) unsafe fn named(typid: Oid) -> Self {
        // SAFETY: a syscache entry is valid until it is released.
        unsafe {
            let element = pg_sys::get_element_type(typid);
            let named = if element == pg_sys::InvalidOid { typid } else { element };
            let tuple = type_tuple(named);
            let form = pg_sys::GETSTRUCT(tuple).cast::<pg_sys::FormData_pg_type>();
            let mut name = CStr::from_ptr((*form).typname.data.as_ptr()).to_bytes().to_vec();
            let schema = schema_name((*form).typnamespace);
            pg_sys::ReleaseSysCache(tuple);
            if named != typid {
                name.extend_from_slice(b"[]");
            }
            Self::Named { schema, name }
        }
    }

    pub(super) fn as_column_type(&self) -> ColumnType<'_> {
        match self {
            Self::BuiltIn(oid) => ColumnType::BuiltIn(*oid),
            Self::Named { schema, name } => ColumnType::Named { schema, name },
        }
    }
}

/// The name of a schema; empty when it is gone.
///
/// # Safety
/// As [`goes_binary`].
pub unsafe fn schema_name(oid: Oid) -> Vec<u8> {
    // SAFETY: the name is a copy in the current memory context.
    unsafe {
        let name = pg_sys::get_namespace_name(oid);
        if name.is_null() { Vec::new() } else { CStr::from_ptr(name).to_bytes().to_vec() }
    }
}

/// Whether it is compressed or out of line.
///
/// # Safety
/// A value of variable length.
pub(super) unsafe fn is_toasted(value: *const pg_sys::varlena) -> bool {
    use pgrx::varlena::{varatt_is_1b, varatt_is_1b_e, varatt_is_4b_u};
    // SAFETY: the caller's promise.
    unsafe { varatt_is_1b_e(value) || !varatt_is_1b(value) && !varatt_is_4b_u(value) }
}
