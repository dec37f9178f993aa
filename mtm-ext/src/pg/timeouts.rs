//! The session's `lock_timeout` and `statement_timeout`, for waits that the server does not know.

use super::compat::server::STATEMENT_TIMEOUT;
use super::{compat, sys, unguarded};
use core::cell::Cell;
use pgrx::pg_sys;

/// The server's clock for the client's statement, which it stops before the commit of one outside a block, or of COMMIT.
#[derive(Clone, Copy)]
enum Clock {
    /// So many microseconds were left at the end of the last statement. The client may take his time until his Sync.
    Left(i64),
    /// The commit has begun, and must end by then.
    Until(pg_sys::TimestampTz),
}

thread_local! {
    static CLOCK: Cell<Option<Clock>> = const { Cell::new(None) };
    /// Whether all queries belong to a commit that has such a clock: the server runs some to describe views.
    static COMMITS: Cell<bool> = const { Cell::new(false) };
}

/// When the server's clock is to ring, if it runs.
fn running_until() -> Option<pg_sys::TimestampTz> {
    // SAFETY: a timeout that the server has registered.
    unsafe {
        unguarded::get_timeout_active(STATEMENT_TIMEOUT)
            .then(|| sys::get_timeout_finish_time(STATEMENT_TIMEOUT))
    }
}

fn now() -> pg_sys::TimestampTz {
    // SAFETY: reads the system's clock.
    unsafe { pg_sys::GetCurrentTimestamp() }
}

/// A statement has ended well, the client's or one within that.
#[inline]
pub fn statement_ended() {
    match running_until() {
        Some(end) => CLOCK.set(Some(Clock::Left(end - now()))),
        None if CLOCK.get().is_some() && !COMMITS.get() && !may_be_of_commit() => CLOCK.set(None),
        None => {}
    }
}

/// What a commit runs after the server has stopped its clock: deferred triggers, cursors WITH HOLD, queries of ours.
#[cold]
fn may_be_of_commit() -> bool {
    // SAFETY: the portal that is running, and the server's function, which has no arguments and returns an integer.
    unsafe {
        let is_held = |portal: &pg_sys::PortalData| {
            portal.cursorOptions & pg_sys::CURSOR_OPT_HOLD.cast_signed() != 0
        };
        super::spi::is_running()
            || pg_sys::ActivePortal.as_ref().is_some_and(is_held)
            || pgrx::direct_function_call::<i32>(pg_sys::pg_trigger_depth, &[]) != Some(0)
    }
}

/// The running transaction is about to be committed or prepared.
pub fn commit_begins() {
    COMMITS.set(CLOCK.get().is_some());
}

/// It has ended.
pub fn transaction_ended() {
    CLOCK.set(None);
    COMMITS.set(false);
}

/// `lock_timeout` in microseconds, if there is one.
pub fn lock_us() -> Option<u64> {
    // SAFETY: a setting of this session.
    in_us(unsafe { pg_sys::LockTimeout })
}

/// `deadlock_timeout` in microseconds.
pub fn deadlock_us() -> u64 {
    // SAFETY: a setting of this session.
    in_us(unsafe { pg_sys::DeadlockTimeout }).unwrap_or(1_000_000)
}

/// When the client's statement has lasted for `statement_timeout`, its commit included; `None` if there is no limit.
fn statement_end() -> Option<pg_sys::TimestampTz> {
    running_until().or_else(|| {
        let end = match CLOCK.get()? {
            Clock::Left(us) => now() + us,
            Clock::Until(end) => end,
        };
        CLOCK.set(Some(Clock::Until(end)));
        Some(end)
    })
}

/// Microseconds until then; 0 if it has.
pub fn statement_left_us() -> Option<u64> {
    statement_end().map(|end| u64::try_from(end - now()).unwrap_or(0))
}

/// Lets the server's clock for the client's statement go on, if it had one. Before its transaction has ended.
pub fn resume_statement() {
    if let Some(end) = statement_end() {
        // SAFETY: a timeout that the server has registered.
        unsafe { sys::enable_timeout_at(STATEMENT_TIMEOUT, end) }
    }
}

/// Stops it, as the server does before a commit.
pub fn stop_statement() {
    // SAFETY: a timeout that the server has registered.
    unsafe { sys::disable_timeout(STATEMENT_TIMEOUT, false) }
}

fn in_us(setting_ms: i32) -> Option<u64> {
    u64::try_from(setting_ms).ok().filter(|ms| *ms > 0).map(|ms| ms * 1000)
}

/// This process' transactions may last for as long as they like, whatever `transaction_timeout` is in the
/// server's configuration. `SET` still does what it says.
pub fn unlimited_transactions() {
    compat::unlimited_transactions();
}
