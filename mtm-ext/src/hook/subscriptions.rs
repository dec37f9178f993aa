//! Workers of subscriptions. They give no statements, so all is looked at when they commit.

use super::access;
use crate::pg::{shmem, sqlrun, xact};
use crate::transaction::{subscription_progress, writes_past_cluster};
use crate::{cluster, ddl, report};
use core::cell::Cell;
use core::sync::atomic::Ordering;
use mtm_core::GenNum;
use pgrx::PgSqlErrorCode;

thread_local! {
    /// The node's last recovery when this worker began.
    static BEGAN_AFTER: Cell<Option<GenNum>> = const { Cell::new(None) };
}

/// Before each commit, also of nothing: an update of a row that this node still lacks would be skipped for good.
pub(super) fn before_commit() {
    end_on_copy();
    if !xact::is_subscriber() || !cluster::replicates() {
        return note_truncated();
    }
    subscription_progress::withhold();
    let recovered = access::last_recovery_if_serving();
    let began = BEGAN_AFTER.replace(recovered);
    if recovered.is_none() || began.is_some() && began != recovered {
        // Not an ERROR, after which the subscription may be disabled.
        report::fatal(
            PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
            "terminating logical replication worker because this node may have lacked commits",
            "The subscription goes on by itself when the node is online.",
            "",
        );
    }
    if began.is_none() {
        subscription_progress::restore();
    }
    note_truncated();
}

/// A worker's first commit comes before it takes the publisher's slot, whose changes the node would then never get.
fn end_on_copy() {
    let header = shmem::header();
    if header.copied.load(Ordering::Acquire) != 0 && xact::is_subscriber() {
        report::fatal(
            PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
            "terminating logical replication worker because this server is a copy of a node",
            "The subscription is that node's.",
            "Let the copy join, or make it a server of its own with mtm.unconfigure_node().",
        );
    }
}

/// Its TRUNCATE takes no writer's lock. Also before a PREPARE, and as `mtm_admin`: those are refused for what they have written.
pub(super) fn note_truncated() {
    if !xact::is_subscriber() || !cluster::replicates() && !writes_past_cluster::is_past() {
        return;
    }
    let mut emptied = xact::exclusively_locked_relations();
    if emptied.iter().copied().any(writes_past_cluster::has_replicated_rows) {
        if writes_past_cluster::is_past() {
            return writes_past_cluster::writes();
        }
        xact::mark_replicable();
        // A trigger may have dropped one.
        emptied.retain(|table| !sqlrun::relation_name(*table).is_empty());
        ddl::announce_truncated(&emptied);
    }
}
