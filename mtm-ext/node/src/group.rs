//! Which transactions of one node are announced together (specs/adr/0008).
//!
//! Every announcement wakes processes on all nodes. So few of them are under way at a time; whoever
//! wants to commit meanwhile waits for company, and all leave together as soon as there is room.
//!
//! While the last one is being flushed, that costs nothing: the disk would not take the next one sooner. But on a slow disk
//! who lets its next turn pass loses a whole flush. So there they leave whenever it is free.
//!
//! An announcement costs more processor time than a transaction in it. So where more sessions commit than there are processors,
//! announcements are paced, and wait for sessions that are about to commit again.

mod company;
mod trial;

pub use company::Rhythm;

use company::Company;
use core::num::NonZeroU32;
use mtm_core::Instant;

/// So many announcements are under way before others gather.
const UNDER_WAY: u32 = 2;
/// So many transactions leave together at most.
pub const MOST: u32 = 32;
/// Who gathers leaves after so long, in microseconds, whatever is under way: that may wait, through
/// other nodes, for a lock of one that gathers.
pub const PATIENCE_US: u64 = 1_000;
/// Paced announcements follow each other after so long, divided by the number of processors.
const PACE_US: u64 = 6_000;
/// So many share the cost of an announcement well enough: they wait for no more company.
const ENOUGH: u32 = 16;
/// For a flush nobody waits longer: its process may stand still, or have failed before it.
const FLUSH_US: u64 = 20_000;

/// What a transaction that wants to be announced does.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Arrival {
    /// It leaves at once.
    Alone,
    /// It waits for room, and for company.
    Leads,
    /// It goes with the one that this process leads.
    Follows(i32),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Gathering {
    leader: i32,
    members: u32,
    since: Instant,
    /// When the leader looks again by itself.
    alarm: Instant,
}

/// Announcements that are under way, and who waits for the next one. Processes are named by numbers.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Groups {
    processors: NonZeroU32,
    /// How many transactions the last announcement had, and the one before.
    sizes: [u32; 2],
    /// When the next one is due, if they are paced.
    due: Instant,
    under_way: u32,
    gathering: Option<Gathering>,
    /// Who has left last, and when, until its announcement is durable.
    flushing: Option<(i32, Instant)>,
    /// The last flush took longer than anybody gathers for.
    is_slow: bool,
    company: Company,
}

impl Default for Groups {
    fn default() -> Self {
        Self::NONE
    }
}

impl Groups {
    /// Nothing is under way.
    pub const NONE: Self = Self::with_processors(NonZeroU32::MAX);

    /// The same on a server with so many processors.
    #[must_use]
    pub const fn with_processors(processors: NonZeroU32) -> Self {
        Self {
            processors,
            sizes: [0; 2],
            due: Instant(0),
            under_way: 0,
            gathering: None,
            flushing: None,
            is_slow: false,
            company: Company::NONE,
        }
    }

    /// The commit of a session's transaction is decided, after it was under way for so long. Before [`Self::decided`].
    pub fn committed(&mut self, who: i32, rhythm: &mut Rhythm, took_us: u64, now: Instant) {
        if self.pace_us().is_some() {
            self.company.committed(who, rhythm, took_us, now);
        }
    }

    /// A session is about to [arrive](Self::arrive).
    pub fn returns(&mut self, who: i32, rhythm: &mut Rhythm, now: Instant) {
        self.company.returns(who, rhythm, self.gathering.is_some(), now);
    }

    /// Nobody waits for the company of sessions that wait for locks: those who gather may hold them.
    pub fn forget(&mut self, waits_for_lock: impl Fn(i32) -> bool, now: Instant) {
        self.company.forget(waits_for_lock, now);
    }

    /// A transaction wants to be announced. It may be the one for which a leader has waited: see [`Self::to_wake`].
    pub fn arrive(&mut self, who: i32, now: Instant) -> Arrival {
        let has_room = self.has_room(now);
        match &mut self.gathering {
            Some(gathering) if gathering.members < MOST => {
                gathering.members += 1;
                Arrival::Follows(gathering.leader)
            }
            None if !has_room => {
                self.gathering =
                    Some(Gathering { leader: who, members: 1, since: now, alarm: now });
                Arrival::Leads
            }
            // Others fill one already: it need not wait for them.
            Some(_) | None => {
                self.depart(who, 1, now);
                Arrival::Alone
            }
        }
    }

    /// Whether those who gather with this leader leave now; that is one more under way then.
    pub fn leave(&mut self, leader: i32, now: Instant) -> bool {
        match self.gathering {
            Some(gathering) if gathering.leader == leader => {
                let is_busy =
                    matches!(self.flushing, Some((_, since)) if now.since(since) < FLUSH_US);
                let goes =
                    self.may_leave(gathering, now) || !is_busy && self.is_impatient(gathering, now);
                if goes {
                    self.gathering = None;
                    self.depart(leader, gathering.members, now);
                }
                goes
            }
            // It is forgotten: nobody follows any more.
            _ => {
                self.depart(leader, 1, now);
                true
            }
        }
    }

    /// After how many microseconds a leader who may not leave asks again, unless it is woken.
    pub fn sleep_us(&mut self, now: Instant) -> u64 {
        let us = self.patience_us(now);
        if let Some(gathering) = &mut self.gathering {
            gathering.alarm = now.plus_us(us);
        }
        us
    }

    /// After an arrival: the leader, if it may leave, or would sleep for much longer than it now has to.
    #[must_use]
    pub fn to_wake(&self, now: Instant) -> Option<i32> {
        let late = now.plus_us(self.patience_us(now) + PATIENCE_US);
        let oversleeps = self.gathering.filter(|gathering| gathering.alarm > late);
        self.ready(now).or_else(|| oversleeps.map(|gathering| gathering.leader))
    }

    fn patience_us(&self, now: Instant) -> u64 {
        self.held_until(now).map_or(PATIENCE_US, |until| until.since(now))
    }

    fn is_impatient(&self, gathering: Gathering, now: Instant) -> bool {
        now.since(gathering.since) >= PATIENCE_US && !self.is_early(now)
    }

    fn is_early(&self, now: Instant) -> bool {
        self.held_until(now).is_some()
    }

    /// Until when the next announcement waits for its turn, or for company, since processors are scarce.
    fn held_until(&self, now: Instant) -> Option<Instant> {
        let gone = match self.under_way {
            0 => 0,
            1 => self.sizes[0],
            more => self.sizes[0] + self.sizes[1] + (more - 2),
        };
        let waiting = match self.gathering {
            Some(gathering) => gathering.members,
            None => 1,
        };
        let are_many = |expected| gone + waiting + expected > self.processors.get();
        let paced = (gone > 0 && are_many(0) && now < self.due).then_some(self.due);
        let (expected, until) = self.company.awaited(now);
        let wants_company = expected > 0 && waiting < ENOUGH && are_many(expected);
        paced.max(wants_company.then_some(until))
    }

    /// The time between paced announcements; `None` with so many processors that no timer is that fine.
    fn pace_us(&self) -> Option<u64> {
        Some(PACE_US / u64::from(self.processors.get())).filter(|us| *us >= PATIENCE_US)
    }

    fn depart(&mut self, who: i32, members: u32, now: Instant) {
        self.sizes = [members, self.sizes[0]];
        self.due = self.pace_us().map_or(Instant(0), |us| now.plus_us(us));
        self.under_way += 1;
        self.flushing = Some((who, now));
    }

    fn has_room(&self, now: Instant) -> bool {
        !self.is_early(now)
            && (self.under_way < UNDER_WAY || self.is_slow && self.flushing.is_none())
    }

    fn may_leave(&self, gathering: Gathering, now: Instant) -> bool {
        self.has_room(now) || gathering.members >= MOST
    }

    /// The announcement of this process is durable. Returns the leader who may leave for that.
    pub fn flushed(&mut self, who: i32, now: Instant) -> Option<i32> {
        match self.flushing {
            Some((last, since)) if last == who => {
                (self.flushing, self.is_slow) = (None, now.since(since) >= PATIENCE_US);
            }
            _ => return None,
        }
        match self.gathering {
            Some(gathering) if self.has_room(now) || self.is_impatient(gathering, now) => {
                Some(gathering.leader)
            }
            _ => None,
        }
    }

    /// A follower goes away before they leave.
    pub const fn step_out(&mut self, leader: i32) {
        if let Some(gathering) = &mut self.gathering
            && gathering.leader == leader
        {
            gathering.members = gathering.members.saturating_sub(1);
        }
    }

    /// One who follows leads from now on, and the leader follows.
    pub const fn hand_over(&mut self, leader: i32, to: i32) {
        if let Some(gathering) = &mut self.gathering
            && gathering.leader == leader
        {
            gathering.leader = to;
        }
    }

    /// The leader goes away before they leave.
    pub fn disperse(&mut self, leader: i32) {
        self.gathering = self.gathering.filter(|gathering| gathering.leader != leader);
    }

    /// One that was under way is decided, or over. Returns the leader who may leave for that.
    pub fn decided(&mut self, now: Instant) -> Option<i32> {
        self.under_way = self.under_way.saturating_sub(1);
        self.ready(now)
    }

    /// The leader who may leave now.
    fn ready(&self, now: Instant) -> Option<i32> {
        match self.gathering {
            Some(gathering) if self.may_leave(gathering, now) => Some(gathering.leader),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::{BTreeMap, BTreeSet};

    #[test]
    fn who_is_alone_never_waits() {
        let mut groups = Groups::NONE;
        for _ in 0..5 {
            assert_eq!(groups.arrive(1, Instant(0)), Arrival::Alone);
            assert_eq!(groups.decided(Instant(8)), None);
        }
    }

    #[test]
    fn company_leaves_when_there_is_room() {
        let mut groups = Groups::NONE;
        assert_eq!([1, 2].map(|who| groups.arrive(who, Instant(0))), [Arrival::Alone; 2]);
        assert_eq!(groups.arrive(3, Instant(5)), Arrival::Leads);
        assert_eq!(groups.arrive(4, Instant(6)), Arrival::Follows(3));
        assert!(!groups.leave(3, Instant(7)));
        assert_eq!(groups.decided(Instant(8)), Some(3));
        assert!(groups.leave(3, Instant(8)));
        assert_eq!(groups.flushed(3, Instant(9)), None);
        assert_eq!(groups.arrive(5, Instant(9)), Arrival::Leads, "two are under way again");
        assert!(groups.leave(5, Instant(9 + PATIENCE_US)), "they may wait for it");
    }

    #[test]
    fn who_takes_the_lead_does_not_wait_anew() {
        let mut groups = Groups::NONE;
        assert_eq!([1, 2].map(|who| groups.arrive(who, Instant(0))), [Arrival::Alone; 2]);
        assert_eq!(groups.flushed(2, Instant(1)), None);
        assert_eq!(groups.arrive(3, Instant(5)), Arrival::Leads);
        assert_eq!(groups.arrive(4, Instant(500)), Arrival::Follows(3));
        groups.hand_over(3, 4);
        assert_eq!(groups.arrive(5, Instant(600)), Arrival::Follows(4));
        assert!(!groups.leave(4, Instant(700)));
        assert!(groups.leave(4, Instant(5 + PATIENCE_US)));
    }

    #[test]
    fn on_a_slow_disk_they_leave_when_it_is_free() {
        let mut groups = Groups::NONE;
        assert_eq!([1, 2].map(|who| groups.arrive(who, Instant(0))), [Arrival::Alone; 2]);
        assert_eq!(groups.arrive(3, Instant(100)), Arrival::Leads);
        assert!(!groups.leave(3, Instant(1_900)), "the disk is busy");
        assert_eq!([1, 2].map(|who| groups.flushed(who, Instant(2_000))), [None, Some(3)]);
        assert!(groups.leave(3, Instant(2_000)));
        assert_eq!(groups.arrive(4, Instant(3_900)), Arrival::Leads);
        assert_eq!(groups.flushed(3, Instant(4_000)), Some(4));
        assert!(groups.leave(4, Instant(4_000)));
        assert_eq!(groups.flushed(4, Instant(6_000)), None);
        assert_eq!(groups.arrive(5, Instant(6_100)), Arrival::Alone);
    }

    #[test]
    fn more_sessions_than_processors_are_paced() {
        let mut groups = Groups::with_processors(NonZeroU32::new(2).unwrap());
        assert_eq!([1, 2].map(|who| groups.arrive(who, Instant(0))), [Arrival::Alone; 2]);
        assert_eq!(groups.flushed(2, Instant(1)), None);
        assert_eq!(
            [3, 4].map(|who| groups.arrive(who, Instant(5))),
            [Arrival::Leads, Arrival::Follows(3)]
        );
        assert_eq!(groups.decided(Instant(8)), None, "three sessions commit");
        assert!(!groups.leave(3, Instant(5 + PATIENCE_US)));
        let due = Instant(8 + groups.patience_us(Instant(8)));
        assert!({ groups }.leave(3, due), "what is under way may wait for them");
        assert_eq!(groups.decided(Instant(9 + PATIENCE_US)), Some(3), "nothing is under way");
    }

    /// A server with two processors on which waiting for company has paid, and its sessions 0, 1, ... with these usual
    /// pauses. Their commits have just been decided.
    fn after_commits<const N: usize>(pauses_us: [u64; N]) -> (Groups, [Rhythm; N]) {
        let mut groups = Groups::with_processors(NonZeroU32::new(2).unwrap());
        groups.company = Company::paying();
        let mut rhythms = pauses_us.map(Rhythm::of);
        for (who, rhythm) in (0..).zip(&mut rhythms) {
            groups.committed(who, rhythm, 5_000, Instant(0));
        }
        (groups, rhythms)
    }

    fn back(groups: &mut Groups, rhythms: &mut [Rhythm], who: u8, at_us: u64) -> Arrival {
        groups.returns(who.into(), &mut rhythms[usize::from(who)], Instant(at_us));
        groups.arrive(who.into(), Instant(at_us))
    }

    #[test]
    fn who_was_answered_together_leaves_together() {
        let (mut groups, mut rhythms) = after_commits([1_000; 3]);
        assert_eq!(back(&mut groups, &mut rhythms, 0, 600), Arrival::Leads);
        assert_eq!(back(&mut groups, &mut rhythms, 1, 900), Arrival::Follows(0));
        assert_eq!(groups.to_wake(Instant(900)), None);
        assert!(!groups.leave(0, Instant(700 + PATIENCE_US)));
        assert_eq!(back(&mut groups, &mut rhythms, 2, 1_800), Arrival::Follows(0));
        assert_eq!(groups.to_wake(Instant(1_800)), Some(0), "nobody else is expected");
    }

    #[test]
    fn who_does_not_come_is_not_waited_for_long() {
        let (mut groups, mut rhythms) = after_commits([1_000; 3]);
        assert_eq!(back(&mut groups, &mut rhythms, 0, 1_000), Arrival::Leads);
        assert_eq!(groups.sleep_us(Instant(1_000)), 2_000);
        assert!(groups.leave(0, Instant(3_000)));
    }

    #[test]
    fn who_waits_for_a_lock_is_not_waited_for() {
        let (mut groups, mut rhythms) = after_commits([1_000; 4]);
        assert_eq!(back(&mut groups, &mut rhythms, 0, 600), Arrival::Leads);
        groups.forget(|who| who == 2, Instant(900));
        assert_eq!(back(&mut groups, &mut rhythms, 1, 900), Arrival::Follows(0));
        assert_eq!(groups.to_wake(Instant(900)), None, "one more can come");
        assert_eq!(back(&mut groups, &mut rhythms, 3, 1_000), Arrival::Follows(0));
        assert_eq!(groups.to_wake(Instant(1_000)), Some(0));
    }

    #[test]
    fn a_leader_is_woken_for_who_has_less_patience() {
        let (mut groups, mut rhythms) = after_commits([4_000, 4_000, 500, 1_000]);
        assert_eq!(back(&mut groups, &mut rhythms, 0, 400), Arrival::Leads);
        assert!(groups.sleep_us(Instant(400)) > 5_000);
        assert_eq!(back(&mut groups, &mut rhythms, 2, 500), Arrival::Follows(0));
        assert!(!groups.leave(0, Instant(500)), "one more is due in time");
        assert_eq!(groups.to_wake(Instant(500)), Some(0));
        assert_eq!(groups.sleep_us(Instant(500)), 1_000);
        assert_eq!(groups.to_wake(Instant(600)), None);
    }

    #[test]
    fn nobody_waits_for_slower_sessions_or_for_few() {
        let (mut groups, mut rhythms) = after_commits([200, 4_000, 4_000]);
        assert_eq!(back(&mut groups, &mut rhythms, 0, 200), Arrival::Alone);
        let (mut groups, mut rhythms) = after_commits([1_000; 2]);
        assert_eq!(back(&mut groups, &mut rhythms, 0, 600), Arrival::Alone);
        let (mut groups, mut rhythms) = after_commits([2 * company::LONGEST_US; 3]);
        assert_eq!(back(&mut groups, &mut rhythms, 0, 19_000), Arrival::Alone);
    }

    proptest! {
        /// Whatever happens, everybody who gathers has a leader that can leave, and nothing is
        /// counted for ever.
        #[test]
        fn nobody_is_left_behind(steps in proptest::collection::vec((0u8..6, 0i32..40), 1..200), processors in 1u32..9) {
            let mut groups = Groups::with_processors(NonZeroU32::new(processors).unwrap());
            groups.company = Company::paying();
            let mut rhythms = [Rhythm::of(1_000); 40];
            let (mut under_way, mut now) = (0u32, 0);
            let mut led: BTreeMap<i32, BTreeSet<i32>> = BTreeMap::new();
            for (step, who) in steps {
                now += 100;
                let busy = led.contains_key(&who) || led.values().any(|f| f.contains(&who));
                let rhythm = &mut rhythms[who.unsigned_abs() as usize];
                match step {
                    0 | 1 if !busy => groups.returns(who, rhythm, Instant(now)),
                    3 if !busy => groups.committed(who, rhythm, 5_000, Instant(now)),
                    _ => {}
                }
                match step {
                    0 | 1 if !busy => match groups.arrive(who, Instant(now)) {
                        Arrival::Alone => under_way += 1,
                        Arrival::Leads => { led.insert(who, BTreeSet::new()); }
                        Arrival::Follows(leader) => {
                            let followers = led.get_mut(&leader);
                            prop_assert!(followers.is_some(), "{leader} does not gather");
                            followers.unwrap().insert(who);
                        }
                    },
                    2 if led.contains_key(&who) && groups.leave(who, Instant(now)) => {
                        let followers = led.remove(&who).unwrap();
                        prop_assert!(followers.len() < MOST as usize);
                        under_way += 1;
                    }
                    3 if under_way > 0 => {
                        under_way -= 1;
                        if let Some(leader) = groups.decided(Instant(now)) {
                            prop_assert!(led.contains_key(&leader));
                            prop_assert!(groups.clone().leave(leader, Instant(now)));
                        }
                    }
                    4 if led.contains_key(&who) => {
                        groups.disperse(who);
                        led.remove(&who);
                    }
                    5 => if let Some(leader) = groups.flushed(who, Instant(now)) {
                        prop_assert!(led.contains_key(&leader));
                        prop_assert!(groups.clone().leave(leader, Instant(now)));
                    },
                    _ => {}
                }
                prop_assert!(led.len() <= 1);
            }
            for leader in led.keys() {
                prop_assert!(groups.leave(*leader, Instant(now + FLUSH_US)));
                under_way += 1;
            }
            for _ in 0..under_way {
                groups.decided(Instant(8));
            }
            prop_assert_eq!((groups.under_way, groups.gathering), (0, None));
        }
    }
}
