//! Executing what a peer captured.

use super::applying::{Execution, Running, execution, replays, run, set_replays};
use super::permission_checks::{self, Right};
use super::replay_timeout::Timed;
use super::retry_without_functions::{Silence, forbid_calls};
use super::sequence_holders::is_meant;
use super::table_rewrite::{self, refill};
use super::{
    changed_objects, concurrently, context, domain_checks, dropped_roles, emit, generated_names,
    impersonation, lock_holders, message, owned_objects, revoked_rights, skip_statement,
    tablespace, temporary_in_scripts, touched_relations, trusted_constraints,
};
use crate::pg::parse::{c_text, parse_one, tag};
use crate::pg::{bgworker, xact};
use crate::report;
use crate::rows::{self, function_rights, large_objects};
use crate::sequences;
use core::panic::AssertUnwindSafe;
use mtm_core::sequence::Position;
use mtm_logrep::ddl::{Flags, Message, Rows, Statement};
use mtm_logrep::plain::Plain;
use mtm_logrep::relations::{self, Fate};
use mtm_logrep::sequences::decode;
use pgrx::pg_sys::panic::CaughtError;
use pgrx::pg_sys::{self, NodeTag};
use pgrx::{PgSqlErrorCode, PgTryBuilder, ereport};

/// Executes a payload inside the current transaction, which must be an apply worker's.
///
/// The payload is written into this node's log too: a node that recovers from this one needs it.
/// Rows that executing makes here stay here.
pub(crate) fn apply(payload: &[u8]) {
    set_replays(false);
    execute_payload(payload);
}

/// The same of a transaction that others have committed.
pub(crate) fn replay(payload: &[u8]) {
    set_replays(true);
    skip_statement::replay(payload, execute_payload);
}

/// Takes the payload if it says how far a sequence or a subscription has come, or which tables are emptied. That changes no
/// schema, so it needs no worker and no PREPARE TRANSACTION.
pub(crate) fn apply_plain(payload: &[u8]) -> bool {
    // This process may have replayed others before.
    set_replays(false);
    take_plain(payload, false)
}

/// The same of a transaction that this node has promised to commit.
pub(crate) fn apply_promised(payload: &[u8]) -> bool {
    set_replays(false);
    take_plain(payload, true)
}

fn take_plain(payload: &[u8], is_decided: bool) -> bool {
    match Plain::of(payload) {
        // Whoever applies rows takes their context before it gets here.
        None | Some(Plain::Context) => return false,
        Some(Plain::Progress) => {
            rows::leave_row();
            crate::transaction::subscription_progress::apply(payload);
        }
        Some(Plain::Truncated) => super::truncated_tables::note(payload),
        Some(Plain::Floor { holders, schema, name, last }) => {
            rows::leave_row();
            retryable(|| {
                // It may have done without the sequence's lock, here or on a donor: then a new name or a DROP has overtaken it.
                let is_gone = is_decided && !sequences::exists(&schema, &name);
                if !is_gone && is_meant(&schema, &name, holders.as_ref(), is_decided) {
                    sequences::pass(&schema, &name, last, mtm_logrep::sequences::is_bound(payload));
                }
                message::log(payload);
            });
        }
    }
    true
}

fn execute_payload(payload: &[u8]) {
    if take_plain(payload, replays()) {
        return;
    }
    rows::leave_row();
    let execute = || {
        if mtm_logrep::names::is_names(payload) {
            generated_names::apply(payload);
        } else if mtm_logrep::changes::is_changes(payload) {
            changed_objects::apply(payload, skip_statement::has_called());
        } else if relations::fate(payload) == Some(Fate::Dropped) {
            super::dropped_relations::check(payload);
        } else if relations::fate(payload) == Some(Fate::Named) {
            super::named_relations::check(payload);
        } else if mtm_logrep::owned::is_owned(payload) {
            owned_objects::note(payload);
        } else if mtm_logrep::rights::is_rights(payload) {
            revoked_rights::note(payload);
        } else if mtm_logrep::large_objects::is_large_objects(payload) {
            large_objects::apply(payload);
        } else {
            apply_message(payload);
        }
    };
    retryable(|| function_rights::calling(execute));
}

/// What the origin's statement could do fails here because another transaction has changed the schema
/// meanwhile. On one server, the second would have seen the first; here it has to try again for that.
fn retryable(work: impl FnOnce()) {
    PgTryBuilder::new(AssertUnwindSafe(work))
        .catch_others(|error| {
            let (CaughtError::PostgresError(report) | CaughtError::ErrorReport(report)) = &error
            else {
                error.rethrow()
            };
            let code = bgworker::unpack(report.sql_error_code());
            // Both have met in a unique index of a catalog, which is named in every language.
            let has_met = code == *b"23505" && report.message().contains("\"pg_");
            // Something that the statement names is gone, or there already. If it is needed (2BP01), by something new or
            // by what only this node has, no new try would help.
            let is_named = matches!(&code[..2], b"42" | b"3F");
            let has_changed = (is_named || is_written_by_both(&error)) && !replays();
            if !has_met && !has_changed {
                error.rethrow()
            }
            let detail = [report.message(), report.detail().unwrap_or_default()];
            let detail = detail.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>();
            report::error(
                PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
                super::temporary_reads::CHANGED_MEANWHILE,
                &detail.join(": "),
                "Try again.",
            )
        })
        .execute();
}

/// Whether another transaction has written the same row of a catalog. The server does not translate this.
fn is_written_by_both(error: &CaughtError) -> bool {
    matches!(error, CaughtError::PostgresError(report) | CaughtError::ErrorReport(report)
        if report.sql_error_code() == PgSqlErrorCode::ERRCODE_INTERNAL_ERROR
            && report.message().starts_with("tuple concurrently"))
}

/// # Safety
/// A statement of the parser.
unsafe fn grants_on_tables(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: read as what its tag says.
    unsafe {
        tag(stmt) == NodeTag::T_GrantStmt
            && (*stmt.cast::<pg_sys::GrantStmt>()).objtype == pg_sys::ObjectType::OBJECT_TABLE
    }
}

/// GRANT and REVOKE lock no table, whose row in the catalog a CLUSTER or VACUUM FULL of this node may be writing. They begin
/// again behind that. A lock would let REVOKE wait for whom it is to stop.
///
/// # Safety
/// Inside a transaction.
unsafe fn past_rewrites(grant: impl Fn()) {
    /// Each one has waited for another table's rewrite.
    const MOST_TRIES: usize = 100;
    let attempt = || {
        PgTryBuilder::new(AssertUnwindSafe(|| {
            grant();
            Ok(())
        }))
        .catch_others(|error| Err(Box::new(error)))
        .execute()
    };
    for tries in 1.. {
        // SAFETY: the caller's promise.
        match unsafe { xact::in_subtransaction(attempt) } {
            Ok(()) => return,
            // SAFETY: as the server does after each lock.
            Err(error) if tries < MOST_TRIES && is_written_by_both(&error) => unsafe {
                pg_sys::AcceptInvalidationMessages();
            },
            Err(error) => error.rethrow(),
        }
    }
}

fn apply_message(payload: &[u8]) {
    match decode(payload) {
        Ok((_, Message::Statement(statement))) => {
            if skip_statement::is_second_try() {
                rows::shared_caches::do_without_differences(true);
            }
            rows::shared_caches::between_statements();
            apply_statement(statement);
            rows::shared_caches::between_statements();
        }
        Ok((holders, Message::Sequence { schema, name, last, called })) => {
            if is_meant(&schema, &name, holders.as_ref(), replays()) {
                sequences::set_named(&schema, &name, Position { last, called });
            }
            message::log(payload);
        }
        Ok((_, Message::Unchecked)) => emit(&Message::Unchecked),
        Ok((holders, Message::Floor { schema, name, last, .. })) => {
            if is_meant(&schema, &name, holders.as_ref(), replays()) {
                sequences::apply_floor(&schema, &name, last);
            }
            message::log(payload);
        }
        Ok((_, Message::End)) => {}
        Err(e) => {
            ereport!(
                ERROR,
                PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
                format!("unreadable DDL message: {e}")
            );
        }
    }
}

fn apply_statement(mut s: Statement) {
    s.rows = Rows::None;
    let s = Message::Statement(s);
    emit(&s);
    let Message::Statement(s) = s else { unreachable!("made above") };
    let whole = s.flags.has(Flags::FIRE_TRIGGERS);
    let running = Running::begin(whole);
    super::extension_triggers::statement_begins(s.flags);
    let emptying = table_rewrite::emptying(s.flags.has(Flags::EMPTY_REWRITTEN));
    let found = trusted_constraints::find_no_orphans();
    revoked_rights::within(&revoked_rights::take(), &s.current_user, || {
        context::within(&s, whole, || {
            temporary_in_scripts::within(whole, || {
                execute(&s);
                large_objects::check_functions();
                if whole {
                    // On its origin, what an extension's triggers have left for later writes rows that travel.
                    let _watched = (!is_call(&s)).then(|| Running::begin(false));
                    // SAFETY: the statement is over.
                    unsafe { impersonation::finish(&s) };
                    large_objects::check_functions();
                }
            });
            if !whole {
                xact::check_left_behind();
            }
        });
    });
    drop(found);
    drop(emptying);
    emit(&Message::End);
    super::adjustments::make(&touched_relations::take(), false);
    drop(running);
}

/// Whether what every node executes by itself is a call, and not about an extension.
fn is_call(s: &Statement) -> bool {
    let text = c_text(&s.text);
    // SAFETY: the text outlives the tree.
    unsafe { parse_one(&text).is_some_and(|raw| tag((*raw).stmt) == NodeTag::T_DoStmt) }
}

fn execute(s: &Statement) {
    let listed = owned_objects::take();
    let text = c_text(&s.text);
    // SAFETY: the text outlives the tree.
    let Some(raw) = (unsafe { parse_one(&text) }) else {
        ereport!(ERROR, PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION, "not exactly one statement");
    };
    // SAFETY: a fresh tree of the parser.
    if !unsafe { tablespace::adapt((*raw).stmt) } {
        return;
    }
    // SAFETY: inside a transaction; popped below.
    unsafe { pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot()) };
    // SAFETY: a fresh tree of the parser.
    unsafe { dropped_roles::prepare((*raw).stmt) };
    // SAFETY: a fresh tree of the parser.
    unsafe { super::internal_triggers::resolve((*raw).stmt) };
    if crate::guc::guesses() {
        // SAFETY: a fresh tree of the parser.
        unsafe {
            lock_holders::lock_written_by_name((*raw).stmt);
            lock_holders::lock_table_of_part((*raw).stmt);
        }
    }
    // SAFETY: a fresh tree of the parser, within its context.
    let _timed = unsafe { Timed::begin((*raw).stmt) };
    // SAFETY: a fresh tree of the parser.
    let silence = unsafe { Silence::begin((*raw).stmt) };
    // SAFETY: a fresh tree of the parser.
    let is_alter_table = unsafe { tag((*raw).stmt) } == NodeTag::T_AlterTableStmt;
    // The origin has checked the values of domains. Where rows may be computed, that is left out only when it must be.
    let unchecked = silence.is_some() && !is_alter_table
        || execution() == Execution::Committed && skip_statement::does_without();
    let _unchecked = (unchecked || silence.is_some()).then(|| rows::without_checks(unchecked));
    let _no_calls = (unchecked && silence.is_none()).then(forbid_calls);
    // SAFETY: a fresh tree and its text.
    if unsafe {
        concurrently::apply(raw, &text, s.flags)
            || domain_checks::validate((*raw).stmt)
            || super::maintenance::apply((*raw).stmt)
    } {
        // SAFETY: pushed above.
        return unsafe { pg_sys::PopActiveSnapshot() };
    }
    // SAFETY: a fresh tree of the parser.
    let own_roles = unsafe { impersonation::allow_own_roles((*raw).stmt, s.security_context) };
    // SAFETY: a fresh tree of the parser.
    let view = unsafe { bend(raw, s.flags) };
    // SAFETY: a fresh tree of the parser; `bend` returns the view of a REFRESH.
    unsafe {
        if tag((*raw).stmt) == NodeTag::T_RefreshMatViewStmt && skip_statement::does_without() {
            // Its indexes are made anew.
            let lock = pg_sys::AccessExclusiveLock.cast_signed();
            rows::give_up_calling(permission_checks::locked(view, lock, Right::Refresh));
        }
    }
    if s.flags.has(Flags::REFILL) {
        // SAFETY: `bend` returns the view of a REFRESH.
        unsafe { refill(view, true) };
    } else {
        // SAFETY: a fresh tree and its text.
        unsafe {
            let check = domain_checks::Added::begin((*raw).stmt);
            if silence.is_some() && tag((*raw).stmt) == NodeTag::T_IndexStmt {
                concurrently::create_unused((*raw).stmt.cast(), &text);
            } else if own_roles {
                temporary_in_scripts::within(true, || {
                    run(raw, &text);
                    impersonation::finish(s);
                });
            } else if grants_on_tables((*raw).stmt) {
                past_rewrites(|| run(pg_sys::copyObjectImpl(raw.cast()).cast(), &text));
            } else {
                owned_objects::only(listed, (*raw).stmt, || run(raw, &text));
            }
            if let Some(check) = check {
                check.end();
            }
            if let Some(silence) = silence {
                silence.end();
            }
        }
        if s.flags.has(Flags::POPULATED) {
            // SAFETY: `bend` returns the view that was created.
            unsafe {
                // Its name may find a catalog first.
                let schemaname =
                    pg_sys::get_namespace_name(pg_sys::RangeVarGetCreationNamespace(view));
                refill(&pg_sys::RangeVar { schemaname, ..*view }, false);
            }
        }
    }
    // SAFETY: pushed above.
    unsafe { pg_sys::PopActiveSnapshot() };
}

/// Changes the tree as the flags say. Returns the materialized view that it is about, if any.
unsafe fn bend(raw: *mut pg_sys::RawStmt, flags: Flags) -> *const pg_sys::RangeVar {
    // SAFETY: each arm reads the node as what its tag says.
    unsafe {
        let stmt = (*raw).stmt;
        match tag(stmt) {
            NodeTag::T_CreateTableAsStmt => {
                let into = (*stmt.cast::<pg_sys::CreateTableAsStmt>()).into;
                (*into).skipData |= flags.has(Flags::NO_DATA);
                return (*into).rel;
            }
            NodeTag::T_RefreshMatViewStmt => {
                return (*stmt.cast::<pg_sys::RefreshMatViewStmt>()).relation;
            }
            NodeTag::T_AlterTableStmt => trusted_constraints::unless_rows_are_own(stmt.cast()),
            NodeTag::T_IndexStmt if flags.has(Flags::NOT_CONCURRENTLY) => {
                (*stmt.cast::<pg_sys::IndexStmt>()).concurrent = false;
            }
            NodeTag::T_DropStmt => {
                let drop = stmt.cast::<pg_sys::DropStmt>();
                (*drop).concurrent = false;
                (*drop).missing_ok |= flags.has(Flags::MISSING_OK);
            }
            _ => {}
        }
        core::ptr::null()
    }
}
