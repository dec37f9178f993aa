//! What a rollback leaves of a peer's statement. The next try would find its names in use, and fail for that.

use pgrx::pg_sys;

/// After the rollback.
pub(crate) fn clear_away() {
    // SAFETY: as DEALLOCATE ALL; none of them is running, and this process names none itself.
    unsafe { pg_sys::DropAllPreparedStatements() };
    super::dblink::close_all();
}
