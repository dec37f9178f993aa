//! Who has locked or changed a version of a row, as its header says.

use pgrx::pg_sys::{self, TransactionId};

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
