//! Columns that get another type and keep their bytes, between `regclass` and `oid` for example.
//!
//! Values that name objects have the same names on all nodes and other numbers; for plain numbers it is the reverse. No
//! rows travel where none are rewritten, so such a change would make equal rows unequal.

use super::effects::Effects;
use super::writes_in_rewrites::Rewrites;
use crate::pg::{parse, sqlrun};
use crate::transaction::writes_past_cluster::has_replicated_rows;
use crate::{report, rows};
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Oid};

/// The type of a column, or that of its domain; `None` if there is no such column.
pub(super) fn base_type(table: Oid, column: i32) -> Option<Oid> {
    let number = i16::try_from(column).ok().filter(|number| *number > 0)?;
    // SAFETY: cache look-ups inside a transaction; the second is of a type that a column has.
    unsafe {
        let of = pg_sys::get_atttype(table, number);
        (of != pg_sys::InvalidOid).then(|| pg_sys::getBaseType(of))
    }
}

/// The kind of objects that the values of a type name, if any.
fn objects(of: Oid) -> Option<Oid> {
    match of {
        pg_sys::REGPROCOID => Some(pg_sys::REGPROCEDUREOID),
        pg_sys::REGOPEROID => Some(pg_sys::REGOPERATOROID),
        _ => rows::has_own_numbers(of).then_some(of),
    }
}

/// After a statement on its origin.
pub(super) fn check(effects: &Effects, rewrites: &Rewrites) {
    for effect in &effects.0 {
        let (table, column) = (effect.object, effect.column);
        let Some(former) = effect.former_type else { continue };
        if base_type(table, column).is_none_or(|now| objects(now) == objects(former))
            || rewrites.has(table)
            || !has_replicated_rows(table)
            || !has_numbers_of_users(table, column as usize - 1)
        {
            continue;
        }
        // SAFETY: the column exists; its name is a copy.
        let name = unsafe { parse::bytes(pg_sys::get_attname(table, column as i16, false)) };
        let name = String::from_utf8_lossy_owned(parse::quoted(&name));
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            format!(
                "cannot replicate the new type of column {name} of table \"{}\"",
                sqlrun::relation_name(table)
            ),
            "Its values would stay as they are, and numbers of objects differ between nodes.",
            &format!("Write USING {name}::bigint: then all nodes get the values of this one."),
        );
    }
}

/// Whether a row has a number at this place that is not one of the server's own objects, which are the same on all nodes.
fn has_numbers_of_users(table: Oid, at: usize) -> bool {
    let (lock, forward) =
        (pg_sys::NoLock.cast_signed(), pg_sys::ScanDirection::ForwardScanDirection);
    // SAFETY: the statement has locked the table, which has such a column of four bytes; what is begun here ends here.
    unsafe {
        if pg_sys::get_rel_relkind(table) as u8 != pg_sys::RELKIND_RELATION {
            return false;
        }
        let relation = pg_sys::table_open(table, lock);
        let snapshot = pg_sys::RegisterSnapshot(pg_sys::GetLatestSnapshot());
        let slot = pg_sys::table_slot_create(relation, core::ptr::null_mut());
        let scan = pg_sys::table_beginscan(relation, snapshot, 0, core::ptr::null_mut());
        let mut found = false;
        while !found && pg_sys::table_scan_getnextslot(scan, forward, slot) {
            pg_sys::slot_getallattrs(slot);
            found = !*(*slot).tts_isnull.add(at)
                && (*(*slot).tts_values.add(at)).value() as u32 >= pg_sys::FirstUnpinnedObjectId;
        }
        pg_sys::ExecDropSingleTupleTableSlot(slot);
        pg_sys::table_endscan(scan);
        pg_sys::UnregisterSnapshot(snapshot);
        pg_sys::table_close(relation, lock);
        found
    }
}
