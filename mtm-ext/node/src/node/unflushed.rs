//! Own transactions that leave before their announcement is durable (specs/adr/0010).
//!
//! The origin's vote stays its flush, so nothing is decided without it in its generation. But a crash may now leave the
//! origin without a trace of a transaction that others hold. It then lacks that as any member may, if
//!
//! 1. it does not use the number again: only a few numbers above a durable one leave, and a restart skips as many;
//! 2. it does not call that number finished while the transaction can still be prepared: after a restart it says
//!    nothing new of its own transactions until it is in a later generation, for which it campaigns at once.

use super::{Below, Bug, Node};
use crate::entry::Role;
use mtm_core::{Gid, Xid};

/// So many numbers above the highest durable one may leave.
const WINDOW: u64 = 4;

impl Node<'_> {
    /// Says whether transactions may leave before they are durable. Once they may they always will: it is said again
    /// before [`Input::ScanComplete`](super::Input::ScanComplete) at each later start.
    pub const fn set_sends_unflushed(&mut self, sends: bool) {
        self.core.sends_unflushed |= sends;
    }

    /// Whether the rows of an own transaction may leave although a crash would lose its announcement. Only of one that
    /// [is kept](Self::keep): it has done nothing else on this server that others rely on.
    pub fn may_send_unflushed(&self, gid: &Gid) -> bool {
        let is_near = |flushed: Xid| gid.xid.0.saturating_sub(flushed.0) <= WINDOW;
        let role = self.table.get(gid).map(|entry| entry.role);
        self.core.sends_unflushed
            && matches!(role, Some(Role::Own(own)) if own.is_kept())
            && (self.core.flushed.is_some_and(is_near) || self.planted(Bug::AnyNumberLeaves))
    }

    /// The number with which a restarted node goes on, whose log names none from `next` on.
    pub(super) fn skip_unflushed(&mut self, next: Xid) -> Xid {
        if !self.core.sends_unflushed {
            return next;
        }
        self.core.restarted_in = Some(self.core.membership.record().last_online_in);
        Xid(next.0.saturating_add(if self.planted(Bug::NothingSkipped) { 0 } else { WINDOW }))
    }

    /// Whether numbers of a member are `finished` here and not forgotten yet. Skipped ones have no entry that would make
    /// this node ask for progress, and still take of their origin's share of the table.
    pub(super) fn remembers_skipped(&self, finished: &Below) -> bool {
        let members = self.core.membership.current().generation.members;
        let remembers = |origin: usize| finished[origin] > self.forgotten()[origin];
        self.core.sends_unflushed && members.iter().any(|member| remembers(member.index()))
    }

    /// Below what this node knows what has become of all its own transactions.
    pub(super) fn own_known_below(&self) -> Xid {
        let retention = &self.core.retention;
        let forgotten = retention.forgotten[self.me().index()];
        let generation = self.core.membership.current().generation;
        // Who is alone has sent nothing that anybody prepares, and gets no new generation while its referee is away.
        let has_peers = generation.members.len() > 1;
        let may_have_lost = self.core.restarted_in == Some(generation.num) && has_peers;
        if may_have_lost && !self.planted(Bug::LostIsFinished) {
            return forgotten;
        }
        retention.durable.max(forgotten)
    }
}
