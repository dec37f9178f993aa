//! SQL functions. Declared in `sql/multimaster--1.0.sql` and the updates after it.

mod add_node;
mod advisory;
pub mod checking;
pub mod clients;
mod drop_node;
pub mod generations;
mod health_report;
mod init_cluster;
mod init_steps;
mod init_writers;
mod join_node;
mod join_steps;
mod leave;
mod members;
mod metrics;
mod node_numbers;
mod outsiders;
mod peer_connections;
mod progress;
mod same_data;
mod sequences;
mod set_conninfo;
pub mod standby;
mod standstill;
mod status;
mod subscriptions;
mod synchronous_standby;
mod unconfigure;

use crate::ddl;
use crate::pg::shmem::health::Values;
use crate::pg::{parse, pipe, session, shmem, sqlrun};
use crate::report;
use crate::rows::query_as_owner::Question;
use crate::rows::query_as_user;
use crate::sequences::position_as_text;
use pgrx::prelude::*;

/// Refuses CREATE EXTENSION, and every function, where the library is not preloaded.
#[pg_extern]
fn require_preload() {
    if !shmem::is_there() {
        report::error(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "multimaster must be loaded via \"shared_preload_libraries\"",
            "",
            "Add multimaster to \"shared_preload_libraries\" (first, if there are others) and \
             restart the server.",
        );
    }
}

fn require_superuser(to: &str) {
    if !sqlrun::is_superuser() {
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            format!("must be superuser to {to}")
        );
    }
}

/// Keeps the rows of a table on each node from now on.
#[pg_extern]
fn make_table_local(relation: pg_sys::Oid) {
    require_preload();
    ddl::make_local(relation);
}

/// What old rows have in a new column. For statements from other nodes.
#[pg_extern]
fn set_missing_value(relation: pg_sys::Oid, name: &[u8], value: &[u8]) {
    require_preload();
    require_superuser("set the values of a new column");
    ddl::set_missing_value(relation, name, value);
}

/// Opens the cursor for a query of another node on a table. It runs with the rights of the table's owner.
#[pg_extern]
fn open_on_table(relation: pg_sys::Oid, query: &[u8]) {
    require_preload();
    require_superuser("read a table for another node");
    let query = parse::c_text(query);
    query_as_user::open_ours(Question { table: relation, query: &query, values: Values::Ours });
}

/// Its next rows as COPY writes them, about so many bytes or one row; none at the end. In SQL they are of type
/// `text`, whose values are made like these.
#[pg_extern]
fn fetch_from_table(relation: pg_sys::Oid, bytes: i32) -> Vec<u8> {
    require_superuser("read a table for another node");
    query_as_user::fetch(&query_as_user::Query::Ours(relation), bytes.unsigned_abs() as usize).0
}

/// Ends a session that another node has opened for a user, if it has one of the last connections.
#[pg_extern]
fn leave_last() {
    require_preload();
    require_superuser("take part in a statement for another node");
    session::leave_last_connections();
}

/// Where a sequence stands on this node alone, for another node.
#[pg_extern]
fn sequence_position(sequence: pg_sys::Oid) -> Option<String> {
    require_preload();
    require_superuser("read a sequence for another node");
    position_as_text(sequence)
}

/// This node's own part of a peer's change of an index CONCURRENTLY.
#[pg_extern]
fn index_step(statement: &[u8]) {
    require_preload();
    require_superuser("carry out steps for another node");
    let statement = statement.to_vec();
    pipe::outside_transaction(|| ddl::concurrently::perform(&statement));
}

/// Waits for this node's users of tables that another node is about to change.
#[pg_extern]
fn await_users(tables: &[u8]) {
    require_preload();
    require_superuser("wait for users of tables for another node");
    let tables = tables.to_vec();
    pipe::outside_transaction(|| ddl::lock_holders::await_users(&tables));
}

/// Has tables locked on this node for transactions of another one.
#[pg_extern]
fn lock_proxy() {
    require_preload();
    require_superuser("lock tables for another node");
    pipe::outside_transaction(ddl::lock_holders::serve_as_proxy);
}
