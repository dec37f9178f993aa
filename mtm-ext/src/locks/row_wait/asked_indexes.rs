//! The indexes in which a statement's new rows may meet those of other nodes.

use super::entries::excludes_rows;
use super::hashes::IndexHash;
use super::partitions::{tables_of, with_relation};
use super::{index_conditions, unique_values};
use crate::locks::shared_rows;
use crate::pg::parse::oids;
use crate::pg::{catalog, compat};
use core::ffi::c_int;
use pgrx::pg_sys::{self, OnConflictAction};

/// Where a new row comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// From the plan of an INSERT.
    Insert,
    /// From this list of a MERGE's action.
    Merge(*mut pg_sys::List),
    /// From another partition.
    Moves,
    /// It takes the place of the row in this slot.
    Replaces(*mut pg_sys::TupleTableSlot),
}

impl Source {
    pub(super) const fn old(self) -> Option<*mut pg_sys::TupleTableSlot> {
        match self {
            Self::Replaces(old) => Some(old),
            _ => None,
        }
    }
}

/// A unique index, or that of an exclusion constraint.
#[derive(Debug)]
pub(super) struct Unique {
    /// Its place among the table's open indexes.
    pub(super) at: usize,
    pub(super) hash: IndexHash,
}

/// Whether rows of other nodes can have the same value of a unique index as rows of this INSERT. Partitions
/// may have indexes and triggers that their table has not. An ON CONFLICT expects rows that have even this node's own values.
///
/// # Safety
/// A statement that is about to run.
pub(super) unsafe fn may_meet_others(state: *mut pg_sys::ModifyTableState) -> bool {
    // SAFETY: the caller's promise: its table is open.
    unsafe {
        let relation = (*(*state).resultRelInfo).ri_RelationDesc;
        let about = &*(*relation).rd_rel;
        let is_partitioned = about.relkind as u8 == pg_sys::RELKIND_PARTITIONED_TABLE;
        is_partitioned
            || about.relhasindex
                && shared_rows::is_shared(relation)
                && (on_conflict(state) != OnConflictAction::ONCONFLICT_NONE
                    || has_asked_index(state))
    }
}

/// Whether the table that an INSERT names has an index for whose values it asks.
///
/// # Safety
/// The statement runs, or is about to.
pub(super) unsafe fn has_asked_index(state: *mut pg_sys::ModifyTableState) -> bool {
    let lock = pg_sys::AccessShareLock as c_int;
    // SAFETY: the caller's promise: its table is open.
    unsafe {
        let relation = (*named(state)).ri_RelationDesc;
        oids(pg_sys::RelationGetIndexList(relation)).into_iter().any(|index| {
            let index = pg_sys::index_open(index, lock);
            let meets = is_asked(state, Source::Insert, relation, index);
            pg_sys::index_close(index, lock);
            meets
        })
    }
}

/// The same of its partitions, which may have indexes of their own.
///
/// # Safety
/// The statement runs.
pub(super) unsafe fn partition_has_asked_index(state: *mut pg_sys::ModifyTableState) -> bool {
    // SAFETY: the caller's promise: its table is open, and so are the others while they are looked at.
    unsafe {
        // The first one is the table itself.
        tables_of((*named(state)).ri_RelationDesc).into_iter().skip(1).any(|partition| {
            let mut meets = false;
            with_relation(partition, |table| {
                for index in oids(pg_sys::RelationGetIndexList(table)) {
                    with_relation(index, |index| {
                        meets |= is_asked(state, Source::Insert, table, index)
                    });
                }
            });
            meets
        })
    }
}

/// # Safety
/// As [`gets_own_values`].
unsafe fn is_asked(
    state: *mut pg_sys::ModifyTableState,
    source: Source,
    relation: pg_sys::Relation,
    index: pg_sys::Relation,
) -> bool {
    // SAFETY: the caller's promise.
    unsafe { excludes_rows(index) && !gets_own_values(state, source, relation, index) }
}

/// The indexes whose values are asked for, in the server's order: who waits for a value has those of earlier ones only.
///
/// # Safety
/// As [`Target::describe`].
pub(super) unsafe fn asked_indexes(
    state: *mut pg_sys::ModifyTableState,
    info: *mut pg_sys::ResultRelInfo,
    source: Source,
) -> Vec<Unique> {
    // SAFETY: the caller's promise: there are so many indexes, each with what is known of it.
    unsafe {
        let relation = (*info).ri_RelationDesc;
        let unique = |at: usize| {
            let index = *(*info).ri_IndexRelationDescs.add(at);
            if index.is_null() || !is_asked(state, source, relation, index) {
                return None;
            }
            let about = &**(*info).ri_IndexRelationInfo.add(at);
            Some(Unique { at, hash: IndexHash::new(relation, index, about)? })
        };
        (0..(*info).ri_NumIndices as usize).filter_map(unique).collect()
    }
}

/// # Safety
/// The index is open, and of this open table, which gets rows from `state`.
unsafe fn gets_own_values(
    state: *mut pg_sys::ModifyTableState,
    source: Source,
    relation: pg_sys::Relation,
    index: pg_sys::Relation,
) -> bool {
    // SAFETY: the caller's promise.
    unsafe {
        let (plan, form) = ((*state).ps.plan, &*(*index).rd_index);
        let has_triggers =
            (*relation).trigdesc.as_ref().is_some_and(|all| all.trig_insert_before_row);
        // A trigger may put another value in its place. That is worth a round trip to a statement that would go on.
        if has_triggers && on_conflict(state) != OnConflictAction::ONCONFLICT_NONE {
            return false;
        }
        // It may also fill a null in.
        let equal_nulls = form.indnullsnotdistinct || has_triggers;
        let is_own = |place| match source {
            Source::Insert => unique_values::gives((*plan).lefttree, place, equal_nulls),
            Source::Merge(values) => unique_values::are_merged(plan, values, place, equal_nulls),
            Source::Moves | Source::Replaces(..) => false,
        };
        places(index, relation, (*named(state)).ri_RelationDesc).into_iter().any(is_own)
    }
}

/// The columns of an index, by their numbers in the table that a statement names. Expressions and generated columns are
/// left out: a statement gives no values for them.
///
/// # Safety
/// All are open; the index is of `relation`, which is a partition of the named table, or the same.
pub(super) unsafe fn places(
    index: pg_sys::Relation,
    relation: pg_sys::Relation,
    named: pg_sys::Relation,
) -> Vec<i16> {
    // SAFETY: the caller's promise; 0 stands for an expression, and a column's name is a C string.
    unsafe {
        let place = |number: &i16| {
            let at = usize::try_from(*number).ok()?.checked_sub(1)?;
            let column = compat::attributes((*relation).rd_att)[at];
            let number = match relation == named {
                true => *number,
                false => pg_sys::get_attnum((*named).rd_id, column.attname.data.as_ptr()),
            };
            (number > 0 && column.attgenerated == 0).then_some(number)
        };
        catalog::key_numbers((*index).rd_index).iter().filter_map(place).collect()
    }
}

/// The places of the open indexes that keep a table's new rows apart, in the server's order.
///
/// # Safety
/// They stay open while it is read.
pub(super) unsafe fn excluding(info: *mut pg_sys::ResultRelInfo) -> impl Iterator<Item = usize> {
    // SAFETY: the caller's promise: there are so many indexes, each with what is known of it.
    unsafe {
        (0..(*info).ri_NumIndices as usize).filter(move |at| {
            let index = *(*info).ri_IndexRelationDescs.add(*at);
            !index.is_null()
                && excludes_rows(index)
                && (**(*info).ri_IndexRelationInfo.add(*at)).ii_ReadyForInserts
        })
    }
}

/// # Safety
/// Its statement runs.
pub(super) unsafe fn is_computed(index: &pg_sys::IndexInfo) -> bool {
    // SAFETY: the caller's promise.
    !index.ii_Expressions.is_null() || unsafe { index_conditions::is_partial(index) }
}

/// The table that a statement names.
///
/// # Safety
/// The statement runs.
pub(super) unsafe fn named(state: *mut pg_sys::ModifyTableState) -> *mut pg_sys::ResultRelInfo {
    // SAFETY: the caller's promise.
    unsafe {
        match (*state).operation {
            pg_sys::CmdType::CMD_INSERT => (*state).resultRelInfo,
            _ => (*state).rootResultRelInfo,
        }
    }
}

/// # Safety
/// The plan of a live state.
pub(super) unsafe fn on_conflict(state: *mut pg_sys::ModifyTableState) -> OnConflictAction::Type {
    // SAFETY: the caller's promise.
    unsafe { (*(*state).ps.plan.cast::<pg_sys::ModifyTable>()).onConflictAction }
}
