//! The tables whose indexes call functions of users.

use crate::pg::parse::oids;
use crate::pg::{catalog, compat, xact};
use crate::rows::invalidation;
use core::cell::RefCell;
use pgrx::pg_sys::{self, Oid};

/// `pg_depend`, its index by what is needed, and the column with the catalog of that.
const DEPENDENCIES: u32 = 2608;
const BY_NEEDED: u32 = 2674;
const NEEDED: i16 = 4;
/// Its index by what depends, which is named by its first two columns.
const BY_DEPENDENT: u32 = 2673;
const CALLED: [Oid; 2] = [pg_sys::ProcedureRelationId, pg_sys::OperatorRelationId];

thread_local! {
    /// They and the tables of which they are partitions, sorted; and how many changes were known then.
    static FOUND: RefCell<(Option<u64>, Vec<u32>)> = const { RefCell::new((None, Vec::new())) };
}

/// Whether there are any. Inside a transaction.
pub(super) fn exist() -> bool {
    with_all(|all| !all.is_empty())
}

/// Whether rows that are written to this table may come to one, here and on other nodes. Inside a transaction.
pub(super) fn include(table: Oid) -> bool {
    with_all(|all| all.binary_search(&table.to_u32()).is_ok())
        && xact::is_logged_table(table)
        && !crate::ddl::is_local(table)
}

fn with_all(look: impl FnOnce(&[u32]) -> bool) -> bool {
    let changes = Some(invalidation::changes());
    FOUND.with_borrow_mut(|found| {
        if found.0 != changes {
            // Finding them all reads a row for each trigger, too, and every temporary table is a change.
            let matters = |one: &u32| found.1.binary_search(one).is_ok() || calls((*one).into());
            if found
                .0
                .and_then(invalidation::changed_since)
                .is_none_or(|all| all.iter().any(matters))
            {
                found.1 = find();
            }
            found.0 = changes;
        }
        look(&found.1)
    })
}

/// Whether a relation needs a user's function or operator, as such an index does.
fn calls(relation: Oid) -> bool {
    let (key, mut calls) = ([(1, pg_sys::RelationRelationId), (2, relation)], false);
    // SAFETY: inside a transaction; up to what is needed, a row's columns have four bytes each.
    unsafe {
        catalog::scan(
            DEPENDENCIES.into(),
            Some(BY_DEPENDENT.into()),
            key,
            core::ptr::null_mut(),
            |row| {
                let [.., needed] = *pg_sys::GETSTRUCT(row).cast::<[Oid; NEEDED as usize]>();
                calls = CALLED.contains(&needed);
                calls
            },
        );
    }
    calls
}

/// From the functions to the tables: few indexes have any, and a table may have thousands of partitions.
fn find() -> Vec<u32> {
    let mut relations = Vec::new();
    for class in CALLED {
        let (depend, by_needed, key) = (DEPENDENCIES.into(), BY_NEEDED.into(), [(NEEDED, class)]);
        // SAFETY: inside a transaction; a row begins with the catalog and the number of what depends. There is none
        // for what is built in.
        unsafe {
            catalog::scan(depend, Some(by_needed), key, core::ptr::null_mut(), |row| {
                let [class, object] = *pg_sys::GETSTRUCT(row).cast::<[Oid; 2]>();
                if class == pg_sys::RelationRelationId {
                    relations.push(object);
                }
                false
            });
        }
    }
    let mut tables = Vec::new();
    for relation in relations {
        // SAFETY: catalog look-ups inside a transaction; 0 for what is no index, or gone.
        unsafe {
            let table = pg_sys::IndexGetRelation(relation, true);
            if table != pg_sys::InvalidOid {
                tables.push(table.to_u32());
                let above = oids(compat::get_partition_ancestors(table));
                tables.extend(above.into_iter().map(Oid::to_u32));
            }
        }
    }
    tables.sort_unstable();
    tables.dedup();
    tables
}
