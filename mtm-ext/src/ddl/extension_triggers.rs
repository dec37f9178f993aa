//! What event triggers write while an extension is created or updated (specs/adr/0322).
//!
//! Every node runs the script, and fires the triggers. One that keeps a log of schema changes would note other numbers
//! and times on each. So its queries that write users' tables run on the origin alone, and their rows travel. Other nodes
//! get them behind the script: whatever could depend on them before that is refused.

use super::statement_stack::{self, Running};
use super::{applying, emit, family, message, session, trigger_calls, watched};
use crate::pg::parse::{elements, written_relations};
use crate::pg::session::writes;
use crate::pg::sqlrun;
use crate::report;
use crate::transaction::writes_past_cluster::leads_to_replicated_rows;
use core::cell::RefCell;
use mtm_logrep::ddl::{Flags, Message};
use mtm_logrep::trigger_rows;
use mtm_node::protocol::Protocol;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Oid};

thread_local! {
    /// The tables of such rows so far.
    static TABLES: RefCell<Vec<Oid>> = const { RefCell::new(Vec::new()) };
}

/// Those of a statement about an extension that is about to be sent.
pub(super) fn flags() -> Flags {
    let rows = if writes(Protocol::THIRD) { Flags::TRIGGER_ROWS } else { Flags::NONE };
    statement_begins(rows);
    Flags::FIRE_TRIGGERS.with(rows)
}

/// Before a statement with these flags, also another node's.
pub(super) fn statement_begins(flags: Flags) {
    trigger_calls::statement_begins(flags.has(Flags::TRIGGER_ROWS));
    TABLES.take();
}

/// Not while it runs the script of another extension.
fn is_in_trigger() -> bool {
    trigger_calls::is_running() && watched::may_be_trigger_of_extension()
}

/// Whether a query runs on the origin alone. Not if it writes extensions' tables only: a script may go on to read them.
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
    is_in_trigger() && unsafe { written_relations((*desc).plannedstmt) }.any(is_of_user)
}

/// Whether other nodes may lack rows of this table by now.
fn is_written(table: Oid) -> bool {
    trigger_calls::rows_follow()
        && !sqlrun::is_own()
        && TABLES.with_borrow(|all| all.contains(&table))
}

/// On the origin: an ERROR if a script uses such a table, or anybody alters or empties it.
pub(super) fn refuse_if_written(table: Oid) {
    if is_written(table) && !applying::running() {
        trigger_calls::note_refusal();
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            format!(
                "cannot use table \"{}\" in this way while an extension is installed",
                sqlrun::relation_name(table)
            ),
            "An event trigger has written to it, and other nodes get those rows after the extension's script.",
            "Disable the event trigger for this statement.",
        );
    }
}

/// Takes notice of a query within a statement about an extension. Returns whether it is to do nothing on this node.
///
/// # Safety
/// It is about to run.
#[pgrx::pg_guard]
pub(super) unsafe extern "C-unwind" fn skips(desc: *const pg_sys::QueryDesc) -> bool {
    // SAFETY: the caller's promise; entries that are no tables have the number 0.
    unsafe {
        let (plan, is_of_origin) = ((*desc).plannedstmt, is_of_origin(desc));
        if is_of_origin || session::within_sent_query() {
            for table in written_relations(plan).flat_map(family) {
                TABLES.with_borrow_mut(|all| all.extend((!all.contains(&table)).then_some(table)));
            }
        }
        let entries = elements::<pg_sys::RangeTblEntry>((*plan).rtable);
        let mut tables = entries.into_iter().map(|entry| (*entry).relid);
        match tables.find(|table| is_written(*table)) {
            Some(_) if is_in_trigger() => trigger_calls::diverge(),
            Some(table) => refuse_if_written(table),
            None => {}
        }
        is_of_origin && applying::running()
    }
}

/// On the origin: if it is such a query, all rows travel until it has [ended](query_ended), also those of its own triggers.
///
/// # Safety
/// It has been started, and will run.
pub(crate) unsafe fn query_begins(desc: *const pg_sys::QueryDesc) {
    let is_outermost = session::within_sent_extension() && !session::within_sent_query();
    // SAFETY: the caller's promise.
    if is_outermost && unsafe { is_of_origin(desc) } {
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
