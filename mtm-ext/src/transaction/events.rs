//! Events of transactions: what PostgreSQL tells us when they end.

use super::commit_record::{self, unmark_commit_record};
use crate::pg::callbacks::callbacks;
use crate::pg::timeouts;
use crate::pg::xact::{do_what_can_fail, full_xid, unmark_replicable};
use crate::rows::{custom_settings, large_objects, replica_mode};
use crate::transaction::{foreign_data, notify, prepare_reservation, statement_retry, write_locks};
use crate::{ddl, sequences};
use core::ffi::c_void;
use mtm_core::LocalXid;
use pgrx::pg_sys;

/// Installs the callbacks. Only in `_PG_init` under `shared_preload_libraries`: callbacks run
/// last-registered-first, so ours runs after those of libraries that are loaded later.
pub fn init() {
    // SAFETY: _PG_init runs in the single-threaded postmaster; the callbacks live for ever.
    unsafe {
        pg_sys::RegisterXactCallback(Some(xact_event), core::ptr::null_mut());
        pg_sys::RegisterSubXactCallback(Some(subxact_event), core::ptr::null_mut());
        pg_sys::RegisterResourceReleaseCallback(Some(resources_released), core::ptr::null_mut());
    }
}

/// A plain frame, so that errors of the server pass through it as they are.
unsafe extern "C-unwind" fn xact_event(event: pg_sys::XactEvent::Type, _arg: *mut c_void) {
    if event != pg_sys::XactEvent::XACT_EVENT_PRE_COMMIT {
        return other_event(event);
    }
    let xid = begins();
    // SAFETY: within the callback, in plain frames.
    unsafe {
        if xid == 0 {
            return foreign_data::commit();
        }
        do_what_can_fail();
        if is_refused(xid) {
            statement_retry::repeat();
        }
    }
}

#[pgrx::pg_guard]
extern "C-unwind" fn begins() -> u64 {
    timeouts::commit_begins();
    check_writer();
    (callbacks().begins)().map_or(0, |xid| xid.0)
}

/// Every write comes by here, however it was made. What an ending process commits is the removal of its temporary objects.
fn check_writer() {
    // SAFETY: a variable of this process.
    if full_xid().is_some() && !unsafe { pg_sys::proc_exit_inprogress } {
        (callbacks().writes)();
        super::writes_past_cluster::check_locks(super::statement_hooks::transaction());
    }
}

/// Lets the members vote. A refusal is an ERROR, unless the statement is to be executed again.
#[pgrx::pg_guard]
extern "C-unwind" fn is_refused(xid: u64) -> bool {
    statement_retry::is_due(|| (callbacks().pre_commit)(LocalXid(xid)))
}

#[pgrx::pg_guard]
extern "C-unwind" fn other_event(event: pg_sys::XactEvent::Type) {
    match event {
        pg_sys::XactEvent::XACT_EVENT_PRE_PREPARE => {
            timeouts::commit_begins();
            check_writer();
            super::prepare_name::lock();
            (callbacks().pre_prepare)();
            prepare_reservation::before_prepare();
        }
        pg_sys::XactEvent::XACT_EVENT_COMMIT => {
            unmark_commit_record();
            (callbacks().committed)();
            unmark_replicable();
            statement_retry::ended(true);
            super::held_cursors::transaction_ended(true);
            timeouts::transaction_ended();
            ddl::transaction_ended();
            super::upserts::forget();
            sequences::transaction_ended(true);
            ddl::concurrently::transaction_ended(true);
            ddl::lock_holders::transaction_ended();
            (callbacks().rows_released)();
        }
        pg_sys::XactEvent::XACT_EVENT_PREPARE => {
            prepare_reservation::after_prepare();
            super::prepare_name::unlock();
            unmark_commit_record();
            (callbacks().prepared)();
            statement_retry::ended(false);
            super::upserts::forget();
            unmark_replicable();
            sequences::transaction_prepared();
            timeouts::transaction_ended();
            ddl::transaction_ended();
            ddl::lock_holders::transaction_ended();
            (callbacks().rows_released)();
        }
        pg_sys::XactEvent::XACT_EVENT_ABORT => {
            prepare_reservation::after_prepare();
            super::prepare_name::unlock();
            unmark_commit_record();
            (callbacks().ended)();
            unmark_replicable();
            statement_retry::ended(false);
            super::held_cursors::transaction_ended(false);
            timeouts::transaction_ended();
            ddl::rolled_back();
            ddl::forget_rights();
            sequences::transaction_ended(false);
            notify::rolled_back();
            ddl::concurrently::transaction_ended(false);
            ddl::lock_holders::transaction_ended();
            (callbacks().rows_released)();
        }
        _ => {}
    }
}

#[pgrx::pg_guard]
extern "C-unwind" fn subxact_event(
    event: pg_sys::SubXactEvent::Type,
    mine: pg_sys::SubTransactionId,
    _parent: pg_sys::SubTransactionId,
    _arg: *mut c_void,
) {
    match event {
        pg_sys::SubXactEvent::SUBXACT_EVENT_START_SUB => {
            commit_record::part_begins(mine);
            write_locks::part_begins();
            (callbacks().part_begins)();
        }
        pg_sys::SubXactEvent::SUBXACT_EVENT_COMMIT_SUB => {
            commit_record::part_ended(mine);
            ddl::subtransaction_ended(true);
            notify::part_ended(false);
            sequences::part_ended(false);
            large_objects::part_ended(false);
            write_locks::part_ended(false);
            (callbacks().part_ended)(false);
        }
        pg_sys::SubXactEvent::SUBXACT_EVENT_ABORT_SUB => {
            commit_record::part_ended(mine);
            ddl::subtransaction_ended(false);
            notify::part_ended(true);
            large_objects::part_ended(true);
            write_locks::part_ended(true);
            custom_settings::part_rolled_back();
            replica_mode::part_rolled_back();
            sequences::part_ended(true);
            ddl::lock_holders::part_rolled_back(mine);
            (callbacks().part_ended)(true);
        }
        _ => {}
    }
}

/// A plain frame: the server calls it for each phase and each portal, and few of these calls matter.
extern "C-unwind" fn resources_released(
    phase: pg_sys::ResourceReleasePhase::Type,
    is_commit: bool,
    is_top_level: bool,
    _arg: *mut c_void,
) {
    let last = phase == pg_sys::ResourceReleasePhase::RESOURCE_RELEASE_AFTER_LOCKS;
    if last && (is_top_level || !is_commit) {
        locks_released(is_commit, is_top_level);
    }
}

#[pgrx::pg_guard]
extern "C-unwind" fn locks_released(is_commit: bool, is_top_level: bool) {
    if is_top_level {
        if is_commit {
            (callbacks().locks_released)();
        }
        write_locks::transaction_ended();
        super::writer_gate::transaction_ended();
        ddl::lock_holders::locks_released();
        (callbacks().advisory_released)();
        if is_commit {
            (callbacks().all_released)();
        }
    } else {
        (callbacks().advisory_unlocked)();
    }
}
