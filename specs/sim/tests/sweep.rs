//! Short sweeps; `cargo sim --seeds N` makes long ones.

use mtm_sim::{Fault, Flavour, Plan, Shape, Slowness, Sweep, Transaction, run};

fn sweep(shape: Shape, seeds: u64) {
    let sweep = Sweep { from: 0, seeds, shapes: vec![shape], jobs: 1 };
    let (coverage, failures) = sweep.run();
    let first = failures.first().map(|f| (f.plan.seed, f.verdict.violation.clone()));
    assert_eq!(first, None, "{shape:?}");
    let coverage = coverage[0].1;
    assert_eq!(coverage.histories, seeds);
    assert_eq!(coverage.missing(shape), Vec::<String>::new(), "{coverage:?}");
}

#[test]
fn the_same_seed_is_the_same_history() {
    for shape in [Shape::Nodes(3), Shape::Nodes(5), Shape::Referee] {
        for seed in 0..16 {
            let plan = Plan::new(seed, shape);
            let (a, b) = (run(&plan, false), run(&plan, true));
            assert_eq!((a.trace_hash, a.coverage), (b.trace_hash, b.coverage), "seed {seed}");
        }
    }
    let hash = |seed| run(&Plan::new(seed, Shape::Nodes(3)), false).trace_hash;
    assert_ne!(hash(1), hash(2));
}

#[test]
fn three_nodes_hold_the_invariants() {
    sweep(Shape::Nodes(3), 400);
}

#[test]
fn five_nodes_hold_the_invariants() {
    sweep(Shape::Nodes(5), 150);
}

#[test]
fn two_nodes_and_a_referee_hold_the_invariants() {
    sweep(Shape::Referee, 400);
}

/// Clients that commit wait for nobody else's readers (specs/adr/0123).
#[test]
fn readers_wait() {
    for shape in [Shape::Nodes(3), Shape::Nodes(5), Shape::Referee] {
        let (mut waited, mut passed) = (0, 0);
        for seed in 30_000_000..30_000_150 {
            let verdict = run(&Plan::new(seed, shape), false);
            assert_eq!(verdict.violation, None, "seed {seed} {shape:?}");
            waited += verdict.coverage.readers_waited;
            passed += verdict.coverage.readers_passed;
        }
        assert!(waited > 100 && passed > 10, "{shape:?}: {waited}, {passed}");
    }
}

/// Readers ask an origin that has restarted, or that the others have left behind. It may not mislead them.
#[test]
fn who_does_not_know_tells_readers_nothing() {
    for flavour in [Flavour::Forgetful, Flavour::Latecomer] {
        for seed in 30_000_000..30_000_100 {
            let verdict = run(&Plan::flavoured(seed, Shape::Nodes(3), flavour), false);
            assert_eq!(verdict.violation, None, "seed {seed} {flavour:?}");
        }
    }
}

/// An origin loses what others have got before its flush (specs/adr/0010).
#[test]
fn what_left_unflushed_ends_alike_everywhere() {
    for shape in [Shape::Nodes(3), Shape::Nodes(5), Shape::Referee] {
        let mut lost = 0;
        for seed in 70_000_000..70_000_050 {
            for plan in [Plan::new(seed, shape), Plan::flavoured(seed, shape, Flavour::Blackout)] {
                let verdict = run(&plan, false);
                assert_eq!(verdict.violation, None, "seed {seed} {shape:?}");
                lost += verdict.coverage.lost_unflushed;
            }
        }
        assert!(lost > 20, "{shape:?}: {lost}");
    }
}

/// Some clients sit on a row while others want it; everybody else goes on.
#[test]
fn stragglers_stop_nobody() {
    for shape in [Shape::Nodes(3), Shape::Nodes(5)] {
        let mut most = 0;
        for seed in 0..60 {
            let verdict = run(&Plan::flavoured(seed, shape, Flavour::Sitters), false);
            assert_eq!(verdict.violation, None, "seed {seed} {shape:?}");
            most = most.max(verdict.coverage.stragglers);
        }
        assert!(most > 1, "{shape:?}: {most}");
    }
}

#[test]
fn a_sweep_in_which_nothing_happens_fails() {
    let mut quiet = Plan::new(0, Shape::Nodes(3));
    quiet.faults.clear();
    quiet.transactions.clear();
    let verdict = run(&quiet, false);
    assert_eq!(verdict.violation, None);
    let mut coverage = verdict.coverage;
    for _ in 1..200 {
        coverage.add(&verdict.coverage);
    }
    let missing = coverage.missing(Shape::Nodes(3)).join(" ");
    for what in ["committed", "aborted", "crashes", "replayed", "settled_commits"] {
        assert!(missing.contains(what), "{missing}");
    }
}

/// Seeds in which something was once wrong, in the node or in the simulator's driver.
#[test]
fn what_was_found_once_stays_mended() {
    let found = [
        (120, Shape::Referee),
        (185, Shape::Referee),
        (678, Shape::Nodes(5)),
        (112_518, Shape::Nodes(5)),
        (200_185, Shape::Nodes(3)),
        (200_969, Shape::Nodes(5)),
        (201_081, Shape::Nodes(3)),
        (8_000_673, Shape::Nodes(3)),
        (8_000_738, Shape::Referee),
        (8_000_742, Shape::Referee),
        (3_013_249, Shape::Nodes(5)),
        (3_022_714, Shape::Nodes(3)),
        (3_028_053, Shape::Nodes(3)),
        (3_033_664, Shape::Nodes(3)),
        (3_054_023, Shape::Nodes(3)),
        (5_000_377, Shape::Nodes(3)),
        (5_003_137, Shape::Nodes(5)),
    ];
    for (seed, shape) in found {
        assert_eq!(run(&Plan::new(seed, shape), false).violation, None, "seed {seed} {shape:?}");
    }
}

/// A node that is alone and restarts gets no new generation without its referee. It must go on forgetting its own
/// transactions, or they fill its table (specs/adr/0010).
#[test]
fn who_restarts_alone_needs_no_referee_to_forget() {
    // A seed with few places in the table.
    let mut plan = Plan::new(70_000_002, Shape::Referee);
    let quick = Slowness { percent: 0, max_us: 0 };
    (plan.latency, plan.disk, plan.write) = (quick, quick, quick);
    (plan.refusals, plan.patience_us, plan.heal_at_us) = (0, 0, 5_000_000);
    plan.faults = vec![
        (500_000, Fault::Crash(1)),
        (1_500_000, Fault::Crash(2)),
        (2_600_000, Fault::Crash(0)),
        (2_700_000, Fault::Restart(0)),
    ];
    let client = |n: u8| Transaction {
        at_us: 3_000_000 + u64::from(n) * 30_000,
        node: 0,
        keys: vec![n],
        think_us: 100,
        patience_us: 500_000,
        user: None,
    };
    plan.transactions = (0..60).map(client).collect();
    let verdict = run(&plan, false);
    assert_eq!(verdict.violation, None);
    assert!(verdict.coverage.committed >= 60, "{:?}", verdict.coverage);
}

/// All restart, and the generation changes before they have heard each other's progress. The numbers that they have
/// skipped fill their shares of an empty table.
#[test]
fn skipped_numbers_are_forgotten() {
    for seed in [71_012_264, 71_034_344, 71_042_632] {
        assert_eq!(run(&Plan::new(seed, Shape::Nodes(5)), false).violation, None, "seed {seed}");
    }
}

/// What a donor has named may still be in the way later. A recovery that may not drop it never ends.
#[test]
fn what_a_donor_has_held_makes_way() {
    for seed in [71_017_181, 71_041_395, 71_050_995] {
        assert_eq!(run(&Plan::new(seed, Shape::Nodes(5)), false).violation, None, "seed {seed}");
    }
}

/// Either of two data nodes goes on with the referee when the other one is gone, not only the
/// lower one.
#[test]
fn either_node_goes_on_alone_with_the_referee() {
    for gone in 0..2 {
        let mut plan = Plan::new(7, Shape::Referee);
        // Both hear each other until one of them is gone: one that is alone by then has the grant.
        let quick = Slowness { percent: 0, max_us: 0 };
        (plan.latency, plan.disk, plan.write) = (quick, quick, quick);
        plan.refusals = 0;
        plan.heal_at_us = 3_000_000;
        plan.faults = vec![(500_000, Fault::Crash(gone))];
        plan.transactions = (0..20)
            .map(|n| Transaction {
                at_us: 1_500_000 + n * 50_000,
                node: 1 - gone,
                keys: vec![n as u8],
                think_us: 100,
                patience_us: 500_000,
                user: None,
            })
            .collect();
        let verdict = run(&plan, false);
        assert_eq!(verdict.violation, None);
        assert!(verdict.coverage.committed >= 20, "without n{}: {:?}", gone + 1, verdict.coverage);
    }
}

/// A long log names stragglers that are aborted later, more than the table of who replays it has places.
#[test]
fn aborted_stragglers_do_not_fill_the_table_of_who_recovers() {
    assert_eq!(run(&Plan::new(30_002_650, Shape::Nodes(5)), false).violation, None);
}

/// Stragglers took most places of all tables, and left none for what a recovery meets before its first syncpoint.
#[test]
fn stragglers_leave_room_for_who_recovers() {
    for seed in [45_060_474, 45_066_202] {
        let verdict = run(&Plan::new(seed, Shape::Nodes(5)), false);
        assert_eq!(verdict.violation, None);
        assert!(verdict.coverage.stragglers <= 64 / 2, "seed {seed}: {:?}", verdict.coverage);
    }
}

/// A recovery drops what a crash has left prepared of the node's own. After the next restart it finds nothing of them.
#[test]
fn own_transactions_that_were_dropped_are_forgotten_by_all() {
    for seed in [30_009_006, 30_014_286] {
        assert_eq!(run(&Plan::new(seed, Shape::Nodes(5)), false).violation, None);
    }
}

/// It has no syncpoint yet, and the cluster has more commits than its table has places.
#[test]
fn the_standby_of_a_new_clone_knows_what_is_forgotten() {
    assert_eq!(run(&Plan::new(31_003_002, Shape::Nodes(5)), false).violation, None);
}

/// After many elections in a moment the only donor is a clone whose WAL a majority cannot read.
#[test]
fn quick_elections_do_not_put_off_the_next_one() {
    for seed in [31_003_257, 31_008_586] {
        assert_eq!(run(&Plan::new(seed, Shape::Nodes(5)), false).violation, None, "seed {seed}");
    }
}

/// A minority is lost while the others heal, and stays away.
#[test]
fn a_bare_majority_works() {
    let shapes = vec![Shape::Nodes(3), Shape::Nodes(5)];
    let (coverage, failures) = Sweep { from: 60_000_000, seeds: 150, shapes, jobs: 1 }.run();
    assert_eq!(failures.first().map(|f| (f.plan.seed, f.verdict.violation.clone())), None);
    assert!(coverage.iter().all(|(_, coverage)| coverage.majorities > 50), "{coverage:?}");
}

/// A fifth node is wanted before the fourth is there, and a member restarts.
#[test]
fn a_change_without_a_majority_holds_up_no_election() {
    assert_eq!(run(&Plan::new(60_001_594, Shape::Nodes(5)), false).violation, None);
}

#[test]
fn a_standby_becomes_no_donor_that_nobody_may_read() {
    for seed in 0..200 {
        let verdict = run(&Plan::flavoured(seed, Shape::Nodes(5), Flavour::Heir), false);
        assert_eq!(verdict.violation, None, "seed {seed}");
    }
}
