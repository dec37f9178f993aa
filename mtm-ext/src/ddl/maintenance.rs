//! CLUSTER and VACUUM FULL write one node's files anew. What they change in the catalog meanwhile is for all nodes:
//! the mark on the index by which a table is clustered, and invalid indexes that are valid afterwards.

use super::captured::{Before, Captured, Mark, Name};
use super::concurrently::{
    announce_repaired, invalid_indexes, invalid_where, queried_oids, replicate,
};
use super::permission_checks::{Right, has, locked};
use super::{applying, context, temporary_dependencies};
use crate::pg::parse::{bytes, elements, look_up, quoted, tag};
use crate::pg::{catalog, session, wal, walscan};
use mtm_logrep::ddl::{Flags, Rows};
use mtm_node::protocol::Protocol;
use pgrx::pg_sys::{self, NodeTag, Oid};
use pgrx::{PgSqlErrorCode, ereport};

#[pgrx::pg_guard]
unsafe extern "C-unwind" {
    /// `commands/cluster.h`.
    fn mark_index_clustered(table: pg_sys::Relation, index: Oid, is_internal: bool);
}

/// The lock of `ALTER TABLE ... CLUSTER ON`.
const LOCK: i32 = pg_sys::ShareUpdateExclusiveLock.cast_signed();

/// VACUUM calls no page visible to all while the record of a commit on it is not durable, and ours are flushed late.
///
/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(super) unsafe fn flush_for_vacuum(stmt: *const pg_sys::Node) {
    // SAFETY: the caller's promise; a question to the server.
    if unsafe { tag(stmt) == NodeTag::T_VacuumStmt && !pg_sys::RecoveryInProgress() } {
        walscan::flush_before(wal::inserted());
    }
}

/// Before a statement that acts on this node: what may be left to say after it.
///
/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(super) unsafe fn before(stmt: *const pg_sys::Node) -> Option<Captured> {
    // SAFETY: the caller's promise.
    let (tables, marked) = unsafe { rewritten(stmt) }?;
    // An older release would write its own table anew.
    if !session::writes(Protocol::THIRD) {
        return None;
    }
    let before =
        Before { invalid: invalid_of(&tables), marks: marked.map(|table| (table, marks(table))) };
    (!before.invalid.is_empty() || marked.is_some()).then_some(Captured::Maintained(before))
}

/// Whether a statement that acts on this node may make an index valid that is invalid on all.
///
/// # Safety
/// As [`before`].
pub(super) unsafe fn may_validate(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: the caller's promise; it is read as what its tag says.
    unsafe {
        match tag(stmt) {
            NodeTag::T_ReindexStmt => !invalid_indexes(stmt.cast()).is_empty(),
            _ => rewritten(stmt).is_some_and(|(tables, _)| !invalid_of(&tables).is_empty()),
        }
    }
}

/// Whether a CLUSTER or a REINDEX is going to ask all nodes for its commit, while it has its table locked.
///
/// # Safety
/// One of these, which is about to run.
pub(super) unsafe fn commits_with_locks(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: the caller's promise; it is read as what its tag says. Look-ups that give 0 for what is missing.
    unsafe {
        let marks_anew = |table: Oid| {
            let name = (*stmt.cast::<pg_sys::ClusterStmt>()).indexname;
            let index = pg_sys::get_relname_relid(name, pg_sys::get_rel_namespace(table));
            pg_sys::get_rel_relkind(index) as u8 == pg_sys::RELKIND_INDEX
                && !pg_sys::get_index_isclustered(index)
        };
        let is_concurrent = tag(stmt) == NodeTag::T_ReindexStmt
            && elements::<pg_sys::DefElem>((*stmt.cast::<pg_sys::ReindexStmt>()).params)
                .into_iter()
                .any(|param| {
                    bytes((*param).defname) == b"concurrently" && pg_sys::defGetBoolean(param)
                });
        !is_concurrent
            && session::writes(Protocol::THIRD)
            && (rewritten(stmt).and_then(|(_, marked)| marked).is_some_and(marks_anew)
                || may_validate(stmt))
    }
}

/// The tables that CLUSTER or VACUUM FULL names, and the one of them whose index it marks.
unsafe fn rewritten(stmt: *const pg_sys::Node) -> Option<(Vec<Oid>, Option<Oid>)> {
    // SAFETY: each arm reads the node as what its tag says.
    unsafe {
        match tag(stmt) {
            NodeTag::T_ClusterStmt => {
                let stmt = &*stmt.cast::<pg_sys::ClusterStmt>();
                let table = (!stmt.relation.is_null()).then(|| look_up(stmt.relation));
                Some((Vec::from_iter(table), table.filter(|_| !stmt.indexname.is_null())))
            }
            NodeTag::T_VacuumStmt => {
                let stmt = &*stmt.cast::<pg_sys::VacuumStmt>();
                let options = elements::<pg_sys::DefElem>(stmt.options);
                options.into_iter().find(|option| bytes((**option).defname) == b"full")?;
                let tables = elements::<pg_sys::VacuumRelation>(stmt.rels).into_iter();
                Some((tables.map(|table| look_up((*table).relation)).collect(), None))
            }
            _ => None,
        }
    }
}

/// The invalid indexes that this user may rebuild: of these tables, or of all if there are none.
fn invalid_of(tables: &[Oid]) -> Vec<Name> {
    let within = match tables {
        [] => "true".to_owned(),
        _ => tables.iter().map(|table| of_table(*table)).collect::<Vec<_>>().join(" OR "),
    };
    let invalid = invalid_where(&format!("({within})"));
    // SAFETY: a variable of this process.
    let user = unsafe { pg_sys::GetUserId() };
    let invalid = invalid.into_iter().filter(|index| has(*index, Right::Rebuild, user));
    invalid.map(catalog::names).collect()
}

/// The condition that an index belongs to a table or to one of its partitions. Takes no lock: the statement may
/// be one that skips what is locked.
fn of_table(table: Oid) -> String {
    format!(
        "indrelid IN (WITH RECURSIVE parts(part) AS (SELECT {}::oid UNION SELECT inhrelid \
         FROM pg_inherits JOIN parts ON inhparent = part) SELECT part FROM parts)",
        table.to_u32()
    )
}

fn marks(table: Oid) -> Vec<Mark> {
    let found = queried_oids(&format!(
        "SELECT unnest(ARRAY[indexrelid, oidin(xidout(xmin))]) FROM pg_index \
         WHERE indisclustered AND indexrelid >= 16384 AND {}",
        of_table(table)
    ));
    found.as_chunks().0.to_vec()
}

/// The statement has run. Partitions were done in transactions of their own, and are not locked any more.
pub(super) fn after(before: Before) {
    announce_repaired(before.invalid);
    let Some((table, known)) = before.marks else { return };
    announce(marks(table).into_iter().filter(|mark| !known.contains(mark)));
}

/// Before a commit, which may be that of one partition: the statement can fail at the next one.
pub(crate) fn before_commit() {
    let Some(table) = super::statement_stack::clustered() else { return };
    // SAFETY: inside a transaction, which is to see what it has written.
    let own = unsafe {
        pg_sys::CommandCounterIncrement();
        pg_sys::GetTopTransactionIdIfAny().into_inner()
    };
    announce(marks(table).into_iter().filter(|[_, writer]| writer.to_u32() == own));
}

fn announce(marks: impl Iterator<Item = Mark>) {
    for [index, _] in marks {
        // SAFETY: a lock of this transaction, and look-ups that say no of what is gone.
        let table = unsafe {
            let table = pg_sys::IndexGetRelation(index, true);
            if table == pg_sys::InvalidOid || !has(table, Right::Refresh, pg_sys::GetUserId()) {
                continue;
            }
            pg_sys::LockRelationOid(table, LOCK);
            pg_sys::LockRelationOid(index, LOCK);
            if pg_sys::IndexGetRelation(index, true) != table
                || !pg_sys::get_index_isclustered(index)
            {
                continue;
            }
            table
        };
        let is_here_only =
            |relation| temporary_dependencies::is_temporary(pg_sys::RelationRelationId, relation);
        if !is_here_only(table) && !is_here_only(index) {
            let (table, index) = (catalog::qualified_name(table), quoted(&catalog::names(index).1));
            let text = [&b"CLUSTER "[..], &table, b" USING ", &index].concat();
            replicate(context::statement(text, Rows::Ordinary, Flags::NONE));
        }
    }
}

/// On a peer: marks the index and leaves the table as it is; `false` if the statement is no CLUSTER. Not by
/// `ALTER TABLE ... CLUSTER ON`, which is for owners only.
///
/// # Safety
/// `stmt` is a statement of the parser.
pub(super) unsafe fn apply(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: read as what its tag says; the table is locked while it is open.
    unsafe {
        if tag(stmt) != NodeTag::T_ClusterStmt {
            return false;
        }
        let stmt = &*stmt.cast::<pg_sys::ClusterStmt>();
        if stmt.indexname.is_null() {
            return true;
        }
        let table = locked(stmt.relation, LOCK, Right::Refresh);
        let index = pg_sys::get_relname_relid(stmt.indexname, pg_sys::get_rel_namespace(table));
        if pg_sys::IndexGetRelation(index, true) == table && pg_sys::get_index_isvalid(index) {
            let table = pg_sys::table_open(table, pg_sys::NoLock.cast_signed());
            mark_index_clustered(table, index, true);
            pg_sys::table_close(table, pg_sys::NoLock.cast_signed());
            pg_sys::CommandCounterIncrement();
        } else if !applying::replays() {
            let name = String::from_utf8_lossy_owned(bytes(stmt.indexname));
            ereport!(
                ERROR,
                PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
                format!("the table has no valid index \"{name}\" on this node")
            );
        }
    }
    true
}
