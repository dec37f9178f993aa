//! Rows that a statement is about to change or lock are first asked for on other nodes.
//!
//! The plan below ModifyTable and LockRows hands them over, one by one. Once another node's transaction has
//! ended, its row is here as well, and the server's own code goes on with it as with one that a transaction
//! of this server has changed: in READ COMMITTED it finds the newest version and checks the condition again.
//! Rows that are about to be inserted are looked after in [`new_rows`], and new values of others in [`changed_values`].

mod changed_values;
mod check_options;
pub mod copied_rows;
mod hashes;
mod new_rows;
mod optimistic;
mod unique_values;

pub use hashes::hash_name;

use super::shared_rows;
use crate::pg::callbacks::{Got, Policy, callbacks};
use crate::pg::catalog::key_index;
use crate::pg::compat;
use crate::pg::parse::oids;
use core::cell::RefCell;
use core::ffi::{CStr, c_int, c_void};
use hashes::{Hashed, add_value, hashed, name_of};
use mtm_node::lock_manager::{Purpose, Row, Strength};
use pgrx::pg_sys::{self, CmdType, LockTupleMode, LockWaitPolicy, NodeTag, Oid};

type Execute = unsafe extern "C-unwind" fn(*mut pg_sys::PlanState) -> *mut pg_sys::TupleTableSlot;

/// Who takes the rows of a plan.
#[derive(Clone, Copy, Debug)]
enum Taker {
    Changes(*mut pg_sys::ModifyTableState),
    Inserts(*mut pg_sys::ModifyTableState),
    Locks(*mut pg_sys::LockRowsState),
    /// A MERGE, which decides later whether it changes them.
    Merges,
}

/// How rows of a table are known.
#[derive(Debug)]
struct Table {
    relid: Oid,
    name: u64,
    /// Columns of its key, or all that can be hashed if it has none. Empty if its rows have no names.
    key: Vec<(i16, Hashed)>,
    /// Whether it has none: then each change gives a row another name.
    is_keyless: bool,
    /// A unique index of such a table, with its name. A row that has no null there is known by that alone.
    unique: Option<(u64, Vec<(i16, Hashed)>)>,
    /// For rows that are read to see their key.
    slot: *mut pg_sys::TupleTableSlot,
}

#[derive(Debug)]
struct Watched {
    plan: *mut pg_sys::PlanState,
    /// The server's own function for this plan.
    next: Execute,
    taker: Taker,
    tables: Vec<Table>,
    /// Tables that get new rows.
    targets: Vec<new_rows::Target>,
    /// Tables whose rows are updated.
    updated: Vec<changed_values::Updated>,
    /// What a MERGE does with the rows.
    actions: Vec<changed_values::Action>,
    /// Where the row comes from that is being inserted.
    inserting: new_rows::Source,
    /// The table whose row is being updated. A new version in another one has moved there.
    changing: *mut pg_sys::ResultRelInfo,
    /// How many new rows had no value to ask for.
    unasked: u32,
    /// While the server may yet skip the last row: how many were locked before it.
    before_skippable: Option<u32>,
    /// Nobody is asked for further rows.
    enough: bool,
    /// Nor for further unique values.
    enough_values: bool,
    /// Until its first row: its query, if it is right below the top of that.
    query: Option<*mut pg_sys::QueryDesc>,
}

thread_local! {
    /// Plans that run in this session.
    static WATCHED: RefCell<Vec<Watched>> = const { RefCell::new(Vec::new()) };
}

/// A query is about to run.
///
/// # Safety
/// Its plan is ready.
pub(super) unsafe fn watch(desc: *mut pg_sys::QueryDesc) {
    // SAFETY: the caller's promise.
    unsafe {
        if (callbacks().locks_rows)() {
            let mut inserts: Vec<*mut pg_sys::ModifyTableState> = Vec::new();
            visit((*desc).planstate, (&raw mut inserts).cast());
            with_watched((*(*desc).planstate).lefttree, |watched| watched.query = Some(desc));
            for state in inserts {
                if new_rows::may_meet_others(state) {
                    watch_plan((*state).ps.lefttree, Taker::Inserts(state));
                }
            }
        }
    }
}

/// Watches all but plans that give new rows. For these it finds who takes them. The server's walker calls it, and raises an
/// ERROR when the stack is too deep.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn visit(node: *mut pg_sys::PlanState, inserts: *mut c_void) -> bool {
    // SAFETY: a node of a plan that is about to run, and the list of `watch`.
    unsafe {
        if node.is_null() {
            return false;
        }
        match (*node).type_ {
            NodeTag::T_ModifyTableState => {
                let state = node.cast::<pg_sys::ModifyTableState>();
                match (*state).operation {
                    CmdType::CMD_INSERT => {
                        let inserts = &mut *inserts.cast::<Vec<*mut pg_sys::ModifyTableState>>();
                        inserts.push(state);
                    }
                    CmdType::CMD_MERGE => {
                        if watch_plan((*node).lefttree, Taker::Merges) {
                            changed_values::watch_merge((*node).lefttree, state);
                        }
                    }
                    _ => _ = watch_plan((*node).lefttree, Taker::Changes(state)),
                }
            }
            NodeTag::T_LockRowsState => _ = watch_plan((*node).lefttree, Taker::Locks(node.cast())),
            _ => {}
        }
        compat::walk_plan_state(node, visit, inserts)
    }
}

/// Whether it was not watched before, and is now.
///
/// # Safety
/// As [`visit`].
unsafe fn watch_plan(plan: *mut pg_sys::PlanState, taker: Taker) -> bool {
    // SAFETY: on its first call the server takes from this field what it calls from then on. The plan is
    // forgotten when the memory goes in which it lies.
    unsafe {
        let Some(next) = (!plan.is_null()).then(|| (*plan).ExecProcNodeReal).flatten() else {
            return false;
        };
        if next as usize == next_row as *const () as usize {
            return false;
        }
        let context = (*(*plan).state).es_query_cxt;
        let callback =
            pg_sys::MemoryContextAlloc(context, size_of::<pg_sys::MemoryContextCallback>())
                .cast::<pg_sys::MemoryContextCallback>();
        callback.write(pg_sys::MemoryContextCallback {
            func: Some(forget),
            arg: plan.cast(),
            next: core::ptr::null_mut(),
        });
        pg_sys::MemoryContextRegisterResetCallback(context, callback);
        WATCHED.with_borrow_mut(|all| {
            all.push(Watched {
                plan,
                next,
                taker,
                tables: Vec::new(),
                targets: Vec::new(),
                updated: Vec::new(),
                actions: Vec::new(),
                inserting: new_rows::Source::Insert,
                changing: core::ptr::null_mut(),
                unasked: 0,
                before_skippable: None,
                enough: false,
                enough_values: false,
                query: None,
            });
        });
        (*plan).ExecProcNodeReal = Some(next_row);
        true
    }
}

unsafe extern "C-unwind" fn forget(plan: *mut c_void) {
    WATCHED.with_borrow_mut(|all| all.retain(|watched| !core::ptr::eq(watched.plan.cast(), plan)));
}

/// The next row of a watched plan. A plain frame: errors pass as they are.
unsafe extern "C-unwind" fn next_row(plan: *mut pg_sys::PlanState) -> *mut pg_sys::TupleTableSlot {
    // SAFETY: `watch_plan` has noted the server's function before it put this one in its place.
    unsafe {
        loop {
            let slot = advance(plan)(plan);
            if slot.is_null()
                || u32::from((*slot).tts_flags) & pg_sys::TTS_FLAG_EMPTY != 0
                || lock_rows(plan, slot)
            {
                return slot;
            }
        }
    }
}

/// What is known of a plan; `None` if it is not watched.
fn with_watched<R>(
    plan: *mut pg_sys::PlanState,
    body: impl FnOnce(&mut Watched) -> R,
) -> Option<R> {
    WATCHED.with_borrow_mut(|all| all.iter_mut().rev().find(|w| w.plan == plan).map(body))
}

/// Frees the last row if it was skipped, as for a lock of this node. Returns the server's function for the next one.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn advance(plan: *mut pg_sys::PlanState) -> Execute {
    let known = with_watched(plan, |watched| (watched.next, watched.before_skippable.take()));
    let (next, before) = known.expect("a plan is watched as long as it is there");
    if let Some(had) = before {
        (callbacks().free_rows)(had);
    }
    next
}

/// The server has locked the last row of this plan, and not skipped it.
pub(super) fn keep_row(plan: *mut pg_sys::PlanState) {
    with_watched(plan, |watched| watched.before_skippable = None);
}

/// Whether a row is to be handed over: `false` if another node has it and it is to be skipped.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn lock_rows(
    plan: *mut pg_sys::PlanState,
    slot: *mut pg_sys::TupleTableSlot,
) -> bool {
    let taker = with_watched(plan, |watched| {
        watched.changing = core::ptr::null_mut();
        (!watched.enough).then_some(watched.taker)
    });
    let Some(taker) = taker.flatten() else { return true };
    // SAFETY: a row of this plan, for whoever takes it.
    unsafe {
        pg_sys::slot_getallattrs(slot);
        match taker {
            Taker::Changes(state) => {
                lock_changed(plan, state, slot);
                true
            }
            Taker::Inserts(state) => {
                new_rows::expect(state, slot, new_rows::Source::Insert);
                true
            }
            Taker::Locks(state) => lock_marked(plan, state, slot),
            Taker::Merges => true,
        }
    }
}

/// The value of a column, `None` if it is null. The plan hands over some beside those of the row.
///
/// # Safety
/// All attributes of the slot are there.
unsafe fn hidden(slot: *mut pg_sys::TupleTableSlot, number: i32) -> Option<pg_sys::Datum> {
    let at = usize::try_from(number).ok()?.checked_sub(1)?;
    // SAFETY: the caller's promise; numbers of the plan are within the slot.
    unsafe { (!*(*slot).tts_isnull.add(at)).then(|| *(*slot).tts_values.add(at)) }
}

/// # Safety
/// As [`lock_rows`].
unsafe fn lock_changed(
    plan: *mut pg_sys::PlanState,
    state: *mut pg_sys::ModifyTableState,
    slot: *mut pg_sys::TupleTableSlot,
) {
    // SAFETY: the state's result relations are open while it runs.
    unsafe {
        let target = match hidden(slot, (*state).mt_resultOidAttno) {
            Some(table) => pg_sys::ExecLookupResultRelByOid(
                state,
                Oid::from(table.value() as u32),
                true,
                false,
            ),
            None => (*state).resultRelInfo,
        };
        let Some(info) = target.as_ref() else { return };
        let Some(place) = hidden(slot, i32::from(info.ri_RowIdAttNo)) else { return };
        if !shared_rows::is_shared(info.ri_RelationDesc) {
            return;
        }
        let updates = (*state).operation == CmdType::CMD_UPDATE;
        let change = updates.then(|| changed_values::change_at(plan, state, target, slot, place));
        let change = change.flatten();
        let strength = || match updates && sets_no_key(state, target)
            || change.is_some_and(|change| change.keeps_keys())
        {
            true => (Strength::NoKeyUpdate, Purpose::Change),
            false => (Strength::Update, Purpose::Change),
        };
        let query = with_watched(plan, |watched| watched.query.take()).flatten();
        let policy = match query {
            Some(query)
                if updates && change.is_none() && optimistic::is_possible(&*query, target) =>
            {
                Policy::Optimistic
            }
            _ => Policy::Wait,
        };
        if lock_at(plan, info.ri_RelationDesc, place, strength, policy) == Got::Enough {
            with_watched(plan, |watched| watched.enough = true);
        }
        if updates {
            changed_values::expect(state, target);
        }
        if let Some(change) = change {
            change.finish(state);
        }
    }
}

/// A MERGE updates or deletes this row: its conditions and the policies say so.
///
/// # Safety
/// The plan below `state` is watched, and has read the row from this table.
unsafe fn lock_merged(
    state: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
    row: *mut pg_sys::TupleTableSlot,
    updates: bool,
) {
    // SAFETY: the caller's promise; the slot knows the row's place.
    unsafe {
        let (plan, place) = ((*state).ps.lefttree, pg_sys::Datum::from(&raw mut (*row).tts_tid));
        let strength = || match updates && sets_no_key(state, info) {
            true => (Strength::NoKeyUpdate, Purpose::Change),
            false => (Strength::Update, Purpose::Change),
        };
        if lock_at(plan, (*info).ri_RelationDesc, place, strength, Policy::Wait) == Got::Enough {
            with_watched(plan, |watched| watched.enough = true);
        }
        if updates {
            changed_values::expect(state, info);
        }
    }
}

/// Whether a statement sets no column that foreign keys can refer to.
///
/// # Safety
/// `state` runs, and the table is one of its own.
unsafe fn sets_no_key(
    state: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
) -> bool {
    // SAFETY: the caller's promise.
    let mode = unsafe { pg_sys::ExecUpdateLockMode((*state).ps.state, info) };
    mode == LockTupleMode::LockTupleNoKeyExclusive
}

/// # Safety
/// As [`lock_rows`].
unsafe fn lock_marked(
    plan: *mut pg_sys::PlanState,
    state: *mut pg_sys::LockRowsState,
    slot: *mut pg_sys::TupleTableSlot,
) -> bool {
    // SAFETY: the state's marks are of open tables.
    unsafe {
        let marks = (*state).lr_arowMarks;
        for i in 0..pg_sys::list_length(marks) as usize {
            let aux = (*(*marks).elements.add(i)).ptr_value.cast::<pg_sys::ExecAuxRowMark>();
            let mark = (*aux).rowmark;
            let how = shared_rows::strength((*mark).markType).map(|how| how as u8);
            let Some(strength) = how.and_then(Strength::from_number) else { continue };
            // A row of another partition, or of another side of a join that has none.
            let table = hidden(slot, i32::from((*aux).toidAttNo)).map(|oid| oid.value() as u32);
            if (*mark).rti != (*mark).prti && table != Some((*mark).relid.to_u32()) {
                continue;
            }
            let Some(place) = hidden(slot, i32::from((*aux).ctidAttNo)) else { continue };
            if !shared_rows::is_shared((*mark).relation) {
                continue;
            }
            let policy = match (*mark).waitPolicy {
                LockWaitPolicy::LockWaitBlock => Policy::Wait,
                _ => Policy::Ask,
            };
            if (*mark).waitPolicy == LockWaitPolicy::LockWaitSkip {
                let had = (callbacks().rows_locked)();
                with_watched(plan, |watched| _ = watched.before_skippable.get_or_insert(had));
            }
            if lock_at(plan, (*mark).relation, place, || (strength, Purpose::Hold), policy)
                == Got::Busy
            {
                if (*mark).waitPolicy == LockWaitPolicy::LockWaitSkip {
                    return false;
                }
                let name = CStr::from_ptr((*(*(*mark).relation).rd_rel).relname.data.as_ptr());
                pgrx::ereport!(
                    ERROR,
                    pgrx::PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
                    format!(
                        "could not obtain lock on row in relation \"{}\"",
                        name.to_string_lossy()
                    ),
                    "A transaction of another node has locked it."
                );
            }
        }
        true
    }
}

/// Locks the row at this place. Without a key it has another name after each change, and the one of its newest version
/// counts: whoever comes later sees only that.
///
/// # Safety
/// As [`row_at`].
unsafe fn lock_at(
    plan: *mut pg_sys::PlanState,
    relation: pg_sys::Relation,
    place: pg_sys::Datum,
    strength: impl FnOnce() -> (Strength, Purpose),
    policy: Policy,
) -> Got {
    // SAFETY: the caller's promise.
    let name = || unsafe { row_at(plan, relation, place) };
    let Some(mut row) = name() else { return Got::Row };
    let strength = strength();
    // SAFETY: as above.
    let relid = unsafe { (*relation).rd_id };
    let keyless = with_watched(plan, |watched| {
        watched.tables.iter().any(|table| table.relid == relid && table.is_keyless)
    });
    if keyless != Some(true) {
        return (callbacks().lock_row)(row, strength, policy);
    }
    let had = (callbacks().rows_locked)();
    let policy = if policy == Policy::Optimistic { Policy::Wait } else { policy };
    loop {
        let got = (callbacks().lock_row)(row, strength, policy);
        match (got == Got::Asked).then(name).flatten() {
            Some(newer) if newer != row => row = newer,
            _ => return got,
        }
        // Values come back, and who kept the old name could wait in a circle with somebody who wants it.
        (callbacks().free_rows)(had);
    }
}

/// The place of a row's newest version that is not rolled back. What another node has committed may be only prepared here.
///
/// # Safety
/// As [`row_at`].
unsafe fn newest(relation: pg_sys::Relation, place: pg_sys::Datum) -> pg_sys::ItemPointerData {
    // SAFETY: the caller's promise. The place is copied; the scan ends here.
    unsafe {
        let mut place = *place.cast_mut_ptr::<pg_sys::ItemPointerData>();
        let mut dirty = pg_sys::SnapshotData {
            snapshot_type: pg_sys::SnapshotType::SNAPSHOT_DIRTY,
            ..Default::default()
        };
        let scan = pg_sys::table_beginscan_tid(relation, &raw mut dirty);
        pg_sys::table_tuple_get_latest_tid(scan, &raw mut place);
        pg_sys::table_endscan(scan);
        place
    }
}

/// The row at this place, by the names that it has on all nodes; `None` if it has none.
///
/// # Safety
/// The table is open, and the plan that runs has read the row.
unsafe fn row_at(
    plan: *mut pg_sys::PlanState,
    relation: pg_sys::Relation,
    place: pg_sys::Datum,
) -> Option<Row> {
    // SAFETY: the caller's promise. What is known of the table is taken out of the list while functions of
    // types run, which may run queries.
    unsafe {
        let relid = (*relation).rd_id;
        let known = with_watched(plan, |watched| {
            let at = watched.tables.iter().position(|table| table.relid == relid)?;
            Some(watched.tables.swap_remove(at))
        });
        let table = known.flatten().unwrap_or_else(|| describe((*plan).state, relation));
        let row = hash_row(&table, relation, place);
        with_watched(plan, |watched| watched.tables.push(table));
        row
    }
}

/// # Safety
/// As [`row_at`].
unsafe fn hash_row(table: &Table, relation: pg_sys::Relation, place: pg_sys::Datum) -> Option<Row> {
    // SAFETY: the slot is one for this table's rows; a key's columns are among them. It is emptied before
    // the next row is read, so that it keeps no page.
    unsafe {
        if table.key.is_empty() {
            return None;
        }
        let read = (*(*relation).rd_tableam).tuple_fetch_row_version?;
        let any = &raw mut pg_sys::SnapshotAnyData;
        let mut place = match table.is_keyless {
            true => newest(relation, place),
            false => *place.cast_mut_ptr(),
        };
        if !read(relation, &raw mut place, any, table.slot) {
            return None;
        }
        pg_sys::slot_getallattrs(table.slot);
        let is_whole = |columns: &[(i16, Hashed)]| {
            columns.iter().all(|(number, _)| hidden(table.slot, i32::from(*number)).is_some())
        };
        let (mut key, columns) = match &table.unique {
            Some((name, columns)) if is_whole(columns) => (*name, columns),
            _ => (0, &table.key),
        };
        for (number, column) in columns {
            key = add_value(key, *column, hidden(table.slot, i32::from(*number)));
        }
        pg_sys::ExecClearTuple(table.slot);
        Some(Row { table: table.name, key })
    }
}

/// # Safety
/// The table is open, and the state is that of a query that runs.
unsafe fn describe(state: *mut pg_sys::EState, relation: pg_sys::Relation) -> Table {
    // SAFETY: the caller's promise; the slot is released with the others of the query.
    unsafe {
        let before = pg_sys::MemoryContextSwitchTo((*state).es_query_cxt);
        let slot = pg_sys::table_slot_create(relation, &raw mut (*state).es_tupleTable);
        pg_sys::MemoryContextSwitchTo(before);
        let (relid, name) = ((*relation).rd_id, name_of(relation));
        let index = key_index(relation);
        let is_keyless = index == pg_sys::InvalidOid;
        let (key, unique) = match is_keyless {
            true => (all_of(relation), unique_of(relation)),
            false => (columns_of(relation, index).unwrap_or_default(), None),
        };
        Table { relid, name, key, is_keyless, unique, slot }
    }
}

/// The columns of a table that can be hashed.
///
/// # Safety
/// The table is open.
unsafe fn all_of(relation: pg_sys::Relation) -> Vec<(i16, Hashed)> {
    // SAFETY: the caller's promise; the types of its columns exist.
    unsafe {
        let columns = compat::columns(relation).into_iter().filter(|column| !column.attisdropped);
        columns
            .filter_map(|column| {
                Some((column.attnum, hashed(column.atttypid, column.attcollation)?))
            })
            .collect()
    }
}

/// One of the indexes to which foreign keys can refer, with its name: the same one on all nodes.
///
/// # Safety
/// The table is open.
unsafe fn unique_of(relation: pg_sys::Relation) -> Option<(u64, Vec<(i16, Hashed)>)> {
    let lock = pg_sys::AccessShareLock as c_int;
    // SAFETY: the caller's promise; each index is closed again.
    unsafe {
        let named = |relid: Oid| {
            let index = pg_sys::index_open(relid, lock);
            let form = &*(*index).rd_index;
            let is_plain = form.indisunique
                && form.indisvalid
                && form.indimmediate
                && !form.indisexclusion
                && pg_sys::RelationGetIndexExpressions(index).is_null()
                && pg_sys::RelationGetIndexPredicate(index).is_null();
            let name = is_plain.then(|| name_of(index));
            pg_sys::index_close(index, lock);
            Some((name?, columns_of(relation, relid)?))
        };
        let all = oids(pg_sys::RelationGetIndexList(relation)).into_iter();
        all.filter_map(named).min_by_key(|(name, _)| *name)
    }
}

/// The columns of an index; `None` if one of them cannot be hashed.
///
/// # Safety
/// The table is open, and has this index, which has no expressions.
unsafe fn columns_of(relation: pg_sys::Relation, index: Oid) -> Option<Vec<(i16, Hashed)>> {
    let lock = pg_sys::AccessShareLock as c_int;
    // SAFETY: the caller's promise; an index has as many collations as columns.
    unsafe {
        let index = pg_sys::index_open(index, lock);
        let form = &*(*index).rd_index;
        let columns = form.indkey.values.as_slice(usize::from(form.indnkeyatts.unsigned_abs()));
        let collation = |at: usize| *(*index).rd_indcollation.add(at);
        let columns: Vec<_> =
            columns.iter().enumerate().map(|(at, number)| (*number, collation(at))).collect();
        pg_sys::index_close(index, lock);
        let key = columns.into_iter().map(|(number, collation)| {
            let of = pg_sys::get_atttype((*relation).rd_id, number);
            Some((number, hashed(of, collation)?))
        });
        key.collect()
    }
}
