//! What a client's transaction does otherwise than on one server: the server's hooks for it, our records in
//! the log, and what is prepared. `hook` says what happens at these places.
#![allow(unsafe_code, reason = "works on the server's own structures")]
#![allow(non_snake_case, reason = "functions of PostgreSQL keep their names")]

pub mod commit_record;
pub mod events;
pub mod foreign_data;
pub mod group_record;
mod held_cursors;
pub mod lock_record;
pub mod log_messages;
pub mod notify;
pub mod other_databases;
mod partial_snapshots;
pub mod peer_sessions;
pub mod prepare_name;
pub mod prepare_reservation;
pub mod prepared;
pub mod prepared_by_crash;
mod runtime_keys;
pub mod single_statement;
pub mod snapshot;
pub mod statement_hooks;
pub mod statement_retry;
pub mod subscription_progress;
pub mod upserts;
mod values_lists;
pub mod wal_records;
pub mod write_locks;
pub mod writer_gate;
pub mod writes_past_cluster;
