//! Transactions leave at their announcement, as if they had been prepared there.

use super::memory::{self, give_back};
use super::shared::{
    Context, PIECE_BYTES, Txn, encode, encode_row, plugin, send, send_unavailable, take_ddl,
    take_marker, user_prepared, write,
};
use super::state::{Current, Kept, Plugin};
use super::{group, locks, stream, unflushed};
use crate::pg::reorder_buffer as flags;
use crate::pg::{session, shmem, unguarded, walwake};
use crate::rows::{Encoded, Unshippable};
use core::ffi::{CStr, c_char, c_int};
use mtm_core::{GenNum, Gid, Lsn};
use mtm_logrep::announcement::{
    self, Announcement, DDL_PREFIX, LOCK_PREFIX, MARKER_PREFIX, NOTIFY_PREFIX,
    PARALLEL_SAFE_PREFIX, PREFIX, USER_PREFIX, USER_PREPARED_PREFIX,
};
use mtm_logrep::ddl::Rows;
use mtm_logrep::early::Early;
use mtm_logrep::journal::ParallelSafe;
use mtm_logrep::row::RowWriter;
use mtm_logrep::stream::StreamMessage;
use mtm_node::protocol::Protocol;
use pgrx::pg_sys;

#[pgrx::pg_guard]
pub(super) unsafe extern "C-unwind" fn begin_prepare(ctx: Context, _txn: Txn) {
    // SAFETY: within a callback.
    let plugin = unsafe { plugin(ctx) };
    if !plugin.group.is_replaying() {
        plugin.encoder.begin_transaction();
    }
    plugin.said = Early::new();
}

#[pgrx::pg_guard]
pub(super) unsafe extern "C-unwind" fn change(
    ctx: Context,
    _txn: Txn,
    relation: pg_sys::Relation,
    change: *mut pg_sys::ReorderBufferChange,
) {
    // SAFETY: within a callback, with its arguments.
    unsafe { append_row(ctx, |plugin, rows| encode_row(plugin, rows, relation, change)) }
}

/// Appends the change or the lock of a row that `encode` writes.
///
/// # Safety
/// Within a callback.
unsafe fn append_row(
    ctx: Context,
    encode: impl FnOnce(&mut Plugin, Rows) -> Result<Encoded, Unshippable>,
) {
    // SAFETY: the caller's promise.
    unsafe {
        let plugin = plugin(ctx);
        if plugin.current.as_ref().is_none_or(|current| current.failed) {
            return;
        }
        let rows = plugin.said.rows();
        match encode(plugin, rows) {
            Ok(_) if plugin.group.is_replaying() => {}
            Ok(Encoded::Appended) if plugin.buffer.len() >= PIECE_BYTES => send_piece(ctx, false),
            Ok(_) => {}
            Err(error) if plugin.group.is_replaying() => plugin.group.fail(error.to_string()),
            Err(error) => send_unshippable(ctx, &error.to_string()),
        }
    }
}

#[pgrx::pg_guard]
pub(super) unsafe extern "C-unwind" fn truncate(
    ctx: Context,
    _txn: Txn,
    n: c_int,
    relations: *mut pg_sys::Relation,
    change: *mut pg_sys::ReorderBufferChange,
) {
    // SAFETY: within a callback, with its arguments: `n` relations.
    unsafe {
        let plugin = plugin(ctx);
        if plugin.said.rows() == Rows::None {
            return;
        }
        if plugin.current.as_ref().is_some_and(|current| !current.failed) {
            let relations = core::slice::from_raw_parts(relations, n as usize);
            plugin.encoder.encode_truncate(relations, change, &mut plugin.buffer);
        }
    }
}

#[pgrx::pg_guard]
pub(super) unsafe extern "C-unwind" fn prepare(ctx: Context, txn: Txn, _lsn: pg_sys::XLogRecPtr) {
    // SAFETY: within a callback, with its arguments.
    unsafe {
        let Some(current) = &plugin(ctx).current else { return };
        let (gid, lsn, failed) = (current.gid, current.lsn, current.failed);
        if failed {
            return;
        }
        if plugin(ctx).group.is_replaying() {
            if flags::was_aborted_concurrently(txn) {
                plugin(ctx).group.was_aborted();
            }
            return;
        }
        if flags::was_aborted_concurrently(txn) {
            // Rows may be missing: this must never be prepared.
            send_unavailable(ctx, gid, lsn);
        } else {
            send_piece(ctx, true);
        }
    }
}

#[pgrx::pg_guard]
pub(super) unsafe extern "C-unwind" fn message(
    ctx: Context,
    txn: Txn,
    lsn: pg_sys::XLogRecPtr,
    transactional: bool,
    prefix: *const c_char,
    size: usize,
    content: *const c_char,
) {
    // SAFETY: within a callback, with its arguments: a C string and `size` bytes.
    unsafe {
        let prefix = CStr::from_ptr(prefix).to_bytes();
        let content = core::slice::from_raw_parts(content.cast::<u8>(), size);
        if transactional && prefix == DDL_PREFIX.as_bytes() {
            let plugin = plugin(ctx);
            if plugin.current.as_ref().is_some_and(|current| !current.failed) {
                take_ddl(plugin, content);
                plugin.encoder.heed(content);
                // Pages of large objects may be many.
                if plugin.buffer.len() >= PIECE_BYTES && !plugin.group.is_replaying() {
                    send_piece(ctx, false);
                }
            }
        } else if transactional && prefix == LOCK_PREFIX.as_bytes() {
            append_row(ctx, |plugin, rows| locks::take(plugin, rows, content));
        } else if transactional && prefix == NOTIFY_PREFIX.as_bytes() {
            let plugin = plugin(ctx);
            if plugin.current.as_ref().is_some_and(|current| !current.failed) {
                RowWriter::new(&mut plugin.buffer).notify(content);
                if plugin.buffer.len() >= PIECE_BYTES && !plugin.group.is_replaying() {
                    send_piece(ctx, false);
                }
            }
        } else if transactional && prefix == USER_PREFIX.as_bytes() {
            let plugin = plugin(ctx);
            if plugin.current.as_ref().is_some_and(|current| !current.failed) {
                RowWriter::new(&mut plugin.buffer).user(content);
            }
        } else if !transactional && prefix == USER_PREPARED_PREFIX.as_bytes() {
            // The commit record of a first operation.
            let gid = user_prepared(content).gid;
            send(ctx, &StreamMessage::CommitMark { gid, lsn: Lsn(lsn) });
        } else if transactional && prefix == MARKER_PREFIX.as_bytes() {
            take_marker(ctx, txn, content);
        } else if !transactional && prefix == PARALLEL_SAFE_PREFIX.as_bytes() {
            if let Some(num) = current_generation_of(content) {
                send(ctx, &StreamMessage::ParallelSafe { num, lsn: Lsn(lsn) });
            }
        } else if !transactional && prefix == PREFIX.as_bytes() {
            match (Announcement::decode(content), announcement::followers(content)) {
                (Ok(announcement), Ok(followers)) => {
                    replay(ctx, txn, lsn, &announcement, &followers);
                    memory::trim();
                }
                (Err(error), _) | (_, Err(error)) => {
                    pgrx::error!("malformed announcement in the WAL: {error}")
                }
            }
        }
    }
}

/// The generation of a ParallelSafe record, if a peer may still have to recover up to it and understands to be told.
fn current_generation_of(record: &[u8]) -> Option<GenNum> {
    let num = ParallelSafe::decode(record).ok()?.num;
    let current = shmem::node(|state| Some(state.node()?.membership().current().generation.num));
    (current == Some(num) && session::writes(Protocol::THIRD)).then_some(num)
}

/// Replays an announced transaction as if it were prepared here.
///
/// # Safety
/// Within the message callback.
unsafe fn replay(
    ctx: Context,
    txn: Txn,
    lsn: pg_sys::XLogRecPtr,
    announced: &Announcement,
    followers: &[u32],
) {
    let gid = announced.gid;
    let xid = pg_sys::TransactionId::from(announced.xid.short());
    if shmem::header().me() != Some(gid.origin) {
        return; // written before this data directory became another node
    }
    // SAFETY: within the message callback; `txn` is the announcing transaction.
    unsafe {
        if txn.is_null() || (*txn).xid != xid {
            pgrx::error!("announcement of {gid} in transaction {:?}", txn.as_ref().map(|t| t.xid));
        }
        unflushed::await_permission(&gid, Lsn(lsn));
        walwake::position_is_known(Lsn(lsn));
        for child in &announced.children {
            let child = pg_sys::TransactionId::from(*child);
            pg_sys::ReorderBufferCommitChild((*ctx).reorder, xid, child, lsn, lsn);
        }
        let all = [announced.xid.short()].into_iter().chain(followers.iter().copied());
        if !all.into_iter().all(is_in_progress) {
            // Rolled back; or committed, and then this peer has prepared it long ago: as long as
            // there is one generation, nothing commits without every member's durable PREPARE.
            // So a stream that begins again never brings a finished transaction twice.
            // But a leader whose follower has ended goes on alone, with what was sent of it.
            if !is_in_progress(xid.into_inner()) {
                stream::drop_early(ctx, xid.into_inner());
            }
            send_unavailable(ctx, gid, Lsn(lsn));
        } else if !followers.is_empty() {
            group::replay(ctx, announced.xid, gid, Lsn(lsn), followers);
        } else if !group::send_kept(ctx, txn, announced.xid, gid, Lsn(lsn)) {
            replay_one(ctx, txn, gid, Lsn(lsn), announced.children.clone());
            let groups = &mut plugin(ctx).group;
            if let Some(rows) = groups.sent.take() {
                group::keep(groups, announced.xid, Kept { rows, ..Kept::default() });
            }
        }
    }
}

/// Whether a transaction of this server goes on.
pub(super) fn is_in_progress(xid: u32) -> bool {
    // SAFETY: looks into shared memory.
    unsafe { pg_sys::TransactionIdIsInProgress(pg_sys::TransactionId::from(xid)) }
}

/// Lets the reorder buffer replay a transaction in progress under this name.
///
/// # Safety
/// Within the message callback; `txn` belongs to the context's reorder buffer.
pub(super) unsafe fn replay_one(ctx: Context, txn: Txn, gid: Gid, lsn: Lsn, children: Vec<u32>) {
    // SAFETY: the caller's promise. The reorder buffer calls begin_prepare, change, message, truncate
    // and prepare on the way.
    unsafe {
        let (reorder, xid) = ((*ctx).reorder, (*txn).xid);
        let context = pg_sys::CurrentMemoryContext;
        let now = unguarded::GetCurrentTimestamp();
        if !pg_sys::ReorderBufferRememberPrepareInfo(reorder, xid, lsn.0, lsn.0, now, 0, 0) {
            return;
        }
        flags::mark_subtransactions_prepared(txn);
        // Core names it anew, for as long as it lives here.
        flags::forget_name(txn);
        start_piece(ctx, gid, lsn, children);
        let text = std::ffi::CString::new(gid.to_string()).expect("a gid has no zero byte");
        pg_sys::ReorderBufferPrepare(reorder, xid, text.as_ptr().cast_mut());
        let plugin = plugin(ctx);
        plugin.current = None;
        if !plugin.group.is_replaying() {
            plugin.buffer.clear();
        }
        flags::clear_prepared(txn);
        flags::note_sent(txn);
        pg_sys::CurrentMemoryContext = context;
    }
}

/// # Safety
/// Within a callback.
unsafe fn start_piece(ctx: Context, gid: Gid, lsn: Lsn, children: Vec<u32>) {
    // SAFETY: the caller's promise.
    let plugin = unsafe { plugin(ctx) };
    plugin.current = Some(Current { gid, lsn, children, first: true, failed: false });
    plugin.buffer.clear();
    if plugin.group.is_replaying() {
        return;
    }
    let head = StreamMessage::Piece { gid, lsn, first: true, last: false, payload: &[] };
    encode(&head, &mut plugin.buffer);
}

/// Offset of the flags in the header that `start_piece` and `send_piece` write.
const FLAGS_AT: usize = 1 + 17 + 8;

/// Sends what is buffered and begins the next piece.
///
/// # Safety
/// Within a callback, with a current transaction.
unsafe fn send_piece(ctx: Context, last: bool) {
    // SAFETY: the caller's promise.
    unsafe {
        let plugin = plugin(ctx);
        let Some(current) = &mut plugin.current else { return };
        let (gid, lsn, first) = (current.gid, current.lsn, current.first);
        current.first = false;
        let mut head = Vec::with_capacity(FLAGS_AT + 1);
        StreamMessage::Piece { gid, lsn, first, last, payload: &[] }.encode(&mut head);
        plugin.buffer[FLAGS_AT] = head[FLAGS_AT];
        write(ctx, &plugin.buffer);
        plugin.group.sent = (first && last).then(|| plugin.buffer[FLAGS_AT + 1..].to_vec());
        plugin.buffer.truncate(FLAGS_AT + 1);
        give_back(&mut plugin.buffer);
    }
}

/// # Safety
/// Within a callback, with a current transaction.
unsafe fn send_unshippable(ctx: Context, why: &str) {
    // SAFETY: the caller's promise.
    unsafe {
        let Some(current) = &mut plugin(ctx).current else { return };
        current.failed = true;
        send(ctx, &StreamMessage::Unshippable { gid: current.gid, lsn: current.lsn, why });
    }
}
