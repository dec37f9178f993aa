//! Whole clusters of memberships in memory: elections under message loss and crashes.

use mtm_core::{GenNum, Instant, Machine, NodeId, NodeSet, Outbox};
use mtm_generations::referee::Referee;
use mtm_generations::{
    Effect, Elected, Generation, Input, Membership, Message, Record, StatusInGeneration, Timing,
};
use std::collections::BTreeMap;

const NODES: u8 = 3;

struct Cluster {
    now: Instant,
    timing: Timing,
    nodes: Vec<Membership>,
    disks: Vec<Record>,
    up: NodeSet,
    wire: Vec<(NodeId, NodeId, Message)>,
    /// Donors ever announced per number: fixed once.
    elected: BTreeMap<GenNum, (NodeSet, NodeSet)>,
    rng: u64,
    loss_percent: u64,
    /// How long a recovery takes.
    recovery_us: u64,
    /// How long a donor takes at most.
    flush_us: u64,
    /// What each node has begun last to come online, and when that ends.
    filling: Vec<Option<(Input, Instant)>>,
    /// Who takes a lost node for connected, and until when.
    unnoticed: Vec<(NodeId, NodeId, Instant)>,
    /// Who had to recover, and so has refused its clients.
    recovered: NodeSet,
    /// `None` if it does not answer.
    referee: Option<Referee>,
}

fn node(i: usize) -> NodeId {
    NodeId::new(i as u8 + 1).unwrap()
}

impl Cluster {
    fn new(seed: u64, loss_percent: u64) -> Self {
        Self::of(NODES, seed, loss_percent)
    }

    fn of(count: u8, seed: u64, loss_percent: u64) -> Self {
        let all = NodeSet::first(count);
        // Votes are waited for less long than a heartbeat, or longer, as on servers.
        let vote_wait_us = if seed.is_multiple_of(2) { 500_000 } else { 100_000 };
        let timing = Timing { vote_wait_us, ..Timing::default() };
        let disks: Vec<_> = all.iter().map(|node| Record::initial(node, 7, all)).collect();
        let nodes = disks
            .iter()
            .enumerate()
            .map(|(i, r)| Membership::new(*r, timing, seed + i as u64, false))
            .collect();
        Self {
            now: Instant(0),
            timing,
            nodes,
            disks,
            up: all,
            wire: Vec::new(),
            elected: BTreeMap::new(),
            rng: seed | 1,
            loss_percent,
            recovery_us: 0,
            flush_us: 0,
            filling: vec![None; count.into()],
            unnoticed: Vec::new(),
            recovered: NodeSet::EMPTY,
            referee: Some(Referee::new()),
        }
    }

    fn draw(&mut self, bound: u64) -> u64 {
        self.rng ^= self.rng << 13;
        self.rng ^= self.rng >> 7;
        self.rng ^= self.rng << 17;
        self.rng % bound
    }

    /// One input, and all that follows from it on this node without the network.
    fn step(&mut self, i: usize, first: Input) {
        let mut inputs = vec![first];
        while let Some(input) = inputs.pop() {
            if matches!(input, Input::Recovered(_)) {
                self.recovered.insert(node(i));
            }
            let mut out = Outbox::new();
            self.nodes[i].step(self.now, input, &mut out).expect("the driver makes no mistake");
            for effect in out.drain() {
                match effect {
                    Effect::Persist { token, record } => {
                        self.disks[i] = record;
                        inputs.push(Input::Persisted(token));
                    }
                    Effect::Send { to, message, .. } => {
                        for peer in to.intersection(self.up) {
                            if self.draw(100) >= self.loss_percent {
                                self.wire.push((node(i), peer, message));
                            }
                        }
                    }
                    Effect::SwitchWanted(_) => inputs.insert(0, Input::Switch),
                    Effect::WriteParallelSafe(n) if self.flush_us == 0 => {
                        inputs.push(Input::ParallelSafe(n));
                    }
                    Effect::WriteParallelSafe(n) => {
                        let takes = self.draw(self.flush_us);
                        self.filling[i] = Some((Input::ParallelSafe(n), self.now.plus_us(takes)));
                    }
                    Effect::StartRecovery { num, .. } if self.recovery_us == 0 => {
                        inputs.push(Input::Recovered(num));
                    }
                    Effect::StartRecovery { num, .. } => self.recover(i, num),
                    Effect::AskReferee(num) => {
                        let granted = self
                            .referee
                            .as_mut()
                            .is_some_and(|referee| referee.request(node(i), num).is_ok());
                        inputs.insert(0, Input::Referee { num, granted });
                    }
                    Effect::CleanReferee(num) => {
                        self.referee.iter_mut().for_each(|referee| referee.clean(num))
                    }
                    Effect::Online(_) | Effect::Lend { .. } | Effect::Recall { .. } => {}
                }
            }
            if let Some(w) = self.nodes[i].wanted() {
                if !inputs.contains(&Input::Switch) {
                    inputs.insert(0, Input::Switch);
                }
                let known = self
                    .elected
                    .entry(w.generation.num)
                    .or_insert((w.generation.members, w.donors));
                assert_eq!(*known, (w.generation.members, w.donors), "donors are fixed once");
            }
        }
        let record = self.nodes[i].record();
        assert!(record.last_online_in <= record.current.generation.num);
        assert!(record.last_vote >= record.current.generation.num);
    }

    /// It begins anew, whatever an earlier one has done.
    fn recover(&mut self, i: usize, num: GenNum) {
        self.filling[i] = Some((Input::Recovered(num), self.now.plus_us(self.recovery_us)));
        self.end_filling(i);
    }

    fn end_filling(&mut self, i: usize) {
        let now = self.now;
        if let Some((done, _)) = self.filling[i].take_if(|(_, end)| *end <= now) {
            self.step(i, done);
        }
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / 10 {
            self.now = self.now.plus_us(10_000);
            for i in 0..self.nodes.len() {
                if self.up.contains(node(i)) {
                    self.step(i, Input::Connected(self.heard_by(node(i))));
                    self.end_filling(i);
                    // A node that was left out while it ran catches up too: here at once, if a member is online.
                    let online = self.nodes[i].members_online().intersection(self.up);
                    self.step(i, Input::CaughtUp(!online.is_empty()));
                }
            }
            for _ in 0..self.wire.len() {
                let at = self.draw(self.wire.len() as u64) as usize;
                let (from, to, message) = self.wire.swap_remove(at);
                let mut bytes = Vec::new();
                message.encode(&mut bytes);
                assert_eq!(Message::decode(&bytes), Ok(message));
                if self.up.contains(to) {
                    self.step(to.index(), Input::Message { from, message });
                }
            }
        }
    }

    fn kill(&mut self, i: usize) {
        self.up.remove(node(i));
    }

    fn heard_by(&self, node: NodeId) -> NodeSet {
        let unnoticed =
            self.unnoticed.iter().filter(|(by, _, until)| *by == node && self.now < *until);
        self.up.union(unnoticed.map(|(_, lost, _)| *lost).collect())
    }

    /// Kills any node. The others notice one by one, after this silence.
    fn lose_any(&mut self, silence_us: u64) -> NodeId {
        let at = self.draw(self.up.iter().count() as u64) as usize;
        let lost = self.up.iter().nth(at).unwrap();
        self.up.remove(lost);
        for by in self.up {
            let late = self.draw(200_000);
            self.unnoticed.push((by, lost, self.now.plus_us(silence_us + late)));
        }
        lost
    }

    /// Runs until the nodes that are up, and no others, work together; tells how many ms that took.
    fn settle(&mut self) -> u64 {
        let has_settled = |_: &u64| {
            self.run(10);
            let members = |n: NodeId| self.nodes[n.index()].current().generation.members;
            self.all_online() && self.up.iter().all(|n| members(n) == self.up)
        };
        (10..20_000).step_by(10).find(has_settled).unwrap_or_else(|| panic!("{}", self.describe()))
    }

    fn restart(&mut self, i: usize) {
        let bytes = self.disks[i].to_bytes();
        let record = Record::from_bytes(&bytes, node(i), 7).expect("it was written whole");
        let has_referee = self.nodes[i].has_referee();
        self.nodes[i] = Membership::new(record, self.timing, self.now.0, true);
        self.nodes[i].set_referee(has_referee);
        self.up.insert(node(i));
        self.step(i, Input::Fenced(false));
        let mut out = Outbox::new();
        self.nodes[i].resume(&mut out);
        for effect in out.drain() {
            match effect {
                Effect::WriteParallelSafe(n) => self.step(i, Input::ParallelSafe(n)),
                Effect::StartRecovery { num, .. } => self.recover(i, num),
                _ => {}
            }
        }
    }

    fn describe(&self) -> String {
        let of = |m: &Membership| format!("{:?} {:?} {:?}", m.record(), m.wanted(), m.status());
        self.nodes.iter().map(of).collect::<Vec<_>>().join("\n")
    }

    fn all_online(&self) -> bool {
        let num = self.nodes[self.up.lowest().unwrap().index()].current().generation.num;
        self.up.iter().all(|n| {
            let m = &self.nodes[n.index()];
            m.status_in_generation() == StatusInGeneration::Online
                && m.current().generation.num == num
        })
    }
}

#[test]
fn a_dead_node_is_excluded_and_comes_back() {
    let mut cluster = Cluster::new(1, 0);
    cluster.run(1_000);
    assert_eq!(cluster.nodes[0].current().generation.num, GenNum(1), "nothing happens for nothing");
    cluster.kill(2);
    cluster.run(1_000);
    assert_eq!(cluster.nodes[0].current().generation.members, NodeSet::first(2));
    assert!(cluster.all_online());
    cluster.restart(2);
    cluster.run(2_000);
    assert_eq!(cluster.nodes[0].current().generation.members, NodeSet::first(3));
    assert!(cluster.all_online());
}

#[test]
fn a_minority_elects_nothing() {
    let mut cluster = Cluster::new(2, 0);
    cluster.run(500);
    cluster.kill(1);
    cluster.kill(2);
    cluster.run(3_000);
    assert_eq!(cluster.nodes[0].current().generation.num, GenNum(1));
}

#[test]
fn crashes_and_losses_never_make_two_generations_of_one_number_and_all_heals() {
    let mut changes = 0;
    for seed in 1..=250u64 {
        let mut cluster = Cluster::new(seed * 7919, 30);
        for _ in 0..8 {
            let i = cluster.draw(u64::from(NODES)) as usize;
            if cluster.up.contains(node(i)) {
                cluster.kill(i)
            } else {
                cluster.restart(i)
            }
            let ms = 50 + cluster.draw(1_000);
            cluster.run(ms);
        }
        for i in 0..NODES as usize {
            if !cluster.up.contains(node(i)) {
                cluster.restart(i);
            }
        }
        cluster.loss_percent = 0;
        cluster.run(20_000);
        assert!(
            cluster.all_online(),
            "seed {seed}: not all nodes are online: {}",
            cluster.describe()
        );
        assert_eq!(cluster.nodes[0].current().generation.members.len(), 3, "seed {seed}");
        changes += cluster.elected.len();
    }
    assert!(changes > 400, "only {changes} generations in 250 histories");
}

/// Without the one who recovers there is no majority, and it needs longer than a member usually gets.
#[test]
fn a_long_recovery_comes_to_its_end() {
    let mut cluster = Cluster::new(3, 0);
    cluster.run(1_000);
    cluster.kill(2);
    cluster.run(1_000);
    cluster.kill(1);
    cluster.recovery_us = 3 * Timing::default().recovery_limit_us;
    cluster.restart(2);
    cluster.run(300_000);
    assert!(cluster.all_online(), "{}", cluster.describe());
}

/// Nodes learn one after the other who hears whom, and all of them want an election.
#[test]
fn nobody_recovers_after_all_have_restarted() {
    let has_recovery = |seed: &u64| {
        let mut cluster = Cluster::new(seed * 7919, 0);
        cluster.run(500);
        cluster.up = NodeSet::EMPTY;
        cluster.run(100);
        let first = cluster.draw(u64::from(NODES)) as usize;
        for i in 0..NODES as usize {
            cluster.restart((first + i) % NODES as usize);
            let ms = cluster.draw(300);
            cluster.run(ms);
        }
        cluster.run(5_000);
        assert!(cluster.all_online() && !cluster.elected.is_empty(), "{}", cluster.describe());
        !cluster.recovered.is_empty()
    };
    assert_eq!((1..=500).filter(has_recovery).collect::<Vec<_>>(), []);
}

#[test]
fn no_member_recovers_because_a_node_returns() {
    let has_recovery = |seed: &u64| {
        let mut cluster = Cluster::new(seed * 7919, 0);
        let away = cluster.draw(u64::from(NODES)) as usize;
        cluster.run(500);
        cluster.kill(away);
        let ms = 4_000 + cluster.draw(300);
        cluster.run(ms);
        cluster.restart(away);
        cluster.run(5_000);
        assert!(cluster.all_online(), "{}", cluster.describe());
        cluster.recovered != NodeSet::only(node(away))
    };
    assert_eq!((1..=500).filter(has_recovery).collect::<Vec<_>>(), []);
}

/// Five nodes at work, with the durations of servers.
fn five(seed: u64) -> Cluster {
    let mut cluster = Cluster { flush_us: 100_000, ..Cluster::of(5, 2 * seed * 7919, 0) };
    let ms = 500 + cluster.draw(200);
    cluster.run(ms);
    cluster
}

#[test]
fn nobody_recovers_because_two_of_five_are_lost() {
    let has_recovery = |seed: &u64| {
        let mut cluster = five(*seed);
        for _ in 0..2 {
            let (silence_us, ms) = (cluster.draw(2) * 2_000_000, cluster.draw(500));
            cluster.lose_any(silence_us);
            cluster.run(ms);
        }
        cluster.settle();
        !cluster.recovered.intersection(cluster.up).is_empty()
    };
    assert_eq!((1..=1_000).filter(has_recovery).collect::<Vec<_>>(), []);
}

#[test]
fn no_member_recovers_because_one_node_returns_as_another_is_lost() {
    let has_recovery = |seed: &u64| {
        let mut cluster = five(*seed);
        let away = cluster.lose_any(0);
        cluster.settle();
        cluster.run(500);
        cluster.restart(away.index());
        let ms = cluster.draw(700);
        cluster.run(ms);
        cluster.lose_any(0);
        cluster.settle();
        !cluster.recovered.intersection(cluster.up).without(away).is_empty()
    };
    assert_eq!((1..=1_000).filter(has_recovery).collect::<Vec<_>>(), []);
}

/// One member never came online, another one did and is lost, and for a long time there is no majority.
#[test]
fn a_lost_member_is_left_out_beside_a_late_one() {
    let mut cluster = five(1);
    cluster.kill(4);
    cluster.settle();
    cluster.recovery_us = Timing::default().recovery_limit_us;
    cluster.restart(4);
    cluster.run(5_000);
    assert_eq!(cluster.nodes[0].current().generation.members, NodeSet::first(5));
    cluster.up = NodeSet::first(2);
    cluster.run(Timing::default().recovery_limit_us / 1_000);
    cluster.up = NodeSet::first(3);
    cluster.settle();
}

/// The other nodes never come back.
#[test]
fn any_majority_goes_on_whatever_came_before() {
    for seed in 1..=1_000 {
        let mut cluster = five(seed);
        cluster.timing.recovery_limit_us = 1_000_000;
        (0..5).for_each(|i| cluster.step(i, Input::Timing(cluster.timing)));
        let mut changes = 0;
        while changes < 8 || cluster.up.len() != 3 {
            let i = cluster.draw(5) as usize;
            if cluster.up.contains(node(i)) {
                cluster.kill(i);
            } else if cluster.draw(3) == 0 {
                cluster.restart(i);
            } else {
                cluster.up.insert(node(i));
            }
            cluster.recovery_us = cluster.draw(2_000_000);
            let ms = cluster.draw(1_000);
            cluster.run(ms);
            changes += 1;
        }
        cluster.settle();
    }
}

/// Only n3 came online in generation 2. The others elected 3 without it, and voted again before they were online.
#[test]
fn who_was_online_last_becomes_a_member() {
    let (mut cluster, pair) = (Cluster::new(1, 0), NodeSet::first(2));
    for (i, last_online_in) in [1, 1, 2].map(GenNum).into_iter().enumerate() {
        let disk = &mut cluster.disks[i];
        let generation = Generation { num: GenNum(3), members: pair, ..disk.current.generation };
        let current = Elected { generation, donors: pair };
        *disk = Record { current, last_vote: GenNum(4), last_online_in, ..*disk };
        cluster.restart(i);
    }
    cluster.settle();
}

/// Two nodes at work, and their referee.
fn two() -> Cluster {
    let mut cluster = Cluster::of(2, 2, 0);
    cluster.nodes.iter_mut().for_each(|node| node.set_referee(true));
    cluster.run(1_000);
    cluster
}

fn works_alone(cluster: &Cluster, i: usize) -> bool {
    cluster.nodes[i].is_online() && cluster.nodes[i].current().generation.members.len() == 1
}

#[test]
fn either_of_two_goes_on_when_the_other_withdraws() {
    for broken in 0..2 {
        let mut cluster = two();
        cluster.step(broken, Input::Withdrawn(true));
        cluster.run(1_000);
        assert!(works_alone(&cluster, 1 - broken), "{}", cluster.describe());
        cluster.step(broken, Input::Withdrawn(false));
        cluster.settle();
    }
}

#[test]
fn one_of_two_waits_for_a_long_recovery_only_without_the_referee() {
    let limit_us = Timing::default().recovery_limit_us;
    for (slow, answers) in [(0, true), (1, true), (0, false), (1, false)] {
        let mut cluster = two();
        cluster.kill(slow);
        cluster.settle();
        cluster.referee = cluster.referee.filter(|_| answers);
        cluster.recovery_us = 3 * limit_us;
        cluster.restart(slow);
        cluster.run(5_000);
        assert!(!works_alone(&cluster, 1 - slow));
        let went_on = (0..limit_us / 10_000).any(|_| {
            cluster.run(10);
            works_alone(&cluster, 1 - slow)
        });
        assert_eq!(went_on, answers, "{}", cluster.describe());
        cluster.run(7 * limit_us / 1_000);
        assert!(cluster.all_online(), "{}", cluster.describe());
    }
}

#[test]
fn a_donor_that_has_voted_again_goes_on_alone() {
    let mut cluster = two();
    cluster.disks[0].current.generation.num = GenNum(2);
    cluster.disks[0].last_vote = GenNum(3);
    cluster.kill(1);
    cluster.restart(0);
    cluster.settle();
}

#[test]
fn one_of_two_goes_on_when_the_other_is_lost_as_a_third_is_added() {
    let mut cluster = two();
    let three = cluster.nodes[0].current().generation.configured.adding(node(2)).unwrap();
    cluster.step(0, Input::Configure(three));
    cluster.kill(1);
    cluster.settle();
}
