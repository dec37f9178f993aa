//! Nodes that are added and dropped: an administrator on some node, and clones.

use super::host::Receiver;
use super::{Event, Op, World, node};
use crate::database::{Database, Record};
use crate::plan::Change;
use crate::planted::Driver;
use crate::trace::What;
use mtm_core::{GenNum, Gid, NodeId, NodeSet, Xid};
use mtm_generations as generations;
use mtm_generations::Configuration;
use mtm_node::changes::{can_do_without, has_finished};
use mtm_node::{Below, Found, Input, Node};
use std::collections::BTreeSet;

/// How often the administrator looks, and tries again.
const LOOK_US: u64 = 60_000;
/// How often he tries.
const TRIES: u64 = 30;
/// Fewer nodes shall not remain.
const LEAST: usize = 2;

/// What a new node has from another one.
pub(super) struct Heritage {
    pub(super) wal: Vec<Record>,
    pub(super) committed: BTreeSet<Gid>,
    pub(super) forgotten: Below,
    pub(super) stragglers: Vec<Gid>,
    /// From where on it needs the logs of the others, and which of them reach back to there.
    pub(super) confirmed: Vec<usize>,
    pub(super) known: Vec<bool>,
    /// Who has all of it, and is there.
    pub(super) of: Option<usize>,
}

impl World {
    /// The configuration of the cluster, as far as a running node knows it.
    pub(super) fn configuration(&self) -> Configuration {
        let running = self.hosts.iter().filter(|h| h.born);
        let known = running.map(|h| {
            let generation = h.core.membership().current().generation;
            (generation.configured.version, generation.num, generation.configured)
        });
        known.max_by_key(|(version, num, _)| (*version, *num)).map(|k| k.2).expect("there is one")
    }

    /// The configured nodes.
    pub(super) fn configured(&self) -> NodeSet {
        if self.plan.changes.is_empty() { self.all() } else { self.configuration().nodes }
    }

    /// Places of the configured nodes.
    pub(super) fn members(&self) -> Vec<usize> {
        self.configured().iter().map(|n| n.index()).collect()
    }

    /// Someone who can be asked.
    fn servant(&mut self) -> Option<usize> {
        let configured = self.configured();
        let serving: Vec<usize> = (0..self.hosts.len())
            .filter(|&i| self.serves(i) && configured.contains(node(i)))
            .collect();
        let which = self.rng.below(serving.len().max(1) as u64) as usize;
        serving.get(which).copied()
    }

    /// The administrator wants a change until it is done.
    pub(super) fn change(&mut self, which: usize, tries: u64) {
        let change = self.plan.changes[which].1;
        if self.healing || tries > TRIES {
            return;
        }
        if let Some(i) = self.servant() {
            let now = self.current(i).generation.configured;
            let wanted = match change {
                Change::Again(n) if now.nodes.contains(node(n)) => {
                    if self.renewed.contains(node(n)) {
                        return;
                    }
                    None
                }
                Change::Again(n) => match self.first_transaction(n) {
                    None => None,
                    Some(first) => {
                        self.scrap(n, first);
                        now.adding(node(n))
                    }
                },
                Change::Drop(n) if self.renewed.contains(node(n)) => return,
                Change::Add(n) if self.ever.contains(node(n)) => return,
                Change::Add(n) => now.adding(node(n)),
                Change::Drop(n) if !now.nodes.contains(node(n)) => None,
                Change::Drop(_) if now.nodes.len() <= LEAST => None,
                Change::Drop(n) if !self.can_do_without(n, now.nodes) => None,
                Change::Drop(n) => now.dropping(node(n)),
            };
            let may = |c: &Configuration| self.hosts[i].core.membership().may_configure(c);
            if let Some(wanted) = wanted.filter(may) {
                self.tell(|| What::Note(i, format!("the administrator wants {change:?}")));
                self.feed(i, Input::Generation(generations::Input::Configure(wanted)));
            }
        }
        self.after(LOOK_US, Event::Change(which, tries + 1));
    }

    /// Whether the cluster would have a way back without this node: see [`can_do_without`].
    fn can_do_without(&self, n: usize, configured: NodeSet) -> bool {
        let reads = |reader: NodeId, log: NodeId| {
            let reader = &self.hosts[reader.index()];
            reader.born && reader.known[log.index()]
        };
        can_do_without(node(n), configured, reads)
    }

    /// Where another node would go on that gets the number of this one; `None` as long as it is one of the
    /// cluster's, or a node may have anything left of it (specs/adr/0122).
    fn first_transaction(&mut self, n: usize) -> Option<Xid> {
        let configured = self.configuration();
        if configured.nodes.contains(node(n)) || !self.ever.contains(node(n)) {
            return None;
        }
        let members = self.members();
        let num = self.current(*members.first()?).generation.num;
        let mut first = Xid(1);
        for i in members {
            if !self.serves(i) || self.current(i).generation.num != num {
                return None;
            }
            let host = &mut self.hosts[i];
            let closed = Node::new(&mut host.core, &mut host.slots).closed(node(n));
            first = first.max(closed?);
        }
        Some(first)
    }

    /// The server that had this number is gone, with its disk. The next one's transactions will begin with
    /// `first`.
    fn scrap(&mut self, n: usize, first: Xid) {
        self.hosts[n].first = first;
        if self.renewed.contains(node(n)) {
            return;
        }
        self.tell(|| What::Note(n, "is gone for good".to_owned()));
        self.crash(n);
        self.renewed = self.renewed.with(node(n));
        let host = &mut self.hosts[n];
        (host.born, host.birth, host.since) = (false, None, self.queued);
        host.db = Database { keeps: self.plan.keeps, ..Database::default() };
        self.after(LOOK_US, Event::Births);
    }

    /// What is on its way from or to the server that had the number before was for that one: its connections
    /// are closed.
    pub(super) fn is_of_last_holder(&self, peers: [usize; 2], id: u64) -> bool {
        peers.iter().filter_map(|peer| self.hosts.get(*peer)).any(|host| id <= host.since)
    }

    /// Configured nodes that do not exist yet are cloned.
    pub(super) fn births(&mut self) {
        for n in 0..self.hosts.len() {
            if self.hosts[n].born || !self.ever.contains(node(n)) {
                continue;
            }
            if let Some(d) = self.servant()
                && self.current(d).generation.configured.nodes.contains(node(n))
            {
                // A standby may lack what the last holder of the number has done.
                let heir = if self.renewed.contains(node(n)) { None } else { self.heir() };
                match heir {
                    Some(_) if !self.may_promote(d) => {}
                    Some(lost) => self.promote(n, lost, d),
                    None => self.clone_from(n, d),
                }
            }
        }
        if self.hosts.iter().any(|h| !h.born) {
            self.after(LOOK_US, Event::Births);
        }
    }

    /// A new node with all that is on another one's disk, but with a state file of its own.
    fn clone_from(&mut self, n: usize, d: usize) {
        self.tell(|| What::Note(n, format!("is a clone of n{}", d + 1)));
        let from = &mut self.hosts[d];
        let machine = Node::new(&mut from.core, &mut from.slots);
        let (forgotten, stragglers) = (*machine.forgotten(), machine.stragglers().collect());
        let (mut confirmed, mut known) = (from.confirmed.clone(), from.known.clone());
        (confirmed[d], known[d]) = (from.db.flushed, true);
        let wal = from.db.wal[..from.db.flushed].to_vec();
        let committed = from.db.committed.clone();
        let of = Some(d);
        self.bear(n, d, Heritage { wal, committed, forgotten, stragglers, confirmed, known, of });
    }

    /// A new node begins with what it has of another one, in the present generation of node `d`.
    pub(super) fn bear(&mut self, n: usize, d: usize, heritage: Heritage) {
        let Heritage { wal, committed, mut forgotten, stragglers, confirmed, known, of } = heritage;
        let succeeds = self.renewed.contains(node(n));
        if succeeds {
            let place = &mut forgotten[node(n).index()];
            *place = self.hosts[n].first.max(*place);
            self.hosts[n].since = self.queued;
        }
        let elected = self.current(d);
        let mut state = generations::Record::joining(node(n), 1, elected);
        if self.neglects(Driver::CloneVouches) {
            state = generations::Record { node: node(n), ..self.hosts[d].state };
        }
        let mut wal: Vec<Record> = wal.iter().filter_map(inherited).collect();
        let base = wal.len();
        let matters =
            |gid: &&Gid| gid.xid >= forgotten[gid.origin.index()] || stragglers.contains(gid);
        let has = committed.iter().filter(matters).map(|gid| (*gid, Found::Committed));
        let lacks = stragglers.iter().copied().filter(|gid| !committed.contains(gid));
        let remembered = has.chain(lacks.map(|gid| (gid, Found::Lacking))).collect();
        let next = Xid(1);
        let (start, stragglers) = (base, !stragglers.is_empty());
        wal.push(Record::Checkpoint { start, forgotten, next, remembered, stragglers });
        let flushed = wal.len();
        let seed = self.rng.next();
        let host = &mut self.hosts[n];
        let keeps = self.plan.keeps;
        host.db = Database { wal, flushed, keeps, ..Database::default() };
        host.db.crash(flushed);
        host.state = state;
        host.states = vec![(self.now.0, state)];
        (host.confirmed, host.known) = (confirmed, known);
        (host.born, host.birth) = (true, Some((elected.generation.num, base)));
        host.life += 1;
        host.sent.clear();
        host.forget(&self.plan, seed);
        self.recount(n);
        self.restart(n);
        self.coverage.births += 1;
        for i in 0..self.hosts.len() {
            // The one it was made from has it all.
            let knows = of == Some(i) || self.neglects(Driver::CloneServesAll);
            let host = &mut self.hosts[i];
            (host.known[n], host.confirmed[n], host.finished[n]) = (knows, base, base);
            if succeeds {
                let connection = host.receivers[n].connection + 1;
                host.receivers[n] = Receiver { connection, ..Receiver::default() };
                host.catching_up = host.catching_up.filter(|(_, donor, _)| *donor != n);
            }
        }
    }

    /// A clone's log begins at its birth: it can help only who has all that it was born with. That
    /// is so once a node is ONLINE in its generation or a later one and has finished everything
    /// up to that generation: before, something that is committed in the clone may be only prepared
    /// here (specs/adr/0112).
    pub(super) fn get_to_know(&mut self, i: usize, peer: usize) -> bool {
        if self.hosts[i].known[peer] {
            return true;
        }
        let Some((birth, base)) = self.hosts[peer].birth else { return false };
        if self.has_finished(i, birth) {
            self.hosts[i].known[peer] = true;
            (self.hosts[i].confirmed[peer], self.hosts[i].finished[peer]) = (base, base);
        }
        self.hosts[i].known[peer]
    }

    /// Whether a node has all that another one can be born with in this generation.
    pub(super) fn has_finished(&self, i: usize, birth: GenNum) -> bool {
        let held = self.hosts[i].db.prepared.keys().map(|gid| gid.generation).min();
        self.serves(i) && has_finished(birth, self.current(i).generation.num, held)
    }

    /// Birth and death of a node are remembered: its number is not simply used again.
    pub(super) fn note_configured(&mut self, i: usize) {
        if !self.plan.changes.is_empty() {
            let nodes = self.current(i).generation.configured.nodes;
            self.ever = self.ever.union(nodes);
            let dropped = self.ever.difference(self.configured()).len();
            self.coverage.drops = self.coverage.drops.max(dropped as u64);
        }
    }

    pub(super) fn start_changes(&mut self) {
        let times: Vec<u64> = self.plan.changes.iter().map(|(at, _)| *at).collect();
        for (which, at) in times.into_iter().enumerate() {
            self.at(at, Event::Change(which, 0));
        }
        if self.hosts.iter().any(|h| !h.born) {
            self.at(LOOK_US, Event::Births);
        }
        for i in 0..self.hosts.len() {
            if self.hosts[i].born {
                self.op(i, 0, Op::Poll);
                self.schedule_wake(i);
            }
        }
    }
}

/// What a clone has of the log it was made from: the data, and what is prepared. What was under
/// way on that node was not its.
fn inherited(record: &Record) -> Option<Record> {
    match record {
        Record::Commit(..)
        | Record::CommitPrepared(..)
        | Record::Prepare(..)
        | Record::RollbackPrepared(_)
        | Record::UserEnd(..) => Some(record.clone()),
        Record::Install(gid, body, _) => Some(Record::Install(*gid, body.clone(), false)),
        Record::Announce(..)
        | Record::AcceptAbort(_)
        | Record::Closed(_)
        | Record::ParallelSafe(..)
        | Record::Syncpoint(..)
        | Record::Checkpoint { .. } => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Plan, Shape};

    /// Five nodes that know whose log they can read, of each the places of the others.
    fn world(known: [&[usize]; 5]) -> World {
        let mut world = World::new(Plan::new(0, Shape::Nodes(5)), false);
        for (i, known) in known.into_iter().enumerate() {
            world.hosts[i].born = true;
            world.hosts[i].known = (0..5).map(|peer| known.contains(&peer)).collect();
        }
        world
    }

    #[test]
    fn nobody_is_dropped_who_alone_connects_the_others() {
        // Clones of n3, and old nodes that know no clone.
        let (old, clone) = ([0, 1, 2], [0, 1, 2, 3, 4]);
        let apart = world([&old, &old, &clone, &clone, &clone]);
        let all = NodeSet::first(5);
        assert!(!apart.can_do_without(2, all));
        // One old node that knows the clones is enough, and is needed then.
        let joined = world([&old, &clone, &clone, &clone, &clone]);
        assert!(joined.can_do_without(2, all));
        assert!(!joined.can_do_without(1, all.without(node(2))));
    }

    #[test]
    fn nobody_is_dropped_before_the_last_one_that_was_added_is_born() {
        let all = [0, 1, 2, 3, 4];
        let mut world = world([&all, &all, &all, &all, &all]);
        world.hosts[4].born = false;
        assert!(!world.can_do_without(2, NodeSet::first(5)));
        assert!(world.can_do_without(4, NodeSet::first(5)));
    }
}
