//! What one node does with its machines, without PostgreSQL.
//!
//! [`Node`] is a view of a fixed-size [`Core`] and of borrowed table slots, so that production
//! keeps both in shared memory under one lock and the simulator keeps them on the heap: what is
//! simulated is what runs.
#![forbid(unsafe_code)]

pub mod advisory;
pub mod changes;
mod checkpoint;
pub mod comparison;
mod conflict;
pub mod definitions;
mod entry;
pub mod flow_control;
pub mod group;
pub mod identity;
pub mod inclusion;
pub mod lock_manager;
pub mod message;
mod node;
pub mod older_reasons;
mod peer_message;
pub mod place_set;
pub mod protocol;
pub mod reach;
pub mod refusals;
pub mod release;
pub mod replayed;
pub mod restart;
pub mod sequence_row;
pub mod settings;
pub mod snapshot;
pub mod sql;
pub mod standby;
pub mod table;
pub mod told;
pub mod user;
pub mod wire;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}

pub use checkpoint::{Checkpoint, CheckpointError, SavedUser};
pub use conflict::{CIRCLE_US, Verdict, gives_way, judge, wins};
pub use entry::{Entry, Role, Waits};
pub use node::{
    Below, Bug, Core, Effect, FinishedExcept, Found, Input, Misuse, Node, Outcome, Rejection,
    Standing,
};
pub use peer_message::PeerMessage;
