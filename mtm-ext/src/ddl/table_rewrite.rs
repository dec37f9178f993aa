//! Table rewrites whose rows travel.
//!
//! Tables that ALTER TABLE rewrites with values that only their origin knows, and materialized
//! views: emptied on a peer, since the rows follow.

use super::permission_checks::{Right, locked};
use crate::pg::compat;
use crate::pg::flag::Flag;
use crate::pg::parse::oids;
use pgrx::pg_sys;
use std::cell::{Cell, RefCell};

thread_local! {
    /// Whether a table about to be rewritten must be emptied first.
    static EMPTYING: Cell<bool> = const { Cell::new(false) };
    /// What such statements have emptied whose rows are not all here yet.
    static EMPTIED: RefCell<Vec<pg_sys::Oid>> = const { RefCell::new(Vec::new()) };
}

/// While the result exists, tables are emptied just before they are rewritten, if that is `wanted`.
pub(super) fn emptying(wanted: bool) -> Flag {
    Flag::set(&EMPTYING, wanted)
}

/// All rows of rewritten tables are here. Returns these.
pub(crate) fn forget_emptied() -> Vec<pg_sys::Oid> {
    EMPTIED.take()
}

/// Whether a statement executed for a peer has emptied this table: its rows come back as the origin has
/// written them anew.
pub(crate) fn was_emptied(table: pg_sys::Oid) -> bool {
    EMPTIED.with_borrow(|emptied| emptied.contains(&table))
}

/// A relation was created. If it is the new home of a table being rewritten, the rows of that
/// table go now: the server takes its snapshot for copying them only afterwards.
///
/// The old rows are not looked at. They have the columns of before, while the catalog has those
/// of after.
pub(crate) fn created(relation: pg_sys::Oid) {
    if !EMPTYING.get() && super::session::compared().is_none() && !super::replicates() {
        return;
    }
    let Some(home) = home(relation) else { return };
    super::changed_objects::rewritten(home.of);
    // REFRESH CONCURRENTLY fills a temporary one, and then writes to the view.
    if home.permanent {
        super::writes_in_rewrites::begins(relation, home.of);
    }
    if !EMPTYING.get() || super::is_local(home.of) {
        return;
    }
    // SAFETY: the table is locked. The statement has not done so with a TOAST table, which autovacuum visits alone.
    let emptied = unsafe {
        let table = pg_sys::table_open(home.of, pg_sys::AccessExclusiveLock as i32);
        let persistence = (*(*table).rd_rel).relpersistence;
        // Each node rewrites its own rows of an unlogged table.
        let own = !home.permanent && persistence as u8 == pg_sys::RELPERSISTENCE_UNLOGGED;
        if !own {
            compat::set_new_files(table, persistence);
        }
        pg_sys::table_close(table, pg_sys::NoLock as i32);
        !own
    };
    if emptied {
        EMPTIED.with_borrow_mut(|emptied| emptied.push(home.of));
    }
}

/// A table's new home.
pub(super) struct Home {
    /// The table.
    pub(super) of: pg_sys::Oid,
    /// Whether what is written there goes to the log.
    pub(super) permanent: bool,
}

/// Whose new home `relation` is, if it is one. Its catalog row is too young for the caches.
pub(super) fn home(relation: pg_sys::Oid) -> Option<Home> {
    let mut key = pg_sys::ScanKeyData::default();
    // SAFETY: the key is ours; the function is the server's equality of OIDs.
    unsafe {
        pg_sys::ScanKeyInit(
            &raw mut key,
            pg_sys::Anum_pg_class_oid as i16,
            pg_sys::BTEqualStrategyNumber as u16,
            pg_sys::F_OIDEQ.into(),
            relation.into(),
        );
    }
    // SAFETY: pg_class may be opened in any transaction; closed below.
    let classes =
        unsafe { pg_sys::table_open(pg_sys::RelationRelationId, pg_sys::AccessShareLock as i32) };
    // SAFETY: the self snapshot sees what this command wrote; the key is valid during the scan.
    let scan = unsafe {
        pg_sys::systable_beginscan(
            classes,
            pg_sys::ClassOidIndexId.into(),
            true,
            &raw mut pg_sys::SnapshotSelfData,
            1,
            &raw mut key,
        )
    };
    // SAFETY: the scan is open.
    let tuple = unsafe { pg_sys::systable_getnext(scan) };
    // SAFETY: a row of pg_class has this layout.
    let found = unsafe {
        (!tuple.is_null()).then(|| {
            let class = pg_sys::GETSTRUCT(tuple).cast::<pg_sys::FormData_pg_class>();
            ((*class).relrewrite, (*class).relpersistence as u8)
        })
    };
    // SAFETY: ends what was begun above.
    unsafe { pg_sys::systable_endscan(scan) };
    // SAFETY: likewise.
    unsafe { pg_sys::table_close(classes, pg_sys::AccessShareLock as i32) };
    let (of, persistence) = found.filter(|(of, _)| *of != pg_sys::InvalidOid)?;
    Some(Home { of, permanent: persistence == pg_sys::RELPERSISTENCE_PERMANENT })
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" {
    fn SetMatViewPopulatedState(relation: pg_sys::Relation, newstate: bool);
}

/// Marks a materialized view as populated, emptying it first if `empty`.
///
/// # Safety
/// `view` names a materialized view and lives during the call.
pub(crate) unsafe fn refill(view: *const pg_sys::RangeVar, empty: bool) {
    let lock = pg_sys::AccessExclusiveLock as i32;
    // SAFETY: as the caller promises; an error is raised for a missing relation.
    let relation =
        unsafe { pg_sys::table_open(locked(view, lock, Right::Refresh), pg_sys::NoLock as i32) };
    // SAFETY: an open relation has a valid catalog row.
    if unsafe { (*(*relation).rd_rel).relkind } as u8 != pg_sys::RELKIND_MATVIEW {
        pgrx::ereport!(
            ERROR,
            pgrx::PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            "the materialized view has been replaced by something else meanwhile"
        );
    }
    if empty {
        give_new_files(relation);
        validate_indexes(relation);
        // SAFETY: it is open.
        crate::rows::refreshed::begin(unsafe { (*relation).rd_id });
    }
    // SAFETY: it is a materialized view, locked exclusively.
    unsafe { SetMatViewPopulatedState(relation, true) };
    // SAFETY: opened above; the lock stays until the end of the transaction.
    unsafe { pg_sys::table_close(relation, pg_sys::NoLock as i32) };
    // SAFETY: inside a transaction; makes the new state visible to what follows.
    unsafe { pg_sys::CommandCounterIncrement() };
}

/// The origin's REFRESH has made them all valid. Emptying does not do that to unique ones.
fn validate_indexes(view: pg_sys::Relation) {
    // SAFETY: the view is open, empty and locked exclusively.
    unsafe {
        pg_sys::CommandCounterIncrement();
        for index in oids(pg_sys::RelationGetIndexList(view)) {
            if !pg_sys::get_index_isvalid(index) {
                compat::rebuild_index(index, true);
            }
        }
    }
}

/// Empties a relation that we hold exclusively; the old files come back if the transaction aborts.
fn give_new_files(relation: pg_sys::Relation) {
    // SAFETY: an open relation has a valid catalog row.
    let (id, class) = unsafe { ((*relation).rd_id, (*relation).rd_rel) };
    // SAFETY: as above.
    let (toast, persistence) = unsafe { ((*class).reltoastrelid, (*class).relpersistence) };
    // SAFETY: locked exclusively and used by nobody.
    unsafe { compat::set_new_files(relation, persistence) };
    if toast != pg_sys::InvalidOid {
        // SAFETY: the relation owns its TOAST table.
        let toast = unsafe { pg_sys::table_open(toast, pg_sys::AccessExclusiveLock as i32) };
        // SAFETY: locked exclusively just now.
        unsafe { compat::set_new_files(toast, persistence) };
        // SAFETY: opened above; the lock stays.
        unsafe { pg_sys::table_close(toast, pg_sys::NoLock as i32) };
    }
    // SAFETY: rebuilds the indexes of an empty relation.
    unsafe { compat::rebuild_indexes(id) };
}
