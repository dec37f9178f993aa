//! Tables that refer to another, whatever becomes of their foreign key: a column's new type replaces it, and a detached
//! partition gets one of its own. The server looks at no row for either.

use super::by_query::Plans;
use super::foreign_keys::{self, Constraint};
use super::rules::{Want, rules};
use crate::ddl::has_own_rows;
use crate::pg::{catalog, inheritance};
use crate::rows::error;
use pgrx::pg_sys::{self, Oid};
use std::collections::BTreeSet;

/// `pg_constraint`, and its index by number.
const CONSTRAINTS: (u32, u32) = (2606, 2667);

/// A table that is not partitioned, and refers to another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Referring {
    child: u32,
    parent: u32,
    /// If so, a key that is NOT VALID has not come from it.
    was_validated: bool,
}

impl Referring {
    /// Those of a foreign key. Inside a transaction.
    pub(super) fn all(constraint: &Constraint) -> BTreeSet<Self> {
        let key = &constraint.declared;
        let (parent, was_validated) = (key.parent.to_u32(), key.is_validated);
        let has_rows = |one: &Oid| super::by_query::relkind(*one) == pg_sys::RELKIND_RELATION;
        let tables = inheritance::with_attached(key.child).into_iter().filter(has_rows);
        tables.map(|one| Self { child: one.to_u32(), parent, was_validated }).collect()
    }

    /// Those in which the rewrite of a table may have left orphans that its origin could not see, as one side of their
    /// key has each node's own rows. Inside a transaction that has locked the table.
    pub(super) fn unknown_to_origin(table: Oid) -> Vec<Self> {
        // SAFETY: look-ups inside a transaction. A key whose columns get other values is made anew.
        let changed = enforced_keys(table).filter_map(|number| unsafe {
            (has_own_rows(table) || catalog::has_written(CONSTRAINTS, (1, number), |_| true))
                .then(|| foreign_keys::load(number))?
        });
        let unknown = |constraint: Constraint| {
            let parents = inheritance::with_attached(constraint.declared.parent);
            let has_own_parents = parents.into_iter().any(has_own_rows);
            Self::all(&constraint).into_iter().filter(move |one| {
                one.was_validated && (has_own_parents || has_own_rows(one.child.into()))
            })
        };
        changed.flat_map(unknown).collect()
    }

    /// Checks all its rows against the foreign keys that are between the two by now.
    ///
    /// # Safety
    /// Inside a transaction with an active snapshot.
    pub(super) unsafe fn check(self, plans: &mut Plans) {
        error::begin_row(self.child.into());
        for number in enforced_keys(self.child.into()) {
            // SAFETY: the caller's promise.
            unsafe {
                let is_meant = |Constraint { key, .. }: &Constraint| {
                    (key.child.to_u32(), key.parent.to_u32()) == (self.child, self.parent)
                        && (key.is_validated || !self.was_validated)
                };
                if let Some(constraint) = foreign_keys::load(number).filter(is_meant) {
                    foreign_keys::check_whole(&constraint, plans);
                }
            }
        }
    }
}

/// The foreign keys from and to a table that have triggers there; none if it is gone. Inside a transaction.
fn enforced_keys(table: Oid) -> impl Iterator<Item = Oid> {
    let mut numbers = BTreeSet::new();
    // SAFETY: the triggers of an open table are read before any catalog is.
    unsafe {
        let rel = pg_sys::try_table_open(table, pg_sys::AccessShareLock as i32);
        if !rel.is_null() {
            let keys = rules((*rel).trigdesc.as_ref())
                .into_iter()
                .filter(|rule| rule.want != Want::Unique);
            numbers.extend(keys.map(|rule| rule.number.to_u32()));
            pg_sys::table_close(rel, pg_sys::NoLock as i32);
        }
    }
    numbers.into_iter().map(Oid::from)
}
