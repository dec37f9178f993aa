//! The cluster works while a majority lives: a minority is lost as it heals, and stays away until the others have settled
//! everything and committed again.

use super::{Event, World, node};
use crate::plan::Fault;
use mtm_core::NodeSet;

/// Rows that only the majority's transactions write.
const MAJORITY_ROW: u8 = 230;
/// In this time after the healing, most nodes elect or recover.
const LOST_WITHIN_US: u64 = 400_000;

impl World {
    /// Chooses who is lost, and when.
    pub(super) fn choose_minority(&mut self) {
        if !self.plan.loses_a_minority() {
            return;
        }
        let nodes = self.hosts.len();
        while self.absent.iter().count() < (nodes - 1) / 2 {
            let i = self.rng.below(nodes as u64) as usize;
            if self.absent.insert(node(i)) {
                let us = self.rng.below(2) * self.rng.below(LOST_WITHIN_US);
                self.after(us, Event::Loss(i));
            }
        }
    }

    /// Its connections end, or it falls silent.
    pub(super) fn lose(&mut self, i: usize) {
        if self.absent.contains(node(i)) {
            let fault = if self.rng.chance(50) { Fault::Crash(i) } else { Fault::Freeze(i) };
            self.fault(fault);
        }
    }

    /// The places of those who must work together now.
    pub(super) fn present(&self) -> Vec<usize> {
        self.configured().difference(self.absent).iter().map(|n| n.index()).collect()
    }

    /// The majority is quiet. When each of it has committed, the others return.
    pub(super) fn probe_majority(&mut self) {
        if self.probe(MAJORITY_ROW) {
            self.coverage.majorities += 1;
            self.absent = NodeSet::EMPTY;
            self.heal();
        }
    }
}
