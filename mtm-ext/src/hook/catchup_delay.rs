//! A member's side of flow control: sessions wait after their commits while a node that catches up asks for it
//! (specs/adr/0132).

use crate::pg::{proc, shmem};
use crate::{cluster, guc, report};
use core::cell::Cell;
use core::sync::atomic::Ordering;
use mtm_core::{Instant, NodeId};
use mtm_node::flow_control;

/// The server waits for no less; shorter delays are added up.
const LEAST_WAIT_US: u64 = 1_000;
/// The log tells of a request if the one before is so old.
const NEWS_US: u64 = 60_000_000;

/// What an administrator can do about it.
pub const ADVICE: &str =
    "It ends when that node is online. multimaster.max_catchup_delay limits it.";

thread_local! {
    /// What this session has yet to wait, in microseconds.
    static OWED_US: Cell<u64> = const { Cell::new(0) };
}

/// `node` asks for this delay, as it does with each heartbeat.
pub fn take_request(node: NodeId, delay_us: u64) {
    let (peer, now) = (shmem::peer(node), proc::now());
    peer.delay_us.store(delay_us, Ordering::Release);
    let before = Instant(peer.delay_asked_us.swap(now.0, Ordering::AcqRel));
    if (before.0 == 0 || now.since(before) > NEWS_US) && asked().is_some() {
        let what = format!("multimaster: commits are delayed so that node {node} can catch up");
        report::log(what, ADVICE);
    }
}

/// For whom commits are delayed here, and by how many microseconds.
pub fn asked() -> Option<(NodeId, u64)> {
    let delay_of = |node| {
        let peer = shmem::peer(node);
        let age_us = proc::now().since(Instant(peer.delay_asked_us.load(Ordering::Acquire)));
        let us = peer.delay_us.load(Ordering::Acquire).min(guc::max_catchup_delay_us());
        (us > 0 && age_us <= cluster::recv_timeout_us()).then_some((node, us))
    };
    shmem::header().left_out_set().iter().filter_map(delay_of).max_by_key(|(_, us)| *us)
}

/// This session has committed a transaction of the cluster with so many `bytes` of log.
pub(super) fn charge(bytes: u64) {
    OWED_US.set(asked().map_or(0, |(_, us)| OWED_US.get() + flow_control::delay_for(bytes, us)));
}

/// Waits for what was charged. The transaction is committed and has no locks any more: nothing here may fail.
pub fn wait() {
    if OWED_US.get() < LEAST_WAIT_US {
        return;
    }
    let until = proc::now().plus_us(OWED_US.get() - OWED_US.get() % LEAST_WAIT_US);
    OWED_US.set(OWED_US.get() % LEAST_WAIT_US);
    while let left_us @ 1.. = until.since(proc::now())
        && !proc::interrupted()
        && proc::wait_committed(left_us)
    {}
    // The server would report as failed what is committed.
    proc::forget_late_cancel();
}
