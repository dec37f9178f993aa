//! The two definitions of a sequence: the node's in the catalog, and the user's in our list.

use crate::pg::catalog;
use mtm_core::NodeId;
use mtm_core::sequence::{Definition, Share};
use pgrx::{PgSqlErrorCode, ereport, pg_sys};

/// A row of `pg_sequence`, which has no binding.
#[derive(Clone, Copy)]
#[repr(C)]
struct PgSequence {
    _relation: pg_sys::Oid,
    _type: pg_sys::Oid,
    start: i64,
    increment: i64,
    max: i64,
    min: i64,
    cache: i64,
    cycle: bool,
}

/// What a user defined, and the share of it that was written into the catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) user: Definition,
    pub(super) share: Share,
}

/// Gives `work` a copy of the sequence's row in that catalog.
fn with_row<R>(
    relid: pg_sys::Oid,
    work: impl FnOnce(pg_sys::HeapTuple, *mut PgSequence) -> R,
) -> R {
    let (cache, none) = (pg_sys::SysCacheIdentifier::SEQRELID as i32, pg_sys::Datum::from(0));
    // SAFETY: a cache look-up; a row of pg_sequence has this layout, and the copy is ours.
    unsafe {
        let row = pg_sys::SearchSysCacheCopy(cache, relid.into(), none, none, none);
        if row.is_null() {
            ereport!(ERROR, PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT, "sequence is gone");
        }
        let result = work(row, pg_sys::GETSTRUCT(row).cast());
        pg_sys::heap_freetuple(row);
        result
    }
}

fn in_catalog(relid: pg_sys::Oid) -> PgSequence {
    // SAFETY: the row is there meanwhile; it ends before the padding of the structure, so fields are read one by one.
    with_row(relid, |_, form| unsafe { PgSequence { ..*form } })
}

/// What the catalog says.
pub(super) fn definition(relid: pg_sys::Oid) -> Definition {
    let PgSequence { start, increment, min, max, cycle, .. } = in_catalog(relid);
    Definition { start, increment, min, max, cycle }
}

/// The same of one that is not locked; `None` if it is gone.
pub(super) fn definition_if_there(relid: pg_sys::Oid) -> Option<Definition> {
    let (cache, none) = (pg_sys::SysCacheIdentifier::SEQRELID as i32, pg_sys::Datum::from(0));
    // SAFETY: a cache look-up. What it finds is there for the next one.
    unsafe { pg_sys::SearchSysCacheExists(cache, relid.into(), none, none, none) }
        .then(|| definition(relid))
}

/// Writes a definition into the catalog, without the server's checks. The sequence is locked.
pub(super) fn overwrite(relid: pg_sys::Oid, to: &Definition) {
    const SEQUENCES: u32 = 2224;
    let lock = pg_sys::RowExclusiveLock as i32;
    // SAFETY: the row is a copy; the server writes it in place of the old one.
    with_row(relid, |row, form| unsafe {
        ((*form).start, (*form).increment) = (to.start, to.increment);
        ((*form).min, (*form).max) = (to.min, to.max);
        let catalog = pg_sys::table_open(SEQUENCES.into(), lock);
        pg_sys::CatalogTupleUpdate(catalog, &raw mut (*row).t_self, row);
        pg_sys::table_close(catalog, lock);
        pg_sys::CommandCounterIncrement();
    });
}

/// What its user has said, in words that are the same on all nodes.
pub(crate) fn options_as_text(relid: pg_sys::Oid) -> String {
    let Definition { start, increment, min, max, cycle } =
        recorded(relid).map_or_else(|| definition(relid), |record| record.user);
    let cache = in_catalog(relid).cache;
    format!(
        "start {start} increment {increment} minvalue {min} maxvalue {max} cache {cache} cycle {cycle}"
    )
}

/// A row of `mtm.sequence_definitions`.
#[derive(Clone, Copy)]
#[repr(C)]
struct Row {
    _sequence: pg_sys::Oid,
    node: i32,
    stride: i32,
    start: i64,
    increment: i64,
    min: i64,
    max: i64,
    cycle: bool,
}

/// What we wrote about the sequence. Not by a query: to plan one takes longer than to make a sequence.
pub(super) fn recorded(relid: pg_sys::Oid) -> Option<Record> {
    let mut found = None;
    // SAFETY: inside a transaction. The list has this layout, without NULL, and its first column is the index's. It is
    // read as the catalog is that goes with it, whatever the transaction's snapshot.
    unsafe {
        pg_sys::CommandCounterIncrement();
        let schema = pg_sys::get_namespace_oid(c"mtm".as_ptr(), false);
        let [list, index] = [c"sequence_definitions", c"sequence_definitions_pkey"]
            .map(|name| pg_sys::get_relname_relid(name.as_ptr(), schema));
        catalog::scan(list, Some(index), [(1, relid)], core::ptr::null_mut(), |row| {
            found = Some(*pg_sys::GETSTRUCT(row).cast::<Row>());
            true
        });
    }
    let Row { node, stride, start, increment, min, max, cycle, .. } = found?;
    let share = Share::new(NodeId::new(u8::try_from(node).ok()?)?, u8::try_from(stride).ok()?)?;
    Some(Record { user: Definition { start, increment, min, max, cycle }, share })
}
