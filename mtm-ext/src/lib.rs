//! The PostgreSQL extension `multimaster`: translation between PostgreSQL and the machines of the
//! pure crates. If a branch depends on the state of the protocol, it belongs there.
#![deny(unsafe_code)]
#![allow(
    unreachable_pub,
    reason = "a cdylib has no Rust users; `pub` means its module's interface"
)]

mod addresses;
mod api;
mod cluster;
mod config;
mod counters;
mod ddl;
mod dmq;
mod durable;
mod ffi;
mod guc;
mod health;
mod hex;
mod hook;
mod identity;
mod locks;
mod machine;
mod pause;
mod pg;
mod plugin;
mod report;
mod requirements;
mod rows;
mod sequences;
mod transaction;
mod user_two_phase;
mod worker;

pgrx::pg_module_magic!();

/// What the folders with unsafe code call of the others.
const CALLBACKS: pg::callbacks::Callbacks = pg::callbacks::Callbacks {
    load_config: config::load,
    login: hook::access::login,
    statement: hook::access::statement,
    query_starts: hook::access::require_service,
    calls: hook::access::calls,
    writes: hook::access::writes,
    verify_address: addresses::verify,
    await_postponed: hook::readers::await_postponed,
    await_promised: hook::readers::await_promised,
    await_causes: worker::await_causes,
    begins: hook::commit::begins,
    pre_commit: hook::commit::pre_commit,
    pre_prepare: hook::prepare_transaction::pre_prepare,
    committed: hook::commit::committed,
    prepared: hook::commit::prepared,
    ended: hook::commit::ended,
    locks_rows: hook::row_locks::are_on,
    is_contested: hook::row_locks::is_contested,
    lock_row: hook::row_locks::lock,
    lock_row_unless: hook::row_locks::lock_unless,
    search_users: hook::deadlocks::search_users,
    search_sessions: hook::deadlocks::search_sessions,
    advisory_locks_travel: hook::advisory::travel,
    rows_locked: hook::row_locks::count,
    takes_values: hook::row_locks::takes_values,
    free_rows: hook::row_locks::release,
    sleep_for_row: hook::row_locks::sleep,
    preclaim_rows: hook::row_locks::preclaim,
    drop_preclaims: hook::row_locks::drop_preclaims,
    only_hold_rows: hook::row_locks::only_hold,
    explain_outdated: locks::outdated_row::detail,
    winner: hook::winners::of,
    give_way: hook::right_of_way::give_way,
    lose_row: hook::right_of_way::lose_row,
    end_pursuit: hook::right_of_way::end_pursuit,
    part_begins: hook::row_locks::part_begins,
    part_ended: hook::row_locks::part_ended,
    rows_released: hook::row_locks::ended,
    locks_released: hook::commit::locks_released,
    all_released: hook::catchup_delay::wait,
    advisory_released: hook::advisory::released,
    advisory_locks_early: hook::advisory::lock_early,
    advisory_unlocked: hook::advisory::wake_waiting,
    prepared_ended: hook::advisory::say_freed,
    refuse_unless_online: hook::commit_errors::refuse_unless_online,
    before_prepare: hook::prepare_transaction::before_prepare,
    after_prepare: hook::prepare_transaction::after_prepare,
    find_prepared: hook::prepare_transaction::find,
    end_prepared: hook::prepare_transaction::end,
    run_worker: worker::run,
    leave_nothing_open: worker::leave_nothing_open,
    note_stop: durable::note_stop,
    require_admission: identity::require_admission,
    keeps_log_for: config::keeps_log_for,
};

/// Called by PostgreSQL when the library is loaded.
#[allow(unsafe_code, reason = "PostgreSQL finds this function by its name")]
#[pgrx::pg_guard]
extern "C-unwind" fn _PG_init() {
    if !pg::bgworker::preloading() {
        // CREATE EXTENSION and walsenders of another configuration get a hint, not a crash.
        return;
    }
    pg::bgworker::quiet_backtraces();
    pg::callbacks::init(CALLBACKS);
    dmq::init(worker::reply);
    guc::init();
    pg::sys::reserve_settings(c"multimaster");
    plugin::slot_limits::take_limits();
    plugin::readers::init();
    pg::shmem::init();
    transaction::events::init();
    ddl::init();
    sequences::init();
    ddl::publications::init();
    rows::query_as_owner::init();
    rows::repair_policies::init();
    rows::planner_policies::init();
    rows::nobodys_name::init();
    rows::found_functions::init();
    rows::init();
    hook::init();
    worker::init();
    pg::control_file::init();
    pg::name_givers::init();
    transaction::prepared_by_crash::init();
}
