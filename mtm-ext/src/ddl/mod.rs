//! DDL: captured on its origin as text with its context, executed on the peers.
//!
//! A captured statement is announced by a transactional logical message no later than at its first effect, so it
//! stands in the log in order with the rows around it and vanishes with its subtransaction.
//! Statements inside functions, DO blocks and event triggers are captured where they run; what
//! the server itself derives from a statement (elements of CREATE SCHEMA, the sequence of a
//! serial column, the script of an extension) is not, since the peers derive it again.
//!
//! Rows that a statement makes are shipped, never computed twice: see `mtm_logrep::ddl::Rows`.
#![allow(unsafe_code, reason = "works on the server's own structures")]
#![allow(non_snake_case, reason = "functions of PostgreSQL keep their names")]

/// A statement that makes a function of the library known to a session of another node, whatever version of the
/// extension its database has.
macro_rules! known_from_library {
    ($function:literal, $symbol:literal) => {
        concat!(
            "DO $$ BEGIN EXECUTE (SELECT pg_catalog.format('CREATE ",
            $function,
            " LANGUAGE c AS %L, %L', probin, '",
            $symbol,
            "') FROM pg_catalog.pg_proc WHERE oid = 'mtm.status()'::pg_catalog.regprocedure); END $$"
        )
    };
}

pub(crate) use known_from_library;

mod acl;
mod add_column_default;
mod adjustments;
mod announcement;
mod apply;
mod applying;
mod capture;
mod captured;
mod catalog_writes;
mod changed_objects;
mod classify;
mod compiled_functions;
pub(crate) mod concurrently;
mod constants;
mod context;
mod create_like;
mod create_table_as;
mod dblink;
mod default_rights;
mod deferred_triggers;
mod describe;
mod domain_checks;
mod drop_owned;
mod dropped_relations;
mod dropped_roles;
mod effects;
mod enums;
mod expressions;
pub(crate) mod extension_triggers;
mod failed_try;
mod from_current;
mod generated_names;
mod grant;
mod grant_targets;
mod granted;
mod harmless_look;
mod hash_partitions;
mod if_exists;
mod impersonation;
mod import_foreign_schema;
mod internal_triggers;
mod interpreters;
mod key_fields;
mod lent_schema;
mod local_objects;
mod local_statements;
mod local_tables;
pub(crate) mod lock_holders;
mod maintenance;
mod message;
mod named_relations;
mod nameless;
mod object_access;
mod own_objects;
mod own_rows;
pub mod own_schema;
mod owned_objects;
mod partition_bounds;
mod passwords;
mod permission_checks;
pub mod publications;
mod redirected_calls;
mod references;
mod relabeled_columns;
mod remote_functions;
mod replay_timeout;
mod resets;
mod retry_without_functions;
mod revoked_rights;
mod role_rights;
mod script_rows;
mod sequence_holders;
mod session;
mod sets;
mod settings;
mod shared_objects;
mod shipment;
mod side_effects;
mod skip_statement;
mod statement_stack;
mod table_rewrite;
mod tablespace;
mod temporary;
mod temporary_column_types;
mod temporary_conversions;
mod temporary_dependencies;
mod temporary_in_scripts;
pub(crate) mod temporary_obstacles;
pub(crate) mod temporary_reads;
mod temporary_schemas;
mod temporary_trial;
mod text_checks;
mod touched_relations;
pub(crate) mod trigger_calls;
mod truncated_tables;
mod trusted_constraints;
mod two_phase_statements;
mod unannounced;
mod unlogged;
mod unlogged_as_logged;
mod utility_hook;
pub(crate) mod watched;
mod writes_in_rewrites;

pub(crate) use add_column_default::set as set_missing_value;
pub(crate) use apply::{apply, apply_plain, apply_promised, replay};
pub(crate) use applying::running as applies_statement;
pub(crate) use applying::{drops_owned, has_session, replays, set_replays};
pub(crate) use catalog_writes::warn as warn_of_catalog_write;
pub(crate) use changed_objects::announce as announce_changes;
pub(crate) use context::{set_for, statement as in_context, within};
pub(crate) use failed_try::clear_away as clear_failed_try;
pub(crate) use if_exists::makes_no_table;
pub(crate) use lent_schema::with_schema;
pub(crate) use local_tables::{family, is_local, is_object_here, keep_object_here, make_local};
pub(crate) use maintenance::before_commit as announce_clustered;
pub(crate) use message::{emit, note_unchecked};
pub(crate) use own_rows::{spare_from_delete, spare_from_truncate};
pub(crate) use retry_without_functions::check_complete;
pub(crate) use revoked_rights::forget_rights;
pub(crate) use sequence_holders::{emit_about, emit_about_new, emit_bound};
pub(crate) use session::{
    everywhere, mark_replicable, replicates, share, within_extension, within_sent_query,
};
pub(crate) use settings::is_of_library;
pub(crate) use skip_statement::{
    failed as failed_statement, replay_begins, tries_without_functions,
};
pub(crate) use statement_stack::{rolled_back, subtransaction_ended, transaction_ended};
pub(crate) use table_rewrite::{forget_emptied, was_emptied};
pub(crate) use temporary_dependencies::is_temporary;
pub(crate) use touched_relations::{Touched, touch, unnoted};
pub(crate) use truncated_tables::{
    announce_truncated, expect_truncated, is_truncated_on_origin, refuse_truncate,
};
pub(crate) use trusted_constraints::has_own_rows;
pub(crate) use utility_hook::init;
pub(crate) use writes_in_rewrites::{note_query_in_rewrites, note_writes_in_rewrites};

use crate::pg::encoding::SqlText;

/// As [`identify_rows`] for all tables of the database. Returns the names of those that needed it.
pub(crate) fn identify_all_rows() -> Vec<SqlText> {
    let tables = crate::pg::spi::Spi::connect(|client| {
        let rows = client.select(TABLES, None, &[])?;
        rows.map(|row| Ok((row.get::<pgrx::pg_sys::Oid>(1)?, row.get::<SqlText>(2)?)))
            .collect::<Result<Vec<_>, pgrx::spi::Error>>()
    });
    let tables = tables.unwrap_or_else(|e| pgrx::error!("tables of the database: {e}"));
    let mut needed = Vec::new();
    for (table, name) in tables {
        let Some((table, name)) = table.zip(name) else { continue };
        // SAFETY: inside a transaction that uses no table.
        if unsafe { crate::rows::ensure_replica_identity(table) } {
            needed.push(name);
        }
    }
    needed
}

const TABLES: &str = "SELECT oid, pg_catalog.concat(oid::pg_catalog.regclass) FROM pg_catalog.pg_class \
     WHERE relkind IN ('r', 'm') AND relpersistence = 'p' AND oid >= 16384 ORDER BY 2";

/// Tables among these, and those of indexes among them, that nothing identifies rows of get REPLICA
/// IDENTITY FULL, on every node by itself: PostgreSQL would log no old row for them, and nobody could
/// tell which one was meant. They lose it when they have a key.
fn identify_rows(relations: &[pgrx::pg_sys::Oid]) {
    let mut tables: Vec<_> = relations.iter().map(|relation| table_of(*relation)).collect();
    tables.sort_unstable_by_key(|table| table.to_u32());
    tables.dedup();
    for table in tables.into_iter().filter(|table| crate::pg::xact::is_logged_table(*table)) {
        // SAFETY: after the statement, inside its transaction.
        unsafe { crate::rows::ensure_replica_identity(table) };
    }
}

/// An index's table; any other relation itself.
fn table_of(relation: pgrx::pg_sys::Oid) -> pgrx::pg_sys::Oid {
    // SAFETY: catalog look-ups inside a transaction; 0 for what is gone.
    unsafe {
        match pgrx::pg_sys::get_rel_relkind(relation) as u8 {
            pgrx::pg_sys::RELKIND_INDEX => pgrx::pg_sys::IndexGetRelation(relation, true),
            _ => relation,
        }
    }
}
