//! Custom settings of a writer, such as `app.tenant`, reach the functions of indexes on other nodes.
//!
//! Where an index calls a function of a user, the origin says them before the rows of each statement
//! ([`mtm_logrep::settings`]). The message stands in the log with the rows, and vanishes with its subtransaction.

pub(super) mod on_peer;
mod said;
pub(super) mod statements;
mod tables;

pub(crate) use said::{after_rewrite, before_rewrite, has_said, part_rolled_back};
pub(crate) use statements::function_prepared;
