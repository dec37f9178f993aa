//! The side of flow control of a node that catches up: what delay it asks the members for (specs/adr/0132).

use crate::pg::{proc, shmem};
use crate::{guc, report};
use core::sync::atomic::Ordering;
use mtm_core::{Lsn, NodeId};
use mtm_node::flow_control::{Controller, Progress};

/// Of the replay that runs, and its donor.
#[derive(Default)]
pub(super) struct FlowControl(Option<(NodeId, Controller)>);

impl FlowControl {
    /// `replay` names the donor, and whether this node is near it, while this node replays in order to be included.
    pub(super) fn turn(&mut self, replay: Option<(NodeId, bool)>) {
        self.0.take_if(|(of, _)| replay.is_none_or(|(donor, _)| donor != *of));
        let delay_us = replay.map_or(0, |(donor, is_near)| self.step(donor, is_near));
        shmem::header().wanted_delay_us.store(delay_us, Ordering::Release);
    }

    fn step(&mut self, donor: NodeId, is_near: bool) -> u64 {
        let peer = shmem::peer(donor);
        let [replayed, end] =
            [&peer.received_lsn, &peer.log_end].map(|lsn| Lsn(lsn.load(Ordering::Acquire)));
        let now = Progress { at: proc::now(), replayed, end, is_near };
        let (_, controller) = self.0.get_or_insert_with(|| (donor, Controller::new(now)));
        let rested = controller.rests(now.at);
        let delay_us = controller.step(now, guc::max_catchup_delay_us());
        if !rested && controller.rests(now.at) {
            report::warning(
                "multimaster: this node does not catch up, though the others delay their commits",
                "They write faster than it replays. It ceases to ask for the delay, and tries again in five minutes.",
                "Write less for a while, or raise multimaster.max_catchup_delay on all nodes.",
            );
        }
        delay_us
    }
}
