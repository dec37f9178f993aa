//! The decode loop of a walsender: many records of the log per turn.
//!
//! PostgreSQL's loop looks for answers of the peer after every single record: a system call, which
//! costs more than most records do. Each node reads all of its log once per peer, also what it has
//! applied for others, so three nodes pay for a large transaction six times. Here the functions
//! that decode changes of rows go on with the records behind them; then the loop has its turn.
//!
//! What a record makes the plugin send still goes through PostgreSQL's own function, which waits
//! for a peer that does not read, and serves its answers and the timeouts meanwhile. `sent_lsn` is
//! behind by what one turn decodes at most; a peer that is told an older place confirms less.

use super::{Context, moves, tried_rows, unflushed};
use crate::pg::proc;
use core::cell::Cell;
use core::ffi::c_char;
use pgrx::pg_sys;

/// A turn begins no further record after so long.
const TURN_US: u64 = 1_000;

/// The clock is read after so many bytes of the log: that takes a tenth as long as to pass over a small record.
const LOOK_BYTES: u64 = 4096;

type Decode = unsafe extern "C-unwind" fn(Context, *mut pg_sys::XLogRecordBuffer);

/// The server's functions without the guard that turns their errors into panics.
mod server {
    use super::{Context, c_char, pg_sys};

    unsafe extern "C-unwind" {
        pub(super) fn XLogReadRecord(
            reader: *mut pg_sys::XLogReaderState,
            error: *mut *mut c_char,
        ) -> *mut pg_sys::XLogRecord;
        /// `replication/decode.h`.
        pub(super) fn LogicalDecodingProcessRecord(
            ctx: Context,
            record: *mut pg_sys::XLogReaderState,
        );
    }
}

thread_local! {
    /// What PostgreSQL does with changes of rows: the functions of `RM_HEAP2_ID` and `RM_HEAP_ID`.
    static CORE: Cell<[Option<Decode>; 2]> = const { Cell::new([None; 2]) };
    /// Whose decoding goes on; null while it does so, or after an ERROR.
    static STREAM: Cell<Context> = const { Cell::new(core::ptr::null_mut()) };
}

/// From here on this process decodes the stream of `ctx` that way, if it is a walsender.
///
/// # Safety
/// Within the startup callback of a context that a walsender will stream from: whoever makes a slot
/// looks after each record whether that was the last one wanted.
pub(super) unsafe fn begin(ctx: Context) {
    // SAFETY: this process' copy of a table that has an element for every number; since version 15
    // it is written to when the server starts.
    unsafe {
        if !pg_sys::am_walsender {
            return;
        }
        STREAM.set(ctx);
        tried_rows::forget();
        if CORE.get()[1].is_some() {
            return;
        }
        let table = (&raw mut pg_sys::RmgrTable).cast::<pg_sys::RmgrData>();
        let heap2 = &mut (*table.add(pg_sys::RmgrIds::RM_HEAP2_ID as usize)).rm_decode;
        let heap = &mut (*table.add(pg_sys::RmgrIds::RM_HEAP_ID as usize)).rm_decode;
        CORE.set([heap2.replace(decode_heap2), heap.replace(decode_heap)]);
    }
}

/// The stream of `ctx` ends.
pub(super) fn end(ctx: Context) {
    if STREAM.get() == ctx {
        STREAM.set(core::ptr::null_mut());
    }
}

// Plain frames, without anything to drop: the server's errors pass through them as they are.

unsafe extern "C-unwind" fn decode_heap2(ctx: Context, buffer: *mut pg_sys::XLogRecordBuffer) {
    // SAFETY: PostgreSQL's arguments.
    unsafe { decode(CORE.get()[0], ctx, buffer) }
}

unsafe extern "C-unwind" fn decode_heap(ctx: Context, buffer: *mut pg_sys::XLogRecordBuffer) {
    // SAFETY: PostgreSQL's arguments.
    unsafe {
        moves::note((*ctx).reader);
        let core = if tried_rows::is_in_the_way(ctx) { None } else { CORE.get()[1] };
        decode(core, ctx, buffer);
    }
}

/// # Safety
/// With the arguments of a decoding function, and the one that was in its place.
unsafe fn decode(core: Option<Decode>, ctx: Context, buffer: *mut pg_sys::XLogRecordBuffer) {
    // SAFETY: the caller's promise. Nothing of PostgreSQL looks at a record after its decoding
    // function has returned, only at where the reader is then; so the reader may go on.
    unsafe {
        if let Some(core) = core {
            core(ctx, buffer);
        }
        if STREAM.get() != ctx {
            return;
        }
        STREAM.set(core::ptr::null_mut());
        let reader = (*ctx).reader;
        let readable = unflushed::readable().0;
        let until = proc::now().plus_us(TURN_US);
        let place = || (*reader).EndRecPtr;
        let mut looked = place();
        while place() < readable {
            if place() - looked >= LOOK_BYTES {
                looked = place();
                if proc::now() >= until {
                    break;
                }
            }
            let mut error: *mut c_char = core::ptr::null_mut();
            // The loop reads again what cannot be read, and says why.
            if server::XLogReadRecord(reader, &raw mut error).is_null() {
                break;
            }
            server::LogicalDecodingProcessRecord(ctx, reader);
        }
        STREAM.set(ctx);
    }
}
