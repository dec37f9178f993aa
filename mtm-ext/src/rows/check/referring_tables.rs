//! Tables that refer to another, whatever becomes of their foreign key: a column's new type replaces it, and a detached
//! partition gets one of its own. The server looks at no row for either.

use super::by_query::Plans;
use super::foreign_keys::{self, Constraint};
use crate::pg::parse::elements;
use crate::pg::{compat, inheritance};
use crate::rows::error;
use pgrx::pg_sys::{self, Oid};
use std::collections::BTreeSet;

/// A table with rows of its own that refer to another.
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

    /// Checks all its rows against the foreign keys that are between the two by now.
    ///
    /// # Safety
    /// Inside a transaction with an active snapshot.
    pub(super) unsafe fn check(self, plans: &mut Plans) {
        // SAFETY: the caller's promise; the server's list is copied before any catalog is read.
        unsafe {
            let child = pg_sys::try_table_open(self.child.into(), pg_sys::RowShareLock as i32);
            if child.is_null() {
                return;
            }
            error::begin_row(self.child.into());
            let keys = elements::<pg_sys::ForeignKeyCacheInfo>(pg_sys::RelationGetFKeyList(child));
            let numbers: Vec<Oid> = keys.into_iter().map(|key| (*key).conoid).collect();
            pg_sys::table_close(child, pg_sys::NoLock as i32);
            for number in numbers {
                let is_meant = compat::foreign_key(number).is_some_and(|key| {
                    key.parent.to_u32() == self.parent && (key.is_validated || !self.was_validated)
                });
                if is_meant && let Some(constraint) = foreign_keys::load(number) {
                    foreign_keys::check_whole(&constraint, plans);
                }
            }
        }
    }
}
