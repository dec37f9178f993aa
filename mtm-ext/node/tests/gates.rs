//! Transactions lock a table while those of other nodes use it, and messages are lost, doubled and late.

use mtm_core::{Instant, NodeId, NodeSet, Rng};
use mtm_node::lock_manager::{
    Found, Lock, LockManager, LockMessage, Locker, MOST_ROWS, Place, Row, Shared, Standing,
    Strength, Ticket, Use, Wish, table_bit,
};

const NODES: usize = 3;
const CLIENTS: usize = 3;
/// The place of the sessions that close gates.
const CLOSER: usize = CLIENTS;
const TABLE: u32 = 7;
const READS: u8 = 1;
const WRITES: u8 = 3;

#[derive(Clone, PartialEq, Debug)]
enum Doing {
    Rests,
    /// A statement has the server's lock, and has not looked for gates yet.
    Comes,
    AtGate,
    /// It waits for other lockers.
    Asks(Ticket),
    /// It has yet to close its gate on these nodes, and waits for these transactions.
    Awaits(Ticket, NodeSet, Vec<(usize, usize, u32)>),
    Uses,
    Locks,
}

#[derive(Clone, Debug)]
struct Client {
    doing: Doing,
    transaction: u32,
    /// Whether its transaction has come through the gates.
    has_used: bool,
}

struct Node {
    shared: Box<Shared>,
    places: Vec<Place>,
    locks: Vec<Lock>,
    clients: Vec<Client>,
}

struct World {
    rng: Rng,
    nodes: Vec<Node>,
    messages: Vec<(usize, usize, LockMessage)>,
    lossy: bool,
    sent: u32,
}

fn id(node: usize) -> NodeId {
    NodeId::new(node as u8 + 1).unwrap()
}

fn others(node: usize) -> NodeSet {
    NodeSet::first(NODES as u8).without(id(node))
}

impl World {
    fn new(seed: u64) -> Self {
        let node = |_| Node {
            shared: Box::new(Shared::EMPTY),
            places: vec![Place::FREE; CLIENTS + 1],
            locks: vec![Lock::FREE; (CLIENTS + 1) * MOST_ROWS],
            clients: vec![Client { doing: Doing::Rests, transaction: 1, has_used: false }; CLIENTS],
        };
        let nodes = (0..NODES).map(node).collect();
        Self { rng: Rng::new(seed), nodes, messages: vec![], lossy: seed % 2 == 1, sent: 0 }
    }

    fn manager(&mut self, node: usize) -> LockManager<'_> {
        let Node { shared, places, locks, .. } = &mut self.nodes[node];
        LockManager { me: id(node), shared, places, locks }
    }

    fn send(&mut self, from: usize, to: NodeSet, message: LockMessage) {
        for to in to {
            self.sent += 1;
            let copies = if self.lossy { [0, 1, 1, 2][self.rng.below(4) as usize] } else { 1 };
            self.messages.extend(std::iter::repeat_n((from, to.index(), message), copies));
        }
    }

    fn deliver_one(&mut self) {
        let at = self.rng.below(self.messages.len() as u64) as usize;
        let (from, to, message) = self.messages.swap_remove(at);
        let mut answers = vec![];
        match message {
            LockMessage::Ask(request) => {
                self.manager(to).asked(request, Instant(1), |answer| answers.push(answer));
            }
            LockMessage::Open(gate) => self.manager(to).open(gate),
            _ => _ = self.manager(to).answered(id(from), &message),
        }
        for answer in answers {
            self.send(to, NodeSet::only(id(from)), answer);
        }
    }

    fn end(&mut self, node: usize, at: usize) -> Doing {
        let mut answers = vec![];
        self.manager(node).release(at, 0, |to, answer| answers.push((to, answer)));
        for (to, answer) in answers {
            self.send(node, NodeSet::only(to), answer);
        }
        let client = &mut self.nodes[node].clients[at];
        (client.transaction, client.has_used) = (client.transaction + 1, false);
        Doing::Rests
    }

    /// Whether it has what it has asked for. If not, it asks again now and then.
    fn has(&mut self, node: usize, at: usize) -> bool {
        let Standing::Waits(missing, _) = self.manager(node).look(at, others(node)) else {
            return true;
        };
        if self.rng.percent(10) {
            let request = self.manager(node).request(at).unwrap();
            self.send(node, missing, LockMessage::Ask(request));
        }
        false
    }

    fn enter(&mut self, node: usize, at: usize) -> Doing {
        let transaction = self.nodes[node].clients[at].transaction;
        let wish = Use { table: TABLE, mode: WRITES, transaction, locked: 0 };
        let Some((gate, request)) = self.manager(node).enter(at, wish) else {
            self.nodes[node].clients[at].has_used = true;
            return Doing::Uses;
        };
        self.send(node, NodeSet::only(gate.node), LockMessage::Ask(request));
        Doing::AtGate
    }

    fn lock(&mut self, node: usize, at: usize) -> Doing {
        let gate = self.manager(node).begin_gates(at, others(node));
        let (row, all) = (Row::whole(1), others(node));
        if let Wish::Asks(request, nodes) =
            self.manager(node).want(at, row, Strength::Update, all, Instant(1))
        {
            self.send(node, nodes, LockMessage::Ask(request));
        }
        Doing::Asks(gate)
    }

    /// Returns the transactions that the locker waits for.
    fn close(&mut self, node: usize, gate: Ticket) -> Vec<(usize, usize, u32)> {
        self.manager(node).close(CLOSER, Locker { gate, steps_back: true }, 1 << WRITES, &[TABLE]);
        let clients = self.nodes[node].clients.clone().into_iter().enumerate();
        let users = clients
            .filter(|(_, one)| matches!(one.doing, Doing::Comes | Doing::AtGate | Doing::Uses));
        users
            .filter(|(at, one)| self.manager(node).is_earlier(*at, one.transaction, TABLE, gate))
            .map(|(at, one)| (node, at, one.transaction))
            .collect()
    }

    /// `lockers` of a hundred transactions lock the table; with `None` no more begin.
    fn turn(&mut self, node: usize, at: usize, lockers: Option<u64>) {
        let next = match self.nodes[node].clients[at].doing.clone() {
            Doing::Rests => match lockers {
                Some(lockers) if self.rng.below(100) < lockers => self.lock(node, at),
                Some(_) => Doing::Comes,
                None => Doing::Rests,
            },
            Doing::AtGate if !self.has(node, at) => Doing::AtGate,
            Doing::Comes | Doing::AtGate => self.enter(node, at),
            Doing::Uses if self.rng.percent(50) => Doing::Comes,
            Doing::Asks(gate) if !self.has(node, at) => Doing::Asks(gate),
            Doing::Asks(gate) => Doing::Awaits(gate, others(node), vec![]),
            // Its lock_timeout.
            Doing::Awaits(..) if self.rng.percent(2) => self.end(node, at),
            Doing::Awaits(gate, left, mut users) => {
                let next = left.lowest();
                users.extend(next.map(|next| self.close(next.index(), gate)).unwrap_or_default());
                users.retain(|(node, at, which)| {
                    self.nodes[*node].clients[*at].transaction == *which
                });
                match next {
                    None if users.is_empty() => Doing::Locks,
                    _ => Doing::Awaits(gate, next.map_or(left, |next| left.without(next)), users),
                }
            }
            Doing::Locks if self.rng.percent(80) => Doing::Locks,
            Doing::Uses | Doing::Locks => self.end(node, at),
        };
        self.nodes[node].clients[at].doing = next;
    }

    fn step(&mut self, lockers: Option<u64>) {
        if !self.messages.is_empty() && self.rng.percent(60) {
            return self.deliver_one();
        }
        let (node, at) = (self.rng.below(NODES as u64), self.rng.below(CLIENTS as u64));
        self.turn(node as usize, at as usize, lockers);
        let any =
            |node: usize, is_it: fn(&Client) -> bool| self.nodes[node].clients.iter().any(is_it);
        for locks in (0..NODES).filter(|node| any(*node, |one| one.doing == Doing::Locks)) {
            let used = others(locks).iter().any(|other| any(other.index(), |one| one.has_used));
            assert!(!used, "the table is used while node {} has locked it", id(locks));
        }
    }

    fn is_at_rest(&self) -> bool {
        let mut clients = self.nodes.iter().flat_map(|node| &node.clients);
        self.messages.is_empty() && clients.all(|client| client.doing == Doing::Rests)
    }

    /// Node 1 has a gate on node 2.
    fn closed(keeps_out: u16) -> (Self, Ticket) {
        let mut world = Self::new(0);
        let gate = world.manager(0).begin_gates(0, others(0));
        world.manager(1).close(CLOSER, Locker { gate, steps_back: true }, keeps_out, &[TABLE]);
        (world, gate)
    }
}

#[test]
fn nobody_uses_a_table_that_another_node_has_locked_and_nobody_waits_for_ever() {
    for seed in 0..100 {
        let mut world = World::new(seed);
        (0..5_000).for_each(|_| world.step(Some([2, 10, 50][seed as usize % 3])));
        (0..20_000).for_each(|_| world.step(None));
        assert!(world.is_at_rest(), "somebody waits for ever with seed {seed}");
    }
}

#[test]
fn a_table_that_nobody_locks_costs_no_messages() {
    let (mut world, _) = World::closed(1 << WRITES);
    world.end(0, 0);
    while !world.is_at_rest() {
        world.deliver_one();
    }
    assert_eq!(world.manager(1).gated(), 0);
    world.sent = 0;
    (0..1_000).for_each(|_| world.step(Some(0)));
    assert_eq!(world.sent, 0);
}

#[test]
fn a_gate_stops_only_its_modes_and_tables_and_goes_with_its_node() {
    let (mut world, _) = World::closed(1 << WRITES);
    let wish = |table, mode| Use { table, mode, transaction: 1, locked: 0 };
    let mut locks = world.manager(1);
    assert!(locks.enter(0, wish(TABLE, READS)).is_none());
    assert!(locks.enter(0, wish(TABLE + 64, WRITES)).is_none());
    assert!(locks.enter(0, wish(TABLE, WRITES)).is_some());
    assert_eq!(locks.look(0, NodeSet::only(id(2))), Standing::Has);
    assert_eq!(locks.gated(), 0);
}

#[test]
fn in_a_circle_only_a_writer_behind_a_lock_that_is_held_gives_way() {
    for (mode, is_held) in [(READS, true), (WRITES, false), (WRITES, true)] {
        let (mut world, gate) = World::closed(1 << READS | 1 << WRITES);
        world.manager(0).await_users(0, (!is_held).then_some(gate));
        let wish = Use { table: TABLE, mode, transaction: 1, locked: 0 };
        let (_, request) = world.manager(1).enter(0, wish).unwrap();
        world.send(1, NodeSet::only(id(0)), LockMessage::Ask(request));
        while !world.messages.is_empty() {
            world.deliver_one();
        }
        let Some((_, LockMessage::Chase(search, _))) = world.manager(1).search(0) else {
            panic!("it waits");
        };
        assert_eq!(world.manager(0).followed(&request), [0]);
        let goes_on = world.manager(0).found(0, search);
        assert_eq!(matches!(goes_on, Found::Wait(_, LockMessage::ChaseUsers(..))), !is_held);
        let mut locks = world.manager(1);
        assert_eq!(locks.found(0, search), Found::Deadlock);
        let gives_way = mode == WRITES && is_held;
        assert_eq!(locks.look(0, others(1)) == Standing::Deadlock, gives_way);
        assert_eq!(locks.enter(0, wish).is_some(), gives_way);
    }
}

#[test]
fn a_locker_does_not_wait_for_a_statement_that_it_holds_up() {
    let (mut world, _) = World::closed(1 << WRITES);
    let second = world.manager(0).begin_gates(0, others(0));
    let mut locks = world.manager(1);
    let wish = Use { table: TABLE, mode: WRITES, transaction: 1, locked: table_bit(TABLE) };
    assert!(locks.enter(0, wish).is_some());
    assert!(!locks.is_earlier(0, 1, TABLE, second));
    assert!(locks.is_earlier(0, 1, TABLE + 1, second), "an earlier statement has used that one");
}

#[test]
fn gates_that_nobody_has_opened_make_room() {
    let (mut world, _) = World::closed(1 << WRITES);
    let first = world.manager(0).begin_gates(0, others(0));
    let mut locks = world.manager(1);
    let mut close = |clock: u64, table: u32| {
        let locker = Locker { gate: Ticket { clock: 100 + clock, ..first }, steps_back: false };
        locks.close(1, locker, 1 << WRITES, &[table]);
    };
    (0..200).for_each(|clock| close(clock, TABLE + 1));
    // The same name again, after a restart.
    close(199, TABLE + 2);
    let wish = Use { table: TABLE + 2, mode: WRITES, transaction: 1, locked: table_bit(TABLE + 2) };
    let (gate, _) = locks.enter(0, wish).expect("the last one is closed");
    locks.let_through(0, 1, gate);
    assert!(locks.enter(0, wish).is_none());
}
