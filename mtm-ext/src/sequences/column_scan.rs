//! Finds the last value that a column has from a sequence, without a query: the planner would compute parts of the table's
//! indexes, and an owner's function that fails there would keep the node from leaving its cluster.

use crate::pg::compat;
use crate::pg::parse::oids;
use core::ptr::null_mut;
use mtm_core::sequence::Definition;
use pgrx::pg_sys::ScanDirection::{BackwardScanDirection, ForwardScanDirection};
use pgrx::pg_sys::{self, Datum, Oid};
use pgrx::{AnyNumeric, FromDatum};

const LOCK: pg_sys::LOCKMODE = pg_sys::AccessShareLock.cast_signed();
/// The usual orders of integers and of `numeric`.
const FAMILIES: [u32; 2] = [1976, 1988];
/// In the options of an index's column.
const DESCENDING: i16 = 1;

/// The value of a column of integers or `numeric` that a single server would have handed out last.
pub(super) fn last_value(all: &Definition, table: Oid, column: i16) -> Option<i64> {
    let grows = all.increment > 0;
    let possible = match grows {
        true => all.min..=all.max.saturating_sub(all.increment),
        false => all.min.saturating_sub(all.increment)..=all.max,
    };
    // SAFETY: inside a transaction. The column is looked at while its table is locked; what is begun here ends here.
    unsafe {
        let table = pg_sys::try_table_open(table, LOCK).as_mut()?;
        // Until it was locked, version 15 could make a view of it.
        if (*table.rd_rel).relkind as u8 != pg_sys::RELKIND_RELATION {
            pg_sys::table_close(table, LOCK);
            return None;
        }
        let about = compat::columns(table)[column as usize - 1];
        let of =
            if about.attisdropped { Oid::INVALID } else { pg_sys::getBaseType(about.atttypid) };
        let snapshot = pg_sys::RegisterSnapshot(pg_sys::GetLatestSnapshot());
        let slot = pg_sys::table_slot_create(table, null_mut());
        let mut memory = pgrx::PgMemoryContexts::new("multimaster column");
        let mut read = || {
            pgrx::check_for_interrupts!();
            let mut is_null = false;
            let value = pg_sys::slot_getattr(slot, column.into(), &raw mut is_null);
            memory.reset();
            let whole = (!is_null).then(|| memory.switch_to(|_| whole(of, value, grows)));
            whole.flatten().filter(|value| possible.contains(value))
        };
        let mut last = None;
        if let Some(index) = ordered_by(table, column) {
            let is_reversed = *(*index).rd_indoption & DESCENDING != 0;
            let way =
                if grows == is_reversed { ForwardScanDirection } else { BackwardScanDirection };
            let scan = compat::begin_index_scan(table, index, snapshot, 0);
            pg_sys::index_rescan(scan, null_mut(), 0, null_mut(), 0);
            while last.is_none() && pg_sys::index_getnext_slot(scan, way, slot) {
                last = read();
            }
            pg_sys::index_endscan(scan);
            pg_sys::index_close(index, LOCK);
        } else {
            let scan = pg_sys::table_beginscan(table, snapshot, 0, null_mut());
            while pg_sys::table_scan_getnextslot(scan, ForwardScanDirection, slot) {
                last = last.into_iter().chain(read()).reduce(|one, other| all.later(one, other));
            }
            pg_sys::table_endscan(scan);
        }
        pg_sys::ExecDropSingleTupleTableSlot(slot);
        pg_sys::UnregisterSnapshot(snapshot);
        pg_sys::table_close(table, LOCK);
        last
    }
}

/// The last whole number that a value has reached; `None` if a sequence cannot give it, or the column has got another type.
///
/// # Safety
/// The value is of this type.
unsafe fn whole(of: Oid, value: Datum, grows: bool) -> Option<i64> {
    let bits = value.value() as i64;
    match of {
        pg_sys::INT2OID => Some((bits as i16).into()),
        pg_sys::INT4OID => Some((bits as i32).into()),
        pg_sys::INT8OID => Some(bits),
        pg_sys::NUMERICOID => {
            // SAFETY: the caller's promise.
            let number = unsafe { AnyNumeric::from_datum(value, false) }?;
            // The server's own conversion would raise an ERROR for a number that is too large.
            let number = if grows { number.floor() } else { number.ceil() };
            number.to_string().parse().ok()
        }
        _ => None,
    }
}

/// Opens an index that has all rows in the order of a column.
///
/// # Safety
/// The table is open.
unsafe fn ordered_by(table: pg_sys::Relation, column: i16) -> Option<pg_sys::Relation> {
    // SAFETY: the caller's promise; an index has one column at least. Its predicate is not read, which would compute it.
    unsafe {
        oids(pg_sys::RelationGetIndexList(table)).into_iter().find_map(|index| {
            let index = pg_sys::index_open(index, LOCK);
            let (form, predicate) =
                (&*(*index).rd_index, pg_sys::Anum_pg_index_indpred.cast_signed());
            let fits = form.indisvalid
                && !form.indcheckxmin
                && form.indkey.values.as_slice(1) == [column]
                && FAMILIES.contains(&(*(*index).rd_opfamily).to_u32())
                && pg_sys::heap_attisnull((*index).rd_indextuple, predicate, null_mut());
            if !fits {
                pg_sys::index_close(index, LOCK);
            }
            fits.then_some(index)
        })
    }
}
