//! The row of a sequence, which also tells the last value of any node (specs/adr/0300).
//!
//! A node that goes behind another one's value stands before its own next one, with `is_called` false. Then the server
//! ignores `log_cnt`, and overwrites it with the next value that it hands out. Until then it has that other value plus
//! [`MARK`]: always negative, which the server's own counts never are. One word, as queries read it without a lock.

use mtm_core::sequence::{Definition, Position};

/// Values from here up to its negation can be noted.
pub const MARK: i64 = i64::MIN / 2;

/// Where a node stands in a sequence.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SequenceRow {
    /// For the server's `nextval`.
    pub own: Position,
    /// The value behind which it was moved to there.
    behind: Option<i64>,
}

impl From<Position> for SequenceRow {
    fn from(own: Position) -> Self {
        Self { own, behind: None }
    }
}

impl SequenceRow {
    /// The node goes on at `own`, since the sequence as a whole stands at `whole`.
    #[must_use]
    pub fn new(own: Position, whole: Position) -> Self {
        let is_noted = whole.called && !own.called && (MARK..-MARK).contains(&whole.last);
        Self { own, behind: is_noted.then_some(whole.last) }
    }

    /// What a stored row says.
    #[must_use]
    pub fn decode(own: Position, log_count: i64) -> Self {
        Self { own, behind: (log_count < 0 && !own.called).then(|| log_count - MARK) }
    }

    /// What is stored as `log_cnt`.
    #[must_use]
    pub fn log_count(self) -> i64 {
        self.behind.map_or(0, |last| last + MARK)
    }

    /// Where the sequence as a whole stands, as far as this node knows.
    #[must_use]
    pub fn whole(self) -> Position {
        self.behind.map_or(self.own, |last| Position { last, called: true })
    }

    /// Whether it is no step back to set the sequence to `whole`, from where this node goes on at `own`. Of one that is not
    /// called only the node's next value is known.
    #[must_use]
    pub fn is_reached(self, share: &Definition, whole: Position, own: Position) -> bool {
        let (from, to) = (self.whole(), whole.last);
        // To hand out its own last value again, a node needs no other one to move.
        let gives_it_back = to == from.last && from.called && !whole.called && own != whole;
        share.later(to, from.last) == to && !gives_it_back || !from.called && own == self.own
    }

    /// After another node has left out the values up to `bound`.
    #[must_use]
    pub fn skipping(self, share: &Definition, bound: i64) -> Self {
        let behind = self.behind.filter(|last| share.later(*last, bound) == *last);
        Self { own: share.passing(self.own, bound), behind }
    }

    /// After another node has handed out `seen`. `share` is this node's own definition, one of `stride`.
    #[must_use]
    pub fn passing(self, share: &Definition, stride: u8, seen: i64) -> Self {
        // After `setval()` it may lie between two steps, and the next value comes a whole one later.
        let step = share.increment / i64::from(stride.max(1));
        let bound = seen.saturating_add(step - step.signum());
        let own = share.passing(self.own, seen);
        let own = if own.called { own } else { share.passing(own, bound) };
        // An older value says nothing of why the node stands here.
        if self.behind.is_none() && own.last.abs_diff(bound) > share.increment.unsigned_abs() {
            return self;
        }
        let last = self.behind.map_or(seen, |known| share.later(known, seen));
        Self::new(own, Position { last, called: true })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mtm_core::NodeId;
    use mtm_core::sequence::Share;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn is_read_as_it_was_stored(last: i64, called: bool, seen: i64, count in 0..i64::MAX) {
            let own = Position { last, called };
            let row = SequenceRow::new(own, Position { last: seen, called: true });
            prop_assert_eq!(SequenceRow::decode(own, row.log_count()), row);
            prop_assert_eq!(SequenceRow::decode(own, count).whole(), own);
        }

        /// `ALTER SEQUENCE` finds the node's position anew from that of the whole.
        #[test]
        fn the_whole_is_never_behind(
            increment in prop_oneof![-9..0_i64, 1..10_i64],
            node in 1..=3_u8,
            last in -99..99_i64,
            called: bool,
            all in prop::collection::vec(-99..99_i64, 1..9),
        ) {
            let user = Definition { start: 1, increment, min: -999, max: 999, cycle: false };
            let share = Share::new(NodeId::new(node).unwrap(), 3).unwrap();
            let (own, set) = (user.on_node(share).unwrap(), Position { last, called });
            let next = |at: Position| at.last + if at.called { own.increment } else { 0 };
            let mut row = SequenceRow::new(user.position(share, set), set);
            let mut farthest = if called { last } else { all[0] };
            for seen in all {
                (row, farthest) = (row.passing(&own, 3, seen), user.later(farthest, seen));
                prop_assert_eq!(user.later(next(row.own), seen + increment), next(row.own));
                let (whole, anew) = (row.whole(), next(user.position(share, row.whole())));
                prop_assert_eq!(user.later(anew, next(row.own)), anew);
                prop_assert_eq!(user.later(whole.last, farthest), whole.last);
                prop_assert!(!called || whole.called && whole.last == farthest);
            }
        }
    }
}
