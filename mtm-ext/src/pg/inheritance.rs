//! What inherits from a table. Nothing is locked: the server's own search fails then at one that is dropped meanwhile.

use super::catalog;
use pgrx::pg_sys::{self, Oid};
use std::collections::HashSet;

/// A row of `pg_inherits`.
#[repr(C)]
pub struct Child {
    /// The table.
    pub oid: Oid,
    _parent: Oid,
    _number: i32,
    /// It is a partition that is being detached.
    pub is_leaving: bool,
}

/// The children of a table, in the order in which the server locks them. Inside a transaction.
pub fn children(parent: Oid) -> Vec<Child> {
    const INHERITS: u32 = 2611;
    const BY_PARENT: u32 = 2187;
    let (mut all, now) = (Vec::new(), core::ptr::null_mut());
    // SAFETY: a row ends before the padding of the structure, so fields are read one by one.
    unsafe {
        catalog::scan(INHERITS.into(), Some(BY_PARENT.into()), [(2, parent)], now, |row| {
            all.push(Child { ..*pg_sys::GETSTRUCT(row).cast::<Child>() });
            false
        });
    }
    all.sort_unstable_by_key(|child| child.oid.to_u32());
    all
}

/// These tables and all that inherit from them.
pub fn with_children(tables: Vec<Oid>) -> Vec<Oid> {
    walk(tables, |_| true)
}

/// The same without partitions that are being detached, as statements see it.
pub fn with_attached(table: Oid) -> Vec<Oid> {
    walk(vec![table], |child| !child.is_leaving)
}

fn walk(mut all: Vec<Oid>, is_wanted: fn(&Child) -> bool) -> Vec<Oid> {
    let (mut seen, mut next) = (all.iter().copied().collect::<HashSet<_>>(), 0);
    while let Some(&parent) = all.get(next) {
        next += 1;
        let found = children(parent).into_iter().filter(is_wanted).map(|child| child.oid);
        all.extend(found.filter(|child| seen.insert(*child)));
    }
    all
}
