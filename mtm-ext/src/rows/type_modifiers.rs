//! Values are read without the lengths and precisions of the domains and fields within their type.
//!
//! A stored value need not fit these: the server trusts casts and column definition lists. Input functions would round it to
//! what no check has seen. They find the modifiers in the type cache of this process, so there they are hidden meanwhile.

use super::{nested_types, types};
use pgrx::pg_sys::{self, Oid, TupleDesc, TypeCacheEntry};

/// The domains and composite types with modifiers within a type.
pub(super) struct Modifiers(Vec<Oid>);

impl Modifiers {
    /// # Safety
    /// Inside a transaction; the type exists.
    pub(super) unsafe fn within(of: Oid) -> Self {
        // SAFETY: the caller's promise; nothing is looked up while a descriptor is read.
        unsafe {
            let mut all = nested_types::within(of, |one| nested_types::columns(one));
            all.retain(|one| match &*entry(*one) {
                it if it.typtype as u8 == pg_sys::TYPTYPE_DOMAIN => it.domainBaseTypmod != -1,
                it => {
                    !it.tupDesc.is_null()
                        && types::attributes(it.tupDesc).iter().any(|field| field.atttypmod != -1)
                }
            });
            Self(all)
        }
    }

    /// Runs `read` without them: again, if the server has renewed a descriptor meanwhile.
    ///
    /// # Safety
    /// As [`Self::within`].
    pub(super) unsafe fn hidden<R>(&self, mut read: impl FnMut() -> R) -> R {
        loop {
            // SAFETY: the caller's promise.
            let hidden: Vec<_> = self.0.iter().map(|one| unsafe { Hidden::begin(*one) }).collect();
            let value = read();
            if hidden.iter().all(Hidden::holds) {
                return value;
            }
            pgrx::check_for_interrupts!();
        }
    }
}

/// # Safety
/// Inside a transaction; the type exists.
unsafe fn entry(of: Oid) -> *mut TypeCacheEntry {
    let wanted = pg_sys::TYPECACHE_TUPDESC | pg_sys::TYPECACHE_DOMAIN_BASE_INFO;
    // SAFETY: the caller's promise. The server loads what the kind of type has.
    unsafe { pg_sys::lookup_type_cache(of, wanted.cast_signed()) }
}

/// What an entry had. Entries stay where they are as long as the process lives.
enum Hidden {
    /// The server sets this modifier once.
    Domain { entry: *mut TypeCacheEntry, modifier: i32 },
    /// A relation shares `real`, so the entry has a copy. We have one reference to each.
    Fields { entry: *mut TypeCacheEntry, real: TupleDesc, copy: TupleDesc },
}

impl Hidden {
    /// # Safety
    /// Inside a transaction; it is a domain or a composite type.
    unsafe fn begin(of: Oid) -> Self {
        // SAFETY: the caller's promise. The copy is counted and lives where the server has those that it frees itself.
        unsafe {
            let entry = entry(of);
            let real = (*entry).tupDesc;
            if real.is_null() {
                return Self::Domain {
                    entry,
                    modifier: core::mem::replace(&mut (*entry).domainBaseTypmod, -1),
                };
            }
            let before = pg_sys::MemoryContextSwitchTo(pg_sys::CacheMemoryContext);
            let copy = pg_sys::CreateTupleDescCopy(real);
            pg_sys::MemoryContextSwitchTo(before);
            let fields = types::attributes(copy);
            let (first, count) = (
                copy.cast::<pg_sys::FormData_pg_attribute>().with_addr(fields.as_ptr().addr()),
                fields.len(),
            );
            (0..count).for_each(|at| (*first.add(at)).atttypmod = -1);
            (*copy).tdrefcount = 2;
            (*entry).tupDesc = copy;
            Self::Fields { entry, real, copy }
        }
    }

    fn holds(&self) -> bool {
        match *self {
            Self::Domain { .. } => true,
            // SAFETY: entries stay.
            Self::Fields { entry, copy, .. } => copy == unsafe { (*entry).tupDesc },
        }
    }
}

impl Drop for Hidden {
    fn drop(&mut self) {
        // SAFETY: entries stay. One that the server has renewed has given up its reference to the copy.
        unsafe {
            match *self {
                Self::Domain { entry, modifier } => (*entry).domainBaseTypmod = modifier,
                Self::Fields { entry, real, copy } => {
                    release(if self.holds() {
                        core::mem::replace(&mut (*entry).tupDesc, real)
                    } else {
                        real
                    });
                    release(copy);
                }
            }
        }
    }
}

/// # Safety
/// The caller has a reference to it, of which no resource owner knows.
unsafe fn release(desc: TupleDesc) {
    // SAFETY: as the type cache gives up its own.
    unsafe {
        (*desc).tdrefcount -= 1;
        if (*desc).tdrefcount == 0 {
            pg_sys::FreeTupleDesc(desc);
        }
    }
}
