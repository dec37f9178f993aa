//! When a node that catches up asks to be included, and from which donor it comes (specs/adr/0133).
//!
//! From its inclusion until it is online all commits wait for it. These rules keep that short. They concern no safety: any
//! moment and any donor are right.

use mtm_core::{Instant, Lsn, NodeId};

/// A node that lacks more of a peer's log is far from it, however fast it is.
const NEAR_BYTES: u64 = 1 << 20;
/// Nor is one near that takes longer to get to where the peer's log ended.
const NEAR_US: u64 = 2_000_000;
/// The first pause between two tries or two donors, and the longest.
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

/// The pause that follows so many others.
fn pause_us(before: u32) -> u64 {
    FIRST_PAUSE_US.saturating_mul(2_u64.saturating_pow(before)).min(LONGEST_PAUSE_US)
}

/// One return of a node, until it is online.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Return {
    /// When it was found slow, if that was the last look.
    slow_at: Option<Instant>,
    /// For how long it has been slow since the last try, in all.
    slow_us: u64,
    /// How often it has asked all the same, and until when it does.
    tries: u32,
    tries_until: Instant,
    /// How often it has taken another donor, and from when on it may again.
    switches: u32,
    switches_from: Instant,
}

impl Return {
    /// Whether to ask, at this `distance` from the farthest peer. Who stays slow tries now and then: he may never be faster,
    /// and yet fast enough once the others wait for him.
    pub fn asks(&mut self, now: Instant, distance: Distance) -> bool {
        let before = self.slow_at.take();
        if distance != Distance::Slow {
            return distance == Distance::Near;
        }
        self.slow_at = Some(now);
        self.slow_us += before.map_or(0, |before| now.since(before));
        if self.slow_us >= pause_us(self.tries) {
            (self.slow_us, self.tries_until) = (0, now.plus_us(TRY_US));
            self.tries += 1;
        }
        now < self.tries_until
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
        (pays && now >= self.switches_from).then(|| {
            self.switches_from = now.plus_us(pause_us(self.switches));
            self.switches += 1;
            best
        })
    }
}
