//! Stragglers: transactions that are not finished everywhere although later ones of their origin are, and are
//! forgotten (specs/adr/0140).
//!
//! One transaction may wait for a lock for days, or take an hour to be applied. Progress as one number
//! would end there, and the tables of all nodes would fill with what came after it. So members say, too,
//! what they have finished beyond such transactions, and name these. Whoever forgets what is below a number
//! keeps those in its table, whatever it has of them: "below, and not in the table" still means "finished by all".

use super::retention::Below;
use super::{Bug, Effect, Node};
use crate::entry::{Entry, Role};
use crate::peer_message::{FinishedExcept, NAMED, PeerMessage};
use mtm_core::{GenNum, Gid, MAX_NODES, NodeId, NodeSet, Outbox, Xid};
use mtm_paxos::commit::Participant;

impl Node<'_> {
    /// Says whether all nodes know what a straggler is. Until then nothing is forgotten beyond one. Once they
    /// do they always will, also if this node has only heard of one from others.
    pub const fn pass_stragglers(&mut self, pass: bool) {
        self.core.passes_stragglers |= pass;
    }

    /// Whether all nodes are known to know it: for the driver to save with the rest.
    pub const fn passes_stragglers(&self) -> bool {
        self.core.passes_stragglers
    }

    /// What is below [`Self::forgotten`] and not finished everywhere: goes with it wherever that goes.
    pub fn stragglers(&self) -> impl Iterator<Item = Gid> {
        self.table.iter().map(|(gid, _)| *gid).filter(|gid| self.is_passed(gid))
    }

    /// Whether later transactions of its origin may be forgotten. As long as a node does not know of stragglers,
    /// what a restart has found below is finished everywhere.
    pub(super) fn is_passed(&self, gid: &Gid) -> bool {
        self.core.passes_stragglers && self.core.retention.is_below(gid)
    }

    /// This node has nothing of an unfinished transaction any more. If others have said that they are beyond
    /// it, it stays known as unfinished.
    pub(super) fn lose(&mut self, gid: &Gid) {
        let (is_passed, forgets) = (self.is_passed(gid), self.planted(Bug::StragglersLost));
        if let Some(entry) = self.table.get_mut(gid)
            && (is_passed || entry.passed || !entry.behind_at.is_empty())
            && !forgets
        {
            // Without an entry it would pass for one that everybody has finished.
            let Entry { behind_at, passed, .. } = *entry;
            *entry = Entry { behind_at, passed, ..Entry::new(Role::Peer(Participant::new())) };
        } else {
            self.table.remove(gid);
        }
    }

    /// Tells what this node has finished beyond the first one that it has not.
    pub(super) fn tell_beyond(&mut self, out: &mut Outbox<Effect>) {
        if !self.core.passes_stragglers {
            return;
        }
        let generation = self.core.membership.current().generation;
        let (num, members, me) = (generation.num, generation.members, self.me());
        for origin in members {
            let said = &self.core.retention.said;
            let at = origin.index();
            let first = said[me.index()].1[at];
            let end = match &said[at] {
                _ if origin == me => self.own_known_below(),
                (its, below) if *its == num => below[at],
                _ => continue,
            };
            // While little is in the way the one number does.
            if end.0.saturating_sub(first.0) > self.share() / 8 {
                for message in self.finished_except(num, origin, end) {
                    self.heard_beyond(me, &message);
                    let message = PeerMessage::FinishedExcept(message);
                    Self::send(out, members.without(me), message);
                }
            }
        }
    }

    /// All that is finished here of an origin's transactions up to `end`, in parts.
    fn finished_except(&self, num: GenNum, origin: NodeId, mut end: Xid) -> Vec<FinishedExcept> {
        let unfinished = |(gid, entry): &(&Gid, &Entry)| {
            gid.origin == origin && gid.xid < end && !self.is_finished(gid, entry)
        };
        let mut open: Vec<Gid> =
            self.table.iter().filter(unfinished).map(|(gid, _)| *gid).collect();
        open.sort_unstable_by_key(|gid| gid.xid);
        // What an older generation has left is settled soon.
        if let Some(old) = open.iter().position(|gid| gid.generation != num) {
            end = open[old].xid;
            open.truncate(old);
        }
        let mut parts = Vec::new();
        let mut from = Xid(0);
        while from < end {
            let named = open.len().min(NAMED);
            let mut except = [Xid(0); NAMED];
            for (place, gid) in except.iter_mut().zip(open.drain(..named)) {
                *place = gid.xid;
            }
            let below = open.first().map_or(end, |next| next.xid);
            parts.push(FinishedExcept { num, origin, from, below, except });
            from = below;
        }
        parts
    }

    /// A member, or this node, has finished that. Each part continues the one before.
    pub(super) fn heard_beyond(&mut self, from: NodeId, message: &FinishedExcept) {
        let FinishedExcept { num, origin, below, .. } = *message;
        if !self.in_generation(num) {
            return;
        }
        self.pass_stragglers(true);
        self.core.retention.begins_to_say(from, num);
        let said = self.core.retention.said[from.index()].1[origin.index()];
        if said < message.from {
            return; // the part before was lost: all come again
        }
        for xid in message.except.into_iter().filter(|xid| *xid > Xid(0)) {
            // It may not have come here yet. From now on nobody may take it for a finished one.
            let gid = Gid { origin, xid, generation: num };
            let is_new = origin != self.me() && !self.is_forgotten(&gid);
            if is_new && self.peer_entry(gid).is_none() {
                return; // no room now
            }
        }
        let is_part = |gid: &Gid| gid.origin == origin && (message.from..below).contains(&gid.xid);
        self.note_behind(from, |gid| is_part(gid).then(|| message.excepts(gid)));
        let said = &mut self.core.retention.said[from.index()].1[origin.index()];
        *said = below.max(*said);
    }

    /// A node has said of some transactions whether it has left them behind.
    pub(super) fn note_behind(&mut self, from: NodeId, says: impl Fn(&Gid) -> Option<bool>) {
        let news = |(gid, entry): (&Gid, &Entry)| {
            let behind = says(gid)?;
            (entry.behind_at.contains(from) != behind).then_some((*gid, behind))
        };
        let news: smallvec::SmallVec<(Gid, bool), 32> =
            self.table.iter().filter_map(news).collect();
        for (gid, behind) in news {
            if let Some(entry) = self.table.get_mut(&gid) {
                let others = entry.behind_at.without(from);
                entry.behind_at = if behind { others.with(from) } else { others };
            }
        }
    }

    /// Whether a node has said, in this generation or an earlier one, that it has finished the transaction.
    pub(super) fn is_finished_by(&self, node: NodeId, gid: &Gid, entry: &Entry) -> bool {
        gid.xid < self.core.retention.said[node.index()].1[gid.origin.index()]
            && !entry.behind_at.contains(node)
    }

    /// Whether all these nodes have said so in generation `num`; of itself this node knows it.
    pub(super) fn is_finished_by_all(
        &self,
        members: NodeSet,
        num: GenNum,
        gid: &Gid,
        entry: &Entry,
    ) -> bool {
        let said = &self.core.retention.said;
        let others = members.without(self.me());
        others.iter().all(|m| said[m.index()].0 == num && self.is_finished_by(m, gid, entry))
    }

    /// This node's oldest transaction that others have not voted on or not finished, and who these are: the first
    /// thing to look at when there is no room for another one.
    pub fn oldest_unfinished(&self) -> Option<(Gid, NodeSet)> {
        let missing = |(gid, entry): (&Gid, &Entry)| match &entry.role {
            Role::Own(own) if !own.missing().is_empty() => Some((*gid, own.missing())),
            Role::Own(_) | Role::Peer(_) => None,
        };
        self.table.iter().filter_map(missing).min_by_key(|(gid, _)| gid.xid)
    }

    /// While recovering: the donor's next syncpoint passes this one.
    pub(super) fn donor_passes(&mut self, num: GenNum, gid: Gid, out: &mut Outbox<Effect>) {
        if !self.recovers_for(num) || self.is_forgotten(&gid) {
            return;
        }
        self.pass_stragglers(true);
        match self.peer_entry(gid) {
            Some(entry) => entry.passed = true,
            None => out.push(Effect::Hold(gid)),
        }
    }

    /// How many stragglers there are, for [`Self::has_room_for`].
    pub(super) fn count_stragglers(&mut self) {
        let counts = self.stragglers_below(self.forgotten());
        let retention = &mut self.core.retention;
        retention.stragglers_of = counts;
        retention.stragglers[1] = retention.stragglers[1].max(counts.iter().sum());
    }

    /// The same after a checkpoint or a restart, and for [`Self::is_within_share`], too.
    pub(super) fn count_saved_stragglers(&mut self) {
        self.count_stragglers();
        self.core.retention.saved_stragglers_of = self.stragglers_below(&self.core.retention.saved);
    }

    fn stragglers_below(&self, below: &Below) -> [u64; MAX_NODES as usize] {
        let mut counts = [0; MAX_NODES as usize];
        for gid in self.stragglers().filter(|gid| gid.xid < below[gid.origin.index()]) {
            counts[gid.origin.index()] += 1;
        }
        counts
    }
}
