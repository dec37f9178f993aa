//! Whether waiting for company pays, found by trying (specs/adr/0008).
//!
//! It does where announcements queue for processors or disks. It does not where these are idle, or where those who are
//! expected wait for the locks of those who expect them. No setting could say which it is, and it changes with the load.

use mtm_core::Instant;

/// A period has so many commits at least, and lasts so long: sessions need a few rounds to find each other.
const COMMITS: u64 = 64;
const PERIOD_US: u64 = 100_000;
/// So many periods lie between two trials: twice as many after each one that has changed nothing.
const FEWEST: u32 = 2;
const MOST: u32 = 32;
/// Commits may take longer by such a part for it: fewer announcements leave processors to other sessions, on all nodes.
const BONUS: u64 = 8;
/// A commit that takes longer has waited for something else.
const LONGEST_US: u64 = 100_000;

/// Compares how long commits take with and without waiting.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Trial {
    /// What was better.
    pays: bool,
    /// Periods until the other way is tried; 0 while it is.
    left: u32,
    between: u32,
    /// Commits of this period, the time that they took together, and when the first one was decided.
    commits: u64,
    total_us: u64,
    began: Instant,
    /// The mean of the last period that was no trial.
    usual_us: u64,
}

impl Trial {
    pub(super) const NONE: Self = Self {
        pays: false,
        left: 1,
        between: FEWEST,
        commits: 0,
        total_us: 0,
        began: Instant(0),
        usual_us: 0,
    };

    #[cfg(test)]
    pub(super) const PAYING: Self = Self { pays: true, left: MOST, ..Self::NONE };

    /// Whether sessions wait for company at this moment.
    pub(super) const fn waits(&self) -> bool {
        self.pays != (self.left == 0)
    }

    /// A commit is decided, so long after its session has asked for it.
    pub(super) fn note(&mut self, took_us: u64, now: Instant) {
        if self.commits == 0 {
            self.began = now;
        }
        self.commits += 1;
        self.total_us += took_us.min(LONGEST_US);
        if self.commits >= COMMITS && now.since(self.began) >= PERIOD_US {
            self.end_period(self.total_us / self.commits);
            (self.commits, self.total_us) = (0, 0);
        }
    }

    fn end_period(&mut self, mean_us: u64) {
        if self.left == 0 {
            let (with_us, without_us) =
                if self.pays { (self.usual_us, mean_us) } else { (mean_us, self.usual_us) };
            let is_better = (with_us < without_us + without_us / BONUS) != self.pays;
            self.pays ^= is_better;
            self.between = if is_better { FEWEST } else { MOST.min(2 * self.between) };
            self.left = self.between;
            if is_better {
                self.usual_us = mean_us;
            }
            return;
        }
        // The load is another one.
        if 2 * mean_us.abs_diff(self.usual_us) > mean_us.min(self.usual_us) {
            (self.between, self.left) = (FEWEST, self.left.min(FEWEST));
        }
        self.usual_us = mean_us;
        self.left -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 100 periods wait, if commits take so long without and with it.
    fn waiting(trial: &mut Trial, now: &mut Instant, [without_us, with_us]: [u64; 2]) -> u64 {
        let commit = |_: &u64| {
            let waits = trial.waits();
            *now = now.plus_us(2_000);
            trial.note(if waits { with_us } else { without_us }, *now);
            waits
        };
        (0..100 * COMMITS).filter(commit).count() as u64 / COMMITS
    }

    #[test]
    fn the_faster_way_is_taken_whatever_was_before() {
        let (mut trial, mut now) = (Trial::NONE, Instant(0));
        assert!(!trial.waits());
        assert!(waiting(&mut trial, &mut now, [9_000, 7_000]) >= 90);
        assert!(waiting(&mut trial, &mut now, [2_000, 2_500]) <= 12);
        // Nothing shows that this is another load.
        assert!(waiting(&mut trial, &mut now, [2_000, 2_100]) >= 60);
    }

    #[test]
    fn one_stalled_commit_decides_nothing() {
        let (mut trial, mut now) = (Trial::NONE, Instant(0));
        trial.note(60_000_000, now);
        for _ in 1..2 * COMMITS {
            now = now.plus_us(2_000);
            trial.note(if trial.waits() { 9_000 } else { 5_000 }, now);
        }
        assert!(!trial.waits());
    }
}
