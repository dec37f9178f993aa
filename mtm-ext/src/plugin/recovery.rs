//! The output plugin for a peer that recovers: every committed transaction of the cluster,
//! whoever's, at its commit record and with all that it changed.
//!
//! A transaction is one of the cluster's if it has a name: from the marker inside it, or from its
//! PREPARE. What is announced here and not committed is not news. At a ParallelSafe record, the
//! transactions that this node held prepared are replayed too, although they are undecided.
//!
//! Pieces of a transaction leave as they are made, so that one of any size needs little memory;
//! what they belong to is said after the last.

use super::locks;
use super::memory::give_back;
use super::shared::{
    Context, PIECE_BYTES, Txn, encode_row, plugin, send, take_ddl, take_marker, user_prepared,
    write,
};
use super::state::Prepared;
use crate::pg::reorder_buffer as flags;
use crate::pg::{session, walscan};
use crate::rows::Encoded;
use crate::transaction::commit_record;
use core::ffi::{CStr, c_char, c_int};
use mtm_core::{Gid, Lsn};
use mtm_logrep::announcement::{
    Announcement, DDL_PREFIX, KEPT_PREFIX, LOCK_PREFIX, MARKER_PREFIX, OPEN_PREFIX,
    PARALLEL_SAFE_PREFIX, PREFIX, SYNCPOINT_PREFIX, USER_PREFIX, USER_PREPARED_PREFIX,
};
use mtm_logrep::ddl::{Message, Rows};
use mtm_logrep::early::Early;
use mtm_logrep::journal::{self, Forgotten, Open, ParallelSafe, UserPrepared, UserWork};
use mtm_logrep::kept::Kept;
use mtm_logrep::row::RowWriter;
use mtm_logrep::stream::StreamMessage;
use mtm_node::protocol::Protocol;
use pgrx::{PgSqlErrorCode, ereport, pg_sys};

/// Length of the head of [`StreamMessage::ReplayPiece`].
const HEAD_BYTES: usize = 1;
/// Between two looks at which promised transactions have ended.
const LOOK_AFTER: usize = 1024;

/// Makes this stream one for a recovering peer.
///
/// # Safety
/// Within the startup callback.
pub(super) unsafe fn take_over(ctx: Context) {
    // SAFETY: core reads both before each use, and has read neither yet. Without streaming, what
    // does not fit into memory goes to disk and nothing of it is replayed before its commit.
    unsafe {
        (*ctx).streaming = false;
        let callbacks = &mut (*ctx).callbacks;
        callbacks.begin_cb = Some(begin);
        callbacks.change_cb = Some(change);
        callbacks.truncate_cb = Some(truncate);
        callbacks.commit_cb = Some(commit);
        callbacks.message_cb = Some(message);
        callbacks.filter_by_origin_cb = Some(filter_by_origin);
        callbacks.filter_prepare_cb = Some(filter_prepare);
        callbacks.begin_prepare_cb = Some(begin_prepare);
        callbacks.prepare_cb = Some(prepare);
    }
}

/// Nothing is left out. Core asks this of every message, also before the place where the stream begins, from
/// which on it hands them over: so here are found all that are kept open, or that a crash may have left prepared. No
/// PREPARE record names them.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn filter_by_origin(ctx: Context, origin: pg_sys::RepOriginId) -> bool {
    // SAFETY: within a callback, which core calls for the record that it has just read.
    unsafe {
        match walscan::message_at((*ctx).reader) {
            Some((_, KEPT_PREFIX, content)) if commit_record::is_marked(origin) => {
                if let Ok(Kept { gid, xid, children, .. }) = Kept::decode(content) {
                    note_promise(ctx, gid, xid.short(), children);
                }
            }
            Some((_, OPEN_PREFIX, content)) => {
                if let Ok(Open { gid, xid, .. }) = Open::decode(content) {
                    note_promise(ctx, gid, xid, Vec::new());
                }
            }
            _ => {}
        }
    }
    false
}

/// This local transaction is the one that may be held under that name. A marker does not say so: what a crash has
/// cut off has one too, but only some of its rows, and no end in the log.
///
/// # Safety
/// Within a callback.
unsafe fn note_promise(ctx: Context, gid: Gid, xid: u32, parts: Vec<u32>) {
    // SAFETY: the caller's promise.
    unsafe {
        let promised = &mut plugin(ctx).recovery.promised;
        if promised.len() % LOOK_AFTER == LOOK_AFTER - 1 {
            promised.retain(|_, (xid, _)| in_progress(ctx, *xid).is_some());
        }
        promised.insert(gid, (xid, parts));
    }
}

/// The transaction with this number, unless the log has told of its end.
///
/// # Safety
/// Within a callback.
unsafe fn in_progress(ctx: Context, xid: u32) -> Option<Txn> {
    // SAFETY: the caller's promise.
    unsafe { flags::find((*ctx).reorder, |txn| (*txn).xid.into_inner() == xid) }
}

/// Every transaction is replayed at its commit; a prepared one is named, so that it is found at
/// ParallelSafe.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn filter_prepare(
    ctx: Context,
    xid: pg_sys::TransactionId,
    gid: *const c_char,
) -> bool {
    // SAFETY: within a callback, with its arguments.
    unsafe {
        let gid = CStr::from_ptr(gid).to_str().ok().and_then(|text| text.parse::<Gid>().ok());
        let Some(gid) = gid else {
            // A user's: what it says is committed where it is noted to be user-prepared. That it
            // is prepared or ended is another operation's doing.
            plugin(ctx).recovery.ends_users = Some(xid.into_inner());
            return true;
        };
        if let Some(txn) = in_progress(ctx, xid.into_inner()) {
            flags::set_name((*ctx).reorder, txn, &gid);
            note_promise(ctx, gid, xid.into_inner(), Vec::new());
        }
    }
    true
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn begin(ctx: Context, _txn: Txn) {
    // SAFETY: within a callback.
    unsafe { start(ctx) }
}

/// # Safety
/// Within a callback.
unsafe fn start(ctx: Context) {
    // SAFETY: the caller's promise.
    let plugin = unsafe { plugin(ctx) };
    plugin.encoder.begin_replayed();
    plugin.said = Early::new();
    plugin.recovery.sent = false;
    plugin.recovery.failure = None;
    plugin.recovery.sends_locks = false;
    plugin.buffer.clear();
    StreamMessage::ReplayPiece { payload: &[] }.encode(&mut plugin.buffer);
}

/// Sends what is buffered, if there is enough of it.
///
/// # Safety
/// Within a callback.
unsafe fn send_pieces(ctx: Context, at_least: usize) {
    // SAFETY: the caller's promise.
    unsafe {
        let plugin = plugin(ctx);
        if plugin.buffer.len() >= at_least {
            plugin.recovery.sent = true;
            write(ctx, &plugin.buffer);
            plugin.buffer.truncate(HEAD_BYTES);
            give_back(&mut plugin.buffer);
        }
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn change(
    ctx: Context,
    _txn: Txn,
    relation: pg_sys::Relation,
    change: *mut pg_sys::ReorderBufferChange,
) {
    // SAFETY: within a callback, with its arguments.
    unsafe {
        let plugin = plugin(ctx);
        if plugin.recovery.failure.is_some() {
            return;
        }
        match encode_row(plugin, plugin.said.rows(), relation, change) {
            Ok(Encoded::Appended) => send_pieces(ctx, PIECE_BYTES),
            Ok(Encoded::Skipped) => {}
            Err(error) => plugin.recovery.failure = Some(error.to_string()),
        }
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn truncate(
    ctx: Context,
    _txn: Txn,
    n: c_int,
    relations: *mut pg_sys::Relation,
    change: *mut pg_sys::ReorderBufferChange,
) {
    // SAFETY: within a callback, with its arguments: `n` relations.
    unsafe {
        let plugin = plugin(ctx);
        if plugin.said.rows() != Rows::None && plugin.recovery.failure.is_none() {
            let relations = core::slice::from_raw_parts(relations, n as usize);
            plugin.encoder.encode_truncate(relations, change, &mut plugin.buffer);
            send_pieces(ctx, PIECE_BYTES);
        }
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn message(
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
        let prefix = CStr::from_ptr(prefix).to_str().unwrap_or_default();
        let content = core::slice::from_raw_parts(content.cast::<u8>(), size);
        match prefix {
            DDL_PREFIX if transactional => {
                take_ddl(plugin(ctx), content);
                send_pieces(ctx, PIECE_BYTES);
            }
            LOCK_PREFIX if transactional => row_lock(ctx, content),
            USER_PREFIX if transactional => {
                RowWriter::new(&mut plugin(ctx).buffer).user(content);
                send_pieces(ctx, PIECE_BYTES);
            }
            USER_PREPARED_PREFIX if !transactional => {
                users_prepared(ctx, Lsn(lsn), user_prepared(content));
            }
            MARKER_PREFIX if transactional => take_marker(ctx, txn, content),
            PARALLEL_SAFE_PREFIX if !transactional => parallel_safe(ctx, Lsn(lsn), content),
            SYNCPOINT_PREFIX if !transactional => syncpoint(ctx, Lsn(lsn), content),
            PREFIX if !transactional => announced(ctx, Lsn(lsn), content),
            _ => {}
        }
    }
}

/// # Safety
/// Within the callback of a transactional message, with its content.
unsafe fn row_lock(ctx: Context, content: &[u8]) {
    // SAFETY: the caller's promise.
    unsafe {
        let plugin = plugin(ctx);
        if plugin.recovery.sends_locks {
            // A key that cannot be written must not keep the peer out.
            let _ = locks::take(plugin, plugin.said.rows(), content);
            send_pieces(ctx, PIECE_BYTES);
        }
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn commit(ctx: Context, txn: Txn, _lsn: pg_sys::XLogRecPtr) {
    // SAFETY: within a callback, with its arguments.
    unsafe {
        if plugin(ctx).recovery.prepared.is_some() {
            // Core is to keep it: this was not its commit.
            flags::mark_prepared(txn);
            return end_prepared(ctx, txn);
        }
        if plugin(ctx).recovery.ends_users == Some((*txn).xid.into_inner()) {
            return discard(ctx);
        }
        let lsn = Lsn((*txn).end_lsn);
        let Some(gid) = flags::name(txn) else { return discard(ctx) };
        if flags::was_sent(txn) {
            return send(ctx, &StreamMessage::ReplayPrepared { gid, lsn });
        }
        fail_if_incomplete(ctx, &gid);
        send_pieces(ctx, HEAD_BYTES + 1);
        send(ctx, &StreamMessage::Replay { gid, lsn });
    }
}

/// Nobody else's transaction: takes back what was sent of it.
///
/// # Safety
/// Within a callback.
unsafe fn discard(ctx: Context) {
    // SAFETY: the caller's promise.
    unsafe {
        if plugin(ctx).recovery.sent {
            send(ctx, &StreamMessage::ReplayDiscard);
        }
    }
}

/// # Safety
/// Within a callback.
unsafe fn fail_if_incomplete(ctx: Context, gid: &Gid) {
    // SAFETY: the caller's promise.
    if let Some(why) = unsafe { plugin(ctx).recovery.failure.take() } {
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("could not send committed transaction {gid} to a recovering node: {why}"),
            "The node cannot be brought up to date from this WAL; it must be replaced."
        );
    }
}

/// # Safety
/// Within the callback of a non-transactional message.
unsafe fn announced(ctx: Context, lsn: Lsn, content: &[u8]) {
    match Announcement::decode(content) {
        Ok(announcement) => {
            let gid = announcement.gid;
            if crate::pg::shmem::header().me() == Some(gid.origin) {
                // SAFETY: the caller's promise.
                unsafe { send(ctx, &StreamMessage::Announced { gid, lsn }) }
            }
        }
        Err(error) => pgrx::error!("malformed announcement in the WAL: {error}"),
    }
}

/// # Safety
/// Within the callback of a non-transactional message.
unsafe fn syncpoint(ctx: Context, lsn: Lsn, content: &[u8]) {
    match (Forgotten::decode(content), journal::stragglers(content)) {
        (Ok(Forgotten { below }), Ok(stragglers)) => {
            for gid in stragglers {
                let named = StreamMessage::HeldElsewhere { gid, accepted_abort: false };
                // SAFETY: the caller's promise.
                unsafe { send(ctx, &named) };
            }
            // SAFETY: as above.
            unsafe { send(ctx, &StreamMessage::Syncpoint { lsn, below }) }
        }
        (Err(error), _) | (_, Err(error)) => {
            pgrx::error!("malformed syncpoint in the WAL: {error}")
        }
    }
}

/// # Safety
/// Within the callback of a non-transactional message.
unsafe fn parallel_safe(ctx: Context, lsn: Lsn, content: &[u8]) {
    let safe = match ParallelSafe::decode(content) {
        Ok(safe) => safe,
        Err(error) => pgrx::error!("malformed ParallelSafe in the WAL: {error}"),
    };
    // SAFETY: the caller's promise.
    unsafe {
        if plugin(ctx).recovery.hold.is_some_and(|num| num != safe.num) {
            return;
        }
        for (gid, accepted_abort) in safe.held {
            let of_user = safe.users.iter().find(|(user, _)| *user == gid);
            let of_user = of_user.map(|(_, local)| (*local, Vec::new()));
            match of_user.or_else(|| plugin(ctx).recovery.promised.get(&gid).cloned()) {
                Some((xid, parts)) => send_held(ctx, (gid, accepted_abort), xid, &parts, lsn),
                None => send(ctx, &StreamMessage::HeldElsewhere { gid, accepted_abort }),
            }
        }
        send(ctx, &StreamMessage::ParallelSafe { num: safe.num, lsn });
    }
}

/// Tells of the local transaction `xid`, which is held. The `parts` that a crash has left it belong to it from here on.
///
/// # Safety
/// Within the callback of a non-transactional message, whose end is `lsn`.
unsafe fn send_held(ctx: Context, held: (Gid, bool), xid: u32, parts: &[u32], lsn: Lsn) {
    let (gid, accepted_abort) = held;
    // SAFETY: the caller's promise. The slot keeps the commit log of what it reads.
    unsafe {
        let is_gone = match in_progress(ctx, xid) {
            Some(txn) if !flags::was_sent(txn) => {
                flags::adopt((*ctx).reorder, xid, parts, lsn.0);
                return replay_prepared(ctx, txn, Prepared::Held(gid, accepted_abort), lsn);
            }
            Some(_) => plugin(ctx).recovery.gone.contains(&gid),
            // It has ended between the making of the list and its record.
            None => pg_sys::TransactionIdDidAbort(xid.into()),
        };
        match is_gone {
            true => send(ctx, &StreamMessage::HeldGone { gid, accepted_abort }),
            false => send(ctx, &StreamMessage::HeldElsewhere { gid, accepted_abort }),
        }
    }
}

/// A user's transaction is user-prepared: its first operation is committed.
///
/// # Safety
/// Within the callback of a non-transactional message.
unsafe fn users_prepared(ctx: Context, lsn: Lsn, prepared: UserPrepared) {
    let UserPrepared { gid, local, .. } = prepared;
    // SAFETY: the caller's promise.
    unsafe {
        match in_progress(ctx, local).filter(|txn| !flags::was_sent(*txn)) {
            Some(txn) => replay_prepared(ctx, txn, Prepared::Users(prepared, lsn), lsn),
            None if plugin(ctx).recovery.gone.remove(&gid) => send_name_only(ctx, prepared, lsn),
            None => send(ctx, &StreamMessage::ReplayPrepared { gid, lsn }),
        }
    }
}

/// Replays a prepared transaction.
///
/// # Safety
/// Within the callback of a non-transactional message, whose end is `lsn`; `txn` is a prepared
/// transaction of the context's reorder buffer.
unsafe fn replay_prepared(ctx: Context, txn: Txn, prepared: Prepared, lsn: Lsn) {
    // SAFETY: the caller's promise; the reorder buffer calls begin_prepare, change, message,
    // truncate and prepare or commit on the way.
    unsafe {
        let (reorder, xid) = ((*ctx).reorder, (*txn).xid);
        // Core has dropped those that were rolled back; all others are part of it since PREPARE.
        for child in flags::subtransactions(txn) {
            let child = pg_sys::TransactionId::from(child);
            pg_sys::ReorderBufferCommitChild(reorder, xid, child, lsn.0, lsn.0);
        }
        let context = pg_sys::CurrentMemoryContext;
        let now = pg_sys::GetCurrentTimestamp();
        pg_sys::ReorderBufferRememberPrepareInfo(reorder, xid, lsn.0, lsn.0, now, 0, 0);
        flags::mark_subtransactions_prepared(txn);
        flags::forget_name(txn);
        let text = prepared.gid().to_string();
        let text = std::ffi::CString::new(text).expect("a gid has no zero byte");
        // An earlier one of this name may have been dropped, and this one have come from a donor.
        plugin(ctx).recovery.gone.remove(&prepared.gid());
        plugin(ctx).recovery.prepared = Some(prepared);
        plugin(ctx).recovery.sent = false;
        pg_sys::ReorderBufferPrepare(reorder, xid, text.as_ptr().cast_mut());
        pg_sys::CurrentMemoryContext = context;
        flags::clear_prepared(txn);
        flags::note_sent(txn);
        if plugin(ctx).recovery.prepared.is_some() {
            // Core has called nobody: nothing was changed, or so much that core has looked whether the
            // transaction was rolled back since, and has thrown all of it away. Or it has found that
            // out halfway, in a subtransaction.
            discard(ctx);
            start(ctx);
            end_prepared(ctx, txn);
        }
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn begin_prepare(ctx: Context, txn: Txn) {
    // SAFETY: within a callback, with its arguments.
    unsafe {
        start(ctx);
        // An earlier release would stay out for a locked row that it does not find.
        if session::writes(Protocol::THIRD) {
            let plugin = plugin(ctx);
            // It may stay prepared for as long as its user likes. If it has ended, the peer replays that before it serves.
            plugin.recovery.sends_locks = pg_sys::TransactionIdIsInProgress((*txn).xid);
            let is_users = matches!(plugin.recovery.prepared, Some(Prepared::Users(..)));
            if is_users && !plugin.recovery.sends_locks {
                // Nor those of parents.
                RowWriter::new(&mut plugin.buffer).ddl(&Message::Unchecked.encode());
            }
        }
        if !flags::has_catalog_changes(txn) {
            // It may have been rolled back since. What it changed can be read nevertheless, as it
            // did not touch what tells how: core need not look.
            flags::clear_prepared(txn);
        }
    }
}

/// The end of a prepared transaction that changed the schema.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn prepare(ctx: Context, txn: Txn, _lsn: pg_sys::XLogRecPtr) {
    // SAFETY: within a callback, with its arguments.
    unsafe { end_prepared(ctx, txn) }
}

/// # Safety
/// Within a callback, with its transaction.
unsafe fn end_prepared(ctx: Context, txn: Txn) {
    // SAFETY: the caller's promise.
    unsafe {
        if !flags::was_any_aborted_concurrently(txn) {
            return finish_prepared(ctx);
        }
        match plugin(ctx).recovery.prepared.take() {
            None => discard(ctx),
            Some(Prepared::Held(gid, accepted_abort)) => {
                discard(ctx);
                plugin(ctx).recovery.gone.insert(gid);
                send(ctx, &StreamMessage::HeldGone { gid, accepted_abort });
            }
            Some(Prepared::Users(prepared, lsn)) => {
                discard(ctx);
                send_name_only(ctx, prepared, lsn);
            }
        }
    }
}

/// Its user has rolled it back since: nobody will ever see its rows, but the name is in use until the operation that
/// ended it comes.
///
/// # Safety
/// Within a callback.
unsafe fn send_name_only(ctx: Context, prepared: UserPrepared, lsn: Lsn) {
    let UserPrepared { gid, operation, .. } = prepared;
    let mut work = Vec::new();
    UserWork { gid, decided: true, owner: String::new(), operation }.encode(&mut work);
    // SAFETY: the caller's promise.
    unsafe {
        start(ctx);
        RowWriter::new(&mut plugin(ctx).buffer).user(&work);
        send_pieces(ctx, HEAD_BYTES + 1);
        send(ctx, &StreamMessage::Replay { gid, lsn });
    }
}

/// # Safety
/// Within a callback.
unsafe fn finish_prepared(ctx: Context) {
    // SAFETY: the caller's promise.
    unsafe {
        let Some(prepared) = plugin(ctx).recovery.prepared.take() else { return };
        fail_if_incomplete(ctx, &prepared.gid());
        send_pieces(ctx, HEAD_BYTES + 1);
        match prepared {
            Prepared::Held(gid, accepted_abort) => {
                send(ctx, &StreamMessage::Held { gid, accepted_abort });
            }
            Prepared::Users(UserPrepared { gid, .. }, lsn) => {
                send(ctx, &StreamMessage::Replay { gid, lsn });
            }
        }
    }
}
