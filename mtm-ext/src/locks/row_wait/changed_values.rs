//! Values of unique indexes that an UPDATE or a MERGE gives to rows: they are asked for as those of an INSERT.
//!
//! Nothing of a statement is computed twice for that: the plan of an UPDATE has the new values, and the projections of a
//! MERGE's actions hand their rows over.

use super::asked_indexes::Source;
use super::new_rows;
use super::turns::Claim;
use super::{
    Policy, Reader, Strength, callbacks, check_options, compat, hidden, lock_to_change, moved_rows,
    sets_no_key, with_reader, with_watched,
};
use crate::locks::shared_rows;
use crate::pg::parse::elements;
use crate::pg::{catalog, xact};
use core::ffi::c_int;
use pgrx::pg_sys::IndexAttrBitmapKind::INDEX_ATTR_BITMAP_KEY as KEY;
use pgrx::pg_sys::{self, CmdType, WCOKind};

type Evaluate = unsafe extern "C-unwind" fn(
    *mut pg_sys::ExprState,
    *mut pg_sys::ExprContext,
    *mut bool,
) -> pg_sys::Datum;

/// An action of a MERGE that inserts rows.
#[derive(Clone, Copy, Debug)]
pub(super) struct Action {
    state: *mut pg_sys::MergeActionState,
    /// The server's own function for its projection.
    next: pg_sys::ExprStateEvalFunc,
}

/// How the rows of a table are updated.
#[derive(Clone, Copy, Debug)]
pub(super) struct Updated {
    info: *mut pg_sys::ResultRelInfo,
    /// For each of them in turn; `None` if no unique index is concerned.
    change: Option<Change>,
}

/// The columns that the table's unique indexes and exclusion constraints read, if a statement sets any of them.
///
/// # Safety
/// `state` is about to update a row of this table.
unsafe fn unique_columns(
    state: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
) -> Option<*const pg_sys::Bitmapset> {
    // SAFETY: the caller's promise; there are so many indexes.
    unsafe {
        new_rows::open_indexes(state, info);
        let set = pg_sys::ExecGetAllUpdatedCols(info, (*state).ps.state);
        let read = (0..(*info).ri_NumIndices as usize)
            .filter_map(|at| (*(*info).ri_IndexRelationInfo.add(at)).as_ref())
            .filter(|index| index.ii_Unique || !index.ii_ExclusionOps.is_null())
            .fold(core::ptr::null_mut(), |all, index| pg_sys::bms_join(all, read_by(index)));
        (pg_sys::bms_overlap(read, set) || pg_sys::bms_is_member(member(0), read))
            .then_some(read.cast_const())
    }
}

/// What stands for a column in the server's sets; 0 is the whole row.
fn member(number: i16) -> c_int {
    c_int::from(number) - pg_sys::FirstLowInvalidHeapAttributeNumber
}

/// The columns on which the values of an index depend.
///
/// # Safety
/// The index is open.
pub(super) unsafe fn read_by(index: &pg_sys::IndexInfo) -> *mut pg_sys::Bitmapset {
    let numbers = &index.ii_IndexAttrNumbers[..index.ii_NumIndexKeyAttrs as usize];
    let mut read = core::ptr::null_mut();
    // SAFETY: the caller's promise. Its expressions call the table 1.
    unsafe {
        for number in numbers.iter().filter(|number| **number != 0) {
            read = pg_sys::bms_add_member(read, member(*number));
        }
        for list in [index.ii_Expressions, index.ii_Predicate] {
            if !list.is_null() {
                pg_sys::pull_varattnos(list.cast(), 1, &raw mut read);
            }
        }
    }
    read
}

/// Whether two rows have identical values in these columns.
///
/// # Safety
/// They are rows of one open table.
pub(super) unsafe fn are_same(
    columns: *const pg_sys::Bitmapset,
    rows: [*mut pg_sys::TupleTableSlot; 2],
) -> bool {
    // SAFETY: the caller's promise.
    unsafe { agree(columns, rows, crate::rows::are_identical) }
}

/// The same as the server has it when it chooses the lock of an update: by the bytes as they are stored. So a compressed
/// value is a new one if it is given again.
///
/// # Safety
/// As [`are_same`].
unsafe fn are_stored_alike(
    columns: *const pg_sys::Bitmapset,
    rows: [*mut pg_sys::TupleTableSlot; 2],
) -> bool {
    // SAFETY: the caller's promise.
    unsafe { agree(columns, rows, crate::rows::are_stored_alike) }
}

/// # Safety
/// As [`are_same`].
unsafe fn agree(
    columns: *const pg_sys::Bitmapset,
    rows: [*mut pg_sys::TupleTableSlot; 2],
    are_alike: unsafe fn(&pg_sys::FormData_pg_attribute, [pg_sys::Datum; 2]) -> bool,
) -> bool {
    // SAFETY: the caller's promise.
    unsafe {
        rows.into_iter().for_each(|row| pg_sys::slot_getallattrs(row));
        let stays = |column: &pg_sys::FormData_pg_attribute| {
            !pg_sys::bms_is_member(member(column.attnum), columns)
                || match rows.map(|row| hidden(row, column.attnum.into())) {
                    [Some(old), Some(new)] => are_alike(column, [old, new]),
                    [old, new] => old.is_none() && new.is_none(),
                }
        };
        !pg_sys::bms_is_member(member(0), columns)
            && compat::attributes((*rows[0]).tts_tupleDescriptor).iter().all(stays)
    }
}

/// Whether triggers may change what an update stores.
///
/// # Safety
/// The table is open.
unsafe fn has_before_triggers(info: *mut pg_sys::ResultRelInfo) -> bool {
    // SAFETY: the caller's promise.
    unsafe { (*info).ri_TrigDesc.as_ref().is_some_and(|all| all.trig_update_before_row) }
}

/// # Safety
/// As [`has_before_triggers`].
unsafe fn has_before_delete_triggers(info: *mut pg_sys::ResultRelInfo) -> bool {
    // SAFETY: the caller's promise.
    unsafe { (*info).ri_TrigDesc.as_ref().is_some_and(|all| all.trig_delete_before_row) }
}

/// Has the new values of a row asked for when they are stored, if it can get any.
///
/// # Safety
/// The plan below `state` is watched, and `state` may be about to update a row of this table.
pub(super) unsafe fn expect(
    state: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
) {
    // SAFETY: the caller's promise.
    unsafe {
        let plan = (*state).ps.lefttree;
        with_watched(plan, |watched| watched.changing = info);
        moved_rows::watch(state, info, lock_moved);
        if has_before_triggers(info) || change_of(plan, state, info).is_some() {
            check_options::add(state, info, WCOKind::WCO_RLS_UPDATE_CHECK);
        }
    }
}

/// Whether a MERGE asks for a row of this table only when it has the new version, which tells how the server locks it.
///
/// # Safety
/// As [`expect`].
pub(super) unsafe fn merges_by_values(
    state: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
) -> bool {
    // SAFETY: the caller's promise.
    unsafe {
        (*state).operation == CmdType::CMD_MERGE
            && !has_before_triggers(info)
            && !sets_no_key(state, info)
            && change_of((*state).ps.lefttree, state, info).is_some()
            // Who asks for a row without a key takes the server's lock, and cannot ask anew.
            && !with_reader((*state).ps.lefttree, (*info).ri_RelationDesc, |one| one.table.is_keyless)
    }
}

/// Asks for what the new version of a row has that the old one has not.
///
/// # Safety
/// The plan below `state` is watched, and `state` checks that version for this table. Within [`crate::pg::whole_errors::pass`].
pub(super) unsafe fn lock(
    state: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
    new: *mut pg_sys::TupleTableSlot,
) {
    // SAFETY: the caller's promise; the old row's slot knows its place. The set goes with the memory of this row.
    unsafe {
        let (old, relation) = (replaced_row(state, info), (*info).ri_RelationDesc);
        let (plan, place) = ((*state).ps.lefttree, pg_sys::Datum::from(&raw mut (*old).tts_tid));
        let keeps_keys =
            are_stored_alike(pg_sys::RelationGetIndexAttrBitmap(relation, KEY), [old, new]);
        let lock_as = |strength| lock_to_change(plan, relation, place, || strength, Policy::Wait);
        let strength = if keeps_keys { Strength::NoKeyUpdate } else { Strength::Update };
        let (is_merge, had) = (merges_by_values(state, info), (callbacks().rows_locked)());
        // What foreign keys refer to may have been changed by a trigger, or be another one's that the statement sets back.
        // Other nodes first: behind the server's lock their holders could not commit.
        if let Some(before) = with_watched(plan, |watched| watched.put_off.take()).flatten() {
            super::claim(plan, relation, place, Claim::to_change(&*info, true, strength, before));
        } else if is_merge {
            if !claim_merged(state, info, old, true, strength) {
                return;
            }
        } else if !keeps_keys && !with_reader(plan, relation, |one| one.is_outdated((*old).tts_tid))
        {
            lock_as(Strength::Update);
        }
        let gets_values =
            || change_of(plan, state, info).is_some_and(|one| !are_same(one.unique, [old, new]));
        if !is_newest(plan, info, old, keeps_keys, gets_values) {
            // Somebody has come in between, and a MERGE locks his version by the columns that it sets.
            if is_merge && keeps_keys {
                (callbacks().free_rows)(had);
                lock_as(Strength::Update);
            }
            return;
        }
        if new_rows::has_condition(state) {
            // So far it was only held.
            super::lock_merged(state, info, old, true);
        }
        new_rows::lock(state, info, new, Source::Replaces(old));
    }
}

/// Asks for the row of a MERGE's action, which updates or else deletes it.
///
/// # Safety
/// The plan below `state` is watched, and has read the row from this table.
pub(super) unsafe fn lock_for_action(
    state: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
    row: *mut pg_sys::TupleTableSlot,
    updates: bool,
) {
    // SAFETY: the caller's promise.
    unsafe {
        let is_weak = updates && sets_no_key(state, info);
        if updates && !is_weak && !is_sure_of_key(info, None) {
            return super::lock_merged(state, info, row, updates);
        }
        let strength = if is_weak { Strength::NoKeyUpdate } else { Strength::Update };
        claim_merged(state, info, row, updates, strength);
        if updates {
            expect(state, info);
        }
    }
}

/// Locks the row of a MERGE so, and returns whether the action stands. If another version has come meanwhile, the server
/// locks that by the columns that are set, and chooses anew.
///
/// # Safety
/// As [`lock_for_action`].
unsafe fn claim_merged(
    state: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
    row: *mut pg_sys::TupleTableSlot,
    updates: bool,
    strength: Strength,
) -> bool {
    let had = (callbacks().rows_locked)();
    // SAFETY: the caller's promise; the slot knows the row's place.
    unsafe {
        let (plan, table, place) =
            ((*state).ps.lefttree, (*info).ri_RelationDesc, &raw mut (*row).tts_tid);
        let newer = match sets_no_key(state, info) {
            // For a trigger the server's lock is taken as for this action.
            true if updates || !has_before_delete_triggers(info) => Strength::NoKeyUpdate,
            _ => Strength::Update,
        };
        super::note_change(plan, table, *place);
        super::claim(
            plan,
            table,
            place.into(),
            Claim { newer, ..Claim::to_change(&*info, updates, strength, had) },
        );
        // That of a row without a key is taken so already.
        let is_outdated =
            with_reader(plan, table, |one| !one.table.is_keyless && one.is_outdated(*place));
        if is_outdated {
            (callbacks().only_hold_rows)(had, newer);
        }
        !is_outdated
    }
}

/// Whether the server is certain to lock a row as for a new key, if the statement seems to give it one. Otherwise it might
/// not wait for those who refer to the row.
///
/// # Safety
/// The table is open, and the change has just been made.
pub(super) unsafe fn is_sure_of_key(
    info: *mut pg_sys::ResultRelInfo,
    change: Option<Change>,
) -> bool {
    // SAFETY: the caller's promise. For triggers the server goes by the columns that are set.
    unsafe { has_before_triggers(info) || change.is_some_and(|change| change.sets_new_key()) }
}

/// Asks for a row that moves as for one that is deleted, and expects it in its new partition.
///
/// # Safety
/// `state` has found that this row does not belong in the table.
unsafe fn lock_moved(
    state: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
    new: *mut pg_sys::TupleTableSlot,
) {
    // SAFETY: the caller's promise.
    unsafe {
        let is_updated = with_watched((*state).ps.lefttree, |watched| {
            !watched.enough && watched.changing == info
        });
        if is_updated != Some(true) {
            return;
        }
        let old = replaced_row(state, info);
        if !merges_by_values(state, info) {
            super::lock_merged(state, info, old, false);
        } else if !claim_merged(state, info, old, false, Strength::Update) {
            return;
        }
        // A trigger may keep a row where it is, for which no partition would be found.
        let may_stay = has_before_delete_triggers(info);
        if !may_stay && is_newest((*state).ps.lefttree, info, old, false, || true) {
            moved_rows::route(state, info, new, |row| new_rows::expect(state, row, Source::Moves));
        }
    }
}

/// The row whose new version is about to be stored.
///
/// # Safety
/// `state` checks that version for this table.
unsafe fn replaced_row(
    state: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
) -> *mut pg_sys::TupleTableSlot {
    // SAFETY: the caller's promise. For ON CONFLICT and for triggers the server has locked the newest version, and keeps
    // it in these slots; otherwise it has the one that it has read.
    unsafe {
        if (*state).operation == CmdType::CMD_INSERT {
            (*(*info).ri_onConflict).oc_Existing
        } else if has_before_triggers(info) {
            (*info).ri_TrigOldSlot
        } else {
            (*info).ri_oldTupleSlot
        }
    }
}

/// Whether nobody has replaced or deleted a row. Otherwise the server makes another new one, or none, and nothing
/// may fail for this one. Who is changing it is waited for: after his rollback the server would store this one unchecked.
/// So is who has locked it: on one server the new values are nobody's until then.
///
/// # Safety
/// It is the table's [`replaced_row`], and this plan has read it.
unsafe fn is_newest(
    plan: *mut pg_sys::PlanState,
    info: *mut pg_sys::ResultRelInfo,
    row: *mut pg_sys::TupleTableSlot,
    keeps_keys: bool,
    gets_values: impl FnOnce() -> bool,
) -> bool {
    let mut dirty = xact::dirty_snapshot();
    // SAFETY: the caller's promise.
    unsafe {
        // The server has locked those in other slots.
        if row != (*info).ri_oldTupleSlot {
            return true;
        }
        let (table, mut place) = ((*info).ri_RelationDesc, (*row).tts_tid);
        let slot = pg_sys::table_slot_create(table, core::ptr::null_mut());
        let is_there =
            pg_sys::table_tuple_fetch_row_version(table, &raw mut place, &raw mut dirty, slot);
        let is_free = dirty.xmax == pg_sys::InvalidTransactionId
            && !with_reader(plan, table, |reader| reader.may_be_replaced(place));
        // In the server's own line for the row.
        let mut stays = || {
            pg_sys::table_tuple_lock(
                table,
                &raw mut place,
                &raw mut pg_sys::SnapshotAnyData,
                slot,
                pg_sys::GetCurrentCommandId(false),
                match keeps_keys {
                    true => pg_sys::LockTupleMode::LockTupleNoKeyExclusive,
                    false => pg_sys::LockTupleMode::LockTupleExclusive,
                },
                pg_sys::LockWaitPolicy::LockWaitBlock,
                0,
                &mut pg_sys::TM_FailureData::default(),
            ) == pg_sys::TM_Result::TM_Ok
        };
        // While other nodes are asked for its values, a session of this one could give the row another name.
        let is_contested =
            |one: &Reader| (callbacks().is_contested)(one.table.name, Strength::Update);
        let asks = || with_reader(plan, table, is_contested) && gets_values();
        let is_newest = is_there && (is_free && !asks() || stays());
        pg_sys::ExecDropSingleTupleTableSlot(slot);
        is_newest
    }
}

/// Room for the changes of a table's rows, if these may need values.
///
/// # Safety
/// As [`unique_columns`]; the plan is the one below `state`.
unsafe fn change_of(
    plan: *mut pg_sys::PlanState,
    state: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
) -> Option<Change> {
    if with_watched(plan, |watched| watched.enough_values) != Some(false) {
        return None;
    }
    let known = with_watched(plan, |watched| {
        watched.updated.iter().rfind(|updated| updated.info == info).copied()
    });
    if let Some(known) = known.flatten() {
        return known.change;
    }
    // SAFETY: the caller's promise; the slots are released with the others of the query.
    let change = unsafe {
        let (estate, relation) = ((*state).ps.state, (*info).ri_RelationDesc);
        let before = pg_sys::MemoryContextSwitchTo((*estate).es_query_cxt);
        let change = unique_columns(state, info).map(|unique| {
            let old = pg_sys::table_slot_create(relation, &raw mut (*estate).es_tupleTable);
            let ops = &raw const pg_sys::TTSOpsVirtual;
            let new = pg_sys::ExecInitExtraTupleSlot(estate, (*relation).rd_att, ops);
            let keys = pg_sys::RelationGetIndexAttrBitmap(relation, KEY);
            let sources = key_sources(relation);
            // Who asks for a row without a key takes the server's lock, and cannot ask anew.
            let can_ask_late = (*state).operation == CmdType::CMD_UPDATE
                && !pg_sys::bms_equal(keys, sources)
                && !has_before_triggers(info)
                && catalog::key_index(relation) != pg_sys::InvalidOid;
            Change { info, old, new, unique, keys, sources, can_ask_late }
        });
        pg_sys::MemoryContextSwitchTo(before);
        change
    };
    with_watched(plan, |watched| watched.updated.push(Updated { info, change }));
    change
}

/// The columns that foreign keys can refer to, and what the generated ones among them are made from: those are computed
/// later, and stay if these do.
///
/// # Safety
/// The table is open.
unsafe fn key_sources(relation: pg_sys::Relation) -> *const pg_sys::Bitmapset {
    // SAFETY: the caller's promise. Its expressions call the table 1.
    unsafe {
        let mut keys = pg_sys::RelationGetIndexAttrBitmap(relation, KEY);
        for column in compat::attributes((*relation).rd_att) {
            if column.attgenerated != 0 && pg_sys::bms_is_member(member(column.attnum), keys) {
                let expression = pg_sys::build_column_default(relation, column.attnum.into());
                pg_sys::pull_varattnos(expression, 1, &raw mut keys);
            }
        }
        keys
    }
}

/// A row that an UPDATE is about to change, and what becomes of it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Change {
    info: *mut pg_sys::ResultRelInfo,
    old: *mut pg_sys::TupleTableSlot,
    new: *mut pg_sys::TupleTableSlot,
    /// See [`unique_columns`].
    unique: *const pg_sys::Bitmapset,
    /// The columns that foreign keys can refer to.
    keys: *const pg_sys::Bitmapset,
    /// See [`key_sources`].
    sources: *const pg_sys::Bitmapset,
    /// Some keys are generated, and the row can be asked for when these are computed.
    can_ask_late: bool,
}

/// What an UPDATE does to the row at this place, if it sets columns of a unique index.
///
/// # Safety
/// As [`super::lock_rows`]; `state` is about to update the row.
pub(super) unsafe fn change_at(
    plan: *mut pg_sys::PlanState,
    state: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
    slot: *mut pg_sys::TupleTableSlot,
    place: pg_sys::Datum,
) -> Option<Change> {
    // SAFETY: the caller's promise. The table is one of the state's array, there is a list of columns for each
    // of these, and its rows begin with their values.
    unsafe {
        let change @ Change { old, new, .. } = change_of(plan, state, info)?;
        let relation = (*info).ri_RelationDesc;
        let read = (*(*relation).rd_tableam).tuple_fetch_row_version?;
        let mut place = *place.cast_mut_ptr::<pg_sys::ItemPointerData>();
        if !read(relation, &raw mut place, &raw mut pg_sys::SnapshotAnyData, old) {
            return None;
        }
        pg_sys::slot_getallattrs(old);
        let n = (*(*relation).rd_att).natts as usize;
        (*new).tts_values.copy_from_nonoverlapping((*old).tts_values, n);
        (*new).tts_isnull.copy_from_nonoverlapping((*old).tts_isnull, n);
        let lists = compat::updated_columns(state);
        let which = info.offset_from_unsigned((*state).resultRelInfo);
        let columns = (*(*lists).elements.add(which)).ptr_value.cast::<pg_sys::List>();
        for given in 0..pg_sys::list_length(columns) {
            let at = (*(*columns).elements.add(given as usize)).int_value as usize - 1;
            let value = hidden(slot, given + 1);
            *(*new).tts_isnull.add(at) = value.is_none();
            *(*new).tts_values.add(at) = value.unwrap_or_else(|| pg_sys::Datum::from(0));
        }
        pg_sys::ExecStoreVirtualTuple(new);
        Some(change)
    }
}

impl Change {
    /// Whether all that foreign keys can refer to stays as it is. Applications set all columns, and the server
    /// takes the weaker lock then, unless a trigger may change them yet.
    ///
    /// # Safety
    /// It has just been made.
    pub(super) unsafe fn keeps_keys(self) -> bool {
        // SAFETY: the caller's promise: both slots have all columns of the open table.
        unsafe {
            !has_before_triggers(self.info) && are_stored_alike(self.sources, [self.old, self.new])
        }
    }

    /// Whether only the generated keys can tell how the server is going to lock the row. Then [`lock`] asks for it: who
    /// first took the weaker lock could be in the way of those for whom he waits.
    ///
    /// # Safety
    /// It has just been made.
    pub(super) unsafe fn asks_late(self) -> bool {
        // SAFETY: the caller's promise.
        self.can_ask_late && unsafe { !self.sets_new_key() && !self.keeps_keys() }
    }

    /// Whether the statement itself gives the row another key.
    ///
    /// # Safety
    /// It has just been made.
    unsafe fn sets_new_key(self) -> bool {
        // SAFETY: the caller's promise. So far the new row has the old one's generated values.
        unsafe { !are_stored_alike(self.keys, [self.old, self.new]) }
    }

    /// Empties the slots, so that they keep no page.
    ///
    /// # Safety
    /// It has just been made.
    pub(super) unsafe fn finish(self) {
        // SAFETY: the caller's promise.
        unsafe {
            pg_sys::ExecClearTuple(self.new);
            pg_sys::ExecClearTuple(self.old);
        }
    }
}

/// Lets the actions of a MERGE hand their rows over.
///
/// # Safety
/// The statement is about to run, and this plan below it is watched.
pub(super) unsafe fn watch_merge(
    plan: *mut pg_sys::PlanState,
    state: *mut pg_sys::ModifyTableState,
) {
    // SAFETY: the caller's promise: it has so many tables, each with its actions. Those that make rows have a
    // projection, which the server runs by this field.
    unsafe {
        for at in 0..(*state).mt_nrels as usize {
            let info = (*state).resultRelInfo.add(at);
            let is_shared = shared_rows::is_shared((*info).ri_RelationDesc);
            let lists = compat::merge_actions(info).into_iter();
            for action in lists.flat_map(|list| elements::<pg_sys::MergeActionState>(list)) {
                let kind = match (*(*action).mas_action).commandType {
                    CmdType::CMD_UPDATE => Some(WCOKind::WCO_RLS_MERGE_UPDATE_CHECK),
                    CmdType::CMD_DELETE => Some(WCOKind::WCO_RLS_MERGE_DELETE_CHECK),
                    _ => None,
                };
                if let Some(kind) = kind.filter(|_| is_shared) {
                    check_options::add(state, info, kind);
                }
                let inserts = (*(*action).mas_action).commandType == CmdType::CMD_INSERT;
                let Some(projection) = (*action).mas_proj.as_mut().filter(|_| inserts) else {
                    continue;
                };
                let next = projection.pi_state.evalfunc;
                let action = Action { state: action, next };
                if with_watched(plan, |watched| watched.actions.push(action)).is_some() {
                    projection.pi_state.evalfunc = Some(project);
                }
            }
        }
    }
}

/// Computes the row of an action. A plain frame: errors pass as they are.
unsafe extern "C-unwind" fn project(
    projection: *mut pg_sys::ExprState,
    context: *mut pg_sys::ExprContext,
    is_null: *mut bool,
) -> pg_sys::Datum {
    // SAFETY: the server's arguments.
    unsafe {
        let nothing = original(projection)(projection, context, is_null);
        projected(projection);
        nothing
    }
}

/// What is known of the action with this projection.
///
/// # Safety
/// [`watch_merge`] has seen it.
unsafe fn with_action<R>(
    projection: *mut pg_sys::ExprState,
    body: impl FnOnce(&mut Action) -> R,
) -> R {
    // SAFETY: the caller's promise: it belongs to the statement above a watched plan.
    unsafe {
        let is_it = |action: &&mut Action| {
            core::ptr::eq(&raw const (*(*action.state).mas_proj).pi_state, projection)
        };
        let plan = (*(*projection).parent).lefttree;
        let found = with_watched(plan, |watched| watched.actions.iter_mut().find(is_it).map(body));
        found.flatten().expect("an action is watched as long as it is there")
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn original(projection: *mut pg_sys::ExprState) -> Evaluate {
    // SAFETY: only `watch_merge` puts `project` there.
    let next = unsafe { with_action(projection, |action| action.next) };
    next.expect("a projection is ready to run")
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn projected(projection: *mut pg_sys::ExprState) {
    // SAFETY: as `original`. The values are in the slot; the server marks it as full in a moment, in the same way.
    unsafe {
        // On its first call the server's function puts another one in its place.
        let now = (*projection).evalfunc.replace(project);
        let Action { state: action, .. } = with_action(projection, |action| {
            if now.is_some_and(|now| now as usize != project as *const () as usize) {
                action.next = now;
            }
            *action
        });
        let state = (*projection).parent.cast::<pg_sys::ModifyTableState>();
        let new = pg_sys::ExecStoreVirtualTuple((*projection).resultslot);
        new_rows::expect(state, new, Source::Merge((*(*action).mas_action).targetList));
    }
}
