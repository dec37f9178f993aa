//! Skipping a schema change that others have committed and that fails here, again and again: an administrator can
//! leave it out (`multimaster.skip_statement`), and do by hand what it is for.

use super::message;
use crate::guc;
use mtm_core::Gid;
use mtm_logrep::ddl::{Message, Rows};
use mtm_logrep::relations::{self, Fate};
use mtm_node::replayed::{Part, Replayed};
use std::cell::RefCell;

thread_local! {
    static REPLAYED: RefCell<Replayed> = RefCell::default();
}

/// The replay of a transaction begins.
pub(crate) fn replay_begins(gid: &Gid) {
    REPLAYED.with_borrow_mut(|replayed| replayed.begin(gid.to_string()));
    super::retry_without_functions::forget();
    super::revoked_rights::take();
    super::owned_objects::take();
}

/// See [`Replayed::tries_without_functions`].
pub(crate) fn tries_without_functions(blamed: bool) -> bool {
    REPLAYED.with_borrow_mut(|replayed| replayed.tries_without_functions(blamed))
}

/// Whether this is such a try of the statement that is replayed.
pub(super) fn is_second_try() -> bool {
    REPLAYED.with_borrow(Replayed::is_second_try)
}

/// The same, and functions of users are to blame.
pub(super) fn does_without() -> bool {
    REPLAYED.with_borrow(Replayed::does_without)
}

/// After an ERROR: what leaves out the statement that has failed, as a value of the setting. None if it was no
/// schema change.
pub(crate) fn failed() -> Option<String> {
    REPLAYED.with_borrow(Replayed::failed)
}

/// A function is called that may do something else on each node.
pub(super) fn note_call() {
    REPLAYED.with_borrow_mut(Replayed::called);
}

/// Whether the outcome of this transaction's statements may be the doing of one.
pub(super) fn has_called() -> bool {
    REPLAYED.with_borrow(Replayed::has_called)
}

/// Replays a message, unless it is to be left out. Whoever recovers from this node gets it all the same.
pub(super) fn replay(payload: &[u8], execute: impl FnOnce(&[u8])) {
    // A donor may send it one time and not the next. It must not change the names of statements.
    if mtm_logrep::ddl::is_unchecked(payload) {
        return execute(payload);
    }
    let is_outcome =
        mtm_logrep::names::is_names(payload) || mtm_logrep::changes::is_changes(payload);
    let (part, statement) = match Message::decode(payload) {
        _ if is_outcome => (Part::Outcome, None),
        _ if matches!(relations::fate(payload), Some(Fate::Dropped | Fate::Named)) => {
            (Part::Effect, None)
        }
        Ok(Message::Statement(statement)) => {
            (Part::Statement { is_skipped: is_wanted() }, Some(statement))
        }
        _ => (Part::Other, None),
    };
    if REPLAYED.with_borrow_mut(|replayed| replayed.take(part)) {
        execute(payload);
        return REPLAYED.with_borrow_mut(Replayed::executed);
    }
    let Some(mut statement) = statement else { return message::log(payload) };
    super::revoked_rights::take();
    super::owned_objects::take();
    statement.rows = Rows::None;
    pgrx::log!(
        "multimaster: left out as multimaster.skip_statement says: {}",
        String::from_utf8_lossy(&statement.text)
    );
    message::emit(&Message::Statement(statement));
    message::emit(&Message::End);
}

fn is_wanted() -> bool {
    let wanted = guc::SKIP_STATEMENT.get().unwrap_or_default();
    let name = REPLAYED.with_borrow(Replayed::next_name);
    wanted.to_string_lossy().split(',').any(|wanted| wanted.trim() == name)
}
