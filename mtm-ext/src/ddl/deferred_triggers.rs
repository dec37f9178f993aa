//! Deferred triggers around the call of a remote function, on its origin.
//!
//! Every node fires the triggers of what the call writes, so their rows must not travel. Those of what the caller has
//! written fire here alone, so theirs must. The server keeps both in one list, and fires all of it or nothing. So the
//! call's are fired at its end if there are no others, as the peers do. Otherwise they wait, and must write nothing that
//! travels. The server's own triggers, which check keys, write nothing when they are deferred.

use crate::pg::parse::{tag, written_relations};
use crate::pg::{rights, xact};
use crate::report;
use crate::transaction::writes_past_cluster::leads_to_replicated_rows;
use mtm_node::protocol::Protocol;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, NodeTag, Oid};
use std::cell::{Cell, RefCell};

thread_local! {
    /// Tables that had events when the running call began, and how often each was locked for writing by then.
    static EARLIER: RefCell<Vec<(Oid, i64)>> = const { RefCell::new(Vec::new()) };
    /// Tables on which calls have left events of users' triggers.
    static LEFT: RefCell<Vec<Oid>> = const { RefCell::new(Vec::new()) };
    /// The transaction in which they have.
    static LEFT_IN: Cell<Option<mtm_core::LocalXid>> = const { Cell::new(None) };
}

/// A call begins.
pub(super) fn call_begins() {
    let counted = |table| (table, xact::times_row_locked(table));
    EARLIER.set(with_events().into_iter().map(counted).collect());
}

/// It has run, and what is written still stays here. `is_statement` if it was a client's whole statement.
pub(super) fn call_ends(is_statement: bool) {
    let earlier = EARLIER.take();
    let mut left = with_events();
    left.retain(|table| {
        has_deferrable(*table) && !earlier.contains(&(*table, xact::times_row_locked(*table)))
    });
    if left.is_empty() {
        return;
    }
    let is_as_at_commit = rights::User::current().security_context() == 0;
    if earlier.is_empty() && is_statement && is_as_at_commit && fire_early() {
        return xact::fire_deferred();
    }
    if LEFT_IN.replace(xact::full_xid()) == xact::full_xid() {
        left.extend(LEFT.take());
    }
    left.sort_unstable_by_key(|table| table.to_u32());
    left.dedup();
    LEFT.set(left);
}

/// Whether peers fire what a call has deferred at its end, while they have its role. For a superuser's session that is needed
/// only if it has set a lesser one, which they are told from the third protocol on, and a user's code waits.
pub(super) fn fire_early() -> bool {
    // SAFETY: reads a variable of the session.
    !rights::is_superuser(unsafe { pg_sys::GetSessionUserId() })
        || !rights::is_superuser(rights::outer_role())
            && (xact::is_applying() || crate::pg::session::writes(Protocol::THIRD))
            && with_events().into_iter().any(may_call_later)
}

/// Whether [`check_query`] has anything to look for. Asked before every query.
pub(super) fn may_be_left() -> bool {
    LEFT_IN.get().is_some()
}

/// An ERROR if a trigger is about to write rows that travel, and may be one that a call has left.
///
/// # Safety
/// A query that is about to run.
#[pgrx::pg_guard]
pub(super) unsafe extern "C-unwind" fn check_query(desc: *const pg_sys::QueryDesc) {
    if LEFT_IN.get() != xact::full_xid() {
        return LEFT_IN.set(None);
    }
    let depth = Oid::from(pg_sys::F_PG_TRIGGER_DEPTH);
    // SAFETY: the caller's promise; a built-in function without arguments that returns an integer.
    let writes = unsafe {
        pg_sys::OidFunctionCall0Coll(depth, pg_sys::InvalidOid).value() != 0
            && written_relations((*desc).plannedstmt).any(leads_to_replicated_rows)
    };
    if writes
        && super::session::replicates()
        && LEFT.with_borrow(|left| left.iter().copied().any(has_events))
    {
        refuse(
            "a trigger cannot write rows while a remote function's triggers are deferred",
            "Every node fires those by itself, and would get their rows as well.",
        );
    }
}

/// Within a call: an ERROR if a statement would fire what was deferred before it.
///
/// # Safety
/// A utility statement that is about to run.
pub(super) unsafe fn check_statement(stmt: *const pg_sys::Node) {
    // SAFETY: read as what its tag says.
    let fires = unsafe {
        tag(stmt) == NodeTag::T_ConstraintsSetStmt
            && !(*stmt.cast::<pg_sys::ConstraintsSetStmt>()).deferred
    };
    let waits = |(table, _): &(Oid, i64)| has_events(*table) && has_deferrable(*table);
    if fires && super::session::everywhere() && EARLIER.with_borrow(|all| all.iter().any(waits)) {
        refuse(
            "a remote function cannot fire triggers that were deferred before its call",
            "What they write would stay on this node.",
        );
    }
}

fn refuse(what: &str, why: &str) -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        what.to_owned(),
        why,
        "Say SET CONSTRAINTS ALL IMMEDIATE before the call.",
    )
}

/// The tables whose triggers are still to be fired, or are being fired.
fn with_events() -> Vec<Oid> {
    let mut tables = xact::row_locked_relations();
    tables.retain(|table| has_events(*table));
    tables
}

fn has_events(table: Oid) -> bool {
    // SAFETY: inside a transaction; it only looks through this process' lists.
    unsafe { pg_sys::AfterTriggerPendingOnRel(table) }
}

/// Whether a table that has events has a trigger of a user's that can be deferred.
fn has_deferrable(table: Oid) -> bool {
    defers(table, is_users)
}

/// The same, or one that checks an index, and may compute its expressions.
fn may_call_later(table: Oid) -> bool {
    defers(table, |trigger| {
        is_users(trigger) || trigger.tgfoid.to_u32() == pg_sys::F_UNIQUE_KEY_RECHECK
    })
}

fn is_users(trigger: &pg_sys::Trigger) -> bool {
    !trigger.tgisinternal || trigger.tgfoid.to_u32() >= pg_sys::FirstNormalObjectId
}

fn defers(table: Oid, counts: impl Fn(&pg_sys::Trigger) -> bool) -> bool {
    // SAFETY: the transaction has it locked, and cannot drop it while it has events. It has so many triggers.
    unsafe {
        let relation = pg_sys::table_open(table, pg_sys::NoLock.cast_signed());
        let has = (*relation).trigdesc.as_ref().is_some_and(|all| {
            core::slice::from_raw_parts(all.triggers, all.numtriggers.unsigned_abs() as usize)
                .iter()
                .any(|trigger| trigger.tgdeferrable && counts(trigger))
        });
        pg_sys::table_close(relation, pg_sys::NoLock.cast_signed());
        has
    }
}
