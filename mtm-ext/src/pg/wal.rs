//! Positions in the write-ahead log.

use super::unguarded;
use core::ops::Range;
use mtm_core::Lsn;
use pgrx::pg_sys;

/// End of what is written.
pub fn inserted() -> Lsn {
    // SAFETY: reads shared memory under its lock.
    Lsn(unsafe { pg_sys::GetXLogInsertRecPtr() })
}

/// The timeline that this server writes.
pub fn timeline() -> u32 {
    // SAFETY: reads shared memory; recovery is over when this is asked for.
    unsafe { pg_sys::GetWALInsertionTimeLine() }
}

/// End of what is durable.
pub fn flushed() -> Lsn {
    // SAFETY: reads shared memory; a null time line is not wanted.
    Lsn(unsafe { unguarded::GetFlushRecPtr(core::ptr::null_mut()) })
}

/// The number of the file that has this position.
pub fn segment_of(lsn: Lsn) -> u64 {
    lsn.0 / segment_size()
}

fn segment_size() -> u64 {
    // SAFETY: a variable of the server.
    u64::from(unsafe { pg_sys::wal_segment_size }.cast_unsigned())
}

/// Where the page begins that has this position, and where its header ends.
pub fn page_header(lsn: Lsn) -> Range<Lsn> {
    let page = lsn.0 - lsn.0 % u64::from(pg_sys::XLOG_BLCKSZ);
    let size = if page.is_multiple_of(segment_size()) {
        size_of::<pg_sys::XLogLongPageHeaderData>()
    } else {
        size_of::<pg_sys::XLogPageHeaderData>()
    };
    Lsn(page)..Lsn(page + size.next_multiple_of(8) as u64)
}

/// End of this process' last commit record, which need not be durable.
pub fn last_commit() -> Lsn {
    // SAFETY: a plain variable of this process.
    Lsn(unsafe { pg_sys::XactLastCommitEnd })
}

/// Makes the log durable up to `lsn`, which also lets walsenders read it.
pub fn flush(lsn: Lsn) {
    // SAFETY: XLogFlush may be called by any process that may write WAL.
    unsafe { pg_sys::XLogFlush(lsn.0) }
}

/// Writes which transactions are running. A stream can begin to decode only at such a record. Returns its end.
pub fn list_running() -> Lsn {
    // SAFETY: as the background writer does it: outside of a transaction, after recovery, with `wal_level = logical`.
    Lsn(unsafe { pg_sys::LogStandbySnapshot() })
}

/// How far a standby has replayed it.
pub fn replayed() -> Lsn {
    // SAFETY: reads shared memory.
    Lsn(unsafe { pg_sys::GetXLogReplayRecPtr(core::ptr::null_mut()) })
}

/// `max_wal_size`, in bytes.
pub fn max_size() -> u64 {
    // SAFETY: a setting.
    u64::from(unsafe { pg_sys::max_wal_size_mb }.unsigned_abs()) << 20
}
