//! The tables that TRUNCATE empties on its origin, also those whose rows do not travel.
//!
//! A peer has to empty whatever refers to the tables that it is told of. Only of those that the origin has emptied was
//! the user asked whether he wants to, and may.

use super::message;
use crate::pg::{bgworker, session, sqlrun};
use crate::transaction::statement_hooks;
use mtm_logrep::relations::Fate;
use mtm_node::protocol::Protocol;
use pgrx::pg_sys::{self, Oid};
use std::cell::RefCell;
use std::collections::HashSet;

/// What a peer knows of the transaction that it applies.
#[derive(Default)]
struct Known {
    transaction: u32,
    /// Those that the origin has named.
    named: HashSet<Oid>,
    /// Those that were emptied here before it had said anything, each behind the table that it went with.
    unconfirmed: Vec<(Oid, Oid)>,
}

thread_local! {
    static KNOWN: RefCell<Known> = RefCell::default();
}

fn known<R>(work: impl FnOnce(&mut Known) -> R) -> R {
    let transaction = statement_hooks::transaction();
    KNOWN.with_borrow_mut(|known| {
        if known.transaction != transaction {
            *known = Known { transaction, ..Known::default() };
        }
        work(known)
    })
}

/// Tables are about to be emptied. The server does not report that of a subscription, which says it when it commits.
pub(crate) fn announce_truncated(tables: &[Oid]) {
    // SAFETY: a cache look-up. Temporary tables refer to their like only.
    let is_temporary = |table: &Oid| unsafe { pg_sys::get_rel_persistence(*table) } as u8 == pg_sys::RELPERSISTENCE_TEMP;
    if !tables.iter().all(is_temporary)
        && super::session::replicates()
        && session::writes(Protocol::THIRD)
    {
        message::log_relations(Fate::Truncated, tables);
    }
}

/// On a peer, when that comes.
pub(super) fn note(payload: &[u8]) {
    let tables = message::take_relations(Fate::Truncated, payload);
    let unnamed = known(|known| {
        known.named.extend(tables);
        known
            .unconfirmed
            .iter()
            .copied()
            .find(|(with, table)| known.named.contains(with) && !known.named.contains(table))
    });
    if let Some((_, table)) = unnamed {
        refuse_truncate(table);
    }
}

/// Whether the origin has said that it empties this one. Older releases do not.
pub(crate) fn is_truncated_on_origin(table: Oid) -> bool {
    known(|known| known.named.contains(&table))
}

/// This one is emptied `with` another. If the origin names that one afterwards, it must name both.
pub(crate) fn expect_truncated(table: Oid, with: Oid) {
    known(|known| known.unconfirmed.push((with, table)));
}

/// The ERROR for a table that would have to be emptied here, and was not on the origin.
pub(crate) fn refuse_truncate(table: Oid) -> ! {
    let name = sqlrun::relation_name(table);
    let message =
        format!("could not truncate: table \"{name}\" refers to the table on another node");
    bgworker::raise("40001", &message, "Its foreign key is new, or it is on that node only.")
}
