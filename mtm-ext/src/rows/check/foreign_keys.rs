//! Foreign keys between what is applied and what this node has.
//!
//! As in PostgreSQL itself the parent's row lock decides between an inserted child and a deleted
//! parent: who stores a child takes KEY SHARE on its parent, and that waits for whoever deletes it,
//! or lets the deletion wait. So one of the two transactions sees what the other did.

use crate::pg::rights;
use crate::rows::find::ScanMemory;
use std::ffi::{CStr, CString};
use std::panic::AssertUnwindSafe;

use pgrx::pg_sys::{self, Oid};
use pgrx::{PgSqlErrorCode, PgTryBuilder};

use super::by_query::{Column, Condition, Plans, Question, table_name};
use super::parent::{Parents, all_belong_to};
use crate::pg::compat::{self, ForeignKeyRow};
use crate::rows::invalidation::Stamp;
use crate::rows::{error, function_rights};

/// A foreign key, valid while its stamp holds.
pub(super) struct Constraint {
    number: Oid,
    pub(super) stamp: Stamp,
    pub(super) key: ForeignKeyRow,
    /// The foreign key as it was declared, of which `key` may be a partition's.
    pub(super) declared: ForeignKeyRow,
    declared_number: Oid,
    /// Types of the parent's and the child's columns.
    parent_types: Vec<Oid>,
    child_types: Vec<Oid>,
    children: Question,
}

/// Reads a foreign key; None if it is gone, or not enforced.
///
/// # Safety
/// Inside a transaction; the tables are locked.
pub(super) unsafe fn load(constraint: Oid) -> Option<Constraint> {
    // SAFETY: catalog lookups.
    unsafe {
        let key = compat::foreign_key(constraint).filter(|key| key.is_enforced)?;
        let mut stamp = Stamp::begin(key.child);
        stamp.depends_on(key.parent);
        // The question names operators, types and collations.
        stamp.depends_on_types();
        let (mut declared_number, mut declared) = (constraint, key.clone());
        while declared.of != pg_sys::InvalidOid {
            match compat::foreign_key(declared.of) {
                Some(of) if of.child == key.child => {
                    (declared_number, declared) = (declared.of, of)
                }
                _ => break,
            }
        }
        stamp.depends_on(declared.parent);
        let types = |relid: Oid, columns: &[i16]| -> Vec<Oid> {
            columns.iter().map(|at| pg_sys::get_atttype(relid, *at)).collect()
        };
        let parent_types = types(key.parent, &key.parent_columns);
        let child_types = types(key.child, &key.child_columns);
        let children = children(&key, &parent_types, &child_types);
        stamp.seal();
        Some(Constraint {
            number: constraint,
            stamp,
            key,
            declared,
            declared_number,
            parent_types,
            child_types,
            children,
        })
    }
}

/// The question whether a key of the parent has children. It locks them, so that it waits for who
/// is about to take them away, even without changing a key of theirs.
///
/// # Safety
/// Inside a transaction.
unsafe fn children(key: &ForeignKeyRow, parent_types: &[Oid], child_types: &[Oid]) -> Question {
    let condition = |i: usize| Condition {
        left: Column { text: parameter(i), typid: parent_types[i] },
        operator: key.parent_child[i],
        right: Column { text: column(key.child, key.child_columns[i]), typid: child_types[i] },
        collation: named_collation(key, i),
    };
    let conditions: Vec<Condition> = (0..key.child_columns.len()).map(condition).collect();
    let types = parent_types.to_vec();
    // SAFETY: the caller's promise.
    unsafe {
        match key.period {
            // Whether other parents cover their periods is asked of each, as the owner of those.
            true => {
                let columns: Vec<CString> =
                    key.child_columns.iter().map(|at| column(key.child, *at)).collect();
                Question::listing(key.child, &columns, &conditions, types).perhaps_unindexed()
            }
            false => Question::new(key.child, &conditions, types, "SHARE").perhaps_unindexed(),
        }
    }
}

/// The question for a parent, where its index is no help.
///
/// # Safety
/// Inside a transaction.
pub(super) unsafe fn parent_question(
    key: &ForeignKeyRow,
    operators: &[Oid],
    types: &[Oid],
) -> Question {
    let condition = |i: usize| {
        let at = key.parent_columns[i];
        // SAFETY: a catalog lookup.
        let typid = unsafe { pg_sys::get_atttype(key.parent, at) };
        Condition {
            left: Column { text: column(key.parent, at), typid },
            operator: operators[i],
            right: Column { text: parameter(i), typid: types[i] },
            collation: named_collation(key, i),
        }
    };
    let conditions: Vec<Condition> = (0..types.len()).map(condition).collect();
    let period = key.parent_columns.last().filter(|_| key.period);
    // SAFETY: the caller's promise.
    unsafe {
        match period {
            Some(at) => {
                let period = column(key.parent, *at);
                Question::covering(key.parent, &conditions, types.to_vec(), &period)
            }
            None => Question::new(key.parent, &conditions, types.to_vec(), "KEY SHARE"),
        }
    }
}

fn parameter(i: usize) -> CString {
    CString::new(format!("${}", i + 1)).expect("no zero byte")
}

fn column(relid: Oid, attnum: i16) -> CString {
    // SAFETY: the column exists; both strings are palloc'd.
    unsafe {
        let name = pg_sys::get_attname(relid, attnum, false);
        CStr::from_ptr(pg_sys::quote_identifier(name)).to_owned()
    }
}

/// The parent's collation, where the child's would take its place and answer differently.
fn named_collation(key: &ForeignKeyRow, i: usize) -> Option<Oid> {
    let collation = |relid, attnum| {
        let (mut typid, mut typmod) = (pg_sys::InvalidOid, 0);
        let mut collation = pg_sys::InvalidOid;
        // SAFETY: a catalog lookup.
        unsafe {
            pg_sys::get_atttypetypmodcoll(relid, attnum, &mut typid, &mut typmod, &mut collation);
        }
        collation
    };
    let parent = collation(key.parent, key.parent_columns[i]);
    let child = collation(key.child, key.child_columns[i]);
    // SAFETY: a catalog lookup of an existing collation.
    let named = parent != child
        && parent != pg_sys::InvalidOid
        && unsafe { !pg_sys::get_collation_isdeterministic(parent) };
    named.then_some(parent)
}

/// A slot for rows of a table, and memory that is given back after each.
struct Reader {
    rel: pg_sys::Relation,
    slot: *mut pg_sys::TupleTableSlot,
    row: pg_sys::MemoryContext,
    before: pg_sys::MemoryContext,
}

impl Reader {
    /// # Safety
    /// `rel` is open until [`Self::close`].
    unsafe fn open(rel: pg_sys::Relation) -> Self {
        // SAFETY: memory and slot are the transaction's.
        unsafe {
            let parent = pg_sys::CurrentMemoryContext;
            let row = crate::pg::memory::memory_context(parent, c"mtm check row");
            let slot = pg_sys::table_slot_create(rel, core::ptr::null_mut());
            let before = pg_sys::MemoryContextSwitchTo(row);
            Self { rel, slot, row, before }
        }
    }

    /// The values of these columns of a row, unless the row is not seen or one of them is null.
    ///
    /// # Safety
    /// The snapshot is a static one.
    unsafe fn read(
        &mut self,
        mut row: pg_sys::ItemPointerData,
        snapshot: *mut pg_sys::SnapshotData,
        columns: &[i16],
    ) -> Option<Vec<pg_sys::Datum>> {
        pgrx::check_for_interrupts!();
        // SAFETY: the row is on a page that exists: nobody cuts the table while we hold its lock.
        unsafe {
            pg_sys::MemoryContextReset(self.row);
            if !pg_sys::table_tuple_fetch_row_version(self.rel, &mut row, snapshot, self.slot) {
                return None;
            }
            let value = |at: &i16| {
                let mut null = false;
                let value = pg_sys::slot_getattr(self.slot, i32::from(*at), &mut null);
                (!null).then_some(value)
            };
            columns.iter().map(value).collect()
        }
    }

    /// # Safety
    /// Once.
    unsafe fn close(self) {
        // SAFETY: made by `open`.
        unsafe {
            pg_sys::MemoryContextSwitchTo(self.before);
            pg_sys::ExecDropSingleTupleTableSlot(self.slot);
            pg_sys::MemoryContextDelete(self.row);
        }
    }
}

/// Each of these rows that is still there must have its parent, which is locked.
///
/// # Safety
/// Inside a transaction with an active snapshot; `rel` is open.
pub(super) unsafe fn check_parents(
    rel: pg_sys::Relation,
    constraint: &Constraint,
    plans: &mut Plans,
    rows: &[pg_sys::ItemPointerData],
    violated: impl FnMut(&ForeignKeyRow, *mut pg_sys::TupleTableSlot),
) {
    let key = &constraint.key;
    // SAFETY: the caller's promise.
    unsafe {
        let parents = || {
            // With the lock may come the news that REINDEX CONCURRENTLY has replaced its index.
            pg_sys::LockRelationOid(key.parent, super::parent::LOCK);
            let fresh = (!constraint.stamp.holds())
                .then(|| compat::foreign_key(constraint.number))
                .flatten();
            Parents::open(
                fresh.as_ref().unwrap_or(key),
                &key.parent_child,
                &constraint.child_types,
                rows.len(),
            )
        };
        hold_all(rel, key, parents, plans, rows, violated);
    }
}

/// Opens the parents only for a row that has one: the origin keeps no lock of their table otherwise.
///
/// # Safety
/// As [`check_parents`].
unsafe fn hold_all(
    rel: pg_sys::Relation,
    key: &ForeignKeyRow,
    open: impl Fn() -> Parents,
    plans: &mut Plans,
    rows: &[pg_sys::ItemPointerData],
    mut violated: impl FnMut(&ForeignKeyRow, *mut pg_sys::TupleTableSlot),
) {
    // SAFETY: the caller's promise.
    unsafe {
        let memory = ScanMemory::current();
        let (mut reader, mut parents) = (Reader::open(rel), None);
        for row in rows {
            let itself = &raw mut pg_sys::SnapshotSelfData;
            // A null frees from the constraint; MATCH FULL has seen to it that all are null.
            let Some(values) = reader.read(*row, itself, &key.child_columns) else { continue };
            if !parents.get_or_insert_with(|| memory.within(&open)).hold(&values, plans) {
                violated(key, reader.slot);
            }
        }
        reader.close();
        if let Some(parents) = parents {
            parents.close();
        }
    }
}

/// No child may have one of these rows, which are gone, as its parent; unless another row has
/// taken the place.
///
/// # Safety
/// As [`check_parents`].
pub(super) unsafe fn check_children(
    rel: pg_sys::Relation,
    constraint: &Constraint,
    plans: &mut Plans,
    rows: &[pg_sys::ItemPointerData],
    mut violated: impl FnMut(&ForeignKeyRow, *mut pg_sys::TupleTableSlot),
) {
    let (key, declared) = (&constraint.key, &constraint.declared);
    // SAFETY: the caller's promise.
    unsafe {
        pg_sys::LockRelationOid(key.child, pg_sys::RowShareLock as i32);
        // With periods, several rows together may have taken the place: each child is looked at.
        let (operators, types) = match key.period {
            true => (&key.parent_child, &constraint.child_types),
            false => (&key.parent_parent, &constraint.parent_types),
        };
        // As a rule the new parent is in the same partition. A child's type may need a cast, which is not for the
        // owner of that to call.
        let mut near = (*types == constraint.parent_types || key.parent == declared.parent)
            .then(|| Parents::open(key, operators, types, rows.len()));
        let mut is_near = |values: &[_], plans: &mut Plans| {
            near.as_mut().is_some_and(|parents| parents.hold(values, plans))
        };
        let is_elsewhere = |values: &[_], plans: &mut Plans| {
            key.parent != declared.parent && {
                let mut parents = Parents::open_unasked(declared, operators, types, 1);
                let is_held = parents.hold(values, plans);
                parents.close();
                is_held
            }
        };
        let mut reader = Reader::open(rel);
        for row in rows {
            let any = &raw mut pg_sys::SnapshotAnyData;
            let Some(values) = reader.read(*row, any, &key.parent_columns) else { continue };
            let is_sound = if key.period {
                let children = plans.list(&constraint.children, &values);
                children.iter().all(|child| is_near(child, plans) || is_elsewhere(child, plans))
            } else {
                // First, as PostgreSQL does it: the parent has an index, its children need not have one.
                is_near(&values, plans)
                    || !plans.ask(&constraint.children, &values)
                    || is_elsewhere(&values, plans)
            };
            if !is_sound {
                violated(key, reader.slot);
            }
        }
        reader.close();
        if let Some(parents) = near {
            parents.close();
        }
    }
}

/// Checks all rows of the referencing table, which is not partitioned.
///
/// # Safety
/// As [`check_parents`].
pub(super) unsafe fn check_whole(constraint: &Constraint, plans: &mut Plans) {
    // Their parents may be in any partition.
    let (number, key) = (constraint.declared_number, &constraint.declared);
    let name = CString::new(key.name.as_str()).unwrap_or_default();
    // SAFETY: a trigger as ALTER TABLE makes it up for the same purpose.
    unsafe {
        let lock = pg_sys::RowShareLock as i32;
        let child = pg_sys::try_table_open(key.child, lock);
        let parent = pg_sys::try_table_open(key.parent, lock);
        if !child.is_null() && !parent.is_null() {
            let mut trigger = pg_sys::Trigger {
                tgname: name.as_ptr().cast_mut(),
                tgconstrrelid: key.parent,
                tgconstrindid: key.index,
                tgconstraint: number,
                ..Default::default()
            };
            // One query, with the casts between the two tables, if both have one owner: whoever plans it calls what
            // belongs to either.
            let owner = (*(*child).rd_rel).relowner;
            let is_one = all_belong_to(key.child, owner) && all_belong_to(key.parent, owner);
            let joint = || {
                constraint.children.lock_schemas();
                let _unheard = Unheard((&raw mut pg_sys::ExecutorCheckPerms_hook).replace(None));
                let check = || pg_sys::RI_Initial_Check(&mut trigger, child, parent);
                let user = rights::User::current().past_policies();
                crate::pg::sqlrun::without_constraint_exclusion(|| rights::acting_as(user, check))
            };
            if !is_one || !as_conflict(key, || function_rights::call(child, joint)) {
                let (rows, types) = (all_rows(child), &constraint.child_types);
                let parents = || Parents::open_unasked(key, &key.parent_child, types, rows.len());
                hold_all(child, key, parents, plans, &rows, |key, row| orphan(key, row));
            }
        }
        for rel in [child, parent] {
            if !rel.is_null() {
                pg_sys::table_close(rel, pg_sys::NoLock as i32);
            }
        }
    }
}

/// The hook that is told when rights to tables are checked, while it is taken out. Outside a statement pgaudit's would crash.
struct Unheard(pg_sys::ExecutorCheckPerms_hook_type);

impl Drop for Unheard {
    fn drop(&mut self) {
        // SAFETY: a variable of this process.
        unsafe { pg_sys::ExecutorCheckPerms_hook = self.0 }
    }
}

/// The server's error for an orphan would tell nobody to try again.
fn as_conflict(key: &ForeignKeyRow, check: impl FnOnce() -> bool) -> bool {
    PgTryBuilder::new(AssertUnwindSafe(check))
        .catch_when(PgSqlErrorCode::ERRCODE_FOREIGN_KEY_VIOLATION, |_| {
            conflict(key, "A row has no parent after the transaction's schema change.".to_owned())
        })
        .execute()
}

/// Where the rows of a table are.
///
/// # Safety
/// It is open, in a transaction with an active snapshot.
unsafe fn all_rows(rel: pg_sys::Relation) -> Vec<pg_sys::ItemPointerData> {
    let mut rows = Vec::new();
    // SAFETY: the caller's promise; the slot and the scan end with this function.
    unsafe {
        let slot = pg_sys::table_slot_create(rel, core::ptr::null_mut());
        let scan =
            pg_sys::table_beginscan(rel, pg_sys::GetActiveSnapshot(), 0, core::ptr::null_mut());
        let forward = pg_sys::ScanDirection::ForwardScanDirection;
        while pg_sys::table_scan_getnextslot(scan, forward, slot) {
            pgrx::check_for_interrupts!();
            rows.push((*slot).tts_tid);
        }
        pg_sys::table_endscan(scan);
        pg_sys::ExecDropSingleTupleTableSlot(slot);
    }
    rows
}

/// # Safety
/// The slot holds the child.
pub(super) unsafe fn orphan(key: &ForeignKeyRow, slot: *mut pg_sys::TupleTableSlot) -> ! {
    // SAFETY: the caller's promise.
    let row = unsafe { shown(slot, &key.child_columns) };
    let detail = format!(
        "A row of table {} has {row}, which another transaction has removed from table {}.",
        table_name(key.child),
        table_name(key.parent)
    );
    conflict(key, detail)
}

/// # Safety
/// The slot holds the parent as it was.
pub(super) unsafe fn has_children(key: &ForeignKeyRow, slot: *mut pg_sys::TupleTableSlot) -> ! {
    // SAFETY: the caller's promise.
    let row = unsafe { shown(slot, &key.parent_columns) };
    let detail = format!(
        "The row {row} of table {} is gone, but another transaction has made table {} refer to it.",
        table_name(key.parent),
        table_name(key.child)
    );
    conflict(key, detail)
}

unsafe fn shown(slot: *mut pg_sys::TupleTableSlot, columns: &[i16]) -> String {
    let places: Vec<usize> = columns.iter().map(|at| (*at - 1) as usize).collect();
    // SAFETY: the caller's promise; all values are fetched.
    unsafe {
        pg_sys::slot_getallattrs(slot);
        error::show(slot, &places)
    }
}

/// The origin did not know what happened on other nodes; whoever tries again will be told there.
fn conflict(key: &ForeignKeyRow, detail: String) -> ! {
    error::raise(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!(
            "could not serialize access: transactions of two nodes together violate foreign key \"{}\"",
            key.name
        ),
        Some(detail),
        "Retry the transaction.",
    )
}
