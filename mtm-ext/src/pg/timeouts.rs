//! The session's `lock_timeout` and `statement_timeout`, for waits that the server does not know.

use super::compat::server::STATEMENT_TIMEOUT;
use super::{compat, sys};
use core::cell::Cell;
use pgrx::pg_sys;

thread_local! {
    /// When the first transaction began of a statement that has several, as a procedure.
    static FIRST: Cell<Option<pg_sys::TimestampTz>> = const { Cell::new(None) };
}

/// The running transaction is committed or rolled back.
pub fn transaction_ended() {
    // SAFETY: variables of this process.
    let (goes_on, begun) =
        unsafe { (!pg_sys::ActivePortal.is_null(), pg_sys::GetCurrentTransactionStartTimestamp()) };
    FIRST.set(goes_on.then(|| FIRST.get().unwrap_or(begun)));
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

/// Microseconds until the client's statement has lasted for `statement_timeout`; 0 if it has, `None`
/// if there is no limit. The server stops its own clock before a statement's end, and so before the
/// commit of a statement outside a block, or of COMMIT.
pub fn statement_left_us() -> Option<u64> {
    // SAFETY: a setting, and times that this process has noted.
    let (limit, begun, transaction, now) = unsafe {
        (
            pg_sys::StatementTimeout,
            sys::get_timeout_start_time(STATEMENT_TIMEOUT),
            pg_sys::GetCurrentTransactionStartTimestamp(),
            pg_sys::GetCurrentTimestamp(),
        )
    };
    // One of an earlier statement: this one began without a limit.
    if begun < FIRST.get().unwrap_or(transaction) {
        return None;
    }
    let lasted = u64::try_from(now - begun).unwrap_or(0);
    // A statement that is executed again has begun its clock anew, with the old end.
    // SAFETY: a time that this process has noted.
    let left = u64::try_from(unsafe { sys::get_timeout_finish_time(STATEMENT_TIMEOUT) } - now)
        .unwrap_or(0);
    in_us(limit).map(|limit| limit.saturating_sub(lasted).min(left))
}

/// Lets the server's clock for the client's statement go on, if it had one. Before its transaction has ended.
pub fn resume_statement() {
    if statement_left_us().is_some() {
        // SAFETY: a timeout that the server has registered, and the time that it has noted for it.
        unsafe {
            sys::enable_timeout_at(
                STATEMENT_TIMEOUT,
                sys::get_timeout_finish_time(STATEMENT_TIMEOUT),
            )
        }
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
