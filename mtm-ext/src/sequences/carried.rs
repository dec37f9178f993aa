//! Carries the last value of any node through an `ALTER SEQUENCE`, in which the server clears the place where it is noted.

use super::definitions::recorded;
use super::last_value;
use core::cell::RefCell;
use mtm_core::sequence::Definition;
use mtm_node::sequence_row::SequenceRow;
use pgrx::pg_sys::Oid;
use std::collections::{BTreeMap, BTreeSet};

thread_local! {
    /// Row and user's increment of the sequences that are being altered.
    static BEFORE: RefCell<BTreeMap<u32, (SequenceRow, i64)>> = const { RefCell::new(BTreeMap::new()) };
    /// Those of which the statement says where they go on.
    static RESTARTED: RefCell<BTreeSet<u32>> = const { RefCell::new(BTreeSet::new()) };
}

/// Before a locked sequence is altered. One statement may do that twice; the second time it has no record.
pub(super) fn note(relid: Oid, restarts: bool) {
    // One that failed may have left it there.
    RESTARTED.with_borrow_mut(|all| match restarts {
        true => all.insert(relid.to_u32()),
        false => all.remove(&relid.to_u32()),
    });
    if restarts {
        BEFORE.with_borrow_mut(|all| all.remove(&relid.to_u32()));
    } else if let Some(record) = recorded(relid) {
        let before = (last_value::row(relid), record.user.increment);
        BEFORE.with_borrow_mut(|all| all.insert(relid.to_u32(), before));
    }
}

/// Afterwards: the row from before if that still holds under the `new` definition, or else that of `now`.
pub(super) fn take(relid: Oid, new: &Definition, now: SequenceRow) -> SequenceRow {
    let holds = |(row, increment): &(SequenceRow, i64)| {
        now == row.own.into()
            && *increment == new.increment
            && !new.cycle
            && (new.min..=new.max).contains(&row.whole().last)
    };
    let before = BEFORE.with_borrow_mut(|all| all.remove(&relid.to_u32()));
    before.filter(holds).map_or(now, |(row, _)| row)
}

/// Afterwards: whether it was told where to go on.
pub(super) fn take_restart(relid: Oid) -> bool {
    RESTARTED.with_borrow_mut(|all| all.remove(&relid.to_u32()))
}

/// What statements have left that failed.
pub(super) fn forget() {
    BEFORE.take();
    RESTARTED.take();
}
