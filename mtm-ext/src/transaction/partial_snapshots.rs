//! What snapshots are yet to show: transactions that were promised when they were taken, and change nothing that was read
//! with them so far (specs/adr/0123). Functions may read more.

use super::statement_hooks;
use crate::pg::callbacks::Postponed;
use core::cell::RefCell;
use pgrx::pg_sys::Snapshot;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Nobody tells when a snapshot is freed. Mostly the next one gets its address, and so its place here.
const MOST: usize = 256;

/// What one of them lacks.
#[derive(Debug)]
pub(super) struct Partial {
    pub(super) postponed: Postponed,
    /// The first number that no transaction had just before it was taken.
    pub(super) next: u32,
}

type BySnapshot = BTreeMap<Snapshot, Rc<Partial>>;

/// Those of the running transaction.
fn with_all<R>(body: impl FnOnce(&mut BySnapshot) -> R) -> R {
    thread_local! {
        static ALL: RefCell<(u32, BySnapshot)> = const { RefCell::new((0, BTreeMap::new())) };
    }
    let now = statement_hooks::transaction();
    ALL.with_borrow_mut(|(transaction, all)| {
        if core::mem::replace(transaction, now) != now {
            all.clear();
        }
        body(all)
    })
}

/// Whether this one may leave anything for later.
pub(super) fn has_room(snapshot: Snapshot) -> bool {
    with_all(|all| all.len() < MOST || all.contains_key(&snapshot))
}

pub(super) fn note(snapshot: Snapshot, partial: Partial) {
    with_all(|all| all.insert(snapshot, Rc::new(partial)));
}

/// What was noted last for this address. It stays so, since a wait may be canceled.
pub(super) fn of(snapshot: Snapshot) -> Rc<Partial> {
    let noted = with_all(|all| all.get(&snapshot).cloned());
    noted.expect("no snapshot outlives its transaction")
}
