//! Transactions that were open while their node was left out. Others may have had their locks meanwhile, and no vote would
//! tell: a replay takes only the locks of what it changes.

use crate::pg::callbacks::About;
use crate::pg::{proc, shmem, sqlrun, xact};
use crate::report;
use core::cell::Cell;
use core::sync::atomic::Ordering;
use mtm_core::LocalXid;
use pgrx::PgSqlErrorCode;

thread_local! {
    /// How many of this node's returns are known to have taken no lock from the running transaction.
    static RETURNS: Cell<u64> = const { Cell::new(0) };
}

/// An ERROR before such a transaction reads or writes more.
pub(super) fn statement(about: &dyn Fn() -> About) {
    if are_lost() && !sqlrun::is_own() && about() == About::Data {
        refuse();
    }
}

/// An ERROR before it is announced, or joins a group. From then on the leader answers for all, as the oldest.
pub(super) fn commit(xid: LocalXid) {
    if shmem::header().is_before_return(xid) || are_lost() {
        refuse();
    }
}

fn are_lost() -> bool {
    let returns = shmem::header().returns.load(Ordering::Acquire);
    let are_lost = returns != RETURNS.get()
        && shmem::row_locks(|locks| locks.has_lost_locks(proc::my_procno() as usize));
    if !are_lost {
        RETURNS.set(returns);
    }
    are_lost
}

fn refuse() -> ! {
    // An ERROR might disable a subscription.
    let raise = if xact::is_subscriber() { report::fatal } else { report::error };
    raise(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "could not serialize access: this node was away while the transaction had locks",
        "Transactions of other nodes may have had them meanwhile.",
        "Try the transaction again.",
    )
}
