//! Ranges as spans of numbers, so that other nodes can tell which ones overlap without knowing their type.

use crate::pg::ranges;
use mtm_node::lock_manager::Span;
use pgrx::pg_sys::{self, Datum, Oid};

/// What the values of a range's bounds are to the server.
#[derive(Clone, Copy, Debug)]
enum Bound {
    Int2,
    Int4,
    Int8,
    Float4,
    Float8,
    /// Those that differ only beyond the precision of a `float8` count as equal.
    Numeric,
}

/// A column of an exclusion constraint whose values must not overlap.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ranges {
    /// The type of one range.
    range: Oid,
    is_multirange: bool,
    bound: Bound,
}

impl Ranges {
    /// For a column of this type that is compared by this function; `None` if spans would not tell what that does.
    ///
    /// # Safety
    /// The function takes values of the type.
    pub(super) unsafe fn new(of: Oid, function: Oid) -> Option<Self> {
        let is_multirange = match function.to_u32() {
            pg_sys::F_RANGE_OVERLAPS => false,
            pg_sys::F_MULTIRANGE_OVERLAPS_MULTIRANGE => true,
            _ => return None,
        };
        // SAFETY: the caller's promise: it is such a type, or a domain over one.
        let (range, order) = unsafe {
            let of = pg_sys::getBaseType(of);
            let range = if is_multirange { pg_sys::get_multirange_range(of) } else { of };
            (range, (*ranges::about(range)).rng_cmp_proc_finfo.fn_oid)
        };
        let bound = match order.to_u32() {
            pg_sys::F_BTINT2CMP => Bound::Int2,
            pg_sys::F_BTINT4CMP | pg_sys::F_DATE_CMP => Bound::Int4,
            pg_sys::F_BTINT8CMP
            | pg_sys::F_TIME_CMP
            | pg_sys::F_TIMESTAMP_CMP
            | pg_sys::F_TIMESTAMPTZ_CMP => Bound::Int8,
            pg_sys::F_BTFLOAT4CMP => Bound::Float4,
            pg_sys::F_BTFLOAT8CMP => Bound::Float8,
            pg_sys::F_NUMERIC_CMP => Bound::Numeric,
            _ => return None,
        };
        Some(Self { range, is_multirange, bound })
    }

    /// # Safety
    /// The value is one of this column, and not null.
    pub(super) unsafe fn spans(self, value: Datum) -> Vec<Span> {
        // SAFETY: the caller's promise.
        unsafe {
            let whole = pg_sys::pg_detoast_datum(value.cast_mut_ptr());
            let all = match self.is_multirange {
                true => ranges::of_multirange(self.range, whole),
                false => vec![whole.into()],
            };
            all.into_iter().filter_map(|range| self.span(range)).collect()
        }
    }

    /// # Safety
    /// One range of this column, not toasted.
    unsafe fn span(self, range: Datum) -> Option<Span> {
        // SAFETY: the caller's promise.
        let [lower, upper] = unsafe { ranges::bounds(self.range, range.cast_mut_ptr()) }?;
        let end = |bound: pg_sys::RangeBound, outermost: i64, inwards: i64| match bound.infinite {
            true => Some(outermost),
            // SAFETY: a bound that is not infinite has a value.
            false => unsafe { self.number(bound.val) }.checked_add(if bound.inclusive {
                0
            } else {
                inwards
            }),
        };
        let (first, last) = (end(lower, i64::MIN, 1)?, end(upper, i64::MAX, -1)?);
        (first <= last).then_some(Span { first, last })
    }

    /// # Safety
    /// The value of a bound.
    unsafe fn number(self, value: Datum) -> i64 {
        let bits = value.value() as u64;
        match self.bound {
            Bound::Int2 => (bits as i16).into(),
            Bound::Int4 => (bits as i32).into(),
            Bound::Int8 => bits.cast_signed(),
            Bound::Float4 => in_order(f32::from_bits(bits as u32).into()),
            Bound::Float8 => in_order(f64::from_bits(bits)),
            Bound::Numeric => {
                let convert = pg_sys::numeric_float8_no_overflow;
                // SAFETY: the server's function with its one argument; it gives a `float8`.
                let near = unsafe { pgrx::direct_function_call(convert, &[Some(value)]) };
                in_order(near.expect("a number is not null"))
            }
        }
    }
}

/// In the server's order, in which both zeros are equal and NaN comes last.
fn in_order(value: f64) -> i64 {
    let size = value.abs().to_bits().cast_signed();
    match value {
        _ if value.is_nan() => i64::MAX,
        ..0.0 => -size,
        _ => size,
    }
}
