//! Rows on their way between nodes: encoded where logical decoding gives them, applied where they
//! arrive. The bytes between the two are `mtm_logrep::row`.
//!
//! Origin: one [`RowEncoder`] per walsender. Peer: one [`Applier`] per apply worker.
#![allow(unsafe_code, reason = "works on the server's own structures")]
#![allow(non_snake_case, reason = "functions of PostgreSQL keep their names")]

mod apply;
mod change;
mod check;
mod composite;
mod conflicts;
pub mod contested;
pub(crate) mod custom_settings;
mod disabled_indexes;
mod domains;
mod encode;
mod error;
mod exact_text;
mod find;
pub mod found_functions;
pub mod function_rights;
pub mod function_timeout;
mod index_functions;
mod invalidation;
mod jsonpath_text;
mod keyless_notice;
mod keyless_scan;
mod keys;
pub mod large_objects;
mod lock_wait;
pub mod lookups;
mod namesakes;
pub(crate) mod needy_tables;
mod nested_types;
pub mod nobodys_name;
mod object_names;
mod open_table;
mod operator_classes;
mod own_tables;
pub mod planner_policies;
pub mod query_as_owner;
pub mod query_as_user;
mod range_functions;
pub(crate) mod refreshed;
pub mod repair_policies;
mod replica_identity;
pub(crate) mod replica_mode;
mod row_repair;
pub mod search_budget;
mod send_plan;
pub mod shared_caches;
pub(crate) mod signatures;
mod store;
mod structure;
mod target;
mod trees;
mod truncate;
mod tsquery_text;
mod type_modifiers;
mod types;
pub mod unidentified;
mod users_casts;
mod write_hooks;

pub use apply::Applier;
pub use conflicts::Catalog;
pub(crate) use disabled_indexes::{calls_functions, give_up, give_up_calling, has_given_up};
pub use disabled_indexes::{give_up_indexes, give_up_invalid, invalid_indexes};
pub(crate) use domains::{has_checked_domains, refuse_new_checks, unchecked, without_checks};
pub use encode::{Encoded, MOVED, RowEncoder, Unshippable};
pub(crate) use error::changed_meanwhile;
pub use error::{Suspicious, digest_of_row, failed_row, failing_table, leave_row, row_with_digest};
pub(crate) use exact_text::{array_text, whole_text};
pub use object_names::names_objects;
pub(crate) use object_names::{named_objects, types_of_rows, types_within};
pub use own_tables::{OWN_TABLES, is_bookkeeping};
pub use replica_identity::{
    ensure_replica_identity, given_identities, restore_identities, user_chooses,
};
pub use row_repair::repair_rows;
pub use store::store;
pub(crate) use target::may_call;
pub use types::schema_name;
pub(crate) use types::{are_identical, are_stored_alike, catalog_named_by, has_own_numbers};
pub use write_hooks::init;
