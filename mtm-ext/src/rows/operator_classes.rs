//! Whether comparing two values may call a function of a user.
//!
//! Only superusers make operator classes, but of anybody's functions. An index need not name such a class: that of arrays
//! leads to the elements', and a foreign key to its parent's. So where there is one, all tables may call functions.

use crate::pg::{catalog, rights};
use core::cell::Cell;
use pgrx::pg_sys::{self, Oid, SysCacheIdentifier as Cache};

thread_local! {
    /// How often functions or members of operator families have changed; 0 until that is counted.
    static CHANGES: Cell<u64> = const { Cell::new(0) };
    /// The last answer, and how many changes it knows of.
    static KNOWN: Cell<(u64, bool)> = const { Cell::new((0, false)) };
}

/// Whether an operator family of this database has a function that is not a superuser's in C. Inside a transaction.
pub(super) fn may_call() -> bool {
    if CHANGES.get() == 0 {
        CHANGES.set(1);
        for cache in [Cache::AMOPOPID, Cache::AMPROCNUM, Cache::PROCOID] {
            // SAFETY: the callback lives as long as the process, and only counts.
            unsafe { pg_sys::CacheRegisterSyscacheCallback(cache as i32, Some(changed), 0.into()) };
        }
    }
    let changes = CHANGES.get();
    if KNOWN.get().0 != changes {
        KNOWN.set((changes, look()));
    }
    KNOWN.get().1
}

fn look() -> bool {
    let is_users = |function: Oid| {
        function.to_u32() >= pg_sys::FirstNormalObjectId
            && rights::author(function).is_some_and(|one| !one.is_superuser || !one.is_in_c)
    };
    let now = core::ptr::null_mut();
    // SAFETY: inside a transaction; rows of these catalogs have these layouts.
    unsafe {
        catalog::scan(pg_sys::AccessMethodProcedureRelationId, None, [], now, |row| {
            is_users((*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_amproc>()).amproc)
        }) || catalog::scan(pg_sys::AccessMethodOperatorRelationId, None, [], now, |row| {
            let operator = (*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_amop>()).amopopr;
            operator.to_u32() >= pg_sys::FirstNormalObjectId
                && is_users(pg_sys::get_opcode(operator))
        })
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn changed(_arg: pg_sys::Datum, _cache: i32, hash: u32) {
    if hash != 0 || !super::shared_caches::is_forgetting() {
        CHANGES.set(CHANGES.get() + 1);
    }
}
