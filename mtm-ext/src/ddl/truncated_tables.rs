//! The tables that TRUNCATE empties on its origin, also those whose rows do not travel.
//!
//! A peer has to empty whatever refers to the tables that it is told of. Only of those that the origin has emptied was
//! the user asked whether he wants to, and may.

use super::message;
use crate::pg::session;
use crate::transaction::statement_hooks;
use mtm_logrep::relations::Fate;
use mtm_node::protocol::Protocol;
use pgrx::pg_sys::{self, Oid};
use std::cell::RefCell;
use std::collections::HashSet;

thread_local! {
    /// On a peer: those that the origin has named, behind the transaction that applies that.
    static NAMED: RefCell<(u32, HashSet<Oid>)> = RefCell::default();
}

/// A table is about to be emptied.
pub(super) fn announce(table: Oid) {
    // SAFETY: a cache look-up. Temporary tables refer to their like only.
    let is_temporary =
        unsafe { pg_sys::get_rel_persistence(table) } as u8 == pg_sys::RELPERSISTENCE_TEMP;
    if !is_temporary && super::session::replicates() && session::writes(Protocol::THIRD) {
        message::log_relation(Fate::Truncated, table);
    }
}

/// On a peer, before the TRUNCATE.
pub(super) fn note(payload: &[u8]) {
    let transaction = statement_hooks::transaction();
    let tables = message::take_relations(Fate::Truncated, payload);
    NAMED.with_borrow_mut(|(of, named)| {
        if core::mem::replace(of, transaction) != transaction {
            named.clear();
        }
        named.extend(tables);
    });
}

/// Whether the origin has said that it empties this one. Older releases and workers of subscriptions do not.
pub(crate) fn is_truncated_on_origin(table: Oid) -> bool {
    NAMED.with_borrow(|(of, named)| *of == statement_hooks::transaction() && named.contains(&table))
}
