//! Whether a plan gives its rows in the same order on all nodes.

use crate::pg::compat;
use crate::pg::index_state::IndexState;
use crate::pg::parse::{cells, tag};
use pgrx::pg_sys::{self, NodeTag, TupleTableSlot};

/// Whether a node gives rows in an order that depends on where they lie. That of a unique index is the same on all nodes, and
/// most likely the one in which other transactions take them one by one.
///
/// # Safety
/// It is part of a plan that runs.
pub(super) unsafe fn goes_by_places(plan: *mut pg_sys::Plan) -> bool {
    // SAFETY: the caller's promise; the tag says what it is.
    unsafe {
        let (index, conditions) = match (*plan).type_ {
            NodeTag::T_SeqScan | NodeTag::T_BitmapHeapScan | NodeTag::T_CteScan => return true,
            NodeTag::T_IndexScan => {
                let scan = &*plan.cast::<pg_sys::IndexScan>();
                (scan.indexid, scan.indexqual)
            }
            NodeTag::T_IndexOnlyScan => {
                let scan = &*plan.cast::<pg_sys::IndexOnlyScan>();
                (scan.indexid, scan.indexqual)
            }
            _ => return false,
        };
        // Nulls are not unique: those that are asked for, or in a column without a condition.
        cells(conditions).any(|cell| tag(cell.ptr_value) == NodeTag::T_NullTest)
            || IndexState::of(index).is_some_and(|index| {
                !index.is_unique || cells(conditions).count() < index.nullable_columns
            })
    }
}

/// The columns of its rows, from 1, by which a node sorts them.
///
/// # Safety
/// It is part of a plan that runs.
pub(super) unsafe fn sorted_by(plan: &pg_sys::PlanState) -> Option<&[i16]> {
    let sorts = matches!(plan.type_, NodeTag::T_SortState | NodeTag::T_IncrementalSortState);
    // SAFETY: the plans of both begin with a Sort, which has so many columns.
    sorts.then(|| unsafe {
        let sort = &*plan.plan.cast::<pg_sys::Sort>();
        core::slice::from_raw_parts(sort.sortColIdx, sort.numCols as usize)
    })
}

/// Whether two rows have the same bytes in these columns.
///
/// # Safety
/// They are of one plan, which has such columns.
pub(super) unsafe fn are_tied(rows: [*mut TupleTableSlot; 2], columns: &[i16]) -> bool {
    // SAFETY: the caller's promise.
    unsafe {
        rows.into_iter().for_each(|row| pg_sys::slot_getallattrs(row));
        let attributes = compat::attributes((*rows[0]).tts_tupleDescriptor);
        columns.iter().map(|column| *column as usize - 1).all(|at| {
            let (by_value, length) = (attributes[at].attbyval, attributes[at].attlen.into());
            match rows.map(|row| (!*(*row).tts_isnull.add(at)).then(|| *(*row).tts_values.add(at)))
            {
                [Some(one), Some(other)] => compat::datum_image_eq(one, other, by_value, length),
                [one, other] => one.is_none() && other.is_none(),
            }
        })
    }
}
