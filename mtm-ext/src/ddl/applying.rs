//! Whether this process is executing a peer's statement, and whether it may still refuse it.

use crate::pg::flag::Flag;
use crate::pg::parse::elements;
use pgrx::{PgSqlErrorCode, ereport, pg_sys};
use std::cell::Cell;
use std::ffi::CStr;

/// What this process executes for a peer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Execution {
    Nothing,
    /// A schema change, whose rows travel.
    Schema,
    /// The same, which others have committed: nobody can refuse it any more.
    Committed,
    /// What every node executes by itself, with all that it writes.
    Whole,
}

thread_local! {
    static RUNNING: Cell<Execution> = const { Cell::new(Execution::Nothing) };
    /// Whether this process has executed something whole, or a user's function for a schema change: see [`has_session`].
    static SESSION: Cell<bool> = const { Cell::new(false) };
    /// Whether others have committed what this process executes.
    static REPLAYS: Cell<bool> = const { Cell::new(false) };
}

/// Whether this process is executing a peer's statement.
pub(crate) fn running() -> bool {
    RUNNING.get() != Execution::Nothing
}

/// What it is.
pub(super) fn execution() -> Execution {
    RUNNING.get()
}

/// Whether this process may have what belongs to a user's session, such as prepared statements and connections of
/// dblink. Nothing takes all of that away but the end of the process, and it is not for the next user. The same goes
/// for names of custom settings, if they are many.
pub(crate) fn has_session() -> bool {
    SESSION.get() || crate::pg::placeholders::are_many()
}

/// From now on [`has_session`] holds.
pub(super) fn note_session() {
    SESSION.set(true);
}

/// Runs `work`, a part of a schema change that this process does in a transaction of its own.
pub(super) fn as_schema_change<R>(work: impl FnOnce() -> R) -> R {
    let _running = Running(RUNNING.replace(Execution::Schema));
    work()
}

pub(super) struct Running(Execution);

impl Running {
    pub(super) fn begin(whole: bool) -> Self {
        SESSION.set(SESSION.get() || whole);
        let execution = match (whole, REPLAYS.get()) {
            (true, _) => Execution::Whole,
            (false, false) => Execution::Schema,
            (false, true) => Execution::Committed,
        };
        Self(RUNNING.replace(execution))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        RUNNING.set(self.0);
    }
}

/// Whether others have committed what this process executes: nobody can refuse it any more.
pub(crate) fn replays() -> bool {
    REPLAYS.get()
}

/// Says whether others have committed what this process executes next.
pub(crate) fn set_replays(replays: bool) {
    REPLAYS.set(replays);
}

/// Analyses and executes one utility statement.
///
/// # Safety
/// Inside a transaction with an active snapshot; a fresh tree of the parser and its text.
pub(super) unsafe fn run(raw: *mut pg_sys::RawStmt, text: &CStr) {
    let none = core::ptr::null_mut();
    // SAFETY: a fresh tree without parameters; each step takes what the one before returns.
    let plans = unsafe {
        let queries = pg_sys::pg_analyze_and_rewrite_fixedparams(
            raw,
            text.as_ptr(),
            core::ptr::null(),
            0,
            none,
        );
        let plans = pg_sys::pg_plan_queries(queries, text.as_ptr(), 0, core::ptr::null_mut());
        elements::<pg_sys::PlannedStmt>(plans)
    };
    for plan in plans {
        // SAFETY: plans of the planner.
        if unsafe { (*plan).commandType } != pg_sys::CmdType::CMD_UTILITY {
            ereport!(ERROR, PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION, "not a utility statement");
        }
        // SAFETY: a utility statement of the planner, its text and the receiver of nothing.
        let execute = || unsafe {
            pg_sys::ProcessUtility(
                plan,
                text.as_ptr(),
                false,
                pg_sys::ProcessUtilityContext::PROCESS_UTILITY_TOPLEVEL,
                core::ptr::null_mut(),
                core::ptr::null_mut(),
                pg_sys::None_Receiver,
                core::ptr::null_mut(),
            );
        };
        // SAFETY: a client's statement loses them as well.
        unsafe { crate::pg::memory::as_in_portal(execute) };
    }
    // SAFETY: inside a transaction.
    unsafe { pg_sys::CommandCounterIncrement() };
}

thread_local! {
    static DROPS_OWNED: Cell<bool> = const { Cell::new(false) };
}

/// Whether this process executes a peer's DROP OWNED.
pub(crate) fn drops_owned() -> bool {
    DROPS_OWNED.get()
}

/// Says whether it does, while the result exists.
pub(super) fn dropping_owned(does: bool) -> Flag {
    Flag::set(&DROPS_OWNED, does)
}
