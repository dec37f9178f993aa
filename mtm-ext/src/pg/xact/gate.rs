//! A gate that writers of a database pass while their server is no node. It is closed from when the servers of a new
//! cluster are compared until they are nodes.
//!
//! It is a lock, so who closes it waits for those that have passed, and it opens when his session ends.

use super::my_database;
use pgrx::pg_sys::{self, LockAcquireResult};

/// Stands for what all databases have in common.
const SHARED: u32 = 0;

/// Takes an advisory lock of a third kind, which no function of the server can name.
fn lock(database: u32, mode: u32, for_session: bool) -> bool {
    let tag = pg_sys::LOCKTAG {
        locktag_field1: database,
        locktag_field2: 0,
        locktag_field3: 0,
        locktag_field4: 3,
        locktag_type: pg_sys::LockTagType::LOCKTAG_ADVISORY as u8,
        locktag_lockmethodid: pg_sys::USER_LOCKMETHOD as u8,
    };
    // SAFETY: inside a transaction; the server copies the tag.
    let got = unsafe {
        pg_sys::LockAcquire(&raw const tag, mode.cast_signed(), for_session, !for_session)
    };
    got != LockAcquireResult::LOCKACQUIRE_NOT_AVAIL
}

/// Whether it is open. Then it stays so until this transaction ends.
pub fn pass_gate() -> bool {
    lock(my_database(), pg_sys::ShareLock, false)
}

/// The same for who changes roles, in any database.
pub fn pass_gate_of_roles() -> bool {
    lock(SHARED, pg_sys::ShareLock, false)
}

/// Closes it until this session ends, or gives up its advisory locks.
pub fn close_gate() {
    lock(SHARED, pg_sys::ExclusiveLock, true);
    lock(my_database(), pg_sys::ExclusiveLock, true);
}
