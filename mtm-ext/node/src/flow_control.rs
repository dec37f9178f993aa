//! Flow control: members delay their commits for a node that cannot catch up otherwise (specs/adr/0132).
//!
//! Members commit in parallel, and a replay mostly runs in one process. The node that replays compares how fast it goes through
//! its donor's log with how fast that grows, and asks for the least delay at which it gains.

use mtm_core::{Instant, Lsn};

/// How long both speeds are measured at least: several heartbeats, which tell the log's end.
const WINDOW_US: u64 = 1_000_000;
/// A replay that has not moved for so long is not helped by anybody's waiting.
const STALLED_US: u64 = 5_000_000;
/// The first delay, and the last.
const LEAST_US: u64 = 250;
/// When the longest delay has gained nothing for so long, none is asked for ...
const IN_VAIN_US: u64 = 30_000_000;
/// ... for so long.
const REST_US: u64 = 300_000_000;
/// A transaction is delayed once more for so many bytes of log ...
const UNIT_BYTES: u64 = 8 * 1024;
/// ... and so often at most.
const MOST_UNITS: u64 = 50;

/// How long the session waits that has committed a transaction with so many `bytes` of log.
#[must_use]
pub fn delay_for(bytes: u64, delay_us: u64) -> u64 {
    delay_us.saturating_mul((1 + bytes / UNIT_BYTES).min(MOST_UNITS))
}

/// How far a replay is, in its donor's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Progress {
    /// When.
    pub at: Instant,
    /// Up to here it is replayed.
    pub replayed: Lsn,
    /// The log's end.
    pub end: Lsn,
    /// Whether so little is left that the node may ask to be included.
    pub is_near: bool,
}

/// Finds the delay for one replay.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Controller {
    /// Where the window began.
    from: Progress,
    delay_us: u64,
    /// Since when the longest delay is asked for, and what was left to do then.
    at_most: Option<(Instant, u64)>,
    rests_until: Instant,
}

impl Controller {
    /// For a replay that begins.
    #[must_use]
    pub const fn new(from: Progress) -> Self {
        Self { from, delay_us: 0, at_most: None, rests_until: Instant(0) }
    }

    /// Whether it has given up for now.
    #[must_use]
    pub fn rests(&self, now: Instant) -> bool {
        now < self.rests_until
    }

    /// The delay to ask for from now on, no longer than `most_us`.
    pub fn step(&mut self, now: Progress, most_us: u64) -> u64 {
        let elapsed_us = now.at.since(self.from.at);
        let replayed = now.replayed.0.saturating_sub(self.from.replayed.0);
        let written = now.end.0.saturating_sub(self.from.end.0);
        // A window lasts until the replay moves: it does so by whole transactions.
        if replayed == 0 {
            return if elapsed_us < STALLED_US { self.delay_us.min(most_us) } else { 0 };
        }
        if elapsed_us >= WINDOW_US {
            self.from = now;
            // Who is near replays what comes, and could do more.
            let percent = if now.is_near { 0 } else { written.saturating_mul(100) / replayed };
            self.delay_us = adapted(self.delay_us, percent).min(most_us);
            self.rest_if_in_vain(now, most_us);
        }
        self.delay_us.min(most_us)
    }

    fn rest_if_in_vain(&mut self, now: Progress, most_us: u64) {
        if self.rests(now.at) {
            self.delay_us = 0;
        }
        let left = now.end.0.saturating_sub(now.replayed.0);
        self.at_most = match self.at_most {
            _ if self.delay_us == 0 || self.delay_us < most_us => None,
            Some((since, before)) if left >= before && now.at.since(since) >= IN_VAIN_US => {
                (self.delay_us, self.rests_until) = (0, now.at.plus_us(REST_US));
                None
            }
            Some((since, before)) if left >= before => Some((since, before)),
            _ => Some((now.at, left)),
        };
    }
}

/// The next delay, if the log has grown by so many `percent` of what was replayed. It rests between a half and two thirds.
fn adapted(delay_us: u64, percent: u64) -> u64 {
    match percent {
        0..50 if delay_us <= LEAST_US => 0,
        0..50 => delay_us - delay_us / 4,
        50..67 => delay_us,
        _ => (delay_us.saturating_mul(percent.min(200)) / 50).max(LEAST_US),
    }
}
