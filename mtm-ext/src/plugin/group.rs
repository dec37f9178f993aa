//! Transactions that are announced together leave as one, under one name (specs/adr/0008).
//!
//! The reorder buffer gives the changes of an announced transaction away once. If the group is refused, its
//! members are announced one by one; so what they changed is kept here until they end. So is a small transaction
//! that went alone, which is announced again when the members have changed (specs/adr/0309).

use super::announced::{is_in_progress, replay_one};
use super::shared::{Context, PIECE_BYTES, Txn, encode, plugin, send, write};
use super::state::{Groups, Kept, Member};
use crate::pg::reorder_buffer as flags;
use core::mem::take;
use mtm_core::{Gid, LocalXid, Lsn};
use mtm_logrep::stream::StreamMessage;
use mtm_node::refusals::GIVEN_AWAY;

/// So many may be kept before those that have ended are looked for.
const KEPT: usize = 64;

/// The whole number of a transaction that was in progress together with `leader`.
fn whole(leader: LocalXid, xid: u32) -> u64 {
    let ahead = i64::from(xid.wrapping_sub(leader.short()).cast_signed());
    leader.0.wrapping_add_signed(ahead)
}

/// Replays an announced transaction together with its followers.
///
/// # Safety
/// Within the message callback; `leader` is the announcing transaction, which is in progress.
pub(super) unsafe fn replay(ctx: Context, leader: LocalXid, gid: Gid, lsn: Lsn, followers: &[u32]) {
    // SAFETY: the caller's promise.
    unsafe {
        let xids: Vec<u32> = [leader.short()].iter().chain(followers).copied().collect();
        let reorder = (*ctx).reorder;
        let find = |xid: u32| flags::find(reorder, |txn| (*txn).xid.into_inner() == xid);
        if xids.iter().filter_map(|xid| find(*xid)).any(|txn| flags::is_streamed(txn)) {
            // Parts of it have left already, under its own number. Each goes for itself then.
            let why = "a large transaction is committed alone";
            return send(ctx, &StreamMessage::Unshippable { gid, lsn, why });
        }
        plugin(ctx).encoder.begin_transaction();
        let mut all = Vec::new();
        let mut is_whole = true;
        for xid in &xids {
            let described = plugin(ctx).encoder.descriptions().to_vec();
            plugin(ctx).buffer.clear();
            plugin(ctx).group.current = Some(Member::default());
            if let Some(txn) = find(*xid) {
                replay_one(ctx, txn, gid, lsn, Vec::new());
            }
            let plugin = plugin(ctx);
            let current = plugin.group.current.take().unwrap_or_default();
            is_whole &= !current.was_aborted;
            let (rows, failure) = (take(&mut plugin.buffer), current.failure);
            all.push(Kept { described, rows, failure });
        }
        let failure = all.iter().find_map(|kept| kept.failure.clone());
        if !is_whole {
            // The server has nobody of them any more, or will not have.
            return send(ctx, &StreamMessage::Unavailable { gid, lsn });
        }
        for (xid, kept) in xids.into_iter().zip(&all) {
            keep(&mut plugin(ctx).group, LocalXid(whole(leader, xid)), kept.clone());
        }
        match failure {
            Some(why) => send(ctx, &StreamMessage::Unshippable { gid, lsn, why: &why }),
            None => send_rows(ctx, gid, lsn, all.into_iter().map(|kept| kept.rows)),
        }
    }
}

/// Keeps what a transaction has changed, for as long as it goes on.
pub(super) fn keep(groups: &mut Groups, xid: LocalXid, kept: Kept) {
    if groups.kept.len() >= KEPT + 2 * groups.left {
        groups.kept.retain(|xid, _| is_in_progress(*xid));
        groups.left = groups.kept.len();
    }
    groups.kept.insert(xid.short(), (xid, kept));
}

/// Sends a transaction that was replayed under another name before, which was aborted. `false` if it was not.
///
/// # Safety
/// Within the message callback; `txn` is the announcing transaction, and `xid` its number.
pub(super) unsafe fn send_kept(ctx: Context, txn: Txn, xid: LocalXid, gid: Gid, lsn: Lsn) -> bool {
    // SAFETY: the caller's promise.
    unsafe {
        let kept = plugin(ctx).group.kept.get(&xid.short()).filter(|(its, _)| *its == xid);
        let Some((_, kept)) = kept.cloned() else {
            // It must not pass for one without rows.
            let is_gone = flags::was_sent(txn);
            if is_gone {
                send(ctx, &StreamMessage::Unshippable { gid, lsn, why: GIVEN_AWAY });
            }
            return is_gone;
        };
        flags::set_name((*ctx).reorder, txn, &gid);
        match &kept.failure {
            Some(why) => send(ctx, &StreamMessage::Unshippable { gid, lsn, why }),
            // Tables are numbered in the order of their descriptions.
            None => send_rows(ctx, gid, lsn, [kept.described, kept.rows].into_iter()),
        }
    }
    true
}

/// # Safety
/// Within a callback.
unsafe fn send_rows(ctx: Context, gid: Gid, lsn: Lsn, parts: impl Iterator<Item = Vec<u8>>) {
    let mut parts = parts.peekable();
    let (mut first, mut payload) = (true, Vec::new());
    while let Some(part) = parts.next() {
        payload.extend_from_slice(&part);
        let last = parts.peek().is_none();
        if last || payload.len() >= PIECE_BYTES {
            let mut bytes = Vec::with_capacity(payload.len() + 32);
            let piece = StreamMessage::Piece { gid, lsn, first, last, payload: &payload };
            encode(&piece, &mut bytes);
            // SAFETY: the caller's promise.
            unsafe { write(ctx, &bytes) };
            (first, payload) = (false, Vec::new());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_around_an_epoch_are_whole() {
        let leader = LocalXid(3 << 32 | 5);
        assert_eq!(whole(leader, 7), 3 << 32 | 7);
        assert_eq!(whole(leader, u32::MAX), (3 << 32) - 1);
        assert_eq!(whole(LocalXid((3 << 32) - 2), 4), 3 << 32 | 4);
    }
}
