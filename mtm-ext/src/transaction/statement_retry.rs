//! Executes a single statement again whose commit other nodes have refused (specs/adr/0314).
//!
//! This happens within the server's commit: the refused transaction is rolled back, the statement runs in a new one, which
//! is committed, and the server's commit goes on with a third one that is empty.

use super::single_statement::{self, Statement};
use crate::guc;
use crate::pg::held_answer::{self, Held};
use crate::pg::{compat, proc, sys, timeouts, xact};
use crate::report;
use core::cell::Cell;
use core::ffi::{c_char, c_int};
use core::panic::AssertUnwindSafe;
use core::ptr;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, CommandDest, Oid};

/// The longest pause before the first repetition. It doubles with each, up to [`LONGEST_PAUSE_US`].
const PAUSE_US: u64 = 20_000;
const LONGEST_PAUSE_US: u64 = 1_000_000;

/// Whether the running statement may do without asking for its row (specs/adr/0316).
#[derive(Clone, Copy, PartialEq, Eq)]
enum Risk {
    Allowed,
    Taken,
    /// It was refused before.
    Forbidden,
}

thread_local! {
    /// How often the running statement was executed before.
    static TRIES: Cell<i32> = const { Cell::new(0) };
    static RISK: Cell<Risk> = const { Cell::new(Risk::Allowed) };
    /// Why a commit was refused last.
    static REASON: Cell<Option<String>> = const { Cell::new(None) };
}

/// The server's functions without the guard that turns their errors into panics.
mod server {
    use super::{Oid, c_char, c_int, pg_sys};

    unsafe extern "C-unwind" {
        pub(super) fn CommitTransactionCommand();
        pub(super) fn pg_parse_query(text: *const c_char) -> *mut pg_sys::List;
        pub(super) fn pg_analyze_and_rewrite_fixedparams(
            raw: *mut pg_sys::RawStmt,
            text: *const c_char,
            types: *const Oid,
            count: c_int,
            environment: *mut pg_sys::QueryEnvironment,
        ) -> *mut pg_sys::List;
        pub(super) fn pg_plan_queries(
            queries: *mut pg_sys::List,
            text: *const c_char,
            options: c_int,
            parameters: pg_sys::ParamListInfo,
        ) -> *mut pg_sys::List;
        pub(super) fn PortalStart(
            portal: pg_sys::Portal,
            parameters: pg_sys::ParamListInfo,
            flags: c_int,
            snapshot: pg_sys::Snapshot,
        );
    }
}

/// What leaves a commit in the place of its error.
struct Refused;

/// The transaction is rolled back on all nodes for a conflict. Does not return if its statement is to be executed again.
/// That it is not when it was refused twice for the same `reason`: then nobody has just been faster.
pub fn instead_of_error(reason: Option<String>) {
    let before = REASON.replace(reason.clone());
    let is_same = reason.is_some() && before == reason && TRIES.get() > 0;
    if single_statement::is_kept() && TRIES.get() < guc::STATEMENT_RETRIES.get() && !is_same {
        std::panic::resume_unwind(Box::new(Refused));
    }
}

/// Whether this query is all that its transaction does, for the first time, and would be executed again.
///
/// # Safety
/// A plan that is about to run.
pub(crate) unsafe fn is_certain(plan: *const pg_sys::PlannedStmt) -> bool {
    // SAFETY: the caller's promise.
    RISK.get() == Risk::Allowed && unsafe { single_statement::is_all(plan) }
}

/// The statement has not asked for its row (specs/adr/0316), so its client must see nothing of it before the commit.
pub fn relies_on_it() {
    RISK.set(Risk::Taken);
    held_answer::insist();
}

/// Runs a commit's vote; returns whether it has ended so, and [`repeat`] comes next.
pub(super) fn is_due(vote: impl FnOnce()) -> bool {
    match std::panic::catch_unwind(AssertUnwindSafe(vote)) {
        Ok(()) => false,
        Err(why) if why.is::<Refused>() => true,
        Err(why) => std::panic::resume_unwind(why),
    }
}

/// The transaction has ended.
pub(super) fn ended(committed: bool) {
    single_statement::ended();
    TRIES.set(0);
    RISK.set(Risk::Allowed);
    if !committed {
        held_answer::forget_tag();
    }
}

/// What [`begin`] has found.
#[repr(C)]
struct Again {
    statement: Statement,
    /// In the extended protocol the answer is whole before the commit, and its columns were described before it.
    is_extended: bool,
    /// How many Close messages have come between its execution and the Sync.
    closes: usize,
    /// The statement that the server's log names.
    logged: *const c_char,
}

/// Executes the statement again, and commits. Returns in a transaction that has done nothing.
///
/// # Safety
/// Within the server's callback for PRE_COMMIT, after [`is_due`]; in plain frames, so that errors pass as they are.
pub(super) unsafe fn repeat() {
    // SAFETY: the caller's promise. The steps are those of the server for a client's statement; all that they make lives
    // as long as the client's message.
    unsafe {
        let again = begin();
        let Statement { text, parameters, .. } = again.statement;
        let (raw, types, count) = only_statement(server::pg_parse_query(text), parameters);
        let reads = pg_sys::analyze_requires_snapshot(raw);
        if reads {
            pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
        }
        let tag = pg_sys::CreateCommandTag((*raw).stmt);
        let queries =
            server::pg_analyze_and_rewrite_fixedparams(raw, text, types, count, ptr::null_mut());
        let plans = server::pg_plan_queries(
            queries,
            text,
            pg_sys::CURSOR_OPT_PARALLEL_OK as c_int,
            parameters,
        );
        if reads {
            pg_sys::PopActiveSnapshot();
        }
        let portal = pg_sys::CreatePortal(c"".as_ptr(), true, true);
        (*portal).visible = false;
        pg_sys::PortalDefineQuery(portal, ptr::null(), text, tag, plans, ptr::null_mut());
        server::PortalStart(portal, parameters, 0, ptr::null_mut());
        let receiver = receiver(portal, &again);
        let mut completion = pg_sys::QueryCompletion::default();
        compat::run_portal(portal, receiver, &raw mut completion);
        end(portal, receiver, &completion, &again);
        server::CommitTransactionCommand();
        pg_sys::debug_query_string = again.logged;
        // It is committed: no cancel may say otherwise.
        xact::hold_interrupts();
        pg_sys::StartTransactionCommand();
        proc::forget_late_cancel();
        xact::resume_interrupts();
    }
}

/// Rolls back, and begins anew.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn begin() -> Again {
    let is_extended = held_answer::held() == Held::Whole;
    let statement = single_statement::take().expect("it is kept");
    // An optimistic execution does not count. The next one asks for its row, and so waits for the winner.
    let tries = TRIES.get() + i32::from(RISK.get() != Risk::Taken);
    let closes = held_answer::discard();
    timeouts::resume_statement();
    // SAFETY: nothing of the server's commit has happened that an abort would not expect: an ERROR may be raised here. The
    // text lives as long as the client's message.
    unsafe {
        let logged = (&raw mut pg_sys::debug_query_string).replace(statement.text);
        pg_sys::AbortCurrentTransaction();
        pg_sys::StartTransactionCommand();
        pg_sys::MemoryContextSwitchTo(pg_sys::MessageContext);
        TRIES.set(tries);
        RISK.set(Risk::Forbidden);
        if tries > 0 {
            pause(tries);
        }
        Again { statement, is_extended, closes, logged }
    }
}

/// Lets the winner commit, and parts those who have lost together.
fn pause(tries: i32) {
    let (start, longest) = (proc::now(), (PAUSE_US << (tries - 1).min(16)).min(LONGEST_PAUSE_US));
    let length = longest / 2 + start.0.wrapping_mul(7919) % (longest / 2);
    while let left @ 1.. = length.saturating_sub(proc::now().since(start)) {
        proc::wait(None, Some(left));
        proc::check_interrupts();
    }
}

/// The tree of the statement, and the types of its parameters.
///
/// # Safety
/// What the parser has made of a kept statement, and its parameters.
unsafe fn only_statement(
    trees: *mut pg_sys::List,
    parameters: pg_sys::ParamListInfo,
) -> (*mut pg_sys::RawStmt, *const Oid, c_int) {
    // SAFETY: the caller's promise: several statements of one message are a block, and not kept.
    unsafe {
        let count = parameters.as_ref().map_or(0, |list| list.numParams);
        let types = pg_sys::palloc(count as usize * size_of::<Oid>()).cast::<Oid>();
        for at in 0..count as usize {
            types.add(at).write((*(*parameters).params.as_ptr().add(at)).ptype);
        }
        (pg_sys::list_nth(trees, 0).cast(), types, count)
    }
}

/// Where the portal's rows go, as the client wants them.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn receiver(
    portal: pg_sys::Portal,
    again: &Again,
) -> *mut pg_sys::DestReceiver {
    let Statement { types, formats, columns, .. } = again.statement;
    // SAFETY: a portal that is started; both arrays have so many elements.
    unsafe {
        if again.is_extended {
            let described = core::slice::from_raw_parts(types, columns).iter().copied();
            let found = if (*portal).tupDesc.is_null() {
                &[]
            } else {
                compat::attributes((*portal).tupDesc)
            };
            if !found.iter().map(|column| column.atttypid).eq(described) {
                report::error(
                    PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
                    "could not serialize access due to a concurrent schema change on another node",
                    "The statement returns other columns now.",
                    "Try the statement again.",
                );
            }
            pg_sys::PortalSetResultFormat(portal, columns as c_int, formats);
        } else {
            pg_sys::PortalSetResultFormat(portal, 0, ptr::null_mut());
        }
        let kind = if again.is_extended {
            CommandDest::DestRemoteExecute
        } else {
            CommandDest::DestRemote
        };
        let receiver = pg_sys::CreateDestReceiver(kind);
        sys::SetRemoteDestReceiverParams(receiver, portal);
        receiver
    }
}

/// The portal has run.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn end(
    portal: pg_sys::Portal,
    receiver: *mut pg_sys::DestReceiver,
    completion: &pg_sys::QueryCompletion,
    again: &Again,
) {
    // SAFETY: the caller's portal and receiver, which are not used again.
    unsafe {
        if let Some(destroy) = (*receiver).rDestroy {
            destroy(receiver);
        }
        pg_sys::PortalDrop(portal, false);
        let send = || pg_sys::EndCommand(completion, CommandDest::DestRemote, false);
        // In the simple protocol the server sends the first execution's tag after its commit.
        if again.is_extended { send() } else { held_answer::replace_tag(send) }
    }
    (0..again.closes).for_each(|_| held_answer::confirm_close());
    timeouts::stop_statement();
}
