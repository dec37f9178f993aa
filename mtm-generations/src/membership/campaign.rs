//! Proposing a generation: when, with whom, and counting votes (TLA+ `Propose`, `Count`).

use super::{Bug, Effect, Membership, Misuse, Timing};
use crate::generation::{Configuration, Elected, Generation, elect};
use crate::message::Message;
use mtm_core::{GenNum, Instant, MAX_NODES, NodeId, NodeSet, Outbox, Token};

/// The referee's grant is waited for so many times longer than votes. Nobody else could be elected
/// meanwhile, and an answer that always came too late would never do.
const GRANT_WAITS: u64 = 10;
/// After so many repetitions the time for a recovery does not become longer.
const MOST_DOUBLINGS: u32 = 10;
/// So many campaigns in a row are given up for members that have refused them.
const MOST_GIVEN_UP: u8 = 2;
/// A campaign that is put off does not keep the driver busy.
const LEAST_DELAY_US: u64 = 1_000;

/// A proposal under way. It lives in memory only: after a restart its number is used up, so
/// donors are never chosen twice for one number.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Campaign {
    generation: Generation,
    asked: NodeSet,
    voters: NodeSet,
    refused: NodeSet,
    last_online_in: [GenNum; MAX_NODES as usize],
    own_vote: Token,
    own_durable: bool,
    needs_grant: bool,
    granted: bool,
    deadline: Instant,
}

impl Campaign {
    pub(super) const fn deadline(&self) -> Instant {
        self.deadline
    }

    pub(super) const fn num(&self) -> GenNum {
        self.generation.num
    }

    pub(super) fn end_by(&mut self, at: Instant) {
        self.deadline = self.deadline.min(at);
    }
}

impl Membership {
    /// The configuration of the next generation: an administrator's, or the present one, settled
    /// if it is known to be (specs/adr/0113).
    fn configuration(&self) -> Configuration {
        let current = self.record.current.generation.configured;
        let settled = self.settled == current.version;
        // A change that cannot be elected must not keep the members from electing anything else.
        let alive = || self.record.current.generation.members.intersection(self.clique());
        match self.configure.filter(|wanted| wanted.has_majority(alive())) {
            Some(wanted) => wanted,
            None if settled => current.settled(),
            None => current,
        }
    }

    /// Whether a new generation is needed, and with which members.
    fn proposal(&self, now: Instant) -> Option<NodeSet> {
        let me = self.node();
        if self.fenced || self.withdrawn || self.wanted.is_some() || !self.met_all {
            return None;
        }
        let current = self.record.current.generation;
        let configured = self.configuration();
        let clique = self.clique();
        if !clique.contains(me) || !configured.nodes.contains(me) {
            return None;
        }
        let late = self
            .not_all_online_since
            .is_some_and(|since| now.since(since) >= self.recovery_limit_us());
        let member = current.members.contains(me);
        let missing = !current.members.is_subset(clique);
        let included = !member && self.caught_up;
        let must = self.must_campaign || (member && self.cannot_be_online());
        let settles = member && configured != current.configured;
        if !(missing || included || must || late || settles) {
            return None;
        }
        let quorum = |set: NodeSet| configured.has_majority(set);
        let all = clique.intersection(configured.nodes);
        let mut alive = current.members.intersection(all);
        let working = alive.intersection(self.members_online());
        let is_only_late = late && !(missing || included || must || settles);
        if is_only_late && working.len() == 1 && self.referee_decides(&current.configured) {
            // If the referee does not answer, this node must campaign again, and the late one gets more time.
            return working.contains(me).then_some(working);
        }
        if late && quorum(working) {
            alive = working;
        }
        // Those who can work at once, if they are enough; otherwise everyone within reach: with 5
        // nodes "old members in the clique plus me" can stay a minority for ever.
        let smallest = if included || (must && member) { alive.with(me) } else { alive };
        if quorum(smallest) && (member || included) {
            return Some(self.with_a_donor(smallest, all));
        }
        if quorum(all) && !quorum(alive) {
            return Some(all);
        }
        if (missing || must) && self.may_go_on_alone() { Some(clique) } else { None }
    }

    /// Nobody is elected without one of the voters who were ONLINE last. If that is no member, it cannot catch up and
    /// ask to be included either, since no member is ONLINE.
    fn with_a_donor(&self, members: NodeSet, voters: NodeSet) -> NodeSet {
        let worth =
            |voter: &NodeId| (self.said_by(*voter).last_online_in, members.contains(*voter));
        voters.iter().max_by_key(worth).map_or(members, |donor| members.with(donor))
    }

    /// How long a member may take to come ONLINE. When the others go on without it, they do not wait
    /// for long. When they cannot, a new generation only makes it begin its recovery again: each time
    /// it gets twice as long, so that any recovery comes to its end.
    fn recovery_limit_us(&self) -> u64 {
        let limit = self.timing.recovery_limit_us;
        let working = self.members_online().intersection(self.clique());
        let needed = !self.configuration().has_majority(working);
        if needed { limit << self.repeated.min(MOST_DOUBLINGS) } else { limit }
    }

    /// Whether a generation that ends now may have been too short for a recovery; the candidate's wait began at another
    /// time. Elections in quick succession must not count: a member that cannot read its donor's WAL waits for the next
    /// generation (specs/adr/0112), and the cluster with it.
    pub(super) fn has_waited_long(&self, now: Instant) -> bool {
        self.not_all_online_since
            .is_some_and(|since| now.since(since) >= self.recovery_limit_us() / 2)
    }

    /// Watches the cluster after every input.
    pub(super) fn consider_campaign(&mut self, now: Instant, out: &mut Outbox<Effect>) {
        let current = self.record.current.generation;
        if self.members_online() == current.members {
            self.not_all_online_since = None;
            // The other one of two gets more time whenever it returns.
            if current.members.len() > 1 {
                self.repeated = 0;
            }
            // Not by the first node alone, while the second one is none yet.
            if current.members.is_majority_of(current.configured.nodes) {
                self.settled = current.configured.version;
            }
        } else if self.not_all_online_since.is_none() {
            self.not_all_online_since = Some(now);
        }
        if self.campaign.as_ref().is_some_and(|campaign| self.has_lost_a_member(campaign)) {
            self.campaign = None;
        }
        if let Some(campaign) = &self.campaign {
            if now >= campaign.deadline {
                self.count_votes(now, true, out);
            }
            return;
        }
        let Some(members) = self.proposal(now) else {
            self.campaign_at = None;
            return;
        };
        match self.campaign_at {
            None => self.campaign_at = Some(self.turn(now, members)),
            Some(at) if now < at => {}
            Some(_) if self.awaits_result(now) || self.awaits_donors(now) => {
                self.campaign_at = Some(self.turn(now, members).plus_us(LEAST_DELAY_US));
            }
            Some(_) => self.start_campaign(now, members, out),
        }
    }

    /// Nothing could be committed in its generation, and the lost member's vote would be waited for in vain.
    fn has_lost_a_member(&self, campaign: &Campaign) -> bool {
        self.timing.patience_us > 0
            && !campaign.needs_grant
            && !campaign.generation.members.is_subset(self.clique())
    }

    /// Whether the candidate that has this node's vote may still announce its generation.
    fn awaits_result(&self, now: Instant) -> bool {
        let Timing { vote_wait_us, heartbeat_us, patience_us, .. } = self.timing;
        let is_there = |candidate| self.hears().without(self.node()).contains(candidate);
        self.record.last_vote > self.record.current.generation.num
            && self.record.voted_for.is_some_and(is_there)
            && self.voted_at.is_some_and(|at| {
                now.since(at) < patience_us.min(vote_wait_us.saturating_add(heartbeat_us))
            })
    }

    /// A donor that votes just before it is ONLINE can never be, and has to recover from those who were quicker
    /// (specs/adr/0110).
    fn awaits_donors(&self, now: Instant) -> bool {
        let Elected { generation, donors } = self.record.current;
        let longest_us = self.timing.patience_us.min(self.timing.recovery_limit_us);
        let late = donors.intersection(self.clique()).difference(self.members_online());
        late.iter().any(|donor| self.said_by(donor).last_vote <= generation.num)
            && self.not_all_online_since.is_some_and(|since| now.since(since) < longest_us)
    }

    /// Members of the proposal go first, lowest first; some jitter separates equals.
    fn turn(&mut self, now: Instant, members: NodeSet) -> Instant {
        let me = self.node();
        let before = members.iter().filter(|&m| m < me).count() as u64;
        let rank = if members.contains(me) { before } else { u64::from(MAX_NODES) };
        let jitter = self.draw(self.timing.stagger_us);
        now.plus_us(rank * self.timing.stagger_us + jitter)
    }

    fn start_campaign(&mut self, now: Instant, members: NodeSet, out: &mut Outbox<Effect>) {
        let current = self.record.current.generation;
        let configured = self.configuration();
        let highest = self
            .peers
            .iter()
            .map(|p| p.last_vote.max(p.current))
            .fold(self.record.last_vote.max(current.num), GenNum::max);
        let num = GenNum(highest.0 + 1);
        let me = self.node();
        self.record.last_vote = num;
        self.record.voted_for = Some(me);
        let own_vote = self.persist(out);
        let generation = Generation { num, members, configured };
        // Also of the first node of two, whoever else it would do without: the other one may have heard
        // that it is one of two already.
        let needs_grant = self.has_referee && configured.nodes.len() == 2 && members.len() == 1;
        let waits = if needs_grant { GRANT_WAITS } else { 1 };
        // The grant is enough, and a late node may be unable to vote.
        let voters =
            if needs_grant && self.referee_decides(&configured) { members } else { self.clique() };
        let asked = voters.intersection(configured.nodes).without(me);
        let mut last_online_in = [GenNum(0); MAX_NODES as usize];
        last_online_in[me.index()] = self.record.last_online_in;
        self.campaign = Some(Campaign {
            generation,
            asked,
            voters: NodeSet::EMPTY,
            refused: NodeSet::EMPTY,
            last_online_in,
            own_vote,
            own_durable: false,
            needs_grant,
            granted: false,
            deadline: now.plus_us(waits * self.timing.vote_wait_us),
        });
        self.campaign_at = None;
        out.push(Effect::Send {
            to: asked,
            message: Message::VoteRequest(generation),
            after: None,
        });
        if needs_grant {
            out.push(Effect::AskReferee(num));
        }
    }

    pub(super) fn own_vote_durable(&mut self, now: Instant, out: &mut Outbox<Effect>) {
        let (durable, me) = (self.durable, self.node());
        let Some(campaign) = self.campaign.as_mut() else { return };
        if !campaign.own_durable && durable >= campaign.own_vote {
            campaign.own_durable = true;
            campaign.voters.insert(me);
            self.count_votes(now, false, out);
        }
    }

    pub(super) fn vote_received(
        &mut self,
        now: Instant,
        from: NodeId,
        num: GenNum,
        last_online_in: GenNum,
        out: &mut Outbox<Effect>,
    ) {
        let Some(campaign) = self.campaign.as_mut().filter(|c| c.generation.num == num) else {
            return;
        };
        if !campaign.asked.contains(from) || !campaign.voters.insert(from) {
            return;
        }
        campaign.last_online_in[from.index()] = last_online_in;
        self.count_votes(now, false, out);
    }

    pub(super) fn vote_refused(
        &mut self,
        now: Instant,
        from: NodeId,
        num: GenNum,
        last: GenNum,
        out: &mut Outbox<Effect>,
    ) {
        let peer = &mut self.peers[from.index()];
        peer.last_vote = peer.last_vote.max(last);
        if let Some(campaign) = self.campaign.as_mut().filter(|c| c.generation.num == num) {
            campaign.refused.insert(from);
            if campaign.voters.union(campaign.refused).is_subset(campaign.asked)
                && campaign.refused == campaign.asked
            {
                campaign.deadline = now;
            }
            self.count_votes(now, false, out);
        }
    }

    pub(super) fn referee_answered(
        &mut self,
        now: Instant,
        num: GenNum,
        granted: bool,
        out: &mut Outbox<Effect>,
    ) {
        let Some(campaign) = self.campaign.as_mut().filter(|c| c.generation.num == num) else {
            return;
        };
        // A lost answer is noticed after the next one has come, perhaps.
        campaign.granted |= granted && campaign.needs_grant;
        if !campaign.granted {
            campaign.deadline = now;
        }
        self.count_votes(now, false, out);
    }

    /// Elects when everyone asked has voted, or at the deadline with what is there. The donors
    /// are fixed here, once: the campaign ends with it.
    fn count_votes(&mut self, now: Instant, at_deadline: bool, out: &mut Outbox<Effect>) {
        let Some(campaign) = self.campaign else { return };
        let waited_for = campaign.asked.difference(campaign.refused);
        let complete = waited_for.is_subset(campaign.voters) && campaign.own_durable;
        let complete = complete && (campaign.granted || !campaign.needs_grant);
        if !complete && !at_deadline {
            return;
        }
        let allowed = campaign.granted || !campaign.needs_grant;
        let elected = if campaign.own_durable && allowed {
            let (any, inner) = (self.planted(Bug::AnyDonor), self.planted(Bug::HighestOfMembers));
            let last = |n: NodeId| {
                if any || (inner && !campaign.generation.members.contains(n)) {
                    return GenNum(1);
                }
                campaign.last_online_in[n.index()]
            };
            elect(campaign.generation, campaign.voters, last, campaign.granted)
        } else {
            None
        };
        self.campaign = None;
        // Who has not voted is no donor, and turns its clients away until it has recovered what it has anyway. It may have
        // wanted the same number, or not know yet who hears whom: that is over after a heartbeat (specs/adr/0110).
        let is_refused = !campaign.refused.intersection(campaign.generation.members).is_empty();
        if elected.is_some() && is_refused && self.given_up < MOST_GIVEN_UP {
            self.given_up += 1;
            self.campaign_at = Some(now.plus_us(self.timing.heartbeat_us));
        } else if let Some(elected) = elected {
            let to =
                campaign.generation.configured.nodes.union(campaign.asked).without(self.node());
            out.push(Effect::Send { to, message: Message::Elected(elected), after: None });
            self.learn(now, elected, out);
        } else {
            // The grant may come late, and stays until both nodes are in a later generation.
            self.must_campaign |= campaign.needs_grant;
            let steps = 2 + self.draw(2 * u64::from(MAX_NODES));
            self.campaign_at = Some(now.plus_us(steps * self.timing.stagger_us));
        }
    }

    /// An administrator's change: one node at a time, and only when all members are ONLINE in a
    /// generation with the configuration before.
    pub(super) fn configure(&mut self, configuration: Configuration) -> Result<(), Misuse> {
        if !self.may_configure(&configuration) {
            return Err(Misuse::MayNotConfigure);
        }
        self.configure = Some(configuration);
        Ok(())
    }

    /// Whether `Input::Configure` may come now. A node is dropped by another one: it would not
    /// campaign for a generation without itself.
    pub fn may_configure(&self, configuration: &Configuration) -> bool {
        let current = self.record.current.generation;
        let settled = self.wanted.is_none() && self.members_online() == current.members;
        settled
            && self.configure.is_none()
            && configuration.nodes.contains(self.node())
            && configuration.version == current.configured.version + 1
            && current.configured.admits(configuration)
    }
}
