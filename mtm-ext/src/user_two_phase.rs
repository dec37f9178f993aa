//! Users' two-phase transactions: what is done to them on this node, whoever asks for it.
//!
//! Both operations are ordinary transactions of the cluster; what is said here comes on top
//! (specs/adr/0111, duties 32 to 35 of `mtm-node`'s driver). The durable note that a transaction is
//! user-prepared is a record in the log, `mtm-user-prepared`; that it is ended is seen by its not
//! being prepared any more.

use crate::pg::bgworker;
use crate::pg::callbacks::callbacks;
use crate::pg::shmem::{self, NodeState};
use crate::transaction::notify;
use crate::transaction::prepared::{self, Work};
use crate::transaction::wal_records::LogRecord;
use core::fmt::Display;
use mtm_core::Gid;
use mtm_core::wire::Writer;
use mtm_logrep::journal::{UserPrepared, UserWork};
use mtm_logrep::notify::Notifications;
use mtm_node::user::{Obstacle, Operation};
use mtm_paxos::commit::Decree;

fn bytes_of(operation: &Operation) -> Vec<u8> {
    let mut bytes = Vec::new();
    operation.encode(&mut Writer::new(&mut bytes));
    bytes
}

/// Writes into the running transaction what it does. Its name is held already, so that this comes
/// after the beginning of any checkpoint that does not know the name.
pub fn write(gid: &Gid, work: &Work, decided: bool) {
    let (owner, operation) = (work.owner.clone(), bytes_of(&work.operation));
    LogRecord::User(UserWork { gid: *gid, decided, owner, operation }).write();
}

/// Notes durably that a user's transaction is user-prepared, under this number in this server: the
/// commit of this first operation.
pub fn note_prepared(gid: &Gid, operation: &Operation, local: u32) {
    let operation = bytes_of(operation);
    LogRecord::UserPrepared(UserPrepared { gid: *gid, local, operation }).write_durably();
}

/// Takes the name for an operation; `local` is the number of its transaction in this server.
///
/// # Errors
/// When the name is not free for it.
pub fn hold(gid: &Gid, operation: &Operation, local: u32) -> Result<(), Obstacle> {
    shmem::node(|state| {
        let mut users = state.users();
        users.hold(*gid, operation)?;
        users.known_as(gid, local);
        Ok(())
    })
}

/// Ends a transaction that is prepared here as decided, whatever it is, durably. What was begun
/// before and not brought to its end is done again.
pub fn carry_out(gid: &Gid, commit: bool) {
    match shmem::node(|state| state.users().operation_of(gid)) {
        None => end_plain(gid, commit),
        Some(operation @ Operation::Prepare(_)) if commit => {
            note_prepared(gid, &operation, local(gid));
        }
        Some(Operation::Prepare(_)) => end_users(gid, Decree::Abort),
        Some(Operation::Finish { first, decree }) => {
            let text = gid.to_string();
            if prepared::is_there(&text) {
                prepared::finish(text, commit);
            }
            if commit {
                end_users(&first, decree);
            }
        }
    }
}

/// The same of one that does nothing to a user's.
fn end_plain(gid: &Gid, commit: bool) {
    let notifications = notify::kept(gid);
    if notifications.is_empty() {
        return prepared::finish(gid.to_string(), commit);
    }
    let heard = if commit { &notifications } else { &Notifications::default() };
    prepared::finish_and_tell(gid.to_string(), commit, heard);
    notify::forget(gid);
}

/// The number in this server of what this first operation has prepared.
pub fn local(first: &Gid) -> u32 {
    shmem::node(|state| state.users().get(first).map(|user| user.local)).unwrap_or_default()
}

/// If this is a second operation: the number of the user's transaction, whose rows its commit may show.
pub fn ended_by(work: &Work) -> Option<u32> {
    let Operation::Finish { first, .. } = work.operation else { return None };
    Some(local(&first))
}

/// Whether the commit of an operation that was applied may do so. Of a first one it is noted for the second.
pub fn shows_schema_change(gid: &Gid, work: &Work, has_statements: bool) -> bool {
    shmem::node(|state| match work.operation {
        Operation::Prepare(_) => {
            state.users().note_schema_change(gid, has_statements);
            false
        }
        Operation::Finish { first, .. } => {
            state.users().get(&first).is_some_and(|user| user.may_change_schema)
        }
    })
}

/// COMMIT PREPARED or ROLLBACK PREPARED of the user's transaction with this first operation.
/// Nothing if somebody has ended it by hand.
pub fn end_users(first: &Gid, decree: Decree) {
    let user = shmem::node(|state| state.users().get(first).copied());
    if let Some(user) = user.filter(|user| prepared::is_prepared(user.local)) {
        prepared::finish(user.name.as_bytes(), decree == Decree::Commit);
        (callbacks().prepared_ended)();
    }
}

/// Whether this transaction of the cluster is prepared here.
pub fn is_prepared(gid: &Gid) -> bool {
    let user = shmem::node(|state| state.users().get(gid).copied());
    user.map_or_else(|| prepared::is_there(&gid.to_string()), |u| prepared::is_prepared(u.local))
}

/// The first operation, not decided, that is prepared here under this number.
pub fn undecided_as(state: &mut NodeState, local: u32) -> Option<Gid> {
    use mtm_node::user::Stage;
    let users = state.users();
    let of = |user: &mtm_node::user::User| user.local == local && user.stage == Stage::Preparing;
    users.iter().find(|(_, user)| of(user)).map(|(first, _)| *first)
}

/// Raises what the server says when a name is not free for an operation.
pub fn raise(operation: &Operation, name: impl Display, obstacle: Obstacle) -> ! {
    match (operation, obstacle) {
        (_, Obstacle::TableFull) => {
            let detail = "Users' prepared transactions may take half of max_prepared_transactions. \
                          Commits of other nodes need the rest.";
            bgworker::raise("53200", "maximum number of prepared transactions reached", detail)
        }
        (Operation::Prepare(_), _) => {
            let text = format!("transaction identifier \"{name}\" is already in use");
            bgworker::raise("42710", &text, "")
        }
        (Operation::Finish { .. }, Obstacle::Busy(_)) => {
            let text = format!("prepared transaction with identifier \"{name}\" is busy");
            bgworker::raise("55000", &text, "")
        }
        (Operation::Finish { .. }, Obstacle::InUse | Obstacle::NotPrepared) => {
            let text = format!("prepared transaction with identifier \"{name}\" does not exist");
            bgworker::raise("42704", &text, "")
        }
    }
}

/// The name that an operation is about, for people.
pub fn name_of(operation: &Operation) -> String {
    match operation {
        Operation::Prepare(name) => name.to_string(),
        Operation::Finish { first, .. } => {
            let user = shmem::node(|state| state.users().get(first).copied());
            user.map_or_else(|| first.to_string(), |user| user.name.to_string())
        }
    }
}
