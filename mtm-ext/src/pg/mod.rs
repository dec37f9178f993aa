//! What PostgreSQL offers, behind safe functions where that is possible.
//!
//! Unsafe code is here, and beside it in `ddl`, `locks`, `plugin`, `rows`, `sequences` and `transaction`.
//! Every `SAFETY:` names the promise of PostgreSQL that is relied on. No other module may use
//! `unsafe`, and none of these decides anything about the protocol.
#![allow(unsafe_code)]
#![allow(non_snake_case, reason = "functions of PostgreSQL keep their names")]

pub mod ask_servers;
pub mod awaits_sessions;
pub mod bgworker;
pub mod callbacks;
pub mod catalog;
pub mod compat;
pub mod conn;
pub mod connecting;
pub mod containers;
pub mod control_file;
pub mod deadline;
mod dns;
pub mod encoding;
pub mod flag;
pub mod held_answer;
pub mod index_state;
pub mod inheritance;
mod interrupts;
pub mod lock_queue;
pub mod lockwait;
pub mod memory;
pub mod name_givers;
pub mod next_hook;
pub mod node_sessions;
pub mod parse;
pub mod pipe;
pub mod placeholders;
pub mod plan_tree;
pub mod proc;
pub mod ranges;
pub mod reorder_buffer;
pub mod rights;
pub mod role_settings;
pub mod row_lockers;
pub mod segment;
pub mod session;
pub mod shmem;
mod silence;
pub mod slots;
pub mod spi;
pub mod sqlrun;
pub mod sweep;
pub mod sys;
pub mod timeouts;
pub mod unguarded;
pub mod waitset;
pub mod wal;
pub mod wal_buffers;
pub mod walscan;
pub mod walwake;
pub mod whole_errors;
pub mod xact;
