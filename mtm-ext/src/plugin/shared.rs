//! What all ways of sending a transaction share: at its announcement, in parts before it, and to a peer
//! that recovers.

use super::memory::KEPT_BYTES;
use super::state::Plugin;
use super::{commit_marks, parts, unflushed};
use crate::pg::reorder_buffer as flags;
use crate::rows::{Encoded, Unshippable};
use core::ffi::c_int;
use mtm_core::{Gid, Lsn};
use mtm_logrep::ddl::Rows;
use mtm_logrep::early::Early;
use mtm_logrep::journal::{self, UserPrepared};
use mtm_logrep::row::RowWriter;
use mtm_logrep::stream::StreamMessage;
use pgrx::pg_sys;

/// A piece is sent when it has this many bytes.
pub(super) const PIECE_BYTES: usize = 64 * 1024;

pub(crate) type Context = *mut pg_sys::LogicalDecodingContext;

pub(super) type Txn = *mut pg_sys::ReorderBufferTXN;

/// The plugin of this context.
///
/// # Safety
/// `ctx` went through `startup` and the result is not kept beyond the callback.
pub(super) unsafe fn plugin<'a>(ctx: Context) -> &'a mut Plugin {
    // SAFETY: `startup` stored a leaked box there; callbacks do not overlap, except `message`,
    // which makes the reorder buffer call others and holds no reference meanwhile.
    unsafe { &mut *(*ctx).output_plugin_private.cast::<Plugin>() }
}

/// Appends a row's change, if rows travel at this point of the transaction.
///
/// # Safety
/// Within a callback, with its arguments.
pub(super) unsafe fn encode_row(
    plugin: &mut Plugin,
    rows: Rows,
    relation: pg_sys::Relation,
    change: *mut pg_sys::ReorderBufferChange,
) -> Result<Encoded, Unshippable> {
    // SAFETY: the caller's promise.
    unsafe {
        let rewritten = (*(*relation).rd_rel).relrewrite;
        match (rows, rewritten != pg_sys::InvalidOid) {
            (Rows::None, _) | (Rows::Ordinary, true) => Ok(Encoded::Skipped),
            (_, false) => {
                plugin.encoder.encode_change(relation, relation, change, &mut plugin.buffer)
            }
            (Rows::WithRewritten, true) => {
                // The table itself: it has the new columns already.
                let table = pg_sys::RelationIdGetRelation(rewritten);
                let buffer = &mut plugin.buffer;
                let encoded = plugin.encoder.encode_change(table, relation, change, buffer);
                pg_sys::RelationClose(table);
                encoded
            }
        }
    }
}

/// Appends a message about DDL, if it travels, and heeds what it says of the rows to come.
pub(super) fn take_ddl(plugin: &mut Plugin, content: &[u8]) {
    // What was rolled back is not replayed, so all belongs to one transaction.
    if heed_ddl(&mut plugin.said, 0, content) {
        RowWriter::new(&mut plugin.buffer).ddl(content);
    }
}

/// [`Early::heed`]; an ERROR if the message is malformed.
pub(super) fn heed_ddl(said: &mut Early, subxid: u32, content: &[u8]) -> bool {
    said.heed(subxid, content)
        .unwrap_or_else(|error| pgrx::error!("malformed DDL message in the WAL: {error}"))
}

/// Reads the note that a user's transaction is user-prepared.
pub(super) fn user_prepared(content: &[u8]) -> UserPrepared {
    match UserPrepared::decode(content) {
        Ok(prepared) => prepared,
        Err(error) => pgrx::error!("malformed note of a prepared transaction in the WAL: {error}"),
    }
}

/// Notes the name that a transaction carries inside itself.
///
/// # Safety
/// Within the callback of a transactional message, with its arguments.
pub(super) unsafe fn take_marker(ctx: Context, txn: Txn, content: &[u8]) {
    // Older logs have markers without a name.
    if content.is_empty() {
        return;
    }
    match journal::gid_from_bytes(content) {
        // SAFETY: the caller's promise.
        Ok(gid) => unsafe { flags::set_name((*ctx).reorder, txn, &gid) },
        Err(error) => pgrx::error!("malformed marker in the WAL: {error}"),
    }
}

/// Tells that the transaction is committed, if it is one of the cluster's.
///
/// # Safety
/// Within the callback of a commit record, with its transaction.
pub(super) unsafe fn mark_commit(ctx: Context, txn: Txn) {
    // SAFETY: the caller's promise; core has noted the end of the commit record.
    unsafe {
        plugin(ctx).group.kept.remove(&(*txn).xid.into_inner());
        if let Some(gid) = flags::name(txn) {
            commit_marks::mark(ctx, gid, Lsn((*txn).end_lsn));
        }
    }
}

/// Appends a message of the stream. It tells no place that a crash would write anew.
pub(super) fn encode(message: &StreamMessage<'_>, out: &mut Vec<u8>) {
    message.map_lsn(unflushed::place).encode(out);
}

/// Sends one message of the stream.
///
/// # Safety
/// Within a callback.
pub(super) unsafe fn send(ctx: Context, message: &StreamMessage<'_>) {
    let mut bytes = Vec::new();
    encode(message, &mut bytes);
    // SAFETY: the caller's promise.
    unsafe { write(ctx, &bytes) }
}

/// Sends the bytes of one message of the stream, or none, behind the marks that wait.
///
/// # Safety
/// Within a callback.
pub(super) unsafe fn write(ctx: Context, bytes: &[u8]) {
    // SAFETY: the caller's promise.
    unsafe {
        if bytes.len() <= parts::PART_BYTES || !plugin(ctx).in_parts {
            return write_behind_marks(ctx, &[], bytes);
        }
        if !plugin(ctx).marks.bytes().is_empty() {
            write_behind_marks(ctx, &[], &[]);
        }
        for (tag, part) in parts::cut(bytes) {
            write_behind_marks(ctx, &[tag], part);
        }
    }
}

/// Sends one message of the walsender.
///
/// # Safety
/// Within a callback.
unsafe fn write_behind_marks(ctx: Context, head: &[u8], bytes: &[u8]) {
    // SAFETY: the caller's promise; the bytes are copied into the context's buffer.
    unsafe {
        pg_sys::OutputPluginPrepareWrite(ctx, true);
        let marks = &mut plugin(ctx).marks;
        for part in [marks.bytes(), head, bytes] {
            pg_sys::appendBinaryStringInfo((*ctx).out, part.as_ptr().cast(), part.len() as c_int);
        }
        marks.clear();
        pg_sys::OutputPluginWrite(ctx, true);
        // It has left, and each message begins with an empty buffer.
        let out = &mut *(*ctx).out;
        if out.maxlen as usize > KEPT_BYTES {
            pg_sys::resetStringInfo(out);
            out.data = pg_sys::repalloc(out.data.cast(), KEPT_BYTES).cast();
            out.maxlen = KEPT_BYTES as c_int;
        }
    }
}

/// # Safety
/// Within a callback.
pub(super) unsafe fn send_unavailable(ctx: Context, gid: Gid, lsn: Lsn) {
    // SAFETY: the caller's promise.
    unsafe { send(ctx, &StreamMessage::Unavailable { gid, lsn }) }
}
