//! Whether a look at a statement has done nothing but read it and the catalog.
//!
//! Only then can its error be put off without a rollback. Already a constant of a domain calls functions, which may fail
//! with a page locked or parallel workers under way.

use crate::pg::spi;
use core::cell::Cell;
use pgrx::pg_sys;

thread_local! {
    static IS_HARMLESS: Cell<bool> = const { Cell::new(false) };
}

/// A look that is under way, with what the one around it was.
pub(super) struct Look(bool);

impl Look {
    pub(super) fn begin() -> Self {
        Self(IS_HARMLESS.replace(true))
    }
}

impl Drop for Look {
    fn drop(&mut self) {
        IS_HARMLESS.set(self.0 && is_harmless());
    }
}

/// So far.
pub(super) fn is_harmless() -> bool {
    IS_HARMLESS.get()
}

/// The look, if there is one, is about to do more.
pub(super) fn does_more() {
    IS_HARMLESS.set(false);
}

/// A function is about to be called.
pub(super) fn calls(function: pg_sys::Oid) {
    // SAFETY: a cache look-up inside a transaction.
    let is_immutable =
        || unsafe { pg_sys::func_volatile(function) } as u8 == pg_sys::PROVOLATILE_IMMUTABLE;
    let is_built_in = function.to_u32() < pg_sys::FirstNormalObjectId;
    if is_harmless() && !(is_built_in && (spi::is_running() || is_immutable())) {
        does_more();
    }
}
