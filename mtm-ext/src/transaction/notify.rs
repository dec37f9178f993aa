//! What `NOTIFY` and `pg_notify()` say is heard on all nodes (specs/adr/0307).
//!
//! The server's own notifications reach the sessions of the node where they are sent. The others get them with
//! the transaction: they are noted here while it runs, written into it at its commit, and whoever commits it on
//! another node gives them to the server there.

use super::wal_records::LogRecord;
use super::writes_past_cluster;
use crate::guc;
use crate::pg::{proc, rights, session, shmem, sqlrun, xact};
use core::cell::RefCell;
use core::ffi::{CStr, c_char};
use mtm_core::Gid;
use mtm_logrep::notify::{Notifications, Pending};
use mtm_node::protocol::Protocol;
use pgrx::pg_sys::{self, NodeTag, Oid};
use pgrx::{PgSqlErrorCode, ereport};
use std::path::PathBuf;
use std::{fs, io};

thread_local! {
    /// Those of this session's transaction.
    static PENDING: RefCell<Pending> = RefCell::default();
}

/// Notes what a `NOTIFY` is about to say, and who listens. Returns whether the server is not to execute it: other
/// nodes get from the origin what is said there.
///
/// # Safety
/// A utility statement that is about to run.
pub unsafe fn skips(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: the caller's promise; the node is read as what its tag says. Its texts are C strings, the second
    // one perhaps null.
    unsafe {
        match (*stmt).type_ {
            NodeTag::T_NotifyStmt => {}
            NodeTag::T_ListenStmt => {
                // Also before the server is a node: the session may outlast that.
                if xact::is_ordinary_process() && !session::is_admin() {
                    shmem::node(|state| {
                        state.mine().listens = (proc::my_pid(), xact::my_database())
                    });
                }
                return false;
            }
            _ => return false,
        }
        if is_silent() {
            return true;
        }
        let stmt = stmt.cast::<pg_sys::NotifyStmt>();
        let text = |text: *const c_char| match text.is_null() {
            true => &[][..],
            false => CStr::from_ptr(text).to_bytes(),
        };
        // If the server refuses it, the transaction goes, or this part of it.
        note(text((*stmt).conditionname), text((*stmt).payload));
    }
    false
}

/// Our function, which is called in the place of `pg_notify()`, if the extension is there and has it.
#[pgrx::pg_guard]
pub extern "C-unwind" fn ours() -> Oid {
    // SAFETY: look-ups in the catalog inside a transaction.
    unsafe { rights::mtm_function(c"notify", &[pg_sys::TEXTOID, pg_sys::TEXTOID]) }
}

/// Whether calls are directed to it also where `setval()` is left to each node: where another node's
/// transactions are applied. There they say nothing, for the origin does.
#[pgrx::pg_guard]
pub extern "C-unwind" fn concerns() -> bool {
    session::replicates() || is_silent()
}

/// Whether a function that runs now is one that this node calls by itself. Only its own listeners would hear it.
fn is_silent() -> bool {
    xact::is_applying()
        || crate::ddl::applies_statement()
        || session::is_in_cluster()
            && (xact::is_autovacuum() || rights::acting_for().is_some() && session::is_admin())
}

/// What `pg_notify()` is directed to.
#[pgrx::pg_extern(name = "notify")]
fn mtm_notify(channel: Option<&[u8]>, payload: Option<&[u8]>) {
    if is_silent() {
        return;
    }
    rights::require_call(Oid::from(pg_sys::F_PG_NOTIFY));
    let (channel, payload) = (channel.unwrap_or_default(), payload.unwrap_or_default());
    notify_here(channel, payload);
    note(channel, payload);
}

/// The server's own `pg_notify()`.
fn notify_here(channel: &[u8], payload: &[u8]) {
    // SAFETY: inside a transaction; the texts are copies.
    unsafe {
        let text = |bytes: &[u8]| {
            let text = pg_sys::cstring_to_text_with_len(bytes.as_ptr().cast(), bytes.len() as i32);
            pg_sys::Datum::from(text)
        };
        let function = Oid::from(pg_sys::F_PG_NOTIFY);
        let (channel, payload) = (text(channel), text(payload));
        pg_sys::OidFunctionCall2Coll(function, pg_sys::InvalidOid, channel, payload);
    }
}

/// Whether other nodes are to hear this session's notifications.
pub fn travels() -> bool {
    guc::NOTIFY_ALL_NODES.get()
        && session::replicates()
        && session::writes(Protocol::THIRD)
        && !xact::is_applying()
}

fn note(channel: &[u8], payload: &[u8]) {
    if guc::NOTIFY_ALL_NODES.get() && writes_past_cluster::only_looks() {
        writes_past_cluster::writes();
    }
    if travels() {
        PENDING.with_borrow_mut(|pending| pending.add(depth(), channel, payload));
    }
}

/// How deep the running subtransaction is.
pub fn depth() -> u32 {
    xact::nest_level().unsigned_abs()
}

/// At the commit: writes them into the transaction, which the other nodes must agree to from now on.
pub fn announce() {
    if PENDING.with_borrow(Pending::is_empty) {
        return;
    }
    for message in PENDING.with_borrow_mut(Pending::take) {
        LogRecord::Notify(&message).write();
    }
    xact::mark_replicable();
}

/// A subtransaction ends.
pub fn part_ended(rolled_back: bool) {
    PENDING.with_borrow_mut(|pending| {
        if !pending.is_empty() {
            pending.part_ended(depth(), rolled_back);
        }
    });
}

/// The transaction is rolled back.
pub fn rolled_back() {
    PENDING.with_borrow_mut(|pending| {
        if !pending.is_empty() {
            pending.clear();
        }
    });
}

/// This node has missed transactions and gets them from another one, without their notifications. Who listens
/// would never know: his connection ends, as when the server has restarted.
pub fn end_listeners() {
    let listeners =
        shmem::node(|state| state.marked(xact::my_database(), |backend| backend.listens));
    if !listeners.is_empty() {
        pgrx::log!(
            "multimaster: ending {} session(s) that listen: notifications were missed",
            listeners.len()
        );
    }
    listeners.into_iter().for_each(proc::terminate_pid);
}

/// The longest payload: `NOTIFY_PAYLOAD_MAX_LENGTH`.
const PAYLOAD: usize = (pg_sys::BLCKSZ - pg_sys::NAMEDATALEN - 128) as usize;

/// Refuses another node's notifications which this server could not take once they are committed.
pub fn check(notifications: &Notifications) {
    if notifications.is_empty() {
        return;
    }
    let fits = |(channel, payload): (&[u8], &[u8])| {
        (1..pg_sys::NAMEDATALEN as usize).contains(&channel.len()) && payload.len() < PAYLOAD
    };
    if !notifications.iter().all(fits) {
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            "a notification of another node is too long for this one"
        );
    }
    xact::check_queue(notifications.size());
}

/// Lets this node's sessions hear them when the running transaction is committed, which comes next. Nobody else
/// can add any until then: they are heard in the order of commits.
pub fn give(notifications: &Notifications) {
    // The decision stands, also if others have filled the queue since it was checked.
    if notifications.is_empty() || !xact::lock_queue_for(notifications.size()) {
        return;
    }
    for (channel, payload) in notifications.iter() {
        notify_here(channel, payload);
    }
}

/// Where those of a prepared transaction are: whoever ends it gives them. They are for sessions that listen,
/// and none of these outlives the server, which empties the directory at its start.
fn place(gid: &Gid) -> PathBuf {
    sqlrun::temporary_directory().join(format!("notify-{gid}"))
}

/// Keeps them until the transaction is ended.
///
/// # Errors
/// When the file cannot be written.
pub fn keep(gid: &Gid, notifications: &Notifications) -> io::Result<()> {
    match notifications.is_empty() {
        true => Ok(()),
        false => fs::write(place(gid), notifications.to_message()),
    }
}

/// Those kept for a prepared transaction.
pub fn kept(gid: &Gid) -> Notifications {
    let mut notifications = Notifications::default();
    if let Ok(message) = fs::read(place(gid))
        && let Err(error) = notifications.push(&message)
    {
        pgrx::log!("multimaster: notifications of transaction {gid} are lost: {error}");
    }
    notifications
}

/// The transaction is ended.
pub fn forget(gid: &Gid) {
    // What stays is removed at the server's next start.
    let _ = fs::remove_file(place(gid));
}
