//! Rows that are about to be inserted: other nodes are asked for their values of unique indexes first.
//!
//! A value of the table's key has the name of the row, as for an UPDATE; others are named after their index.
//! They are those that the plan gives. BEFORE triggers, which may change them, run later and only once.

use super::{
    Hashed, Row, Strength, add_value, callbacks, compat, hashed, hidden, key_index, name_of,
    row_at, unique_values, with_watched,
};
use crate::locks::for_update;
use crate::pg::callbacks::{Got, Policy};
use crate::pg::parse::{elements, oids};
use core::ffi::c_int;
use mtm_node::lock_manager::MOST_ROWS;
use pgrx::pg_sys::{self, LockTupleMode, Oid, OnConflictAction};

/// New rows take no more places than these, so that an import leaves some for rows that it changes afterwards.
const MOST_NEW: u32 = MOST_ROWS as u32 / 2;

/// Where a new row comes from. It has the columns of the table that the statement names, unless it replaces one.
#[derive(Clone, Copy, Debug)]
pub(super) enum Source {
    /// From the plan of an INSERT.
    Insert,
    /// From this list of a MERGE's action.
    Merge(*mut pg_sys::List),
    /// From another partition.
    Moves,
    /// It takes the place of this row of this table.
    Replaces(*mut pg_sys::ResultRelInfo, *mut pg_sys::TupleTableSlot),
}

impl Source {
    const fn old(self) -> Option<*mut pg_sys::TupleTableSlot> {
        match self {
            Self::Replaces(_, old) => Some(old),
            _ => None,
        }
    }
}

/// A unique index.
#[derive(Debug)]
struct Unique {
    /// Its place among the table's open indexes.
    at: usize,
    /// What tells its values from those of other indexes; 0 for the table's key.
    name: u64,
    columns: Vec<Hashed>,
}

/// A table that gets new rows.
#[derive(Debug)]
pub(super) struct Target {
    relid: Oid,
    /// Whether they replace others.
    replaces: bool,
    name: u64,
    /// Where the plan has the value of each column.
    places: Vec<Option<i16>>,
    /// For the new row.
    row: *mut pg_sys::TupleTableSlot,
    /// Whether generated columns have to be computed for it.
    computes: bool,
    /// Indexes of its ON CONFLICT.
    arbiters: Vec<Unique>,
    others: Vec<Unique>,
    /// Whether it has to be known if there is a row that the new one meets.
    looks: bool,
    /// How the new row is locked.
    new: Strength,
    /// How a row is locked that it meets.
    met: Strength,
}

/// Whether rows of other nodes can have the same value of a unique index as rows of this INSERT. A partitioned
/// table is judged by its own indexes, not by those that only partitions have.
///
/// # Safety
/// A statement that is about to run.
pub(super) unsafe fn may_meet_others(state: *mut pg_sys::ModifyTableState) -> bool {
    let lock = pg_sys::AccessShareLock as c_int;
    // SAFETY: the caller's promise: its table is open.
    unsafe {
        let relation = (*(*state).resultRelInfo).ri_RelationDesc;
        let about = &*(*relation).rd_rel;
        let is_partitioned = about.relkind as u8 == pg_sys::RELKIND_PARTITIONED_TABLE;
        if !about.relhasindex || !(is_partitioned || for_update::is_shared(relation)) {
            return false;
        }
        let places = places(relation, relation);
        oids(pg_sys::RelationGetIndexList(relation)).into_iter().any(|index| {
            let index = pg_sys::index_open(index, lock);
            let meets = is_unique(index) && !gets_own_values(state, Source::Insert, index, &places);
            pg_sys::index_close(index, lock);
            meets
        })
    }
}

/// # Safety
/// The index is open.
unsafe fn is_unique(index: pg_sys::Relation) -> bool {
    // SAFETY: the caller's promise.
    unsafe { (*(*index).rd_index).indisunique && !(*(*index).rd_index).indisexclusion }
}

/// # Safety
/// The index is open, and of a table with these places of its columns.
unsafe fn gets_own_values(
    state: *mut pg_sys::ModifyTableState,
    source: Source,
    index: pg_sys::Relation,
    places: &[Option<i16>],
) -> bool {
    // SAFETY: the caller's promise. 0 stands for an expression.
    unsafe {
        let (plan, form) = ((*state).ps.plan, &*(*index).rd_index);
        let equal_nulls = form.indnullsnotdistinct;
        let is_own = |place| match source {
            Source::Insert => unique_values::gives((*plan).lefttree, place, equal_nulls),
            Source::Merge(values) => unique_values::are_merged(plan, values, place, equal_nulls),
            Source::Moves | Source::Replaces(..) => false,
        };
        let columns = form.indkey.values.as_slice(usize::from(form.indnkeyatts.unsigned_abs()));
        columns.iter().any(|number| {
            let at = usize::try_from(*number).ok().and_then(|number| number.checked_sub(1));
            at.and_then(|at| places[at]).is_some_and(is_own)
        })
    }
}

/// For each column of a table the number of the same one in the table that the statement names. Generated and
/// dropped columns have none: the plan gives null for them.
///
/// # Safety
/// Both are open; the one is a partition of the other, or the same.
unsafe fn places(relation: pg_sys::Relation, named: pg_sys::Relation) -> Vec<Option<i16>> {
    // SAFETY: the caller's promise; a column's name is a C string.
    unsafe {
        let (same, named) = ((*relation).rd_id == (*named).rd_id, (*named).rd_id);
        let place = |column: &pg_sys::FormData_pg_attribute| {
            if column.attisdropped || column.attgenerated != 0 {
                return None;
            }
            let number = match same {
                true => column.attnum,
                false => pg_sys::get_attnum(named, column.attname.data.as_ptr()),
            };
            (number > 0).then_some(number)
        };
        compat::attributes((*relation).rd_att).iter().map(place).collect()
    }
}

/// Asks for a new row of a watched plan, and waits for it.
///
/// # Safety
/// As [`super::lock_rows`]; `state` is about to store the row.
pub(super) unsafe fn lock(
    plan: *mut pg_sys::PlanState,
    state: *mut pg_sys::ModifyTableState,
    slot: *mut pg_sys::TupleTableSlot,
    source: Source,
) {
    if with_watched(plan, |watched| watched.enough_values) != Some(false) {
        return;
    }
    // SAFETY: the caller's promise. The partition is found as the server does it in a moment, before any trigger
    // for rows. What is known of the table is taken out of the list while functions run that may run queries.
    unsafe {
        let (estate, named) = ((*state).ps.state, named(state));
        let info = match (source, (*state).mt_partition_tuple_routing) {
            (Source::Replaces(info, _), _) => info,
            (_, routing) if routing.is_null() => named,
            (_, routing) => compat::ExecFindPartition(state, named, routing, slot, estate),
        };
        let relation = (*info).ri_RelationDesc;
        if !for_update::is_shared(relation) {
            return;
        }
        let which = ((*relation).rd_id, source.old().is_some());
        let known = with_watched(plan, |watched| {
            let at = watched.targets.iter().position(|one| (one.relid, one.replaces) == which)?;
            Some(watched.targets.swap_remove(at))
        });
        let target = known.flatten().unwrap_or_else(|| Target::describe(state, info, source));
        let context = expressions(estate);
        let (row, memory) = ((*context).ecxt_scantuple, (*context).ecxt_per_tuple_memory);
        let before = pg_sys::MemoryContextSwitchTo(memory);
        target.fill(info, estate, slot);
        let got = target.ask(plan, state, info, source.old());
        pg_sys::ExecClearTuple(target.row);
        pg_sys::MemoryContextSwitchTo(before);
        (*context).ecxt_scantuple = row;
        with_watched(plan, |watched| {
            watched.enough_values = got == Got::Enough;
            watched.enough |= watched.enough_values && matches!(source, Source::Insert);
            watched.targets.push(target);
        });
    }
}

/// The table that a statement names.
///
/// # Safety
/// The statement runs.
unsafe fn named(state: *mut pg_sys::ModifyTableState) -> *mut pg_sys::ResultRelInfo {
    // SAFETY: the caller's promise.
    unsafe {
        match (*state).operation {
            pg_sys::CmdType::CMD_INSERT => (*state).resultRelInfo,
            _ => (*state).rootResultRelInfo,
        }
    }
}

/// Opens the indexes of a table, unless they are open.
///
/// # Safety
/// `state` is about to store a row there, and the memory in use is its query's.
pub(super) unsafe fn open_indexes(
    state: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
) {
    // SAFETY: the caller's promise. The server opens them in the same way, and closes them with the query.
    unsafe {
        let has_indexes = (*(*(*info).ri_RelationDesc).rd_rel).relhasindex;
        if has_indexes && (*info).ri_IndexRelationDescs.is_null() {
            pg_sys::ExecOpenIndices(info, on_conflict(state) != OnConflictAction::ONCONFLICT_NONE);
        }
    }
}

/// Where expressions about a new row are computed. The server empties its memory before the next row.
///
/// # Safety
/// The state is that of a query that runs.
unsafe fn expressions(estate: *mut pg_sys::EState) -> *mut pg_sys::ExprContext {
    // SAFETY: the caller's promise.
    unsafe {
        match (*estate).es_per_tuple_exprcontext {
            context if context.is_null() => pg_sys::MakePerTupleExprContext(estate),
            context => context,
        }
    }
}

/// # Safety
/// The plan of a live state.
unsafe fn on_conflict(state: *mut pg_sys::ModifyTableState) -> OnConflictAction::Type {
    // SAFETY: the caller's promise.
    unsafe { (*(*state).ps.plan.cast::<pg_sys::ModifyTable>()).onConflictAction }
}

impl Target {
    /// # Safety
    /// The table is open, and `state` is about to insert its first row.
    unsafe fn describe(
        state: *mut pg_sys::ModifyTableState,
        info: *mut pg_sys::ResultRelInfo,
        source: Source,
    ) -> Self {
        use OnConflictAction::{ONCONFLICT_NOTHING, ONCONFLICT_UPDATE};
        // SAFETY: the caller's promise. The server releases the slot with the query.
        unsafe {
            let (estate, relation) = ((*state).ps.state, (*info).ri_RelationDesc);
            let action = on_conflict(state);
            let before = pg_sys::MemoryContextSwitchTo((*estate).es_query_cxt);
            open_indexes(state, info);
            let ops = &raw const pg_sys::TTSOpsVirtual;
            let row = pg_sys::ExecInitExtraTupleSlot(estate, (*relation).rd_att, ops);
            pg_sys::MemoryContextSwitchTo(before);
            let key_changes = || {
                let mode = pg_sys::ExecUpdateLockMode(estate, info);
                mode != LockTupleMode::LockTupleNoKeyExclusive
            };
            let (new, met) = match action {
                ONCONFLICT_UPDATE if key_changes() => (Strength::Update, Strength::Update),
                // It only has to stay.
                ONCONFLICT_NOTHING => (Strength::NoKeyUpdate, Strength::KeyShare),
                _ => (Strength::NoKeyUpdate, Strength::NoKeyUpdate),
            };
            let replaces = source.old().is_some();
            let given = if replaces { relation } else { (*named(state)).ri_RelationDesc };
            let mut target = Self {
                relid: (*relation).rd_id,
                replaces,
                name: name_of(relation),
                places: places(relation, given),
                row,
                computes: false,
                arbiters: Vec::new(),
                others: Vec::new(),
                looks: false,
                new,
                met,
            };
            if target.find_indexes(state, info, source) {
                let key_only = matches!(&target.arbiters[..], [only] if only.name == 0)
                    && pg_sys::list_length((*info).ri_onConflictArbiterIndexes) == 1
                    && target.others.is_empty();
                target.looks =
                    action == ONCONFLICT_NOTHING || action == ONCONFLICT_UPDATE && !key_only;
            } else {
                target.arbiters.clear();
                target.others.clear();
            }
            target
        }
    }

    /// Notes the indexes whose values are asked for. `false` if an index of the ON CONFLICT has to be computed from
    /// what BEFORE triggers have not seen yet: that could fail, or mean another row.
    ///
    /// # Safety
    /// As [`Self::describe`]; the indexes are open.
    unsafe fn find_indexes(
        &mut self,
        state: *mut pg_sys::ModifyTableState,
        info: *mut pg_sys::ResultRelInfo,
        source: Source,
    ) -> bool {
        // SAFETY: the caller's promise: there are so many indexes, each with what is known of it.
        unsafe {
            let relation = (*info).ri_RelationDesc;
            let columns = compat::columns(relation);
            let is_generated = |number: &i16| {
                *number > 0 && columns[usize::from(number.unsigned_abs()) - 1].attgenerated != 0
            };
            let has_triggers = (*info).ri_TrigDesc.as_ref().is_some_and(|all| match source {
                Source::Replaces(..) => all.trig_update_before_row,
                _ => all.trig_insert_before_row,
            });
            // No index has a virtual one.
            let is_stored = |column: &pg_sys::FormData_pg_attribute| {
                column.attgenerated != 0 && !compat::is_virtual(column)
            };
            let has_generated = columns.iter().any(is_stored);
            // The server prepares generated columns for what it does with a table first.
            let is_changed = has_triggers || has_generated && !matches!(source, Source::Insert);
            let (key, arbiters) = (key_index(relation), (*info).ri_onConflictArbiterIndexes);
            for at in 0..(*info).ri_NumIndices as usize {
                let index = *(*info).ri_IndexRelationDescs.add(at);
                if index.is_null() {
                    continue;
                }
                let (relid, form) = ((*index).rd_id, &*(*index).rd_index);
                if !form.indisunique && !form.indisexclusion {
                    continue;
                }
                let about = &**(*info).ri_IndexRelationInfo.add(at);
                let numbers = &about.ii_IndexAttrNumbers[..about.ii_NumIndexKeyAttrs as usize];
                let is_arbiter = on_conflict(state) != OnConflictAction::ONCONFLICT_NONE
                    && (arbiters.is_null() || pg_sys::list_member_oid(arbiters, relid));
                let has_expressions =
                    !about.ii_Expressions.is_null() || !about.ii_Predicate.is_null();
                let is_computed = has_expressions || numbers.iter().any(is_generated);
                if is_computed && is_changed {
                    if is_arbiter {
                        return false;
                    }
                    continue;
                }
                // Also if nobody is asked for it: the server's code looks for rows with its values.
                self.computes |= is_computed && has_generated;
                if form.indisexclusion || gets_own_values(state, source, index, &self.places) {
                    continue;
                }
                let Some(columns) = hashed_columns(relation, index, about) else { continue };
                let name = if relid == key { 0 } else { name_of(index) };
                let list = if is_arbiter { &mut self.arbiters } else { &mut self.others };
                list.push(Unique { at, name, columns });
            }
            // On all nodes in the same order, so that two rows do not wait for each other.
            self.arbiters.sort_unstable_by_key(|unique| unique.name);
            self.others.sort_unstable_by_key(|unique| unique.name);
            true
        }
    }

    /// Puts the new row together.
    ///
    /// # Safety
    /// The plan has given the slot, and all its attributes are there.
    unsafe fn fill(
        &self,
        info: *mut pg_sys::ResultRelInfo,
        estate: *mut pg_sys::EState,
        slot: *mut pg_sys::TupleTableSlot,
    ) {
        // SAFETY: the caller's promise; the row's slot has as many places as the table columns.
        unsafe {
            pg_sys::ExecClearTuple(self.row);
            for (at, place) in self.places.iter().enumerate() {
                let value = place.and_then(|place| hidden(slot, i32::from(place)));
                *(*self.row).tts_isnull.add(at) = value.is_none();
                *(*self.row).tts_values.add(at) = value.unwrap_or_else(|| pg_sys::Datum::from(0));
            }
            pg_sys::ExecStoreVirtualTuple(self.row);
            (*self.row).tts_tableOid = self.relid;
            if self.computes {
                let insert = pg_sys::CmdType::CMD_INSERT;
                compat::ExecComputeStoredGenerated(info, estate, self.row, insert);
            }
        }
    }

    /// Asks for the new row, or for the one that it meets. That one is what others have locked; its values were
    /// inserted long ago.
    ///
    /// # Safety
    /// As [`lock`]; the row is filled in.
    unsafe fn ask(
        &self,
        plan: *mut pg_sys::PlanState,
        state: *mut pg_sys::ModifyTableState,
        info: *mut pg_sys::ResultRelInfo,
        old: Option<*mut pg_sys::TupleTableSlot>,
    ) -> Got {
        // SAFETY: the caller's promise. The row that is met has just been found.
        unsafe {
            let (estate, action) = ((*state).ps.state, on_conflict(state));
            let had = (callbacks().rows_locked)();
            if action != OnConflictAction::ONCONFLICT_UPDATE && had >= MOST_NEW {
                return Got::Enough;
            }
            let lock_values = |indexes| self.lock_values(indexes, info, estate, old);
            if !self.looks {
                let got = lock_values(&self.arbiters);
                return match got {
                    Got::Enough => got,
                    _ => lock_values(&self.others),
                };
            }
            let by_key = self.arbiters.iter().any(|unique| unique.name == 0);
            let mut has_values = false;
            loop {
                let mut met = compat::conflicting_row(info, self.row, estate);
                let row = met.as_mut().and_then(|place| {
                    let place = pg_sys::Datum::from(&raw mut *place);
                    row_at(plan, (*info).ri_RelationDesc, place)
                });
                let got = match row {
                    Some(row) => {
                        if core::mem::take(&mut has_values) && !by_key {
                            // Whoever has the row may want the values yet. They are its own by now.
                            (callbacks().free_rows)(had);
                        }
                        (callbacks().lock_row)(row, self.met, Policy::Wait)
                    }
                    None => {
                        has_values = true;
                        lock_values(&self.arbiters)
                    }
                };
                match got {
                    // Whoever was waited for may have inserted, deleted or changed it.
                    Got::Asked => {}
                    Got::Enough => return got,
                    _ if met.is_none() => return lock_values(&self.others),
                    _ => {
                        if action == OnConflictAction::ONCONFLICT_NOTHING {
                            // One server locks nothing, either.
                            (callbacks().free_rows)(had);
                        }
                        return got;
                    }
                }
            }
        }
    }

    /// Asks for those values of the new row that the `old` one has not.
    ///
    /// # Safety
    /// As [`Self::ask`].
    unsafe fn lock_values(
        &self,
        indexes: &[Unique],
        info: *mut pg_sys::ResultRelInfo,
        estate: *mut pg_sys::EState,
        old: Option<*mut pg_sys::TupleTableSlot>,
    ) -> Got {
        let mut all = Got::Row;
        for index in indexes {
            // SAFETY: the caller's promise.
            let name = |slot| unsafe { self.name_in(index, info, estate, slot) };
            let Some(row) = name(self.row).filter(|row| old.and_then(name) != Some(*row)) else {
                continue;
            };
            match (callbacks().lock_row)(row, self.new, Policy::Wait) {
                Got::Row => {}
                Got::Enough => return Got::Enough,
                asked => all = asked,
            }
        }
        all
    }

    /// The name of a row's values in an index; `None` if they meet no others there.
    ///
    /// # Safety
    /// As [`Self::ask`].
    unsafe fn name_in(
        &self,
        unique: &Unique,
        info: *mut pg_sys::ResultRelInfo,
        estate: *mut pg_sys::EState,
        slot: *mut pg_sys::TupleTableSlot,
    ) -> Option<Row> {
        const MOST: usize = pg_sys::INDEX_MAX_KEYS as usize;
        // SAFETY: the caller's promise; expressions are about the row in their context. What is prepared for them
        // stays with the index, where the server looks for it.
        unsafe {
            let index = *(*info).ri_IndexRelationInfo.add(unique.at);
            let context = expressions(estate);
            (*context).ecxt_scantuple = slot;
            if !(*index).ii_Predicate.is_null() {
                if (*index).ii_PredicateState.is_null() {
                    let condition = pg_sys::ExecPrepareQual((*index).ii_Predicate, estate);
                    (*index).ii_PredicateState = condition;
                }
                if !pg_sys::ExecQual((*index).ii_PredicateState, context) {
                    return None;
                }
            }
            let (mut values, mut nulls) = ([pg_sys::Datum::from(0); MOST], [false; MOST]);
            let (to, null) = (values.as_mut_ptr(), nulls.as_mut_ptr());
            pg_sys::FormIndexDatum(index, slot, estate, to, null);
            let mut key = unique.name;
            for ((column, value), null) in unique.columns.iter().zip(values).zip(nulls) {
                if null && !(*index).ii_NullsNotDistinct {
                    return None;
                }
                key = add_value(key, *column, (!null).then_some(value));
            }
            Some(Row { table: self.name, key })
        }
    }
}

/// How the values of an index are hashed; `None` if one of them cannot be.
///
/// # Safety
/// The index is open, and one of this open table.
unsafe fn hashed_columns(
    relation: pg_sys::Relation,
    index: pg_sys::Relation,
    about: &pg_sys::IndexInfo,
) -> Option<Vec<Hashed>> {
    // SAFETY: the caller's promise: there is an expression for each 0, and a collation for each column.
    unsafe {
        let mut expressions = elements::<pg_sys::Node>(about.ii_Expressions).into_iter();
        let numbers = &about.ii_IndexAttrNumbers[..about.ii_NumIndexKeyAttrs as usize];
        let column = |(at, number): (usize, &i16)| {
            let of = match number {
                0 => pg_sys::exprType(expressions.next()?),
                _ => pg_sys::get_atttype((*relation).rd_id, *number),
            };
            hashed(of, *(*index).rd_indcollation.add(at))
        };
        numbers.iter().enumerate().map(column).collect()
    }
}
