//! What event triggers write while an extension is created or updated (specs/adr/0322).
//!
//! Every node runs the script, and fires the triggers. One that keeps a log of schema changes would note other numbers
//! and times on each. So queries that write users' tables run on the origin alone, and their rows travel.

use super::applying::{self, Execution};
use super::statement_stack::{self, Running};
use super::{emit, message, session, watched};
use crate::pg::parse::written_relations;
use crate::pg::session::writes;
use crate::transaction::writes_past_cluster::leads_to_replicated_rows;
use core::cell::Cell;
use mtm_logrep::ddl::{Flags, Message};
use mtm_logrep::trigger_rows;
use mtm_node::protocol::Protocol;
use pgrx::pg_sys;

thread_local! {
    /// Whether the last statement that has gone to other nodes, or has come from one, has such rows follow.
    static ROWS_FOLLOW: Cell<bool> = const { Cell::new(false) };
}

/// Those of a statement about an extension that is about to be sent.
pub(super) fn flags() -> Flags {
    ROWS_FOLLOW.set(writes(Protocol::THIRD));
    Flags::FIRE_TRIGGERS.with(if ROWS_FOLLOW.get() { Flags::TRIGGER_ROWS } else { Flags::NONE })
}

/// Before another node's statement with these flags.
pub(super) fn take_over(flags: Flags) {
    ROWS_FOLLOW.set(flags.has(Flags::TRIGGER_ROWS));
}

/// Whether a query is one of those. Not if it writes extensions' tables only: a script may go on to read them.
///
/// # Safety
/// It has been started.
unsafe fn is_of_origin(desc: *const pg_sys::QueryDesc) -> bool {
    let is_of_user = |table| {
        // SAFETY: a catalog look-up inside a transaction.
        leads_to_replicated_rows(table)
            && unsafe { pg_sys::getExtensionOfObject(pg_sys::RelationRelationId, table) }
                == pg_sys::InvalidOid
    };
    // SAFETY: the caller's promise.
    ROWS_FOLLOW.get()
        && watched::may_be_trigger_of_extension()
        && unsafe { written_relations((*desc).plannedstmt) }.any(is_of_user)
}

/// On a peer: whether a query is to do nothing.
///
/// # Safety
/// It is about to run.
#[pgrx::pg_guard]
pub(super) unsafe extern "C-unwind" fn skips(desc: *const pg_sys::QueryDesc) -> bool {
    // SAFETY: the caller's promise.
    applying::execution() == Execution::Whole && unsafe { is_of_origin(desc) }
}

/// On the origin: if it is such a query, all rows travel until it has [ended](query_ended), also those of its own triggers.
///
/// # Safety
/// It has been started, and will run.
pub(crate) unsafe fn query_begins(desc: *const pg_sys::QueryDesc) {
    // SAFETY: the caller's promise.
    if session::within_sent_extension() && unsafe { is_of_origin(desc) } {
        message::log(&trigger_rows::MESSAGE);
        statement_stack::begin(Running { sent_query: Some(desc.addr()), ..Running::default() });
    }
}

/// The query at this address has ended.
#[pgrx::pg_guard]
pub(crate) extern "C-unwind" fn query_ended(address: usize) {
    if statement_stack::end_sent_query(address) {
        emit(&Message::End);
    }
}
