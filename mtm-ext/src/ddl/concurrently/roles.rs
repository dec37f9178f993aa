//! Whose statement it is. Steps name these roles, and between two transactions their names may be given to others.
//!
//! So each node keeps their numbers. A lock for the whole statement would keep the renaming waiting with a snapshot, for
//! which the statement waits.

use crate::ddl::context::lock_name;
use crate::pg::catalog::role_name;
use crate::pg::parse::c_text;
use crate::report;
use mtm_logrep::ddl::Statement;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Oid};

const LOCK: pg_sys::LOCKMODE = pg_sys::AccessShareLock.cast_signed();

/// The session's user and the current one. All is done inside a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Roles([Oid; 2]);

impl Roles {
    pub(super) fn current() -> Self {
        // SAFETY: variables of this process.
        Self(unsafe { [pg_sys::GetSessionUserId(), pg_sys::GetUserId()] })
    }

    /// Those that have a step's names now.
    pub(super) fn named_in(step: &Statement) -> Option<Self> {
        // SAFETY: catalog look-ups, which give 0 for a role that is missing.
        let find = |name: &[u8]| unsafe { pg_sys::get_role_oid(c_text(name).as_ptr(), true) };
        let roles = [find(&step.session_user), find(&step.current_user)];
        (!roles.contains(&pg_sys::InvalidOid)).then_some(Self(roles))
    }

    /// The step with the names that they have now.
    pub(super) fn put_into(self, step: &Statement) -> Statement {
        let [session_user, current_user] = self.0.map(role_name);
        Statement { session_user, current_user, ..step.clone() }
    }

    /// They keep their names on all nodes until the transaction ends, or until [`Self::unlock`].
    pub(super) fn lock(self) {
        self.0.into_iter().for_each(lock_name);
    }

    pub(super) fn unlock(self) {
        for role in self.0 {
            // SAFETY: the server counts how often a lock was taken; this is the one of `lock`.
            unsafe { pg_sys::UnlockSharedObject(pg_sys::AuthIdRelationId, role, 0, LOCK) };
        }
    }

    /// An ERROR unless their names have `found` them.
    pub(super) fn require(self, found: Option<Self>) {
        if found != Some(self) {
            renamed();
        }
    }
}

/// The ERROR for names that may be others' by now.
pub(super) fn renamed() -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "the statement's role was renamed meanwhile",
        "",
        "",
    )
}
