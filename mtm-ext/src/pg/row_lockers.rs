//! Who has locked or changed a version of a row, as its header says.

use pgrx::pg_sys::{self, TransactionId};

/// Whether two versions of one table are at the same place.
pub fn is_same_place(mut one: pg_sys::ItemPointerData, mut other: pg_sys::ItemPointerData) -> bool {
    // SAFETY: compares two variables of ours.
    unsafe { pg_sys::ItemPointerEquals(&raw mut one, &raw mut other) }
}

/// That of the version at this place, if the table is a heap.
///
/// # Safety
/// A query that runs has read it. The slot is an empty one for the table's rows.
pub unsafe fn header(
    table: pg_sys::Relation,
    mut place: pg_sys::ItemPointerData,
    slot: *mut pg_sys::TupleTableSlot,
) -> Option<pg_sys::HeapTupleHeaderData> {
    let any = &raw mut pg_sys::SnapshotAnyData;
    // SAFETY: the caller's promise.
    unsafe {
        let is_there = (*slot).tts_ops == &raw const pg_sys::TTSOpsBufferHeapTuple
            && pg_sys::table_tuple_fetch_row_version(table, &raw mut place, any, slot);
        is_there.then(|| take_header(slot))
    }
}

/// Empties a slot, and returns the header of its version.
///
/// # Safety
/// It is a heap's, and has one.
pub unsafe fn take_header(slot: *mut pg_sys::TupleTableSlot) -> pg_sys::HeapTupleHeaderData {
    // SAFETY: the caller's promise; the slot keeps the page, under whose lock nobody changes the header.
    unsafe {
        let of_heap = slot.cast::<pg_sys::BufferHeapTupleTableSlot>();
        pg_sys::LockBuffer((*of_heap).buffer, pg_sys::BUFFER_LOCK_SHARE.cast_signed());
        let header = (*(*of_heap).base.tuple).t_data.read();
        pg_sys::LockBuffer((*of_heap).buffer, pg_sys::BUFFER_LOCK_UNLOCK.cast_signed());
        pg_sys::ExecClearTuple(slot);
        header
    }
}

/// The first of them who `is_meant`, with how it has the row. It may have ended.
///
/// # Safety
/// Inside a transaction that has read this header from a table.
pub unsafe fn find(
    header: &pg_sys::HeapTupleHeaderData,
    is_meant: impl Fn(TransactionId, pg_sys::MultiXactStatus::Type) -> bool,
) -> Option<TransactionId> {
    // SAFETY: the caller's promise; the list is a copy, and has so many members.
    unsafe {
        let (mask, xmax) = (u32::from(header.t_infomask), header.t_choice.t_heap.t_xmax);
        if mask & pg_sys::HEAP_XMAX_INVALID != 0 {
            return None;
        }
        if mask & pg_sys::HEAP_XMAX_IS_MULTI == 0 {
            return is_meant(xmax, status_of_one(mask, header.t_infomask2.into())).then_some(xmax);
        }
        let (mut members, only_locks) =
            (core::ptr::null_mut(), mask & pg_sys::HEAP_XMAX_LOCK_ONLY != 0);
        let count = pg_sys::GetMultiXactIdMembers(xmax, &raw mut members, false, only_locks);
        let found = (0..count.max(0) as usize)
            .map(|at| *members.add(at))
            .find(|one| is_meant(one.xid, one.status));
        if count > 0 {
            pg_sys::pfree(members.cast());
        }
        found.map(|one| one.xid)
    }
}

/// How a row is locked whose header names one transaction. An update counts as the lock that it takes.
const fn status_of_one(mask: u32, mask2: u32) -> pg_sys::MultiXactStatus::Type {
    use pg_sys::MultiXactStatus as Status;
    let only_locks = mask & pg_sys::HEAP_XMAX_LOCK_ONLY != 0;
    match mask & pg_sys::HEAP_LOCK_MASK {
        pg_sys::HEAP_XMAX_KEYSHR_LOCK if only_locks => Status::MultiXactStatusForKeyShare,
        pg_sys::HEAP_XMAX_SHR_LOCK if only_locks => Status::MultiXactStatusForShare,
        _ if mask2 & pg_sys::HEAP_KEYS_UPDATED != 0 => Status::MultiXactStatusForUpdate,
        _ => Status::MultiXactStatusForNoKeyUpdate,
    }
}

/// The heavyweight lock by which those stand in line who wait for a row of a heap.
pub const fn queue_lock(mode: pg_sys::LockTupleMode::Type) -> pg_sys::LOCKMODE {
    let queue = match mode {
        pg_sys::LockTupleMode::LockTupleKeyShare => pg_sys::AccessShareLock,
        pg_sys::LockTupleMode::LockTupleShare => pg_sys::RowShareLock,
        pg_sys::LockTupleMode::LockTupleNoKeyExclusive => pg_sys::ExclusiveLock,
        _ => pg_sys::AccessExclusiveLock,
    };
    queue.cast_signed()
}
