//! Records that are in the server's WAL buffers, and perhaps on no disk yet.
//!
//! The server exports neither where its buffers are nor how far they are filled. They are the last pages of a named
//! piece of shared memory, each page says which one it is, and each record has a checksum. So pages are copied without a
//! lock, and only what the server's own reader accepts is used. If it accepts nothing, the flush is waited for.

use super::wal;
use core::ffi::{c_char, c_int};
use mtm_core::Lsn;
use pgrx::PgMemoryContexts;
use pgrx::pg_sys::{self, RmgrIds};

const PAGE: u64 = pg_sys::XLOG_BLCKSZ as u64;
/// Of a longer part nothing is copied: writing it takes longer than the flush.
const MOST_BYTES: u64 = 256 * 1024;

/// A part of the log, from the beginning of a page.
#[derive(Debug, Default)]
struct Pages {
    first: u64,
    words: Vec<u64>,
    /// Where what may be read of them ends.
    end: u64,
}

impl Pages {
    /// Copies what there is of a page, if that is at least `length` bytes, and says how much it is.
    ///
    /// # Safety
    /// `buffer` has room for a page.
    unsafe fn read(&self, page: u64, length: c_int, buffer: *mut c_char) -> Option<c_int> {
        let at = usize::try_from(page.checked_sub(self.first)?).ok()?;
        let there = self.end.checked_sub(page)?.min(PAGE) as usize;
        let words = self.words.get(at / 8..(at + there).div_ceil(8))?;
        if there < usize::try_from(length).ok()? {
            return None;
        }
        // SAFETY: the caller's promise; the words have so many bytes.
        unsafe { buffer.copy_from_nonoverlapping(words.as_ptr().cast(), there) };
        Some(there as c_int)
    }
}

/// One process' copy of the newest records.
#[derive(Debug)]
pub struct WalBuffers {
    /// Where the first buffer may be: padding leaves two places.
    places: Vec<*const u64>,
    /// On the heap, since `reader` points to it.
    pages: *mut Pages,
    reader: *mut pg_sys::XLogReaderState,
}

impl WalBuffers {
    /// Finds the buffers. What this allocates stays as long as the process.
    pub fn attach() -> Self {
        let pages = Box::into_raw(Box::<Pages>::default());
        let mut routine =
            pg_sys::XLogReaderRoutine { page_read: Some(read_copy), ..Default::default() };
        // SAFETY: the server has made this piece at its start, with this size; its buffers are whole pages at its end.
        // The routine is copied, and the pages are never freed.
        unsafe {
            let size = pg_sys::XLOGShmemSize();
            let mut found = false;
            let base = pg_sys::ShmemInitStruct(c"XLOG Ctl".as_ptr(), size, &raw mut found);
            let (base, page) = (base.cast::<u64>().cast_const(), PAGE as usize);
            let last = (base.addr() + size - pg_sys::XLOGbuffers as usize * page) / page * page;
            let places = [last, last - page].into_iter().filter(|at| found && *at >= base.addr());
            let (segment, none) = (pg_sys::wal_segment_size, core::ptr::null());
            let reader = PgMemoryContexts::TopMemoryContext.switch_to(|_| {
                pg_sys::XLogReaderAllocate(segment, none, &raw mut routine, pages.cast())
            });
            assert!(!reader.is_null(), "out of memory for reading the write-ahead log");
            Self { places: places.map(|at| base.with_addr(at)).collect(), pages, reader }
        }
    }

    /// Copies the records from `from` up to `to`, which lie in one segment. It stops before one that is not whole yet, or
    /// that [must be durable](may_be_lost) first.
    pub fn copy(&mut self, from: Lsn, to: Lsn) {
        // SAFETY: nothing else refers to them while the reader does not read.
        let pages = unsafe { &mut *self.pages };
        pages.first = from.0 / PAGE * PAGE;
        pages.end = 0;
        pages.words.clear();
        if to.0.saturating_sub(from.0) > MOST_BYTES {
            return;
        }
        for page in (pages.first..to.0).step_by(PAGE as usize) {
            let Some(buffer) = self.buffer_of(page) else { break };
            pages.end = to.0.min(page + PAGE);
            let words = 0..(pages.end - page).div_ceil(8) as usize;
            // SAFETY: a page of shared memory, to which others write; checksums show what that has torn.
            pages.words.extend(words.map(|word| unsafe { buffer.add(word).read_volatile() }));
        }
        let end = self.end_of_records(from, to);
        // SAFETY: the reader is done with them.
        unsafe { (*self.pages).end = end };
    }

    /// Where what was copied ends.
    pub fn end(&self) -> Lsn {
        // SAFETY: never freed.
        Lsn(unsafe { (*self.pages).end })
    }

    /// Gives a reader of the log what was copied of a page, if that is at least `length` bytes, and says how much it is.
    ///
    /// # Safety
    /// `buffer` has room for a page.
    pub unsafe fn read(&self, page: Lsn, length: c_int, buffer: *mut c_char) -> Option<c_int> {
        // SAFETY: the caller's promise; they are never freed.
        unsafe { (*self.pages).read(page.0, length, buffer) }
    }

    fn buffer_of(&self, page: u64) -> Option<*const u64> {
        // SAFETY: so many pages lie behind each place, and each begins with a header.
        unsafe {
            let index = page / PAGE % pg_sys::XLOGbuffers as u64;
            let buffers = self.places.iter().map(|first| first.byte_add((index * PAGE) as usize));
            buffers.into_iter().find(|buffer| {
                let header = buffer.cast::<pg_sys::XLogPageHeaderData>();
                (&raw const (*header).xlp_pageaddr).read_volatile() == page
            })
        }
    }

    fn end_of_records(&self, from: Lsn, to: Lsn) -> u64 {
        let (reader, mut end) = (self.reader, from.0);
        // SAFETY: our own reader, which forgets the page that it had. It would look at the first page of a segment that is
        // new to it. Its memory is kept from one call to the next.
        unsafe {
            PgMemoryContexts::TopMemoryContext.switch_to(|_| {
                pg_sys::XLogBeginRead(reader, record_start(from).0);
                (*reader).readLen = 0;
                (*reader).seg.ws_segno = wal::segment_of(from);
                let mut error = core::ptr::null_mut();
                while end < to.0
                    && let Some(record) = pg_sys::XLogReadRecord(reader, &raw mut error).as_ref()
                    && may_be_lost(record)
                {
                    end = (*reader).EndRecPtr;
                }
            });
        }
        // Without a record, nothing is said of what the page has before it.
        if end == from.0 { 0 } else { end }
    }
}

/// Where the record begins that follows this position: behind the header, if it is a page's.
fn record_start(after: Lsn) -> Lsn {
    after.max(wal::page_header(after).end)
}

/// Whether peers may get what follows a record that a crash still takes back. Not so for values of sequences and OIDs,
/// which would be given out again; nor for where transactions stand, of which decoding keeps a file under that place.
fn may_be_lost(record: &pg_sys::XLogRecord) -> bool {
    match u32::from(record.xl_rmid) {
        RmgrIds::RM_XLOG_ID => matches!(
            u32::from(record.xl_info) & !pg_sys::XLR_INFO_MASK,
            pg_sys::XLOG_FPI | pg_sys::XLOG_FPI_FOR_HINT
        ),
        RmgrIds::RM_XACT_ID
        | RmgrIds::RM_CLOG_ID
        | RmgrIds::RM_COMMIT_TS_ID
        | RmgrIds::RM_MULTIXACT_ID
        | RmgrIds::RM_HEAP_ID
        | RmgrIds::RM_HEAP2_ID
        | RmgrIds::RM_BTREE_ID
        | RmgrIds::RM_HASH_ID
        | RmgrIds::RM_GIN_ID
        | RmgrIds::RM_GIST_ID
        | RmgrIds::RM_SPGIST_ID
        | RmgrIds::RM_BRIN_ID
        | RmgrIds::RM_GENERIC_ID
        | RmgrIds::RM_LOGICALMSG_ID => true,
        _ => false,
    }
}

// A plain frame: it raises no error.
unsafe extern "C-unwind" fn read_copy(
    reader: *mut pg_sys::XLogReaderState,
    page: pg_sys::XLogRecPtr,
    length: c_int,
    _record: pg_sys::XLogRecPtr,
    buffer: *mut c_char,
) -> c_int {
    // SAFETY: the reader of `attach`, with the arguments of its callback.
    unsafe { (*(*reader).private_data.cast::<Pages>()).read(page, length, buffer).unwrap_or(-1) }
}
