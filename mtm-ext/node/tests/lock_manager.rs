//! Transactions of several nodes lock rows while messages are lost, doubled, late and out of order.

use mtm_core::{Instant, NodeId, NodeSet, Rng};
use mtm_node::lock_manager::{
    ASK_AGAIN_US, Found, Lock, LockManager, LockMessage, Place, Purpose, RESERVED, Request, Row,
    Shared, Span, Standing, Strength, Ticket, Wish,
};

const PLACES: usize = 4;
/// How many locks they share.
const SHARED: usize = 10_000;
/// As PostgreSQL's deadlock_timeout.
const SUSPECT_US: u64 = 2 * ASK_AGAIN_US;
/// Nobody waits longer for one row: a few deadlocks in a row may be in the way.
const LIMIT_US: u64 = 60 * SUSPECT_US;

/// What a process does.
#[derive(Clone, Debug)]
enum Doing {
    /// It begins a transaction then.
    Rests(u64),
    /// It waits for other nodes, and asks and suspects again then.
    Waits { ask: u64, suspect: u64 },
    /// It waits for a transaction of its own node, as PostgreSQL's own locks do.
    WaitsHere,
    /// It goes on then.
    Works(u64),
    /// It rolls back to a savepoint then.
    Tries(u64),
}

#[derive(Clone, Debug)]
struct Client {
    doing: Doing,
    /// What is left of its transaction; the last one is the next.
    wants: Vec<(Row, Strength)>,
    has: Vec<(Row, Strength)>,
    /// How many locks it had before it wanted the next row.
    had: u32,
    /// It waits for the end of this process' transaction, which has given the row back.
    sleeps_through: Option<usize>,
    /// It is a single update, which may be optimistic.
    is_single: bool,
    left: u32,
    /// When it did something last.
    since: u64,
}

struct Node {
    shared: Box<Shared>,
    places: Vec<Place>,
    locks: Vec<Lock>,
    clients: Vec<Client>,
}

struct World {
    rng: Rng,
    now: u64,
    nodes: Vec<Node>,
    /// Members of the cluster.
    alive: NodeSet,
    /// When they arrive, from whom, to whom.
    messages: Vec<(u64, NodeId, NodeId, LockMessage)>,
    lossy: bool,
    /// How many of a hundred locks are those of foreign keys, whatever else is drawn.
    refers: u64,
    /// How many of a hundred transactions are single updates.
    singles: u64,
    /// How many of a hundred others have many rows.
    larges: u64,
    /// How many of a hundred rows are preclaimed, and wanted in any way after a pause.
    preclaims: u64,
    /// And how many are given back by a rollback to a savepoint, and wanted again.
    rollbacks: u64,
    /// Each transaction has one row and no message is late, so nobody needs to ask twice.
    is_calm: bool,
    /// Whether rows are ranges of a few keys.
    spans: bool,
    loans: u32,
    /// How often two optimistic ones had the same row.
    conflicts: u32,
    deadlocks: u32,
    /// How often one who waited was passed.
    passed: u32,
    /// And one who waited on his own node.
    passed_asleep: u32,
    /// How often somebody shared the row of such a one.
    joined: u32,
    sent: u32,
}

fn id(node: usize) -> NodeId {
    NodeId::new(node as u8 + 1).unwrap()
}

impl World {
    fn new(seed: u64, nodes: usize, transactions: u32, lossy: bool) -> Self {
        let client = Client {
            doing: Doing::Rests(0),
            wants: vec![],
            has: vec![],
            had: 0,
            sleeps_through: None,
            is_single: false,
            left: transactions,
            since: 0,
        };
        let node = || Node {
            shared: Box::new(Shared::EMPTY),
            places: vec![Place::FREE; PLACES],
            locks: vec![Lock::FREE; PLACES * RESERVED + SHARED],
            clients: vec![client.clone(); PLACES],
        };
        Self {
            rng: Rng::new(seed),
            now: 1,
            nodes: (0..nodes).map(|_| node()).collect(),
            alive: NodeSet::first(nodes as u8),
            messages: vec![],
            lossy,
            refers: 0,
            singles: 0,
            larges: 0,
            preclaims: 0,
            rollbacks: 0,
            is_calm: false,
            spans: false,
            loans: 0,
            conflicts: 0,
            deadlocks: 0,
            passed: 0,
            passed_asleep: 0,
            joined: 0,
            sent: 0,
        }
    }

    fn manager(&mut self, node: usize) -> LockManager<'_> {
        let Node { shared, places, locks, .. } = &mut self.nodes[node];
        LockManager { me: id(node), shared, places, locks }
    }

    fn send(&mut self, from: usize, to: NodeSet, message: LockMessage) {
        for to in to.without(id(from)) {
            self.sent += 1;
            let copies = match self.lossy {
                true => [0, 1, 1, 1, 1, 2][self.rng.below(6) as usize],
                false => 1,
            };
            for _ in 0..copies {
                let late = if self.rng.percent(5) && !self.is_calm { SUSPECT_US } else { 300 };
                let at = self.now + 1 + self.rng.below(late);
                self.messages.push((at, id(from), to, message));
            }
        }
    }

    fn send_answers(&mut self, from: usize, answers: Vec<(NodeId, LockMessage)>) {
        answers.into_iter().for_each(|(to, answer)| self.send(from, NodeSet::only(to), answer));
    }

    /// Whom this process waits for on its own node, directly or through others.
    fn chain(&self, node: usize, at: usize) -> Vec<usize> {
        let (mut chain, mut next) = (vec![at], vec![at]);
        while let Some(at) = next.pop() {
            if self.nodes[node].clients[at].waits_here().is_none() {
                continue;
            }
            for other in self.blockers(node, at) {
                if !chain.contains(&other) {
                    chain.push(other);
                    next.push(other);
                }
            }
        }
        chain
    }

    /// For whom the server lets this process wait before it has its next row.
    fn blockers(&self, node: usize, at: usize) -> Vec<usize> {
        let client = &self.nodes[node].clients[at];
        let (row, strength) = *client.wants.last().unwrap();
        self.holders(node, at, row, strength).into_iter().chain(client.sleeps_through).collect()
    }

    fn holders(&self, node: usize, but: usize, row: Row, strength: Strength) -> Vec<usize> {
        let clients = self.nodes[node].clients.iter().enumerate();
        let has = |client: &Client| {
            client.has.iter().any(|(mine, how)| mine.meets(row) && how.excludes(strength))
        };
        clients.filter(|(at, client)| *at != but && has(client)).map(|(at, _)| at).collect()
    }

    fn deliver(&mut self, from: NodeId, to: usize, message: LockMessage) {
        let now = Instant(self.now);
        match message {
            LockMessage::Ask(request) => {
                let mut answers = vec![];
                let passed = self
                    .manager(to)
                    .asked(request, now, |node, answer| answers.push((node, answer)));
                self.send_answers(to, answers);
                self.wake(to, passed);
            }
            LockMessage::Granted { ticket, .. }
            | LockMessage::Lent { ticket, .. }
            | LockMessage::Busy(ticket, _) => {
                self.loans += u32::from(matches!(message, LockMessage::Lent { .. }));
                let _ = self.manager(to).answered(from, &message);
                let mut answers = vec![];
                let passed = self
                    .manager(to)
                    .reconsider(ticket, |node, answer| answers.push((node, answer)));
                self.send_answers(to, answers);
                self.wake(to, passed);
            }
            LockMessage::Chase(search, request) => {
                let blockers: Vec<_> = self.manager(to).followed(&request);
                let mut all: Vec<_> = blockers.iter().flat_map(|at| self.chain(to, *at)).collect();
                all.sort_unstable();
                all.dedup();
                for at in all {
                    if let Found::Wait(nodes, next) = self.manager(to).found(at, search) {
                        self.send(to, nodes, next);
                    }
                }
            }
            _ => panic!("nobody commits or locks tables here: {message:?}"),
        }
    }

    /// Those who were passed ask with their new tickets.
    fn wake(&mut self, node: usize, passed: Vec<usize>) {
        for at in passed {
            self.passed += 1;
            if let Doing::Waits { ask, .. } = &mut self.nodes[node].clients[at].doing {
                *ask = self.now;
            }
        }
    }

    /// What PostgreSQL finds by itself.
    fn waits_for_itself(&self, node: usize, at: usize) -> bool {
        self.blockers(node, at).into_iter().any(|other| self.chain(node, other).contains(&at))
    }

    fn give_way(&mut self, node: usize, at: usize) {
        self.release(node, at);
        self.nodes[node].clients[at].doing = Doing::Rests(self.now + 1_000);
    }

    /// What a node says to this.
    fn answer(&mut self, node: usize, request: Request) -> LockMessage {
        let (now, mut answers) = (Instant(self.now), vec![]);
        self.manager(node).asked(request, now, |_, answer| answers.push(answer));
        answers[0]
    }

    fn release(&mut self, node: usize, at: usize) {
        let mut answers = vec![];
        self.manager(node).end(at, |to, answer| answers.push((to, answer)));
        self.send_answers(node, answers);
        self.nodes[node].clients[at].has.clear();
        for (other, client) in self.nodes[node].clients.iter_mut().enumerate() {
            client.sleeps_through.take_if(|holder| [other, *holder].contains(&at));
        }
    }

    /// It gives back the row that it has got last. That was in a released savepoint, so the server wakes nobody.
    fn roll_back(&mut self, node: usize, at: usize) {
        for other in 0..PLACES {
            if self.waits_here_for(node, other, at) {
                self.nodes[node].clients[other].sleeps_through = Some(at);
            }
        }
        let client = &mut self.nodes[node].clients[at];
        client.wants.extend(client.has.pop());
        let (had, mut answers) = (client.had, vec![]);
        self.manager(node).release(at, had, |to, answer| answers.push((to, answer)));
        self.send_answers(node, answers);
        self.nodes[node].clients[at].doing = Doing::Works(self.now + self.rng.below(2_000));
    }

    fn waits_here_for(&self, node: usize, at: usize, other: usize) -> bool {
        self.nodes[node].clients[at].waits_here().is_some()
            && self.blockers(node, at).contains(&other)
    }

    fn joins_sleeper(&mut self, node: usize, at: usize) -> bool {
        let mut sleepers = self.manager(node).possible_sleepers(at);
        sleepers.retain(|sleeper| self.waits_here_for(node, *sleeper, at));
        sleepers.into_iter().any(|sleeper| self.manager(node).join_sleeper(at, sleeper))
    }

    fn got(&mut self, node: usize, at: usize) {
        let (row, strength) = *self.nodes[node].clients[at].wants.last().unwrap();
        let client = &self.nodes[node].clients[at];
        let (had, sleeps, yields) = (client.had, client.waits_here().is_some(), !client.is_single);
        if yields && !sleeps && self.preclaims > 0 && self.rng.below(100) < self.preclaims {
            let (now, pause) = (self.now, self.rng.below(SUSPECT_US));
            self.manager(node).preclaim(at, had, Instant(now));
            let (_, strength) = self.draw();
            let client = &mut self.nodes[node].clients[at];
            client.wants.last_mut().unwrap().1 = strength;
            client.doing = Doing::Works(now + pause);
            return;
        }
        if !self.blockers(node, at).is_empty() {
            if yields && !sleeps {
                let now = Instant(self.now);
                self.manager(node).sleep(at, had, now);
            }
            self.nodes[node].clients[at].doing = Doing::WaitsHere;
            return;
        }
        if yields && sleeps && !self.manager(node).wake(at) {
            self.passed_asleep += 1;
            self.nodes[node].clients[at].doing = Doing::Works(self.now);
            return;
        }
        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            let mut others = self.holders(other, PLACES, row, strength);
            if self.manager(node).is_optimistic(at) && !others.is_empty() {
                others.retain(|holder| !self.manager(other).is_optimistic(*holder));
                self.manager(node).lost(at);
                self.conflicts += 1;
            }
            let alive = self.alive.contains(id(other));
            assert!(others.is_empty() || !alive, "{row:?} is locked on two nodes at {}", self.now);
        }
        let until = self.now + self.rng.below(2_000);
        let client = &mut self.nodes[node].clients[at];
        client.has.extend(client.wants.pop());
        let rolls_back = yields && self.rollbacks > 0 && self.rng.below(100) < self.rollbacks;
        client.doing = if rolls_back { Doing::Tries(until) } else { Doing::Works(until) };
    }

    fn want(&mut self, node: usize, at: usize, row: Row, strength: Strength) -> Wish {
        let (alive, now) = (self.alive, Instant(self.now));
        self.nodes[node].clients[at].had = self.manager(node).count(at);
        match self.nodes[node].clients[at].is_single {
            true => self.manager(node).want_optimistically(at, row, alive, now),
            false => self.manager(node).want(at, row, (strength, Purpose::Change), alive, now),
        }
    }

    /// Whether a wish is granted when all answer at once.
    fn gets(&mut self, node: usize, at: usize, wish: Wish) -> bool {
        if let Wish::Asks(request, others) = wish {
            for other in others {
                let answer = self.answer(other.index(), request);
                let _ = self.manager(node).answered(other, &answer);
            }
        }
        let alive = self.alive;
        self.manager(node).look(at, alive) == Standing::Has
    }

    /// A process updates a row; `None` if it has to wait.
    fn updates(&mut self, node: usize, at: usize, key: u64) -> Option<Wish> {
        let wish = self.want(node, at, Row::new(7, key), Strength::NoKeyUpdate);
        self.gets(node, at, wish).then_some(wish)
    }

    /// A single update that meets nobody, though it `loses` perhaps: whether it has asked.
    fn single_asks(&mut self, node: usize, key: u64, loses: bool) -> bool {
        let (row, alive, now) = (Row::new(7, key), self.alive, Instant(self.now));
        let wish = self.manager(node).want_optimistically(0, row, alive, now);
        assert!(self.gets(node, 0, wish));
        if loses {
            self.manager(node).lost(0);
        }
        self.release(node, 0);
        wish != Wish::Has
    }

    fn turn(&mut self, node: usize, at: usize) {
        let now = self.now;
        let client = &mut self.nodes[node].clients[at];
        if let Doing::Rests(_) | Doing::Works(_) | Doing::Tries(_) = client.doing {
            client.since = now;
        }
        // Large transactions have their rows for longer. With rollbacks one deadlock follows the other before who waits.
        let limit = LIMIT_US * if self.larges > 0 { 10 } else { 1 + u64::from(self.rollbacks > 0) };
        assert!(now - client.since < limit, "somebody waits for ever: {}", self.told());
        match self.nodes[node].clients[at].doing {
            Doing::Rests(until) | Doing::Works(until) | Doing::Tries(until) if until > now => {}
            Doing::Tries(_) => self.roll_back(node, at),
            Doing::Rests(_) if self.nodes[node].clients[at].left == 0 => {}
            Doing::Rests(_) => {
                let is_large = self.larges > 0 && self.rng.below(100) < self.larges;
                let n = 1 + self.rng.below(if is_large { 60 } else { 3 });
                let n = if self.is_calm { 1 } else { n };
                let is_single = self.singles > 0 && self.rng.below(100) < self.singles;
                let mut wants = match is_single {
                    true => vec![(self.draw().0, Strength::NoKeyUpdate)],
                    false => (0..n).map(|_| self.draw()).collect(),
                };
                if self.larges > 0 {
                    // Or they would do little but give way to each other.
                    wants.sort_unstable_by_key(|(row, strength)| (row.key, row.table, *strength));
                }
                let client = &mut self.nodes[node].clients[at];
                (client.wants, client.is_single) = (wants, is_single);
                client.doing = Doing::Works(now);
            }
            Doing::Works(_) => match self.nodes[node].clients[at].wants.last().copied() {
                Some((row, strength)) => match self.want(node, at, row, strength) {
                    Wish::Has => self.got(node, at),
                    Wish::Asks(request, nodes) => {
                        self.send(node, nodes, LockMessage::Ask(request));
                        let (ask, suspect) = (now + ASK_AGAIN_US, now + SUSPECT_US);
                        self.nodes[node].clients[at].doing = Doing::Waits { ask, suspect };
                    }
                    Wish::TooMany => panic!("nobody locks so many rows here"),
                },
                None => {
                    self.release(node, at);
                    let rests = if self.rng.percent(3) { 3_000_000 } else { self.rng.below(1_000) };
                    let client = &mut self.nodes[node].clients[at];
                    client.left -= 1;
                    client.doing = Doing::Rests(now + rests);
                }
            },
            Doing::WaitsHere if self.waits_for_itself(node, at) => self.give_way(node, at),
            Doing::WaitsHere => self.got(node, at),
            Doing::Waits { ask, suspect } => {
                let alive = self.alive;
                match self.manager(node).look(at, alive) {
                    Standing::Has => self.got(node, at),
                    Standing::Deadlock => {
                        self.deadlocks += 1;
                        self.give_way(node, at);
                    }
                    Standing::Waits(_, busy)
                        if !busy.is_empty() && self.joins_sleeper(node, at) =>
                    {
                        self.joined += 1;
                        self.nodes[node].clients[at].doing = Doing::Waits { ask: now, suspect };
                    }
                    Standing::Waits(missing, _) => self.repeat(node, at, missing, ask, suspect),
                }
            }
        }
    }

    fn repeat(&mut self, node: usize, at: usize, missing: NodeSet, ask: u64, suspect: u64) {
        let (mut ask, mut suspect) = (ask, suspect);
        if ask <= self.now {
            let request: Request = self.manager(node).request(at).unwrap();
            self.send(node, missing, LockMessage::Ask(request));
            ask = self.now + ASK_AGAIN_US;
        }
        if suspect <= self.now {
            let (nodes, chase) = self.manager(node).search(at).unwrap();
            self.send(node, nodes, chase);
            suspect = self.now + SUSPECT_US;
        }
        self.nodes[node].clients[at].doing = Doing::Waits { ask, suspect };
    }

    fn draw(&mut self) -> (Row, Strength) {
        // Stronger locks that are rare still have to meet others.
        let keys = if self.refers > 0 {
            2
        } else if self.larges > 0 {
            100
        } else {
            16
        };
        let row = Row::new(self.rng.below(2), 1 + self.rng.below(keys));
        if self.spans {
            let first = self.rng.below(40).cast_signed() - 20;
            let span = Span { first, last: first + self.rng.below(6).cast_signed() };
            return (Row { key: 1 + row.key % 2, span, ..row }, Strength::NoKeyUpdate);
        }
        if self.rng.below(100) < self.refers {
            return (row, Strength::KeyShare);
        }
        let strengths = [Strength::KeyShare, Strength::Share, Strength::NoKeyUpdate];
        (row, *strengths.get(self.rng.below(6) as usize).unwrap_or(&Strength::Update))
    }

    /// When something happens next.
    fn next(&self) -> u64 {
        let messages = self.messages.iter().map(|(at, ..)| *at);
        let alive = self.nodes.iter().zip(0..).filter(|(_, at)| self.alive.contains(id(*at)));
        let clients = alive.flat_map(|(node, _)| &node.clients).filter(|client| client.left > 0);
        let due = clients.map(|client| match client.doing {
            Doing::Rests(at) | Doing::Works(at) | Doing::Tries(at) => at,
            Doing::Waits { ask, suspect } => ask.min(suspect),
            Doing::WaitsHere => self.now + 5_000,
        });
        messages.chain(due).min().unwrap_or(0).max(self.now + 1)
    }

    fn told(&self) -> String {
        let all = self.nodes.iter().flat_map(|node| node.clients.iter().zip(&node.places));
        all.map(|(client, place)| format!("\n{client:?} {place:?}")).collect()
    }

    /// Until everybody has done everything.
    fn run(&mut self) {
        while self.nodes.iter().zip(0..).any(|(node, at)| {
            self.alive.contains(id(at)) && node.clients.iter().any(|client| client.left > 0)
        }) {
            self.now = self.next();
            assert!(self.now < 600_000_000, "it takes too long: {}", self.told());
            let arrived: Vec<_> =
                self.messages.extract_if(.., |(at, ..)| *at <= self.now).collect();
            for (_, from, to, message) in arrived {
                if self.alive.contains(to) && self.alive.contains(from) {
                    self.deliver(from, to.index(), message);
                }
            }
            for node in self.alive {
                (0..PLACES).for_each(|at| self.turn(node.index(), at));
            }
            assert!(!self.is_calm || !self.is_stalled(), "an answer is missing at {}", self.now);
        }
    }

    /// Whether somebody waits, and nothing is going to happen before he asks again.
    fn is_stalled(&self) -> bool {
        let all = self.nodes.iter().flat_map(|node| &node.clients);
        let mut busy = all.filter(|client| !matches!(client.doing, Doing::Rests(_))).peekable();
        self.messages.is_empty()
            && busy.peek().is_some()
            && busy.all(|client| matches!(client.doing, Doing::Waits { ask, .. } if ask > self.now))
    }
}

impl Client {
    fn waits_here(&self) -> Option<(Row, Strength)> {
        matches!(self.doing, Doing::WaitsHere).then(|| self.wants.last().copied()).flatten()
    }
}

#[test]
fn no_row_is_locked_on_two_nodes_and_nobody_waits_for_ever() {
    let mut deadlocks = 0;
    for seed in 0..200 {
        let mut world = World::new(seed, 2 + seed as usize % 3, 30, seed % 2 == 1);
        world.run();
        deadlocks += world.deadlocks;
    }
    assert!(deadlocks > 10, "there were only {deadlocks} deadlocks to end");
}

/// Rights to tables come and go all the time then.
#[test]
fn nor_where_most_locks_are_those_of_foreign_keys() {
    let (mut passed, mut asleep) = (0, 0);
    for seed in 0..200 {
        let mut world = World::new(seed, 2 + seed as usize % 3, 30, seed % 2 == 1);
        world.refers = [80, 95, 99][seed as usize / 6 % 3];
        world.run();
        passed += world.passed;
        asleep += world.passed_asleep;
    }
    assert!(passed > 100, "who waited was passed only {passed} times");
    assert!(asleep > 100, "sleepers were passed only {asleep} times");
}

#[test]
fn nor_where_a_row_is_shared_with_a_sleeper() {
    let mut joined = 0;
    for seed in 0..200 {
        let mut world = World::new(seed, 2 + seed as usize % 3, 30, seed % 2 == 1);
        (world.rollbacks, world.refers) = (40, [0, 1, 60][seed as usize / 6 % 3]);
        world.run();
        joined += world.joined;
    }
    assert!(joined > 100, "sleepers were joined only {joined} times");
}

#[test]
fn ranges_that_overlap_are_never_locked_on_two_nodes() {
    let mut deadlocks = 0;
    for seed in 0..120 {
        let mut world = World::new(seed, 2 + seed as usize % 3, 30, seed % 2 == 1);
        world.spans = true;
        world.run();
        deadlocks += world.deadlocks;
    }
    assert!(deadlocks > 10, "there were only {deadlocks} deadlocks to end");
}

#[test]
fn ranges_wait_only_for_those_that_they_overlap() {
    let range = |key, first, last| Row { table: 7, key, span: Span { first, last } };
    let mut world = World::new(1, 2, 1, false);
    let mut gets = |node, row| {
        let wish = world.want(node, 0, row, Strength::NoKeyUpdate);
        wish != Wish::TooMany && world.gets(node, 0, wish)
    };
    assert!(gets(0, range(1, -5, 5)) && gets(1, range(1, 6, 9)) && gets(1, range(2, -5, 5)));
    assert!(!gets(1, range(1, 5, 9)), "a part of it was taken for the whole");
    assert_eq!((0..1_000).filter(|at| gets(0, range(3, *at, *at))).count(), 256);
    assert!(gets(0, range(4, 0, 0)));
}

#[test]
fn who_is_waited_for_gets_another_range_first() {
    let range = |first, last| Row { table: 7, key: 1, span: Span { first, last } };
    let mut world = World::new(1, 2, 1, false);
    let mut gets = |node, at, row| {
        let wish = world.want(node, at, row, Strength::NoKeyUpdate);
        world.gets(node, at, wish)
    };
    assert!(gets(0, 0, range(1, 4)) && !gets(1, 0, range(4, 8)));
    assert!(gets(0, 0, range(6, 6)), "it waits for one who waits for it");
}

#[test]
fn optimistic_locks_meet_only_each_other() {
    let mut conflicts = 0;
    for seed in 0..200 {
        let mut world = World::new(seed, 2 + seed as usize % 3, 60, seed % 2 == 1);
        world.singles = [50, 80, 95][seed as usize / 6 % 3];
        world.run();
        conflicts += world.conflicts;
    }
    assert!(conflicts > 100, "they met only {conflicts} times");
}

#[test]
fn no_row_is_lent_that_another_node_has() {
    let mut loans = 0;
    for seed in 0..120 {
        let mut world = World::new(seed, 2 + seed as usize % 3, 12, seed % 2 == 1);
        (world.larges, world.singles) = [(10, 0), (40, 0), (40, 70)][seed as usize / 6 % 3];
        world.run();
        loans += world.loans;
    }
    assert!(loans > 1_000, "there were only {loans} loans");
}

#[test]
fn many_rows_cost_few_requests_beside_small_transactions() {
    let (mut world, mut asked) = (World::new(1, 3, 1, false), 0);
    for key in 1..=10_000 {
        if key % 100 == 1 {
            for node in [1, 2] {
                world.release(node, 0);
                assert!(world.updates(node, 0, key + node as u64 * 1_000_000).is_some());
            }
        }
        match world.updates(0, 0, key) {
            Some(Wish::Has) => {}
            Some(Wish::Asks(..)) => asked += 1,
            other => panic!("row {key}: {other:?}"),
        }
    }
    assert!(asked < 200, "asked {asked} times");
    assert_eq!(world.updates(0, 0, 1_009_901), None, "it has taken another node's row");
    assert_eq!(world.updates(1, 1, 10_000), None, "its last row was taken");
    world.manager(0).release(0, 5_000, |_, _| {});
    assert!(world.updates(1, 1, 5_001).is_some() && world.updates(1, 1, 5_000).is_none());
}

/// These ask for batches, too.
#[test]
fn medium_transactions_take_no_loan_from_a_large_one() {
    let (mut world, mut asked) = (World::new(1, 2, 1, false), 0);
    for key in 1..=10_000 {
        let at = key as usize / 20 % PLACES;
        if key % 20 == 0 {
            world.release(1, at);
        }
        assert!(world.updates(1, at, 1_000_000 + key).is_some());
        let wish = world.updates(0, 0, key);
        core::assert_matches!(wish, Some(Wish::Has | Wish::Asks(..)), "row {key}: {wish:?}");
        asked += u32::from(wish != Some(Wish::Has));
    }
    assert!(asked < 600, "asked {asked} times");
}

/// As SKIP LOCKED does with rows that others of its node have.
#[test]
fn requests_for_rows_that_are_not_kept_are_not_used_up() {
    let mut world = World::new(1, 2, 1, false);
    assert!((1..2_000).all(|key| world.updates(1, 0, key).is_some()));
    for key in 2_000..6_000 {
        core::assert_matches!(world.updates(0, 0, key), Some(Wish::Asks(..)), "row {key}");
        world.manager(0).release(0, 0, |_, _| {});
    }
}

#[test]
fn many_foreign_keys_of_two_nodes_cost_no_messages() {
    let mut world = World::new(1, 2, 1, false);
    world.now = 10_000_000;
    let mut asked = 0;
    for (node, key) in (0..2).flat_map(|node| (1..3_000).map(move |key| (node, key))) {
        let wish = world.want(node, 0, Row::new(7, key), Strength::KeyShare);
        assert!(world.gets(node, 0, wish));
        asked += u32::from(wish != Wish::Has);
    }
    assert_eq!(asked, 2);
}

/// Neither lends anything to the other.
#[test]
fn large_transactions_of_two_nodes_do_not_ask_for_ever() {
    let mut world = World::new(1, 2, 1, false);
    let asks =
        |key: &u64| matches!(world.updates(*key as usize % 2, 0, *key), Some(Wish::Asks(..)));
    let asked = (1..10_000).filter(asks).count();
    assert!((2_000..3_000).contains(&asked), "asked {asked} times");
    assert!(!world.manager(0).takes_values(0));
}

#[test]
fn a_full_pool_leaves_each_process_its_own_locks() {
    let mut world = World::new(1, 2, 1, false);
    world.now = 10_000_000;
    for _ in 0..3 {
        for (at, room) in [(0, RESERVED + SHARED), (1, RESERVED), (2, RESERVED), (3, RESERVED)] {
            let locked = (1..).take_while(|key| world.updates(0, at, *key) != Some(Wish::TooMany));
            assert_eq!(locked.count(), room);
        }
        (0..PLACES).for_each(|at| world.release(0, at));
    }
    assert!(world.updates(1, 0, 1).is_some());
}

#[test]
fn single_updates_of_all_nodes_ask_seldom_unless_they_lose_often() {
    const NEAR_US: u64 = 500;
    const FAR_US: u64 = 50_000;
    for (round_trip_us, every, expected) in [
        (FAR_US, 1_000, 0..150),
        (FAR_US, 20, 0..150),
        (FAR_US, 2, 1_500..3_000),
        (FAR_US, 1, 2_500..3_000),
        (NEAR_US, 200, 0..150),
        (NEAR_US, 20, 1_000..3_000),
        (0, 1_000, 0..150),
    ] {
        let (mut world, mut rng) = (World::new(1, 3, 1, false), Rng::new(1));
        for turn in 0..300 {
            world.manager(turn % 3).note_round_trip(round_trip_us);
        }
        let asks =
            |turn: &usize| world.single_asks(turn % 3, rng.below(1 << 20), rng.below(every) == 0);
        let asked = (0..3_000).filter(asks).count();
        assert!(
            expected.contains(&asked),
            "{asked} have asked for {round_trip_us} µs where one of {every} loses"
        );
    }
}

/// Its node may go on updating rows without asking.
#[test]
fn the_answer_for_a_foreign_key_opens_no_stripe() {
    let mut world = World::new(1, 2, 1, false);
    let Wish::Asks(request, _) = world.want(0, 0, Row::new(7, 1), Strength::KeyShare) else {
        panic!("nobody is asked")
    };
    core::assert_matches!(world.answer(1, request), LockMessage::Granted { stripes: 0, .. });
}

#[test]
fn a_node_that_was_away_asks_again() {
    let mut world = World::new(1, 3, 1, false);
    assert!(world.single_asks(0, 1, false) && !world.single_asks(0, 1, false));
    world.now += 2_000_000;
    assert!(world.single_asks(0, 1, false));
}

#[test]
fn who_goes_with_the_holder_of_a_row_passes_who_waits_for_him() {
    use Strength::{KeyShare, NoKeyUpdate, Share, Update};
    let row = Row::new(7, 1);
    for (row, held, comes, passes) in [
        (row, KeyShare, KeyShare, true),
        (row, Share, Share, true),
        (row, NoKeyUpdate, KeyShare, true),
        (row, NoKeyUpdate, Share, false),
        (Row::whole(7), Share, Share, false),
    ] {
        let mut world = World::new(1, 3, 1, false);
        let (alive, now) = (world.alive, Instant(world.now));
        let mut gets = |node: usize, strength| {
            if let Wish::Asks(request, others) =
                world.manager(node).want(0, row, (strength, Purpose::Change), alive, now)
            {
                for other in others {
                    let answer = world.answer(other.index(), request);
                    let _ = world.manager(node).answered(other, &answer);
                }
            }
            world.manager(node).look(0, alive) == Standing::Has
        };
        assert_eq!([gets(0, held), gets(1, Update), gets(2, comes)], [true, false, passes]);
    }
}

#[test]
fn who_goes_with_the_last_holder_passes_when_a_stronger_one_has_ended() {
    for stronger in [0, 2] {
        let (mut world, row) = (World::new(1, 3, 1, false), Row::new(7, 1));
        let refers = world.want(0, 0, row, Strength::KeyShare);
        assert!(world.gets(0, 0, refers) && world.updates(stronger, 1, 1).is_some());
        let deletes = world.want(1, 0, row, Strength::Update);
        assert!(!world.gets(1, 0, deletes));
        let updates = world.want(2, 0, row, Strength::NoKeyUpdate);
        assert!(!world.gets(2, 0, updates));
        world.release(stronger, 1);
        while let Some((_, from, to, message)) = world.messages.pop() {
            world.deliver(from, to.index(), message);
        }
        // Neither has had to ask again.
        assert!(!world.gets(1, 0, Wish::Has) && world.gets(2, 0, Wish::Has));
    }
}

#[test]
fn who_stands_in_line_is_passed_as_for_the_holder_on_his_own_node() {
    for (held, passes) in [(Strength::NoKeyUpdate, true), (Strength::Update, false)] {
        let (mut world, row) = (World::new(1, 3, 1, false), Row::new(7, 1));
        let mut gets = |node, at, strength| {
            let wish = world.want(node, at, row, strength);
            world.gets(node, at, wish)
        };
        assert!(gets(0, 0, held));
        assert!(!gets(1, 0, Strength::NoKeyUpdate) && !gets(0, 1, Strength::Update));
        assert_eq!(gets(2, 0, Strength::KeyShare), passes);
    }
}

#[test]
fn a_search_comes_back_to_who_was_passed_meanwhile() {
    let (mut world, row) = (World::new(1, 3, 1, false), Row::new(7, 1));
    let refers = world.want(0, 0, row, Strength::KeyShare);
    assert!(world.gets(0, 0, refers) && world.updates(1, 0, 2).is_some());
    assert_eq!(world.updates(0, 0, 2), None);
    let deletes = world.want(1, 0, row, Strength::Update);
    assert!(!world.gets(1, 0, deletes));
    let (nodes, search) = world.manager(1).search(0).unwrap();
    world.send(1, nodes, search);
    let before = world.manager(1).request(0).unwrap();
    world.answer(
        1,
        Request {
            ticket: Ticket { node: id(2), clock: 99, place: 0 },
            strength: Strength::KeyShare,
            ..before
        },
    );
    assert_ne!(world.manager(1).request(0), Some(before), "it was not passed");
    while let Some((_, from, to, message)) = world.messages.pop() {
        world.deliver(from, to.index(), message);
    }
    let alive = world.alive;
    assert_eq!(world.manager(1).look(0, alive), Standing::Deadlock);
}

#[test]
fn who_keeps_a_sleeper_waiting_passes_those_behind_that() {
    let mut world = World::new(1, 3, 1, false);
    assert!(world.updates(0, 0, 1).is_some(), "the sleeper");
    let behind = world.want(1, 0, Row::new(7, 1), Strength::NoKeyUpdate);
    assert!(!world.gets(1, 0, behind));
    assert_eq!(world.updates(0, 1, 1), None, "it stands in line");
    assert_eq!(world.manager(0).possible_sleepers(1), [0]);
    assert!(!world.manager(0).join_sleeper(1, 2) && world.manager(0).join_sleeper(1, 0));
    assert_eq!(world.manager(0).possible_sleepers(1), []);
    world.release(0, 0);
    assert!(!world.gets(1, 0, behind), "the row stays with the node");
    let again = Wish::Asks(world.manager(0).request(1).unwrap(), world.alive.without(id(0)));
    assert!(world.gets(0, 1, again));
    world.release(0, 1);
    assert!(world.gets(1, 0, behind));
}

#[test]
fn nobody_shares_a_lock_beside_a_holder_of_another_node() {
    for held in [Strength::KeyShare, Strength::Share] {
        let (mut world, row) = (World::new(1, 3, 1, false), Row::new(7, 1));
        for (node, strength) in [(1, Strength::Share), (0, held)] {
            let wish = world.want(node, 0, row, strength);
            assert!(world.gets(node, 0, wish));
        }
        assert_eq!(world.updates(0, 1, 1), None);
        assert_eq!(world.manager(0).possible_sleepers(1), []);
    }
}

#[test]
fn a_check_waits_only_for_who_changes_its_row() {
    use Purpose::{Change, Check, Hold};
    let row = Row::new(7, 1);
    for (first, comes, passes) in [
        (&[Hold][..], Check, true),
        (&[Change], Check, false),
        (&[Hold, Change], Check, false),
        (&[Check], Change, true),
        (&[Check, Hold], Change, false),
    ] {
        let mut world = World::new(1, 3, 1, false);
        let (alive, now) = (world.alive, Instant(world.now));
        let mut gets = |node: usize, purpose| {
            let wish = world.manager(node).want(0, row, (Strength::Update, purpose), alive, now);
            world.gets(node, 0, wish)
        };
        assert!(first.iter().all(|purpose| gets(0, *purpose)));
        if comes == Check {
            assert!(!gets(2, Change), "somebody else stands in line");
        }
        assert_eq!(gets(1, comes), passes, "{comes:?} after {first:?}");
    }
}

#[test]
fn a_check_gets_its_turn_at_a_busy_row() {
    let mut world = World::new(1, 2, 1, false);
    let (row, alive, now) = (Row::new(7, 1), world.alive, Instant(world.now));
    assert!(world.updates(0, 0, 1).is_some());
    let check = world.manager(1).want(0, row, (Strength::Share, Purpose::Check), alive, now);
    assert!(!world.gets(1, 0, check));
    assert_eq!(world.updates(0, 1, 1), None, "the next update has passed it");
    world.release(0, 0);
    assert!(world.gets(1, 0, check));
}

#[test]
fn foreign_keys_cost_no_messages_also_beside_one_node_that_updates() {
    let mut world = World::new(1, 3, 1, false);
    world.now = 10_000_000;
    let alive = world.alive;
    let mut asked = 0;
    let wishes = [(0, Strength::NoKeyUpdate), (1, Strength::KeyShare), (2, Strength::KeyShare)];
    for (key, (node, strength)) in (0..1_000).zip(wishes.into_iter().cycle()) {
        let (row, now) = (Row::new(7, key), Instant(world.now));
        if let Wish::Asks(request, others) =
            world.manager(node).want(0, row, (strength, Purpose::Change), alive, now)
        {
            asked += 1;
            for other in others {
                let answer = world.answer(other.index(), request);
                let _ = world.manager(node).answered(other, &answer);
            }
        }
        assert_eq!(world.manager(node).look(0, alive), Standing::Has);
        world.release(node, 0);
    }
    assert!(asked <= 6, "asked {asked} times");
    let (row, now) = (Row::new(7, 1), Instant(world.now));
    let wish = world.manager(0).want(0, row, (Strength::Update, Purpose::Change), alive, now);
    core::assert_matches!(wish, Wish::Asks(_, nodes) if nodes.len() == 2, "a DELETE: {wish:?}");
}

#[test]
fn nobody_waits_for_a_node_that_is_gone() {
    for seed in 0..50 {
        let mut world = World::new(seed, 3, 60, true);
        for _ in 0..500 {
            world.now += 50;
            for at in 0..PLACES {
                world.turn(0, at);
                world.turn(1, at);
                world.turn(2, at);
            }
            let arrived = std::mem::take(&mut world.messages);
            for (_, from, to, message) in arrived {
                world.deliver(from, to.index(), message);
            }
        }
        world.alive = NodeSet::first(2);
        world.run();
    }
}

#[test]
fn a_table_that_one_node_uses_costs_no_messages() {
    let mut world = World::new(1, 3, 1, false);
    world.now = 10_000_000;
    let alive = world.alive;
    let mut asked = 0;
    for key in 0..1_000 {
        let now = Instant(world.now);
        let row = Row::new(7, key);
        if let Wish::Asks(request, nodes) =
            world.manager(0).want(0, row, (Strength::Update, Purpose::Change), alive, now)
        {
            asked += 1;
            for node in nodes {
                let answer = world.answer(node.index(), request);
                let _ = world.manager(0).answered(node, &answer);
            }
        }
        assert_eq!(world.manager(0).look(0, alive), Standing::Has);
        world.release(0, 0);
    }
    assert_eq!(asked, 1);
    // Until another one wants a row of it.
    let (row, now) = (Row::new(7, 1), Instant(world.now));
    let wish = world.manager(1).want(0, row, (Strength::Update, Purpose::Change), alive, now);
    core::assert_matches!(wish, Wish::Asks(..), "{wish:?}");
    let Wish::Asks(request, _) = wish else { return };
    let granted = LockMessage::Granted { ticket: request.ticket, table: None, stripes: u64::MAX };
    assert_eq!(world.answer(0, request), granted, "this node uses the table");
    let wish = world.manager(0).want(0, row, (Strength::Update, Purpose::Change), alive, now);
    core::assert_matches!(wish, Wish::Asks(_, nodes) if nodes == NodeSet::only(id(1)), "{wish:?}");
}

#[test]
fn who_waits_counts_with_a_node_that_has_returned() {
    let mut world = World::new(1, 3, 1, false);
    let (row, now, all) = (Row::new(7, 1), Instant(world.now), world.alive);
    let mut ask = |node, how, members| match world.manager(node).want(0, row, how, members, now) {
        Wish::Asks(request, _) => request,
        wish => panic!("{wish:?}"),
    };
    let update = ask(0, (Strength::Update, Purpose::Change), NodeSet::first(2));
    let shares = [2, 1].map(|node| ask(node, (Strength::Share, Purpose::Hold), all));
    let mut waiter = world.manager(0);
    let mut ticket = update.ticket;
    for mut share in shares {
        let _ = waiter.answered(id(1), &LockMessage::Busy(ticket, Some(Strength::Share)));
        share.ticket.clock = ticket.clock + 1;
        assert_eq!(waiter.asked(share, now, |_, _| {}), [0], "it passes");
        ticket = waiter.request(0).unwrap().ticket;
    }
    core::assert_matches!(waiter.look(0, all), Standing::Waits(nodes, _) if nodes.contains(id(2)));
}

#[test]
fn many_tables_leave_a_transaction_its_requests() {
    let mut world = World::new(1, 3, 1, false);
    world.now = 10_000_000;
    for table in 1..3_000 {
        let row = if table % 2 == 0 { Row::whole(table) } else { Row::new(table, 1) };
        let wish = world.want(0, 0, row, Strength::Update);
        assert!(wish != Wish::TooMany && world.gets(0, 0, wish), "table {table} is not asked for");
    }
}

#[test]
fn tables_with_similar_names_keep_their_rights() {
    let mut world = World::new(1, 3, 1, false);
    world.now = 10_000_000;
    let mut asked = 0;
    for row in (0..100).flat_map(|key| (1..=8).map(move |table| Row::new(table << 32 | 7, key))) {
        let wish = world.want(0, 0, row, Strength::Update);
        assert!(world.gets(0, 0, wish));
        asked += usize::from(wish != Wish::Has);
    }
    assert_eq!(asked, 8, "once for each table");
}

#[test]
fn a_check_passes_a_row_that_was_not_changed_after_all() {
    let mut world = World::new(1, 2, 1, false);
    let (alive, now) = (world.alive, Instant(world.now));
    assert!(world.updates(0, 0, 1).is_some() && world.updates(0, 0, 2).is_some());
    for at in [0, 1] {
        let (row, how) = (Row::new(7, 1 + at as u64), (Strength::Share, Purpose::Check));
        let check = world.manager(1).want(at, row, how, alive, now);
        assert!(!world.gets(1, at, check));
    }
    let mut answered = vec![];
    world.manager(0).only_hold(0, 1, Strength::Update, |_, answer| answered.push(answer));
    core::assert_matches!(answered[..], [LockMessage::Granted { ticket, .. }] if ticket.place == 1);
    assert_eq!(world.updates(1, 1, 2), None, "it is still locked");
}

#[test]
fn a_lock_that_is_weakened_keeps_its_place() {
    let mut world = World::new(1, 2, 1, false);
    let row = Row::new(7, 1);
    let whole = world.want(0, 0, row, Strength::Update);
    assert!(world.gets(0, 0, whole));
    for (at, strength) in [(0, Strength::NoKeyUpdate), (1, Strength::KeyShare)] {
        let wish = world.want(1, at, row, strength);
        assert!(!world.gets(1, at, wish));
    }
    let mut granted = vec![];
    world.manager(0).only_hold(0, 0, Strength::NoKeyUpdate, |_, answer| {
        if let LockMessage::Granted { ticket, .. } = answer {
            granted.push(ticket.place);
        }
    });
    assert_eq!(granted, [1]);
}

#[test]
fn one_row_of_a_transaction_that_is_large_elsewhere_is_not_lent() {
    let mut world = World::new(1, 2, 1, false);
    assert!(world.updates(1, 0, 5_000).is_some());
    for key in 1..=2_000 {
        let wish = world.want(1, 0, Row::new(8, key), Strength::NoKeyUpdate);
        assert!(world.gets(1, 0, wish));
    }
    for key in 1..5_000 {
        let wish = world.updates(0, 0, key);
        core::assert_matches!(wish, Some(Wish::Has | Wish::Asks(..)), "row {key}: {wish:?}");
    }
    assert_eq!(world.updates(0, 0, 5_000), None, "it has taken the other node's row");
}

#[test]
fn who_has_skipped_many_rows_still_lends() {
    let mut world = World::new(1, 2, 1, false);
    for key in 1..=20 {
        assert!(world.updates(0, 1, key).is_some());
        assert_eq!(world.updates(1, 0, key), None);
        world.manager(1).release(0, u32::MAX, |_, _| {});
    }
    assert!(world.updates(1, 0, 5_000).is_some());
    world.release(0, 1);
    for key in 1..5_000 {
        let wish = world.updates(0, 0, key);
        core::assert_matches!(wish, Some(Wish::Has | Wish::Asks(..)), "row {key}: {wish:?}");
    }
    assert_eq!(world.updates(0, 0, 5_000), None, "it has taken the other node's row");
}

#[test]
fn a_sleeper_is_passed_by_who_goes_with_his_holder() {
    use Strength::{KeyShare, NoKeyUpdate, Update};
    // How the row is wanted, for how long the sleeper is firm, whether his holder has ended.
    for (case, passes) in [
        ((NoKeyUpdate, 0, false), true),
        ((Update, 0, false), false),
        ((NoKeyUpdate, 1, false), false),
        ((NoKeyUpdate, 0, true), false),
    ] {
        let (mut world, (wanted, firm, has_ended)) = (World::new(1, 2, 1, false), case);
        for (at, key, strength) in [(0, 1, KeyShare), (1, 2, Update), (1, 1, Update)] {
            let wish = world.want(0, at, Row::new(7, key), strength);
            assert!(world.gets(0, at, wish));
        }
        let yields_at = Instant(world.now + firm);
        world.manager(0).sleep(1, 1, yields_at);
        if has_ended {
            world.release(0, 0);
        }
        let wish = world.want(1, 0, Row::new(7, 1), wanted);
        assert_eq!(world.gets(1, 0, wish), passes, "{case:?}");
        assert_eq!(world.updates(1, 1, 2), None, "he has lost an earlier row");
        assert_eq!(world.manager(0).wake(1), !passes, "{case:?}");
    }
}

#[test]
fn no_row_is_used_whose_preclaim_has_lapsed() {
    for seed in 0..100 {
        let mut world = World::new(seed, 2 + seed as usize % 3, 30, seed % 2 == 1);
        world.preclaims = 20;
        world.run();
    }
}

#[test]
fn preclaims_lapse_when_their_statement_stands_still() {
    let mut world = World::new(1, 2, 1, false);
    assert!((1..=3).all(|key| world.updates(0, 0, key).is_some()));
    world.manager(0).preclaim(0, 1, Instant(1));
    world.now += ASK_AGAIN_US;
    assert_eq!(world.updates(0, 0, 2), Some(Wish::Has));
    assert_eq!(world.updates(1, 0, 3), None, "it has just come to another row");
    world.now += ASK_AGAIN_US;
    assert!(world.updates(1, 0, 3).is_some());
    assert!([1, 2].into_iter().all(|key| world.updates(1, 1, key).is_none()), "it uses these");
    assert_eq!(world.updates(0, 0, 3), None, "it has not asked again");
}

#[test]
fn a_preclaim_that_is_used_can_be_given_back_alone() {
    let mut world = World::new(1, 2, 1, false);
    assert!((1..=3).all(|key| world.updates(0, 0, key).is_some()));
    world.manager(0).preclaim(0, 0, Instant(1));
    assert_eq!(world.updates(0, 0, 1), Some(Wish::Has));
    let had = world.manager(0).count(0);
    assert_eq!(world.updates(0, 0, 2), Some(Wish::Has));
    assert_eq!(world.manager(0).count_used(0), 2);
    world.manager(0).release(0, had, |_, _| {});
    assert_eq!([1, 2, 3].map(|key| world.updates(1, 0, key).is_some()), [false, true, false]);
    world.manager(0).release(0, 1, |_, _| {});
    assert_eq!(world.manager(0).count_used(0), 0);
}

#[test]
fn another_strength_keeps_no_preclaim_from_lapsing() {
    for strength in [Strength::KeyShare, Strength::Update] {
        let (mut world, row) = (World::new(1, 2, 1, false), Row::new(7, 1));
        let shares = world.want(1, 0, row, Strength::KeyShare);
        assert!(world.gets(1, 0, shares) && world.updates(0, 0, 1).is_some());
        world.manager(0).preclaim(0, 0, Instant(1));
        let wish = world.want(0, 0, row, strength);
        assert_eq!(world.gets(0, 0, wish), strength == Strength::KeyShare);
        world.manager(0).drop_preclaims(0, 0, |_, _| {});
        assert!(world.updates(1, 0, 1).is_some(), "{strength:?}");
    }
}

#[test]
fn who_has_a_preclaim_gets_a_stronger_lock_first_until_it_lapses() {
    for lapses in [false, true] {
        let mut world = World::new(1, 2, 1, false);
        assert!(world.updates(1, 1, 2).is_some() && world.updates(0, 0, 1).is_some());
        world.manager(0).preclaim(0, 0, Instant(1));
        assert_eq!(world.updates(1, 0, 1), None);
        core::assert_matches!(world.want(0, 0, Row::new(7, 1), Strength::Update), Wish::Asks(..));
        if lapses {
            world.manager(0).drop_preclaims(0, 0, |_, _| {});
        }
        let wish = Wish::Asks(world.manager(0).request(0).unwrap(), NodeSet::only(id(1)));
        assert_eq!(world.gets(0, 0, wish), !lapses);
    }
}

#[test]
fn a_statement_of_a_trigger_drops_only_its_own_preclaims() {
    let mut world = World::new(1, 2, 1, false);
    for key in [1, 2] {
        let had = world.manager(0).count(0);
        assert!(world.updates(0, 0, key).is_some());
        world.manager(0).preclaim(0, had, Instant(1));
    }
    world.manager(0).drop_preclaims(0, 1, |_, _| {});
    assert_eq!([1, 2].map(|key| world.updates(1, 0, key).is_some()), [false, true]);
    world.manager(0).drop_preclaims(0, 0, |_, _| {});
    assert!(world.updates(1, 0, 1).is_some());
}

#[test]
fn nobody_waits_for_a_row_that_nobody_has() {
    for seed in 0..300 {
        let mut world = World::new(seed, 2 + seed as usize % 3, 60, false);
        (world.is_calm, world.refers) = (true, [1, 40, 80][seed as usize / 3 % 3]);
        world.run();
    }
}

/// The process in place 0 of the first node loses a row of table 7 at each of these milliseconds, and the second one hears
/// what it says. Returns how often that is something.
fn loses_rows(world: &mut World, times_ms: impl Iterator<Item = u64>) -> usize {
    let alive = world.alive;
    let says = |ms: &u64| {
        let now = Instant(ms * 1_000);
        let said = world.manager(0).lose_row(0, (7, 7), alive, now);
        let Some(LockMessage::Overtaken(ticket, table)) = said else { return false };
        world.manager(1).overtaken(ticket, table, now);
        true
    };
    times_ms.filter(says).count()
}

fn yields(world: &mut World, node: usize, table: u64, [came_ms, now_ms]: [u64; 2]) -> bool {
    world.manager(node).yields(table, Instant(came_ms * 1_000), Instant(now_ms * 1_000))
}

#[test]
fn newcomers_yield_until_the_overtaken_one_has_a_row() {
    let mut world = World::new(1, 2, 1, false);
    assert_eq!(loses_rows(&mut world, 1..3), 0, "that happens on one server, too");
    assert_eq!(loses_rows(&mut world, 3..20), 1);
    assert!(yields(&mut world, 0, 7, [20, 21]) && yields(&mut world, 1, 7, [20, 21]));
    assert!(!yields(&mut world, 1, 8, [20, 21]), "another table");
    assert!(!yields(&mut world, 1, 7, [2, 21]), "it has come before");
    let Some(LockMessage::Served(ticket)) = world.manager(0).end_pursuit(0) else { panic!() };
    world.manager(1).served(ticket);
    assert!(!yields(&mut world, 0, 7, [20, 21]) && !yields(&mut world, 1, 7, [20, 21]));
    assert_eq!(loses_rows(&mut world, 22..24), 0, "it counts anew");
}

#[test]
fn no_priority_in_a_partition_that_one_node_has() {
    let mut world = World::new(1, 2, 1, false);
    world.now = 10_000_000;
    assert!(world.updates(0, 0, 1).is_some());
    let alive = world.alive;
    assert!((1..20).all(|now| world.manager(0).lose_row(0, (8, 7), alive, Instant(now)).is_none()));
    assert!(world.updates(1, 0, 2).is_some());
    let said = (200_000..200_020)
        .find_map(|now| world.manager(0).lose_row(0, (8, 7), alive, Instant(now)));
    core::assert_matches!(said, Some(LockMessage::Overtaken(_, 8)), "{said:?}");
}

#[test]
fn no_priority_and_no_pause_lasts() {
    let mut world = World::new(1, 2, 1, false);
    assert_eq!(loses_rows(&mut world, 1..1_000), 40);
    assert!(yields(&mut world, 1, 7, [950, 1_000]), "it was renewed");
    assert!(!yields(&mut world, 1, 7, [900, 1_000]));
    assert!(!yields(&mut world, 1, 7, [1_090, 1_100]), "its end was lost");
    assert_eq!(loses_rows(&mut world, (1_200..9_000).step_by(150)), 0, "long transactions");
}
