//! Answering another node's request for a row, on servers with few and with many places for processes.

#![allow(missing_docs, reason = "criterion_group! makes a public function")]

use criterion::{Criterion, criterion_group, criterion_main};
use mtm_core::{Instant, NodeId, NodeSet};
use mtm_node::lock_manager::{
    Lock, LockManager, Place, Purpose, Request, Row, Shared, Strength, Wish, pool_size,
};
use std::hint::black_box;

const HOW: (Strength, Purpose) = (Strength::NoKeyUpdate, Purpose::Change);
const NOW: Instant = Instant(10_000_000);
/// So many transactions of the answering node have other rows of the table.
const HOLDERS: usize = 8;
/// The locks of a large transaction.
const LARGE: u64 = 90_000;

fn with_manager<R>(me: u8, places: usize, body: impl FnOnce(&mut LockManager<'_>) -> R) -> R {
    body(&mut LockManager {
        me: NodeId::new(me).expect("it is small"),
        shared: &mut Box::new(Shared::EMPTY),
        places: &mut vec![Place::FREE; places],
        locks: &mut vec![Lock::FREE; pool_size(places)],
    })
}

fn requests(c: &mut Criterion) {
    let others = NodeSet::only(NodeId::new(1).expect("it is small"));
    let wish = with_manager(2, 1, |asker| asker.want(0, Row::new(1, 100), HOW, others, NOW));
    let Wish::Asks(request, _) = wish else { panic!("a new table is asked for") };
    let mut group = c.benchmark_group("locks");
    for places in [100, 5_000] {
        with_manager(1, places, |manager| {
            for at in places - HOLDERS..places {
                manager.want(at, Row::new(1, 1_000 + at as u64), HOW, NodeSet::EMPTY, NOW);
            }
            group.bench_function(format!("answer_with_{places}_places"), |b| {
                b.iter(|| manager.asked(request, NOW, |_, answer| _ = black_box(answer)));
            });
        });
    }
    // One row of the table, and then many of another one.
    with_manager(1, 100, |manager| {
        for row in [Row::new(1, 0)].into_iter().chain((0..LARGE).map(|key| Row::new(2, key))) {
            manager.want(0, row, HOW, NodeSet::EMPTY, NOW);
        }
        let request = Request { is_batch: true, ..request };
        group.bench_function("lend_beside_a_large_transaction", |b| {
            b.iter(|| manager.asked(request, NOW, |_, answer| _ = black_box(answer)));
        });
    });
    group.finish();
}

criterion_group!(benches, requests);
criterion_main!(benches);
