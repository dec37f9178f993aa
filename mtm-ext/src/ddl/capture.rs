//! Capturing a schema change on its origin: whether it goes to the peers, and its message in the log.

use super::announcement::awaits_effect;
use super::captured::{Announcement, Captured};
use super::classify::{Scope, command_tag, concerns_nobody, scope};
use super::if_exists::{does_nothing, drops_nothing};
use super::local_statements::{self, Reach};
use super::shipment::{Shipment, shipment};
use super::temporary::{Temporary, temporary};
use super::text_checks::{check_escapes, check_meaning, check_text};
use super::{
    concurrently, context, create_table_as, emit, from_current, import_foreign_schema,
    mark_replicable, owned_objects, passwords, revoked_rights,
};
use crate::pg::parse::{c_text, elements, look_up, own_text, tag};
use crate::pg::session;
use crate::transaction::writes_past_cluster;
use mtm_logrep::ddl::{Flags, Message, Rows, Statement};
use mtm_node::protocol::Protocol;
use pgrx::pg_sys::{self, NodeTag};
use std::ffi::c_char;

/// Announces a statement that is about to run, or leaves that to its first effect, if it goes to the peers. An `imported` foreign table
/// has been written by its wrapper.
///
/// # Safety
/// The arguments are what the server handed to the utility hook.
pub(crate) unsafe fn before(
    pstmt: *const pg_sys::PlannedStmt,
    query: *const c_char,
    imported: bool,
) -> Option<Captured> {
    // SAFETY: a utility statement has a node.
    let stmt = unsafe { (*pstmt).utilityStmt };
    // SAFETY: as above.
    let text = || unsafe {
        if imported { import_foreign_schema::text(pstmt, query) } else { own_text(pstmt, query) }
    };
    // SAFETY: as above.
    if let Some((inner, text)) = unsafe { create_table_as::explained(stmt, text) } {
        // SAFETY: the inner statement is analysed.
        return unsafe {
            check_meaning(inner, &text);
            announce(inner, text)
        };
    }
    // SAFETY: as above.
    match scope(unsafe { command_tag(stmt) }) {
        // SAFETY: as above.
        Scope::Local if unsafe { tag(stmt) } == NodeTag::T_ReindexStmt => {
            if !session::writes(Protocol::SECOND) {
                return None;
            }
            // SAFETY: as above.
            let invalid = unsafe { concurrently::invalid_indexes(stmt.cast()) };
            (!invalid.is_empty()).then_some(Captured::Repaired(invalid))
        }
        // SAFETY: as above.
        Scope::Local => unsafe { super::maintenance::before(stmt) },
        Scope::Rows => {
            mark_replicable();
            None
        }
        // SAFETY: as above.
        Scope::Everywhere if unsafe { concerns_nobody(stmt) } => None,
        Scope::Everywhere
            // SAFETY: as above.
            if crate::guc::guesses() && unsafe { !awaits_effect(stmt) && does_nothing(stmt) } =>
        {
            Some(Captured::Skipped)
        }
        // SAFETY: as above. Its bounds were not computed, and must not travel as expressions.
        Scope::Everywhere if unsafe { super::partition_bounds::are_written(stmt) && does_nothing(stmt) } => {
            Some(Captured::Skipped)
        }
        // SAFETY: as above.
        Scope::Everywhere => match unsafe { local_statements::reach(stmt) } {
            Reach::Here => Some(Captured::Skipped),
            // SAFETY: as above.
            Reach::Part(text) => unsafe { announce(stmt, text) },
            Reach::Everywhere => {
                let text = text();
                // SAFETY: as above.
                unsafe {
                    if !imported {
                        check_meaning(stmt, &text);
                    }
                    announce(stmt, text)
                }
            }
        },
    }
}

/// Whether a statement that is about to run does something here that every node should do: for
/// sessions from which nothing goes to the peers.
///
/// # Safety
/// As [`before`].
pub(super) unsafe fn concerns_others(
    pstmt: *const pg_sys::PlannedStmt,
    query: *const c_char,
    imported: bool,
) -> bool {
    use pg_sys::TransactionStmtKind::{
        TRANS_STMT_COMMIT_PREPARED, TRANS_STMT_PREPARE, TRANS_STMT_ROLLBACK_PREPARED,
    };
    // SAFETY: each arm reads the node as what its tag says, and its lists as the parser made them.
    unsafe {
        let stmt = (*pstmt).utilityStmt;
        let text = || {
            if imported {
                import_foreign_schema::text(pstmt, query)
            } else {
                own_text(pstmt, query)
            }
        };
        if let Some((inner, text)) = create_table_as::explained(stmt, text) {
            return temporary(inner, &c_text(&text)) != Temporary::Everything;
        }
        let has_rows = |table: *const pg_sys::RangeVar| {
            !table.is_null() && writes_past_cluster::leads_to_replicated_rows(look_up(table))
        };
        match (scope(command_tag(stmt)), tag(stmt)) {
            (Scope::Local, NodeTag::T_TransactionStmt) => matches!(
                (*stmt.cast::<pg_sys::TransactionStmt>()).kind,
                TRANS_STMT_PREPARE | TRANS_STMT_COMMIT_PREPARED | TRANS_STMT_ROLLBACK_PREPARED
            ),
            (Scope::Local, NodeTag::T_CopyStmt) => {
                let copy = stmt.cast::<pg_sys::CopyStmt>();
                (*copy).is_from && has_rows((*copy).relation)
            }
            (Scope::Local, _) => super::maintenance::may_validate(stmt),
            (Scope::Rows, _) => {
                let truncate = stmt.cast::<pg_sys::TruncateStmt>();
                elements::<pg_sys::RangeVar>((*truncate).relations).into_iter().any(|t| has_rows(t))
            }
            (Scope::Everywhere, _) => {
                changes_schema(stmt) && temporary(stmt, &c_text(&text())) != Temporary::Everything
            }
        }
    }
}

/// Whether a statement is one that all nodes execute, unless it is about temporary objects.
///
/// # Safety
/// A utility statement that is about to run.
pub(super) unsafe fn changes_schema(stmt: *mut pg_sys::Node) -> bool {
    // SAFETY: the caller's promise; it is read as what its tag says.
    unsafe {
        let is_idle = || {
            tag(stmt) == NodeTag::T_DropStmt && drops_nothing(stmt.cast())
                || concerns_nobody(stmt)
                || does_nothing(stmt)
        };
        matches!(scope(command_tag(stmt)), Scope::Everywhere)
            && !is_idle()
            && local_statements::reach(stmt) != Reach::Here
    }
}

/// What a statement does in a session whose writes stay on this node.
pub(super) enum Past {
    /// It changes what all nodes have.
    Writes,
    /// No statement of its kind does.
    Harmless,
    /// Not with what its names find now, for this reason.
    SoFar(Captured),
}

/// Looks at such a statement.
///
/// # Safety
/// As [`concerns_others`].
pub(super) unsafe fn past_the_cluster(
    pstmt: *const pg_sys::PlannedStmt,
    query: *const c_char,
    imported: bool,
) -> Past {
    // SAFETY: the caller's promise; cache look-ups.
    unsafe {
        let (writes, found) =
            super::temporary_dependencies::noting(|| concerns_others(pstmt, query, imported));
        // A table that only needs something temporary can take in a common one, or become one.
        let is_permanent = |(class, object): &(pg_sys::Oid, pg_sys::Oid)| {
            *class == pg_sys::RelationRelationId
                && !pg_sys::isAnyTempNamespace(pg_sys::get_rel_namespace(*object))
        };
        let stmt = (*pstmt).utilityStmt;
        if writes || found.iter().any(is_permanent) {
            Past::Writes
        } else if matches!(scope(command_tag(stmt)), Scope::Everywhere)
            && !concerns_nobody(stmt)
            && local_statements::reach(stmt) != Reach::Here
        {
            Past::SoFar(Captured::Temporary(found))
        } else {
            Past::Harmless
        }
    }
}

/// Says what is to be said after the statement has run.
pub(crate) fn after(captured: Captured) {
    match captured {
        Captured::Nothing
        | Captured::Pending(_)
        | Captured::Skipped
        | Captured::Temporary(_)
        | Captured::Here => {}
        Captured::End => emit(&Message::End),
        Captured::Rewritten => {
            emit(&Message::End);
            crate::rows::custom_settings::after_rewrite();
        }
        Captured::Concurrently => concurrently::finish(),
        Captured::Whole(statement) => {
            mark_replicable();
            emit(&Message::Statement(*statement));
        }
        Captured::Repaired(invalid) => concurrently::announce_repaired(invalid),
        Captured::Maintained(before) => super::maintenance::after(before),
    }
}

unsafe fn announce(stmt: *mut pg_sys::Node, text: Vec<u8>) -> Option<Captured> {
    // SAFETY: as the caller promises.
    let shipment = match unsafe { shipment(stmt, text) } {
        Ok(shipment) => shipment,
        Err(local) => return local,
    };
    // SAFETY: as the caller promises.
    if !session::writes(Protocol::SECOND) && unsafe { concurrently::is_concurrent(stmt) } {
        let Shipment { text, rows, flags } = shipment;
        let flags = flags.with(Flags::NOT_CONCURRENTLY);
        return Some(Captured::Whole(Box::new(context::statement(text, rows, flags))));
    }
    // SAFETY: as the caller promises.
    if unsafe { concurrently::begin(stmt, &shipment.text, shipment.flags) } {
        return Some(Captured::Concurrently);
    }
    let mut settings = context::settings();
    if shipment.flags.has(Flags::FIRE_TRIGGERS) {
        context::complete(&mut settings);
    }
    // SAFETY: as the caller promises.
    unsafe { from_current::add(stmt, &mut settings) };
    // SAFETY: as the caller promises.
    let (owned, awaits) = unsafe { (owned_objects::list(stmt), awaits_effect(stmt)) };
    let lists = owned.into_iter().chain(revoked_rights::list(&shipment.text)).collect();
    let announcement = Announcement { lists, statement: statement(shipment, settings) };
    Some(if awaits { Captured::Pending(Box::new(announcement)) } else { announcement.write() })
}

fn statement(shipment: Shipment, settings: Vec<(Vec<u8>, Vec<u8>)>) -> Statement {
    let identity = context::identity();
    let (transaction_time, statement_time) = context::times();
    Statement {
        rows: shipment.rows,
        flags: shipment.flags,
        transaction_time,
        statement_time,
        session_user: identity.session_user,
        current_user: identity.current_user,
        security_context: identity.security_context,
        text: shipment.text,
        settings,
    }
}

/// Announces a statement about roles and the like, from a session of another database.
///
/// # Safety
/// `stmt` is a utility statement, `text` its text.
pub(super) unsafe fn announce_global(stmt: *mut pg_sys::Node, text: Vec<u8>) {
    // SAFETY: the caller's promise.
    let text = unsafe { passwords::text(stmt) }.unwrap_or(text);
    // SAFETY: as above.
    unsafe { check_text(stmt, &text) };
    check_escapes(&text);
    let mut settings = context::settings();
    context::keep_common(&mut settings);
    // SAFETY: as above.
    unsafe { from_current::add(stmt, &mut settings) };
    let shipment = Shipment { text, rows: Rows::Ordinary, flags: Flags::NONE };
    Announcement { lists: Vec::new(), statement: statement(shipment, settings) }.write();
}
