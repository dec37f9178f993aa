//! Skipping a schema change that others have committed and that fails here, again and again: an administrator can
//! leave it out (`multimaster.skip_statement`), and do by hand what it is for.

use super::message;
use crate::guc;
use mtm_core::Gid;
use mtm_logrep::ddl::{Message, Rows};
use std::cell::{Cell, RefCell};

thread_local! {
    /// The transaction that is replayed.
    static REPLAYED: RefCell<String> = const { RefCell::new(String::new()) };
    /// How many of its messages about the schema have come.
    static COME: Cell<u32> = const { Cell::new(0) };
    /// The number of the statement that is to blame if something fails now; 0 for none.
    static RUNS: Cell<u32> = const { Cell::new(0) };
    /// That of the last one that has called a function, or has gone without.
    static CALLING: Cell<u32> = const { Cell::new(0) };
    /// That of the first one that has called one and has not been tried without.
    static UNTRIED: Cell<u32> = const { Cell::new(0) };
    /// Whether its last statement was left out.
    static LEFT_OUT: Cell<bool> = const { Cell::new(false) };
    /// Whether any was.
    static LACKS_ONE: Cell<bool> = const { Cell::new(false) };
    /// Statements that are tried without functions of users the next time, and whether these are to blame: then it goes
    /// without what they are needed for, too.
    static SECOND: RefCell<Vec<(String, bool)>> = const { RefCell::new(Vec::new()) };
}

/// The replay of a transaction begins.
pub(crate) fn replay_begins(gid: &Gid) {
    let gid = gid.to_string();
    if REPLAYED.with_borrow(|replayed| *replayed != gid) {
        SECOND.with_borrow_mut(Vec::clear);
    }
    REPLAYED.set(gid);
    COME.set(0);
    RUNS.set(0);
    CALLING.set(0);
    UNTRIED.set(0);
    LEFT_OUT.set(false);
    LACKS_ONE.set(false);
    super::retry_without_functions::forget();
    super::revoked_rights::take();
    super::owned_objects::take();
}

/// After an ERROR: whether to try again at once, now without functions of users, which may be `blamed`. If that fails,
/// too, all begins anew, since the cause may be gone meanwhile.
pub(crate) fn tries_without_functions(blamed: bool) -> bool {
    let failed = failed();
    SECOND.with_borrow_mut(|second| match failed {
        Some(failed)
            if !second.iter().any(|(name, before)| *name == failed && *before >= blamed) =>
        {
            second.retain(|(name, _)| *name != failed);
            second.push((failed, blamed));
            true
        }
        _ => {
            second.clear();
            false
        }
    })
}

/// Whether this is such a try of the statement that is replayed.
pub(super) fn is_second_try() -> bool {
    is_tried(false)
}

/// The same, and functions of users are to blame.
pub(super) fn does_without() -> bool {
    is_tried(true)
}

fn is_tried(blamed: bool) -> bool {
    SECOND.with_borrow(|second| {
        !second.is_empty()
            && failed().is_some_and(|statement| {
                second.iter().any(|(name, by)| *name == statement && *by >= blamed)
            })
    })
}

/// After an ERROR: what leaves out the statement that has failed, as a value of the setting. None if it was no
/// schema change.
pub(crate) fn failed() -> Option<String> {
    (RUNS.get() != 0).then(|| name(RUNS.get()))
}

fn name(number: u32) -> String {
    REPLAYED.with_borrow(|gid| format!("{gid} {number}"))
}

/// A function is called that may do something else on each node.
pub(super) fn note_call() {
    if RUNS.get() == COME.get() {
        CALLING.set(RUNS.get());
        if UNTRIED.get() == 0 && !is_second_try() {
            UNTRIED.set(RUNS.get());
        }
    }
}

/// Whether the outcome of this transaction's statements may be the doing of one. Without one of them it differs anyway.
pub(super) fn has_called() -> bool {
    CALLING.get() != 0 && !LACKS_ONE.get()
}

/// Replays a message, unless it is to be left out. Whoever recovers from this node gets it all the same.
pub(super) fn replay(payload: &[u8], execute: impl FnOnce(&[u8])) {
    COME.set(COME.get() + 1);
    let of_last = mtm_logrep::names::is_names(payload) || mtm_logrep::changes::is_changes(payload);
    if of_last && LEFT_OUT.get() {
        return message::log(payload);
    }
    if let (false, Ok(Message::Statement(mut statement))) = (of_last, Message::decode(payload)) {
        LEFT_OUT.set(is_wanted());
        if LEFT_OUT.get() {
            LACKS_ONE.set(true);
            super::revoked_rights::take();
            super::owned_objects::take();
            statement.rows = Rows::None;
            pgrx::log!(
                "multimaster: left out as multimaster.skip_statement says: {}",
                String::from_utf8_lossy(&statement.text)
            );
            message::emit(&Message::Statement(statement));
            return message::emit(&Message::End);
        }
    }
    let is_statement = !of_last && matches!(Message::decode(payload), Ok(Message::Statement(_)));
    // A function may have made a statement do something else than the origin says.
    RUNS.set(match (is_statement, of_last, UNTRIED.get()) {
        (true, ..) => COME.get(),
        (_, true, 0) => CALLING.get(),
        (_, true, untried) => untried,
        _ => 0,
    });
    if is_statement && is_second_try() {
        note_call();
    }
    execute(payload);
    RUNS.set(0);
}

fn is_wanted() -> bool {
    let wanted = guc::SKIP_STATEMENT.get();
    let (wanted, name) = (wanted.unwrap_or_default(), name(COME.get()));
    wanted.to_string_lossy().split(',').any(|wanted| wanted.trim() == name)
}
