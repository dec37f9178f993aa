//! Rows of COPY FROM: other nodes are asked for each value of a unique index or an exclusion constraint when it comes
//! to its index.
//!
//! COPY has neither a plan nor checks of policies. But each process has its own list of an index's functions, in which
//! ours takes the place of the one that inserts. If the server makes that list anew meanwhile, the votes decide.

use super::asked_indexes::places;
use super::entries::{Entry, excludes_rows};
use super::hashes::IndexHash;
use super::partitions::{LOCK, tables_of, with_relation};
use super::{Strength, callbacks, unique_values};
use crate::locks::shared_rows;
use crate::pg::callbacks::Policy;
use crate::pg::parse::{elements, oids, tag};
use crate::pg::{memory, next_hook};
use crate::transaction::statement_hooks;
use core::cell::{Cell, RefCell};
use pgrx::pg_sys::{self, IndexUniqueCheck, NodeTag, Oid};

static mut PREVIOUS: pg_sys::ProcessUtility_hook_type = None;

thread_local! {
    /// The transaction and subtransaction of the COPY that asks. After its error these are never the current ones again.
    static ASKING: Cell<Option<(u32, pg_sys::SubTransactionId)>> = const { Cell::new(None) };
    /// The indexes whose values it asks for.
    static INDEXES: RefCell<Vec<Oid>> = const { RefCell::new(Vec::new()) };
    /// The server's own function for each kind of index.
    static INSERTS: RefCell<Vec<(Oid, pg_sys::aminsert_function)>> = const { RefCell::new(Vec::new()) };
}

/// Installs the hook. Only in `_PG_init` under `shared_preload_libraries`.
pub fn init() {
    // SAFETY: at library load nothing runs beside us.
    unsafe {
        PREVIOUS = pg_sys::ProcessUtility_hook;
        pg_sys::ProcessUtility_hook = Some(utility);
    }
}

next_hook::utility_hook!(utility, run_utility);

unsafe fn run_utility(call: next_hook::Utility) {
    // SAFETY: the server's arguments; this frame has nothing to drop.
    unsafe {
        let stmt = (*call.pstmt).utilityStmt;
        let asks = tag(stmt) == NodeTag::T_CopyStmt && begin(stmt.cast());
        next_hook::utility(PREVIOUS, call);
        if asks {
            ASKING.set(None);
        }
    }
}

fn subtransaction() -> (u32, pg_sys::SubTransactionId) {
    // SAFETY: reads a variable.
    (statement_hooks::transaction(), unsafe { pg_sys::GetCurrentSubTransactionId() })
}

/// Before a COPY; whether it asks for values.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn begin(copy: *const pg_sys::CopyStmt) -> bool {
    let mut indexes = Vec::new();
    // SAFETY: a statement that is about to run. COPY FROM names a table.
    unsafe {
        if !(*copy).is_from || !(callbacks().locks_rows)() {
            return false;
        }
        // The statement's own lock, for which it may have to wait.
        let (lock, none) = (pg_sys::RowExclusiveLock.cast_signed(), core::ptr::null_mut());
        let missing_ok = pg_sys::RVROption::RVR_MISSING_OK;
        let named =
            pg_sys::RangeVarGetRelidExtended((*copy).relation, lock, missing_ok, None, none);
        if named != pg_sys::InvalidOid {
            // Only who may wait passes those who stand in line behind him.
            pg_sys::LockRelationOid(named, LOCK);
        }
        with_relation(named, |named| {
            for table in tables_of(named) {
                with_relation(table, |table| indexes.extend(watch(&*copy, named, table)));
            }
        });
    }
    let asks = !indexes.is_empty();
    if asks {
        INDEXES.set(indexes);
        ASKING.set(Some(subtransaction()));
    }
    asks
}

/// Gives our function to the indexes of a table in which rows of this COPY may meet others, and returns them.
///
/// # Safety
/// Both are open; the table is a partition of the named one, or the same.
unsafe fn watch(
    copy: &pg_sys::CopyStmt,
    named: pg_sys::Relation,
    table: pg_sys::Relation,
) -> Vec<Oid> {
    let mut watched = Vec::new();
    // SAFETY: the caller's promise. The list has names of columns. An index's functions are a copy that belongs to its
    // entry in this process's cache.
    unsafe {
        if !shared_rows::is_shared(table) {
            return watched;
        }
        let names = elements::<pg_sys::String>(copy.attlist).into_iter();
        let given: Vec<_> =
            names.map(|name| pg_sys::get_attnum((*named).rd_id, (*name).sval)).collect();
        let is_own = |column: i16| {
            !given.is_empty()
                && !given.contains(&column)
                && unique_values::is_default(named, column)
        };
        for relid in oids(pg_sys::RelationGetIndexList(table)) {
            with_relation(relid, |index| {
                if excludes_rows(index) && !places(index, table, named).into_iter().any(is_own) {
                    let before = (*(*index).rd_indam).aminsert.replace(insert);
                    if original(index).is_none() {
                        INSERTS.with_borrow_mut(|all| all.push(((*(*index).rd_rel).relam, before)));
                    }
                    watched.push(relid);
                }
            });
        }
    }
    watched
}

/// # Safety
/// The index is open.
unsafe fn original(index: pg_sys::Relation) -> pg_sys::aminsert_function {
    // SAFETY: the caller's promise.
    let kind = unsafe { (*(*index).rd_rel).relam };
    INSERTS.with_borrow(|all| all.iter().find(|(of, _)| *of == kind)?.1)
}

/// A plain frame: errors pass as they are.
unsafe extern "C-unwind" fn insert(
    index: pg_sys::Relation,
    values: *mut pg_sys::Datum,
    nulls: *mut bool,
    place: pg_sys::ItemPointer,
    table: pg_sys::Relation,
    check: IndexUniqueCheck::Type,
    is_unchanged: bool,
    about: *mut pg_sys::IndexInfo,
) -> bool {
    // SAFETY: the server's arguments. `watch` has noted its function when it put this one in its place.
    unsafe {
        if ASKING.get().is_some() && check != IndexUniqueCheck::UNIQUE_CHECK_EXISTING {
            lock(table, index, about, values, nulls);
        }
        original(index).unwrap_unchecked()(
            index,
            values,
            nulls,
            place,
            table,
            check,
            is_unchanged,
            about,
        )
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn lock(
    table: pg_sys::Relation,
    index: pg_sys::Relation,
    about: *const pg_sys::IndexInfo,
    values: *const pg_sys::Datum,
    nulls: *const bool,
) {
    let (asking, now) = (ASKING.get(), subtransaction());
    // SAFETY: reads the state of this process' transaction.
    let is_open = |(of, part)| of == now.0 && unsafe { pg_sys::SubTransactionIsActive(part) };
    if asking != Some(now) && asking.is_some_and(is_open) {
        // The row of a trigger with an exception handler, for which its own statement has asked.
        return;
    }
    if asking != Some(now) || !(callbacks().takes_values)() {
        return ASKING.set(None);
    }
    // SAFETY: an entry of this open index, with a value for each of its columns. No page is locked yet.
    unsafe {
        if !INDEXES.with_borrow(|all| all.contains(&(*index).rd_id)) {
            return;
        }
        let n = (*about).ii_NumIndexKeyAttrs as usize;
        let values = core::slice::from_raw_parts(values, n);
        let nulls = core::slice::from_raw_parts(nulls, n);
        if nulls.contains(&true) && !(*about).ii_NullsNotDistinct {
            return;
        }
        // The memory in use is that of the whole COPY.
        memory::in_scratch(|| match IndexHash::new(table, index, &*about) {
            Some(hash) => {
                let entry = Entry { table, index, about: &*about, values, nulls, replaces: None };
                entry.lock(&hash.of(values, nulls), Strength::NoKeyUpdate, Policy::Uncontested);
            }
            None => INDEXES.with_borrow_mut(|all| all.retain(|one| *one != (*index).rd_id)),
        });
    }
}
