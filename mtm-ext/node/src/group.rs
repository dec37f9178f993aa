//! Which transactions of one node are announced together (specs/adr/0008).
//!
//! Every announcement wakes processes on all nodes. So few of them are under way at a time; whoever
//! wants to commit meanwhile waits for company, and all leave together as soon as there is room.
//!
//! While the last one is being flushed, that costs nothing: the disk would not take the next one sooner. But on a slow disk
//! who lets its next turn pass loses a whole flush. So there they leave whenever it is free.

use mtm_core::Instant;

/// So many announcements are under way before others gather.
const UNDER_WAY: u32 = 2;
/// So many transactions leave together at most.
pub const MOST: u32 = 32;
/// Who gathers leaves after so long, in microseconds, whatever is under way: that may wait, through
/// other nodes, for a lock of one that gathers.
pub const PATIENCE_US: u64 = 1_000;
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
}

/// Announcements that are under way, and who waits for the next one. Processes are named by numbers.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Groups {
    under_way: u32,
    gathering: Option<Gathering>,
    /// Who has left last, and when, until its announcement is durable.
    flushing: Option<(i32, Instant)>,
    /// The last flush took longer than anybody gathers for.
    is_slow: bool,
}

impl Groups {
    /// Nothing is under way.
    pub const NONE: Self = Self { under_way: 0, gathering: None, flushing: None, is_slow: false };

    /// A transaction wants to be announced.
    pub const fn arrive(&mut self, who: i32, now: Instant) -> Arrival {
        let has_room = self.has_room();
        match &mut self.gathering {
            Some(gathering) if gathering.members < MOST => {
                gathering.members += 1;
                Arrival::Follows(gathering.leader)
            }
            None if !has_room => {
                self.gathering = Some(Gathering { leader: who, members: 1, since: now });
                Arrival::Leads
            }
            // Others fill one already: it need not wait for them.
            Some(_) | None => {
                self.depart(who, now);
                Arrival::Alone
            }
        }
    }

    /// Whether those who gather with this leader leave now; that is one more under way then.
    pub const fn leave(&mut self, leader: i32, now: Instant) -> bool {
        match self.gathering {
            Some(gathering) if gathering.leader == leader => {
                let is_busy =
                    matches!(self.flushing, Some((_, since)) if now.since(since) < FLUSH_US);
                let goes = self.may_leave(gathering)
                    || !is_busy && now.since(gathering.since) >= PATIENCE_US;
                if goes {
                    self.gathering = None;
                    self.depart(leader, now);
                }
                goes
            }
            // It is forgotten: nobody follows any more.
            _ => {
                self.depart(leader, now);
                true
            }
        }
    }

    const fn depart(&mut self, who: i32, now: Instant) {
        self.under_way += 1;
        self.flushing = Some((who, now));
    }

    const fn has_room(&self) -> bool {
        self.under_way < UNDER_WAY || self.is_slow && self.flushing.is_none()
    }

    const fn may_leave(&self, gathering: Gathering) -> bool {
        self.has_room() || gathering.members >= MOST
    }

    /// The announcement of this process is durable. Returns the leader who may leave for that.
    pub const fn flushed(&mut self, who: i32, now: Instant) -> Option<i32> {
        match self.flushing {
            Some((last, since)) if last == who => {
                (self.flushing, self.is_slow) = (None, now.since(since) >= PATIENCE_US);
            }
            _ => return None,
        }
        match self.gathering {
            Some(gathering) if self.has_room() || now.since(gathering.since) >= PATIENCE_US => {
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
    pub const fn decided(&mut self) -> Option<i32> {
        self.under_way = self.under_way.saturating_sub(1);
        match self.gathering {
            Some(gathering) if self.may_leave(gathering) => Some(gathering.leader),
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
            assert_eq!(groups.decided(), None);
        }
    }

    #[test]
    fn company_leaves_when_there_is_room() {
        let mut groups = Groups::NONE;
        assert_eq!([1, 2].map(|who| groups.arrive(who, Instant(0))), [Arrival::Alone; 2]);
        assert_eq!(groups.arrive(3, Instant(5)), Arrival::Leads);
        assert_eq!(groups.arrive(4, Instant(6)), Arrival::Follows(3));
        assert!(!groups.leave(3, Instant(7)));
        assert_eq!(groups.decided(), Some(3));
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

    proptest! {
        /// Whatever happens, everybody who gathers has a leader that can leave, and nothing is
        /// counted for ever.
        #[test]
        fn nobody_is_left_behind(steps in proptest::collection::vec((0u8..6, 0i32..40), 1..200)) {
            let mut groups = Groups::NONE;
            let (mut under_way, mut now) = (0u32, 0);
            let mut led: BTreeMap<i32, BTreeSet<i32>> = BTreeMap::new();
            for (step, who) in steps {
                now += 100;
                let busy = led.contains_key(&who) || led.values().any(|f| f.contains(&who));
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
                        if let Some(leader) = groups.decided() {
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
                groups.decided();
            }
            prop_assert_eq!((groups.under_way, groups.gathering), (0, None));
        }
    }
}
