//! Holding cancels and terminations back.

use pgrx::pg_sys;

/// From here on no interrupt is handled, until [`resume_interrupts`].
pub fn hold_interrupts() {
    // SAFETY: a counter of this process. An ERROR resets it.
    unsafe { pg_sys::InterruptHoldoffCount += 1 }
}

/// Ends what [`hold_interrupts`] began.
pub fn resume_interrupts() {
    // SAFETY: as above.
    unsafe { pg_sys::InterruptHoldoffCount = pg_sys::InterruptHoldoffCount.saturating_sub(1) }
}

/// Does what must not be left half done. The server also looks at interrupts after each line that it logs.
pub fn without_interrupts<R>(work: impl FnOnce() -> R) -> R {
    hold_interrupts();
    let result = work();
    resume_interrupts();
    result
}
