//! Sessions of several nodes take advisory locks while messages are lost, doubled, late and out of order, and
//! while nodes are left out and come back.

use mtm_core::{GenNum, Instant, NodeId, NodeSet, Rng};
use mtm_node::advisory::{
    AdvisoryLocks, AdvisoryMessage, Answer, Key, Mode, Place, Request, Shared, Standing, View,
};
use mtm_node::lock_manager::{Found, Search};

const PLACES: usize = 3;
const ASK_AGAIN_US: u64 = 100_000;
/// As PostgreSQL's deadlock_timeout.
const SUSPECT_US: u64 = 300_000;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Doing {
    /// It begins a transaction then.
    Rests(u64),
    /// It waits for other nodes, and asks and suspects again then.
    Waits { ask: u64, suspect: u64 },
    /// All others have granted it; it waits since then for sessions of its own node.
    WaitsHere(u64),
    /// It goes on then.
    Works(u64),
}

#[derive(Clone, Debug)]
struct Client {
    doing: Doing,
    tries: bool,
    /// What is left of its transaction; the last one is the next.
    wants: Vec<(Key, Mode)>,
    has: Vec<(Key, Mode)>,
    /// How many transactions.
    to_do: u32,
    /// In which life of its node it wished for the last one.
    life: u32,
    /// What it has released, until then, before its commit could be seen on other nodes.
    left: (u64, Vec<(Key, Mode)>),
}

struct Node {
    shared: Shared,
    places: Vec<Place>,
    clients: Vec<Client>,
    /// The generation in which it is, and its members.
    generation: (u64, NodeSet),
    /// When it moves into the newest one.
    switches: u64,
    /// Others may have gone on without it: nobody is answered.
    out: bool,
    /// How often it has recovered.
    life: u32,
}

struct World {
    rng: Rng,
    now: u64,
    nodes: Vec<Node>,
    newest: (u64, NodeSet),
    elects: u64,
    elections: u32,
    messages: Vec<(u64, NodeId, NodeId, AdvisoryMessage)>,
    lossy: bool,
    /// Who has a lock keeps it.
    keeps: bool,
    deadlocks: u32,
    went_first: u32,
    given_back: u32,
    taken: u32,
    refused: u32,
}

fn id(node: usize) -> NodeId {
    NodeId::new(node as u8 + 1).unwrap()
}

fn meets(one: (Key, Mode), other: (Key, Mode)) -> bool {
    one.0 == other.0 && one.1.excludes(other.1)
}

impl World {
    fn new(seed: u64, nodes: usize, to_do: u32, elections: u32) -> Self {
        let (wants, has) = (vec![], vec![]);
        let client = Client {
            doing: Doing::Rests(0),
            tries: false,
            wants,
            has,
            to_do,
            life: 0,
            left: (u64::MAX, vec![]),
        };
        let all = NodeSet::first(nodes as u8);
        let node = || Node {
            shared: Shared::EMPTY,
            places: vec![Place::FREE; PLACES],
            clients: vec![client.clone(); PLACES],
            generation: (1, all),
            switches: u64::MAX,
            out: false,
            life: 0,
        };
        Self {
            rng: Rng::new(seed),
            now: 1,
            nodes: (0..nodes).map(|_| node()).collect(),
            newest: (1, all),
            elects: if elections > 0 { 50_000 } else { u64::MAX },
            elections,
            messages: vec![],
            lossy: seed % 2 == 1,
            keeps: false,
            deadlocks: 0,
            went_first: 0,
            given_back: 0,
            taken: 0,
            refused: 0,
        }
    }

    fn locks(&mut self, node: usize) -> AdvisoryLocks<'_> {
        let Node { shared, places, .. } = &mut self.nodes[node];
        AdvisoryLocks { me: id(node), shared, places }
    }

    fn view(&self, node: usize) -> View {
        let (number, members) = self.nodes[node].generation;
        View { generation: GenNum(number), others: members.without(id(node)) }
    }

    fn send(&mut self, from: usize, to: NodeSet, message: AdvisoryMessage) {
        for to in to {
            let copies =
                if self.lossy { [0, 1, 1, 1, 1, 2][self.rng.below(6) as usize] } else { 1 };
            for _ in 0..copies {
                let late = if self.rng.percent(5) { 3 * SUSPECT_US } else { 300 };
                let at = self.now + 1 + self.rng.below(late);
                self.messages.push((at, id(from), to, message));
            }
        }
    }

    /// Whom this client waits for on its own node: PostgreSQL's queue.
    fn blockers(&self, node: usize, at: usize) -> Vec<usize> {
        let clients = &self.nodes[node].clients;
        let (mine, Doing::WaitsHere(since)) = (&clients[at], clients[at].doing) else {
            return vec![];
        };
        let wanted = *mine.wants.last().unwrap();
        let upgrades = mine.has.iter().any(|has| has.0 == wanted.0);
        let blocks = |(other, client): (usize, &Client)| {
            let queued = matches!(client.doing, Doing::WaitsHere(from) if (from, other) < (since, at))
                && !upgrades
                && client.wants.last().is_some_and(|theirs| meets(*theirs, wanted));
            let has = client.has.iter().any(|theirs| meets(*theirs, wanted));
            (other != at && (has || queued)).then_some(other)
        };
        clients.iter().enumerate().filter_map(blocks).collect()
    }

    fn chain(&self, node: usize, at: usize) -> Vec<usize> {
        let (mut chain, mut next) = (vec![], vec![at]);
        while let Some(at) = next.pop() {
            for other in self.blockers(node, at) {
                if !chain.contains(&other) {
                    chain.push(other);
                    next.push(other);
                }
            }
        }
        chain
    }

    fn holders(&self, node: usize, wanted: (Key, Mode)) -> Vec<usize> {
        let clients = self.nodes[node].clients.iter().enumerate();
        let has = |client: &Client| client.has.iter().any(|mine| meets(*mine, wanted));
        clients.filter(|(_, client)| has(client)).map(|(at, _)| at).collect()
    }

    fn deliver(&mut self, from: NodeId, to: usize, message: AdvisoryMessage) {
        let view = self.view(to);
        match message {
            AdvisoryMessage::Ask(request, generation) => {
                let wanted = (request.key, request.mode);
                let answer = match self.locks(to).asked(&request, generation, view) {
                    Answer::Later => return,
                    Answer::Busy => AdvisoryMessage::Busy(request.ticket, generation),
                    Answer::Look => {
                        // Others of this node go on before it has looked.
                        (0..PLACES).for_each(|at| self.turn(to, at));
                        self.locks(to).keeps_waiting(from);
                        if !self.holders(to, wanted).is_empty() {
                            AdvisoryMessage::Busy(request.ticket, generation)
                        } else if self.locks(to).is_free(&request) {
                            AdvisoryMessage::Granted(request.ticket, generation)
                        } else {
                            return;
                        }
                    }
                };
                self.send(to, NodeSet::only(from), answer);
            }
            AdvisoryMessage::Granted(..) | AdvisoryMessage::Busy(..) => {
                let _ = self.locks(to).answered(from, &message);
            }
            AdvisoryMessage::Freed => self.locks(to).may_be_free(from, |_| ()),
            AdvisoryMessage::Chase(search, request) => self.chase(to, search, &request),
        }
    }

    fn chase(&mut self, to: usize, search: Search, request: &Request) {
        let mut all = self.locks(to).chased(search, request);
        all.extend(self.holders(to, (request.key, request.mode)).iter().map(|at| (*at, search)));
        for (at, search) in all.clone() {
            all.extend(self.chain(to, at).iter().map(|at| (*at, search)));
        }
        all.sort_unstable_by_key(|(at, search)| (*at, search.victim));
        all.dedup();
        for (at, search) in all {
            match self.locks(to).found(at, search) {
                Found::Wait(nodes, next) => self.send(to, nodes, next),
                Found::GoesFirst => self.went_first += 1,
                _ => {}
            }
        }
    }

    /// The client's transaction ends, with all its locks.
    fn end(&mut self, node: usize, at: usize, done: bool) {
        let rests = self.now + 1 + self.rng.below(30_000);
        let commits = if done { self.now + self.rng.below(5_000) } else { self.now };
        let client = &mut self.nodes[node].clients[at];
        let released = core::mem::take(&mut client.has);
        client.left = (commits, released.clone());
        client.wants.clear();
        client.to_do -= u32::from(done);
        client.doing = Doing::Rests(rests.max(commits + 1));
        self.locks(node).done(at);
        self.locks(node).leaves(at, &released);
        if commits == self.now {
            self.free(node, at);
        }
    }

    /// Its commit can be seen everywhere.
    fn free(&mut self, node: usize, at: usize) {
        self.nodes[node].clients[at].left = (u64::MAX, vec![]);
        let waiting = self.locks(node).freed(at);
        self.send(node, waiting, AdvisoryMessage::Freed);
    }

    fn draw(&mut self) -> (Key, Mode) {
        let key = Key { high: 0, low: self.rng.below(4) as u32, pair: self.rng.percent(30) };
        (key, if self.rng.percent(30) { Mode::Shared } else { Mode::Exclusive })
    }

    /// What the client wants next, unless it has it or all.
    fn wish(&mut self, node: usize, at: usize) {
        let (out, life) = (self.nodes[node].out, self.nodes[node].life);
        let client = &mut self.nodes[node].clients[at];
        while let Some(wanted) = client.wants.last()
            && client.has.iter().any(|has| has == wanted || *has == (wanted.0, Mode::Exclusive))
        {
            client.wants.pop();
        }
        let Some(&(key, mode)) = client.wants.last() else { return self.end(node, at, true) };
        if out {
            // The statement is refused, and the transaction with it.
            return self.end(node, at, false);
        }
        let shares = client.has.contains(&(key, Mode::Shared));
        client.life = life;
        let (tries, now) = (client.tries, Instant(self.now));
        self.locks(node).want(at, key, mode, shares, tries, now);
        let (ask, suspect) = (self.now + ASK_AGAIN_US, self.now + SUSPECT_US);
        self.nodes[node].clients[at].doing = Doing::Waits { ask, suspect };
        self.turn(node, at);
    }

    fn turn(&mut self, node: usize, at: usize) {
        let (doing, now) = (self.nodes[node].clients[at].doing, self.now);
        if self.nodes[node].clients[at].left.0 <= now {
            self.free(node, at);
        }
        match doing {
            Doing::Rests(until) if until <= now && self.nodes[node].clients[at].to_do > 0 => {
                let wants = (0..=self.rng.below(3)).map(|_| self.draw()).collect();
                let tries = self.rng.percent(20);
                let client = &mut self.nodes[node].clients[at];
                (client.wants, client.tries) = (wants, tries);
                self.wish(node, at);
            }
            Doing::Works(until) if until <= now => self.wish(node, at),
            Doing::Rests(_) | Doing::Works(_) => {}
            Doing::Waits { ask, suspect } => {
                let view = self.view(node);
                match self.locks(node).look(at, view) {
                    Standing::Old => panic!("nobody is slow here"),
                    Standing::Granted => {
                        self.nodes[node].clients[at].doing = Doing::WaitsHere(now);
                        // Time passes before it has got it from its server.
                    }
                    Standing::Busy => self.end(node, at, true),
                    Standing::Deadlock => {
                        self.deadlocks += 1;
                        self.end(node, at, false);
                    }
                    Standing::Waits { request, nodes, ask: at_once, .. } => {
                        let (mut next, mut suspects) = (ask, suspect);
                        if at_once || ask <= now {
                            self.send(node, nodes, AdvisoryMessage::Ask(request, view.generation));
                            next = now + ASK_AGAIN_US;
                        }
                        if suspect <= now {
                            let (nodes, chase) = self.locks(node).search(at).unwrap();
                            self.send(node, nodes, chase);
                            suspects = now + SUSPECT_US;
                        }
                        let doing = Doing::Waits { ask: next, suspect: suspects };
                        self.nodes[node].clients[at].doing = doing;
                    }
                }
            }
            Doing::WaitsHere(since) if since < now => self.take(node, at),
            Doing::WaitsHere(_) => {}
        }
    }

    /// From the own server.
    fn take(&mut self, node: usize, at: usize) {
        if !self.blockers(node, at).is_empty() {
            if self.nodes[node].clients[at].tries {
                self.end(node, at, true);
            } else if self.chain(node, at).contains(&at) {
                self.deadlocks += 1;
                self.end(node, at, false);
            }
            return;
        }
        if !self.locks(node).done(at) {
            self.given_back += 1;
            return self.wish(node, at);
        }
        let works = if self.keeps { u64::MAX } else { self.now + 1 + self.rng.below(20_000) };
        let here = &mut self.nodes[node];
        let client = &mut here.clients[at];
        let wanted = client.wants.pop().unwrap();
        client.has.push(wanted);
        client.doing = Doing::Works(works);
        let serves = !here.out && here.life == client.life;
        if !serves {
            self.refused += 1;
            return self.end(node, at, false);
        }
        self.taken += 1;
        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            if self.nodes[other].out {
                continue;
            }
            let taken = !self.holders(other, wanted).is_empty();
            assert!(!taken, "nodes {} and {} have {wanted:?}", node + 1, other + 1);
            let mut left = self.nodes[other].clients.iter().flat_map(|client| &client.left.1);
            assert!(!left.any(|lock| meets(*lock, wanted)), "the commit is not seen yet");
        }
    }

    /// A majority goes on, perhaps without somebody, perhaps with who was away.
    fn elect(&mut self) {
        self.elections -= 1;
        let all = NodeSet::first(self.nodes.len() as u8);
        let mut members = all;
        let lost = id(self.rng.below(self.nodes.len() as u64) as usize);
        let others_serve = all.without(lost).iter().any(|node| !self.nodes[node.index()].out);
        if self.elections > 0 && self.rng.percent(60) && others_serve {
            members.remove(lost);
        }
        self.newest = (self.newest.0 + 1, members);
        for node in 0..self.nodes.len() {
            // Nobody moves before those who are left out answer nobody any more.
            self.nodes[node].out |= !members.contains(id(node));
            let at = self.now + 1 + self.rng.below(50_000);
            // Who is left out hears of it late, if at all.
            self.nodes[node].switches = if members.contains(id(node)) { at } else { u64::MAX };
        }
        self.elects = match self.elections {
            0 => u64::MAX,
            _ => self.now + 60_000 + self.rng.below(900_000),
        };
    }

    fn switch(&mut self, node: usize) {
        self.nodes[node].switches = u64::MAX;
        self.nodes[node].generation = self.newest;
        if self.nodes[node].out {
            // Sessions that have had locks are ended before it serves again.
            for at in 0..PLACES {
                if !self.nodes[node].clients[at].has.is_empty() {
                    self.end(node, at, false);
                }
                self.free(node, at);
            }
            self.nodes[node].life += 1;
            self.nodes[node].out = false;
        }
    }

    fn next(&self) -> u64 {
        let messages = self.messages.iter().map(|(at, ..)| *at);
        let clients = self.nodes.iter().flat_map(|node| &node.clients);
        let due = clients.filter(|client| client.to_do > 0).map(|client| match client.doing {
            Doing::Rests(at) | Doing::Works(at) => at,
            Doing::Waits { ask, suspect } => ask.min(suspect),
            Doing::WaitsHere(_) => self.now + 500,
        });
        let switches = self.nodes.iter().map(|node| node.switches);
        let clients = self.nodes.iter().flat_map(|node| &node.clients);
        let seen = clients.map(|client| client.left.0);
        messages
            .chain(due)
            .chain(seen)
            .chain(switches)
            .chain([self.elects])
            .min()
            .unwrap()
            .max(self.now + 1)
    }

    /// Until everybody has done everything.
    fn run(&mut self) {
        let busy = |node: &Node| node.clients.iter().any(|client| client.to_do > 0);
        while self.nodes.iter().any(busy) {
            self.now = self.next();
            assert!(self.now < 900_000_000, "it takes too long: {}", self.told());
            if self.elects <= self.now {
                self.elect();
            }
            for node in 0..self.nodes.len() {
                if self.nodes[node].switches <= self.now {
                    self.switch(node);
                }
            }
            let arrived: Vec<_> =
                self.messages.extract_if(.., |(at, ..)| *at <= self.now).collect();
            for (_, from, to, message) in arrived {
                self.deliver(from, to.index(), message);
            }
            for node in 0..self.nodes.len() {
                (0..PLACES).for_each(|at| self.turn(node, at));
            }
        }
    }

    fn told(&self) -> String {
        let all = self.nodes.iter().flat_map(|node| node.clients.iter().zip(&node.places));
        all.map(|(client, place)| format!("\n{client:?} {place:?}")).collect()
    }
}

#[test]
fn no_lock_is_taken_on_two_nodes_and_nobody_waits_for_ever() {
    let (mut deadlocks, mut taken, mut went_first, mut given_back) = (0, 0, 0, 0);
    for seed in 0..300 {
        let mut world = World::new(seed, 2 + seed as usize % 3, 20, 0);
        world.run();
        deadlocks += world.deadlocks;
        taken += world.taken;
        went_first += world.went_first;
        given_back += world.given_back;
    }
    assert!(went_first > 10 && given_back > 10, "{went_first} went first, {given_back} gave back");
    assert!(deadlocks > 10 && taken > 10_000, "{deadlocks} deadlocks, {taken} locks");
}

#[test]
fn nor_while_nodes_are_left_out_and_come_back() {
    let (mut refused, mut lives) = (0, 0);
    for seed in 0..600 {
        let mut world = World::new(seed, 3 + seed as usize % 2, 25, 12);
        world.run();
        refused += world.refused;
        lives += world.nodes.iter().map(|node| node.life).sum::<u32>();
    }
    assert!(refused > 10 && lives > 100, "{refused} refused, {lives} came back");
}

#[test]
fn of_two_that_only_try_one_gets_it() {
    for seed in 0..500 {
        let mut world = World::new(seed, 3, 1, 0);
        for node in &mut world.nodes {
            node.clients.truncate(1);
            node.clients.resize(PLACES, Client { to_do: 0, ..node.clients[0].clone() });
        }
        let key = Key { high: 1, low: 2, pair: true };
        world.keeps = true;
        world.nodes[2].clients[0].to_do = 0;
        for node in [0, 1] {
            let client = &mut world.nodes[node].clients[0];
            (client.wants, client.tries) = (vec![(key, Mode::Exclusive)], true);
            world.wish(node, 0);
        }
        for _ in 0..6_000 {
            world.now += 500;
            let arrived: Vec<_> =
                world.messages.extract_if(.., |(at, ..)| *at <= world.now).collect();
            for (_, from, to, message) in arrived {
                world.deliver(from, to.index(), message);
            }
            for node in [0, 1] {
                world.turn(node, 0);
            }
        }
        let has = |node: &&Node| !node.clients[0].has.is_empty();
        assert_eq!(world.nodes.iter().filter(has).count(), 1, "seed {seed}");
    }
}

/// Each one that it came to would send it to all before him.
#[test]
fn a_search_goes_on_at_one_of_a_line() {
    let (mut shared, mut places) = (Shared::EMPTY, [Place::FREE; 50]);
    let mut locks = AdvisoryLocks { me: id(0), shared: &mut shared, places: &mut places };
    let key = Key { high: 0, low: 1, pair: false };
    for at in 0..50 {
        let mode = if at % 2 == 0 { Mode::Shared } else { Mode::Exclusive };
        locks.want(at, key, mode, false, false, Instant(1));
    }
    let Some((_, AdvisoryMessage::Chase(search, request))) = locks.search(49) else { panic!() };
    assert_eq!(locks.chased(search, &request), [(1, search)]);
}
