//! Keeping the locks by which a commit knows what its transaction has written.
//!
//! What a cursor's functions lock belongs to the cursor. If that fails later, in a subtransaction, the server releases its
//! locks, and the rows that were written before stay. So a transaction takes them over before a subtransaction begins.

use crate::pg::xact;
use core::cell::RefCell;
use pgrx::pg_sys;
use std::collections::BTreeMap;

thread_local! {
    /// For each relation, the nest level that has taken its lock over.
    static KEPT: RefCell<BTreeMap<u32, i32>> = const { RefCell::new(BTreeMap::new()) };
}

/// A subtransaction has begun.
pub(super) fn part_begins() {
    // Also if nothing is written yet: a function in SQL runs its plan again without locking.
    // SAFETY: looks at this process' own portals.
    if unsafe { pg_sys::ThereAreNoReadyPortals() } {
        return;
    }
    // SAFETY: that function has not ended its scan of the portals, the only one of this subtransaction.
    unsafe { pg_sys::AtEOSubXact_HashTables(false, xact::nest_level()) };
    crate::ddl::note_writes_in_rewrites();
    // SAFETY: a subtransaction's resource owner has that of its parent above it.
    let parent = unsafe { pg_sys::ResourceOwnerGetParent(pg_sys::CurTransactionResourceOwner) };
    keep_for(xact::nest_level() - 1, parent);
    if xact::is_marked_replicable() {
        // Schema changes stay, too: nobody may write under the old names meanwhile.
        xact::lock_definitions_again(parent);
    }
}

/// Takes them over now, for who counts how often they are taken from here on.
pub fn keep() {
    // SAFETY: a variable of the transaction.
    keep_for(xact::nest_level(), unsafe { pg_sys::CurTransactionResourceOwner });
}

fn keep_for(level: i32, owner: pg_sys::ResourceOwner) {
    KEPT.with_borrow_mut(|kept| {
        for relation in xact::row_locked_relations() {
            kept.entry(relation.to_u32()).or_insert_with(|| {
                xact::lock_again(relation, pg_sys::RowExclusiveLock, owner);
                level
            });
        }
    });
}

/// A subtransaction ends.
pub(super) fn part_ended(rolled_back: bool) {
    let level = xact::nest_level();
    KEPT.with_borrow_mut(|kept| {
        kept.retain(|_, by| !rolled_back || *by < level);
        kept.values_mut().for_each(|by| *by = (level - 1).min(*by));
    });
}

/// The transaction has ended.
pub(super) fn transaction_ended() {
    KEPT.with_borrow_mut(BTreeMap::clear);
}
