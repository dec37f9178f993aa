//! The controller of flow control, against clients that write as fast as they are answered.

use mtm_core::{Instant, Lsn};
use mtm_node::flow_control::{Controller, Progress, delay_for};
use proptest::prelude::*;

const TICK_US: u64 = 100_000;
const SECOND: u64 = 1_000_000 / TICK_US;
/// Of a transaction.
const BYTES: u64 = 500;
const NEAR: u64 = 1 << 20;

struct World {
    clients: u64,
    commit_us: u64,
    /// Transactions a second.
    replays: u64,
    most_us: u64,
    /// The real end of the log; the node hears of it at each second tick.
    end: u64,
    seen: Progress,
    controller: Controller,
    delay_us: u64,
}

impl World {
    /// A node that has missed what it replays in so many seconds.
    fn new(clients: u64, commit_us: u64, replays: u64, missed_s: u64) -> Self {
        let end = missed_s * replays * BYTES;
        let seen = Progress { at: Instant(1), replayed: Lsn(0), end: Lsn(end), is_near: false };
        let controller = Controller::new(seen);
        Self { clients, commit_us, replays, most_us: 20_000, end, seen, controller, delay_us: 0 }
    }

    fn tick(&mut self) -> u64 {
        self.end +=
            self.clients * BYTES * TICK_US / (self.commit_us + delay_for(BYTES, self.delay_us));
        let seen = &mut self.seen;
        seen.at = seen.at.plus_us(TICK_US);
        seen.replayed = Lsn((seen.replayed.0 + self.replays * BYTES / SECOND).min(self.end));
        if (seen.at.0 / TICK_US).is_multiple_of(2) {
            seen.end = Lsn(self.end);
        }
        seen.is_near = seen.end.0.saturating_sub(seen.replayed.0) <= NEAR;
        self.delay_us = self.controller.step(*seen, self.most_us);
        assert!(self.delay_us <= self.most_us);
        self.delay_us
    }

    /// The delays of so many seconds.
    fn run(&mut self, seconds: u64) -> Vec<u64> {
        (0..seconds * SECOND).map(|_| self.tick()).collect()
    }
}

proptest! {
    #[test]
    fn who_is_slower_than_the_writers_catches_up(
        clients in 1u64..64, commit_us in 500u64..5_000, replays in 5_000u64..20_000, missed_s in 1u64..300
    ) {
        let mut world = World::new(clients, commit_us, replays, missed_s);
        // What is written until the delay is found has to be replayed, too.
        let surplus_s = 5 * clients * 1_000_000 / commit_us / replays;
        let ticks = 0..(4 * (missed_s + surplus_s) + 10) * SECOND;
        let is_near = ticks.into_iter().any(|_| {
            world.tick();
            world.seen.is_near
        });
        prop_assert!(is_near, "{} bytes are left", world.end - world.seen.replayed.0);
    }

    #[test]
    fn writers_keep_half_of_what_is_replayed(clients in 16u64..64, commit_us in 500u64..2_000) {
        let mut world = World::new(clients, commit_us, 8_000, 1_000);
        world.run(30);
        let before = world.end;
        world.run(60);
        let written = (world.end - before) / BYTES / 60;
        prop_assert!((3_600..5_600).contains(&written), "{written} a second");
    }

    #[test]
    fn no_numbers_of_a_peer_make_it_panic(steps: Vec<(u32, u64, u64, bool)>, most_us: u64) {
        let mut world = World::new(1, 1, 1, 1);
        for (us, replayed, end, is_near) in steps {
            let at = world.seen.at.plus_us(us.into());
            world.seen = Progress { at, replayed: Lsn(replayed), end: Lsn(end), is_near };
            prop_assert!(world.controller.step(world.seen, most_us) <= most_us);
        }
    }
}

#[test]
fn who_gains_anyway_delays_nobody() {
    assert_eq!(World::new(8, 2_000, 8_000, 100).run(100).into_iter().max(), Some(0));
}

#[test]
fn who_is_near_and_stays_out_ceases_to_ask() {
    let mut world = World::new(8, 1_000, 2_000, 5);
    assert!(world.run(10).last() > Some(&0));
    world.replays = 50_000;
    assert_eq!(world.run(30).last(), Some(&0));
}

#[test]
fn who_stands_still_delays_nobody() {
    let mut world = World::new(8, 1_000, 2_000, 100);
    assert!(world.run(10).last() > Some(&0));
    world.replays = 0;
    world.run(6);
    assert_eq!(world.run(100).into_iter().max(), Some(0));
}

#[test]
fn who_cannot_gain_tries_only_now_and_then() {
    let mut world = World::new(100, 1_000, 1_000, 100);
    let delays = world.run(3_600);
    let delayed = delays.iter().filter(|us| **us > 0).count();
    assert!((delays.len() / 20..delays.len() / 8).contains(&delayed), "{delayed}");
}

#[test]
fn large_transactions_wait_longer_but_not_for_ever() {
    let delays = [100, 8 * 1024, 80 * 1024, u64::MAX].map(|bytes| delay_for(bytes, 1_000));
    assert_eq!(delays, [1_000, 2_000, 11_000, 50_000]);
}
