//! A DETAIL for the server's own 40001 about a row that has changed since the snapshot: which row, and who has changed it.

use crate::pg::callbacks::{TakenRow, callbacks};
use crate::pg::parse::oids;
use crate::pg::rights::{self, User};
use crate::pg::{compat, encoding, row_lockers, sqlrun};
use crate::rows::contested;
use crate::transaction::statement_hooks::keeps_its_snapshot;
use mtm_node::lock_manager::Strength;
use pgrx::pg_sys::{self, HeapTupleHeaderData, ItemPointerData, Oid, TransactionId};

/// `None` if the error is about another row than this, as of a table that is not replicated.
///
/// # Safety
/// Its query runs, and has no page locked.
pub unsafe fn detail(taken: TakenRow) -> Option<String> {
    // SAFETY: the caller's promise. The snapshot does not see the writer, so the server still knows whose part that was.
    let (table, maker, writer) = unsafe {
        let header = header(taken.table, taken.place)?;
        let maker = header.t_choice.t_heap.t_xmin;
        let is_frozen = has(&header, pg_sys::HEAP_XMIN_FROZEN);
        // ON CONFLICT and cascades come upon rows that the snapshot does not have.
        let writer = obstacle(taken, header)
            .or_else(|| (!is_frozen && is_unseen(maker)).then_some(maker))?;
        ((*taken.table).rd_id, maker, pg_sys::SubTransGetTopmostTransaction(writer))
    };
    let (block, offset) = pgrx::itemptr::item_pointer_get_both(taken.place);
    let row = (block, offset, maker.into_inner());
    // SAFETY: the caller's promise; a variable of the session. The query of a foreign key runs as the table's owner, and
    // does not tell for whom.
    let is_shown = unsafe {
        !pg_sys::InNoForceRLSOperation()
            && [User::current().role(), rights::outer_role()]
                .into_iter()
                .all(|role| may_read_keys(role, taken.table))
    };
    let key = is_shown.then(|| contested::key(table, row));
    let row = key.flatten().map_or_else(|| "A row".to_owned(), |key| format!("The row {key}"));
    let whose = match (callbacks().winner)(writer.into_inner()) {
        None => "another transaction".to_owned(),
        Some((node, name)) if name.is_empty() => format!("a transaction of node {node}"),
        Some((node, name)) => format!("application \"{name}\" of node {node}"),
    };
    let table = sqlrun::relation_name(table);
    Some(encoding::for_client(format!("{row} of table \"{table}\" was written by {whose}.")))
}

/// That of the version at this place, if the table is a heap.
///
/// # Safety
/// The table is open, and a version in it has had this place.
unsafe fn header(table: pg_sys::Relation, place: ItemPointerData) -> Option<HeapTupleHeaderData> {
    // SAFETY: the caller's promise; the slot is dropped here.
    unsafe {
        let slot = pg_sys::table_slot_create(table, core::ptr::null_mut());
        let header = row_lockers::header(table, place, slot);
        pg_sys::ExecDropSingleTupleTableSlot(slot);
        header
    }
}

fn has(header: &HeapTupleHeaderData, flags: u32) -> bool {
    u32::from(header.t_infomask) & flags == flags
}

/// The first transaction since this version whose change keeps the query from the row.
///
/// # Safety
/// As [`detail`]; the header is that of the row.
unsafe fn obstacle(taken: TakenRow, mut version: HeapTupleHeaderData) -> Option<TransactionId> {
    let mut place = taken.place;
    loop {
        let is_shared = has(&version, pg_sys::HEAP_XMAX_IS_MULTI);
        let replaces = |_, how| match is_shared {
            true => how > pg_sys::MultiXactStatus::MultiXactStatusForUpdate,
            false => !has(&version, pg_sys::HEAP_XMAX_LOCK_ONLY),
        };
        // SAFETY: the caller's promise.
        let writer =
            unsafe { row_lockers::find(&version, replaces) }.filter(|xid| is_unseen(*xid))?;
        let has_moved = u32::from(version.t_ctid.ip_posid) == pg_sys::MovedPartitionsOffsetNumber;
        // So has who deletes the row.
        let has_changed_key = u32::from(version.t_infomask2) & pg_sys::HEAP_KEYS_UPDATED != 0;
        if has_moved
            || keeps_its_snapshot() && (has_changed_key || taken.strength > Strength::KeyShare)
        {
            return Some(writer);
        }
        // A deleted version points to itself.
        place = Some(version.t_ctid).filter(|next| !row_lockers::is_same_place(*next, place))?;
        // SAFETY: the snapshot keeps all later versions in their places.
        version = unsafe { header(taken.table, place) }?;
    }
}

/// Whether a transaction has committed since the snapshot. While a query runs.
fn is_unseen(xid: TransactionId) -> bool {
    // SAFETY: the query has a snapshot; where all statements have the same, no new one is taken.
    unsafe {
        let snapshot = match keeps_its_snapshot() {
            true => pg_sys::GetTransactionSnapshot(),
            false => pg_sys::GetActiveSnapshot(),
        };
        pg_sys::XidInMVCCSnapshot(xid, snapshot) && pg_sys::TransactionIdDidCommit(xid)
    }
}

/// Whether a role may read the keys of all rows of a table, or of one whose partition that is.
///
/// # Safety
/// It is open and locked.
unsafe fn may_read_keys(role: Oid, open: pg_sys::Relation) -> bool {
    use pg_sys::AclResult::ACLCHECK_OK;
    // SAFETY: look-ups of tables that exist, inside a transaction. A partition has the columns of those above it.
    unsafe {
        let (table, key) = ((*open).rd_id, contested::naming_columns(open));
        let above = match pg_sys::get_rel_relispartition(table) {
            true => oids(compat::get_partition_ancestors(table)),
            false => Vec::new(),
        };
        let select = pg_sys::AclMode::from(pg_sys::ACL_SELECT);
        let may_select = |one, column| {
            let its = pg_sys::get_attnum(one, pg_sys::get_attname(table, column, false));
            compat::may_use_relation(one, role, pg_sys::ACL_SELECT)
                || pg_sys::pg_attribute_aclcheck(one, its, role, select) == ACLCHECK_OK
        };
        above.into_iter().chain([table]).any(|one| {
            key.iter().all(|column| may_select(one, *column))
                && pg_sys::check_enable_rls(one, role, true)
                    != pg_sys::CheckEnableRlsResult::RLS_ENABLED.cast_signed()
        })
    }
}
