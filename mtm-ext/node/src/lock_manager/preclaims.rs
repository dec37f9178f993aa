//! A preclaim is a lock on a row to which its statement has not come yet (specs/adr/0318).
//!
//! On one server that row would be free, so nobody must wait for it in a circle. All of a transaction's lapse when it stands
//! still, and it asks again for each row.

use super::held::Kind;
use super::{LockManager, LockMessage, Preclaims, Purpose, Request, Row, Strength};
use mtm_core::{Instant, NodeId};

/// Who has come to no further one for so long stands still, in microseconds.
const STANDS_STILL_US: u64 = 100_000;

impl LockManager<'_> {
    /// The process at `at` uses none of the locks that it has got since it `had` so many, until it wants that one again.
    pub fn preclaim(&mut self, at: usize, had: u32, now: Instant) {
        let mut extra = 0;
        self.change_since(at, had, |lock| {
            extra += u32::from(lock.kind == Kind::Ordinary);
            lock.kind = Kind::Preclaim;
        });
        self.places[at].held.extra += extra;
        // A trigger's statement may have some beside those of its caller.
        let had = self.places[at].preclaims.map_or(had, |outer| outer.had.min(had));
        self.places[at].preclaims = Some(Preclaims { had, lapse_at: now.plus_us(STANDS_STILL_US) });
    }

    /// How many of its locks count for a transaction's limit. Preclaims do not: each row that is used gets another lock.
    pub fn count_used(&self, at: usize) -> u32 {
        self.count(at) - self.places[at].held.extra
    }

    /// It has no more use for those that it has got since it `had` so many locks. It may have a new [`Self::request`]
    /// then. `answer` sends what others have waited for.
    pub fn drop_preclaims(&mut self, at: usize, had: u32, answer: impl FnMut(NodeId, LockMessage)) {
        if self.lapse(at, had) {
            self.answer_waiting(answer);
        }
    }

    /// It wants a row that it may have preclaimed. What it needs of that becomes its newest lock, as if it were taken now: only
    /// those can be given back or passed. A wish for another strength leaves the preclaim, which may yet lapse.
    pub(super) fn redeem(
        &mut self,
        at: usize,
        row: Row,
        (strength, purpose): (Strength, Purpose),
        now: Instant,
    ) {
        let Some(mut preclaims) = self.places[at].preclaims else { return };
        let own = |is_preclaim: bool| {
            self.locks_on(row)
                .filter(move |lock| lock.place as usize == at && lock.is_preclaim() == is_preclaim)
        };
        let needs_lock = own(true).any(|lock| lock.strength >= strength)
            && !own(false).any(|lock| lock.strength >= strength && lock.purpose >= purpose);
        let stays = needs_lock && !self.has_room(at, 1);
        if needs_lock {
            self.take(at, row, strength, purpose);
        }
        self.change_on(row, |lock| {
            if lock.place as usize != at || !lock.is_preclaim() {
                return;
            }
            preclaims.lapse_at = now.plus_us(STANDS_STILL_US);
            if stays {
                lock.kind = Kind::Spent;
            } else if lock.strength == strength && lock.purpose <= purpose {
                lock.kind = Kind::Spent;
                lock.lower(Purpose::Check);
            }
        });
        self.places[at].preclaims = Some(preclaims);
    }

    /// Ends those of processes that stand still in the way of this request. Returns these: they may have a new [`Self::request`].
    pub(super) fn pass_preclaims(&mut self, request: &Request, now: Instant) -> Vec<usize> {
        let stands_still =
            |at: &usize| self.places[*at].preclaims.is_some_and(|all| all.lapse_at <= now);
        let owners =
            self.holders(request).filter(|lock| lock.is_preclaim()).map(|lock| lock.place as usize);
        let owners: Vec<_> = owners.filter(stands_still).collect();
        for at in &owners {
            self.lapse(*at, 0);
        }
        owners
    }

    /// Whether it may have had some.
    fn lapse(&mut self, at: usize, since: u32) -> bool {
        let Some(Preclaims { had, .. }) = self.places[at].preclaims else { return false };
        self.places[at].preclaims.take_if(|_| since <= had);
        self.change_since(at, had.max(since), |lock| {
            if lock.is_preclaim() {
                lock.kind = Kind::Spent;
                lock.lower(Purpose::Check);
            }
        });
        // Who has a row goes before those who wait for it, and now they may get it.
        if let Some(wanted) = self.places[at].wanted {
            let has = self.has(at, wanted.request.row, Purpose::Hold);
            if has < wanted.request.has {
                self.renew(Request { has, ..wanted.request }, wanted.others);
            }
        }
        true
    }
}
