//! Arrays and rows, taken apart. What these give is in the memory that is in use.

use super::compat;
use pgrx::pg_sys::{self, Datum, FormData_pg_attribute};

/// The elements of an array; `None` is null.
///
/// # Safety
/// It is not toasted, and outlives them.
pub unsafe fn elements(array: *mut pg_sys::ArrayType) -> impl Iterator<Item = Option<Datum>> {
    // SAFETY: the caller's promise.
    let each = unsafe { pg_sys::array_create_iterator(array, 0, core::ptr::null_mut()) };
    core::iter::from_fn(move || {
        let (mut element, mut is_null) = (Datum::null(), false);
        // SAFETY: likewise; the elements are in the array.
        unsafe { pg_sys::array_iterate(each, &raw mut element, &raw mut is_null) }
            .then(|| (!is_null).then_some(element))
    })
}

/// The fields of a row that are not dropped, each with its value unless that is null.
///
/// # Safety
/// It is of this composite type, is not toasted, and outlives them.
pub unsafe fn fields(
    of: pg_sys::Oid,
    row: *mut pg_sys::varlena,
) -> Vec<(FormData_pg_attribute, Option<Datum>)> {
    // SAFETY: the caller's promise. The descriptor is a copy, and there is room for its columns.
    unsafe {
        let desc = pg_sys::lookup_rowtype_tupdesc_copy(of, -1);
        let columns = compat::attributes(desc);
        let (mut values, mut nulls) =
            (vec![Datum::from(0); columns.len()], vec![true; columns.len()]);
        let t_len = pgrx::varlena::varsize_any(row) as u32;
        let mut tuple = pg_sys::HeapTupleData { t_len, t_data: row.cast(), ..Default::default() };
        pg_sys::heap_deform_tuple(&raw mut tuple, desc, values.as_mut_ptr(), nulls.as_mut_ptr());
        let live = columns.iter().enumerate().filter(|(_, column)| !column.attisdropped);
        let all = live.map(|(at, column)| (*column, (!nulls[at]).then_some(values[at]))).collect();
        pg_sys::FreeTupleDesc(desc);
        all
    }
}
