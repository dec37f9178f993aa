//! The text of values of which the server's own would be read as something else.
//!
//! Of `xml` it leaves out the declaration and a line break at the beginning. That is stored as a text is, and read without a
//! change: only the writing is done here. A `timetz` can have an offset of 100 hours, which is read as one hour: it is refused.
//! A `tsquery` and a `jsonpath` lose parentheses.

use super::{composite, jsonpath_text, nested_types, tsquery_text, types};
use crate::pg::{containers, ranges};
use core::ffi::CStr;
use pgrx::pg_sys::{self, Datum, Oid, StringInfo};

/// These types.
pub(super) const INEXACT: [Oid; 4] = [pg_sys::TIMETZOID, AMBIGUOUS[0], AMBIGUOUS[1], AMBIGUOUS[2]];
/// Those of which several values have one text.
const AMBIGUOUS: [Oid; 3] = [pg_sys::XMLOID, pg_sys::TSQUERYOID, pg_sys::JSONPATHOID];

/// For the server's memory.
const TOO_LONG: usize = 1 << 30;

/// Whether one of `wanted` is within values of this type. `fields` has the types of a composite's.
///
/// # Safety
/// Inside a transaction, or in an output plugin's callback.
pub(super) unsafe fn is_within(
    wanted: &[Oid],
    of: Oid,
    fields: impl FnMut(Oid) -> Vec<Oid>,
) -> bool {
    // SAFETY: the caller's promise.
    unsafe { nested_types::within(of, fields) }.iter().any(|one| wanted.contains(one))
}

/// The text of any value for another node.
///
/// # Safety
/// As [`text`], inside a transaction.
pub(crate) unsafe fn whole_text<'a>(of: Oid, value: Datum) -> &'a CStr {
    // SAFETY: the caller's promise.
    unsafe { text_for(&INEXACT, of, value) }
}

/// A text that tells a value from others, also one that cannot travel.
///
/// # Safety
/// As [`whole_text`].
pub(super) unsafe fn distinct_text<'a>(of: Oid, value: Datum) -> &'a CStr {
    // SAFETY: the caller's promise.
    unsafe { text_for(&AMBIGUOUS, of, value) }
}

/// Ours if one of these types is within the value, else the server's.
///
/// # Safety
/// As [`whole_text`].
unsafe fn text_for<'a>(wanted: &[Oid], of: Oid, value: Datum) -> &'a CStr {
    // SAFETY: the caller's promise.
    unsafe {
        match is_within(wanted, of, |one| nested_types::columns(one)) {
            true => text(of, value),
            false => types::text(of, value),
        }
    }
}

/// The same of an `anyarray` in a catalog.
///
/// # Safety
/// As [`whole_text`].
pub(crate) unsafe fn array_text<'a>(value: Datum) -> &'a CStr {
    // SAFETY: the caller's promise.
    unsafe { array(pg_sys::ANYARRAYOID, value) }
}

/// What the type's input function makes the same value of. It is in the server's memory, which limits its length: each level
/// doubles the quotes.
///
/// # Safety
/// As [`is_within`]; the value is of this type, and the current memory context lives as long as the text.
pub(super) unsafe fn text<'a>(of: Oid, value: Datum) -> &'a CStr {
    // SAFETY: the caller's promise; each value is read as what its type says.
    unsafe {
        pg_sys::check_stack_depth();
        let of = pg_sys::getBaseType(of);
        let write = match pg_sys::get_typtype(of) as u8 {
            pg_sys::TYPTYPE_COMPOSITE => row,
            pg_sys::TYPTYPE_RANGE => range,
            pg_sys::TYPTYPE_MULTIRANGE => multirange,
            _ if of == pg_sys::XMLOID => return types::text(pg_sys::TEXTOID, value),
            _ if of == pg_sys::TIMETZOID => return time(value),
            _ if matches!(of, pg_sys::TSQUERYOID | pg_sys::JSONPATHOID) => expression,
            _ if INEXACT.contains(&pg_sys::get_element_type(of))
                || !types::is_built_in(pg_sys::get_element_type(of)) =>
            {
                return array(of, value);
            }
            _ => return types::text(of, value),
        };
        let out = pg_sys::makeStringInfo();
        write(out, of, pg_sys::pg_detoast_datum(value.cast_mut_ptr()));
        CStr::from_ptr((*out).data)
    }
}

/// # Safety
/// As [`text`], of a `timetz`.
unsafe fn time<'a>(value: Datum) -> &'a CStr {
    /// What the server reads, in seconds.
    const OFFSETS: u32 = 16 * 3600;
    // SAFETY: the caller's promise.
    unsafe {
        if (*value.cast_mut_ptr::<pg_sys::TimeTzADT>()).zone.unsigned_abs() >= OFFSETS {
            let code = pgrx::PgSqlErrorCode::ERRCODE_INVALID_TIME_ZONE_DISPLACEMENT_VALUE;
            crate::report::error(code, "time zone displacement out of range", "", "");
        }
        types::text(pg_sys::TIMETZOID, value)
    }
}

/// # Safety
/// As [`text`], of a `tsquery` or a `jsonpath`.
unsafe fn expression(out: StringInfo, of: Oid, value: *mut pg_sys::varlena) {
    let text = if of == pg_sys::TSQUERYOID { tsquery_text::text } else { jsonpath_text::text };
    // SAFETY: the caller's promise.
    unsafe { append(out, &text(value.into())) }
}

/// # Safety
/// As [`text`], of an array.
unsafe fn array<'a>(of: Oid, value: Datum) -> &'a CStr {
    // SAFETY: the caller's promise. The lengths of the dimensions follow the header, and their lower bounds these; the server gives
    // `count` elements.
    unsafe {
        let array = pg_sys::pg_detoast_datum(value.cast_mut_ptr()).cast::<pg_sys::ArrayType>();
        let (element, depth) = ((*array).elemtype, (*array).ndim);
        // Other types may have another delimiter than text has.
        if !is_within(&INEXACT, element, |one| composite::fields(one)) {
            return types::text(of, value);
        }
        let (mut values, mut nulls, mut count) = Default::default();
        let known = &*pg_sys::lookup_type_cache(element, 0);
        pg_sys::deconstruct_array(
            array,
            element,
            known.typlen.into(),
            known.typbyval,
            known.typalign,
            &mut values,
            &mut nulls,
            &mut count,
        );
        let mut length = 0;
        for at in (0..count as usize).filter(|at| !*nulls.add(*at)) {
            let text = text(element, *values.add(at));
            length += text.count_bytes();
            if length >= TOO_LONG {
                let code = pgrx::PgSqlErrorCode::ERRCODE_PROGRAM_LIMIT_EXCEEDED;
                crate::report::error(code, "the text of an array is longer than 1 GB", "", "");
            }
            *values.add(at) = pg_sys::cstring_to_text(text.as_ptr()).into();
        }
        let lengths = array.add(1).cast::<core::ffi::c_int>();
        let (lower, align) =
            (lengths.add(depth as usize), pg_sys::TYPALIGN_INT as core::ffi::c_char);
        let texts = pg_sys::construct_md_array(
            values,
            nulls,
            depth,
            lengths,
            lower,
            pg_sys::TEXTOID,
            -1,
            false,
            align,
        );
        types::text(pg_sys::TEXTARRAYOID, texts.into())
    }
}

/// # Safety
/// As [`text`], of a composite that is not toasted.
unsafe fn row(out: StringInfo, of: Oid, value: *mut pg_sys::varlena) {
    // SAFETY: the caller's promise.
    unsafe {
        composite::know(of);
        let fields = containers::fields(of, value).into_iter();
        list(out, *b"()", fields.map(|(field, value)| Some((field.atttypid, value?))));
    }
}

/// # Safety
/// As [`text`], of a range that is not toasted.
unsafe fn range(out: StringInfo, of: Oid, value: *mut pg_sys::varlena) {
    // SAFETY: the caller's promise.
    unsafe {
        let Some([lower, upper]) = ranges::bounds(of, value) else { return append(out, b"empty") };
        let brackets = [b"(["[usize::from(lower.inclusive)], b")]"[usize::from(upper.inclusive)]];
        let subtype = pg_sys::get_range_subtype(of);
        list(
            out,
            brackets,
            [lower, upper].map(|bound| (!bound.infinite).then_some((subtype, bound.val))),
        );
    }
}

/// # Safety
/// As [`text`], of a multirange that is not toasted.
unsafe fn multirange(out: StringInfo, of: Oid, value: *mut pg_sys::varlena) {
    // SAFETY: the caller's promise; its ranges are new copies.
    unsafe {
        let of = pg_sys::get_multirange_range(of);
        append(out, b"{");
        for (at, one) in ranges::of_multirange(of, value).into_iter().enumerate() {
            append(out, if at == 0 { b"" } else { b"," });
            range(out, of, one.cast_mut_ptr());
        }
        append(out, b"}");
    }
}

/// Fields or bounds in quotes, and nothing for those that are missing.
///
/// # Safety
/// As [`text`], of each.
unsafe fn list(
    out: StringInfo,
    [open, close]: [u8; 2],
    all: impl IntoIterator<Item = Option<(Oid, Datum)>>,
) {
    let is_doubled = |byte: &u8| b"\"\\".contains(byte);
    // SAFETY: the caller's promise.
    unsafe {
        append(out, &[open]);
        for (at, one) in all.into_iter().enumerate() {
            append(out, if at == 0 { b"" } else { b"," });
            let Some((of, value)) = one else { continue };
            append(out, b"\"");
            for piece in text(of, value).to_bytes().split_inclusive(is_doubled) {
                append(out, piece);
                append(out, piece.last().copied().filter(is_doubled).as_slice());
            }
            append(out, b"\"");
        }
        append(out, &[close]);
    }
}

/// # Safety
/// The buffer is initialized.
unsafe fn append(out: StringInfo, bytes: &[u8]) {
    // SAFETY: the caller's promise. It refuses 1 GB and more before it reads any.
    unsafe {
        pg_sys::appendBinaryStringInfo(out, bytes.as_ptr().cast(), bytes.len().min(TOO_LONG) as i32)
    }
}
