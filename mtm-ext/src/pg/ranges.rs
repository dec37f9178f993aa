//! Ranges and multiranges, taken apart.

use core::ffi::c_int;
use pgrx::pg_sys::{self, Datum, Oid};

/// Of the server, and not looked into.
#[repr(C)]
struct MultirangeType([u8; 0]);

#[pgrx::pg_guard]
unsafe extern "C-unwind" {
    /// `utils/multirangetypes.h`.
    fn multirange_deserialize(
        range: *mut pg_sys::TypeCacheEntry,
        value: *const MultirangeType,
        count: *mut c_int,
        ranges: *mut *mut *mut pg_sys::RangeType,
    );
}

/// What is known of a type of ranges. It lives as long as the process.
///
/// # Safety
/// The type exists.
pub unsafe fn about(range: Oid) -> *mut pg_sys::TypeCacheEntry {
    // SAFETY: the caller's promise.
    unsafe { pg_sys::lookup_type_cache(range, pg_sys::TYPECACHE_RANGE_INFO.cast_signed()) }
}

/// The lower and the upper bound; `None` if the range is empty.
///
/// # Safety
/// The value is of this type, and not toasted.
pub unsafe fn bounds(range: Oid, value: *mut pg_sys::varlena) -> Option<[pg_sys::RangeBound; 2]> {
    let (mut lower, mut upper, mut is_empty) = Default::default();
    // SAFETY: the caller's promise.
    unsafe {
        let about = about(range);
        pg_sys::range_deserialize(
            about,
            value.cast(),
            &raw mut lower,
            &raw mut upper,
            &raw mut is_empty,
        );
    }
    (!is_empty).then_some([lower, upper])
}

/// The ranges of a multirange, in the memory that is in use.
///
/// # Safety
/// The value consists of ranges of this type, and is not toasted.
pub unsafe fn of_multirange(range: Oid, value: *mut pg_sys::varlena) -> Vec<Datum> {
    let (mut count, mut ranges) = (0, core::ptr::null_mut());
    // SAFETY: the caller's promise; the server gives so many.
    unsafe {
        multirange_deserialize(about(range), value.cast(), &raw mut count, &raw mut ranges);
        (0..count as usize).map(|at| ranges.add(at).read().into()).collect()
    }
}
