//! The invariants, checked after every step.

use super::host::Waiting;
use super::{World, node};
use crate::oracle::Told;
use crate::planted::Driver;
use mtm_core::Gid;
use mtm_node::user::Operation;
use mtm_node::{Node, Role, Standing};

/// Rows that only the last transactions write.
pub(super) const PROBE_ROW: u8 = 240;
/// A reader who waits looks again after so long: its process may stand still.
const LOOK_US: u64 = 100_000;

impl World {
    /// A decided commit is held by every node ONLINE in the deciding or a later generation
    /// (TLA+ `OnlineHoldsAll`).
    pub(super) fn check_host(&mut self, i: usize) {
        self.check_grant(i);
        self.check_users(i);
        self.check_readers(i);
        if self.oracle.pending.is_empty() || !self.serves(i) {
            return;
        }
        let num = self.current(i).generation.num;
        let db = &self.hosts[i].db;
        let missing = self
            .oracle
            .pending
            .iter()
            .find(|gid| self.oracle.commits[*gid] <= num && !db.holds(gid));
        if let Some(gid) = missing.copied() {
            let what = format!("n{} is online in {} and lacks {gid}", i + 1, num.0);
            self.oracle.violated("OnlineHoldsAll", what);
        }
        let members = self.members();
        let hosts = &self.hosts;
        let lacks = |gid: &Gid| members.iter().any(|&i| !hosts[i].db.committed.contains(gid));
        self.oracle.pending.retain(lacks);
    }

    /// A read that begins after a commit was acknowledged sees it, on whatever node. Not where
    /// clocks have jumped: leases need clocks that run at the same rate.
    fn check_readers(&mut self, i: usize) {
        if self.coverage.clock_steps > 0 {
            return;
        }
        self.check_waiting(i);
        let host = &mut self.hosts[i];
        let machine = Node::new(&mut host.core, &mut host.slots);
        let operations = &self.oracle.operations;
        let unseen = |gid: &Gid| machine.unseen(gid, !operations.contains_key(gid)).is_empty();
        let told = host.waiting_clients.extract_if(.., unseen).collect::<Vec<_>>();
        let new = !told.is_empty();
        self.coverage.acknowledged += told.len() as u64;
        self.oracle.acknowledged.extend(told);
        let readers = if new { 0..self.hosts.len() } else { i..i + 1 };
        for x in readers {
            if let Some(gid) = self.missed_by_readers(x) {
                let what = format!("{gid} is acknowledged and readers on n{} miss it", x + 1);
                self.oracle.violated("ReadsAcknowledged", what);
            }
        }
        if new {
            let (hosts, ever) = (&self.hosts, self.ever);
            // A crash undoes what is only seen.
            let lacks =
                |gid: &Gid| ever.iter().any(|n| !hosts[n.index()].db.committed.contains(gid));
            self.oracle.acknowledged.retain(lacks);
        }
    }

    fn missed_by_readers(&mut self, x: usize) -> Option<Gid> {
        let (now, all) = (self.local(x), self.all());
        let host = &mut self.hosts[x];
        if !host.up || host.frozen {
            return None;
        }
        // What the leases promise must hold without regard to who is heard: that may be out of date.
        let standing = host.standing(now, all);
        if let Some(lacks) = self.missed_by_who_waited(x, standing) {
            return Some(lacks);
        }
        let host = &mut self.hosts[x];
        let reads = matches!(standing, Standing::Serves(_))
            || Node::new(&mut host.core, &mut host.slots).reads_until(now).is_some();
        if !reads {
            return None;
        }
        if self.plan.readers_wait {
            return self.missed_by_who_waits(x);
        }
        self.oracle.acknowledged.iter().find(|gid| !host.shows(gid)).copied()
    }

    /// What a reader misses who is answered after it has waited, with the snapshot it came with.
    fn missed_by_who_waited(&mut self, x: usize, standing: Standing) -> Option<Gid> {
        let (now, keeps) = (self.now.0, self.neglects(Driver::SnapshotKept));
        let host = &mut self.hosts[x];
        let recovered_into = Node::new(&mut host.core, &mut host.slots).recovered_into();
        let Some(waiting) = host.waiting_reader else {
            if standing == (Standing::Moves { unsettled: false }) {
                let waits = self.plan.readers_wait;
                let misses = |gid: &&Gid| !(host.shows(gid) || waits && host.promises(gid));
                let lacks = self.oracle.acknowledged.iter().find(misses).copied();
                let at = now + LOOK_US;
                host.waiting_reader = lacks.map(|lacks| Waiting { at, lacks, recovered_into });
            }
            return None;
        };
        if now < waiting.at {
            return None;
        }
        let waits = standing == (Standing::Moves { unsettled: false });
        host.waiting_reader = waits.then_some(Waiting { at: now + LOOK_US, ..waiting });
        let answered = matches!(standing, Standing::Serves(_))
            && (keeps || waiting.recovered_into == recovered_into);
        answered.then_some(waiting.lacks)
    }

    /// At most one node serves alone (TLA+ `OneGrant`).
    fn check_grant(&mut self, i: usize) {
        let alone = |w: &Self, i: usize| {
            let here = w.hosts[i].up && w.hosts[i].core.membership().is_online();
            here && w.current(i).generation.members.len() == 1
        };
        if self.hosts.len() == 2 && alone(self, i) && alone(self, 1 - i) {
            self.oracle.violated("OneGrant", "both nodes serve alone".to_owned());
        }
    }

    /// An acknowledged commit is on so many disks that nobody is elected without it (TLA+
    /// `AckedDurable`).
    pub(super) fn check_acked(&mut self, gid: Gid) {
        let lack = (0..self.hosts.len()).filter(|&i| !self.hosts[i].db.holds(&gid)).map(node);
        let lack: mtm_core::NodeSet = lack.collect();
        if self.configured().len() > 2 && self.configuration().has_majority(lack) {
            self.oracle
                .violated("AckedDurable", format!("{gid} is acknowledged and not on {lack}"));
        }
    }

    /// After a crash the disk may have lost what memory had: nothing acknowledged may be among it.
    pub(super) fn recount(&mut self, i: usize) {
        let host = &self.hosts[i];
        let lost: Vec<Gid> = self
            .oracle
            .commits
            .keys()
            .filter(|g| !host.db.committed.contains(*g))
            .copied()
            .collect();
        self.oracle.pending.extend(lost.iter().copied());
        for gid in lost {
            if self.oracle.told.get(&gid) == Some(&Told::Committed) {
                self.check_acked(gid);
            }
        }
    }

    /// Whether everything is as it should be when nothing disturbs; what is not.
    pub(super) fn converged(&mut self) -> Result<(), String> {
        let (members, all) = (self.present(), self.configured().difference(self.absent));
        let first = members[0];
        let num = self.current(first).generation.num;
        for &i in &members {
            let current = self.current(i).generation;
            if !self.serves(i) || current.num != num || current.members != all {
                let host = &mut self.hosts[i];
                let status = host.core.membership().status();
                let machine = Node::new(&mut host.core, &mut host.slots);
                let (len, places) = (machine.len(), machine.capacity());
                let n = i + 1;
                return Err(format!(
                    "n{n} is {status:?} in {current:?} with {len} of {places} places taken"
                ));
            }
            let now = self.local(i);
            let host = &mut self.hosts[i];
            host.reads_until = mtm_core::Instant(0);
            let standing = host.standing(now, host.connected);
            if !matches!(standing, Standing::Serves(_)) {
                return Err(format!("n{} answers no readers: {standing:?}", i + 1));
            }
            if let Some(gid) = host.db.prepared.keys().next() {
                let entry = Node::new(&mut host.core, &mut host.slots).transaction(gid);
                return Err(format!("n{} has {gid} prepared: {entry:?}", i + 1));
            }
            if !host.backends.is_empty() || !host.appliers.is_empty() || !host.finishing.is_empty()
            {
                return Err(format!(
                    "n{} is at work: {:?} {:?}",
                    i + 1,
                    host.backends,
                    host.appliers
                ));
            }
            let machine = Node::new(&mut host.core, &mut host.slots);
            let open = machine.transactions().find(|(_, e)| match &e.role {
                Role::Own(c) => {
                    c.state() == mtm_paxos::commit::CoordinatorState::GivenUp || e.holds()
                }
                Role::Peer(_) => e.holds(),
            });
            if let Some((gid, entry)) = open {
                return Err(format!("n{} has {gid} open: {entry:?}", i + 1));
            }
        }
        let differ = members.iter().find(|&&i| self.hosts[i].db.rows != self.hosts[first].db.rows);
        match differ {
            Some(i) => Err(format!("n{} and n{} differ", i + 1, first + 1)),
            None => self.users_agree(),
        }
    }

    pub(super) fn measure_table(&mut self, i: usize) {
        let host = &mut self.hosts[i];
        let machine = Node::new(&mut host.core, &mut host.slots);
        let size = machine.transactions().count() as u64;
        self.coverage.table_max = self.coverage.table_max.max(size);
        let stragglers = machine.stragglers().count() as u64;
        self.coverage.stragglers = self.coverage.stragglers.max(stragglers);
    }

    /// In the end every node has forgotten every transaction.
    pub(super) fn forgotten(&mut self) -> Result<(), String> {
        let members = self.members();
        let mut left = Vec::new();
        for &i in &members {
            let host = &mut self.hosts[i];
            let machine = Node::new(&mut host.core, &mut host.slots);
            for (gid, entry) in machine.transactions() {
                left.push(format!("n{} does not forget {gid}: {entry:?}", i + 1));
            }
        }
        if !left.is_empty() {
            left.truncate(6);
            return Err(left.join("; "));
        }
        let rows = &self.hosts[members[0]].db.rows;
        let mut probes = members.iter().map(|&i| PROBE_ROW + i as u8);
        let unwritten = probes.find(|row| !rows.contains_key(row));
        match unwritten {
            Some(row) => Err(format!("the last transaction of row {row} is not there")),
            None => Ok(()),
        }
    }

    pub(super) fn final_checks(&mut self) {
        // A minority returns as soon as the others have committed.
        let outcome = self.converged().and_then(|()| match self.absent.is_empty() {
            true => self.forgotten(),
            false => Err(format!("not all commit without {:?}", self.absent)),
        });
        if let Err(what) = outcome {
            let invariant = if self.absent.is_empty() { "FinallyWorks" } else { "MajorityWorks" };
            self.oracle.violated(invariant, what);
            return;
        }
        self.users_ended_by_decision();
        let first = self.members()[0];
        let told: Vec<(Gid, Told)> = self.oracle.told.iter().map(|(g, t)| (*g, *t)).collect();
        for (gid, told) in told {
            let there = self.hosts[first].db.committed.contains(&gid);
            match told {
                Told::Committed => {
                    self.coverage.committed += 1;
                    match self.oracle.operations.get(&gid) {
                        Some(Operation::Prepare(_)) => self.coverage.users_prepared += 1,
                        Some(Operation::Finish { .. }) => self.coverage.users_ended += 1,
                        None => {}
                    }
                    if !there {
                        self.oracle.violated(
                            "AckedDurable",
                            format!("{gid} was acknowledged and is gone"),
                        );
                    }
                }
                Told::Aborted => {
                    self.coverage.aborted += 1;
                    if there {
                        self.oracle
                            .violated("AbortFinal", format!("{gid} was refused and is there"));
                    }
                }
                Told::Unknown => self.coverage.unknown += 1,
            }
        }
        let settled = self.oracle.aborts.len() as u64;
        self.coverage.settled_aborts += settled.saturating_sub(self.coverage.aborted);
    }
}
