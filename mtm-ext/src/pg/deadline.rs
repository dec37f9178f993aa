//! A `statement_timeout` that no function can catch: the session ends if it goes on past it.

use super::{proc, sys};
use core::cell::Cell;
use pgrx::pg_sys;

/// Time for the server's own cancel to be heeded.
const GRACE_MS: i64 = 2_000;

thread_local! {
    static CLOCK: Cell<Option<sys::TimeoutId>> = const { Cell::new(None) };
}

/// It holds while this exists.
pub struct Deadline(sys::TimeoutId);

impl Deadline {
    /// `None` where statements have no limit.
    pub fn begin() -> Option<Self> {
        // SAFETY: a setting and the timeouts of this session; the handler does what handlers may do.
        unsafe {
            let limit_ms = i64::from(pg_sys::StatementTimeout);
            if limit_ms == 0 || proc::is_background_worker() {
                return None;
            }
            let clock = CLOCK.get().unwrap_or_else(|| sys::RegisterTimeout(sys::ANY_TIMEOUT, end));
            CLOCK.set(Some(clock));
            sys::enable_timeout_at(
                clock,
                pg_sys::GetCurrentTimestamp() + (limit_ms + GRACE_MS) * 1000,
            );
            Some(Self(clock))
        }
    }
}

impl Drop for Deadline {
    fn drop(&mut self) {
        // SAFETY: registered by `begin`.
        unsafe { sys::disable_timeout(self.0, false) };
    }
}

unsafe extern "C-unwind" fn end() {
    // SAFETY: the server's own handler, called from a handler.
    unsafe { sys::die(pg_sys::SIGTERM.cast_signed()) };
}
