//! What must hold at the end of a transaction that is applied: foreign keys and deferrable unique
//! and exclusion constraints.
//!
//! On its origin the transaction has passed these checks, against what its origin knew. Here other
//! rows may have come or gone meanwhile, so they are made again. The order of a statement's rows
//! and which checks were deferred is not known here: all checks wait for the end. Only a schema
//! change or TRUNCATE in between, before which the origin had made the undeferrable ones, lets
//! these come earlier. A trigger may give such a statement in the middle of another one, as of a
//! cascade: so a foreign key that does not hold by then is looked at again.
//!
//! A check is remembered by the row's place on disk, as PostgreSQL does it for deferred triggers: a
//! row that is gone at the end needs no parent.

mod by_query;
mod cast_keys;
mod foreign_keys;
mod parent;
mod rules;

use rules::Want;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use pgrx::pg_sys::{self, Oid};

pub(super) use rules::{Rule, is_of_parent, rules};

use super::custom_settings::on_peer;
use super::invalidation::may_be_stale;
use super::open_table::Open;
use crate::pg::{compat, inheritance};
use by_query::Plans;
use foreign_keys::Constraint;

/// Checks of one constraint on rows of one table.
struct Group {
    /// Where the table's rows were.
    storage: Oid,
    /// The origin may have put the check off beyond a schema change.
    deferrable: bool,
    rows: Vec<pg_sys::ItemPointerData>,
    /// Rows that have violated the foreign key when a statement came.
    violating: VecDeque<pg_sys::ItemPointerData>,
    /// The partitions that its referring table had then. One that is detached takes its rows out of sight.
    partitions: Vec<Oid>,
}

/// Whether the origin has made a check by now.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Due {
    /// It may have put it off.
    No,
    /// Unless the statement that has changed the rows is still running.
    AsARule,
    Yes,
}

impl Group {
    /// Checks the rows against their foreign key, and returns whether all are done with. An ERROR for a violation
    /// that is due.
    ///
    /// # Safety
    /// Inside a transaction with an active snapshot; `rel` is their table, and open.
    unsafe fn check_foreign_key(
        &mut self,
        (rel, want): (pg_sys::Relation, Want),
        constraint: &Constraint,
        plans: &mut Plans,
        due: Due,
    ) -> bool {
        // SAFETY: the caller's promise; a slot holds the row that was read, with its place.
        let mut violating = |rows: &[pg_sys::ItemPointerData]| unsafe {
            let mut found = Vec::new();
            let violated = |key: &_, row: *mut pg_sys::TupleTableSlot| match want {
                _ if due != Due::Yes => found.push((*row).tts_tid),
                Want::Parent => foreign_keys::orphan(key, row),
                _ => foreign_keys::has_children(key, row),
            };
            match want {
                Want::Parent => foreign_keys::check_parents(rel, constraint, plans, rows, violated),
                _ => foreign_keys::check_children(rel, constraint, plans, rows, violated),
            }
            found
        };
        if due == Due::No {
            return violating(&self.rows).is_empty();
        }
        let partitions = || inheritance::with_attached(constraint.key.child);
        if !self.violating.is_empty() {
            let now: HashSet<Oid> = partitions().into_iter().collect();
            if !self.partitions.iter().all(|one| now.contains(one)) {
                foreign_keys::changed_while_violated(constraint.key.child);
            }
        }
        // Only up to the first that still does: there may be a statement for each row.
        while self.violating.front().is_some_and(|row| violating(&[*row]).is_empty()) {
            self.violating.pop_front();
        }
        self.violating.extend(violating(&core::mem::take(&mut self.rows)));
        if !self.violating.is_empty() {
            self.partitions = partitions();
        }
        self.violating.is_empty()
    }
}

/// The checks that wait.
#[derive(Default)]
pub(super) struct Pending {
    groups: BTreeMap<(u32, Want, u32), Group>,
    plans: Plans,
    /// Foreign keys as they were found, with the invalidations seen then.
    constraints: HashMap<u32, Constraint>,
    /// The origin's session had these checks switched off.
    unchecked: bool,
}

impl Pending {
    /// A transaction begins: what an earlier one left is forgotten.
    pub(super) fn begin(&mut self) {
        self.groups.clear();
        self.unchecked = false;
    }

    /// The origin's session made no such checks: none are made here, but for rows that have failed one already.
    pub(super) fn switch_off(&mut self) {
        self.groups.retain(|_, group| !group.violating.is_empty());
        self.groups.values_mut().for_each(|group| group.rows.clear());
        self.unchecked = true;
    }

    /// A row has been stored. `recheck` lists indexes that may have another row with its key.
    ///
    /// # Safety
    /// As the caller has just done; `new` holds the row with its place.
    pub(super) unsafe fn inserted(
        &mut self,
        open: &Open,
        new: *mut pg_sys::TupleTableSlot,
        recheck: *mut pg_sys::List,
    ) {
        for rule in open.rules.iter().filter(|rule| rule.on_insert) {
            // SAFETY: the caller's promise.
            unsafe {
                if rule.want != Want::Unique || rule.is_in(recheck) {
                    self.add(open, rule, (*new).tts_tid);
                }
            }
        }
    }

    /// The row in `open.local` has been replaced.
    ///
    /// # Safety
    /// As [`Self::inserted`]; the old row is still in its slot.
    pub(super) unsafe fn updated(
        &mut self,
        open: &Open,
        new: *mut pg_sys::TupleTableSlot,
        recheck: *mut pg_sys::List,
    ) {
        if self.unchecked {
            return;
        }
        for rule in open.rules.iter().filter(|rule| rule.on_update) {
            // SAFETY: the caller's promise; PostgreSQL decides as it does for its own triggers.
            unsafe {
                let (old, trigger) = (open.local, rule.trigger);
                let row = match rule.want {
                    Want::Unique => rule.is_in(recheck).then(|| (*new).tts_tid),
                    Want::Parent => {
                        let cast = rule.cast_key.get_or_init(|| cast_keys::columns(rule.number));
                        let is_needed = match cast {
                            Some(columns) => cast_keys::need_check(columns, old, new),
                            None => {
                                pg_sys::RI_FKey_fk_upd_check_required(trigger, open.rel, old, new)
                            }
                        };
                        is_needed.then(|| (*new).tts_tid)
                    }
                    Want::NoChild => {
                        pg_sys::RI_FKey_pk_upd_check_required(trigger, open.rel, old, new)
                            .then(|| (*old).tts_tid)
                    }
                };
                if let Some(row) = row {
                    self.add(open, rule, row);
                }
            }
        }
    }

    /// The row in `open.local` has been removed.
    ///
    /// # Safety
    /// As [`Self::updated`].
    pub(super) unsafe fn deleted(&mut self, open: &Open) {
        for rule in open.rules.iter().filter(|rule| rule.on_delete) {
            // SAFETY: the caller's promise.
            unsafe {
                let (old, none) = (open.local, core::ptr::null_mut());
                if pg_sys::RI_FKey_pk_upd_check_required(rule.trigger, open.rel, old, none) {
                    self.add(open, rule, (*old).tts_tid);
                }
            }
        }
    }

    /// # Safety
    /// The table is open.
    unsafe fn add(&mut self, open: &Open, rule: &Rule, row: pg_sys::ItemPointerData) {
        if self.unchecked {
            return;
        }
        // SAFETY: the caller's promise.
        let (relid, storage) = unsafe { ((*open.rel).rd_id, (*(*open.rel).rd_rel).relfilenode) };
        let key = (relid.to_u32(), rule.want, rule.number.to_u32());
        let group = self.groups.entry(key).or_insert_with(|| Group {
            storage,
            deferrable: rule.deferrable,
            rows: Vec::new(),
            violating: VecDeque::new(),
            partitions: Vec::new(),
        });
        group.rows.push(row);
    }

    /// Makes the checks that were due on the origin before a schema change: all but deferrable
    /// ones, and of the tables in `emptied` these too.
    ///
    /// # Safety
    /// Inside a transaction, with no table of the caller's open.
    pub(super) unsafe fn check_undeferrable(&mut self, emptied: &[Oid]) {
        // SAFETY: the caller's promise.
        unsafe {
            self.check(|relid, group| match group.deferrable {
                _ if emptied.contains(&relid.into()) => Due::Yes,
                true => Due::No,
                false => Due::AsARule,
            });
        }
    }

    /// Makes all checks.
    ///
    /// # Safety
    /// As [`Self::check_undeferrable`].
    pub(super) unsafe fn check_all(&mut self) {
        // SAFETY: the caller's promise.
        unsafe { self.check(|_, _| Due::Yes) }
    }

    unsafe fn check(&mut self, due: impl Fn(u32, &Group) -> Due) {
        if self.groups.is_empty() {
            return;
        }
        let mut later = BTreeMap::new();
        // SAFETY: the snapshot is for functions of types; checks take their own.
        unsafe { pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot()) }
        for (key, mut group) in core::mem::take(&mut self.groups) {
            let due = due(key.0, &group);
            // SAFETY: the caller's promise.
            if !on_peer::without(|| unsafe { self.check_group(key, &mut group, due) }) {
                later.insert(key, group);
            }
        }
        // SAFETY: pushed above.
        unsafe { pg_sys::PopActiveSnapshot() }
        self.groups = later;
    }

    /// Returns whether it is done with. What is not due yet is tried if its foreign key is NOT VALID: after a rewrite
    /// these rows could not be told from old ones, which need no parent.
    ///
    /// # Safety
    /// Inside a transaction with an active snapshot.
    unsafe fn check_group(&mut self, key: (u32, Want, u32), group: &mut Group, due: Due) -> bool {
        let (relid, want, number) = (Oid::from(key.0), key.1, Oid::from(key.2));
        // SAFETY: the table is locked since its rows were changed; it may have been dropped.
        unsafe {
            let is_not_valid = || compat::foreign_key(number).is_some_and(|key| !key.is_validated);
            if due == Due::No && (want == Want::Unique || !is_not_valid()) {
                return false;
            }
            let rel = pg_sys::try_table_open(relid, pg_sys::AccessShareLock as i32);
            if rel.is_null() {
                return true;
            }
            super::error::begin_row(relid);
            let rewritten = (*(*rel).rd_rel).relfilenode != group.storage;
            let mut is_done = true;
            match want {
                _ if rewritten && due == Due::No => is_done = false,
                // Rewriting has built the index anew and would have found the duplicate.
                Want::Unique if rewritten || by_query::relkind(number) == 0 => {}
                Want::Unique => rules::recheck_unique(rel, number, &group.rows),
                Want::Parent | Want::NoChild => {
                    let known = self.constraints.get(&number.to_u32());
                    if known.is_none_or(|known| !known.stamp.holds()) {
                        self.constraints.remove(&number.to_u32());
                        if may_be_stale(self.constraints.len()) {
                            self.constraints.retain(|_, known| known.stamp.holds());
                        }
                        if let Some(found) = foreign_keys::load(number) {
                            self.constraints.insert(number.to_u32(), found);
                        }
                    }
                    match self.constraints.get(&number.to_u32()) {
                        Some(constraint) if rewritten => {
                            foreign_keys::check_whole(constraint, &mut self.plans)
                        }
                        Some(constraint) => {
                            is_done = group.check_foreign_key(
                                (rel, want),
                                constraint,
                                &mut self.plans,
                                due,
                            )
                        }
                        None if group.violating.is_empty() => {}
                        None => foreign_keys::changed_while_violated(relid),
                    }
                }
            }
            pg_sys::table_close(rel, pg_sys::NoLock as i32);
            is_done
        }
    }
}
