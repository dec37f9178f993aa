//! The `subtype_diff` of users' range types. The server has one place in a process from which it calls each, and one in SQL
//! keeps its plan there until the transaction ends, whoever calls it next, and with whatever path.

use crate::pg::catalog;
use core::cell::{Cell, RefCell};
use pgrx::pg_sys::{self, Oid};

/// The first columns of `pg_range`.
#[repr(C)]
struct Range {
    oid: Oid,
    _others: [Oid; 5],
    difference: Oid,
}

const RANGES: u32 = 3541;

thread_local! {
    /// Where these functions keep what they keep; null until there is one.
    static MEMORY: Cell<pg_sys::MemoryContext> = const { Cell::new(core::ptr::null_mut()) };
    /// The places that use it. The server never frees them.
    static PLACES: RefCell<Vec<*mut pg_sys::FmgrInfo>> = const { RefCell::new(Vec::new()) };
    /// Whether it may hold what is forgotten.
    static HAS_GARBAGE: Cell<bool> = const { Cell::new(false) };
    /// Whether they are not called.
    static IS_SILENT: Cell<bool> = const { Cell::new(false) };
}

/// Says whether the server does without them after the next [`forget`]. Returns whether it was so.
pub(super) fn silence(is: bool) -> bool {
    IS_SILENT.replace(is)
}

/// Functions of another role are called next. Inside a transaction.
pub(super) fn forget() {
    let mut ranges = Vec::new();
    // SAFETY: inside a transaction; rows of the catalog begin so. An entry of the type cache lives as long as the process.
    unsafe {
        catalog::scan(RANGES.into(), None, [], core::ptr::null_mut(), |row| {
            let range = &*pg_sys::GETSTRUCT(row).cast::<Range>();
            if range.oid.to_u32() >= pg_sys::FirstNormalObjectId
                && range.difference != pg_sys::InvalidOid
            {
                ranges.push((range.oid, range.difference));
            }
            false
        });
        for (range, difference) in ranges {
            if MEMORY.get().is_null() {
                let (name, block) = (c"multimaster ranges".as_ptr(), 8 * 1024);
                MEMORY.set(pg_sys::AllocSetContextCreateInternal(
                    pg_sys::TopMemoryContext,
                    name,
                    0,
                    block,
                    block,
                ));
            }
            let known = pg_sys::lookup_type_cache(range, pg_sys::TYPECACHE_RANGE_INFO as i32);
            let place = &raw mut (*known).rng_subdiff_finfo;
            pg_sys::fmgr_info_cxt(difference, place, MEMORY.get());
            if IS_SILENT.get() {
                (*place).fn_oid = pg_sys::InvalidOid;
            }
            HAS_GARBAGE.set(true);
            PLACES.with_borrow_mut(|places| {
                if !places.contains(&place) {
                    places.push(place);
                }
            });
        }
    }
}

/// Frees what is forgotten. No function of a user is running.
pub(super) fn free() {
    if !HAS_GARBAGE.take() {
        return;
    }
    // SAFETY: nothing else points into our context, and each function begins anew when it finds nothing there.
    unsafe {
        PLACES.with_borrow(|places| {
            places.iter().for_each(|place| (**place).fn_extra = core::ptr::null_mut())
        });
        pg_sys::MemoryContextReset(MEMORY.get());
    }
}
