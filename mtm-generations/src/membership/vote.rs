//! Voting: once per number, durable before it leaves (TLA+ `Vote`).

use super::{Bug, Effect, Membership};
use crate::generation::Generation;
use crate::message::Message;
use mtm_core::{Instant, NodeId, NodeSet, Outbox};

impl Membership {
    /// A peer proposes a generation.
    pub(super) fn vote_requested(
        &mut self,
        now: Instant,
        from: NodeId,
        generation: Generation,
        out: &mut Outbox<Effect>,
    ) {
        // A fenced node does not vote: its `last_online_in` vouches for transactions it may have
        // lost (TLA+ `Fenced`).
        if self.fenced || self.withdrawn {
            return;
        }
        let again = self.record.last_vote == generation.num
            && self.record.voted_for == Some(from)
            && self.record.current.generation.num < generation.num;
        if !again {
            if !self.acceptable(from, &generation) {
                let message =
                    Message::VoteRefused { num: generation.num, last_vote: self.record.last_vote };
                out.push(Effect::Send { to: NodeSet::only(from), message, after: None });
                return;
            }
            self.record.last_vote = generation.num;
            self.record.voted_for = Some(from);
            self.voted_at = Some(now);
            // A campaign of ours for a lower number could only elect a generation in which this
            // node may never be ONLINE.
            let was_candidate = self.campaign.take().is_some();
            // And one for a higher number would keep it from being ONLINE in this one.
            if was_candidate || self.campaign_at.is_some() {
                self.campaign_at =
                    self.campaign_at.max(Some(now.plus_us(self.timing.vote_wait_us)));
            }
            self.persist(out);
        }
        let message =
            Message::Vote { num: generation.num, last_online_in: self.record.last_online_in };
        let after = Some(self.handed_out);
        out.push(Effect::Send { to: NodeSet::only(from), message, after });
    }

    fn acceptable(&self, from: NodeId, generation: &Generation) -> bool {
        let ours = &self.record.current.generation.configured;
        let theirs = &generation.configured;
        // Safety: never twice for a number, never for an older configuration, never when dropped.
        let again = self.planted(Bug::VoteTwice) && generation.num == self.record.last_vote;
        let safe = (generation.num > self.record.last_vote || again)
            && generation.num > self.record.current.generation.num
            && ours.admits(theirs)
            && theirs.nodes.contains(self.node())
            && theirs.nodes.contains(from);
        // Liveness: members that this node cannot hear would make a useless generation, and who comes
        // back may not have met all members yet. One that it wants to have dropped may go.
        let clique = self.clique();
        let works = self.members_online().intersection(clique).intersection(theirs.nodes);
        let comes = !self.record.current.generation.members.contains(from);
        let puts_out = comes && self.prefers_members() && !works.is_subset(generation.members);
        safe && generation.members.is_subset(clique) && !puts_out
    }
}
