//! A preclaim is a lock on a row to which its statement has not come yet (specs/adr/0318).
//!
//! On one server that row would be free, so nobody must wait for it in a circle. All of a transaction's lapse when it stands
//! still, and it asks again for each row.

use super::{Lock, LockManager, LockMessage, Preclaims, Purpose, Request, Row};
use mtm_core::{Instant, NodeId};

/// Who has come to no further one for so long stands still, in microseconds.
const STANDS_STILL_US: u64 = 100_000;

impl LockManager<'_> {
    /// The process at `at` uses none of the locks that it has got since it `had` so many, until it wants that one again.
    pub fn preclaim(&mut self, at: usize, had: u32, now: Instant) {
        self.change_since(at, had, |lock| lock.is_preclaim = true);
        // A trigger's statement may have some beside those of its caller.
        let had = self.places[at].preclaims.map_or(had, |outer| outer.had.min(had));
        self.places[at].preclaims = Some(Preclaims { had, lapse_at: now.plus_us(STANDS_STILL_US) });
    }

    /// It has no more use for those that it has got since it `had` so many locks. `answer` sends what others have waited for.
    pub fn drop_preclaims(&mut self, at: usize, had: u32, answer: impl FnMut(NodeId, LockMessage)) {
        if self.lapse(at, had) {
            self.answer_waiting(answer);
        }
    }

    /// It has come to this row. Its lock becomes its newest, as if it were taken now: only those can be given back or passed.
    pub(super) fn redeem(&mut self, at: usize, row: Row, now: Instant) {
        let Some(preclaims) = self.places[at].preclaims else { return };
        let is_claimed = |lock: &Lock| lock.place as usize == at && lock.is_preclaim;
        let claimed: Vec<Lock> = self.locks_on(row).copied().filter(is_claimed).collect();
        if claimed.is_empty() {
            return;
        }
        let had = self.count(at);
        for lock in &claimed {
            self.take(at, lock.row, lock.strength, lock.purpose);
        }
        let had_room = (self.count(at) - had) as usize == claimed.len();
        self.change_on(row, |lock| {
            if is_claimed(lock) {
                lock.is_preclaim = false;
                if had_room {
                    lock.lower(Purpose::Check);
                }
            }
        });
        let lapse_at = now.plus_us(STANDS_STILL_US);
        self.places[at].preclaims = Some(Preclaims { lapse_at, ..preclaims });
    }

    /// Ends those of processes that stand still in the way of this request. Whether there were any.
    pub(super) fn pass_preclaims(&mut self, request: &Request, now: Instant) -> bool {
        let stands_still =
            |at: &usize| self.places[*at].preclaims.is_some_and(|all| all.lapse_at <= now);
        let owners =
            self.holders(request).filter(|lock| lock.is_preclaim).map(|lock| lock.place as usize);
        let owners: Vec<_> = owners.filter(stands_still).collect();
        for at in &owners {
            self.lapse(*at, 0);
        }
        !owners.is_empty()
    }

    /// Whether it may have had some.
    fn lapse(&mut self, at: usize, since: u32) -> bool {
        let Some(Preclaims { had, .. }) = self.places[at].preclaims else { return false };
        self.places[at].preclaims.take_if(|_| since <= had);
        self.change_since(at, had.max(since), |lock| {
            if core::mem::take(&mut lock.is_preclaim) {
                lock.lower(Purpose::Check);
            }
        });
        true
    }
}
