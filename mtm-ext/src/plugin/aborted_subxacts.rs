//! Aborted subtransactions: what one did to the catalogs is forgotten while its transaction goes on, and what
//! others did is not.
//!
//! PostgreSQL notes for each row of a catalog which command of a transaction changed it, and keeps
//! these notes when the subtransaction that did so is rolled back. Whoever sends a transaction
//! before its end then finds rows deleted that are not, as soon as a later command has changed
//! them again: a table without its columns, or an index that is not there. The stream would break
//! at this place for ever.
//!
//! Minor releases that forget by themselves (15.20 and 17.12 do) are left alone.
//!
//! And when PostgreSQL finds a subtransaction rolled back while it sends a part, it throws the rest of that part away:
//! also the news that others have changed the catalogs. A table that they have made would never be found.

use super::Context;
use crate::pg::{compat, reorder_buffer};
use core::cell::Cell;
use core::mem::MaybeUninit;
use pgrx::pg_sys;

type Decode = unsafe extern "C-unwind" fn(Context, *mut pg_sys::XLogRecordBuffer);

mod server {
    use super::pg_sys;

    // Without a guard: the server's errors pass through plain frames.
    unsafe extern "C-unwind" {
        /// `access/xact.h`.
        pub(super) fn ParseAbortRecord(
            info: u8,
            record: *mut pg_sys::xl_xact_abort,
            parsed: *mut pg_sys::xl_xact_parsed_abort,
        );
    }
}

thread_local! {
    /// What PostgreSQL does with records of `RM_XACT_ID`.
    static CORE: Cell<Option<Decode>> = const { Cell::new(None) };
}

/// From here on this process mends both.
pub fn begin() {
    if CORE.get().is_some() {
        return;
    }
    // SAFETY: this process' copy of a table that has an element for every number; since version 15
    // it is written to when the server starts.
    unsafe {
        let table = (&raw mut pg_sys::RmgrTable).cast::<pg_sys::RmgrData>();
        let ours = &mut (*table.add(pg_sys::RmgrIds::RM_XACT_ID as usize)).rm_decode;
        CORE.set(ours.replace(decode));
    }
}

// A plain frame, without anything to drop: the server's errors pass through it as they are.
unsafe extern "C-unwind" fn decode(ctx: Context, buffer: *mut pg_sys::XLogRecordBuffer) {
    // SAFETY: PostgreSQL's arguments: the reader has just read this record, which is what its number says.
    unsafe {
        let record = (*(*ctx).reader).record;
        let info = (*record).header.xl_info;
        let mut behind = None;
        if u32::from(info) & pg_sys::XLOG_XACT_OPMASK == pg_sys::XLOG_XACT_ABORT {
            let mut parsed = MaybeUninit::<pg_sys::xl_xact_parsed_abort>::zeroed();
            server::ParseAbortRecord(info, (*record).main_data.cast(), parsed.as_mut_ptr());
            let parsed = parsed.assume_init_ref();
            let parts = (0..parsed.nsubxacts as usize).map(|at| *parsed.subxacts.add(at));
            for xid in parts.chain([(*record).header.xl_xid]) {
                behind = behind.or_else(|| cut_short((*ctx).reorder, xid));
                if !reorder_buffer::server_forgets() {
                    forget((*ctx).reorder, xid);
                }
            }
        }
        if let Some(core) = CORE.get() {
            core(ctx, buffer);
        }
        if let Some(xid) = behind {
            catch_up(ctx, xid, (*(*ctx).reader).ReadRecPtr);
        }
    }
}

/// The transaction of a subtransaction, if a part of it was thrown away for that.
///
/// # Safety
/// `reorder` is live.
unsafe fn cut_short(
    reorder: *mut pg_sys::ReorderBuffer,
    xid: pg_sys::TransactionId,
) -> Option<pg_sys::TransactionId> {
    // SAFETY: the caller's promise.
    unsafe {
        let txn = reorder_buffer::numbered(reorder, xid)?;
        let top = Some((*txn).toptxn).filter(|top| !top.is_null())?;
        let is_cut =
            reorder_buffer::is_streamed(top) && reorder_buffer::was_aborted_concurrently(txn);
        is_cut.then_some((*top).xid)
    }
}

/// What the transaction changes from `lsn` on is read with the catalogs as they are there, unless it has ended.
///
/// # Safety
/// Between two records, in a context that has sent a part.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn catch_up(ctx: Context, xid: pg_sys::TransactionId, lsn: u64) {
    // SAFETY: parts are sent by a consistent builder only. As it does at a commit that has changed catalogs: the change
    // has a reference to the snapshot, which it gives back. Caches may have been filled under the old one.
    unsafe {
        if reorder_buffer::numbered((*ctx).reorder, xid).is_none() {
            return;
        }
        pg_sys::InvalidateSystemCaches();
        let snapshot = compat::decoding_snapshot((*ctx).snapshot_builder);
        (*snapshot).active_count += 1;
        pg_sys::ReorderBufferAddSnapshot((*ctx).reorder, xid, lsn, snapshot);
    }
}

/// Forgets what was noted since the subtransaction began: until its end nothing else of the
/// transaction ran.
///
/// # Safety
/// `reorder` is live and nothing of it is being replayed.
unsafe fn forget(reorder: *mut pg_sys::ReorderBuffer, xid: pg_sys::TransactionId) {
    // SAFETY: the caller's promise; `tuplecids` is a circular list whose links are the
    // `node` fields of changes, in the order of the log. Such a change owns nothing, nor does it
    // count as used memory.
    unsafe {
        let Some(txn) = reorder_buffer::numbered(reorder, xid) else { return };
        let (first, top) = ((*txn).first_lsn, (*txn).toptxn);
        if top.is_null() {
            return;
        }
        let head = &raw mut (*top).tuplecids.head;
        // Their number is no help: it stays when the server empties the list.
        while !(*head).prev.is_null() && (*head).prev != head {
            let last = (*head).prev;
            let change = reorder_buffer::change(last);
            if (*change).lsn < first {
                return;
            }
            (*(*last).prev).next = (*last).next;
            (*(*last).next).prev = (*last).prev;
            (*top).ntuplecids = (*top).ntuplecids.saturating_sub(1);
            pg_sys::pfree(change.cast());
        }
    }
}
