//! Reservations among `max_prepared_transactions`: who keeps one gets it when the server prepares.
//!
//! A process that promises to prepare a transaction keeps a place for it. The server's PREPARE takes a place by
//! itself, so the kept one is given back right before. Then others could be faster, and what is promised,
//! or decided, would fail. Therefore whatever this server prepares takes its place here first, one process at a
//! time, and leaves as many free as were given back for a PREPARE that may not have come to take one.
//!
//! An own transaction that a crash would leave prepared needs a place only then. One is [spared](spare) for it while
//! half of them are free; whoever finds no other waits for it, which takes as long as a commit.

use crate::pg::{proc, shmem, sys};
use core::cell::Cell;
use core::ffi::c_int;
use core::ptr::null_mut;
use core::sync::atomic::{AtomicPtr, Ordering};
use pgrx::pg_sys;

thread_local! {
    /// This process keeps one.
    static KEEPS: Cell<bool> = const { Cell::new(false) };
    /// It has given one back, for a PREPARE that is under way.
    static PROMISED: Cell<bool> = const { Cell::new(false) };
}

/// `TwoPhaseStateData` of `twophase.c`, as far as it is read; the same in all versions.
#[repr(C)]
struct State {
    free: *mut core::ffi::c_void,
    taken: c_int,
}

/// How many may be prepared at once.
pub fn all() -> usize {
    // SAFETY: a setting that is final when the server has started.
    unsafe { sys::max_prepared_xacts as usize }
}

/// How many places are free, or are being given back.
fn free() -> i64 {
    static STATE: AtomicPtr<State> = AtomicPtr::new(null_mut());
    let mut state = STATE.load(Ordering::Relaxed);
    if state.is_null() {
        let mut found = false;
        // SAFETY: the server has made it at its start, with this size; then this tells where it is.
        state = unsafe {
            let size = sys::TwoPhaseShmemSize();
            pg_sys::ShmemInitStruct(c"Prepared Transaction Table".as_ptr(), size, &raw mut found)
        }
        .cast();
        STATE.store(state, Ordering::Relaxed);
    }
    // SAFETY: it stays as long as the server; an int is read at once.
    let taken = unsafe { (&raw const (*state).taken).read_volatile() };
    all() as i64 - i64::from(taken)
}

/// While it lives no other process takes a place.
struct Turn;

impl Turn {
    fn begin() -> Self {
        while shmem::header().takes_place.swap(1, Ordering::AcqRel) != 0 {
            proc::wait(None, Some(1_000));
        }
        Self
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        shmem::header().takes_place.store(0, Ordering::Release);
    }
}

/// How many places are neither taken nor promised.
fn left() -> i64 {
    // In this order: who has promised to take a place gives back the one that it has kept.
    let free = free();
    free - i64::from(shmem::header().promised_places.load(Ordering::Acquire))
}

/// Keeps a place free until [`spare_no_more`]. `false`, and nothing happened, if places are scarce.
pub(super) fn spare() -> bool {
    let spared = shmem::header().spared_places.fetch_add(1, Ordering::SeqCst) + 1;
    // One process at most takes a place without knowing of this: there is one more for it.
    let is_plenty = left() - i64::from(spared) > all() as i64 / 2;
    if !is_plenty {
        spare_no_more();
    }
    is_plenty
}

/// After the record that says that it is not needed: whoever gets the place is behind that in the log.
pub(super) fn spare_no_more() {
    shmem::header().spared_places.fetch_sub(1, Ordering::SeqCst);
}

/// Takes a place with `take`; an ERROR if all are taken or promised.
pub fn take<R>(take: impl FnOnce() -> R) -> R {
    let taken = loop {
        let turn = Turn::begin();
        let left = left();
        if all() == 0 || left > i64::from(shmem::header().spared_places.load(Ordering::SeqCst)) {
            break Some(take());
        }
        if left <= 0 {
            break None;
        }
        // No more are spared now, and those that are will be free soon.
        drop(turn);
        proc::wait(None, Some(1_000));
        proc::check_interrupts();
    };
    let Some(taken) = taken else {
        crate::report::error(
            pgrx::PgSqlErrorCode::ERRCODE_OUT_OF_MEMORY,
            "maximum number of prepared transactions reached",
            "",
            &format!("Increase max_prepared_transactions (currently {}).", all()),
        );
    };
    KEEPS.set(true);
    taken
}

/// The place is not needed any more, if this process keeps one.
pub(super) fn give_back() {
    KEEPS.set(false);
    // SAFETY: frees what this process has reserved, if anything.
    unsafe { sys::AtAbort_Twophase() }
}

/// The server is about to prepare this process' transaction.
pub(super) fn before_prepare() {
    if !KEEPS.get() {
        super::prepared::take_place(&format!("{}place-{}", mtm_core::Gid::PREFIX, proc::my_pid()));
    }
    shmem::header().promised_places.fetch_add(1, Ordering::AcqRel);
    PROMISED.set(true);
    give_back();
}

/// It has done so, or the transaction is rolled back.
pub(super) fn after_prepare() {
    KEEPS.set(false);
    if PROMISED.replace(false) {
        shmem::header().promised_places.fetch_sub(1, Ordering::AcqRel);
    }
}
