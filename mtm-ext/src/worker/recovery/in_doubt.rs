//! What the donor held undecided where its log says that it was through with older generations: this node
//! holds it, too, from there on.

use super::apply::apply_rows;
use super::prepared_locks::is_prepared_by_user;
use super::{Replay, is_undecided};
use crate::hook::advisory;
use crate::pg::shmem;
use crate::transaction::wal_records::LogRecord;
use crate::transaction::{commit_record, prepared};
use crate::worker::resolver;
use crate::{ddl, machine, sequences, user_two_phase};
use mtm_core::{GenNum, Gid, Lsn};
use mtm_generations::{Input as Generation, StatusInGeneration};
use mtm_logrep::journal::Installed;
use mtm_node::{Effect, Input, Node, Role};
use mtm_paxos::commit::ParticipantState;

impl Replay {
    pub(super) fn parallel_safe(&mut self, num: GenNum, held: &[(Gid, bool)]) -> bool {
        let view = machine::look(|node| {
            let membership = node.membership();
            (membership.current().generation.num, membership.status_in_generation())
        });
        let recovery = shmem::node(|state| state.deferred.recovery);
        match view {
            Some((current, _)) if current > num => return true,
            Some((current, StatusInGeneration::Recovery)) if current == num => {
                // The switch to it may still be on its way to the disk.
                if recovery.is_none_or(|(of, _)| of != num) {
                    return false;
                }
            }
            Some((current, _)) if current == num => return true,
            // The donor is ahead: this node will hear of it.
            _ => return false,
        }
        // Others may have the locks by now that sessions here had when this node was left out.
        if Self::generation() != num || !advisory::end_holders() {
            return false;
        }
        // What the machine has asked for must be done by this process, which may have to end after a schema change. So
        // it hears of those one by one. They are not prepared here: it drops nothing for not knowing of them yet.
        let (alone, together): (Vec<_>, Vec<_>) = held.iter().partition(|(gid, _)| {
            let rows = self.held.get(gid).filter(|_| !is_undecided(gid));
            rows.is_some_and(|rows| self.lineup.footprint(rows).is_everything())
        });
        for part in core::iter::once(&together[..]).chain(alone.chunks(1)) {
            if ddl::has_session() || !self.hold_too(num, part) {
                return false;
            }
        }
        // One may have been dropped to make way for another. Without it this node could lack a commit.
        let lacked = machine::look(|node| held.iter().find(|(gid, _)| lacks(node, gid))).flatten();
        if let Some((gid, _)) = lacked {
            let why = format!(
                "recovery waits until it holds transaction {gid}, as node {} does",
                self.donor
            );
            if self.complained != why {
                pgrx::log!("multimaster: {why}");
                self.complained = why;
            }
            return false;
        }
        machine::generation(Generation::Recovered(num));
        pgrx::log!("multimaster: recovered from node {} for generation {num}", self.donor);
        true
    }

    /// Holds these, and those that the machine has heard of before, and no others. `false` if there is no room.
    fn hold_too(&mut self, num: GenNum, held: &[(Gid, bool)]) -> bool {
        for (gid, accepted_abort) in held {
            let holds = Input::DonorHolds { num, gid: *gid, accepted_abort: *accepted_abort };
            // Once there is room, all are told again.
            if machine::feed(holds).contains(&Effect::Hold(*gid)) {
                self.note_held(gid);
                return false;
            }
        }
        let mut installs = Vec::new();
        for effect in machine::feed(Input::DonorHoldsNoMore(num)) {
            match effect {
                Effect::DropPrepared(gid) => resolver::drop_prepared(&gid),
                Effect::Install(gid, accepted) => installs.push((gid, accepted)),
                _ => {}
            }
        }
        for (gid, accepted) in installs {
            sequences::installing(|| self.install(&gid, accepted));
        }
        true
    }

    /// The donor holds it, undecided: so does this node from now on.
    fn install(&mut self, gid: &Gid, accepted_abort: bool) {
        if !user_two_phase::is_prepared(gid) {
            let Some(bytes) = self.held.get(gid).map(|task| task.bytes.clone()) else {
                pgrx::error!("rows of in-doubt transaction {gid} have not come from the donor");
            };
            self.until_done(is_prepared_by_user(&bytes), |replay, locks| {
                prepared::begin();
                match apply_rows(&mut replay.applier, gid, &bytes, locks) {
                    Some(work) => {
                        replay.hold(gid, &work);
                        user_two_phase::write(gid, &work, false);
                        work.prepare(gid);
                    }
                    None => {
                        commit_record::mark_origin(Lsn(0));
                        prepared::prepare(gid.to_string());
                    }
                }
            });
        }
        LogRecord::Installed(Installed { gid: *gid, accepted_abort }).write_durably();
        machine::feed(Input::RecoveryDone(*gid));
    }
}

/// Whether the machine neither holds the transaction nor knows that it has ended.
fn lacks(node: &Node<'_>, gid: &Gid) -> bool {
    match node.transaction(gid).map(|entry| entry.role) {
        Some(Role::Peer(peer)) => peer.state() == ParticipantState::Unknown,
        Some(Role::Own(_)) => false,
        None => gid.xid >= node.forgotten()[gid.origin.index()],
    }
}
