//! When the node was killed, and what that excuses.

use std::ops::RangeInclusive;
use std::time::{SystemTime, UNIX_EPOCH};

/// It has made the schema, and serves the first instance: Synapse's main process, for one.
pub(super) const KILLED: usize = 1;
/// What was done so many milliseconds before the kill may not have been marked as done yet.
const BEFORE: u64 = 3_000;
/// A pool learns that a connection is dead when it next uses it.
const AFTER: u64 = 10_000;

/// The parts of a run.
pub(super) const PHASES: [&str; 4] = ["before", "at the kill", "afterwards", "node is back"];

/// Milliseconds by the clock that scripts and servers read, too.
pub(super) fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

#[derive(Debug, Clone)]
pub(super) struct Outage {
    /// The moment of the kill. The node's return excuses nothing.
    pub(super) window: RangeInclusive<u64>,
    /// When the node was started again.
    pub(super) back: u64,
}

impl Outage {
    /// From the kill until there is a server to turn to.
    pub(super) const fn new(killed: u64, over: u64) -> Self {
        Self { window: killed - BEFORE..=over + AFTER, back: u64::MAX }
    }

    /// A place in [`PHASES`].
    pub(super) fn phase(&self, time: u64) -> usize {
        if time < *self.window.start() {
            0
        } else if self.window.contains(&time) {
            1
        } else if time < self.back {
            2
        } else {
            3
        }
    }

    /// The window in SQL.
    pub(super) fn range(&self) -> String {
        let (from, to) = (self.window.start(), self.window.end());
        format!("tstzrange(to_timestamp({from} / 1e3), to_timestamp({to} / 1e3))")
    }
}
