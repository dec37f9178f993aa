//! REPLICA IDENTITY of tables without primary key.
//!
//! For such a table PostgreSQL logs neither the old key nor the old row of an UPDATE or DELETE:
//! checks for that exist only for tables in publications. Nobody could tell which row was meant. So
//! each table that nothing else identifies gets REPLICA IDENTITY FULL, on every node by itself,
//! right after the statement that made it so, which is the same statement on every node. When it has
//! a key, it gets back what it had: its whole old rows need not be logged any more. What a user
//! wanted stays; `mtm.full_identities` tells the two apart.

use crate::ddl::publications;
use crate::pg::parse::look_up;
use crate::pg::spi::Spi;
use crate::pg::sweep::Sweep;
use crate::pg::{catalog, compat, parse};
use crate::sequences::Superuser;
use pgrx::datum::DatumWithOid;
use pgrx::pg_sys::{self, NodeTag};

use super::types;

/// What is to be done about the rows of a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Need {
    Nothing,
    /// Only the whole row tells which one is meant.
    WholeRow,
    /// There is a key, and whole rows are logged nevertheless.
    Key,
}

/// Gives a permanent table without usable identity REPLICA IDENTITY FULL, and takes that back when
/// there is a key. True for the former: the user is to be warned then. A table with identity NOTHING
/// is left as it is, because that was asked for.
///
/// # Safety
/// Inside a transaction; no statement of this session is using the table.
pub unsafe fn ensure_replica_identity(relid: pg_sys::Oid) -> bool {
    // SAFETY: a lock that stops writers, as long as they could still log without the old row.
    unsafe {
        let rel = pg_sys::try_table_open(relid, pg_sys::AccessShareLock as i32);
        if rel.is_null() {
            return false;
        }
        let need = need(rel);
        pg_sys::table_close(rel, pg_sys::AccessShareLock as i32);
        let identity = match need {
            Need::WholeRow => pg_sys::REPLICA_IDENTITY_FULL,
            Need::Key if is_ours(relid) => pg_sys::REPLICA_IDENTITY_DEFAULT,
            Need::Key | Need::Nothing => return false,
        };
        pg_sys::LockRelationOid(relid, pg_sys::ShareRowExclusiveLock as i32);
        mark(relid, identity);
        pg_sys::CommandCounterIncrement();
        match need {
            Need::WholeRow => remember(relid),
            _ => forget(relid),
        }
        need == Need::WholeRow
    }
}

/// Gives every table back the identity that it had before it was a cluster's, unless a publication has come to rely on this one:
/// the server would refuse to update or delete its rows.
pub fn restore_identities() {
    for table in given_identities() {
        // SAFETY: inside a transaction; locked as in `ensure_replica_identity`.
        unsafe {
            pg_sys::LockRelationOid(table, pg_sys::ShareRowExclusiveLock as i32);
            if !has_published_changes(table) {
                mark(table, pg_sys::REPLICA_IDENTITY_DEFAULT);
                pg_sys::CommandCounterIncrement();
            }
        }
        forget(table);
    }
}

/// Whether updates or deletions of a table's rows are published.
///
/// # Safety
/// It is locked.
unsafe fn has_published_changes(table: pg_sys::Oid) -> bool {
    let mut published = pg_sys::PublicationDesc::default();
    // SAFETY: the caller's promise; it may have gone before that. The server fills our variable.
    unsafe {
        let rel = pg_sys::try_table_open(table, pg_sys::NoLock as i32);
        if !rel.is_null() {
            pg_sys::RelationBuildPublicationDesc(rel, &raw mut published);
            pg_sys::table_close(rel, pg_sys::NoLock as i32);
        }
    }
    published.pubactions.pubupdate || published.pubactions.pubdelete
}

/// # Safety
/// `rel` is open.
unsafe fn need(rel: pg_sys::Relation) -> Need {
    // SAFETY: the caller's promise.
    unsafe {
        let class = &*(*rel).rd_rel;
        let kind = class.relkind as u8;
        if (kind != pg_sys::RELKIND_RELATION && kind != pg_sys::RELKIND_MATVIEW)
            || class.relpersistence as u8 != pg_sys::RELPERSISTENCE_PERMANENT
            || types::is_built_in((*rel).rd_id)
        {
            return Need::Nothing;
        }
        match class.relreplident as u8 {
            pg_sys::REPLICA_IDENTITY_DEFAULT | pg_sys::REPLICA_IDENTITY_INDEX
                if pg_sys::RelationGetReplicaIndex(rel) == pg_sys::InvalidOid =>
            {
                Need::WholeRow
            }
            pg_sys::REPLICA_IDENTITY_FULL
                if compat::primary_key_index(rel) != pg_sys::InvalidOid =>
            {
                Need::Key
            }
            _ => Need::Nothing,
        }
    }
}

/// Before a statement: the identity that a user chooses for a table is not ours any more.
///
/// # Safety
/// `stmt` is a utility statement.
pub unsafe fn user_chooses(stmt: *const pg_sys::Node) {
    // SAFETY: an ALTER TABLE has a list of commands; it looks for the table itself in a moment.
    unsafe {
        if parse::tag(stmt) != NodeTag::T_AlterTableStmt {
            return;
        }
        let alter = stmt.cast::<pg_sys::AlterTableStmt>();
        let chooses = |command: *mut pg_sys::AlterTableCmd| {
            (*command).subtype == pg_sys::AlterTableType::AT_ReplicaIdentity
        };
        if parse::elements((*alter).cmds).into_iter().any(chooses) {
            let table = look_up((*alter).relation);
            if crate::pg::rights::owns(table) && is_ours(table) {
                forget(table);
            }
        }
    }
}

/// Whether the identity of a table is full because we made it so. Not by a query: a SERIALIZABLE transaction that reads the
/// list would conflict with all others that make tables.
fn is_ours(relid: pg_sys::Oid) -> bool {
    let Some(list) = catalog::own_table(b"full_identities") else { return false };
    let index = catalog::find(b"mtm", b"full_identities_pkey");
    // SAFETY: inside a transaction; the list's first column is the table, and so is the index's. The snapshot is a
    // constant of the server.
    unsafe {
        let snapshot = &raw mut pg_sys::SnapshotSelfData;
        catalog::scan(list, index, [(1, relid)], snapshot, |_| true)
    }
}

/// The tables that have REPLICA IDENTITY FULL from us.
pub fn given_identities() -> Vec<pg_sys::Oid> {
    if !has_list() {
        return Vec::new();
    }
    let query = "SELECT f.relation FROM mtm.full_identities f \
                 JOIN pg_catalog.pg_class c ON c.oid = f.relation WHERE c.relreplident = 'f'";
    let tables = Spi::connect(|client| {
        client.select(query, None, &[])?.map(|row| row.get(1)).collect::<Result<Vec<_>, _>>()
    });
    let tables = tables.unwrap_or_else(|e: pgrx::spi::Error| pgrx::error!("identities: {e}"));
    tables.into_iter().flatten().collect()
}

thread_local! {
    static SWEEP: Sweep = Sweep::default();
}

fn remember(relid: pg_sys::Oid) {
    if SWEEP.with(Sweep::is_due) {
        let dropped = "DELETE FROM mtm.full_identities WHERE relation IN \
                       (SELECT f.relation FROM mtm.full_identities f WHERE NOT EXISTS \
                       (SELECT FROM pg_catalog.pg_class c WHERE c.oid = f.relation) \
                       FOR UPDATE SKIP LOCKED)";
        write(dropped, &[]);
    }
    if !is_ours(relid) {
        write("INSERT INTO mtm.full_identities VALUES ($1)", &[relid.into()]);
    }
}

fn forget(relid: pg_sys::Oid) {
    write("DELETE FROM mtm.full_identities WHERE relation = $1", &[relid.into()]);
}

/// Before version 1.1 of the extension there is no list, and no identity is taken back.
fn has_list() -> bool {
    catalog::own_table(b"full_identities").is_some()
}

/// Inserts rows into the list or deletes some.
fn write(query: &str, args: &[DatumWithOid<'_>]) {
    publications::unseen(|| run(query, args));
}

/// Runs a query on the list; returns how many rows it was about.
fn run(query: &str, args: &[DatumWithOid<'_>]) -> usize {
    if !has_list() {
        return 0;
    }
    let _superuser = Superuser::begin();
    let rows = Spi::connect_mut(|client| client.update(query, None, args).map(|rows| rows.len()));
    rows.unwrap_or_else(|e| pgrx::error!("replica identities: {e}"))
}

/// # Safety
/// The table exists and is locked.
unsafe fn mark(relid: pg_sys::Oid, identity: u8) {
    // SAFETY: a catalog update as ALTER TABLE does it; it invalidates the table's cache entry.
    unsafe {
        let lock = pg_sys::RowExclusiveLock as i32;
        let catalog = pg_sys::table_open(pg_sys::RelationRelationId, lock);
        let cache = pg_sys::SysCacheIdentifier::RELOID as i32;
        let tuple = pg_sys::SearchSysCacheCopy(
            cache,
            pg_sys::Datum::from(relid),
            pg_sys::Datum::from(0),
            pg_sys::Datum::from(0),
            pg_sys::Datum::from(0),
        );
        if !tuple.is_null() {
            let class = pg_sys::GETSTRUCT(tuple).cast::<pg_sys::FormData_pg_class>();
            (*class).relreplident = identity as core::ffi::c_char;
            let mut tid = (*tuple).t_self;
            pg_sys::CatalogTupleUpdate(catalog, &mut tid, tuple);
            pg_sys::heap_freetuple(tuple);
        }
        pg_sys::table_close(catalog, lock);
    }
}
