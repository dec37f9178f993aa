//! Needy tables: their functions find what they name only on the whole path ([`super::function_rights`]). Trying finds
//! that out, and it holds until a function changes.

use crate::pg::catalog;
use core::cell::{Cell, RefCell};
use pgrx::pg_sys::Oid;
use std::collections::{BTreeSet, HashMap};

/// Of a table and its owner. What a transaction makes has another OID in each try.
type Name = [Vec<u8>; 2];

#[derive(Default)]
struct Tables {
    needy: BTreeSet<u32>,
    /// Those that this try has met, as they were named then.
    met: HashMap<Oid, Name>,
    /// Those that earlier tries have found needy.
    found: BTreeSet<Name>,
    tries_again: bool,
}

thread_local! {
    static TABLES: RefCell<Tables> = RefCell::default();
    static IS_OUTDATED: Cell<bool> = const { Cell::new(false) };
}

/// That counts from the next transaction on: what was planned with the whole path must not go on with the owner's rights.
pub(super) fn function_changed() {
    IS_OUTDATED.set(true);
}

/// A transaction begins, or another try of one.
pub(super) fn begin() {
    TABLES.with_borrow_mut(|tables| {
        tables.met.clear();
        if !core::mem::take(&mut tables.tries_again) {
            tables.found.clear();
        }
        if IS_OUTDATED.take() {
            tables.needy.clear();
        }
    });
}

/// Functions of a table are to be called: whether it is needy.
pub(super) fn meet(table: Oid, owner: Oid) -> bool {
    TABLES.with_borrow_mut(|tables| {
        let name = || [catalog::qualified_name(table), catalog::role_name(owner)];
        if tables.found.contains(tables.met.entry(table).or_insert_with(name)) {
            tables.needy.insert(table.to_u32());
        }
        tables.needy.contains(&table.to_u32())
    })
}

/// One of them has failed because something `is_missing`, or else forbidden: whether the transaction is to be tried again,
/// which it is at most twice for each table.
pub(super) fn failed(table: Oid, is_missing: bool) -> bool {
    TABLES.with_borrow_mut(|tables| {
        let Some(name) = tables.met.get(&table) else { return false };
        match tables.needy.remove(&table.to_u32()) {
            // What an earlier transaction has needed may be wrong for this one.
            true => !tables.found.contains(name),
            false => {
                is_missing
                    && tables.found.insert(name.clone())
                    && tables.needy.insert(table.to_u32())
            }
        }
    })
}

/// The next transaction of this process is the last one once more.
pub(crate) fn try_again() {
    TABLES.with_borrow_mut(|tables| tables.tries_again = true);
}
