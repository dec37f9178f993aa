//! How much time a process gives to searches for deadlocks. It also carries heartbeats and votes, which must not wait behind
//! the searches of hundreds of sessions. One that is dropped is begun again after `deadlock_timeout`.

use super::{Search, first_hops};
use mtm_core::Instant;

/// In the long run they get one part in so many.
const SHARE: u64 = 5;
/// So many microseconds may be spent on new ones at a stretch, and as many again on those that are under way.
const BURST_US: u64 = 100_000;

/// A token bucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SearchBudget {
    /// When all that was spent is earned again.
    full: Instant,
}

impl SearchBudget {
    /// Nothing was spent.
    pub const FULL: Self = Self { full: Instant(0) };

    /// Whether a search that has arrived is followed. If all were dropped alike, none would come round a long circle.
    pub const fn admits(self, search: Search, now: Instant) -> bool {
        let bursts = if search.hops == first_hops(search.number) { 1 } else { 2 };
        self.full.since(now) < bursts * BURST_US * SHARE
    }

    /// After one was followed during this time. Of a long one the process has probably stood still for most.
    #[must_use]
    pub fn after(self, begun: Instant, ended: Instant) -> Self {
        Self { full: self.full.max(begun).plus_us(ended.since(begun).min(5 * BURST_US) * SHARE) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lock_manager::{Searches, Ticket};
    use mtm_core::NodeId;

    #[test]
    fn a_flood_gets_its_share_and_stops_none_that_is_under_way() {
        let ticket = Ticket { clock: 1, node: NodeId::new(1).unwrap(), place: 0 };
        let new = { Searches::NONE }.begin(ticket);
        let (mut budget, mut spent_ms) = (SearchBudget::FULL, 0);
        for now in (0..10_000).map(|ms| Instant(ms * 1_000)) {
            assert!(budget.admits(Search { hops: new.hops - 1, ..new }, now));
            if budget.admits(new, now) {
                budget = budget.after(now, now.plus_us(1_000));
                spent_ms += 1;
            }
        }
        assert!((2_000..2_200).contains(&spent_ms), "{spent_ms} ms");
    }

    #[test]
    fn a_search_is_new_only_at_its_first_hop() {
        let ticket = Ticket { clock: 1, node: NodeId::new(1).unwrap(), place: 0 };
        let spent = SearchBudget::FULL.after(Instant(0), Instant(BURST_US));
        let mut searches = Searches::NONE;
        for new in (0..300).map(|_| searches.begin(ticket)) {
            assert!(!spent.admits(new, Instant(0)));
            assert!((0..new.hops).all(|hops| spent.admits(Search { hops, ..new }, Instant(0))));
        }
    }
}
