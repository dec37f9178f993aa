//! The commit record: how it is written, and marks that a transaction's records carry.

use crate::pg::unguarded;
use crate::transaction::other_databases;
use core::cell::Cell;
use mtm_core::Lsn;
use pgrx::pg_sys;

thread_local! {
    static SAVED_SYNCHRONOUS_COMMIT: Cell<Option<i32>> = const { Cell::new(None) };
    /// What the session's replication origin was before it was marked.
    static MARKED: Cell<Option<Origin>> = const { Cell::new(None) };
    static HELD: Cell<bool> = const { Cell::new(false) };
    /// The mark of a peer's rows, while this subtransaction does without it.
    static LIFTED: Cell<Option<(pg_sys::SubTransactionId, Origin)>> = const { Cell::new(None) };
}

/// A session's replication origin, and the place there that its transaction comes from.
#[derive(Clone, Copy, Debug)]
struct Origin {
    id: pg_sys::RepOriginId,
    lsn: pg_sys::XLogRecPtr,
    timestamp: pg_sys::TimestampTz,
}

impl Origin {
    fn current() -> Self {
        // SAFETY: variables of this process.
        unsafe {
            Self {
                id: pg_sys::replorigin_session_origin,
                lsn: pg_sys::replorigin_session_origin_lsn,
                timestamp: pg_sys::replorigin_session_origin_timestamp,
            }
        }
    }

    fn set(self) {
        // SAFETY: variables of this process.
        unsafe {
            pg_sys::replorigin_session_origin = self.id;
            pg_sys::replorigin_session_origin_lsn = self.lsn;
            pg_sys::replorigin_session_origin_timestamp = self.timestamp;
        }
    }

    /// Makes it the session's until [`unmark_commit_record`].
    fn mark(self) {
        if MARKED.get().is_none() {
            MARKED.set(Some(Self::current()));
        }
        self.set();
    }
}

/// Prepares this process for a commit that is decided: no interrupt may break it, its record is
/// flushed whatever `synchronous_commit` says, and carries our mark and the announcement's end; or
/// the session's own replication origin, whose progress is in no other place.
pub fn mark_commit_record(announcement: Lsn) {
    // SAFETY: variables of this process; every change is undone by `unmark_commit_record` in the
    // transaction's end callbacks.
    unsafe {
        pg_sys::InterruptHoldoffCount += 1;
        HELD.set(true);
        let flush = pg_sys::SyncCommitLevel::SYNCHRONOUS_COMMIT_LOCAL_FLUSH as i32;
        if pg_sys::synchronous_commit < flush {
            SAVED_SYNCHRONOUS_COMMIT.set(Some(pg_sys::synchronous_commit));
            pg_sys::synchronous_commit = flush;
        }
    }
    if !has_origin() {
        mark_origin(announcement);
    }
    other_databases::mark_commit();
}

/// The running transaction's commit needs no flush: another record has committed it. After
/// [`mark_commit_record`].
pub fn do_not_flush() {
    // SAFETY: a variable of this process; `unmark_commit_record` undoes it.
    unsafe {
        if SAVED_SYNCHRONOUS_COMMIT.get().is_none() {
            SAVED_SYNCHRONOUS_COMMIT.set(Some(pg_sys::synchronous_commit));
        }
        pg_sys::synchronous_commit = pg_sys::SyncCommitLevel::SYNCHRONOUS_COMMIT_OFF as i32;
    }
}

/// Whether the session replays something from elsewhere, as subscriptions do: how far it has come is in the
/// commit record of its transaction, and nowhere else.
pub fn has_origin() -> bool {
    Origin::current().id != 0
}

/// Marks the records that end transactions as ours, for the output plugin.
pub fn mark_origin(announcement: Lsn) {
    // SAFETY: reads the clock. Redo takes it for the time of the commit.
    let timestamp = unsafe { unguarded::GetCurrentTimestamp() };
    // With DoNotReplicateId core tracks no progress.
    Origin { id: DO_NOT_REPLICATE, lsn: announcement.0, timestamp }.mark();
}

/// Runs `write`, which does nothing but write one message into the log, with a mark that no user can give:
/// PostgreSQL numbers no replication origin so.
pub fn marked<R>(write: impl FnOnce() -> R) -> R {
    struct Back(Origin);
    impl Drop for Back {
        fn drop(&mut self) {
            self.0.set();
        }
    }
    let back = Back(Origin::current());
    Origin { id: DO_NOT_REPLICATE, ..back.0 }.set();
    write()
}

/// Whether a record with this origin has our mark.
pub const fn is_marked(origin: pg_sys::RepOriginId) -> bool {
    origin == DO_NOT_REPLICATE
}

/// Tags rows written by this process as `origin`'s, so that they are not sent on.
pub fn mark_rows_of(origin: mtm_core::NodeId) {
    // Only the number gets into row records.
    Origin { id: ROWS_OF_PEERS + u16::from(origin.get()), lsn: 0, timestamp: 0 }.mark();
}

/// A subtransaction begins, perhaps in a function of an index. If it is rolled back, the server notes from version 16 on how
/// far the session's origin has come, before any hook is called; the mark of a peer's rows is no origin that could say.
pub(super) fn part_begins(part: pg_sys::SubTransactionId) {
    let origin = Origin::current();
    if MARKED.get().is_some() && is_row_of_peer(origin.id) {
        LIFTED.set(Some((part, origin)));
        Origin { id: DO_NOT_REPLICATE, ..origin }.set();
    }
}

/// It has ended.
pub(super) fn part_ended(part: pg_sys::SubTransactionId) {
    if let Some((_, origin)) = LIFTED.get().filter(|(by, _)| *by == part) {
        LIFTED.set(None);
        origin.set();
    }
}

/// PostgreSQL's `DoNotReplicateId`.
const DO_NOT_REPLICATE: pg_sys::RepOriginId = pg_sys::RepOriginId::MAX;

/// Rows of node n carry this and n. PostgreSQL numbers users' replication origins from 1 on.
const ROWS_OF_PEERS: pg_sys::RepOriginId = 0xff00;

/// Whether rows with this origin were written for another node. Logs of older versions have the
/// bare number of the node there, as users' origins have it, too: such rows are read and belong to
/// no transaction that was announced here.
pub fn is_row_of_peer(origin: pg_sys::RepOriginId) -> bool {
    (ROWS_OF_PEERS..DO_NOT_REPLICATE).contains(&origin)
}

/// Before a commit is announced: an ERROR if the session's own origin has kept its rows from the streams.
pub fn refuse_origin_of_peers() {
    let own = MARKED.get().unwrap_or_else(Origin::current).id;
    if is_row_of_peer(own) {
        crate::report::error(
            pgrx::PgSqlErrorCode::ERRCODE_PROGRAM_LIMIT_EXCEEDED,
            format!("cannot replicate what is written with replication origin number {own}"),
            &format!("Numbers from {ROWS_OF_PEERS} on mark the rows of other nodes."),
            "Drop replication origins or subscriptions that are not needed, and create this one again.",
        );
    }
}

/// Undoes the marks.
pub fn unmark_commit_record() {
    other_databases::unmark_commit();
    LIFTED.set(None);
    // SAFETY: variables of this process. An ERROR resets the holdoff count, hence the check;
    // CommitTransaction and AbortTransaction hold one themselves.
    unsafe {
        if HELD.replace(false) && pg_sys::InterruptHoldoffCount > 1 {
            pg_sys::InterruptHoldoffCount -= 1;
        }
        if let Some(level) = SAVED_SYNCHRONOUS_COMMIT.take() {
            pg_sys::synchronous_commit = level;
        }
    }
    if let Some(before) = MARKED.take() {
        before.set();
    }
}
