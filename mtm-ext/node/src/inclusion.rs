//! When a node that catches up asks to be included, and from which donor it comes (specs/adr/0133).
//!
//! From its inclusion until it is online all commits wait for it. These rules keep that short. They concern no safety: any
//! moment and any donor are right.

use mtm_core::{Instant, Lsn, NodeId};

/// A node that lacks more of a peer's log is far from it, however fast it is.
const NEAR_BYTES: u64 = 1 << 20;
/// Nor is one near that takes longer to get to where the peer's log ended.
const NEAR_US: u64 = 2_000_000;
/// The first pause of a [`Backoff`], and the longest.
const FIRST_PAUSE_US: u64 = 60_000_000;
const LONGEST_PAUSE_US: u64 = 3_600_000_000;
/// For how long a node that is not fast enough asks all the same.
const TRY_US: u64 = 3_000_000;
/// Less log is decoded again in a moment.
const PINNED_BYTES: u64 = 64 << 20;
/// Another donor must have so many times less.
const PINNED_FACTOR: u64 = 4;

/// How far a node is from the end of one peer's log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Distance {
    /// It would be there in a moment.
    Near,
    /// Little log is left, which may be much work: a commit record stands for all rows of its transaction.
    Slow,
    /// Much log is left, or its end is not known.
    Far,
}

/// Measures that in rounds: each lasts until the node has all that the log had at its beginning.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Lag {
    /// When the round began, and where it ends.
    round: Option<(Instant, Lsn)>,
    was_quick: bool,
}

impl Lag {
    /// The node has `received` so much of a log that has this `end`, 0 if that is not known.
    pub fn step(&mut self, now: Instant, received: Lsn, end: Lsn) -> Distance {
        if end == Lsn(0) {
            *self = Self::default();
            return Distance::Far;
        }
        let (began, goal) = *self.round.get_or_insert((now, end));
        let is_quick = now.since(began) <= NEAR_US;
        if received >= goal {
            *self = Self { round: Some((now, end)), was_quick: is_quick || received >= end };
        } else {
            self.was_quick &= is_quick;
        }
        match end.0.saturating_sub(received.0) {
            ..=NEAR_BYTES if self.was_quick => Distance::Near,
            ..=NEAR_BYTES => Distance::Slow,
            _ => Distance::Far,
        }
    }
}

/// Pauses that double.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Backoff {
    until: Option<Instant>,
    pause_us: u64,
}

impl Backoff {
    fn begin(&mut self, now: Instant) {
        self.pause_us = (self.pause_us * 2).clamp(FIRST_PAUSE_US, LONGEST_PAUSE_US);
        self.until = Some(now.plus_us(self.pause_us));
    }
}

/// One return of a node, until it is online.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Return {
    /// Until it asks though it is slow.
    tries: Backoff,
    /// Until it may take another donor again.
    switches: Backoff,
}

impl Return {
    /// Whether to ask, at this `distance` from the farthest peer. Who stays slow tries now and then: he may never be faster,
    /// and yet fast enough once the others wait for him.
    pub fn asks(&mut self, now: Instant, distance: Distance) -> bool {
        match (distance, self.tries.until) {
            (Distance::Near, _) => true,
            (Distance::Far, _) => {
                self.tries.until = None;
                false
            }
            (Distance::Slow, Some(until)) if now.since(until) <= TRY_US => now >= until,
            (Distance::Slow, Some(_)) => {
                self.tries.begin(now);
                false
            }
            (Distance::Slow, None) => {
                // The same pause as before: there was no try.
                self.tries.pause_us /= 2;
                self.tries.begin(now);
                false
            }
        }
    }

    /// Which of `others` to take in the place of a donor whose streams would decode so many `pinned` bytes again. Each comes
    /// with its own.
    pub fn better_donor(
        &mut self,
        now: Instant,
        pinned: u64,
        others: impl Iterator<Item = (NodeId, u64)>,
    ) -> Option<NodeId> {
        let (best, least) = others.min_by_key(|(_, pinned)| *pinned)?;
        let pays = pinned > least.saturating_mul(PINNED_FACTOR).saturating_add(PINNED_BYTES);
        (pays && self.switches.until.is_none_or(|until| now >= until)).then(|| {
            self.switches.begin(now);
            best
        })
    }
}
