//! Sessions of other databases, which are not replicated. Roles are common to all databases of a server, so what
//! such a session does to them belongs to the cluster.
//!
//! Decoding sees one database only. It goes by the number that a session writes into its records:
//! for our messages, and for the commit record of a transaction that has sent some, that is the
//! replicated database's. So its transaction is announced, decided, marked and recovered as any
//! other, by the same process and in one piece.

use crate::pg::{session, shmem, xact};
use core::cell::Cell;
use core::sync::atomic::Ordering;
use pgrx::{PgSqlErrorCode, pg_sys};

thread_local! {
    /// The session's database, while a commit record speaks for the replicated one.
    static OWN: Cell<Option<pg_sys::Oid>> = const { Cell::new(None) };
}

/// Whether this session works in a database that is not replicated, on a node of a cluster, and what
/// it says of roles and the like concerns every node.
pub fn is_elsewhere() -> bool {
    is_other_database() && !session::is_admin()
}

/// Whether the running transaction has said such a thing. What its session is called by now does not matter.
pub fn concerns_others() -> bool {
    xact::is_marked_replicable() && is_other_database()
}

/// Whether this session works in a database that is not replicated, on a node of a cluster.
pub fn is_other_database() -> bool {
    let header = shmem::header();
    let (mine, replicated) = (xact::my_database(), header.database.load(Ordering::Relaxed));
    header.configured.load(Ordering::Acquire) != 0
        && mine != 0
        && mine != replicated
        && xact::is_ordinary_process()
}

/// Runs `write`, which does nothing but write one message into the log, for the replicated
/// database.
pub fn for_replicated<R>(write: impl FnOnce() -> R) -> R {
    struct Back(pg_sys::Oid);
    impl Drop for Back {
        fn drop(&mut self) {
            // SAFETY: the session's own number.
            unsafe { pg_sys::MyDatabaseId = self.0 };
        }
    }
    let replicated = shmem::header().database.load(Ordering::Relaxed);
    // SAFETY: a variable of this process, put back before anything else reads it.
    let _back = unsafe {
        let back = Back(pg_sys::MyDatabaseId);
        if replicated != 0 {
            pg_sys::MyDatabaseId = replicated.into();
        }
        back
    };
    write()
}

/// Before the transaction is announced: does or refuses what the rest of its commit could not do
/// while its record speaks for the replicated database.
pub fn prepare() {
    if !concerns_others() {
        return;
    }
    if xact::has_notifications() {
        refuse("executed LISTEN, UNLISTEN, or NOTIFY");
    }
    if xact::rewrites_catalogs() {
        refuse("rewritten a system catalog");
    }
    // Its decoders would take the transaction for one of the replicated database.
    if has_logical_slots() && has_written_tables() {
        refuse("written tables of a database with logical replication slots");
    }
    // SAFETY: core calls it next, in the same state. After it no table is left to be dropped, and
    // without the flag the second call empties none.
    unsafe {
        pg_sys::PreCommit_on_commit_actions();
        pg_sys::MyXactFlags &= !(pg_sys::XACT_FLAGS_ACCESSEDTEMPNAMESPACE as i32);
    }
}

/// Whether somebody decodes what is written in the session's own database.
fn has_logical_slots() -> bool {
    let (mut all, mut active) = (0, 0);
    // SAFETY: looks at the slots under their locks and writes to the two variables.
    unsafe {
        pg_sys::ReplicationSlotsCountDBSlots(pg_sys::MyDatabaseId, &raw mut all, &raw mut active)
    }
}

/// Whether the transaction may have written something that is decoded.
fn has_written_tables() -> bool {
    let mut locked = xact::row_locked_relations();
    locked.extend(xact::exclusively_locked_relations());
    locked.into_iter().any(xact::is_logged_table)
}

fn refuse(what: &str) -> ! {
    crate::report::error(
        PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        format!("cannot change roles in a transaction that has {what}"),
        "This database is not the replicated one.",
        "Use two transactions.",
    )
}

/// PREPARE TRANSACTION: the server would hold the transaction for the session's own database.
pub fn refuse_prepare() {
    if concerns_others() {
        crate::report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot PREPARE a transaction that has changed roles",
            "This database is not the replicated one.",
            "Change roles in a transaction of their own, or in the replicated database.",
        );
    }
}

/// The commit record that comes next is one of the replicated database.
pub fn mark_commit() {
    if concerns_others() {
        let replicated = shmem::header().database.load(Ordering::Relaxed);
        // SAFETY: a variable of this process. Until `unmark_commit` the server neither reads
        // catalogs nor takes locks: `prepare` has done or refused what would.
        unsafe {
            OWN.set(Some(pg_sys::MyDatabaseId));
            pg_sys::MyDatabaseId = replicated.into();
        }
    }
}

/// The transaction has ended.
pub fn unmark_commit() {
    if let Some(own) = OWN.take() {
        // SAFETY: the session's own number.
        unsafe { pg_sys::MyDatabaseId = own };
    }
}
