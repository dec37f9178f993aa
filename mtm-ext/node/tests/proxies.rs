//! Transactions of three nodes wait for each other's rows and tables, in lines and in circles.

use mtm_core::{Instant, NodeId, NodeSet, Rng};
use mtm_node::lock_manager::{
    Awaiting, Found, Lock, LockManager, LockMessage, Locker, Met, Place, Purpose, RESERVED,
    Request, Row, Search, Shared, Standing, Strength, Ticket, Used, Wish, table_bit,
};
use std::collections::BTreeSet;

const NODES: usize = 3;
/// So many transactions at most. Transaction t has place t on its node, and its proxies place `MOST + t` on theirs.
const MOST: usize = 6;
const TABLE: u32 = 7;

/// How a transaction waits for the next one, which is of another node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Wait {
    Row,
    /// Its proxy waits for a table that the next one uses.
    User,
    /// For a table that the next one's proxy has.
    Firm,
    Tentative,
}

struct World {
    nodes: Vec<(Box<Shared>, Vec<Place>, Vec<Lock>)>,
    /// For each transaction, its node, and how it waits.
    all: Vec<(usize, Option<Wait>)>,
    /// Those that are waited for only by way of somebody who stands in line behind them.
    lines: BTreeSet<usize>,
    messages: Vec<(usize, LockMessage)>,
    gave_way: BTreeSet<usize>,
    went_first: BTreeSet<usize>,
}

fn id(node: usize) -> NodeId {
    NodeId::new(node as u8 + 1).unwrap()
}

impl World {
    fn new() -> Self {
        let locks = || vec![Lock::FREE; 2 * MOST * RESERVED];
        let node = |_| (Box::new(Shared::EMPTY), vec![Place::FREE; 2 * MOST], locks());
        let (lines, gave_way, went_first) = Default::default();
        let nodes = (0..NODES).map(node).collect();
        Self { nodes, all: vec![], lines, messages: vec![], gave_way, went_first }
    }

    fn manager(&mut self, node: usize) -> LockManager<'_> {
        let (shared, places, locks) = &mut self.nodes[node];
        LockManager { me: id(node), shared, places, locks }
    }

    /// A line of transactions, whose last one waits for the first if it `is_circle`.
    fn random(rng: &mut Rng, is_circle: bool) -> Self {
        let mut world = Self::new();
        let count = 2 + rng.below(MOST as u64 - 1) as usize;
        for t in 0..count {
            let node = if t + 1 == count { 2 } else { t % 2 };
            let wait = [Wait::Row, Wait::User, Wait::Firm, Wait::Tentative][rng.below(4) as usize];
            world.all.push((node, (is_circle || t + 1 < count).then_some(wait)));
        }
        let mut left: Vec<usize> = (0..count).collect();
        while !left.is_empty() {
            world.begin_wait(left.swap_remove(rng.below(left.len() as u64) as usize));
        }
        world
    }

    fn next(&self, t: usize) -> usize {
        (t + 1) % self.all.len()
    }

    fn begin_wait(&mut self, t: usize) {
        let ((here, wait), next) = (self.all[t], self.next(t));
        let there = self.all[next].0;
        let Some(wait) = wait else { return };
        if wait == Wait::Row {
            let (row, how, now) = (Row::new(1, 1 + t as u64), Strength::Update, Instant(1));
            let wish = self.manager(here).want(
                t,
                row,
                (how, Purpose::Change),
                NodeSet::only(id(there)),
                now,
            );
            return core::assert_matches!(wish, Wish::Asks(..));
        }
        let (locker, from, to) =
            if wait == Wait::User { (t, here, there) } else { (next, there, here) };
        let (ticket, since) = self.manager(from).begin_locking(locker, NodeSet::only(id(to)));
        let mut locks = self.manager(to);
        let proxy = locks
            .begin_proxy(MOST + locker, Locker { ticket, steps_back: false, goes_first: false });
        match wait {
            Wait::User => self.manager(from).await_proxies(t, Some(since)),
            Wait::Tentative => proxy.tentative |= table_bit(TABLE),
            Wait::Row | Wait::Firm => {}
        }
    }

    fn send(&mut self, (nodes, message): (NodeSet, LockMessage)) {
        self.messages.extend(nodes.iter().map(|node| (node.index(), message)));
    }

    /// Everybody who waits searches once, and all messages arrive, in any order.
    fn search(&mut self, rng: &mut Rng) {
        for (t, (node, wait)) in self.all.clone().into_iter().enumerate() {
            let proxy = MOST + self.next(t);
            let mut locks = self.manager(node);
            let search = match wait {
                None => continue,
                Some(Wait::Row) => locks.search(t),
                Some(Wait::User) => locks.search_users(t),
                Some(Wait::Firm | Wait::Tentative) => locks.search_locker(proxy, TABLE),
            };
            self.send(search.unwrap());
        }
        while !self.messages.is_empty() {
            let at = rng.below(self.messages.len() as u64) as usize;
            let (node, message) = self.messages.swap_remove(at);
            let (search, t) = match message {
                LockMessage::Chase(search, request) => {
                    (search, self.next(request.ticket.place as usize))
                }
                LockMessage::ChaseUsers(search, locker) => {
                    (search, self.next(locker.place as usize))
                }
                LockMessage::ChaseLocker(search, locker) => {
                    (search, self.manager(node).locker(locker).unwrap())
                }
                other => panic!("{other:?}"),
            };
            // A locker's other proxy waits for nobody.
            if self.all[t].0 == node {
                self.reach(t, search);
            }
        }
    }

    fn reach(&mut self, t: usize, mut search: Search) {
        let ((node, wait), proxy) = (self.all[t], MOST + self.next(t));
        if self.lines.contains(&t) {
            let Some(next) = self.manager(node).found_in_line(2 * MOST + t, search) else {
                self.went_first.insert(t);
                return;
            };
            search = next;
        }
        match self.manager(node).found(t, search) {
            Found::Deadlock => _ = self.gave_way.insert(t),
            Found::GoesFirst => _ = self.went_first.insert(t),
            Found::Wait(nodes, message) => self.send((nodes, message)),
            Found::NoWait if wait.is_some() => {
                match self.manager(node).met(proxy, TABLE, search, false) {
                    Met::Deadlock => _ = self.gave_way.insert(t),
                    Met::Passes => _ = self.went_first.insert(t),
                    Met::Wait(nodes, message) => self.send((nodes, message)),
                    Met::Enough => {}
                }
            }
            Found::NoWait | Found::Enough => {}
        }
    }
}

#[test]
fn one_gives_way_in_a_circle_and_none_if_somebody_can_go_first() {
    for seed in 0..1_000 {
        let rng = &mut Rng::new(seed);
        let mut world = World::random(rng, true);
        world.search(rng);
        let is_soft = world.all.iter().any(|(_, wait)| *wait == Some(Wait::Tentative));
        let said = format!("seed {seed}: {:?}", world.all);
        assert_eq!(world.gave_way.len(), usize::from(!is_soft), "{said}");
        assert_eq!(world.went_first.is_empty(), !is_soft, "{said}");
        assert!(
            world.went_first.iter().all(|t| world.all[*t].1 == Some(Wait::Tentative)),
            "{said}"
        );
    }
}

#[test]
fn who_only_stands_in_line_goes_first_in_a_circle_and_only_there() {
    for seed in 0..1_000 {
        let (rng, is_circle) = (&mut Rng::new(seed), seed % 3 != 0);
        let mut world = World::random(rng, is_circle);
        world.lines = (0..2).map(|_| rng.below(world.all.len() as u64) as usize).collect();
        world.search(rng);
        let said = format!("seed {seed}: {:?}, {:?}", world.all, world.lines);
        assert!(world.gave_way.is_empty(), "{said}");
        assert_eq!(world.went_first.is_empty(), !is_circle, "{said}");
        // Who passes a proxy may lose against its locker.
        assert!(world.went_first.is_subset(&world.lines), "{said}");
    }
}

#[test]
fn a_line_stays_as_it_is() {
    for seed in 0..300 {
        let rng = &mut Rng::new(seed);
        let mut world = World::random(rng, false);
        world.search(rng);
        assert!(world.gave_way.is_empty() && world.went_first.is_empty(), "seed {seed}");
    }
}

#[test]
fn a_locker_is_known_until_its_transaction_ends() {
    let mut world = World::new();
    let how = (Strength::Update, Purpose::Hold);
    world.manager(0).want(1, Row::whole(1), how, NodeSet::EMPTY, Instant(1));
    assert!(!world.locks_table(1, Strength::Update, Used::Not));
    let request = world.manager(1).request(0).unwrap();
    let mut locks = world.manager(0);
    let (first, since) = locks.begin_locking(1, NodeSet::only(id(1)));
    assert_eq!(locks.begin_locking(1, NodeSet::only(id(1))).0, first);
    assert_eq!(locks.asked_to_step_back(first, &request), None, "it does not wait");
    locks.await_proxies(1, Some(since));
    let other = Request { row: Row::whole(2), ..request };
    assert_eq!(locks.asked_to_step_back(first, &other), None, "it is not in the way");
    assert_eq!(locks.asked_to_step_back(first, &request), Some(1));
    assert_eq!(locks.awaiting(1), Awaiting::StepsBack);
    locks.end_locking(1);
    let (second, since) = locks.begin_locking(1, NodeSet::only(id(1)));
    locks.await_proxies(1, Some(since));
    assert_eq!((locks.locker(first), locks.asked_to_step_back(first, &request)), (None, None));
    assert_eq!((locks.locker(second), locks.awaiting(1)), (Some(1), Awaiting::Waits));
    assert_eq!(locks.locker(Ticket { place: u32::MAX, ..second }), None);
}

/// Lockers of one table, each at place 0 of its node.
impl World {
    /// A statement begins. Whether it gets the row that stands for the table.
    fn locks_table(&mut self, node: usize, strength: Strength, used: Used) -> bool {
        let (mut locks, all) = (self.manager(node), NodeSet::first(NODES as u8));
        locks.begin_statement(0, [TABLE].into_iter(), used, Instant(1));
        locks.want(0, Row::whole(1), (strength, Purpose::Hold), all, Instant(1));
        self.gets_table(node)
    }

    fn gets_table(&mut self, node: usize) -> bool {
        let request = self.manager(node).request(0).unwrap();
        for other in (0..NODES).filter(|other| *other != node) {
            let mut answers = Vec::new();
            self.manager(other).asked(request, Instant(1), |_, answer| answers.push(answer));
            for answer in answers {
                self.manager(node).answered(id(other), &answer);
            }
        }
        self.manager(node).look(0, NodeSet::first(NODES as u8)) == Standing::Has
    }

    /// What its search finds if the locker of the other node waits for it.
    fn circle(&mut self, node: usize, other: usize) -> Found {
        let Some((_, LockMessage::Chase(search, request))) = self.manager(node).search(0) else {
            panic!("it does not wait");
        };
        let (_, search) = self.manager(other).chased(search, &request)[0];
        self.manager(node).found(0, search)
    }
}

#[test]
fn a_locker_passes_those_in_line_and_they_keep_their_order() {
    for waits_for_it in [0, 1] {
        let mut world = World::new();
        assert!(world.locks_table(0, Strength::Update, Used::Not));
        assert!(!world.locks_table(1, Strength::Update, Used::Not));
        assert!(!world.locks_table(2, Strength::Share, Used::Not));
        assert_eq!(world.circle(2, waits_for_it), Found::GoesFirst);
        assert!(world.gets_table(2));
        let mut locks = world.manager(2);
        assert!(locks.goes_first_at(0, TABLE) && !locks.goes_first_at(0, TABLE + 1));
        locks.end(0, |_, _| ());
        assert!(!world.gets_table(1));
        world.manager(0).end(0, |_, _| ());
        assert!(world.gets_table(1));
    }
}

/// A proxy stands behind a client who waits for another proxy, whose locker waits for the first one's.
#[test]
fn a_search_from_the_line_comes_round_and_nobody_gives_way() {
    let mut world = World::new();
    let there = NodeSet::only(id(1));
    let [(waiting, since), (other, _)] = [0, 1].map(|at| world.manager(0).begin_locking(at, there));
    world.manager(0).await_proxies(0, Some(since));
    let mut locks = world.manager(1);
    for (at, ticket) in [waiting, other].into_iter().enumerate() {
        let locker = Locker { ticket, steps_back: true, goes_first: false };
        locks.begin_proxy(MOST + at, locker).tentative = table_bit(TABLE);
    }
    for number in [1, 2] {
        let search = world.manager(1).search_line(MOST, number);
        let met = world.manager(1).met(MOST + 1, TABLE, search, false);
        let Met::Wait(_, LockMessage::ChaseLocker(on, locker)) = met else { panic!("{met:?}") };
        assert_eq!(locker, other);
        // Each passes once, however many clients wait.
        assert_eq!(world.manager(1).met(MOST + 1, TABLE, search, false), Met::Enough);
        let found = world.manager(0).found(0, on);
        let Found::Wait(_, LockMessage::ChaseUsers(back, _)) = found else { panic!("{found:?}") };
        assert_eq!(world.manager(1).found_in_line(MOST, back), None);
        assert!(world.manager(1).found_in_line(MOST + 2, back).is_some());
        assert_eq!(world.manager(0).awaiting(0), Awaiting::Waits);
    }
}

#[test]
fn what_a_locker_has_already_is_not_passed() {
    for (used, is_earlier, wanted, found) in [
        (Used::Not, true, Strength::Share, Found::Deadlock),
        (Used::Written, false, Strength::Share, Found::Deadlock),
        (Used::Not, false, Strength::Update, Found::Deadlock),
        (Used::Read, false, Strength::Update, Found::Deadlock),
        (Used::Read, false, Strength::Share, Found::GoesFirst),
    ] {
        let mut world = World::new();
        assert!(world.locks_table(0, Strength::Update, used));
        if is_earlier {
            world.manager(0).begin_statement(0, [TABLE + 1].into_iter(), Used::Not, Instant(2));
        }
        assert!(!world.locks_table(1, wanted, Used::Not));
        assert_eq!(world.circle(1, 0), found, "{used:?}, {wanted:?}");
    }
}

#[test]
fn nobody_passes_who_goes_first() {
    let mut world = World::new();
    for node in 0..NODES {
        assert_eq!(world.locks_table(node, Strength::NoKeyUpdate, Used::Not), node == 0);
    }
    assert_eq!([world.circle(2, 0), world.circle(1, 0)], [Found::GoesFirst; 2]);
    assert_eq!(
        [world.gets_table(2), world.gets_table(1), world.gets_table(2)],
        [false, true, false]
    );
    assert_eq!(world.circle(2, 1), Found::Deadlock);
    let (ticket, _) = world.manager(1).begin_locking(0, NodeSet::only(id(0)));
    let mut locks = world.manager(0);
    let first = Locker { ticket, steps_back: true, goes_first: true };
    locks.begin_proxy(MOST, first).tentative = table_bit(TABLE);
    assert!(!locks.proxy(MOST).unwrap().is_tentative(TABLE));
    assert!(!locks.begin_proxy(MOST, Locker { goes_first: false, ..first }).is_tentative(TABLE));
}

#[test]
fn a_circle_within_one_server_gets_no_second_victim() {
    for (is_back, met) in [(false, Met::Deadlock), (true, Met::Enough)] {
        let mut world = World::new();
        let (ticket, _) = world.manager(1).begin_locking(0, NodeSet::only(id(0)));
        let mut locks = world.manager(0);
        locks.begin_proxy(MOST, Locker { ticket, steps_back: false, goes_first: false });
        let Some((_, LockMessage::ChaseLocker(search, _))) = locks.search_locker(MOST, TABLE)
        else {
            panic!("no search begins");
        };
        assert_eq!(locks.met(MOST, TABLE, search, is_back), met);
    }
}

#[test]
fn locks_that_are_taken_again_are_not_left_to_the_first_try() {
    let mut world = World::new();
    let (ticket, _) = world.manager(1).begin_locking(0, NodeSet::only(id(0)));
    let (mut locks, locker) =
        (world.manager(0), Locker { ticket, steps_back: false, goes_first: false });
    let proxy = locks.begin_proxy(MOST, locker);
    (proxy.commits, proxy.heir, proxy.is_relieved) =
        (Some("MTM-2-7-1".parse().unwrap()), Some(0), true);
    let proxy = locks.begin_proxy(MOST, locker);
    assert_eq!((proxy.commits, proxy.heir, proxy.is_relieved), (None, None, false));
}
