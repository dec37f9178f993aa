//! What must hold at the end of a transaction that is applied: foreign keys and deferrable unique
//! and exclusion constraints.
//!
//! On its origin the transaction has passed these checks, against what its origin knew. Here other
//! rows may have come or gone meanwhile, so they are made again. The order of a statement's rows
//! and which checks were deferred is not known here: no check fails before the end, or before its
//! table is emptied. But a schema change may move the rows or replace the constraint. So foreign
//! keys are tried before each, and what does not hold by then is looked at again.
//!
//! A check is remembered by the row's place on disk, as PostgreSQL does it for deferred triggers: a
//! row that is gone at the end needs no parent.

mod by_query;
mod cast_keys;
mod foreign_keys;
mod parent;
mod referring_tables;
mod rules;

use rules::Want;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use pgrx::itemptr::{item_pointer_to_u64, u64_to_item_pointer};
use pgrx::pg_sys::{self, Oid};

pub(super) use rules::{Rule, is_of_parent, rules};

use super::custom_settings::on_peer;
use super::function_rights;
use super::invalidation::may_be_stale;
use super::open_table::Open;
use crate::pg::catalog;
use crate::pg::parse::oids;
use by_query::Plans;
use foreign_keys::Constraint;
use referring_tables::Referring;

/// So many rows of a foreign key are tried together before a statement.
const TRIED_AT_ONCE: usize = 128;

/// Checks of one constraint on rows of one table.
struct Group {
    /// Where the table's rows were.
    storage: Oid,
    /// The index of a unique or exclusion constraint, and where that was.
    index: Option<(Oid, Oid)>,
    rows: Vec<pg_sys::ItemPointerData>,
    /// The places of rows that have violated the foreign key when a statement came, or were not tried after such a one.
    doubtful: BTreeSet<u64>,
    /// The tables that may have had the orphans then.
    referring: BTreeSet<Referring>,
}

/// What tells a [`Group`] from others.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    table: u32,
    want: Want,
    /// The foreign key or the index.
    number: u32,
    /// Where the table's rows were at first.
    storage: u32,
}

/// # Safety
/// The table is open.
unsafe fn key(open: &Open, rule: &Rule) -> Key {
    // SAFETY: the caller's promise.
    let (relid, storage) = unsafe { ((*open.rel).rd_id, (*(*open.rel).rd_rel).relfilenode) };
    Key {
        table: relid.into(),
        want: rule.want,
        number: rule.number.into(),
        storage: storage.into(),
    }
}

fn row_at(place: u64) -> pg_sys::ItemPointerData {
    let mut row = pg_sys::ItemPointerData::default();
    u64_to_item_pointer(place, &mut row);
    row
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
        is_due: bool,
    ) -> bool {
        // SAFETY: the caller's promise; a slot holds the row that was read, with its place.
        let mut violating = |rows: &[pg_sys::ItemPointerData]| unsafe {
            let mut found = Vec::new();
            let violated = |key: &_, row: *mut pg_sys::TupleTableSlot| match want {
                _ if !is_due => found.push((*row).tts_tid),
                Want::Parent => foreign_keys::orphan(key, row),
                _ => foreign_keys::has_children(key, row),
            };
            match want {
                Want::Parent => foreign_keys::check_parents(rel, constraint, plans, rows, violated),
                _ => foreign_keys::check_children(rel, constraint, plans, rows, violated),
            }
            found
        };
        let mut rows = core::mem::take(&mut self.rows);
        if is_due {
            rows.extend(core::mem::take(&mut self.doubtful).into_iter().map(row_at));
            return violating(&rows).is_empty();
        }
        // Only up to the first violation: there may be a statement for each row, and children need not have an index.
        while self.doubtful.first().is_some_and(|place| violating(&[row_at(*place)]).is_empty()) {
            self.doubtful.pop_first();
        }
        for some in rows.chunks(TRIED_AT_ONCE) {
            let left = if self.doubtful.is_empty() { &violating(some) } else { some };
            self.doubtful.extend(left.iter().copied().map(item_pointer_to_u64));
        }
        self.doubtful.is_empty()
    }

    /// The index that has these rows after the last statement. None if it is dropped, or built anew with the table,
    /// which finds duplicates. A column's new type may give its file to a new index, and a new tablespace moves either.
    fn follow_index(&mut self, storage: Oid, indexes: &[Oid]) -> Option<Oid> {
        let (number, file) = self.index?;
        let mut all = indexes.iter().map(|one| (*one, catalog::storage(*one)));
        self.index = all.find(|one| one.1 == file || (one.0, storage) == (number, self.storage));
        self.storage = storage;
        self.index.map(|(number, _)| number)
    }
}

/// What is checked of a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Extent {
    #[default]
    All,
    /// See [`Pending::only_lock_parents`].
    Parents,
    /// The origin's session had these checks switched off.
    Nothing,
}

/// The checks that wait.
#[derive(Default)]
pub(super) struct Pending {
    groups: BTreeMap<Key, Group>,
    /// Tables whose orphans a schema change has taken out of sight: all their rows are checked.
    suspects: BTreeSet<Referring>,
    /// The next new row comes from another partition, perhaps unchecked, and still needs its parents in these tables.
    moving: Vec<Oid>,
    plans: Plans,
    /// Foreign keys as they were found, with the invalidations seen then.
    constraints: HashMap<u32, Constraint>,
    extent: Extent,
    /// The rows that come now were written in replica mode.
    is_replica: bool,
    /// Replica mode has begun since the checks were tried: what has failed then may hold now.
    has_news: bool,
}

impl Pending {
    /// Frees the plans that are kept from one transaction to the next.
    pub(super) fn forget_plans(&mut self) {
        self.plans.forget();
    }

    /// A transaction begins: what an earlier one left is forgotten.
    pub(super) fn begin(&mut self) {
        self.groups.clear();
        self.suspects.clear();
        self.moving.clear();
        self.extent = Extent::All;
        self.is_replica = false;
        self.has_news = false;
    }

    /// The origin's session made no such checks: none are made here.
    pub(super) fn switch_off(&mut self) {
        self.begin();
        self.extent = Extent::Nothing;
    }

    /// Others have checked this transaction, and its parents are to stay. An ERROR if finding one takes a user's
    /// function: no origin waits that could end it.
    pub(super) const fn only_lock_parents(&mut self) {
        self.extent = Extent::Parents;
    }

    /// Whether the rows that follow were written in replica mode.
    pub(super) const fn set_replica_mode(&mut self, is_replica: bool) {
        self.has_news |= is_replica && !self.is_replica;
        self.is_replica = is_replica;
    }

    /// Whether checks are to be [tried](Self::try_all) before a row of this table, which may undo unchecked what holds
    /// for earlier ones.
    pub(super) fn come_before(&self, open: &Open) -> bool {
        let may_hold =
            |group: &Group| !group.rows.is_empty() || self.has_news && !group.doubtful.is_empty();
        open.rules.iter().any(|rule| !rule.fires(self.is_replica))
            && self.groups.iter().any(|(key, group)| key.want != Want::Unique && may_hold(group))
    }

    /// These tables have got the origin's rows in place of theirs. Inside a transaction.
    pub(super) fn rewritten(&mut self, tables: &[Oid]) {
        if self.extent != Extent::Nothing {
            self.suspects.extend(tables.iter().copied().flat_map(Referring::unknown_to_origin));
        }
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
        let moving = core::mem::take(&mut self.moving);
        for rule in open.rules.iter().filter(|rule| rule.on_insert) {
            // SAFETY: the caller's promise.
            unsafe {
                if rule.want == Want::Parent && moving.contains(&(*rule.trigger).tgconstrrelid) {
                    self.group(open, rule).rows.push((*new).tts_tid);
                } else if rule.want != Want::Unique || rule.is_in(recheck) {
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
        if self.extent == Extent::Nothing {
            return;
        }
        for rule in open.rules.iter().filter(|rule| rule.on_update) {
            // SAFETY: the caller's promise; PostgreSQL decides as it does for its own triggers.
            unsafe {
                if !rule.fires(self.is_replica) {
                    self.follow_row(open, rule, (*new).tts_tid, recheck);
                    continue;
                }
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

    /// An update that needs no check does not end one that its row is waiting for.
    ///
    /// # Safety
    /// As [`Self::updated`].
    unsafe fn follow_row(
        &mut self,
        open: &Open,
        rule: &Rule,
        new: pg_sys::ItemPointerData,
        recheck: *mut pg_sys::List,
    ) {
        // SAFETY: the caller's promise.
        unsafe {
            let Some(group) = self.groups.get_mut(&key(open, rule)) else { return };
            let old = item_pointer_to_u64((*open.local).tts_tid);
            if rule.want == Want::Unique && rule.is_in(recheck) {
                group.rows.push(new);
            } else if rule.want == Want::Parent && group.doubtful.remove(&old) {
                group.doubtful.insert(item_pointer_to_u64(new));
            }
        }
    }

    /// As [`Self::follow_row`], for the row in `open.local` that has left its partition.
    ///
    /// # Safety
    /// As [`Self::updated`].
    pub(super) unsafe fn moved(&mut self, open: &Open) {
        for rule in open.rules.iter().filter(|rule| rule.want == Want::Parent) {
            // SAFETY: the caller's promise.
            unsafe {
                let old = item_pointer_to_u64((*open.local).tts_tid);
                if self
                    .groups
                    .get_mut(&key(open, rule))
                    .is_some_and(|group| group.doubtful.remove(&old))
                {
                    self.moving.push((*rule.trigger).tgconstrrelid);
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
        let is_wanted = match self.extent {
            Extent::All => true,
            Extent::Parents => rule.want == Want::Parent,
            Extent::Nothing => false,
        };
        if is_wanted && rule.fires(self.is_replica) {
            // SAFETY: the caller's promise.
            unsafe { self.group(open, rule) }.rows.push(row);
        }
    }

    /// # Safety
    /// The table is open.
    unsafe fn group(&mut self, open: &Open, rule: &Rule) -> &mut Group {
        // SAFETY: the caller's promise.
        let key = unsafe { key(open, rule) };
        self.groups.entry(key).or_insert_with(|| Group {
            storage: key.storage.into(),
            index: (rule.want == Want::Unique)
                .then(|| (rule.number, catalog::storage(rule.number))),
            rows: Vec::new(),
            doubtful: BTreeSet::new(),
            referring: BTreeSet::new(),
        })
    }

    /// Tries the checks early. Those of tables that are about to be emptied are due, but their rows need no parents.
    ///
    /// # Safety
    /// Inside a transaction, with no table of the caller's open.
    pub(super) unsafe fn try_all(&mut self, emptied: &[Oid]) {
        self.has_news = false;
        self.groups
            .retain(|key, _| key.want != Want::Parent || !emptied.contains(&key.table.into()));
        // SAFETY: the caller's promise.
        unsafe { self.check(|relid| emptied.contains(&relid)) }
    }

    /// Makes all checks.
    ///
    /// # Safety
    /// As [`Self::try_all`].
    pub(super) unsafe fn check_all(&mut self) {
        // SAFETY: the caller's promise.
        unsafe {
            self.check(|_| true);
            if self.extent == Extent::Parents {
                return;
            }
            for table in core::mem::take(&mut self.suspects) {
                checking(|| table.check(&mut self.plans));
            }
        }
    }

    unsafe fn check(&mut self, is_due: impl Fn(Oid) -> bool) {
        if self.groups.is_empty() {
            return;
        }
        let mut groups = core::mem::take(&mut self.groups);
        let _refused = (self.extent == Extent::Parents).then(function_rights::Refused::begin);
        // SAFETY: the caller's promise.
        unsafe {
            checking(|| {
                groups
                    .retain(|key, group| !self.check_group(*key, group, is_due(key.table.into())));
            });
        }
        self.groups = groups;
    }

    /// Returns whether it is done with.
    ///
    /// # Safety
    /// Inside a transaction with an active snapshot.
    unsafe fn check_group(&mut self, key: Key, group: &mut Group, is_due: bool) -> bool {
        let (relid, want, number) = (Oid::from(key.table), key.want, Oid::from(key.number));
        // SAFETY: the table is locked since its rows were changed; it may have been dropped.
        unsafe {
            let rel = pg_sys::try_table_open(relid, pg_sys::AccessShareLock as i32);
            if rel.is_null() {
                return true;
            }
            super::error::begin_row(relid);
            let is_done = if want == Want::Unique {
                let indexes = oids(pg_sys::RelationGetIndexList(rel));
                let index = group.follow_index((*(*rel).rd_rel).relfilenode, &indexes);
                if let Some(index) = index.filter(|_| is_due) {
                    rules::recheck_unique(rel, index, &group.rows);
                }
                is_due || index.is_none()
            } else {
                self.check_references((rel, want), number, group, is_due)
            };
            pg_sys::table_close(rel, pg_sys::NoLock as i32);
            is_done
        }
    }

    /// As [`Self::check_group`], for the foreign key of this number.
    ///
    /// # Safety
    /// The same; `rel` is open.
    unsafe fn check_references(
        &mut self,
        (rel, want): (pg_sys::Relation, Want),
        number: Oid,
        group: &mut Group,
        is_due: bool,
    ) -> bool {
        if self.constraints.get(&number.to_u32()).is_none_or(|known| !known.stamp.holds()) {
            self.constraints.remove(&number.to_u32());
            if may_be_stale(self.constraints.len()) {
                self.constraints.retain(|_, known| known.stamp.holds());
            }
            // SAFETY: the caller's promise.
            if let Some(found) = unsafe { foreign_keys::load(number) } {
                self.constraints.insert(number.to_u32(), found);
            }
        }
        let Some(constraint) = self.constraints.get(&number.to_u32()) else {
            self.suspects.append(&mut group.referring);
            return true;
        };
        // SAFETY: the caller's promise.
        let is_rewritten = unsafe { (*(*rel).rd_rel).relfilenode } != group.storage;
        // SAFETY: the same; the rows are where they were.
        let is_done = is_rewritten
            || unsafe { group.check_foreign_key((rel, want), constraint, &mut self.plans, is_due) };
        if is_rewritten {
            self.suspects.extend(Referring::all(constraint));
        } else if !is_done || !group.referring.is_empty() {
            let before = core::mem::replace(&mut group.referring, Referring::all(constraint));
            // Partitions that are detached.
            self.suspects.extend(before.difference(&group.referring));
        }
        is_done
    }
}

/// Runs checks of earlier rows.
///
/// # Safety
/// Inside a transaction.
unsafe fn checking(work: impl FnOnce()) {
    // SAFETY: the caller's promise. The snapshot is for functions of types, and for whole tables.
    unsafe {
        pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
        on_peer::without(work);
        pg_sys::PopActiveSnapshot();
    }
}
