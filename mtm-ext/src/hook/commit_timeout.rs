//! Timeouts of a COMMIT: how long a session waits for other nodes to agree to its transaction: as long as its user
//! would let it wait on one server. `lock_timeout` counts while another node waits for a lock that the transaction
//! needs there, `statement_timeout` from the statement's begin.

use crate::pg::shmem::Backend;
use crate::pg::{lockwait, proc, timeouts};
use mtm_core::{Gid, NodeId};
use pgrx::{PgSqlErrorCode, ereport};

/// What ended the wait.
#[derive(Clone, Copy, Debug)]
pub(super) enum Expired {
    /// `lock_timeout`, by a lock on this node.
    Lock(NodeId),
    /// `statement_timeout`.
    Statement,
    /// The one who holds the lock on that node may wait for this transaction's end: an index is being
    /// built CONCURRENTLY, on all nodes at once, and each build waits for whoever writes there.
    IndexBuild(NodeId),
}

/// How long a transaction waits for a lock elsewhere while an index build waits for it here.
const INDEX_BUILD_US: u64 = 2_000_000;
/// A node that still waits says so again within this time.
const STILL_WAITS_US: u64 = 500_000;

/// Whether the wait of this process has lasted for too long.
pub(super) fn expired(place: &Backend) -> Option<Expired> {
    let by_lock = place.lock_wait.zip(timeouts::lock_us());
    if let Some(((node, waited_us, _), limit_us)) = by_lock
        && waited_us >= limit_us
    {
        return Some(Expired::Lock(node));
    }
    if let Some((node, waited_us, said)) = place.lock_wait
        && proc::now().since(said) < STILL_WAITS_US
        && waited_us >= INDEX_BUILD_US
        && lockwait::is_outwaited()
    {
        return Some(Expired::IndexBuild(node));
    }
    (timeouts::statement_left_us() == Some(0)).then_some(Expired::Statement)
}

/// How long to wait at most before looking at [`expired`] again.
pub(super) fn look_again_us(usual_us: u64) -> u64 {
    timeouts::statement_left_us().map_or(usual_us, |left| left.clamp(1000, usual_us))
}

/// Says what the server says. The transaction is rolled back on all nodes.
pub(super) fn raise(gid: Gid, expired: Expired) -> ! {
    let (code, why, detail) = match expired {
        Expired::IndexBuild(node) => {
            ereport!(
                ERROR,
                PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
                "could not serialize access due to an index that is being built",
                format!("Transaction {gid} waited for a lock on node {node}.")
            );
        }
        Expired::Lock(node) => (
            PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
            "lock",
            format!("Transaction {gid} waited for a lock on node {node}."),
        ),
        Expired::Statement => (
            PgSqlErrorCode::ERRCODE_QUERY_CANCELED,
            "statement",
            format!("Transaction {gid} waited for other nodes."),
        ),
    };
    ereport!(ERROR, code, format!("canceling statement due to {why} timeout"), detail);
}
