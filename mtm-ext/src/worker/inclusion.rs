//! Keeps the pause short in which all commits wait for a node that is included (specs/adr/0133).

use super::flow_control::FlowControl;
use crate::pg::{proc, shmem, slots, wal, walwake};
use crate::{cluster, health, machine, report};
use core::sync::atomic::Ordering;
use mtm_core::{Lsn, MAX_NODES, NodeId, NodeSet};
use mtm_generations::{Input, StatusInGeneration};
use mtm_node::inclusion::{Distance, Lag, Return};

/// A node that lacks the log of no more seconds than these will ask soon.
const SOON: u64 = 15;
/// Less log in a second is read again in no time.
const BUSY: u64 = 128 * 1024;

/// The side of the node that returns.
#[derive(Default)]
pub(super) struct Inclusion {
    back: Return,
    /// From whom it replayed when the lags were measured.
    donor: Option<NodeId>,
    lags: [Lag; MAX_NODES as usize],
    flow_control: FlowControl,
    /// What the machine was told.
    caught_up: bool,
}

impl Inclusion {
    /// This `donor` of a node that is no member, or one of the `usable` ones whose stream would begin anew much faster.
    pub(super) fn best_donor(&mut self, donor: NodeId, usable: NodeSet) -> NodeId {
        let pinned = |node| shmem::peer(node).pinned.load(Ordering::Acquire).checked_sub(1);
        let Some(bytes) = pinned(donor) else { return donor };
        let others = usable.without(donor).iter().filter_map(|node| Some((node, pinned(node)?)));
        let Some(better) = self.back.better_donor(proc::now(), bytes, others) else { return donor };
        report::log(
            format!("multimaster: catches up from node {better} instead of node {donor}"),
            &format!(
                "Commits of node {donor} would wait while {} MB of its WAL are decoded again. A transaction may be open there.",
                bytes >> 20
            ),
        );
        better
    }

    /// Tells the machine whether to ask for inclusion, and the members what delay that needs.
    pub(super) fn turn(&mut self, status: StatusInGeneration, donor: Option<NodeId>) {
        if status == StatusInGeneration::Online {
            self.back = Return::default();
            // Members hear no more of it, and it will be old by the next time.
            shmem::header().peers.iter().for_each(|peer| peer.pinned.store(0, Ordering::Release));
        }
        let replays = |donor: NodeId| shmem::peer(donor).replaying.load(Ordering::Acquire) != 0;
        let donor = donor.filter(|donor| status == StatusInGeneration::Dead && replays(*donor));
        // Streams have begun anew.
        if core::mem::replace(&mut self.donor, donor) != donor {
            self.lags = Default::default();
        }
        let distances = donor.map(|donor| self.distances(donor));
        // Nobody waits for a node that would stay out anyway.
        let returns_by = donor.zip(distances).filter(|_| !health::is_unfit());
        self.flow_control
            .turn(returns_by.map(|(donor, (to_donor, _))| (donor, to_donor == Distance::Near)));
        let farthest = distances.map_or(Distance::Far, |(_, farthest)| farthest);
        let caught_up = self.back.asks(proc::now(), farthest);
        if core::mem::replace(&mut self.caught_up, caught_up) != caught_up {
            machine::generation(Input::CaughtUp(caught_up));
        }
    }

    /// How far this node is from its donor, and from the farthest peer.
    fn distances(&mut self, donor: NodeId) -> (Distance, Distance) {
        let (mut to_donor, mut farthest) = (Distance::Far, Distance::Near);
        for node in cluster::connected().intersection(shmem::header().peers_set()).iter() {
            let peer = shmem::peer(node);
            let [received, end] =
                [&peer.received_lsn, &peer.log_end].map(|lsn| Lsn(lsn.load(Ordering::Acquire)));
            let distance = self.lags[node.index()].step(proc::now(), received, end);
            if node == donor {
                to_donor = distance;
            }
            // This node's own commits would wait for that.
            let back = if slots::decodes_again(node) { Distance::Slow } else { Distance::Near };
            farthest = farthest.max(distance).max(back);
        }
        (to_donor, farthest.max(to_donor))
    }
}

/// The side of a member, whose log has grown from `before` to `end` in a second.
///
/// A node that is included begins its streams anew, and commits wait while they read old log again: from the last list of
/// running transactions on, which the server writes only every 15 s. Nor does it ask before it has read to the end of what
/// is durable, and that may lie within a record of an open transaction.
pub(super) fn prepare_for_newcomers(before: Lsn, end: Lsn) {
    let grown = end.0.saturating_sub(before.0);
    let mut returning =
        shmem::header().left_out_set().iter().filter(|node| cluster::is_linked(*node)).peekable();
    if returning.peek().is_none() {
        return;
    }
    let comes_soon = |node| {
        slots::confirmed_by(node)
            .is_some_and(|confirmed| end.0.saturating_sub(confirmed.0) / grown <= SOON)
    };
    if grown > BUSY && returning.any(comes_soon) || wal::flushed() < before {
        walwake::flush_for_streams(wal::list_running());
    }
}
