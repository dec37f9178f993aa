//! What happens inside users' transactions.

pub mod access;
pub mod advisory;
pub mod catchup_delay;
pub mod commit;
pub mod commit_errors;
mod commit_timeout;
pub mod deadlocks;
mod group_commit;
mod lost_locks;
pub mod prepare_transaction;
pub mod readers;
mod refusal_text;
pub mod right_of_way;
pub mod row_locks;
mod subscriptions;
pub mod winners;

/// Installs the hooks. Only in `_PG_init` under `shared_preload_libraries`.
pub fn init() {
    crate::transaction::foreign_data::init();
    crate::locks::for_update::init();
    crate::locks::row_wait::copied_rows::init();
    crate::transaction::statement_hooks::init();
}

/// Executes a captured statement of another node.
pub fn apply_ddl(payload: &[u8]) {
    crate::pg::sqlrun::with_snapshot(|| crate::ddl::apply(payload));
}

/// The same of one that is committed already.
pub fn replay_ddl(payload: &[u8]) {
    crate::pg::sqlrun::with_snapshot(|| crate::ddl::replay(payload));
}
