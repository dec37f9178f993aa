//! The replicated steps, as an apply worker executes them.

use super::removal::{address, remove};
use super::steps::{is_complete, keep_name, table_of, target};
use super::{detach, leftovers};
use crate::ddl::applying::replays;
use crate::ddl::permission_checks::{Right, check, locked};
use crate::ddl::{changed_objects, skip_statement, touched_relations};
use crate::pg::index_state::IndexState;
use crate::pg::parse::{elements, tag};
use crate::pg::{compat, rights, session, sqlrun};
use crate::rows::{self, function_rights};
use mtm_logrep::ddl::Flags;
use mtm_node::protocol::Protocol;
use pgrx::pg_sys::{self, IndexStateFlagsAction, NodeTag};
use std::ffi::{CStr, CString, c_char};

#[pgrx::pg_guard]
unsafe extern "C-unwind" {
    /// `commands/cluster.h`.
    fn make_new_heap(
        old: pg_sys::Oid,
        tablespace: pg_sys::Oid,
        access_method: pg_sys::Oid,
        persistence: c_char,
        lock: pg_sys::LOCKMODE,
    ) -> pg_sys::Oid;
    /// `parser/parse_utilcmd.h`.
    fn transformIndexStmt(
        relation: pg_sys::Oid,
        stmt: *mut pg_sys::IndexStmt,
        text: *const c_char,
    ) -> *mut pg_sys::IndexStmt;
}

/// Executes a step; `false` if the statement is none.
///
/// # Safety
/// `raw` is a fresh tree of `text`.
pub(in super::super) unsafe fn apply(raw: *mut pg_sys::RawStmt, text: &CStr, flags: Flags) -> bool {
    // Nodes of before built such an index like any other.
    if flags.has(Flags::NOT_CONCURRENTLY) {
        return false;
    }
    // SAFETY: each arm reads the node as what its tag says.
    unsafe {
        let stmt = (*raw).stmt;
        match tag(stmt) {
            NodeTag::T_IndexStmt if (*stmt.cast::<pg_sys::IndexStmt>()).concurrent => {
                create(stmt.cast(), text);
            }
            NodeTag::T_ReindexStmt => {
                let index = existing(stmt);
                check(index, Right::Rebuild, pg_sys::GetUserId());
                make_valid(index, false);
            }
            NodeTag::T_DropStmt => return drop(stmt.cast(), flags),
            _ => match detach::read(stmt) {
                Some((detach::Step::Leave, table, partition)) => {
                    detach::leave_out(table, partition)
                }
                Some((detach::Step::Finalize, ..)) => {
                    detach::wait_for_nobody();
                    return false;
                }
                None => return false,
            },
        }
    }
    true
}

/// Whether a new index is about whole rows. Their type belongs to the table, and [`create`] has another one.
///
/// # Safety
/// `stmt` is a CREATE INDEX that nobody has analysed yet.
pub(super) unsafe fn needs_whole_rows(stmt: *const pg_sys::IndexStmt, text: &CStr) -> bool {
    let lock = pg_sys::AccessShareLock as i32;
    let (flags, none) = (pg_sys::RVROption::RVR_MISSING_OK, core::ptr::null_mut());
    // SAFETY: the caller's promise; a copy is analysed, while the table is locked.
    unsafe {
        let table = pg_sys::RangeVarGetRelidExtended((*stmt).relation, lock, flags, None, none);
        if table == pg_sys::InvalidOid || crate::ddl::if_exists::makes_no_index(stmt) {
            return false;
        }
        let copy = pg_sys::copyObjectImpl(stmt.cast()).cast();
        let stmt = transformIndexStmt(table, copy, text.as_ptr());
        let mut columns = core::ptr::null_mut();
        pg_sys::pull_varattnos((*stmt).whereClause, 1, &raw mut columns);
        for element in elements::<pg_sys::IndexElem>((*stmt).indexParams) {
            pg_sys::pull_varattnos((*element).expr, 1, &raw mut columns);
        }
        pg_sys::UnlockRelationOid(table, lock);
        pg_sys::bms_is_member(-pg_sys::FirstLowInvalidHeapAttributeNumber, columns)
    }
}

/// The same; an ERROR as the server's if it does not exist.
unsafe fn existing(stmt: *const pg_sys::Node) -> pg_sys::Oid {
    // SAFETY: the caller's promise; without MISSING_OK the server says what is missing.
    unsafe {
        target(stmt).unwrap_or_else(|| {
            let name = (*stmt.cast::<pg_sys::ReindexStmt>()).relation;
            let none = core::ptr::null_mut();
            pg_sys::RangeVarGetRelidExtended(name, pg_sys::NoLock as i32, 0, None, none)
        })
    }
}

/// Writes the index into the catalog, invalid and empty, beside those who write to its table.
///
/// The server does that only within a statement that commits in between. What it offers is to copy
/// an index without its rows; so it is defined on an empty twin of the table first.
unsafe fn create(stmt: *mut pg_sys::IndexStmt, text: &CStr) {
    let lock = pg_sys::ShareUpdateExclusiveLock as i32;
    // SAFETY: a fresh tree of the parser; relations are closed as they were opened, and what was
    // written is made visible to the next step.
    unsafe {
        let table = locked((*stmt).relation, lock, Right::Alter);
        let relation = pg_sys::table_open(table, pg_sys::NoLock as i32);
        let method = (*(*relation).rd_rel).relam;
        let permanent = pg_sys::RELPERSISTENCE_PERMANENT as c_char;
        let twin = make_new_heap(table, pg_sys::InvalidOid, method, permanent, lock);
        pg_sys::CommandCounterIncrement();

        let name = CString::from(CStr::from_ptr((*stmt).idxname));
        (*stmt).idxname = core::ptr::null_mut();
        (*stmt).concurrent = false;
        (*stmt).if_not_exists = false;
        // In what the server writes of an index, no tablespace means the database's.
        (*stmt).reset_default_tblspc = !session::writes(Protocol::THIRD);
        // Columns may be named with their table. Those of its twin have the same numbers.
        let stmt = transformIndexStmt(table, stmt, text.as_ptr());
        let schema = pg_sys::get_namespace_name(pg_sys::get_rel_namespace(twin));
        (*stmt).relation = pg_sys::makeRangeVar(schema, pg_sys::get_rel_name(twin), -1);
        let model = compat::define_index(twin, stmt, !replays(), true);
        pg_sys::CommandCounterIncrement();

        let tablespace = pg_sys::get_rel_tablespace(model);
        // Functions of constants are called here, as the owner, like all functions of an index.
        let index = rights::as_builder(relation, || {
            pg_sys::index_concurrently_create_copy(relation, model, tablespace, name.as_ptr())
        });
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        pg_sys::CommandCounterIncrement();
        keep_predicate(model, index, table);

        remove(twin, 0);
        changed_objects::defined_concurrently(index);
    }
}

/// The server's copy of an index lacks a predicate that is always true, and does not depend on what that names.
///
/// # Safety
/// This transaction has made both indexes, `copy` on `table`.
unsafe fn keep_predicate(model: pg_sys::Oid, copy: pg_sys::Oid, table: pg_sys::Oid) {
    use pg_sys::DependencyType::{DEPENDENCY_AUTO, DEPENDENCY_NORMAL};
    let (cache, none) = (pg_sys::SysCacheIdentifier::INDEXRELID as i32, pg_sys::Datum::null());
    let (lock, column) = (pg_sys::RowExclusiveLock as i32, pg_sys::Anum_pg_index_indpred as i16);
    // SAFETY: the caller's promise; the rows are copies, and a predicate is the text of a tree.
    unsafe {
        let read = |index: pg_sys::Oid| {
            let row = pg_sys::SearchSysCacheCopy(cache, index.into(), none, none, none);
            let mut is_null = false;
            let predicate = pg_sys::SysCacheGetAttr(cache, row, column, &raw mut is_null);
            (row, (!is_null).then_some(predicate))
        };
        let ((_, Some(mut predicate)), (row, None)) = (read(model), read(copy)) else { return };
        let catalog = pg_sys::table_open(pg_sys::IndexRelationId, lock);
        let (mut column, mut is_null) = (i32::from(column), false);
        let row = pg_sys::heap_modify_tuple_by_cols(
            row,
            (*catalog).rd_att,
            1,
            &raw mut column,
            &raw mut predicate,
            &raw mut is_null,
        );
        pg_sys::CatalogTupleUpdate(catalog, &raw mut (*row).t_self, row);
        pg_sys::table_close(catalog, lock);
        let index = address(copy);
        pg_sys::recordDependencyOnSingleRelExpr(
            &raw const index,
            pg_sys::stringToNode(pg_sys::text_to_cstring(predicate.cast_mut_ptr())).cast(),
            table,
            DEPENDENCY_NORMAL,
            DEPENDENCY_AUTO,
            false,
        );
        pg_sys::CommandCounterIncrement();
    }
}

/// CREATE INDEX of an index whose functions fail here: nothing is put into it, and nobody uses it until it is built anew.
///
/// # Safety
/// `stmt` is a fresh tree of the parser, `text` its text.
pub(in super::super) unsafe fn create_unused(stmt: *mut pg_sys::IndexStmt, text: &CStr) {
    let since = touched_relations::mark();
    // SAFETY: the caller's promise; the table is locked as by the server.
    unsafe {
        let table = locked((*stmt).relation, pg_sys::ShareLock as i32, Right::Alter);
        let stmt = transformIndexStmt(table, stmt, text.as_ptr());
        compat::define_index(table, stmt, false, false);
        pg_sys::CommandCounterIncrement();
        // Partitions have one each.
        for index in touched_relations::created_since(since) {
            if pg_sys::get_rel_relkind(index) as u8 == pg_sys::RELKIND_INDEX {
                rows::give_up(index);
            }
        }
    }
}

/// The index counts. Who has not built it yet was away, or came back in the middle, and does so now.
pub(super) fn make_valid(index: pg_sys::Oid, is_built: bool) {
    if IndexState::of(index).is_none_or(|state| state.valid) {
        return;
    }
    let table = table_of(index);
    // SAFETY: the index exists; nobody drops it or its table while these locks are held.
    unsafe {
        pg_sys::LockRelationOid(table, pg_sys::AccessShareLock as i32);
        let state = keep_name(index);
        if state.valid {
            return;
        }
        // A DROP INDEX CONCURRENTLY that has failed since may have taken it out of use.
        if state.ready && (is_built || is_complete(index)) {
            let action = IndexStateFlagsAction::INDEX_CREATE_SET_VALID;
            sqlrun::with_any_snapshot(|| pg_sys::index_set_state_flags(index, action));
            pg_sys::CacheInvalidateRelcacheByRelid(table);
        } else if skip_statement::does_without() && rows::calls_functions(index) {
            rows::give_up(index);
        } else {
            sqlrun::with_any_snapshot(|| rebuild(index, table));
        }
        pg_sys::CommandCounterIncrement();
    }
}

/// Builds an index anew. Whoever asks for it and is not the owner of its table, but of its schema or of the
/// database, does not choose what the functions find that are called for it.
///
/// # Safety
/// Both exist, and the table is locked.
unsafe fn rebuild(index: pg_sys::Oid, table: pg_sys::Oid) {
    // SAFETY: the caller's promise.
    unsafe {
        let owner = rights::User::of_owner(table).role();
        let is_his = pg_sys::has_privs_of_role(pg_sys::GetUserId(), owner);
        let path = (!is_his)
            .then(|| function_rights::adopt(table, crate::ddl::replay_timeout::building(table)));
        compat::rebuild_index(index, true);
        if let Some(path) = path {
            path.restore();
        }
    }
}

/// DROP INDEX: the first step makes the index invalid, the last one removes it. `false` if it is
/// still in use here: then it is dropped like any other.
unsafe fn drop(stmt: *const pg_sys::DropStmt, flags: Flags) -> bool {
    // SAFETY: a tree of the parser.
    let (kind, concurrent) = unsafe { ((*stmt).removeType, (*stmt).concurrent) };
    if kind != pg_sys::ObjectType::OBJECT_INDEX {
        return false;
    }
    // SAFETY: as above.
    let Some(index) = (unsafe { target(stmt.cast()) }) else {
        return concurrent && flags.has(Flags::MISSING_OK);
    };
    let state = IndexState::of(index);
    // What had failed on its origin alone is not what has the same name here. The flag does not prove that: an index of all
    // nodes may have become valid while the statement waited for its lock.
    if flags.has(Flags::MISSING_OK)
        && state.is_some_and(|state| state.valid)
        && leftovers::is_one(index)
    {
        return true;
    }
    if !concurrent {
        let is_dead = state.is_some_and(|state| !state.live);
        if is_dead {
            // SAFETY: a variable of this process.
            check(index, Right::Drop, unsafe { pg_sys::GetUserId() });
            let lock = pg_sys::ShareUpdateExclusiveLock.cast_signed();
            // The server's own lock, a moment earlier: it does not expect the index to go during the wait.
            let table = table_of(index);
            // SAFETY: inside a transaction any OID can be locked, also one that is gone by then.
            let take = || unsafe { pg_sys::LockRelationOid(table, lock) };
            match replays() {
                true => take(),
                // A client's REINDEX CONCURRENTLY that has it waits for older snapshots.
                // SAFETY: those of this statement, which has read nothing yet, and is in no subtransaction.
                false => unsafe { sqlrun::with_snapshots_put_off(take) },
            }
            keep_name(index);
            changed_objects::leave_out(pg_sys::RelationRelationId, index);
            // SAFETY: nobody uses it any more, so the table's users do not have to wait.
            unsafe { remove(index, pg_sys::PERFORM_DELETION_CONCURRENT_LOCK) };
        }
        return is_dead;
    }
    // SAFETY: the index exists; the locks are those that the server takes.
    unsafe {
        check(index, Right::Drop, pg_sys::GetUserId());
        let lock = pg_sys::ShareUpdateExclusiveLock as i32;
        let table = table_of(index);
        pg_sys::LockRelationOid(table, lock);
        keep_name(index);
        let action = IndexStateFlagsAction::INDEX_DROP_CLEAR_VALID;
        pg_sys::index_set_state_flags(index, action);
        pg_sys::CacheInvalidateRelcacheByRelid(table);
        pg_sys::CommandCounterIncrement();
    }
    true
}
