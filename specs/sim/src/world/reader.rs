//! Readers who wait for what their node has promised to commit (specs/adr/0123).

use super::host::Host;
use super::{Op, World};
use crate::planted::Driver;
use mtm_core::{Gid, Instant};
use mtm_node::{Input, Node};
use std::collections::{BTreeMap, BTreeSet};

/// Who has waited for so long asks the origin.
const ASKS_US: u64 = 5_000;

/// What was promised when a reader came, and whether it was decided already.
type Promise = (Gid, bool);

/// A reader who waits. What it sees was settled when it came, but for what was promised.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Reader {
    /// When it came, by its node's clock.
    came: Instant,
    /// Its place in [`Readers::left`].
    number: usize,
}

/// The readers who wait on a host.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct Readers {
    /// Who waits for each promise, in the order in which they came. Nobody goes on before the first one, so most steps
    /// need no look at the others.
    queues: BTreeMap<Promise, Vec<Reader>>,
    /// For how many promises each reader still waits.
    left: Vec<usize>,
}

impl Readers {
    fn push(&mut self, came: Instant, promised: &[Promise]) {
        let reader = Reader { came, number: self.left.len() };
        self.left.push(promised.len());
        for one in promised {
            let queue = self.queues.entry(*one).or_default();
            queue.insert(queue.partition_point(|other| other.came <= came), reader);
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

impl Host {
    /// Whether a reader who comes now waits for the transaction.
    pub(crate) fn promises(&mut self, gid: &Gid) -> bool {
        Node::new(&mut self.core, &mut self.slots).promised().contains(gid)
    }
}

impl World {
    /// Whoever announces a transaction may have seen all that is committed where it runs.
    pub(super) fn note_seen(&mut self, i: usize, gid: Gid) {
        if self.plan.readers_wait {
            let host = &self.hosts[i];
            let seen = self.oracle.pending.iter().filter(|gid| host.shows(gid)).copied();
            let seen: Vec<Gid> = seen.collect();
            if !seen.is_empty() {
                self.oracle.saw.insert(gid, seen);
            }
        }
    }

    /// What somebody misses who reads on this host as from now on: what was acknowledged, or what was seen by
    /// a transaction that it sees.
    pub(super) fn missed_by_who_waits(&mut self, x: usize) -> Option<Gid> {
        let host = &mut self.hosts[x];
        let mut machine = Node::new(&mut host.core, &mut host.slots);
        let promised = machine.promised();
        let (host, oracle) = (&self.hosts[x], &mut self.oracle);
        let sees = |gid: &Gid| host.shows(gid) || promised.contains(gid);
        if let Some(gid) = oracle.acknowledged.iter().find(|gid| !sees(gid)) {
            return Some(*gid);
        }
        let pending = &oracle.pending;
        oracle.saw.retain(|_, seen| {
            seen.retain(|gid| pending.contains(gid));
            !seen.is_empty()
        });
        let without = |(gid, seen): (&Gid, &Vec<Gid>)| {
            let lacks = seen.iter().find(|cause| !sees(cause)).filter(|_| host.shows(gid))?;
            Some(format!("readers on n{} see {gid} and not {lacks}, which it had seen", x + 1))
        };
        if let Some(what) = oracle.saw.iter().find_map(without) {
            oracle.violated("SeesCauses", what);
        }
        let decided = |gid: Gid| (gid, oracle.commits.contains_key(&gid));
        let promised: Vec<Promise> = promised.into_iter().map(decided).collect();
        // Of all who come while a transaction is promised the first one is the first to go on without it, and of
        // those who must not, the first one after the decision.
        let readers = &self.hosts[x].readers;
        let is_first = |one: &Promise| !readers.queues.contains_key(one);
        let new: Vec<Gid> = promised.iter().filter(|one| is_first(one)).map(|one| one.0).collect();
        if !new.is_empty() {
            let came = self.local(x);
            let host = &mut self.hosts[x];
            host.readers.push(came, &promised);
            self.coverage.readers_waited += 1;
            // Where a broken rule lets everybody pass, each question would bring new readers, and these more questions.
            let machine = Node::new(&mut host.core, &mut host.slots);
            if new.iter().any(|gid| machine.awaits(gid, came)) {
                self.op(x, ASKS_US, Op::ReadersAsk);
            }
        }
        None
    }

    /// Who waits goes on without what is not decided: nobody may have seen it or been told of it before.
    pub(super) fn check_waiting(&mut self, x: usize) {
        let host = &mut self.hosts[x];
        let mut machine = Node::new(&mut host.core, &mut host.slots);
        let Readers { queues, left } = &mut host.readers;
        let (mut passed, mut goes_on) = (Vec::new(), false);
        queues.retain(|promise @ (gid, _), queue| {
            let done = queue.iter().take_while(|one| !machine.awaits(gid, one.came)).count();
            if done == 0 {
                return true;
            }
            if machine.promised().contains(gid) {
                passed.extend(core::iter::repeat_n(*promise, done));
            }
            for reader in queue.drain(..done) {
                left[reader.number] -= 1;
                goes_on |= left[reader.number] == 0;
            }
            !queue.is_empty()
        });
        self.coverage.readers_passed += passed.len() as u64;
        if let Some((gid, _)) = passed.iter().find(|(_, decided)| *decided) {
            let what = format!("a reader on n{} did not wait for {gid}, decided before", x + 1);
            self.oracle.violated("ReadsAcknowledged", what);
        }
        if goes_on && self.neglects(Driver::SnapshotAgain) {
            let host = &self.hosts[x];
            let lacks = |(gid, seen): (&Gid, &Vec<Gid>)| {
                let lacks = seen.iter().find(|cause| !host.shows(cause))?;
                host.shows(gid).then(|| format!("a reader sees {gid} and not {lacks}"))
            };
            if let Some(what) = self.oracle.saw.iter().find_map(lacks) {
                self.oracle.violated("SeesCauses", what);
            }
        }
    }

    /// Who has waited for a while asks the transactions' origins, and again now and then.
    pub(super) fn readers_ask(&mut self, x: usize) {
        let awaited: BTreeSet<Gid> = self.hosts[x].readers.queues.keys().map(|one| one.0).collect();
        for gid in awaited {
            self.feed(x, Input::ReaderWaits(gid));
        }
    }
}
