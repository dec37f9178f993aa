//! What readers must not miss, and when a commit is there for all of them (specs/adr/0118).

use mtm_core::{GenNum, Gid, Instant, LocalXid, Machine, NodeId, NodeSet, Outbox, Xid};
use mtm_generations::{
    Elected, Generation, Input as Generations, Membership, Message, Record, Timing,
};
use mtm_node::table::Slot;
use mtm_node::{Core, Effect, Entry, Found, Input, Node, PeerMessage, Standing};
use mtm_paxos::commit::Decree;

fn node(id: u8) -> NodeId {
    NodeId::new(id).expect("a node")
}

#[test]
fn what_a_restart_finds_is_settled_before_readers_are_answered() {
    let record = Record::initial(node(1), 7, NodeSet::first(3));
    let mut core = Core::new(Membership::new(record, Timing::default(), 1, true), 300_000);
    let mut slots = vec![Slot::<Entry>::FREE; 64];
    let mut feed = |input| {
        let mut out = Outbox::new();
        let mut node = Node::new(&mut core, &mut slots);
        node.step(Instant(1), input, &mut out).expect("the driver makes no mistake");
        node.may_lack_commits()
    };
    let gid = |xid| Gid { origin: node(2), xid: Xid(xid), generation: GenNum(1) };
    let decided =
        |gid| Input::Message { from: node(2), message: PeerMessage::Decided(gid, Decree::Commit) };
    feed(Input::Found { gid: gid(4), found: Found::Committed });
    assert!(feed(Input::Found { gid: gid(5), found: Found::Prepared }));
    feed(Input::ScanComplete { next: Xid(1) });
    // To be committed is not committed.
    assert!(feed(decided(gid(5))));
    assert!(!feed(Input::Finished(gid(5))));
    // What comes later is in nobody's way: it is acknowledged when it is seen here.
    feed(Input::Delivered(gid(6)));
    feed(Input::TryPrepare(gid(6)));
    assert!(!feed(Input::PrepareDurable(gid(6))));
}

/// A node with a machine and, if it may, its readers.
struct Host {
    core: Core,
    slots: Vec<Slot<Entry>>,
}

impl Host {
    fn new(id: u8) -> Self {
        Self::of(id, 3, false)
    }

    fn of(id: u8, nodes: u8, restarted: bool) -> Self {
        let record = Record::initial(node(id), 7, NodeSet::first(nodes));
        let timing = Timing { lease_us: 1_000_000, ..Timing::default() };
        let membership = Membership::new(record, timing, 1, restarted);
        let membership = if nodes == 2 { membership.with_referee() } else { membership };
        Self { core: Core::new(membership, 300_000), slots: vec![Slot::<Entry>::FREE; 64] }
    }

    fn node(&mut self) -> Node<'_> {
        Node::new(&mut self.core, &mut self.slots)
    }

    /// A step, and what has to be made durable is.
    fn feed(&mut self, input: Input) -> Vec<Effect> {
        let mut out = Outbox::new();
        self.node().step(Instant(5), input, &mut out).expect("the driver makes no mistake");
        let mut effects = out.as_slice().to_vec();
        for effect in effects.clone() {
            let answer = match effect {
                Effect::Persist { token, .. } => Generations::Persisted(token),
                Effect::WriteParallelSafe(num) => Generations::ParallelSafe(num),
                _ => continue,
            };
            effects.extend(self.feed(Input::Generation(answer)));
        }
        effects
    }

    fn hear(&mut self, from: u8, message: Message) -> Vec<Effect> {
        self.feed(Input::Generation(Generations::Message { from: node(from), message }))
    }

    fn elect(&mut self, num: u64, members: NodeSet, donors: NodeSet) -> Vec<Effect> {
        let all = Generation::initial(NodeSet::first(3));
        let generation = Generation { num: GenNum(num), members, ..all };
        self.hear(2, Message::Elected(Elected { generation, donors }))
    }

    fn lent_by(&mut self, from: u8, num: u64) {
        let (sent, for_us, num) = (Instant(4), 1_000_000, GenNum(num));
        self.feed(Input::Generation(Generations::Lent { from: node(from), sent, for_us, num }));
    }

    /// All nodes hear these ones.
    fn all_hear(&mut self, hears: NodeSet) {
        let all = self.core.membership().current().generation.configured.nodes;
        self.feed(Input::Generation(Generations::Connected(all)));
        for from in all.without(self.core.membership().node()) {
            self.hears(from.get(), hears);
        }
    }

    fn hears(&mut self, from: u8, hears: NodeSet) {
        let current = *self.core.membership().current();
        let (last_vote, last_online_in) = (current.generation.num, current.generation.num);
        self.hear(from, Message::Status { hears, current, last_vote, last_online_in });
    }

    fn standing(&mut self) -> Standing {
        self.node().standing(Instant(5), NodeSet::first(3), true)
    }

    fn reads(&mut self) -> bool {
        matches!(self.standing(), Standing::Serves(_))
    }
}

#[test]
fn what_recovery_has_brought_is_settled_before_readers_are_answered() {
    let gid = Gid { origin: node(2), xid: Xid(4), generation: GenNum(2) };
    let mut three = Host::new(3);
    three.elect(2, NodeSet::first(2), NodeSet::first(2));
    let recovery = three.elect(3, NodeSet::first(3), NodeSet::only(node(1)));
    assert!(recovery.iter().any(|e| matches!(e, Effect::StartRecovery { .. })), "{recovery:?}");
    assert_eq!(three.node().recovered_into(), GenNum(0));
    three.feed(Input::DonorHolds { num: GenNum(3), gid, accepted_abort: false });
    let install = three.feed(Input::DonorHoldsNoMore(GenNum(3)));
    assert!(install.contains(&Effect::Install(gid, false)), "{install:?}");
    three.feed(Input::RecoveryDone(gid));
    three.feed(Input::Generation(Generations::Recovered(GenNum(3))));
    three.all_hear(NodeSet::first(3));
    three.lent_by(1, 3);
    assert!(three.node().serves(), "it has everything that it needs");
    let unsettled = Standing::Moves { unsettled: true };
    assert_eq!(three.standing(), unsettled, "it may be acknowledged without this node");
    let message = PeerMessage::Decided(gid, Decree::Commit);
    three.feed(Input::Message { from: node(2), message });
    assert!(!three.reads(), "to be committed is not committed");
    three.feed(Input::Finished(gid));
    assert!(three.reads());
    assert_eq!(three.node().recovered_into(), GenNum(3), "older snapshots lack something");
}

#[test]
fn a_commit_is_acknowledged_when_no_reader_misses_it() {
    let mut one = Host::new(1);
    let gid = Gid { origin: node(1), xid: Xid(1), generation: GenNum(1) };
    one.feed(Input::Announce(LocalXid(9)));
    one.feed(Input::AnnouncementWritten(gid));
    one.feed(Input::AnnouncementDurable(gid));
    for from in [2, 3] {
        one.feed(Input::Message { from: node(from), message: PeerMessage::Prepared(gid) });
    }
    one.feed(Input::CommitDurable(gid));
    let others = NodeSet::first(3).without(node(1));
    assert_eq!(one.node().unseen(&gid, false), others);
    one.feed(Input::Message { from: node(2), message: PeerMessage::Committed(gid) });
    assert_eq!(one.node().unseen(&gid, false), NodeSet::only(node(3)));
    // Node 3 is left out; while node 2 has not switched, its readers may be answered.
    let members = NodeSet::first(2);
    one.elect(2, members, members);
    assert!(one.node().serves());
    assert_eq!(one.node().unseen(&gid, false), NodeSet::only(node(2)));
    let generation =
        Generation { num: GenNum(2), members, ..Generation::initial(NodeSet::first(3)) };
    one.hear(
        2,
        Message::Status {
            hears: members,
            current: Elected { generation, donors: members },
            last_vote: GenNum(2),
            last_online_in: GenNum(2),
        },
    );
    assert_eq!(one.node().unseen(&gid, false), NodeSet::EMPTY);
}

/// Node 1 after it has promised to commit what node 2 has announced.
fn promised() -> (Host, Gid) {
    let mut one = reader();
    let gid = Gid { origin: node(2), xid: Xid(4), generation: GenNum(1) };
    for input in [Input::Delivered, Input::TryPrepare] {
        one.feed(input(gid));
        assert_eq!(one.node().promised().len(), 0, "nobody can have decided it");
    }
    one.feed(Input::PrepareDurable(gid));
    (one, gid)
}

#[test]
fn readers_wait_until_they_see_what_is_promised() {
    let (mut one, gid) = promised();
    assert!(one.node().promised() == [gid]);
    let message = PeerMessage::Decided(gid, Decree::Commit);
    one.feed(Input::Message { from: node(2), message });
    assert!(one.node().awaits(&gid, Instant(5)), "to be committed is not committed");
    one.feed(Input::Visible(gid));
    assert!(!one.node().awaits(&gid, Instant(5)));
    assert_eq!(one.node().promised().len(), 0);
}

#[test]
fn an_answer_is_for_who_came_before_the_question() {
    let (mut one, gid) = promised();
    let asks = |one: &mut Host, at| {
        let mut out = Outbox::new();
        one.node().step(Instant(at), Input::ReaderWaits(gid), &mut out).expect("no mistake");
        let message = PeerMessage::IsDecided(gid, Instant(at));
        out.as_slice().contains(&Effect::Send { to: NodeSet::only(node(2)), message })
    };
    assert!(asks(&mut one, 10));
    assert!(!asks(&mut one, 11), "it is asked already");
    assert!(asks(&mut one, 200_000), "the question may be lost");
    let mut answer = |from, at| {
        let message = PeerMessage::NotDecided(gid, Instant(at));
        one.feed(Input::Message { from: node(from), message });
        [9, 10, 11].map(|came| one.node().awaits(&gid, Instant(came)))
    };
    assert_eq!(answer(3, 10), [true; 3], "its origin decides");
    assert_eq!(answer(2, 10), [false, true, true]);
    assert_eq!(answer(2, 9), [false, true, true], "a late answer says nothing new");
    let (mut again, gid) = promised();
    let message = PeerMessage::NotDecided(gid, Instant(99));
    again.feed(Input::Message { from: node(2), message });
    assert!(again.node().awaits(&gid, Instant(5)), "it was asked before a restart");
}

#[test]
fn an_origin_answers_readers_while_it_collects_votes() {
    let gid = Gid { origin: node(1), xid: Xid(1), generation: GenNum(1) };
    let question =
        Input::Message { from: node(2), message: PeerMessage::IsDecided(gid, Instant(7)) };
    let says = |one: &mut Host, message| {
        one.feed(question).contains(&Effect::Send { to: NodeSet::only(node(2)), message })
    };
    let mut one = Host::new(1);
    one.feed(Input::Announce(LocalXid(9)));
    one.feed(Input::AnnouncementWritten(gid));
    one.feed(Input::AnnouncementDurable(gid));
    assert!(says(&mut one, PeerMessage::NotDecided(gid, Instant(7))));
    for from in [2, 3] {
        one.feed(Input::Message { from: node(from), message: PeerMessage::Prepared(gid) });
    }
    // Whoever looks may see it at any moment from here on.
    assert_eq!(one.feed(question), []);
    one.feed(Input::CommitDurable(gid));
    assert!(says(&mut one, PeerMessage::Decided(gid, Decree::Commit)));
    // It may have been told before the restart.
    let mut again = Host::of(1, 3, true);
    again.feed(Input::Found { gid, found: Found::Prepared });
    again.feed(Input::ScanComplete { next: Xid(2) });
    assert!(!says(&mut again, PeerMessage::NotDecided(gid, Instant(7))));
}

#[test]
fn nobody_waits_for_a_commit_that_a_pause_holds_back() {
    let gid = Gid { origin: node(1), xid: Xid(1), generation: GenNum(1) };
    let message = PeerMessage::IsDecided(gid, Instant(7));
    let question = Input::Message { from: node(2), message };
    let mut one = Host::new(1);
    one.feed(Input::Announce(LocalXid(9)));
    one.feed(Input::AnnouncementWritten(gid));
    one.node().keep(gid, true);
    one.feed(Input::AnnouncementDurable(gid));
    one.node().hold_decisions(true);
    for from in [2, 3] {
        one.feed(Input::Message { from: node(from), message: PeerMessage::Prepared(gid) });
    }
    let message = PeerMessage::NotDecided(gid, Instant(7));
    assert_eq!(one.feed(question), [Effect::Send { to: NodeSet::only(node(2)), message }]);
    one.node().begins_to_commit(&gid);
    assert_eq!(one.feed(question), []);
    one.node().holds_back(&gid);
    assert_eq!(one.feed(question), [Effect::Send { to: NodeSet::only(node(2)), message }]);
}

#[test]
fn a_client_is_told_of_rows_when_its_own_node_shows_them() {
    let mut one = Host::new(1);
    let gid = Gid { origin: node(1), xid: Xid(1), generation: GenNum(1) };
    one.feed(Input::Announce(LocalXid(9)));
    one.feed(Input::AnnouncementWritten(gid));
    one.node().keep(gid, true);
    one.feed(Input::AnnouncementDurable(gid));
    for from in [2, 3] {
        one.feed(Input::Message { from: node(from), message: PeerMessage::Prepared(gid) });
    }
    one.node().set_readers_wait(true);
    assert_eq!(one.node().unseen(&gid, true), NodeSet::only(node(1)));
    assert!(one.node().promised() == [gid], "others may show it");
    one.feed(Input::Visible(gid));
    assert_eq!(one.node().unseen(&gid, true), NodeSet::EMPTY);
    assert_eq!(one.node().unseen(&gid, false), NodeSet::first(3).without(node(1)));
}

/// A member that hears all others, and to which they have lent.
fn reader() -> Host {
    let mut one = Host::new(1);
    one.all_hear(NodeSet::first(3));
    one.lent_by(2, 1);
    one
}

const MOVES: Standing = Standing::Moves { unsettled: false };

#[test]
fn readers_are_answered_for_as_long_as_others_wait_and_never_for_long() {
    let mut one = reader();
    assert_eq!(one.standing(), Standing::Serves(Instant(100_005)));
    // Lent at 4 for a second, of which the holder counts nine tenths.
    let all = NodeSet::first(3);
    let until = Standing::Serves(Instant(900_004));
    assert_eq!(one.node().standing(Instant(850_000), all, true), until);
    assert_eq!(one.node().standing(Instant(900_004), all, true), MOVES);
    assert_eq!(MOVES.until(), Instant(0));
}

#[test]
fn who_is_cut_off_answers_no_readers() {
    let mut one = reader();
    let heard = |one: &mut Host, heard| one.node().standing(Instant(5), heard, true);
    let two = NodeSet::only(node(2));
    core::assert_matches!(heard(&mut one, two), Standing::Serves(_), "two of three are enough");
    assert_eq!(heard(&mut one, NodeSet::EMPTY), Standing::Away);
    // One that does not hear all others does not count.
    one.hears(3, NodeSet::only(node(3)));
    assert_eq!(heard(&mut one, NodeSet::only(node(3))), Standing::Away);
    // It hears them, and they do not hear it.
    one.all_hear(NodeSet::first(3).without(node(1)));
    assert_eq!(heard(&mut one, NodeSet::first(3)), Standing::Away);
}

#[test]
fn who_moves_answers_readers_later_if_it_has_everything() {
    let elect = |donors| {
        let mut one = reader();
        let all = Generation::initial(NodeSet::first(3));
        let generation = Generation { num: GenNum(2), ..all };
        let message = Message::Elected(Elected { generation, donors });
        // Not durable yet.
        let input = Input::Generation(Generations::Message { from: node(2), message });
        one.node().step(Instant(5), input, &mut Outbox::new()).expect("no mistake");
        assert!(!one.node().serves() && one.node().ends_reading(Instant(5), &input));
        one.standing()
    };
    assert_eq!(elect(NodeSet::first(3)), MOVES);
    assert_eq!(elect(NodeSet::only(node(2))), Standing::Away, "it may lack what others have");
    let mut restarted = Host::of(1, 1, true);
    assert_eq!(restarted.standing(), Standing::Away, "it does not know yet what it holds");
}

#[test]
fn one_of_two_answers_readers_alone_when_the_referee_lets_it() {
    let mut one = Host::of(1, 2, false);
    let (only, nobody) = (NodeSet::only(node(1)), NodeSet::EMPTY);
    one.feed(Input::Generation(Generations::Connected(only)));
    assert_eq!(one.node().standing(Instant(5), nobody, true), MOVES);
    assert_eq!(one.node().standing(Instant(5), nobody, false), Standing::Away);
    let both = Generation::initial(NodeSet::first(2));
    let generation = Generation { num: GenNum(2), members: only, ..both };
    one.hear(2, Message::Elected(Elected { generation, donors: only }));
    let until = Standing::Serves(Instant(100_005));
    assert_eq!(one.node().standing(Instant(5), nobody, false), until);
}

#[test]
fn a_step_that_ends_a_lease_ends_reading() {
    let mut one = reader();
    let (now, late) = (Instant(5), Instant(2_000_000));
    let tick = Input::Generation(Generations::Wake);
    let gid = Gid { origin: node(2), xid: Xid(4), generation: GenNum(1) };
    assert!(!one.node().ends_reading(now, &tick));
    assert!(one.node().ends_reading(late, &tick));
    // It costs the commits nothing.
    assert!(!one.node().ends_reading(late, &Input::Delivered(gid)));
    let all = NodeSet::first(3);
    one.feed(Input::Generation(Generations::Closed { peers: all, at: now }));
    assert!(one.node().ends_reading(now, &tick));
}
