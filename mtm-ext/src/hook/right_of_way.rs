//! Lets a statement go first that is always second at the head of a queue (specs/adr/0319).

use super::deadlocks::send;
use super::row_locks::peers;
use crate::pg::{proc, shmem};
use core::cell::{Cell, RefCell};
use mtm_node::lock_manager::LockMessage;

/// How often a newcomer looks whether it may go on, in microseconds.
const LOOK_US: u64 = 1_000;

thread_local! {
    /// Whether this session's statement has lost a row since it has got one.
    static PURSUES: Cell<bool> = const { Cell::new(false) };
    /// The tables in which its transaction has been a consumer.
    static QUEUES: RefCell<Vec<u64>> = const { RefCell::new(Vec::new()) };
}

fn tell(message: Option<LockMessage>) {
    message.into_iter().for_each(|message| send(shmem::other_members(), message));
}

/// This session's statement is about to ask for its first row, which is of this table.
pub fn give_way(table: u64) {
    // Who would go first may be waiting for the row that an earlier one has got.
    if QUEUES.with_borrow(|all| all.contains(&table)) {
        return;
    }
    QUEUES.with_borrow_mut(|all| all.push(table));
    let came = proc::now();
    while shmem::row_locks(|locks| locks.yields(table, came, proc::now())) {
        proc::wait(None, Some(LOOK_US));
        proc::check_interrupts();
    }
}

/// It goes on to another one, since its last one has ceased to match. That is in the queue's `table`, or its partition.
pub fn lose_row(queue: u64, table: u64) {
    let (me, others) = (proc::my_procno() as usize, peers());
    PURSUES.set(true);
    tell(shmem::row_locks(|locks| locks.lose_row(me, (queue, table), others, proc::now())));
}

/// It has got a row.
pub fn end_pursuit() {
    if PURSUES.replace(false) {
        tell(shmem::row_locks(|locks| locks.end_pursuit(proc::my_procno() as usize)));
    }
}

/// Its transaction is over.
pub(super) fn transaction_ended() {
    QUEUES.with_borrow_mut(Vec::clear);
    end_pursuit();
}
