//! Lets the server's errors pass frames of ours with all their fields. The guards of pgrx raise them anew, without their
//! context and the names of constraints, tables and types.

use pgrx::pg_sys;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

/// The server's functions without the guard that turns their errors into panics.
mod server {
    unsafe extern "C-unwind" {
        /// `utils/elog.h`.
        pub(super) fn pg_re_throw();
    }
}

/// An error that the server still has on its stack.
struct Pending;

/// Calls functions of the server that have no guard. After an ERROR, frames are unwound up to [`pass`].
///
/// # Safety
/// Within that, with no guard in between, and nothing that calls the server when it is dropped. `body` has nothing to drop,
/// and does not panic.
pub unsafe fn call<R: Copy>(body: impl FnOnce() -> R) -> R {
    let mut result = None;
    // SAFETY: as PG_TRY does; the caller's promise lets the server jump over the frames of `body`.
    unsafe {
        let outer = (pg_sys::PG_exception_stack, pg_sys::error_context_stack);
        cee_scape::call_with_sigsetjmp(false, |here| {
            pg_sys::PG_exception_stack = core::ptr::from_ref(here).cast_mut().cast();
            result = Some(body());
            0
        });
        (pg_sys::PG_exception_stack, pg_sys::error_context_stack) = outer;
    }
    result.unwrap_or_else(|| resume_unwind(Box::new(Pending)))
}

/// Runs `body` as a function with `#[pg_guard]`, and lets errors of [`call`] go on as they are.
///
/// # Safety
/// For a plain frame that the server has called.
pub unsafe fn pass<R: Copy>(body: impl FnOnce() -> R) -> R {
    let caught = || match catch_unwind(AssertUnwindSafe(body)) {
        Ok(result) => Some(result),
        Err(panic) if panic.is::<Pending>() => None,
        Err(panic) => resume_unwind(panic),
    };
    // SAFETY: the caller's promise; nothing is left to drop here, either.
    unsafe {
        pg_sys::panic::pgrx_extern_c_guard(caught).unwrap_or_else(|| {
            server::pg_re_throw();
            unreachable!("the server has jumped to its next handler")
        })
    }
}
