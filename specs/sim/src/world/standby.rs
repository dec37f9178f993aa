//! Every node may have a hot standby, which takes its place when it is dropped (specs/adr/0131).

use super::change::Heritage;
use super::{World, node};
use crate::database::{Database, Record};
use crate::planted::Driver;
use crate::trace::What;
use mtm_core::{Gid, Lsn, MAX_NODES, NodeSet, Xid};
use mtm_node::standby::{Keeping, Offer};

/// An offer, and what the node knew of the others then.
#[derive(Clone, Debug)]
struct Offered {
    offer: Offer,
    configured: NodeSet,
    known: Vec<bool>,
}

/// What a node and its standby have of each other.
#[derive(Clone, Debug)]
pub(crate) struct Standby {
    /// In the node's memory.
    keeping: Keeping,
    /// On its way to the standby.
    offered: Option<Offered>,
    /// On the standby's disk, with the node's log up to there.
    kept: Option<Offered>,
}

impl Default for Standby {
    fn default() -> Self {
        Self { keeping: Keeping::NONE, offered: None, kept: None }
    }
}

impl Standby {
    /// The node has crashed.
    pub(crate) fn forget(&mut self) {
        (self.keeping, self.offered) = (Keeping::NONE, None);
    }
}

impl World {
    /// The standby asks its node, or has got an answer and the log up to there. Both may be lost.
    pub(super) fn follow(&mut self, i: usize) {
        if !self.plan.standbys {
            return;
        }
        let (roll, now) = (self.rng.below(8), self.now);
        let configured = self.current(i).generation.configured.nodes;
        let host = &mut self.hosts[i];
        match roll {
            0..=2 => {
                let has = host.standby.kept.as_ref().map_or(0, |kept| kept.offer.number);
                let mut finished = [Lsn(0); MAX_NODES as usize];
                for (place, at) in finished.iter_mut().zip(&host.finished) {
                    *place = Lsn(*at as u64);
                }
                let end = Lsn(host.db.flushed as u64);
                let offer = host.standby.keeping.ask(1, has, finished, end, now);
                let known = host.known.clone();
                host.standby.offered = offer.map(|offer| Offered { offer, configured, known });
            }
            3 => host.standby.offered = None,
            _ => {
                if let Some(offered) = host.standby.offered.take() {
                    host.standby.kept = Some(offered);
                }
            }
        }
    }

    /// This node has finished so much of a peer's log; what it confirms its standby has, too.
    pub(super) fn confirm_to(&mut self, i: usize, peer: usize, finished: usize) {
        let ignored = self.neglects(Driver::StandbyIgnored);
        let (now, host) = (self.now, &mut self.hosts[i]);
        host.finished[peer] = finished;
        if !self.plan.standbys {
            host.confirmed[peer] = finished;
            return;
        }
        let confirmed =
            host.standby.keeping.confirm(node(peer), Lsn(finished as u64), now).0 as usize;
        let confirmed = if ignored { finished } else { confirmed };
        host.confirmed[peer] = host.confirmed[peer].max(confirmed);
    }

    /// A dropped node whose standby can take its place. It is stopped, if it still runs.
    pub(super) fn heir(&mut self) -> Option<usize> {
        if !self.plan.standbys {
            return None;
        }
        let configured = self.configured();
        let ignored = self.neglects(Driver::StandbyIgnored);
        let ready = |i: &usize| {
            let host = &self.hosts[*i];
            let Some(kept) = &host.standby.kept else { return false };
            let members = configured.iter().filter(|peer| self.hosts[peer.index()].born);
            let has = |peer: mtm_core::NodeId| {
                let confirmed = host.confirmed[peer.index()] as u64;
                kept.configured.contains(peer) && (ignored || confirmed <= kept.offer.place(peer).0)
            };
            host.born && !configured.contains(node(*i)) && members.into_iter().all(has)
        };
        let lost = (0..self.hosts.len()).find(ready)?;
        self.crash(lost);
        Some(lost)
    }

    /// Whether node `d` could recover from a standby that it makes a node now. Somebody must: that one may be
    /// the only donor soon (specs/adr/0112).
    pub(super) fn may_promote(&self, d: usize) -> bool {
        self.neglects(Driver::StandbyUnread) || self.has_finished(d, self.current(d).generation.num)
    }

    /// The standby of a lost node becomes node `n`, in the present generation of node `d`.
    pub(super) fn promote(&mut self, n: usize, lost: usize, d: usize) {
        self.tell(|| What::Note(n, format!("was the standby of n{}", lost + 1)));
        let Some(kept) = self.hosts[lost].standby.kept.take() else { return };
        let flushed = self.hosts[lost].db.flushed;
        let has = self.rng.between(kept.offer.end.0, flushed as u64) as usize;
        let wal = self.hosts[lost].db.wal[..has].to_vec();
        let mut copy = Database { wal: wal.clone(), flushed: has, ..Database::default() };
        copy.crash(has);
        let forgotten = wal.iter().rev().find_map(|record| match record {
            Record::Syncpoint(below, stragglers) => Some((*below, stragglers.clone())),
            // A clone is born with one, and may have written no syncpoint yet.
            Record::Checkpoint { forgotten, remembered, stragglers, .. } => {
                let is_passed = |gid: &Gid| *stragglers && gid.xid < forgotten[gid.origin.index()];
                Some((
                    *forgotten,
                    remembered.iter().map(|(gid, _)| *gid).filter(is_passed).collect(),
                ))
            }
            _ => None,
        });
        let nothing = || ([Xid(0); MAX_NODES as usize], Vec::new());
        let (forgotten, stragglers) = forgotten.unwrap_or_else(nothing);
        let confirmed = self.hosts[lost].confirmed.clone();
        self.coverage.promoted += 1;
        self.bear(
            n,
            d,
            Heritage {
                wal,
                committed: copy.committed,
                forgotten,
                stragglers,
                confirmed,
                known: kept.known,
                of: (!self.neglects(Driver::StandbyUnread)).then_some(d),
            },
        );
    }
}
