//! A gate at which transactions wait before their first write, while those under way come to their end.
//!
//! It is no lock, so that nobody's `lock_timeout` counts and no deadlock is found in it.

use crate::pg::{proc, session, shmem, xact};
use core::cell::Cell;
use core::sync::atomic::Ordering;
use mtm_core::Instant;
use pgrx::pg_sys;

/// How often to look whether it is open again.
const AGAIN_US: u64 = 2_000;

thread_local! {
    /// The running transaction has closed it.
    static CLOSED: Cell<bool> = const { Cell::new(false) };
}

/// Closes it for as long as the running transaction lasts, and no longer than `until`.
pub fn close(until: Instant) {
    if session::is_in_replicated_database() {
        CLOSED.set(true);
        shmem::header().writer_gate_us.store(until.0, Ordering::Release);
    }
}

/// The transaction has ended.
pub fn transaction_ended() {
    if CLOSED.take() {
        shmem::header().writer_gate_us.store(0, Ordering::Release);
    }
}

/// Before a statement writes, locks rows or takes values: waits while the gate is closed, unless others may wait for this
/// transaction.
pub fn pass() {
    let is_closed = || match shmem::header().writer_gate_us.load(Ordering::Acquire) {
        0 => false,
        until => proc::now().0 < until,
    };
    let waits = is_closed()
        && !CLOSED.get()
        && xact::is_ordinary_process()
        && session::is_in_replicated_database()
        && !is_under_way();
    while waits && is_closed() && !xact::is_waited_for() {
        proc::wait(None, Some(AGAIN_US));
        proc::check_interrupts();
    }
}

/// Whether the running transaction has written, has taken values, or has locks for which sessions of other nodes may wait.
fn is_under_way() -> bool {
    // SAFETY: a cache look-up within a statement.
    let is_sequence =
        |relation| unsafe { pg_sys::get_rel_relkind(relation) } as u8 == pg_sys::RELKIND_SEQUENCE;
    xact::full_xid().is_some()
        || xact::holds_advisory_locks()
        || !xact::objects_locked_by(proc::my_procno(), proc::my_pid()).is_empty()
        || xact::row_locked_relations().into_iter().any(is_sequence)
}
