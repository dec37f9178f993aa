//! Which keys a transaction changes here: who [looks up](super::lookups) other rows does not wait for its commit
//! (specs/adr/0123).
//!
//! Keys are the values in all columns that indexes use, if equal values of their type have equal bytes.

use super::types;
use crate::pg::compat;
use mtm_node::reach::{Reach, of_bytes};
use pgrx::pg_sys::{self, Datum, IndexAttrBitmapKind, Oid};
use smallvec::SmallVec;

/// Columns of a table, counted from 1.
pub(super) type Columns = SmallVec<i16, 8>;

/// Those that have keys.
///
/// # Safety
/// The table is open.
pub(super) unsafe fn columns(table: pg_sys::Relation) -> Columns {
    // SAFETY: the caller's promise. An index on the whole row has column 0.
    unsafe {
        let mut all: Columns =
            compat::INDEXED_COLUMNS.into_iter().flat_map(|kind| members(table, kind)).collect();
        let attributes = types::attributes((*table).rd_att);
        all.retain(|one| *one > 0 && has_numbers(attributes[*one as usize - 1].atttypid));
        all
    }
}

/// Those of its primary key.
///
/// # Safety
/// The table is open.
pub(super) unsafe fn primary(table: pg_sys::Relation) -> Columns {
    // SAFETY: the caller's promise.
    unsafe { members(table, IndexAttrBitmapKind::INDEX_ATTR_BITMAP_PRIMARY_KEY) }
}

/// # Safety
/// The table is open.
unsafe fn members(table: pg_sys::Relation, kind: IndexAttrBitmapKind::Type) -> Columns {
    // SAFETY: the caller's promise; the set is a copy.
    unsafe {
        let set = pg_sys::RelationGetIndexAttrBitmap(table, kind);
        let next =
            |member: &i32| Some(pg_sys::bms_next_member(set, *member)).filter(|next| *next >= 0);
        let number = |member| (member + pg_sys::FirstLowInvalidHeapAttributeNumber) as i16;
        let columns = core::iter::successors(next(&-1), next).map(number).collect();
        pg_sys::bms_free(set);
        columns
    }
}

/// Whether values of this type have a [`number`], unless they are toasted.
pub(super) fn has_numbers(kind: Oid) -> bool {
    use pg_sys::{INT2OID, INT4OID, INT8OID, TEXTOID, UUIDOID, VARCHAROID};
    matches!(kind, INT2OID | INT4OID | INT8OID | UUIDOID | TEXTOID | VARCHAROID)
        || matches!(kind, pg_sys::DATEOID | pg_sys::TIMESTAMPOID | pg_sys::TIMESTAMPTZOID)
}

/// The same number for equal values, also of integers of different sizes.
///
/// # Safety
/// A value of this type.
pub(super) unsafe fn number(kind: Oid, value: Datum) -> Option<u64> {
    // SAFETY: the caller's promise.
    unsafe {
        match kind {
            pg_sys::INT2OID => Some(i64::from(value.value() as i16).cast_unsigned()),
            pg_sys::INT4OID | pg_sys::DATEOID => {
                Some(i64::from(value.value() as i32).cast_unsigned())
            }
            pg_sys::INT8OID | pg_sys::TIMESTAMPOID | pg_sys::TIMESTAMPTZOID => {
                Some(value.value() as u64)
            }
            pg_sys::UUIDOID => Some(of_bytes(&*value.cast_mut_ptr::<[u8; 16]>())),
            pg_sys::TEXTOID | pg_sys::VARCHAROID => {
                let text = value.cast_mut_ptr::<pg_sys::varlena>();
                (!types::is_toasted(text))
                    .then(|| of_bytes(pgrx::varlena::varlena_to_byte_slice(text)))
            }
            _ => None,
        }
    }
}

/// What a transaction that is applied has changed so far.
#[derive(Debug, Default)]
pub(super) struct Changed {
    reach: Reach,
    /// Tables of which each change is noted here.
    tables: Vec<Oid>,
}

impl Changed {
    /// A row has come or gone.
    ///
    /// # Safety
    /// The slot has a row of the open table, whose [`columns`] these are.
    pub(super) unsafe fn row(
        &mut self,
        table: pg_sys::Relation,
        columns: &[i16],
        slot: *mut pg_sys::TupleTableSlot,
    ) {
        // SAFETY: the caller's promise.
        let key = |column: &i16| unsafe {
            if (*slot).tts_nvalid < *column {
                pg_sys::slot_getsomeattrs_int(slot, (*column).into());
            }
            let at = *column as usize - 1;
            let kind = types::attributes((*table).rd_att)[at].atttypid;
            let is_null = *(*slot).tts_isnull.add(at);
            (!is_null).then(|| (*column, number(kind, *(*slot).tts_values.add(at))))
        };
        // SAFETY: the same.
        let relid = unsafe { (*table).rd_id };
        self.reach.add_row(relid.to_u32(), columns.iter().filter_map(key));
        if !self.tables.contains(&relid) {
            self.tables.push(relid);
        }
    }

    /// These rows have come.
    ///
    /// # Safety
    /// As [`Self::row`], for each.
    pub(super) unsafe fn batch(
        &mut self,
        table: pg_sys::Relation,
        columns: &[i16],
        slots: &[*mut pg_sys::TupleTableSlot],
    ) {
        // SAFETY: the caller's promise.
        unsafe {
            if self.reach.has_all_keys() {
                return self.table((*table).rd_id);
            }
            slots.iter().for_each(|slot| self.row(table, columns, *slot));
        }
    }

    /// Any row of this table may have changed.
    pub(super) fn table(&mut self, table: Oid) {
        self.reach = self.reach.with(Reach::table(table.to_u32()), 0);
    }

    /// All of it, in a transaction that has locked these tables for writing, and rows of those.
    pub(super) fn reach(&self, written: &[Oid], locked: &[Oid]) -> Reach {
        let others = written.iter().copied().filter(|table| !self.tables.contains(table));
        self.reach.with(Reach::tables(others), Reach::tables(locked.iter().copied()))
    }
}
