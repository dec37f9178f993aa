//! Rows that are about to be inserted: other nodes are asked for their values of unique indexes and exclusion
//! constraints first.
//!
//! The plan tells which table gets a row, and [`check_options`] what has become of it when it is stored. Where it
//! matters which row an ON CONFLICT meets, [`index_conditions`] tell of each of the server's attempts.

use super::asked_indexes::{
    Source, Unique, asked_indexes, excluding, has_asked_index, is_computed, named, on_conflict,
    partition_has_asked_index,
};
use super::entries::Entry;
use super::hashes::Names;
use super::{
    Purpose, Row, Strength, callbacks, changed_values, check_options, compat, index_conditions,
    optimistic, row_at, sets_no_key, with_reader, with_watched,
};
use crate::locks::shared_rows;
use crate::locks::taken_row;
use crate::pg::callbacks::{Got, Policy, TakenRow};
use crate::pg::whole_errors;
use crate::transaction::statement_hooks;
use pgrx::pg_sys::{self, OnConflictAction, WCOKind};

/// The server's functions without the guard that turns their errors into panics.
mod server {
    use super::pg_sys::{EState, ResultRelInfo, TupleTableSlot};

    unsafe extern "C-unwind" {
        /// `executor/executor.h`.
        pub(super) fn ExecConstraints(
            info: *mut ResultRelInfo,
            row: *mut TupleTableSlot,
            estate: *mut EState,
        );
    }
}

/// After so many rows with nothing to ask for, it is worth a look whether any partition has an index of its own.
const MOST_UNASKED: u32 = 128;
/// Two rows with the same values could make way for each other for ever.
const MOST_TRIES: usize = 4;
const MOST_COLUMNS: usize = pg_sys::INDEX_MAX_KEYS as usize;

/// An ON CONFLICT looks for a row, and inserts the new one if it finds none. If that meets one, it begins again.
#[derive(Clone, Copy, Debug, Default)]
struct Attempt {
    /// The new row.
    row: *mut pg_sys::TupleTableSlot,
    /// How many locks the transaction had before the first look, and after what the table's checks have locked.
    had: u32,
    /// The name of the row that the last look has met, or none.
    last_met: Option<Option<Row>>,
    /// A row was met, so nobody was asked for the new one's values.
    has_met: bool,
    /// It has looked, and not yet made an entry in its first arbiter.
    has_looked: bool,
}

/// A table that gets new rows.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) info: *mut pg_sys::ResultRelInfo,
    source: Source,
    /// Indexes of its ON CONFLICT.
    arbiters: Vec<Unique>,
    others: Vec<Unique>,
    /// If it has to be known whether there is a row that the new one meets: the index in which the server looks first.
    looks_at: Option<usize>,
    /// How far it is with that.
    attempt: Attempt,
    /// Whether its constraints are checked once more, before an index's expression can fail for what they forbid.
    checks_first: bool,
    /// How the new row is locked.
    new: Strength,
    /// How a row is locked that it meets.
    met: Strength,
}

/// Has a new row asked for when it comes to its table. It has the columns of the one that the statement names.
///
/// # Safety
/// The plan below `state` is watched, and `state` is about to insert the row.
pub(super) unsafe fn expect(
    state: *mut pg_sys::ModifyTableState,
    slot: *mut pg_sys::TupleTableSlot,
    source: Source,
) {
    // SAFETY: the caller's promise. The partition is found as the server does it in a moment, before any trigger
    // for rows.
    unsafe {
        let enough = with_watched((*state).ps.lefttree, |watched| {
            watched.inserting = source;
            watched.enough_values
        });
        if enough != Some(false) {
            return;
        }
        let (estate, named) = ((*state).ps.state, named(state));
        let info = match (*state).mt_partition_tuple_routing {
            routing if routing.is_null() => named,
            routing => compat::ExecFindPartition(state, named, routing, slot, estate),
        };
        if !shared_rows::is_shared((*info).ri_RelationDesc) {
            return note(state, None);
        }
        let kind = match source {
            Source::Moves => WCOKind::WCO_RLS_UPDATE_CHECK,
            _ => WCOKind::WCO_RLS_INSERT_CHECK,
        };
        check_options::add(state, info, kind);
    }
}

/// Asks for a new row, and waits for it.
///
/// # Safety
/// The plan below `state` is watched, and `state` is about to store the row in this table.
pub(super) unsafe fn lock(
    state: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
    row: *mut pg_sys::TupleTableSlot,
    source: Source,
) {
    // SAFETY: the caller's promise. What is known of the table is taken out of the list while functions run that may
    // run queries.
    unsafe {
        let plan = (*state).ps.lefttree;
        if with_watched(plan, |watched| watched.enough_values) != Some(false) {
            return;
        }
        // Not earlier: asked what an update sets before it has had a row, version 15 leaves a partition's other
        // generated columns out, also for new rows.
        if source == Source::Insert && on_conflict(state) == OnConflictAction::ONCONFLICT_UPDATE {
            changed_values::expect(state, info);
            if has_condition(state) {
                check_options::add(state, info, WCOKind::WCO_RLS_UPDATE_CHECK);
            }
        }
        let known = take_target(plan, info, source);
        let mut target = known.unwrap_or_else(|| Target::describe(state, info, source));
        let asks =
            target.looks_at.is_some() || !target.arbiters.is_empty() || !target.others.is_empty();
        note(state, asks.then(|| target.ask(state, row)));
        with_watched(plan, |watched| watched.targets.push(target));
    }
}

/// What is known of a table, unless the statement has asked enough, or is asking for one of its rows.
fn take_target(
    plan: *mut pg_sys::PlanState,
    info: *mut pg_sys::ResultRelInfo,
    source: Source,
) -> Option<Target> {
    let is_it = |one: &Target| (one.info, one.source) == (info, source);
    with_watched(plan, |watched| {
        let at = watched.targets.iter().rposition(is_it).filter(|_| !watched.enough_values)?;
        Some(watched.targets.swap_remove(at))
    })?
}

/// An ON CONFLICT is about to look into the index at this place, or to make an entry there. Whether it need not look: what
/// a session of this node inserts from now on, it is to find with its next attempt, and ask for.
///
/// # Safety
/// `state` has this row for the table, and no page is locked.
unsafe fn comes_to_index(
    state: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
    row: *mut pg_sys::TupleTableSlot,
    at: usize,
) -> bool {
    // SAFETY: the caller's promise.
    unsafe {
        let plan = (*state).ps.lefttree;
        let Some(mut target) = take_target(plan, info, Source::Insert) else { return false };
        // Not the new version of a row that was met.
        let is_free = row == target.attempt.row && target.comes_to(state, at);
        with_watched(plan, |watched| watched.targets.push(target));
        is_free
    }
}

/// Notes what a new row has got; `None` if there was nothing to ask for. An INSERT that is watched only for what
/// partitions might have is left alone after many of these.
///
/// # Safety
/// The statement runs.
unsafe fn note(state: *mut pg_sys::ModifyTableState, got: Option<Got>) {
    // SAFETY: the caller's promise.
    let (plan, operation) = unsafe { ((*state).ps.lefttree, (*state).operation) };
    let inserts = operation == pg_sys::CmdType::CMD_INSERT;
    let is_last = |watched: &mut super::Watched| {
        watched.unasked = watched.unasked.saturating_add(1);
        watched.unasked == MOST_UNASKED
    };
    let enough = match got {
        Some(got) => got == Got::Enough,
        // SAFETY: as above.
        None => unsafe {
            inserts
                && with_watched(plan, is_last) == Some(true)
                && !has_asked_index(state)
                && !partition_has_asked_index(state)
        },
    };
    if enough {
        with_watched(plan, |watched| {
            watched.enough_values = true;
            watched.enough |= inserts;
        });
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

/// Whether its ON CONFLICT may only lock the row that it meets.
///
/// # Safety
/// As [`on_conflict`].
pub(super) unsafe fn has_condition(state: *mut pg_sys::ModifyTableState) -> bool {
    // SAFETY: the caller's promise.
    unsafe { !(*(*state).ps.plan.cast::<pg_sys::ModifyTable>()).onConflictWhere.is_null() }
}

impl Target {
    /// # Safety
    /// The table is open, and `state` is about to store its first row, for which it has opened the indexes.
    unsafe fn describe(
        state: *mut pg_sys::ModifyTableState,
        info: *mut pg_sys::ResultRelInfo,
        source: Source,
    ) -> Self {
        use OnConflictAction::{ONCONFLICT_NOTHING, ONCONFLICT_UPDATE};
        // SAFETY: the caller's promise.
        unsafe {
            let action = match source {
                Source::Insert => on_conflict(state),
                _ => OnConflictAction::ONCONFLICT_NONE,
            };
            let (new, met) = match action {
                ONCONFLICT_UPDATE if !sets_no_key(state, info) => {
                    (Strength::Update, Strength::Update)
                }
                // It waits for any update, as the server's look into an index does.
                ONCONFLICT_NOTHING => (Strength::NoKeyUpdate, Strength::Share),
                _ => (Strength::NoKeyUpdate, Strength::NoKeyUpdate),
            };
            let named = (*info).ri_onConflictArbiterIndexes;
            let is_arbiter = |at: usize| {
                let index = (**(*info).ri_IndexRelationDescs.add(at)).rd_id;
                action != OnConflictAction::ONCONFLICT_NONE
                    && (named.is_null() || pg_sys::list_member_oid(named, index))
            };
            let (arbiters, others): (Vec<_>, Vec<_>) =
                asked_indexes(state, info, source).into_iter().partition(|one| is_arbiter(one.at));
            let key_only = matches!(&arbiters[..], [only] if only.hash.name == 0)
                && pg_sys::list_length(named) == 1
                && others.is_empty()
                && !has_condition(state)
                // If it is refused for the row that it meets, the error is to say which that is.
                && !statement_hooks::keeps_its_snapshot();
            let looks = action == ONCONFLICT_NOTHING || action == ONCONFLICT_UPDATE && !key_only;
            let looks_at = looks.then(|| excluding(info).find(|at| is_arbiter(*at))).flatten();
            if looks_at.is_some() {
                // Nobody waits for a row that has no entry yet, so it can wait for others.
                let arbiters = excluding(info).filter(|at| is_arbiter(*at));
                for at in excluding(info).take(1).chain(arbiters) {
                    index_conditions::add(state, info, at, comes_to_index);
                }
            }
            let is_computed =
                |unique: &Unique| is_computed(&**(*info).ri_IndexRelationInfo.add(unique.at));
            let relation = (*info).ri_RelationDesc;
            let checks_first = !(*(*relation).rd_att).constr.is_null()
                && arbiters.iter().chain(&others).any(is_computed)
                && !optimistic::checks_call_functions(relation);
            let attempt = Attempt::default();
            Self { info, source, arbiters, others, looks_at, attempt, checks_first, new, met }
        }
    }

    /// Asks for the new row, unless that depends on the one that it meets.
    ///
    /// # Safety
    /// As [`lock`].
    unsafe fn ask(
        &mut self,
        state: *mut pg_sys::ModifyTableState,
        new: *mut pg_sys::TupleTableSlot,
    ) -> Got {
        // SAFETY: the caller's promise.
        unsafe {
            match (on_conflict(state), self.source) {
                _ if (callbacks().takes_values)() => {}
                // The other places are for the rows that it changes.
                (OnConflictAction::ONCONFLICT_UPDATE, Source::Insert) => {}
                (OnConflictAction::ONCONFLICT_UPDATE, _) => return Got::Row,
                _ => return Got::Enough,
            }
            if self.looks_at.is_some() {
                self.attempt = Attempt { row: new, ..Attempt::default() };
                // It is that of the row before, or of what it is made from.
                (*new).tts_tid.ip_posid = pg_sys::InvalidOffsetNumber;
                return Got::Row;
            }
            if self.checks_first {
                whole_errors::call(|| server::ExecConstraints(self.info, new, (*state).ps.state));
            }
            self.lock_new(state, new, (callbacks().rows_locked)())
        }
    }

    /// See [`comes_to_index`].
    ///
    /// # Safety
    /// The same; it is the row of the attempt.
    unsafe fn comes_to(&mut self, state: *mut pg_sys::ModifyTableState, at: usize) -> bool {
        let Attempt { row, had, .. } = self.attempt;
        // The server comes to the first arbiter once for each look, and once for each insertion.
        let is_first = self.looks_at == Some(at);
        self.attempt.has_looked ^= is_first;
        let looks = self.attempt.has_looked && self.looks_at <= Some(at);
        // SAFETY: the caller's promise.
        unsafe {
            if looks && is_first {
                note(state, Some(self.look(state, row)));
            } else if !looks && core::mem::take(&mut self.attempt.has_met) {
                // That row has gone since.
                note(state, Some(self.lock_new(state, row, had)));
            }
        }
        looks && !self.attempt.has_met
    }

    /// Asks for all values of the new row. The transaction `had` so many locks before.
    ///
    /// # Safety
    /// As [`Self::ask`].
    unsafe fn lock_new(
        &self,
        state: *mut pg_sys::ModifyTableState,
        new: *mut pg_sys::TupleTableSlot,
        had: u32,
    ) -> Got {
        // SAFETY: the caller's promise.
        unsafe {
            match self.lock_arbiters(state, new, had, Policy::Wait) {
                Got::Enough => Got::Enough,
                _ => self.lock_values(&self.others, state, new, Policy::Uncontested),
            }
        }
    }

    /// Asks for the new row, or for the one that it meets. That one is what others have locked; its values were
    /// inserted long ago.
    ///
    /// # Safety
    /// As [`Self::ask`].
    unsafe fn look(
        &mut self,
        state: *mut pg_sys::ModifyTableState,
        new: *mut pg_sys::TupleTableSlot,
    ) -> Got {
        // SAFETY: the caller's promise. The row that is met has just been found.
        unsafe {
            let (estate, action) = ((*state).ps.state, on_conflict(state));
            if self.attempt.last_met.is_none() {
                self.attempt.had = (callbacks().rows_locked)();
            }
            let (plan, info, had) = ((*state).ps.lefttree, self.info, self.attempt.had);
            // Then all that is asked for is the name of the row.
            let by_key = matches!(&self.arbiters[..], [only] if only.hash.name == 0)
                && self.others.is_empty();
            let mut is_duplicate = false;
            loop {
                let mut met =
                    compat::conflicting_row(info, new, estate, (*info).ri_onConflictArbiterIndexes);
                self.attempt.has_met = met.is_some();
                let row = met.as_mut().and_then(|place| {
                    let table = (*info).ri_RelationDesc;
                    taken_row::note(estate, TakenRow { table, place: *place, strength: self.met });
                    row_at(plan, table, pg_sys::Datum::from(&raw mut *place))
                });
                if self.attempt.last_met.replace(row).is_some_and(|last| last != row) && !by_key {
                    // It has no use for what it has got, which others may want.
                    (callbacks().free_rows)(had);
                }
                let got = match row {
                    Some(row) => {
                        let purpose = match action {
                            OnConflictAction::ONCONFLICT_NOTHING => Purpose::Check,
                            _ if has_condition(state) => Purpose::Hold,
                            _ => Purpose::Change,
                        };
                        (callbacks().lock_row)(row, (self.met, purpose), Policy::Wait)
                    }
                    None if met.is_some() => self.lock_arbiters(state, new, had, Policy::Wait),
                    None => self.lock_next(state, new, had),
                };
                match (got, met) {
                    // Whoever was waited for may have inserted, deleted or changed it.
                    (Got::Asked, _) => {}
                    // The row that has one of its other values may have come after the look.
                    (Got::Needless, None) if !core::mem::replace(&mut is_duplicate, true) => {}
                    (Got::Enough, _) | (_, None) => return got,
                    (_, Some(place)) if self.is_gone(state, place) => {}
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

    /// Asks for the values of a row that meets none, in the order of their indexes, until that has taken a round trip.
    ///
    /// # Safety
    /// As [`Self::ask`].
    unsafe fn lock_next(
        &self,
        state: *mut pg_sys::ModifyTableState,
        new: *mut pg_sys::TupleTableSlot,
        had: u32,
    ) -> Got {
        // SAFETY: the caller's promise.
        let lock = |some, policy| unsafe { self.lock_values(some, state, new, policy) };
        let last = self.arbiters.last().map_or(0, |one| one.at);
        let (earlier, later) =
            self.others.split_at(self.others.partition_point(|one| one.at < last));
        let policy = if earlier.is_empty() { Policy::Wait } else { Policy::Ask };
        match lock(earlier, Policy::Uncontested) {
            // SAFETY: the caller's promise.
            Got::Row => match unsafe { self.lock_arbiters(state, new, had, policy) } {
                Got::Row => lock(later, Policy::Uncontested),
                got => got,
            },
            Got::Needless => {
                lock(later, Policy::Unasked);
                Got::Needless
            }
            got => got,
        }
    }

    /// Whether DO UPDATE loses the row that it has met while it waits for somebody of this node. The server would then
    /// insert or update one that nobody was asked for.
    ///
    /// # Safety
    /// As [`Self::ask`].
    unsafe fn is_gone(
        &self,
        state: *mut pg_sys::ModifyTableState,
        met: pg_sys::ItemPointerData,
    ) -> bool {
        use pg_sys::TM_Result::{TM_Deleted, TM_Updated};
        // SAFETY: the caller's promise.
        unsafe {
            let (estate, table) = ((*state).ps.state, (*self.info).ri_RelationDesc);
            if on_conflict(state) != OnConflictAction::ONCONFLICT_UPDATE
                || statement_hooks::keeps_its_snapshot()
            {
                return false;
            }
            let (plan, mode) =
                ((*state).ps.lefttree, pg_sys::ExecUpdateLockMode(estate, self.info));
            let result = with_reader(plan, table, |reader| reader.hold(met, mode, &*estate));
            [TM_Updated, TM_Deleted].contains(&result)
        }
    }

    /// Asks for the values that ON CONFLICT is about, and keeps none of them while it waits for another one: the server has
    /// inserted nothing until it finds all of them free. The transaction `had` so many locks before; the `policy` for the
    /// first value is to wait only if it has no more.
    ///
    /// # Safety
    /// As [`Self::ask`].
    unsafe fn lock_arbiters(
        &self,
        state: *mut pg_sys::ModifyTableState,
        new: *mut pg_sys::TupleTableSlot,
        had: u32,
        mut policy: Policy,
    ) -> Got {
        // SAFETY: the caller's promise.
        let lock = |some, policy| unsafe { self.lock_values(some, state, new, policy) };
        let (mut all, mut first, count) = (Got::Row, 0, self.arbiters.len());
        'tries: for _ in 0..MOST_TRIES {
            for at in (first..count).chain(0..first) {
                match lock(&self.arbiters[at..=at], if at == first { policy } else { Policy::Ask })
                {
                    Got::Row => {}
                    Got::Enough => return Got::Enough,
                    Got::Busy => {
                        (callbacks().free_rows)(had);
                        (all, first, policy) = (Got::Asked, at, Policy::Wait);
                        continue 'tries;
                    }
                    asked => all = asked,
                }
            }
            return all;
        }
        lock(&self.arbiters, Policy::Wait)
    }

    /// Asks for those values of the new row that the old one has not.
    ///
    /// # Safety
    /// As [`Self::ask`].
    unsafe fn lock_values(
        &self,
        indexes: &[Unique],
        state: *mut pg_sys::ModifyTableState,
        new: *mut pg_sys::TupleTableSlot,
        mut policy: Policy,
    ) -> Got {
        let (mut all, old) = (Got::Row, self.source.old());
        for index in indexes {
            // SAFETY: the caller's promise; the index has this place.
            let stays = |old| unsafe {
                let about = &**(*self.info).ri_IndexRelationInfo.add(index.at);
                changed_values::are_same(changed_values::read_by(about), [old, new])
            };
            if old.is_some_and(stays) {
                continue;
            }
            // SAFETY: the caller's promise.
            match unsafe { self.lock_entry(index, (*state).ps.state, new, policy) } {
                Got::Row => {}
                Got::Asked => all = Got::Asked,
                Got::Needless => (all, policy) = (Got::Needless, Policy::Unasked),
                last => return last,
            }
        }
        all
    }

    /// # Safety
    /// As [`Self::ask`].
    unsafe fn lock_entry(
        &self,
        unique: &Unique,
        estate: *mut pg_sys::EState,
        new: *mut pg_sys::TupleTableSlot,
        policy: Policy,
    ) -> Got {
        // SAFETY: the caller's promise; the index has this place, and the old row's slot knows that row's.
        unsafe {
            let old = self.source.old();
            let Some((values, nulls)) = self.entry(unique, estate, new) else { return Got::Row };
            let mut names = unique.hash.of(&values, &nulls);
            if !names.is_empty() {
                let before = old.and_then(|old| self.entry(unique, estate, old));
                let had = before
                    .map_or_else(Names::new, |(values, nulls)| unique.hash.of(&values, &nulls));
                names.retain(|name| !had.iter().any(|had| had.covers(*name)));
            }
            let entry = Entry {
                table: (*self.info).ri_RelationDesc,
                index: *(*self.info).ri_IndexRelationDescs.add(unique.at),
                about: &**(*self.info).ri_IndexRelationInfo.add(unique.at),
                values: &values,
                nulls: &nulls,
                replaces: old.map(|old| (*old).tts_tid),
            };
            entry.lock(&names, self.new, policy)
        }
    }

    /// A row's values in an index, and which are null; `None` if it is not in there.
    ///
    /// # Safety
    /// As [`Self::ask`].
    unsafe fn entry(
        &self,
        unique: &Unique,
        estate: *mut pg_sys::EState,
        slot: *mut pg_sys::TupleTableSlot,
    ) -> Option<([pg_sys::Datum; MOST_COLUMNS], [bool; MOST_COLUMNS])> {
        // SAFETY: the caller's promise; expressions are about the row in their context. What is prepared for them
        // stays with the index, where the server looks for it.
        unsafe {
            let index = *(*self.info).ri_IndexRelationInfo.add(unique.at);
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
            let (mut values, mut nulls) =
                ([pg_sys::Datum::from(0); MOST_COLUMNS], [false; MOST_COLUMNS]);
            let (to, null) = (values.as_mut_ptr(), nulls.as_mut_ptr());
            pg_sys::FormIndexDatum(index, slot, estate, to, null);
            Some((values, nulls))
        }
    }
}
