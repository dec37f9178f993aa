//! One transaction that is not finished keeps nobody else's place in the tables (specs/adr/0140).

use mtm_core::{GenNum, Gid, Instant, LocalXid, Machine, NodeId, NodeSet, Outbox, Xid};
use mtm_generations::{Membership, Record, Timing};
use mtm_node::table::Slot;
use mtm_node::{Core, Effect, Entry, Found, Input, Node, Rejection};
use std::collections::VecDeque;

const PLACES: usize = 256;
const NODES: u8 = 3;
const SHARE: u32 = 256 / 7;

struct Host {
    core: Core,
    slots: Vec<Slot<Entry>>,
}

/// Three nodes that hear each other at once. Node 3 never comes to the end of applying some transactions.
struct Cluster {
    hosts: Vec<Host>,
    now: Instant,
    stuck: Vec<Gid>,
    passes: bool,
}

fn node(id: u8) -> NodeId {
    NodeId::new(id).expect("a node")
}

fn host(id: u8, fenced: bool) -> Host {
    let record = Record::initial(node(id), 7, NodeSet::first(NODES));
    let membership = Membership::new(record, Timing::default(), 1, fenced);
    Host { core: Core::new(membership, 1_000), slots: vec![Slot::FREE; PLACES] }
}

impl Cluster {
    fn new(passes: bool) -> Self {
        let hosts = (1..=NODES).map(|id| host(id, false)).collect();
        Self { hosts, now: Instant(0), stuck: Vec::new(), passes }
    }

    fn machine(&mut self, id: u8) -> Node<'_> {
        let host = &mut self.hosts[usize::from(id) - 1];
        Node::new(&mut host.core, &mut host.slots)
    }

    /// Feeds a node, carries out what it asks for, and what follows.
    fn feed(&mut self, id: u8, input: Input) -> Vec<Effect> {
        let mut first = None;
        let mut inputs = VecDeque::from([(id, input)]);
        while let Some((id, input)) = inputs.pop_front() {
            let (now, passes) = (self.now, self.passes);
            let mut out = Outbox::new();
            let mut machine = self.machine(id);
            machine.pass_stragglers(passes);
            machine.step(now, input, &mut out).expect("the driver makes no mistake");
            let effects = out.as_slice().to_vec();
            for effect in &effects {
                for (to, input) in self.follows(id, *effect) {
                    inputs.push_back((to, input));
                }
            }
            first.get_or_insert(effects);
        }
        first.unwrap_or_default()
    }

    fn follows(&self, id: u8, effect: Effect) -> Vec<(u8, Input)> {
        let here = |input| vec![(id, input)];
        match effect {
            Effect::Send { to, message } => {
                to.iter().map(|n| (n.get(), Input::Message { from: node(id), message })).collect()
            }
            Effect::WriteAnnouncement(gid) => {
                let others = (1..=NODES).filter(|n| *n != id).map(|n| (n, Input::Delivered(gid)));
                [Input::AnnouncementWritten(gid), Input::AnnouncementDurable(gid)]
                    .map(|input| (id, input))
                    .into_iter()
                    .chain(others)
                    .collect()
            }
            Effect::Apply(gid) if id == NODES && self.stuck.contains(&gid) => Vec::new(),
            Effect::Apply(gid) => here(Input::TryPrepare(gid)),
            Effect::WritePrepare(gid) => here(Input::PrepareDurable(gid)),
            Effect::WriteCommit(gid) => here(Input::CommitDurable(gid)),
            Effect::CommitPrepared(gid) | Effect::RollbackPrepared(gid) => {
                here(Input::Finished(gid))
            }
            Effect::WriteAbort(gid) => here(Input::AbortDurable(gid)),
            _ => Vec::new(),
        }
    }

    /// Time passes, and every node saves what it has forgotten.
    fn rest(&mut self) {
        for _ in 0..4 {
            self.now = self.now.plus_us(2_000);
            for id in 1..=NODES {
                let wake = mtm_generations::Input::Wake;
                self.feed(id, Input::Generation(wake));
                let forgotten = *self.machine(id).forgotten();
                self.feed(id, Input::Saved(forgotten));
            }
        }
    }

    fn commit(&mut self, id: u8) -> bool {
        let effects = self.feed(id, Input::Announce(LocalXid(1)));
        !effects.contains(&Effect::Rejected(LocalXid(1), Rejection::TableFull))
    }

    /// How many of node 1's transactions find a place while some are stuck.
    fn commits(&mut self, most: u32) -> u32 {
        for done in 0..most {
            if !self.commit(1) {
                return done;
            }
            self.rest();
        }
        most
    }
}

fn gid(xid: u64) -> Gid {
    Gid { origin: node(1), xid: Xid(xid), generation: GenNum(1) }
}

#[test]
fn one_that_waits_for_a_lock_stops_no_other() {
    let mut old = Cluster::new(false);
    old.stuck = vec![gid(1)];
    assert!(old.commits(1_000) <= SHARE, "as long as a node does not know of stragglers");
    let in_the_way = old.machine(1).oldest_unfinished();
    assert_eq!(in_the_way, Some((gid(1), NodeSet::only(node(NODES)))));

    let mut cluster = Cluster::new(true);
    cluster.stuck = vec![gid(1)];
    assert_eq!(cluster.commits(1_000), 1_000);
    for id in 1..=NODES {
        let left: Vec<Gid> = cluster.machine(id).stragglers().collect();
        assert_eq!(left, [gid(1)], "node {id}");
    }
    // At last it gets its lock.
    cluster.stuck.clear();
    cluster.feed(NODES, Input::TryPrepare(gid(1)));
    cluster.rest();
    for id in 1..=NODES {
        assert!(cluster.machine(id).transaction(&gid(1)).is_none(), "node {id}");
    }
}

#[test]
fn so_do_many() {
    let mut cluster = Cluster::new(true);
    cluster.stuck = (1..30).map(|n| gid(n * 7)).collect();
    assert_eq!(cluster.commits(400), 400);
    assert_eq!(cluster.machine(2).stragglers().count(), 29);
}

/// Node 1 has announced as many as it may, and all of them are stuck.
fn crowded() -> Cluster {
    let mut cluster = Cluster::new(true);
    cluster.stuck = (1..=1_000).map(gid).collect();
    let begun = cluster.commits(1_000);
    cluster.stuck.truncate(begun as usize);
    cluster
}

#[test]
fn they_take_their_origins_share_and_no_more() {
    let mut cluster = crowded();
    assert_eq!(cluster.stuck.len(), SHARE as usize);
    assert!(cluster.commit(2), "others have shares of their own");
    // An origin of an earlier release goes on.
    let beyond = gid(u64::from(SHARE) + 1);
    assert_eq!(cluster.feed(2, Input::Delivered(beyond))[0], Effect::Hold(beyond));
}

#[test]
fn the_end_of_one_makes_room_without_waiting_for_the_regular_checkpoint() {
    let mut cluster = crowded();
    assert!(!cluster.machine(1).wants_checkpoint());
    cluster.feed(NODES, Input::TryPrepare(gid(2)));
    for id in (0..4).flat_map(|_| 1..=NODES) {
        cluster.now = cluster.now.plus_us(2_000);
        cluster.feed(id, Input::Generation(mtm_generations::Input::Wake));
    }
    assert!(cluster.machine(1).wants_checkpoint());
    cluster.rest();
    assert!(!cluster.machine(1).wants_checkpoint());
    assert_eq!(cluster.commits(100), 100);
}

/// A recovery begins at the first commit that is missing. That may be behind the syncpoint which says that the
/// stragglers are gone (specs/adr/0115).
#[test]
fn they_leave_room_for_a_recovery() {
    let mut cluster = crowded();
    let machine = cluster.machine(NODES);
    let remembered: Vec<_> = machine.remembered().expect("nothing is under way").collect();
    let forgotten = *machine.forgotten();
    for gid in std::mem::take(&mut cluster.stuck) {
        cluster.feed(1, Input::Cancel(gid));
    }
    cluster.rest();
    let first = cluster.machine(1).next_number().0;
    while cluster.commit(1) {}
    let end = cluster.machine(1).next_number().0;
    assert_eq!(end - first, u64::from(SHARE));

    // Node 3 comes back with its old checkpoint, and is no member.
    let mut record = Record::initial(node(NODES), 7, NodeSet::first(NODES));
    record.current.generation.members = NodeSet::first(NODES - 1);
    let core = Core::new(Membership::new(record, Timing::default(), 1, true), 1_000);
    cluster.hosts[usize::from(NODES) - 1] = Host { core, slots: vec![Slot::FREE; PLACES] };
    cluster.feed(NODES, Input::Forgotten(forgotten));
    for (gid, found) in remembered {
        cluster.feed(NODES, Input::Found { gid, found });
    }
    cluster.feed(NODES, Input::ScanComplete { next: Xid(1) });
    cluster.rest();
    for gid in (first..end).map(gid) {
        let effects = cluster.feed(NODES, Input::Replay { num: GenNum(1), gid });
        assert_eq!(effects[0], Effect::ApplyCommitted(gid));
        cluster.feed(NODES, Input::RecoveryDone(gid));
    }
}

#[test]
fn a_restart_knows_what_it_lacks() {
    let mut cluster = Cluster::new(true);
    cluster.stuck = vec![gid(3)];
    cluster.commits(100);
    let machine = cluster.machine(NODES);
    let remembered: Vec<_> = machine.remembered().expect("nothing is under way").collect();
    assert_eq!(remembered.iter().filter(|(_, found)| *found == Found::Lacking).count(), 1);
    let forgotten = *machine.forgotten();
    cluster.hosts[usize::from(NODES) - 1] = host(NODES, true);
    cluster.feed(NODES, Input::Forgotten(forgotten));
    for (gid, found) in remembered {
        cluster.feed(NODES, Input::Found { gid, found });
    }
    let entry = cluster.machine(NODES).transaction(&gid(3)).expect("it is not taken for finished");
    assert_eq!(entry.report(), mtm_paxos::commit::Report::Lacks);
}

/// What a restart finds below the forgotten numbers is finished everywhere, as long as nobody has passed anything. An
/// older release could not read more.
#[test]
fn nothing_is_called_a_straggler_until_all_know_what_that_is() {
    let mut cluster = Cluster::new(false);
    cluster.hosts[0] = host(1, true);
    let mut forgotten = [Xid(0); mtm_core::MAX_NODES as usize];
    forgotten[1] = Xid(9);
    cluster.feed(1, Input::Forgotten(forgotten));
    let gid = Gid { origin: node(2), ..gid(5) };
    cluster.feed(1, Input::Found { gid, found: Found::AbortAccepted { prepared: false } });
    let mut machine = cluster.machine(1);
    assert_eq!(machine.stragglers().count(), 0);
    machine.pass_stragglers(true);
    machine.pass_stragglers(false);
    assert!(machine.passes_stragglers(), "there is no way back");
    assert_eq!(machine.stragglers().collect::<Vec<_>>(), [gid]);
}
