//! Background workers, one file each.

mod applier;
mod campaigner;
mod catalog_locks;
mod comparer;
pub mod configuration;
mod conflict;
mod divergence;
mod finish_prepared;
mod flow_control;
mod health;
mod inbox;
mod inclusion;
mod lost_streams;
mod monitor;
mod open_transactions;
mod proxy_watch;
mod receiver;
mod reconnect;
mod recovery;
mod referee;
mod replay_order;
mod replay_workers;
mod replayers;
mod resolver;
mod retention;
mod sender;
pub mod smart_shutdown;
mod spill;
mod standby;
mod two_phase_names;
mod vote_line;

pub use applier::await_causes;
pub use inbox::accept_pipe;
pub use open_transactions::leave_nothing as leave_nothing_open;
pub use vote_line::serve as serve_line;

use crate::pg::bgworker::{self, Kind, wait_for_no_standby};

/// Puts a message on this process' own connection to `node`, if it has one.
pub fn reply(node: mtm_core::NodeId, message: &[u8]) -> bool {
    inbox::reply(node, message) || vote_line::put(node, message)
}

/// Registers the worker that starts the others, and the one of a standby.
pub fn init() {
    bgworker::register_static(Kind::Monitor);
    if crate::config::is_standby_of_node() {
        bgworker::register_static(Kind::Standby);
    }
}

/// Runs a worker to its end.
pub fn run(kind: Kind) {
    wait_for_no_standby();
    crate::pg::node_sessions::set_passing(true);
    match kind {
        Kind::Monitor => monitor::run(),
        Kind::Campaigner => campaigner::run(),
        Kind::Sender => sender::run(),
        Kind::Resolver => resolver::run(),
        Kind::Health => health::run(),
        Kind::Standby => standby::run(),
        Kind::Comparer => comparer::run(),
        Kind::Receiver(node) => receiver::run(node),
        Kind::Applier(slot) => applier::run(slot),
    }
}
