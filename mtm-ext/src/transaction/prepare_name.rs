//! The name of a user's PREPARE TRANSACTION stays his until the server has prepared.
//!
//! His [reservation](super::prepare_reservation) is given back right before that, when the members have decided. A
//! session of any database that took the name then would make that fail. So each of them first takes a lock for it.

use core::cell::Cell;
use core::ffi::CStr;
use pgrx::pg_sys::{self, LOCKTAG};
use std::ffi::CString;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

const MODE: pg_sys::LOCKMODE = pg_sys::ExclusiveLock as _;

/// What a name is locked for.
const PREPARES: u16 = 0;
const ENDS: u16 = 1;

thread_local! {
    static NAME: Cell<Option<CString>> = const { Cell::new(None) };
    static HELD: Cell<Option<LOCKTAG>> = const { Cell::new(None) };
}

/// A statement says it.
pub fn note(name: &CStr) {
    NAME.set(Some(name.to_owned()));
}

/// Before anything else of a PREPARE; the server's ERROR if another session is about to use the name.
pub(super) fn lock() {
    let Some(name) = NAME.take() else { return };
    let tag = tag(&name, PREPARES);
    // SAFETY: a lock of the session, which PREPARE leaves with it.
    let got = unsafe { pg_sys::LockAcquire(&raw const tag, MODE, true, true) };
    if got == pg_sys::LockAcquireResult::LOCKACQUIRE_NOT_AVAIL {
        let message =
            format!("transaction identifier \"{}\" is already in use", name.to_string_lossy());
        crate::report::error(pgrx::PgSqlErrorCode::ERRCODE_DUPLICATE_OBJECT, message, "", "");
    }
    HELD.set(Some(tag));
}

/// The transaction is prepared, or rolled back.
pub(super) fn unlock() {
    if let Some(tag) = HELD.take() {
        // SAFETY: taken above; an abort releases it only after its callbacks.
        unsafe { pg_sys::LockRelease(&raw const tag, MODE, true) };
    }
}

/// Keeps other sessions from ending a prepared transaction of this name, until the running one ends.
pub fn lock_end(name: &CStr) {
    let tag = tag(name, ENDS);
    // SAFETY: inside a transaction.
    unsafe { pg_sys::LockAcquire(&raw const tag, MODE, false, false) };
}

/// It has turned out to be the cluster's, whose members agree on who ends it.
pub fn unlock_end(name: &CStr) {
    let tag = tag(name, ENDS);
    // SAFETY: taken by the same statement.
    unsafe { pg_sys::LockRelease(&raw const tag, MODE, false) };
}

fn tag(name: &CStr, purpose: u16) -> LOCKTAG {
    let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(name);
    LOCKTAG {
        locktag_field1: 0,
        locktag_field2: (hash >> 32) as u32,
        locktag_field3: hash as u32,
        locktag_field4: purpose,
        locktag_type: pg_sys::LockTagType::LOCKTAG_USERLOCK as u8,
        locktag_lockmethodid: pg_sys::DEFAULT_LOCKMETHOD as u8,
    }
}
