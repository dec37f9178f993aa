//! When a node asks to be included: not while all would wait for it, and yet in the end.

use mtm_core::{Instant, Lsn, NodeId};
use mtm_node::inclusion::{Distance, Lag, Return};

const MB: u64 = 1 << 20;
const LOOK_MS: usize = 200;

fn at(ms: u64) -> Instant {
    Instant(ms * 1000)
}

/// When it asks within so many seconds, in ms. `log` tells what it has received by then, and the log's end.
fn asks(seconds: u64, log: impl Fn(u64) -> (u64, u64)) -> Vec<u64> {
    let (mut lag, mut back) = (Lag::default(), Return::default());
    let asks_at = |ms: &u64| {
        let (received, end) = log(*ms);
        back.asks(at(*ms), lag.step(at(*ms), Lsn(received), Lsn(end)))
    };
    (0..seconds * 1000).step_by(LOOK_MS).filter(asks_at).collect()
}

#[test]
fn who_has_everything_asks_at_once() {
    assert_eq!(asks(1, |_| (500, 500)).first(), Some(&0));
    assert_eq!(asks(100, |_| (0, 0)), [], "the end is not known");
}

#[test]
fn who_keeps_up_asks_after_a_round_and_from_then_on() {
    let all = asks(10, |ms| (1000 + ms * 100, 1000 + (ms + 300) * 100));
    assert_eq!(all, (400..10_000).step_by(LOOK_MS).collect::<Vec<_>>());
}

#[test]
fn a_commit_record_may_stand_for_much_work() {
    let log = |ms| (if ms < 40_000 { 1000 } else { 1100 + ms }, 1100 + ms);
    assert_eq!(asks(50, log).first(), Some(&40_000));
}

#[test]
fn who_gets_stuck_ceases_to_ask() {
    assert_eq!(asks(50, |ms| (1000 + ms.min(5000), 1000 + ms)).last(), Some(&7200));
}

#[test]
fn who_lacks_much_never_asks() {
    assert_eq!(asks(1000, |ms| (ms * MB, (ms + 2) * MB)), []);
}

#[test]
fn who_stays_slow_tries_ever_more_seldom() {
    let all = asks(500, |ms| (1000 + ms, 9000 + ms));
    let tries: Vec<_> =
        all.chunk_by(|a, b| b - a == LOOK_MS as u64).map(|one| one[0] / 1000).collect();
    assert_eq!(tries, [60, 180, 420]);
}

#[test]
fn so_does_one_who_is_included_and_left_out_again() {
    let (mut back, mut tries) = (Return::default(), Vec::new());
    for s in 0..500 {
        let is_member = tries.last().is_some_and(|last| s < last + 10);
        if back.asks(at(s * 1000), if is_member { Distance::Far } else { Distance::Slow }) {
            tries.push(s);
        }
    }
    assert_eq!(tries, [60, 190, 440]);
}

#[test]
fn bursts_of_log_put_no_try_off_for_ever() {
    let log = |ms: u64| (1000, if ms % 20_000 < 1000 { 9 * MB } else { 9000 });
    assert!(asks(100, log).first().is_some_and(|ms| (60_000..70_000).contains(ms)));
}

#[test]
fn donors_change_if_it_pays_and_ever_more_seldom() {
    let [two, three] = [2, 3].map(|id| NodeId::new(id).unwrap());
    let mut back = Return::default();
    let mut better = |s: u64, pinned_mb: u64, others_mb: [u64; 2]| {
        let others = [two, three].into_iter().zip(others_mb.map(|mb| mb * MB));
        back.better_donor(at(s * 1000), pinned_mb * MB, others)
    };
    assert_eq!(better(0, 60, [0, 0]), None);
    assert_eq!(better(0, 9000, [8000, 8500]), None, "a prepared transaction is on all nodes");
    assert_eq!(better(0, 9000, [8000, 20]), Some(three));
    let changes: Vec<_> = (1..500).filter(|s| better(*s, 9000, [0, 0]).is_some()).collect();
    assert_eq!(changes, [60, 180, 420]);
}
