//! The errors that a client gets when its COMMIT fails, and their texts.

use super::commit_timeout::{self, Expired};
use crate::counters::End;
use crate::ddl::temporary_reads;
use crate::pg::proc;
use crate::pg::shmem::{self, RefusalCopy};
use crate::rows::contested;
use crate::transaction::statement_retry;
use crate::{cluster, machine};
use mtm_core::{Gid, NodeId, NodeSet};
use mtm_generations::NodeStatus;
use mtm_node::refusals::{GIVEN_AWAY, RECEIVER_ENDED, WORKER_ENDED};
use mtm_node::user::Obstacle;
use pgrx::{PgSqlErrorCode, ereport};

/// Why a transaction is aborted.
#[expect(clippy::large_enum_variant, reason = "one for a transaction that fails, raised at once")]
pub(super) enum Cause {
    Refused(RefusalCopy),
    LostConflict(Gid),
    LostName(Gid),
    LostPeers(NodeSet),
    Expired(Expired),
    Interrupted,
}

impl Cause {
    /// Whether it is this process' own, if its transaction went with others.
    pub(super) const fn is_own(&self) -> bool {
        match self {
            Self::LostConflict(_) | Self::LostName(_) | Self::Expired(_) | Self::Interrupted => {
                true
            }
            Self::Refused(_) | Self::LostPeers(_) => false,
        }
    }

    /// Whether its statement may find something else if it is executed again. A value that another node has already is
    /// one that `ON CONFLICT` has not seen.
    fn may_end_otherwise(&self) -> bool {
        match self {
            Self::LostConflict(_) | Self::LostPeers(_) => true,
            Self::Refused(refusal) => [b"40001", b"23505", b"23P01"].contains(&&refusal.sqlstate),
            Self::LostName(_) | Self::Expired(_) | Self::Interrupted => false,
        }
    }

    /// The words of a refusal that may not be for a transaction under way.
    fn lasting_reason(&self) -> Option<String> {
        let Self::Refused(refusal) = self else { return None };
        let message = refusal.message.as_str();
        (message != contested::LOST).then(|| format!("{message} {}", refusal.detail.as_str()))
    }

    /// Whether it was too large to be announced again.
    pub(super) fn is_given_away(&self) -> bool {
        matches!(self, Self::Refused(refusal) if refusal.message.as_str() == GIVEN_AWAY)
    }

    /// Whether it has nothing to do with the transaction, and is over soon: a node or one of its processes has gone.
    pub(super) fn passes(&self) -> bool {
        match self {
            Self::LostPeers(_) => true,
            Self::Refused(refusal) => {
                refusal.sqlstate == *b"40001"
                    && [WORKER_ENDED, RECEIVER_ENDED].contains(&refusal.message.as_str())
            }
            _ => false,
        }
    }
}

/// The ERROR of a transaction that is rolled back on every node.
pub(super) fn raise_rolled_back(gid: Gid, cause: Option<Cause>) -> ! {
    let conflict = match &cause {
        Some(Cause::LostConflict(_) | Cause::LostName(_)) => true,
        Some(Cause::Refused(refusal)) => refusal.sqlstate == *b"40001",
        _ => false,
    };
    if !conflict {
        shmem::counters().ended(End::RolledBack);
    } else if !shmem::row_locks(|locks| locks.lost(proc::my_procno() as usize)) {
        // One that had taken the risk with an optimistic lock is no conflict that anybody could avoid.
        shmem::counters().ended(End::Conflict);
    }
    if let Some(winner) = cause.as_ref().and_then(winner) {
        shmem::counters().lost(winner);
    }
    if let Some(Cause::Refused(refusal)) = &cause {
        temporary_reads::explain_refusal(refusal.message.as_str(), refusal.detail.as_str());
    }
    if cause.as_ref().is_none_or(Cause::may_end_otherwise) && !proc::interrupted() {
        statement_retry::instead_of_error(cause.as_ref().and_then(Cause::lasting_reason));
    }
    match cause {
        Some(Cause::Refused(refusal)) => raise_refusal(gid, &refusal),
        Some(Cause::LostConflict(winner)) => raise_conflict(gid, winner),
        Some(Cause::LostName(winner)) => {
            super::prepare_transaction::raise_taken(Obstacle::Busy(winner))
        }
        Some(Cause::LostPeers(lost)) => raise_lost(gid, lost),
        Some(Cause::Expired(expired)) => commit_timeout::raise(gid, expired),
        Some(Cause::Interrupted) | None => proc::check_interrupts(),
    }
    ereport!(
        ERROR,
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "could not commit: the transaction was aborted",
        format!("Transaction {gid} was rolled back on every node.")
    );
}

/// The node whose transaction this one lost against, as far as it is known here.
pub(super) fn winner(cause: &Cause) -> Option<NodeId> {
    match cause {
        Cause::LostConflict(winner) | Cause::LostName(winner) => Some(winner.origin),
        Cause::Refused(refusal) => {
            // Another node's detail ends as that of `raise_conflict` does.
            let (_, node) = refusal.detail.as_str().rsplit_once(" of node ")?;
            NodeId::new(node.trim_end_matches('.').parse().ok()?)
        }
        _ => None,
    }
}

fn raise_lost(gid: Gid, lost: NodeSet) -> ! {
    let what = if lost.is_empty() {
        "the members of the cluster changed".to_owned()
    } else {
        format!("connection to node {} was lost", list(lost))
    };
    ereport!(
        ERROR,
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!("could not commit: {what}"),
        format!("Transaction {gid} was rolled back because not every node could confirm it.")
    );
}

/// The client cannot be told: others decide, now or later.
pub(super) fn raise_unknown(gid: Gid, cause: Option<Cause>) -> ! {
    shmem::counters().ended(End::Unknown);
    let why = match cause {
        Some(Cause::LostPeers(lost)) if !lost.is_empty() => {
            format!("Connection to node {} was lost.", list(lost))
        }
        _ => "The members of the cluster changed while it waited.".to_owned(),
    };
    ereport!(
        ERROR,
        PgSqlErrorCode::ERRCODE_TRANSACTION_RESOLUTION_UNKNOWN,
        format!("the outcome of transaction {gid} is not known"),
        format!("{why} The members of the new generation decide whether it is committed.")
    );
}

/// Numbers of nodes, for a message.
pub(super) fn list(nodes: NodeSet) -> String {
    nodes.iter().map(|node| node.to_string()).collect::<Vec<_>>().join(", ")
}

fn raise_conflict(gid: Gid, winner: Gid) -> ! {
    /// The winner's origin was asked when the abort began, so that the answer is here as a rule. The winner waits meanwhile.
    const PATIENCE_US: u64 = 50_000;
    let application = super::winners::await_application(PATIENCE_US);
    let wanted = shmem::node(|state| state.mine().lost_over);
    let (message, detail) = super::refusal_text::for_client(
        b"40001",
        contested::LOST,
        &contested::detail(gid, winner, &application, wanted),
    );
    ereport!(ERROR, PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE, message, detail);
}

fn raise_refusal(gid: Gid, refusal: &RefusalCopy) -> ! {
    let state = core::str::from_utf8(&refusal.sqlstate).unwrap_or("XX000");
    let (message, detail) = super::refusal_text::for_client(
        &refusal.sqlstate,
        refusal.message.as_str(),
        refusal.detail.as_str(),
    );
    let space = if detail.is_empty() { "" } else { " " };
    let detail = format!("{detail}{space}Node {} refused transaction {gid}.", refusal.from);
    // What a function of a table does not find there, or may not use: see `rows::function_rights`.
    if matches!(state, "42501" | "42883" | "42P01" | "42704") {
        let hint = if state == "42704" {
            // Among these is a setting that only the writer's session has.
            "Of this session's settings, functions of indexes have only custom ones on other nodes. If one \
             needs more, give it its own: ALTER FUNCTION ... SET name = ..., or SET search_path = ..."
        } else {
            "If a function of an index needs it, tell the function where to look: \
             ALTER FUNCTION ... SET search_path = ..."
        };
        crate::report::error(crate::pg::bgworker::code(state), message, &detail, hint)
    }
    crate::pg::bgworker::raise(state, &message, &detail)
}

/// The ERROR of a transaction for which there is no room, with what is in its way.
pub(super) fn refuse_without_room() -> ! {
    let oldest = machine::look(|node| node.oldest_unfinished()).flatten();
    let detail = oldest.map_or_else(
        || "A member lags behind and keeps finished ones from being forgotten.".to_owned(),
        |(gid, nodes)| {
            format!("The oldest one of this node, {gid}, is not finished on nodes {nodes}.")
        },
    );
    crate::report::error(
        PgSqlErrorCode::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED,
        "too many transactions of the cluster are unfinished or not forgotten yet",
        &detail,
        "There, SELECT *, pg_blocking_pids(pid) FROM mtm.undecided says what each waits for and who is in its way. \
         multimaster.max_transactions is the number of slots.",
    )
}

/// An ERROR if this node is not ONLINE, and will not be in a moment.
pub(crate) fn refuse_unless_online() {
    if let Err(state) = cluster::await_online() {
        let status = state.map_or(NodeStatus::Disabled, |state| state.status);
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
            format!("[multimaster] node is not online: current status \"{status}\""),
            format!("The transaction was rolled back: {}.", cluster::status_reason())
        );
    }
}
