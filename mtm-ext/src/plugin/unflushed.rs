//! A peer's stream reads on to an announcement that is being flushed, so that the flush and the peer's work go on side by
//! side (specs/adr/0010).
//!
//! PostgreSQL's walsender waits for the flush where it reads a page, and tells its place there. So the stream waits here
//! instead, and is given to that function only for what is flushed. After a crash other records stand where unflushed
//! ones stood: a peer is told no place beyond the flushed log, since it would begin there again.

use crate::guc;
use crate::pg::wal_buffers::WalBuffers;
use crate::pg::{proc, session, shmem, wal, walwake};
use core::cell::{Cell, RefCell};
use core::ffi::{c_char, c_int};
use core::sync::atomic::Ordering;
use mtm_core::{Gid, Lsn};
use mtm_node::protocol::Protocol;
use pgrx::pg_sys;

/// After so long without anything to read the walsender's loop has its turn, for timeouts.
const TURN_US: u64 = 250_000;

thread_local! {
    static BUFFERS: RefCell<Option<WalBuffers>> = const { RefCell::new(None) };
    /// Up to where the buffers were looked at last.
    static TRIED: Cell<Lsn> = const { Cell::new(Lsn(0)) };
}

/// What became of the wish to read a page.
pub(super) enum Read {
    /// So many bytes of it are there.
    Got(c_int),
    /// None yet, and the walsender's loop has something else to do.
    Later,
    /// The server's own function is to read it. All before it is durable.
    ByServer,
}

/// Reads at least `length` bytes of a page as soon as they are in the buffers and wanted by an announcement. `idle` is
/// called before each wait.
///
/// # Safety
/// With the arguments of the callback by which a peer's walsender reads its stream.
pub(super) unsafe fn read_page(
    reader: *mut pg_sys::XLogReaderState,
    (page, length): (Lsn, c_int),
    record: Lsn,
    buffer: *mut c_char,
    mut idle: impl FnMut(),
) -> Read {
    let needed = Lsn(page.0 + u64::from(length.cast_unsigned()));
    // SAFETY: the caller's promise.
    let (read_to, open) = unsafe { (Lsn((*reader).EndRecPtr), (*reader).seg.ws_segno) };
    // The reader takes the file that the server's function has opened for that of the page which it got last.
    let is_open = |lsn| wal::segment_of(lsn) == open;
    let turn = proc::now().plus_us(TURN_US);
    while is_on() {
        let wake = walwake::Wakeups::expect();
        // SAFETY: as above.
        let copied = |buffers: &Option<WalBuffers>| unsafe {
            buffers.as_ref().filter(|_| is_open(page))?.read(page, length, buffer)
        };
        if let Some(got) = BUFFERS.with_borrow(copied) {
            return Read::Got(got);
        }
        let flushed = wal::flushed();
        if flushed >= needed {
            // SAFETY: as above.
            if read_to > flushed && unsafe { read_file(reader, page, length, buffer) } {
                return Read::Got(length);
            }
            break;
        }
        let announced = Lsn(shmem::header().unflushed.load(Ordering::Acquire));
        if announced >= needed && TRIED.replace(announced) != announced {
            if is_open(record) && is_open(announced) {
                copy(record, announced);
            }
            continue;
        }
        idle();
        if !wake.wait(turn) {
            return Read::Later;
        }
    }
    if read_to > wal::flushed() {
        wal::flush(read_to);
    }
    Read::ByServer
}

/// A reader that has got nothing begins again with the first page of its segment. It does not wait for the flush of
/// what it has read since: on a disk that hangs, the peer would hear nothing more.
///
/// # Safety
/// As [`read_page`]; the bytes are flushed.
unsafe fn read_file(
    reader: *mut pg_sys::XLogReaderState,
    page: Lsn,
    length: c_int,
    buffer: *mut c_char,
) -> bool {
    let mut error = pg_sys::WALReadError::default();
    // SAFETY: the caller's promise; the reader opens files with the walsender's function.
    unsafe {
        pg_sys::WALRead(reader, buffer, page.0, length as usize, wal::timeline(), &raw mut error)
    }
}

/// When the server stops, its own function must learn of that. The monitor has ended before.
fn is_on() -> bool {
    guc::SEND_UNFLUSHED.get()
        && session::writes(Protocol::THIRD)
        && shmem::header().monitor.load(Ordering::Acquire) != proc::NO_PROC
}

fn copy(from: Lsn, to: Lsn) {
    BUFFERS
        .with_borrow_mut(|buffers| buffers.get_or_insert_with(WalBuffers::attach).copy(from, to));
    walwake::has_copied(copied_to());
}

/// Up to where the log can be read without waiting.
pub(super) fn readable() -> Lsn {
    wal::flushed().max(copied_to())
}

fn copied_to() -> Lsn {
    BUFFERS.with_borrow(|buffers| buffers.as_ref().map_or(Lsn(0), WalBuffers::end))
}

/// What a peer is told for a place that was read. With an earlier one it only gets more again when the stream breaks.
pub(super) fn place(lsn: Lsn) -> Lsn {
    // Who has never copied has read only what is durable, perhaps on a standby, which knows no flushed end.
    if BUFFERS.with_borrow(Option::is_some) { lsn.min(wal::flushed()) } else { lsn }
}

/// Returns when a transaction may leave whose announcement has this `end`.
pub(super) fn await_permission(gid: &Gid, end: Lsn) {
    let may = || shmem::node(|state| state.node().is_some_and(|node| node.may_send_unflushed(gid)));
    if place(end) < end && !may() {
        wal::flush(end);
    }
}
