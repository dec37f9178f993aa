//! Rows that a statement is about to change or lock are first asked for on other nodes.
//!
//! The plan below ModifyTable and LockRows hands them over, one by one. Once another node's transaction has
//! ended, its row is here as well, and the server's own code goes on with it as with one that a transaction
//! of this server has changed: in READ COMMITTED it finds the newest version and checks the condition again.
//! Rows that are about to be inserted are looked after in [`new_rows`], and new values of others in [`changed_values`].

mod asked_indexes;
mod changed_values;
mod check_options;
pub mod copied_rows;
mod demand;
mod entries;
mod hashes;
mod index_conditions;
mod marked_rows;
mod moved_rows;
mod new_rows;
mod optimistic;
mod partitions;
mod preclaim;
mod queue_head;
mod read_ahead;
mod row_names;
mod row_order;
mod spans;
mod taker;
mod turns;
mod unique_values;
mod value_hashes;
mod versions;

pub use hashes::hash_name;

use super::taken_row;
use crate::pg::callbacks::{Got, Policy, TakenRow, callbacks};
use crate::pg::{compat, whole_errors};
use core::cell::RefCell;
use core::ffi::c_void;
use mtm_node::lock_manager::{Purpose, Row, Strength};
use pgrx::pg_sys::{self, CmdType, LockTupleMode, NodeTag, XLTW_Oper};
use queue_head::Consumer;
use read_ahead::ReadAhead;
use row_names::hidden;
use smallvec::SmallVec;
use taker::Taker;
use versions::Reader;

type Execute = unsafe extern "C-unwind" fn(*mut pg_sys::PlanState) -> *mut pg_sys::TupleTableSlot;

/// A row of a table that is asked for, and handed to the server.
#[derive(Clone, Copy, Debug)]
struct Offered {
    relation: pg_sys::Relation,
    place: pg_sys::ItemPointerData,
    /// The server locks it at least so, if at all.
    strength: Strength,
    /// How many were locked before it.
    had: u32,
    /// See [`progress`].
    progress: (u64, pg_sys::CommandId),
}

#[derive(Debug)]
struct Watched {
    plan: *mut pg_sys::PlanState,
    /// The server's own function for this plan.
    next: Execute,
    taker: Taker,
    tables: Vec<Reader>,
    /// Tables that get new rows.
    targets: Vec<new_rows::Target>,
    /// Tables whose rows are updated.
    updated: Vec<changed_values::Updated>,
    /// What a MERGE does with the rows.
    actions: Vec<changed_values::Action>,
    /// Where the row comes from that is being inserted.
    inserting: asked_indexes::Source,
    /// The table whose row is being updated. A new version in another one has moved there.
    changing: *mut pg_sys::ResultRelInfo,
    /// How many new rows had no value to ask for.
    unasked: u32,
    /// What was asked for the last row, while the server may yet pass it by.
    offered: SmallVec<Offered, 2>,
    /// The last row is yet to be asked for, with its generated keys. So many were locked before it.
    put_off: Option<u32>,
    /// Nobody is asked for further rows.
    enough: bool,
    /// Nor for further unique values.
    enough_values: bool,
    /// Until its first row: its query. A copy has none.
    query: Option<*mut pg_sys::QueryDesc>,
    ahead: Option<ReadAhead>,
    consumer: Option<Consumer>,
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
            WATCHED.with_borrow_mut(|all| {
                let own =
                    all.iter_mut().rev().take_while(|one| (*one.plan).state == (*desc).estate);
                own.for_each(|one| one.query = Some(desc));
            });
            for state in inserts {
                if asked_indexes::may_meet_others(state) {
                    watch_plan((*state).ps.lefttree, Taker::Inserts(state));
                }
            }
        }
    }
}

/// The same for the copy of a plan, with which the server looks at a row's newer version. That inserts nothing.
///
/// # Safety
/// It is ready.
pub(super) unsafe fn watch_copy(copy: *mut pg_sys::PlanState) {
    if (callbacks().locks_rows)() {
        let mut inserts: Vec<*mut pg_sys::ModifyTableState> = Vec::new();
        // SAFETY: the caller's promise.
        unsafe { visit(copy, (&raw mut inserts).cast()) };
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
                inserting: asked_indexes::Source::Insert,
                changing: core::ptr::null_mut(),
                unasked: 0,
                offered: SmallVec::new(),
                put_off: None,
                enough: false,
                enough_values: false,
                query: None,
                ahead: None,
                consumer: None,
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
            if !is_row(slot) || whole_errors::pass(|| lock_rows(plan, slot)) {
                return slot;
            }
        }
    }
}

/// Whether it is not the end.
///
/// # Safety
/// A plan has just given it.
unsafe fn is_row(slot: *mut pg_sys::TupleTableSlot) -> bool {
    // SAFETY: the caller's promise.
    !slot.is_null() && u32::from(unsafe { (*slot).tts_flags }) & pg_sys::TTS_FLAG_EMPTY == 0
}

/// Stands for the server's function while rows are due that were read ahead.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn next_ahead(
    plan: *mut pg_sys::PlanState,
) -> *mut pg_sys::TupleTableSlot {
    // SAFETY: its query runs.
    let row = with_watched(plan, |watched| Some(unsafe { watched.ahead.as_mut()?.pop() }));
    row.flatten().expect("only a plan that was read ahead gets this function")
}

/// What is known of a plan; `None` if it is not watched.
fn with_watched<R>(
    plan: *mut pg_sys::PlanState,
    body: impl FnOnce(&mut Watched) -> R,
) -> Option<R> {
    WATCHED.with_borrow_mut(|all| all.iter_mut().rev().find(|w| w.plan == plan).map(body))
}

/// Frees what the server has not locked of the last row: it was skipped or deleted. One that a trigger or the second look at
/// the condition has passed by is only locked. Returns the server's function for the next one.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn advance(plan: *mut pg_sys::PlanState) -> Execute {
    let known = with_watched(plan, |watched| {
        let is_ahead = watched.ahead.as_ref().is_some_and(ReadAhead::is_due);
        let next = if is_ahead { next_ahead } else { watched.next };
        let spent = watched.ahead.take_if(|_| !is_ahead);
        (next, watched.taker, core::mem::take(&mut watched.offered), spent)
    });
    let (next, taker, offered, spent) = known.expect("a plan is watched as long as it is there");
    if let Some(ahead) = spent {
        ahead.end();
    }
    // SAFETY: the plan runs.
    for row in offered.iter().filter(|row| row.progress == unsafe { progress(plan) }) {
        // SAFETY: it has read these rows.
        let used = unsafe {
            with_reader(plan, row.relation, |reader| reader.own_use(row.place, row.strength))
        };
        match used {
            None => {
                (callbacks().free_rows)(row.had);
                break;
            }
            Some(Purpose::Hold) if matches!(taker, Taker::Changes(_)) => {
                (callbacks().only_hold_rows)(row.had, Strength::Update)
            }
            Some(_) => {}
        }
    }
    next
}

/// Changes when the statement has counted a row, or a trigger has run a statement for it.
///
/// # Safety
/// The plan runs.
unsafe fn progress(plan: *mut pg_sys::PlanState) -> (u64, pg_sys::CommandId) {
    // SAFETY: the caller's promise.
    unsafe { ((*(*plan).state).es_processed, pg_sys::GetCurrentCommandId(false)) }
}

/// The row at this place is about to be asked for. Returns how many are locked so far.
///
/// # Safety
/// As [`row_at`].
unsafe fn offer(
    plan: *mut pg_sys::PlanState,
    relation: pg_sys::Relation,
    place: pg_sys::Datum,
    strength: Strength,
) -> u32 {
    // SAFETY: the caller's promise.
    let (place, progress, query) =
        unsafe { (*place.cast_mut_ptr(), progress(plan), (*plan).state) };
    taken_row::note(query, TakenRow { table: relation, place, strength });
    let row = Offered { relation, place, strength, had: (callbacks().rows_locked)(), progress };
    with_watched(plan, |watched| watched.offered.push(row));
    row.had
}

/// The server has locked the last row of this plan, and not skipped it.
pub(super) fn keep_row(plan: *mut pg_sys::PlanState) {
    with_watched(plan, |watched| {
        watched.offered.clear();
        watched.consumer.iter_mut().for_each(Consumer::gets_row);
    });
}

/// Whether a row is to be handed over: `false` if another node has it and it is to be skipped, or if it comes again
/// with those that were read ahead.
///
/// # Safety
/// The plan has just given it. Within [`whole_errors::pass`].
unsafe fn lock_rows(plan: *mut pg_sys::PlanState, slot: *mut pg_sys::TupleTableSlot) -> bool {
    let taker = with_watched(plan, |watched| {
        (watched.changing, watched.put_off) = (core::ptr::null_mut(), None);
        (watched.taker, watched.enough, watched.next, watched.query.take())
    });
    let Some((taker, enough, next, query)) = taker else { return true };
    if enough {
        if matches!(taker, Taker::Inserts(_)) {
            // SAFETY: the plan has just given a row, so the server walks no list of checks.
            unsafe { leave_insert_alone(plan) };
        }
        return true;
    }
    // SAFETY: a row of this plan, for whoever takes it.
    unsafe {
        let next = || Some(whole_errors::call(|| next(plan))).filter(|row| is_row(*row));
        let readers: preclaim::Readers<'_> = &|table, body| with_reader(plan, table, body);
        if let Some(query) = query
            && let Some(consumer) = Consumer::begin((taker, &*query), slot)
        {
            with_watched(plan, |watched| watched.consumer = Some(consumer));
        }
        if let Some(query) = query
            && let Some(ahead) = ReadAhead::claim((plan, taker, &*query), slot, next, readers)
        {
            with_watched(plan, |watched| watched.ahead = Some(ahead));
            return false;
        }
        pg_sys::slot_getallattrs(slot);
        match taker {
            Taker::Changes(state) => {
                lock_changed(plan, state, slot, query.filter(|query| taker.is_top_of(&**query)));
                true
            }
            Taker::Inserts(state) => {
                new_rows::expect(state, slot, asked_indexes::Source::Insert);
                true
            }
            Taker::Locks(state) => {
                with_watched(plan, |watched| {
                    watched.consumer.as_mut().map(|one| one.goes_on(state, slot))
                });
                marked_rows::lock(state, slot, &|table, place, strength, policy| {
                    let (had, how) =
                        (offer(plan, table, place, strength), (strength, Purpose::Hold));
                    let claim =
                        turns::Claim { how, newer: strength, operation: XLTW_Oper::XLTW_Lock, had };
                    lock_at(plan, table, place, |reader, row| match policy {
                        Policy::Wait => claim.lock(reader, row),
                        _ => reader.lock(row, how, policy),
                    })
                })
            }
            Taker::Merges => true,
        }
    }
}

/// The further rows of an INSERT that has asked enough do not come by here.
///
/// # Safety
/// Between two rows of the plan.
unsafe fn leave_insert_alone(plan: *mut pg_sys::PlanState) {
    let known = with_watched(plan, |watched| (watched.next, core::mem::take(&mut watched.targets)));
    let Some((next, targets)) = known else { return };
    // SAFETY: the caller's promise; it gets its own function back, and its tables are open.
    unsafe {
        pg_sys::ExecSetExecProcNode(plan, Some(next));
        targets.iter().for_each(|target| check_options::remove_all(target.info));
    }
}

/// # Safety
/// As [`lock_rows`].
unsafe fn lock_changed(
    plan: *mut pg_sys::PlanState,
    state: *mut pg_sys::ModifyTableState,
    slot: *mut pg_sys::TupleTableSlot,
    query: Option<*mut pg_sys::QueryDesc>,
) {
    // SAFETY: the state's result relations are open while it runs.
    unsafe {
        let Some((target, place)) = taker::changed_row(state, slot) else { return };
        let info = &*target;
        let updates = (*state).operation == CmdType::CMD_UPDATE;
        let change = updates.then(|| changed_values::change_at(plan, state, target, slot, place));
        let change = change.flatten();
        let strength = || match updates && sets_no_key(state, target)
            || change.is_some_and(|change| change.keeps_keys())
        {
            true => Strength::NoKeyUpdate,
            false => Strength::Update,
        };
        let is_put_off = change.is_some_and(|change| change.asks_late());
        if query.is_some_and(|query| {
            updates && change.is_none() && optimistic::is_possible(&*query, target)
        }) {
            lock_to_change(plan, info.ri_RelationDesc, place, strength, Policy::Optimistic);
        } else {
            let had = offer(plan, info.ri_RelationDesc, place, Strength::NoKeyUpdate);
            let strength = strength();
            if is_put_off {
                with_watched(plan, |watched| watched.put_off = Some(had));
            } else if updates
                && strength == Strength::Update
                && !changed_values::is_sure_of_key(target, change)
            {
                lock_to_change(plan, info.ri_RelationDesc, place, || strength, Policy::Wait);
            } else {
                claim(
                    plan,
                    info.ri_RelationDesc,
                    place,
                    turns::Claim::to_change(info, updates, strength, had),
                );
            }
        }
        // Each row of a statement that counts none would have to be looked at afterwards.
        if !(*state).canSetTag && !is_put_off && !may_be_replaced(plan, info.ri_RelationDesc, place)
        {
            keep_row(plan);
        }
        if updates {
            changed_values::expect(state, target);
        }
        if let Some(change) = change {
            change.finish();
        }
    }
}

/// Locks the row at this place, and waits for this node's holders in the server's place.
///
/// # Safety
/// As [`row_at`]. Within [`whole_errors::pass`].
unsafe fn claim(
    plan: *mut pg_sys::PlanState,
    relation: pg_sys::Relation,
    place: pg_sys::Datum,
    claim: turns::Claim,
) {
    // SAFETY: the caller's promise.
    unsafe { lock_at(plan, relation, place, |reader, row| claim.lock(reader, row)) };
}

/// The server has decided to update or delete this row, and waits on this node by itself.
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
            true => Strength::NoKeyUpdate,
            false => Strength::Update,
        };
        lock_to_change(plan, (*info).ri_RelationDesc, place, strength, Policy::Wait);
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
/// As [`row_at`].
unsafe fn may_be_replaced(
    plan: *mut pg_sys::PlanState,
    relation: pg_sys::Relation,
    place: pg_sys::Datum,
) -> bool {
    // SAFETY: the caller's promise.
    unsafe { with_reader(plan, relation, |reader| reader.may_be_replaced(*place.cast_mut_ptr())) }
}

/// Locks the row at this place for a change, and leaves waits on this node to the server.
///
/// # Safety
/// As [`row_at`].
unsafe fn lock_to_change(
    plan: *mut pg_sys::PlanState,
    relation: pg_sys::Relation,
    place: pg_sys::Datum,
    strength: impl FnOnce() -> Strength,
    policy: Policy,
) {
    // SAFETY: the caller's promise.
    unsafe {
        note_change(plan, relation, *place.cast_mut_ptr());
        lock_at(plan, relation, place, |reader, row| {
            reader.lock(row, (strength(), Purpose::Change), policy)
        });
    }
}

/// The server is about to change the row at this place, and may refuse that for its snapshot.
///
/// # Safety
/// The plan runs.
unsafe fn note_change(
    plan: *mut pg_sys::PlanState,
    table: pg_sys::Relation,
    place: pg_sys::ItemPointerData,
) {
    // SAFETY: the caller's promise.
    let query = unsafe { (*plan).state };
    taken_row::note(query, TakenRow { table, place, strength: Strength::NoKeyUpdate });
}

/// Locks the row at this place, if it has a name. When a statement that changes rows has asked enough, it is its last one.
///
/// # Safety
/// As [`row_at`].
unsafe fn lock_at(
    plan: *mut pg_sys::PlanState,
    relation: pg_sys::Relation,
    place: pg_sys::Datum,
    lock: impl FnOnce(&Reader, (pg_sys::ItemPointerData, Row)) -> Got,
) -> Got {
    // SAFETY: the caller's promise.
    let got = unsafe {
        let place = *place.cast_mut_ptr();
        with_reader(plan, relation, |reader| {
            reader.name(place).map_or(Got::Row, |name| lock(reader, (place, name)))
        })
    };
    if got == Got::Enough {
        with_watched(plan, |watched| watched.enough = !matches!(watched.taker, Taker::Locks(_)));
    }
    got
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
    // SAFETY: the caller's promise.
    unsafe { with_reader(plan, relation, |reader| reader.name(*place.cast_mut_ptr())) }
}

/// # Safety
/// The table is open as long as the plan runs.
unsafe fn with_reader<R>(
    plan: *mut pg_sys::PlanState,
    relation: pg_sys::Relation,
    body: impl FnOnce(&Reader) -> R,
) -> R {
    // SAFETY: the caller's promise. What is known of the table is taken out of the list while functions of
    // types run, which may run queries.
    unsafe {
        let relid = (*relation).rd_id;
        let known = with_watched(plan, |watched| {
            let at = watched.tables.iter().rposition(|reader| reader.table.relid == relid)?;
            Some(watched.tables.swap_remove(at))
        });
        let reader = known.flatten().unwrap_or_else(|| Reader::new((*plan).state, relation));
        let result = body(&reader);
        with_watched(plan, |watched| watched.tables.push(reader));
        result
    }
}
