//! mtm-compare: compares the data of all nodes, part after part, while this node is the one that does
//! it for all. It works for some seconds and rests for longer, and gives way to everything: what fails
//! is tried again later.

use crate::api::checking::continuous::{self, Turns};
use crate::pg::{bgworker, proc, shmem, sqlrun, xact};
use crate::transaction::prepared;
use crate::{durable, guc, machine};
use core::panic::AssertUnwindSafe;
use core::sync::atomic::Ordering;
use mtm_core::{Instant, NodeId};
use mtm_node::comparison::rest_us;

/// How often to look whether there is something to do.
const LOOK_US: u64 = 1_000_000;
/// Between two looks at what differs, when nothing else is to be done, and after a failure.
const AGAIN_US: u64 = 5_000_000;

/// Runs until the server stops, or the setting is taken back.
pub fn run() {
    let header = shmem::header();
    bgworker::connect_to_database(header.database.load(Ordering::Relaxed));
    xact::set_applying();
    let Some(me) = header.me() else { return };
    let (mut next, mut turns, mut ours_in) = (Instant(0), Turns::default(), None);
    bgworker::report_idle();
    doubt(me);
    loop {
        bgworker::handle_signals();
        let is_ours = continuous::is_ours();
        // Another node may have come, compared and gone between two looks.
        let generation = machine::look(|node| node.membership().current().generation.num);
        let was_ours_in = core::mem::replace(&mut ours_in, generation.filter(|_| is_ours));
        if was_ours_in.is_some() && was_ours_in != ours_in {
            doubt(me);
        }
        if is_ours && proc::now() >= next {
            next = turn(me, &mut turns);
        }
        proc::wait(None, Some(LOOK_US));
    }
}

/// While another node compares, or none does, what this one has found may be repaired.
fn doubt(me: NodeId) {
    let mut progress = continuous::progress(me);
    if progress.doubt() {
        durable::save_comparison(&progress.to_bytes(me));
    }
}

/// Compares for a while. Returns when to go on.
fn turn(me: NodeId, turns: &mut Turns) -> Instant {
    let before = continuous::progress(me);
    let mut progress = before.clone();
    let interval_s = u64::from(guc::COMPARE_INTERVAL.get().unsigned_abs());
    let is_due = progress.is_due(continuous::now_s(), interval_s);
    if !is_due && progress.again(None).is_empty() {
        return proc::now();
    }
    let start = proc::now();
    let done = bgworker::catching(AssertUnwindSafe(|| {
        sqlrun::in_transaction(|| continuous::compare(&mut progress, turns, is_due));
    }));
    progress.trouble = match done {
        Ok(()) => String::new(),
        Err(caught) => {
            prepared::abort();
            caught.message
        }
    };
    if progress != before {
        durable::save_comparison(&progress.to_bytes(me));
    }
    let now = proc::now();
    let load = u64::from(guc::COMPARE_LOAD.get().unsigned_abs());
    let rest_us = rest_us(now.since(start), load);
    let least_us = if is_due && progress.trouble.is_empty() { 0 } else { AGAIN_US };
    now.plus_us(rest_us.max(least_us))
}
