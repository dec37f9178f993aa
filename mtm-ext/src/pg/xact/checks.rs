//! What can fail in a commit or a PREPARE, done before others are asked.

use crate::pg::sys;
use pgrx::pg_sys;

/// `PreCommit_CheckForSerializationFailure`: after it, a serializable transaction is safe. Core
/// calls it again later, which does no harm.
pub fn check_serializable() {
    // SAFETY: core calls it at the same place of a commit.
    unsafe { sys::PreCommit_CheckForSerializationFailure() }
}

/// Fires deferred triggers and checks deferred constraints, as the commit would.
pub fn fire_deferred() {
    // SAFETY: core calls it at the beginning of a commit, in the same state.
    unsafe { pg_sys::AfterTriggerFireDeferred() }
}

/// Does what the rest of a commit does and can still fail in: what temporary tables do ON COMMIT,
/// and the last check of a serializable transaction.
///
/// # Safety
/// Within the callback for PRE_COMMIT, in plain frames, so that errors pass as they are.
pub unsafe fn do_what_can_fail() {
    // SAFETY: core does both after our callback, in the same state. Without the flag it finds
    // nothing left to do for temporary tables; those that were dropped it does not see again.
    unsafe {
        server::PreCommit_on_commit_actions();
        pg_sys::MyXactFlags &= !(pg_sys::XACT_FLAGS_ACCESSEDTEMPNAMESPACE as i32);
        server::PreCommit_CheckForSerializationFailure();
    }
}

/// The server's functions without the guard that turns their errors into panics.
mod server {
    unsafe extern "C-unwind" {
        /// `commands/tablecmds.h`.
        pub(super) fn PreCommit_on_commit_actions();
        /// `storage/predicate.h`.
        pub(super) fn PreCommit_CheckForSerializationFailure();
    }
}

/// Refuses a transaction whose notifications may find no room after it is decided. Whoever writes
/// some just now is waited for: here that may fail or be cancelled, in the commit it may not.
///
/// Returns whether it has any.
pub fn check_notifications() -> bool {
    if !has_notifications() {
        return false;
    }
    // SAFETY: the lock that the server takes for it later, in the same transaction.
    unsafe {
        let (class, mode) = (pg_sys::DatabaseRelationId, pg_sys::AccessExclusiveLock as i32);
        pg_sys::LockSharedObject(class, pg_sys::InvalidOid, 0, mode);
        pg_sys::UnlockSharedObject(class, pg_sys::InvalidOid, 0, mode);
    }
    check_queue(0);
    true
}

/// Commit is decided, and others may have filled the queue meanwhile. The server would refuse the transaction for that:
/// it goes without its notifications, as on the other nodes.
pub fn drop_notifications_if_full() {
    if !lock_queue_for(0) {
        // SAFETY: forgets what this transaction was to say.
        unsafe { sys::AtAbort_Notify() }
    }
}

/// Refuses notifications of so many bytes for which there may be no room later.
pub fn check_queue(bytes: usize) {
    if queue_usage_with(bytes) > QUEUE_FULL {
        pgrx::ereport!(
            ERROR,
            pgrx::PgSqlErrorCode::ERRCODE_PROGRAM_LIMIT_EXCEEDED,
            "too many notifications in the NOTIFY queue"
        );
    }
}

/// Whether the server takes notifications of so many bytes when this transaction commits; others add none until then.
/// If not, the log says that they are lost.
pub fn lock_queue_for(bytes: usize) -> bool {
    let full = if !super::lock_table::await_lock_places(lock_queue) {
        "table of locks"
    } else if queue_usage_with(bytes) >= QUEUE_TAKES {
        "NOTIFY queue"
    } else {
        return true;
    };
    pgrx::log!("multimaster: notifications are lost, since the {full} is full");
    false
}

/// Takes the lock under which the server adds notifications, until the transaction ends. Whoever has it is about
/// to commit, and waits for nobody. Nothing here fails: that this transaction commits may be decided.
fn lock_queue() -> bool {
    let tag = pg_sys::LOCKTAG {
        locktag_field2: pg_sys::DatabaseRelationId.to_u32(),
        locktag_type: pg_sys::LockTagType::LOCKTAG_OBJECT as u8,
        locktag_lockmethodid: pg_sys::DEFAULT_LOCKMETHOD as u8,
        ..Default::default()
    };
    super::hold_interrupts();
    // SAFETY: as in `check_notifications`; a variable of this process.
    let is_locked = unsafe {
        let timeout = (&raw mut pg_sys::LockTimeout).replace(0);
        let is_locked =
            crate::pg::compat::lock_if_room(&tag, pg_sys::AccessExclusiveLock as i32, true);
        pg_sys::LockTimeout = timeout;
        is_locked
    };
    super::resume_interrupts();
    is_locked
}

/// How full the queue of notifications may be: others add theirs while this transaction is being
/// decided. What is left are 4 GB; the server warns from here on.
const QUEUE_FULL: f64 = 0.5;
/// What is decided may fill it so far.
const QUEUE_TAKES: f64 = 0.95;
/// Pages of the queue, where that is no setting.
const QUEUE_PAGES: f64 = 1_048_576.0;

/// Whether the transaction has executed LISTEN, UNLISTEN or NOTIFY.
pub fn has_notifications() -> bool {
    // SAFETY: it only looks, and says what it has found by an ERROR.
    let check = || unsafe { sys::AtPrepare_Notify() };
    // SAFETY: a variable of this process. That ERROR is not the user's, and must not end his session.
    let exit_on_error = |exits| unsafe { (&raw mut pg_sys::ExitOnAnyError).replace(exits) };
    let before = exit_on_error(false);
    pgrx::PgTryBuilder::new(|| {
        check();
        false
    })
    .catch_when(pgrx::PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED, |_| true)
    .finally(|| _ = exit_on_error(before))
    .execute()
}

/// The part of the queue that is used when so many bytes have been added. A notification does not go over
/// the end of a page, so they may need twice the room.
fn queue_usage_with(bytes: usize) -> f64 {
    let pages = crate::pg::sqlrun::setting_if_known(c"max_notify_queue_pages");
    let pages = pages.and_then(|pages| pages.parse().ok()).unwrap_or(QUEUE_PAGES);
    notification_queue_usage() + 2.0 * bytes as f64 / (pages * f64::from(pg_sys::BLCKSZ))
}

/// The used part of the queue of notifications, as `pg_notification_queue_usage` tells it.
fn notification_queue_usage() -> f64 {
    let function = pg_sys::Oid::from(pg_sys::F_PG_NOTIFICATION_QUEUE_USAGE);
    // SAFETY: a built-in function without arguments that returns a float8.
    let usage = unsafe { pg_sys::OidFunctionCall0Coll(function, pg_sys::InvalidOid) };
    f64::from_bits(usage.value() as u64)
}

/// After functions of users have run in a worker: closes their cursors and large objects, and raises now what they have left to fail in a
/// commit or a PREPARE. Then it is too late to refuse, and nobody knows whose fault it is.
pub fn check_left_behind() {
    // SAFETY: the server does this before each PREPARE. Without a portal that runs, none is a client's or ours.
    unsafe {
        if super::is_applying() && pg_sys::ActivePortal.is_null() {
            pg_sys::PreCommit_Portals(true);
            sys::AtEOXact_LargeObject(true);
            check_preparable();
        }
    }
}

/// Raises what PREPARE TRANSACTION refuses only after our callback.
pub fn check_preparable() {
    // SAFETY: reads the state of this process' transaction; AtPrepare_Notify only checks.
    let (temporary, exported) = unsafe {
        sys::AtPrepare_Notify();
        (
            pg_sys::MyXactFlags & pg_sys::XACT_FLAGS_ACCESSEDTEMPNAMESPACE as i32 != 0,
            pg_sys::XactHasExportedSnapshots(),
        )
    };
    let what = if temporary {
        "has operated on temporary objects"
    } else if exported {
        "has exported snapshots"
    } else {
        return;
    };
    pgrx::ereport!(
        ERROR,
        pgrx::PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        format!("cannot PREPARE a transaction that {what}")
    );
}
