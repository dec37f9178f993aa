//! Sessions that are about to commit again, and for how long others wait for them (specs/adr/0008).
//!
//! Those of one group are answered at the same moment, and busy ones are back soon after each other. If the first one left
//! alone, the others would queue behind it, and pay for an announcement of their own.

use super::MOST;
use super::trial::Trial;
use mtm_core::Instant;

/// Nobody is expected whose pauses are longer, and nobody waits longer for company.
pub(super) const LONGEST_US: u64 = 10_000;
/// Nor if they are so many times as long as its announcement was under way: others would wait for most of their time.
const SLOWEST: u64 = 2;
/// Who is not back after so many of its usual pauses has other things to do.
const OVERDUE: u64 = 3;
/// A session waits for so many of its own usual pauses at most: slower ones must not give it their pace.
const PATIENCE: u64 = 2;
/// The last pause is such a part of the usual one.
const SMOOTHING: u64 = 4;

/// How soon a session usually commits again.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Rhythm {
    /// When it last wanted to commit, and when that was decided.
    arrived: Instant,
    decided: Instant,
    /// The usual time from then until it wants the next one.
    pause_us: u64,
}

impl Rhythm {
    /// Of a session that has not committed yet: nobody expects it.
    pub const NONE: Self =
        Self { arrived: Instant(0), decided: Instant(0), pause_us: 2 * LONGEST_US };
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Expected {
    who: i32,
    due: Instant,
    overdue: Instant,
}

/// Who is expected.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Company {
    /// A place is free once its session is overdue.
    expected: [Expected; MOST as usize],
    /// Those who want to be announced wait until then at most.
    limit: Instant,
    trial: Trial,
}

impl Company {
    const NOBODY: Expected = Expected { who: 0, due: Instant(0), overdue: Instant(0) };
    pub(super) const NONE: Self =
        Self { expected: [Self::NOBODY; MOST as usize], limit: Instant(0), trial: Trial::NONE };

    /// A session's commit is decided, after it was under way for so long.
    pub(super) fn committed(&mut self, who: i32, rhythm: &mut Rhythm, took_us: u64, now: Instant) {
        rhythm.decided = now;
        self.trial.note(now.since(rhythm.arrived), now);
        let pause_us = rhythm.pause_us;
        if self.trial.waits()
            && pause_us < (SLOWEST * took_us).min(LONGEST_US)
            && let Some(place) = self.expected.iter_mut().find(|one| one.overdue <= now)
        {
            let (due, overdue) = (now.plus_us(pause_us), now.plus_us(OVERDUE * pause_us));
            *place = Expected { who, due, overdue };
        }
    }

    /// A session wants to commit, as the first one or with `others` who wait already.
    pub(super) fn returns(&mut self, who: i32, rhythm: &mut Rhythm, others: bool, now: Instant) {
        for one in self.expected.iter_mut().filter(|one| one.who == who) {
            *one = Self::NOBODY;
        }
        rhythm.arrived = now;
        // An idle hour is forgotten after a few commits.
        let last_us = now.since(rhythm.decided).min(Rhythm::NONE.pause_us);
        rhythm.pause_us = (rhythm.pause_us * (SMOOTHING - 1) + last_us) / SMOOTHING;
        let limit = now.plus_us((PATIENCE * rhythm.pause_us).min(LONGEST_US));
        self.limit = if others { self.limit.min(limit) } else { limit };
    }

    /// Who is held up is no longer expected.
    pub(super) fn forget(&mut self, is_held_up: impl Fn(i32) -> bool, now: Instant) {
        for one in self.expected.iter_mut().filter(|one| now < one.overdue && is_held_up(one.who)) {
            *one = Self::NOBODY;
        }
    }

    /// How many are worth waiting for, and until when.
    pub(super) fn awaited(&self, now: Instant) -> (u32, Instant) {
        let in_time = self.expected.iter().filter(|one| one.due <= self.limit);
        let ends = in_time.map(|one| one.overdue.min(self.limit)).filter(|end| now < *end);
        ends.fold((0, now), |(n, until), end| (n + 1, until.max(end)))
    }
}

#[cfg(test)]
impl Rhythm {
    pub(super) const fn of(pause_us: u64) -> Self {
        Self { pause_us, ..Self::NONE }
    }
}

#[cfg(test)]
impl Company {
    pub(super) const fn paying() -> Self {
        Self { trial: Trial::PAYING, ..Self::NONE }
    }
}
