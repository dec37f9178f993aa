//! Reading this server's own write-ahead log: our messages and how transactions ended.
//!
//! After a restart the node learns from it what it had promised. PostgreSQL's own reader does the
//! reading and checks every record; records of other kinds are dropped without being looked into.

use super::{proc, sys, xact};
use crate::pg::compat;
use core::cell::Cell;
use core::ffi::CStr;
use core::panic::AssertUnwindSafe;
use mtm_core::{LocalXid, Lsn};
use pgrx::pg_sys::panic::CaughtError;
use pgrx::{PgSqlErrorCode, pg_sys};
use std::collections::BTreeSet;

/// What a log record says.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Item<'a> {
    /// A logical message of this database whose prefix begins with "mtm".
    Message {
        /// Number of the (sub)transaction that wrote it, 0 if it had none.
        xid: u32,
        /// Its prefix.
        prefix: &'a str,
        /// Its content.
        content: &'a [u8],
    },
    /// A transaction of this database was committed.
    Commit {
        /// Its number; for COMMIT PREPARED, the prepared transaction's.
        xid: u32,
        /// The name of the prepared transaction.
        gid: Option<&'a str>,
    },
    /// The log ended here when the server started, or was stopped.
    Start(Lsn),
    /// A transaction of this database was prepared.
    Prepare {
        /// Its number.
        xid: u32,
        /// Its name.
        gid: &'a str,
    },
}

/// How far the log was read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Scanned {
    /// Everything before this was read; a record begins here, or will.
    pub to: Lsn,
    /// How many records there were, of whatever kind.
    pub records: u64,
}

/// The log cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("could not read the write-ahead log at {at}: {why}")]
pub struct ScanError {
    /// Where.
    pub at: Lsn,
    /// Why, in PostgreSQL's words.
    pub why: String,
}

/// So many records are read between two looks at interrupts.
const PATIENCE: u64 = 1024;

/// Makes everything before `position`, an earlier [`super::wal::inserted`], durable.
pub fn flush_before(position: Lsn) {
    // A record that would begin right after a page's header: the log ends before that header, and
    // XLogFlush must not be asked for more than there is.
    let header = super::wal::page_header(position);
    super::wal::flush(if position <= header.end { header.start } else { position });
}

/// `SizeOfXLogLongPHD` and a byte: no record begins or ends before it except after the header.
const PAGE_HEADER_MAX: u64 = 41;

/// Reads the log from `from`, where a record begins, to what is durable now.
///
/// # Errors
/// When a part of the log is missing or damaged, or no record begins at `from`.
pub fn scan(from: Lsn, each: impl FnMut(Item<'_>)) -> Result<Scanned, ScanError> {
    scan_until(from, Lsn(u64::MAX), each)
}

/// The same up to `until`, where a record ends, or to what is durable now if that is earlier.
///
/// # Errors
/// As [`scan`].
pub fn scan_until(
    from: Lsn,
    until: Lsn,
    mut each: impl FnMut(Item<'_>),
) -> Result<Scanned, ScanError> {
    let database = xact::my_database();
    scan_records(from, until, |record| record.interpret(database, &mut each))
}

/// The blocks of a table's file in which the running transaction has written rows between two places in the
/// log, both from [`super::wal::inserted`]. All before the second one is durable.
///
/// # Errors
/// As [`scan`].
pub fn blocks_written(
    from: Lsn,
    until: Lsn,
    file: compat::File,
) -> Result<BTreeSet<u32>, ScanError> {
    let mut blocks = BTreeSet::new();
    scan_records(from, until, |record| record.add_blocks(file, &mut blocks))?;
    Ok(blocks)
}

fn scan_records(
    from: Lsn,
    until: Lsn,
    mut each: impl FnMut(&Record<'_>),
) -> Result<Scanned, ScanError> {
    let scanned = Cell::new(Scanned { to: from, records: 0 });
    let failed = |why| ScanError { at: scanned.get().to, why };
    let read = AssertUnwindSafe(|| read_all(&scanned, until, &mut each));
    // The reader raises an ERROR for a missing file, and has nothing to roll back then.
    pgrx::PgTryBuilder::new(|| { read }())
        .catch_when(PgSqlErrorCode::ERRCODE_UNDEFINED_FILE, |caught| Err(message_of(&caught)))
        .execute()
        .map_err(failed)?;
    Ok(scanned.get())
}

fn read_all(
    scanned: &Cell<Scanned>,
    until: Lsn,
    each: &mut impl FnMut(&Record<'_>),
) -> Result<(), String> {
    // SAFETY: recovery is over when backends and workers run; no timeline is asked for.
    let end = Lsn(unsafe { pg_sys::GetFlushRecPtr(core::ptr::null_mut()) });
    let Scanned { mut to, mut records } = scanned.get();
    if to.0 >= end.0 + PAGE_HEADER_MAX {
        return Err(format!("the WAL ends at {end}, before it: a part of it was lost"));
    }
    let end = end.min(until);
    let mut reader = Reader::new(to);
    while to < end {
        if records % PATIENCE == 0 {
            proc::check_interrupts();
        }
        let Some(record) = reader.next()? else { break };
        to = record.end;
        records += 1;
        scanned.set(Scanned { to, records });
        each(&record);
    }
    Ok(())
}

fn message_of(caught: &CaughtError) -> String {
    let report = match caught {
        CaughtError::PostgresError(report) | CaughtError::ErrorReport(report) => report,
        CaughtError::RustPanic { ereport, .. } => ereport,
    };
    report.message().to_owned()
}

/// PostgreSQL's reader of its log.
struct Reader {
    state: *mut pg_sys::XLogReaderState,
    /// What `read_local_xlog_page_no_wait` sets; on the heap, since `state` points to it.
    at_end: *mut sys::ReadLocalXLogPageNoWaitPrivate,
}

impl Reader {
    fn new(from: Lsn) -> Self {
        let at_end = Box::into_raw(Box::new(sys::ReadLocalXLogPageNoWaitPrivate::default()));
        let mut routine = pg_sys::XLogReaderRoutine {
            page_read: Some(sys::read_local_xlog_page_no_wait),
            segment_open: Some(sys::wal_segment_open),
            segment_close: Some(sys::wal_segment_close),
        };
        // SAFETY: the callbacks are PostgreSQL's own for a running server; the routine is copied
        // and the private data lives as long as the reader.
        let state = unsafe {
            pg_sys::XLogReaderAllocate(
                pg_sys::wal_segment_size,
                core::ptr::null(),
                &raw mut routine,
                at_end.cast(),
            )
        };
        let reader = Self { state, at_end };
        assert!(!state.is_null(), "out of memory for reading the write-ahead log");
        // SAFETY: the reader is valid; it checks the record that it finds there.
        unsafe { pg_sys::XLogBeginRead(state, from.0) }
        reader
    }

    /// The next record, `None` at the end of what is durable.
    fn next(&mut self) -> Result<Option<Record<'_>>, String> {
        let mut error = core::ptr::null_mut();
        // SAFETY: the reader and its private data are valid; `error` is set to null or to a C
        // string of the reader.
        unsafe {
            if !pg_sys::XLogReadRecord(self.state, &raw mut error).is_null() {
                return Ok(Some(self.current()));
            }
            if (*self.at_end).end_of_wal {
                return Ok(None);
            }
            if error.is_null() {
                return Err("there is no record".to_owned());
            }
            Err(CStr::from_ptr(error).to_string_lossy().into_owned())
        }
    }

    fn current(&self) -> Record<'_> {
        // SAFETY: after a successful read there is one, until the next.
        unsafe { record_at(self.state) }
    }
}

/// The record that a reader has just read.
///
/// # Safety
/// It has, and reads no other one as long as this is in use.
unsafe fn record_at<'a>(state: *mut pg_sys::XLogReaderState) -> Record<'a> {
    // SAFETY: the caller's promise; the main data has that many bytes.
    unsafe {
        let record = &*(*state).record;
        let data = if record.main_data_len == 0 {
            &[]
        } else {
            let start = record.main_data.cast::<u8>().cast_const();
            core::slice::from_raw_parts(start, record.main_data_len as usize)
        };
        Record {
            reader: state,
            start: Lsn((*state).ReadRecPtr),
            end: Lsn((*state).EndRecPtr),
            kind: record.header.xl_rmid,
            info: record.header.xl_info,
            xid: record.header.xl_xid.into_inner(),
            data,
        }
    }
}

/// What a reader has just read, if it is a message of ours: of which database, its prefix and its content.
///
/// # Safety
/// As long as this is in use the reader reads no further record.
pub unsafe fn message_at<'a>(
    state: *mut pg_sys::XLogReaderState,
) -> Option<(u32, &'a str, &'a [u8])> {
    // SAFETY: the caller's promise.
    let record = unsafe { record_at(state) };
    (u32::from(record.kind) == pg_sys::RmgrIds::RM_LOGICALMSG_ID).then(|| record.parts())?
}

/// The transaction that has written what a reader has just read; 0 for none.
///
/// # Safety
/// A record was read.
pub unsafe fn writer_at(state: *mut pg_sys::XLogReaderState) -> u32 {
    // SAFETY: the caller's promise.
    unsafe { record_at(state) }.xid
}

/// The replication origin of what a reader has just read; 0 for none.
///
/// # Safety
/// A record was read.
pub unsafe fn origin_at(state: *mut pg_sys::XLogReaderState) -> pg_sys::RepOriginId {
    // SAFETY: the caller's promise.
    unsafe { (*(*state).record).record_origin }
}

/// Whether a reader has just read that a server had stopped, or had recovered.
///
/// # Safety
/// A record was read.
pub unsafe fn is_end_of_life(state: *mut pg_sys::XLogReaderState) -> bool {
    // SAFETY: the caller's promise.
    unsafe { record_at(state) }.is_end_of_life()
}

/// If a reader has just read a checkpoint of a running server: all transactions with a lower number had ended.
///
/// # Safety
/// A record was read.
pub unsafe fn oldest_running(state: *mut pg_sys::XLogReaderState) -> Option<LocalXid> {
    // SAFETY: the caller's promise.
    let record = unsafe { record_at(state) };
    let is_online =
        u32::from(record.info) & !pg_sys::XLR_INFO_MASK == pg_sys::XLOG_CHECKPOINT_ONLINE;
    if !is_online || record.data.len() < size_of::<pg_sys::CheckPoint>() {
        return None;
    }
    // SAFETY: it is long enough, and a record of this kind is this structure; all its bytes are numbers.
    let checkpoint = unsafe { record.data.as_ptr().cast::<pg_sys::CheckPoint>().read_unaligned() };
    let oldest = checkpoint.oldestActiveXid.into_inner();
    (oldest != 0).then(|| full_xid(oldest, LocalXid(checkpoint.nextXid.value)))
}

impl Drop for Reader {
    fn drop(&mut self) {
        // SAFETY: allocated in `new`, freed once; the private data after the reader.
        unsafe {
            if !self.state.is_null() {
                pg_sys::XLogReaderFree(self.state);
            }
            drop(Box::from_raw(self.at_end));
        }
    }
}

/// A record, valid until the next one is read.
struct Record<'a> {
    reader: *mut pg_sys::XLogReaderState,
    start: Lsn,
    end: Lsn,
    kind: u8,
    info: u8,
    xid: u32,
    data: &'a [u8],
}

impl Record<'_> {
    fn interpret(&self, database: u32, each: &mut impl FnMut(Item<'_>)) {
        match u32::from(self.kind) {
            pg_sys::RmgrIds::RM_LOGICALMSG_ID => {
                if let Some(item) = self.message(database) {
                    each(item);
                }
            }
            pg_sys::RmgrIds::RM_XACT_ID => self.transaction(database, each),
            pg_sys::RmgrIds::RM_XLOG_ID if self.is_end_of_life() => each(Item::Start(self.start)),
            _ => {}
        }
    }

    /// Adds the blocks of a file in which this record changes rows, if it is the running transaction's.
    fn add_blocks(&self, file: compat::File, blocks: &mut BTreeSet<u32>) {
        let kinds = [pg_sys::RmgrIds::RM_HEAP_ID, pg_sys::RmgrIds::RM_HEAP2_ID];
        if self.xid == 0 || !kinds.contains(&u32::from(self.kind)) {
            return;
        }
        // SAFETY: reads the state of this process' transaction. The reader still has the record, and says of each
        // of its blocks what it is, or that there is none with the number; nobody asks for the last thing.
        unsafe {
            if !pg_sys::TransactionIdIsCurrentTransactionId(self.xid.into()) {
                return;
            }
            for id in 0..=(*(*self.reader).record).max_block_id {
                let (mut of, mut fork, mut block) = (file, pg_sys::ForkNumber::MAIN_FORKNUM, 0);
                let found = pg_sys::XLogRecGetBlockTagExtended(
                    self.reader,
                    id as u8,
                    &raw mut of,
                    &raw mut fork,
                    &raw mut block,
                    core::ptr::null_mut(),
                );
                let is_it = compat::is_same_file(of, file);
                if found && is_it && fork == pg_sys::ForkNumber::MAIN_FORKNUM {
                    blocks.insert(block);
                }
            }
        }
    }

    /// Whether this record, of `RM_XLOG_ID`, is one that a server writes when it is stopped, or when it
    /// has recovered.
    fn is_end_of_life(&self) -> bool {
        matches!(
            u32::from(self.info) & !pg_sys::XLR_INFO_MASK,
            pg_sys::XLOG_CHECKPOINT_SHUTDOWN | pg_sys::XLOG_END_OF_RECOVERY
        )
    }
}

impl<'a> Record<'a> {
    fn message(&self, database: u32) -> Option<Item<'a>> {
        let (of, prefix, content) = self.parts()?;
        (of == database).then_some(Item::Message { xid: self.xid, prefix, content })
    }

    /// `xl_logical_message`: database, whether transactional, two lengths, prefix with a zero
    /// byte, content.
    fn parts(&self) -> Option<(u32, &'a str, &'a [u8])> {
        let word = |at: usize| {
            let bytes = self.data.get(at..at + 8)?.try_into().ok()?;
            usize::try_from(u64::from_ne_bytes(bytes)).ok()
        };
        let of = u32::from_ne_bytes(self.data.get(..4)?.try_into().ok()?);
        let (prefix_size, size, payload) = (word(8)?, word(16)?, self.data.get(24..)?);
        if !payload.starts_with(b"mtm") {
            return None;
        }
        let prefix = CStr::from_bytes_with_nul(payload.get(..prefix_size)?).ok()?;
        let content = payload.get(prefix_size..prefix_size.checked_add(size)?)?;
        Some((of, prefix.to_str().ok()?, content))
    }
}

impl Record<'_> {
    fn transaction(&self, database: u32, each: &mut impl FnMut(Item<'_>)) {
        let data = self.data.as_ptr().cast_mut();
        let mut parsed = pg_sys::xl_xact_parsed_commit::default();
        let what = u32::from(self.info) & pg_sys::XLOG_XACT_OPMASK;
        // SAFETY: the data of a record of this kind, whose checksum the reader has checked; what
        // is parsed is read before the next record.
        unsafe {
            match what {
                pg_sys::XLOG_XACT_COMMIT | pg_sys::XLOG_XACT_COMMIT_PREPARED => {
                    pg_sys::ParseCommitRecord(self.info, data.cast(), &raw mut parsed);
                }
                pg_sys::XLOG_XACT_PREPARE => {
                    pg_sys::ParsePrepareRecord(self.info, data.cast(), &raw mut parsed);
                }
                _ => return,
            }
        }
        if parsed.dbId.to_u32() != database {
            return;
        }
        let gid = text_of(&parsed.twophase_gid);
        let prepared_xid = parsed.twophase_xid.into_inner();
        each(match what {
            pg_sys::XLOG_XACT_COMMIT => Item::Commit { xid: self.xid, gid: None },
            pg_sys::XLOG_XACT_COMMIT_PREPARED => {
                Item::Commit { xid: prepared_xid, gid: Some(gid).filter(|gid| !gid.is_empty()) }
            }
            _ => Item::Prepare { xid: prepared_xid, gid },
        });
    }
}

/// A C string in an array; empty if it is no text.
fn text_of(chars: &[core::ffi::c_char]) -> &str {
    // SAFETY: c_char and u8 have one layout.
    let bytes = unsafe { core::slice::from_raw_parts(chars.as_ptr().cast::<u8>(), chars.len()) };
    CStr::from_bytes_until_nul(bytes).ok().and_then(|text| text.to_str().ok()).unwrap_or_default()
}

/// Whether the commit log still knows about this transaction. What it has dropped ended long ago.
pub fn is_recent(xid: LocalXid) -> bool {
    // It only grows, when VACUUM truncates the commit log, which it does far behind everything that
    // anybody still waits for.
    let oldest = compat::oldest_in_commit_log();
    xid >= full_xid(oldest, next_xid())
}

/// The first number that no transaction has yet; in redo, that none has which the log has told of.
pub fn next_xid() -> LocalXid {
    // SAFETY: reads a number of shared memory.
    LocalXid(unsafe { pg_sys::ReadNextFullTransactionId() }.value)
}

/// The whole of a number that is before `next`: fewer than 2^31 lie between the two.
const fn full_xid(short: u32, next: LocalXid) -> LocalXid {
    LocalXid(next.0.saturating_sub((next.short().wrapping_sub(short)) as u64))
}

/// Whether this process is in a transaction in which SQL may run.
pub fn in_transaction() -> bool {
    // SAFETY: reads the state of this process.
    unsafe { pg_sys::IsTransactionState() }
}
