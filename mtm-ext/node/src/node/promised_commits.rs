//! Promised commits: what readers wait for, so that clients that commit need not (specs/adr/0123).
//!
//! A reader comes with a snapshot that was taken together with the list of what was [promised](Node::promised)
//! here at that moment. It waits for each of these, and sees those that are committed as well, and nothing
//! else that came later. So it sees
//!
//! - whatever a client had been told of before it came: all members had promised that before;
//! - with each transaction all that this one had seen, on whatever node: a transaction is promised here
//!   after everything that it had seen, since that was decided before.
//!
//! Its origin may not be able to decide a transaction for long: it waits for somebody's lock. Then the reader
//! goes on without it ([`Node::awaits`]): if it was not decided after the reader came, nobody had seen it and
//! nobody had been told of it.

use super::{Bug, Effect, Node};
use crate::entry::{Entry, Role};
use crate::peer_message::PeerMessage;
use mtm_core::{Gid, Instant, NodeId, NodeSet, Outbox};
use mtm_paxos::commit::{CoordinatorState, ParticipantState};

/// A question that is not answered for so long may be lost.
const ASK_AGAIN_US: u64 = 100_000;

impl Node<'_> {
    /// Says whether readers of all nodes wait. Once they do they always will.
    pub const fn set_readers_wait(&mut self, wait: bool) {
        self.core.readers_wait |= wait;
    }

    /// What may be committed, seen elsewhere and told to clients, and readers here do not see yet.
    ///
    /// Statements ask for it under the node's lock: what is finished and not forgotten yet costs them nothing.
    pub fn promised(&mut self) -> Vec<Gid> {
        let is_promised = self.rule_of_promises();
        self.table.sift(is_promised)
    }

    /// Whether a reader who came at this time goes on waiting for a transaction that was promised then.
    pub fn awaits(&self, gid: &Gid, came: Instant) -> bool {
        self.table.get(gid).is_some_and(|e| self.is_promised(e) && e.not_decided <= came)
    }

    /// Whether readers have waited for it for so long that they had to ask.
    pub fn is_slow(&self, gid: &Gid) -> bool {
        self.table.get(gid).is_some_and(|entry| entry.asked != Instant(0))
    }

    fn is_promised(&self, entry: &Entry) -> bool {
        self.rule_of_promises()(entry)
    }

    fn rule_of_promises(&self) -> impl Fn(&Entry) -> bool + use<> {
        let (misses_told, misses_votes) =
            (self.planted(Bug::ReadTold), self.planted(Bug::ReadPromised));
        move |entry| match &entry.role {
            // The others have been told, and may show it.
            Role::Own(own) => {
                own.is_told() && own.missing().contains(own.gid().origin) && !misses_told
            }
            Role::Peer(peer) => {
                (peer.is_undecided() || peer.state() == ParticipantState::Committing(false))
                    && !misses_votes
            }
        }
    }

    /// Whether [`Input::ReaderWaits`](super::Input::ReaderWaits) would send a question now. Only in the transaction's own
    /// generation does its origin know whether it is decided.
    pub fn would_ask(&self, now: Instant, gid: Gid) -> bool {
        // Answers to earlier questions are of no use for who came later.
        let is_asked = |entry: &Entry| {
            entry.asked > entry.not_decided && now.since(entry.asked) < ASK_AGAIN_US
        };
        gid.origin != self.me()
            && (self.in_its_generation(gid) || self.planted(Bug::AsksLater))
            && self.table.get(&gid).is_some_and(|entry| self.is_promised(entry) && !is_asked(entry))
    }

    /// A reader has waited for a while: its origin may not be able to decide it soon.
    pub(super) fn ask_for_reader(&mut self, now: Instant, gid: Gid, out: &mut Outbox<Effect>) {
        if !self.would_ask(now, gid) {
            return;
        }
        if let Some(entry) = self.table.get_mut(&gid) {
            if entry.asked == Instant(0) {
                entry.first_asked = now;
            }
            entry.asked = now;
        }
        Self::send(out, NodeSet::only(gid.origin), PeerMessage::IsDecided(gid, now));
    }

    /// The commit record of an own transaction is about to be written: from here on somebody may see it at any
    /// moment. The driver says so of each, in the locked section in which it finds that no pause is in the way.
    pub fn begins_to_commit(&mut self, gid: &Gid) {
        if let Some(entry) = self.table.get_mut(gid) {
            entry.held_back = false;
        }
    }

    /// After that, nobody sees it for a while: it waits for a foreign server or a synchronous standby. The driver says
    /// [`Self::begins_to_commit`] again before anybody may; of a standby it says both for each question.
    pub fn holds_back(&mut self, gid: &Gid) {
        if let Some(entry) = self.table.get_mut(gid) {
            entry.held_back = true;
        }
    }

    /// Readers elsewhere wait for a transaction of this node. Only while it collects votes, aborts, or waits for
    /// the end of a pause or for another server does this node know that nobody has seen the transaction. What it has found after a
    /// restart may have been told before.
    pub(super) fn reader_asks(
        &self,
        from: NodeId,
        gid: Gid,
        at: Instant,
        out: &mut Outbox<Effect>,
    ) {
        if self.is_forgotten(&gid) {
            self.tell_forgotten(from, gid, out);
            return;
        }
        let Some(entry) = self.table.get(&gid) else { return };
        let is_open = match &entry.role {
            Role::Own(own) => match own.state() {
                CoordinatorState::Voting
                | CoordinatorState::AbortPending
                | CoordinatorState::Aborting => true,
                CoordinatorState::CommitDecided => entry.held_back,
                CoordinatorState::Committed
                | CoordinatorState::Aborted
                | CoordinatorState::GivenUp => false,
            },
            Role::Peer(_) => self.planted(Bug::RestartedAnswers),
        };
        let answer = match entry.decree() {
            Some(decree) => PeerMessage::Decided(gid, decree),
            None if is_open => PeerMessage::NotDecided(gid, at),
            None => return,
        };
        Self::send(out, NodeSet::only(from).without(self.me()), answer);
    }

    /// It was not decided when the question of this time was asked. The answer to one from before a restart of this
    /// node names a time of another clock.
    pub(super) fn reader_is_answered(&mut self, from: NodeId, gid: Gid, at: Instant) {
        let any = self.planted(Bug::AnyAnswer);
        if let Some(entry) = self.table.get_mut(&gid)
            && from == gid.origin
            && (entry.first_asked..=entry.asked).contains(&at)
        {
            let until = if any { Instant(u64::MAX) } else { at };
            entry.not_decided = until.max(entry.not_decided);
        }
    }
}
