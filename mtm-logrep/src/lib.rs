#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![deny(missing_docs)]

pub mod announcement;
pub mod assembly;
pub mod changes;
pub mod ddl;
pub mod early;
pub mod enums;
pub mod journal;
pub mod kept;
pub mod large_objects;
mod list;
pub mod lock;
pub mod names;
pub mod notify;
pub mod owned;
pub mod plain;
pub mod plan;
pub mod position;
pub mod progress;
pub mod relation_cache;
pub mod relations;
pub mod replica_mode;
pub mod rights;
pub mod row;
pub mod sequences;
pub mod settings;
pub mod signatures;
pub mod stream;
pub mod subscriptions;
pub mod syncpoint;
pub mod trigger_rows;
