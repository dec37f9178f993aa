//! The project's one command: it starts real clusters, shows them, tests them and measures them.
//!
//! Everything here drives stock `PostgreSQL` servers from outside, as a user would: through
//! `initdb`, `pg_ctl`, signals and SQL. Nothing in this crate knows how a commit works.
#![forbid(unsafe_code)]

pub mod aging;
pub mod applications;
pub mod apt;
pub mod artefacts;
pub mod assertions;
pub mod baseline;
pub mod bench;
pub mod binaries;
pub mod cli;
pub mod cluster;
pub mod containers;
pub mod deb;
pub mod demo;
pub mod host;
pub mod image;
pub mod initdb_cache;
pub mod install;
pub mod isolation;
pub mod layers;
pub mod packages;
pub mod pgsuite;
pub mod postgres;
pub mod process;
pub mod release;
pub mod server;
pub mod session;
pub mod sixteen;
pub mod soak;
pub mod sources;
mod stop_flag;
pub mod suite;
pub mod table;
pub mod torture;
pub mod wait;
