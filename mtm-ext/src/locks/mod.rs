//! Locks of rows and tables, and advisory locks, where the server takes them. `hook` asks the other nodes for them.
#![allow(unsafe_code, reason = "works on the server's own structures")]

pub mod advisory;
pub mod for_update;
pub mod outdated_row;
pub mod proxies;
pub mod row_wait;
mod second_look;
mod shared_rows;
pub mod taken_row;
