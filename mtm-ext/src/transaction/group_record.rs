//! One commit record for transactions of several processes.

use super::commit_record;
use crate::pg::{parse, wal, xact};
use core::cell::Cell;
use core::ffi::CStr;
use core::ptr::null_mut;
use mtm_core::Lsn;
use pgrx::pg_sys::{self, NodeTag};

thread_local! {
    /// `pgWalUsage` when this process' last transaction ended.
    static BEFORE: Cell<(i64, i64, u64)> = const { Cell::new((0, 0, 0)) };
    /// The running transaction may have inserted rows on trial.
    static TRIES: Cell<bool> = const { Cell::new(false) };
    /// The last number that [`has_tried_rows`] has taken.
    static TOKEN: Cell<u32> = const { Cell::new(0) };
}

/// What a transaction may have written to be committed with others: records, and bytes without images
/// of pages.
const RECORDS: i64 = 100;
const BYTES: u64 = 16 * 1024;

fn written() -> (i64, i64, u64) {
    // SAFETY: a variable of this process.
    let usage = unsafe { (&raw const pg_sys::pgWalUsage).read() };
    (usage.wal_records, usage.wal_fpi, usage.wal_bytes)
}

/// A transaction of this process has ended: what is written from here on is another one's.
pub fn begin_count() {
    BEFORE.set(written());
    TRIES.set(false);
}

/// Notes what a query is about to do.
///
/// # Safety
/// A plan that is about to run.
pub unsafe fn note_query(plan: *const pg_sys::PlannedStmt) {
    // SAFETY: the caller's promise. What changes rows is at the top of a query or of a WITH.
    let tries = unsafe {
        let parts = parse::elements::<pg_sys::Plan>((*plan).subplans);
        parts.into_iter().chain([(*plan).planTree]).any(|part| {
            parse::tag(part) == NodeTag::T_ModifyTable
                && (*part.cast::<pg_sys::ModifyTable>()).onConflictAction
                    != pg_sys::OnConflictAction::ONCONFLICT_NONE
        })
    };
    if tries {
        TRIES.set(true);
    }
}

/// Whether whoever decodes the log could tell the running transaction's changes from those of others that
/// are committed in one record with it. Then they are in one sequence, and the server takes for one
/// transaction's own what lies between a row inserted on trial and its confirmation, or between the parts of a
/// long value and their row.
pub fn is_plain() -> bool {
    let has_parts = |table: &pg_sys::Oid| {
        // SAFETY: a look-up in the catalog within a transaction.
        unsafe { pg_sys::get_rel_relkind(*table) as u8 == pg_sys::RELKIND_TOASTVALUE }
    };
    // The lock on what holds the parts is kept to the transaction's end.
    !(TRIES.get() && has_tried_rows()) && !xact::row_locked_relations().iter().any(has_parts)
}

/// Whether this process has inserted a row on trial since this was asked last. An upsert that meets its row does not.
///
/// The server numbers a process' trials, and tells the next number to whoever begins one.
fn has_tried_rows() -> bool {
    // SAFETY: within a transaction that has a number, and between its statements. The lock is new, and is let go at once.
    let token = unsafe {
        let xid = pg_sys::GetTopTransactionIdIfAny();
        let token = pg_sys::SpeculativeInsertionLockAcquire(xid);
        pg_sys::SpeculativeInsertionLockRelease(xid);
        token
    };
    token.wrapping_sub(TOKEN.replace(token)) != 1
}

/// Whether somebody else than this cluster decodes the log. They may get parts of a transaction before its end,
/// and its end only from a record of its own.
pub fn is_decoded_by_others() -> bool {
    has_slot_of_others(|database| database != pg_sys::InvalidOid)
}

/// Whether one of them gets the commits of this database.
pub fn has_subscribers() -> bool {
    has_slot_of_others(|database| database.to_u32() == xact::my_database())
}

fn has_slot_of_others(decodes: impl Fn(pg_sys::Oid) -> bool) -> bool {
    // SAFETY: as many slots as the setting says, which live as long as the server. One that is being made or
    // dropped meanwhile has no transaction that ends now.
    unsafe {
        let slots = (&raw const (*pg_sys::ReplicationSlotCtl).replication_slots)
            .cast::<pg_sys::ReplicationSlot>();
        (0..pg_sys::max_replication_slots as usize).any(|i| {
            let slot = slots.add(i);
            (*slot).in_use
                && decodes((*slot).data.database)
                && CStr::from_ptr((&raw const (*slot).data.plugin.data).cast()) != c"multimaster"
        })
    }
}

/// What the running transaction has written, without images of pages.
pub fn bytes() -> u64 {
    let ((_, images, bytes), before) = (written(), BEFORE.get());
    let images = u64::try_from(images - before.1).unwrap_or(0) * u64::from(pg_sys::BLCKSZ);
    (bytes - before.2).saturating_sub(images)
}

/// Whether that is little.
pub fn is_small() -> bool {
    written().0 - BEFORE.get().0 <= RECORDS && bytes() <= BYTES
}

/// Commits the running transaction and those of other processes, `durably` or with the next flush: all of them or none.
/// Each process must go on and commit its own, which changes nothing any more but who sees it. Returns the record's end.
///
/// To whoever reads the log they are one transaction: the others are its subtransactions.
pub fn commit(followers: &[u32], durably: bool) -> Lsn {
    let mut xids: Vec<pg_sys::TransactionId> =
        followers.iter().map(|xid| pg_sys::TransactionId::from(*xid)).collect();
    let n = i32::try_from(xids.len()).expect("they are few");
    // SAFETY: as the server's own commit does it, in the same order: the record, its flush and the
    // commit log within a critical section, and no checkpoint begins in between. The others are in
    // progress until their processes end them, so nobody looks at their states before. Without the flush the commit
    // log is told where the record ends: neither it nor a hint in a row gets to the disk before that.
    let end = unsafe {
        pg_sys::CritSectionCount += 1;
        let me = pg_sys::MyProc;
        (*me).delayChkptFlags |= pg_sys::DELAY_CHKPT_START as i32;
        let end = pg_sys::XactLogCommitRecord(
            pg_sys::GetCurrentTimestamp(),
            n,
            xids.as_mut_ptr(),
            0,
            null_mut(),
            0,
            null_mut(),
            0,
            null_mut(),
            false,
            0,
            pg_sys::InvalidTransactionId,
            core::ptr::null(),
        );
        if durably {
            wal::flush(Lsn(end));
        }
        xids.push(pg_sys::GetTopTransactionIdIfAny());
        for xid in xids {
            if durably {
                pg_sys::TransactionIdCommitTree(xid, 0, null_mut());
            } else {
                pg_sys::TransactionIdAsyncCommitTree(xid, 0, null_mut(), end);
            }
        }
        (*me).delayChkptFlags &= !(pg_sys::DELAY_CHKPT_START as i32);
        pg_sys::CritSectionCount -= 1;
        end
    };
    commit_record::do_not_flush();
    Lsn(end)
}
