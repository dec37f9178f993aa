//! Lenience: a unique index takes duplicates from other nodes until all have built theirs.
//!
//! A statement there could not know of the index, and its rows come at COMMIT. The session that builds the index here
//! grants this, ends it, and then looks for duplicates. It is said by locks, so it never outlives that session. See
//! specs/adr/0310.

use crate::pg::{shmem, xact};
use core::sync::atomic::Ordering;
use pgrx::pg_sys::{self, LockAcquireResult, Oid};
use std::cell::{Cell, RefCell};

/// The mode of those who build. It conflicts with [`ASKS`], and neither with itself.
const SAYS: pg_sys::LOCKMODE = pg_sys::RowExclusiveLock.cast_signed();
const ASKS: pg_sys::LOCKMODE = pg_sys::ShareLock.cast_signed();

/// What a lock says of an index.
#[derive(Clone, Copy)]
enum Sign {
    /// It may have duplicates. One session at most says so.
    Granted,
    /// It takes no more. Transactions that may add some keep this from being said.
    Ended,
}

thread_local! {
    static SAID: RefCell<Vec<pg_sys::LOCKTAG>> = const { RefCell::new(Vec::new()) };
    /// The count of duplicates when this session granted it.
    static BEFORE: Cell<Option<u64>> = const { Cell::new(None) };
}

impl Sign {
    fn tag(self, index: Oid) -> pg_sys::LOCKTAG {
        pg_sys::LOCKTAG {
            locktag_field1: xact::my_database(),
            locktag_field2: index.to_u32(),
            locktag_field3: 0,
            locktag_field4: self as u16,
            locktag_type: pg_sys::LockTagType::LOCKTAG_USERLOCK as u8,
            // Only these does the server release when an idle session ends.
            locktag_lockmethodid: pg_sys::USER_LOCKMETHOD as u8,
        }
    }

    fn say(self, index: Oid) {
        let tag = self.tag(index);
        // SAFETY: inside a transaction; the server copies the tag.
        unsafe { pg_sys::LockAcquire(&raw const tag, SAYS, true, false) };
        SAID.with_borrow_mut(|said| said.push(tag));
    }

    /// Keeps others from saying it during this transaction; `false` if one does already.
    fn hold_off(self, index: Oid) -> bool {
        // SAFETY: inside a transaction; the server copies the tag, and does not wait.
        let got = unsafe { pg_sys::LockAcquire(&self.tag(index), ASKS, false, true) };
        got != LockAcquireResult::LOCKACQUIRE_NOT_AVAIL
    }
}

/// Whether another session has granted it, and has not found the index free of duplicates since.
pub(super) fn is_granted(index: Oid) -> bool {
    let is_free = Sign::Granted.hold_off(index);
    if is_free {
        // SAFETY: the lock that was just taken.
        unsafe { pg_sys::LockRelease(&Sign::Granted.tag(index), ASKS, false) };
    }
    !is_free
}

/// Whether the transaction that is being applied may put duplicates into an invalid index.
pub(crate) fn applies(index: Oid) -> bool {
    // Twice: it may have been ended and forgotten in between.
    is_granted(index) && Sign::Ended.hold_off(index) && is_granted(index)
}

/// It may have done so. One count serves all indexes: too much costs only a needless search.
pub(crate) fn note_duplicate() {
    shmem::header().duplicates_taken.fetch_add(1, Ordering::AcqRel);
}

fn duplicates() -> u64 {
    shmem::header().duplicates_taken.load(Ordering::Acquire)
}

/// Before writers keep the index up to date. Its table stays locked against other builders until it has all rows.
pub(super) fn grant(index: Oid) {
    BEFORE.set(Some(duplicates()));
    Sign::Granted.say(index);
}

/// Ends it, whoever has granted it, and waits for those who have used it. Returns whether there may be duplicates.
pub(super) fn end(index: Oid) -> bool {
    Sign::Ended.say(index);
    BEFORE.get() != Some(duplicates())
}

/// This session's statement is over.
pub(super) fn forget() {
    BEFORE.set(None);
    // In the order of taking, or it would be granted again for a moment.
    for tag in SAID.take() {
        // SAFETY: taken by `say`, for the session.
        unsafe { pg_sys::LockRelease(&raw const tag, SAYS, true) };
    }
}
