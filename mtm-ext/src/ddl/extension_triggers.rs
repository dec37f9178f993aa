//! What event triggers write while an extension is created or updated (specs/adr/0322).
//!
//! Every node runs the script, and fires the triggers. One that keeps a log of schema changes would note other numbers
//! and times on each. So its queries that write users' tables run on the origin alone, and their rows travel. Other nodes
//! get them behind the script: whatever could depend on them before that is refused.

use super::applying::{self, Execution};
use super::statement_stack::{self, Running};
use super::{emit, family, message, session, watched};
use crate::pg::parse::{elements, written_relations};
use crate::pg::session::writes;
use crate::pg::sqlrun;
use crate::report;
use crate::transaction::writes_past_cluster::leads_to_replicated_rows;
use core::cell::{Cell, RefCell};
use mtm_logrep::ddl::{Flags, Message};
use mtm_logrep::trigger_rows;
use mtm_node::protocol::Protocol;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Oid};

/// A call of an event trigger's function that is under way.
struct Call {
    /// Where the server keeps what it knows of the function.
    address: usize,
    /// It has written or read a table whose rows follow: from here on it may take another course on each node.
    has_diverged: bool,
}

thread_local! {
    /// Whether the last statement that has gone to other nodes, or has come from one, has such rows follow.
    static ROWS_FOLLOW: Cell<bool> = const { Cell::new(false) };
    /// Their tables so far.
    static TABLES: RefCell<Vec<Oid>> = const { RefCell::new(Vec::new()) };
    /// Whether something of it was refused.
    static WAS_REFUSED: Cell<bool> = const { Cell::new(false) };
    /// The innermost one is the last.
    static CALLS: RefCell<Vec<Call>> = const { RefCell::new(Vec::new()) };
}

/// Those of a statement about an extension that is about to be sent.
pub(super) fn flags() -> Flags {
    let rows = if writes(Protocol::THIRD) { Flags::TRIGGER_ROWS } else { Flags::NONE };
    statement_begins(rows);
    Flags::FIRE_TRIGGERS.with(rows)
}

/// Before a statement with these flags, also another node's.
pub(super) fn statement_begins(flags: Flags) {
    ROWS_FOLLOW.set(flags.has(Flags::TRIGGER_ROWS));
    TABLES.take();
    WAS_REFUSED.set(false);
}

/// Something is about to be refused, since it could come out differently on each node.
pub(super) fn note_refusal() {
    WAS_REFUSED.set(true);
}

/// On the origin, after such a statement: an ERROR if an exception handler has caught that. Other nodes may not be refused,
/// and a trigger that was to protect a new table would have failed without a word.
pub(super) fn check_refusals() {
    if WAS_REFUSED.get() {
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot install this extension in the same way on all nodes",
            "Its script or an event trigger was refused a change, and has caught the error.",
            "Disable the event trigger for this statement, or remove its exception handler to see what was refused.",
        );
    }
}

/// Whether such a statement is running.
fn rows_follow() -> bool {
    ROWS_FOLLOW.get()
        && (session::within_sent_extension()
            || session::within_extension() && applying::execution() == Execution::Whole)
}

/// Whether the server has to tell of calls of this function. Inside a transaction.
pub(super) fn is_watched(function: Oid) -> bool {
    // SAFETY: a cache look-up of a function that the server has just found.
    rows_follow() && unsafe { pg_sys::get_func_rettype(function) } == pg_sys::EVENT_TRIGGEROID
}

/// A call begins, of any function of which the server tells.
///
/// # Safety
/// The server's description of it.
#[pgrx::pg_guard]
pub(super) unsafe extern "C-unwind" fn call_begins(function: *const pg_sys::FmgrInfo) {
    // SAFETY: the caller's promise.
    if is_watched(unsafe { (*function).fn_oid }) {
        CALLS.with_borrow_mut(|all| {
            all.push(Call { address: function.addr(), has_diverged: false })
        });
    }
}

/// It has ended, also by an error.
pub(super) fn call_ends(function: *const pg_sys::FmgrInfo) {
    CALLS.with_borrow_mut(|all| all.pop_if(|call| call.address == function.addr()));
}

/// Whether the running trigger may take another course on each node, and so must change nothing that each does itself.
pub(crate) fn has_diverged() -> bool {
    CALLS.with_borrow(|all| all.iter().any(|call| call.has_diverged))
}

/// Not while it runs the script of another extension.
fn is_in_trigger() -> bool {
    !CALLS.with_borrow(Vec::is_empty) && watched::may_be_trigger_of_extension()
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
    rows_follow() && !sqlrun::is_own() && TABLES.with_borrow(|all| all.contains(&table))
}

/// On the origin: an ERROR if a script uses such a table, or anybody alters or empties it.
pub(super) fn refuse_if_written(table: Oid) {
    if is_written(table) && !applying::running() {
        note_refusal();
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
            Some(_) if is_in_trigger() => CALLS.with_borrow_mut(|all| {
                if let Some(call) = all.last_mut() {
                    call.has_diverged = true;
                }
            }),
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
