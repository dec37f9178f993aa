//! `ALTER TABLE ... DETACH PARTITION ... CONCURRENTLY`, in the server's own two steps on every node:
//! new queries leave the partition out, then it is detached, when no older query is left.
//!
//! The origin's server waits for older queries before it locks the partition. What it must not lock
//! before the other nodes' older queries are over, too: their rows could not come in. So a session of
//! this node holds a lock for which the server waits, until the other nodes are done.

use super::steps::{
    await_forgotten, forget_complete, is_complete, note_complete, transaction, wait_for_lockers,
};
use super::{Peers, UnderWay, queried_oids, replicate};
use crate::ddl::generated_names;
use crate::ddl::permission_checks::{Right, locked};
use crate::ddl::trusted_constraints::has_own_rows;
use crate::pg::parse::{elements, oids, tag};
use crate::pg::spi::Spi;
use crate::pg::{catalog, compat, inheritance, proc, sqlrun};
use crate::{report, sequences};
use mtm_logrep::ddl::Statement;
use pgrx::pg_sys::{self, AlterTableType, NodeTag};
use pgrx::{PgSqlErrorCode, ereport};
use std::ffi::{c_char, c_int};

#[pgrx::pg_guard]
unsafe extern "C-unwind" {
    /// `utils/partcache.h`.
    fn RelationGetPartitionQual(relation: pg_sys::Relation) -> *mut pg_sys::List;
    /// `catalog/pg_inherits.h`.
    fn find_inheritance_children(table: pg_sys::Oid, lock: pg_sys::LOCKMODE) -> *mut pg_sys::List;
}

/// Partitions that new queries leave out.
const LEFT_OUT: &str = "SELECT inhrelid FROM pg_catalog.pg_inherits WHERE inhdetachpending";

/// How often to look for the other session's lock, in microseconds.
const LOOK_US: u64 = 5_000;

/// What a statement does to a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// New queries leave it out.
    Leave,
    /// It is a table of its own.
    Finalize,
}

/// The step, if it is one, with the partitioned table and the partition.
///
/// # Safety
/// `stmt` is a statement of the parser.
pub(super) unsafe fn read(
    stmt: *const pg_sys::Node,
) -> Option<(Step, *const pg_sys::RangeVar, *const pg_sys::RangeVar)> {
    // SAFETY: read as what the tags say.
    unsafe {
        if tag(stmt) != NodeTag::T_AlterTableStmt {
            return None;
        }
        let stmt = &*stmt.cast::<pg_sys::AlterTableStmt>();
        let [command] = elements::<pg_sys::AlterTableCmd>(stmt.cmds)[..] else { return None };
        let part = (*command).def.cast::<pg_sys::PartitionCmd>();
        let step = match (*command).subtype {
            AlterTableType::AT_DetachPartition if (*part).concurrent => Step::Leave,
            AlterTableType::AT_DetachPartitionFinalize => Step::Finalize,
            _ => return None,
        };
        Some((step, stmt.relation, (*part).name))
    }
}

impl UnderWay {
    /// New queries leave the partition out here as soon as this transaction is committed.
    pub(super) fn detach(&mut self) {
        let query = "SELECT unnest(ARRAY[inhparent, inhrelid]) FROM pg_catalog.pg_inherits \
                     WHERE inhdetachpending AND xmin = pg_catalog.pg_current_xact_id()::xid";
        let [table, partition] = queried_oids(query)[..] else { return };
        refuse_hash_above(partition);
        let command = command(table, partition);

        self.peers = Peers::here(self.step(&command, b" FINALIZE"));
        while !is_complete(partition) {
            // That session may stand behind somebody who waits for this one. The server lets it go first if it
            // sees the whole circle.
            await_forgotten(table);
            self.peers.look();
            proc::wait(None, Some(LOOK_US));
            proc::check_interrupts();
        }
        replicate(self.step(&command, b" CONCURRENTLY"));
        sqlrun::with_snapshot(|| {
            generated_names::announce(0);
        });
        self.index = Some(catalog::qualified_name(partition));
        self.objects = [table, partition];
    }
}

/// The statement without its last word, with the names of now.
pub(super) fn command(table: pg_sys::Oid, partition: pg_sys::Oid) -> Vec<u8> {
    let (of, name) = (catalog::qualified_name(table), catalog::qualified_name(partition));
    [&b"ALTER TABLE "[..], &of, b" DETACH PARTITION ", &name].concat()
}

/// In a session of the origin's own: holds the lock for which the origin waits until all others have
/// done their part.
pub(super) fn hold_for_others(statement: Statement, table: pg_sys::Oid, partition: pg_sys::Oid) {
    // Nothing is left to wait for if another session has dropped it, or has done the last step.
    let leave = || {
        // SAFETY: a catalog look-up, which says no of what is gone.
        let is_part = unsafe { pg_sys::get_rel_relispartition(partition) };
        is_part.then(|| [&command(table, partition)[..], b" CONCURRENTLY"].concat())
    };
    transaction(|| {
        note_complete(table);
        // SAFETY: inside a transaction, whose end gives the lock back.
        unsafe { pg_sys::LockRelationOid(table, pg_sys::AccessShareLock as c_int) };
        note_complete(partition);
        forget_complete(table);
        if let Some(text) = leave() {
            Peers::begin(Statement { text, ..statement }).wait_for(leave);
        }
    });
}

/// On another node: waits for the queries that do not leave the partition out. `false` as long as
/// that step has not arrived.
pub(super) fn wait_for_queries(table: pg_sys::Oid, partition: pg_sys::Oid) -> bool {
    let arrived = transaction(|| queried_oids(LEFT_OUT)).contains(&partition);
    if arrived {
        // SAFETY: a variable of this process.
        let id = pg_sys::LockRelId { relId: table, dbId: unsafe { pg_sys::MyDatabaseId } };
        transaction(|| wait_for_lockers(&id, pg_sys::AccessExclusiveLock));
        // Who writes to the partition by its name could not commit once the origin has locked it.
        let id = pg_sys::LockRelId { relId: partition, ..id };
        transaction(|| wait_for_lockers(&id, pg_sys::ShareLock));
    }
    arrived
}

/// The first step on a peer: what `ATExecDetachPartition` does before its first commit.
///
/// # Safety
/// Names of the parser; a snapshot is active.
pub(super) unsafe fn leave_out(table: *const pg_sys::RangeVar, part: *const pg_sys::RangeVar) {
    let lock = pg_sys::ShareUpdateExclusiveLock as c_int;
    // SAFETY: both relations are open and locked meanwhile.
    unsafe {
        // Whoever owns the table may detach what belongs to others.
        let table = pg_sys::table_open(locked(table, lock, Right::Alter), pg_sys::NoLock as c_int);
        let part = pg_sys::table_openrv(part, lock);
        // Limits by hash name the table, which the partition is to do without: the server adds none.
        if mark((*table).rd_id, (*part).rd_id) != "h" {
            add_constraint(part);
        }
        pg_sys::CacheInvalidateRelcacheByRelid((*table).rd_id);
        refuse_own_children(part);
        pg_sys::table_close(part, pg_sys::NoLock as c_int);
        pg_sys::table_close(table, pg_sys::NoLock as c_int);
        pg_sys::CommandCounterIncrement();
    }
}

/// The server's ERROR if rows that the origin has not seen refer to the partition.
///
/// # Safety
/// It is open and locked.
unsafe fn refuse_own_children(part: pg_sys::Relation) {
    // SAFETY: as `ATDetachCheckNoForeignKeyRefs`; the partition's lock keeps the keys.
    unsafe {
        let keys = queried_oids(&format!(
            "SELECT pg_catalog.unnest(ARRAY[oid, conrelid, conindid]) FROM pg_catalog.pg_constraint \
             WHERE confrelid = {} AND contype = 'f' AND conparentid <> 0",
            (*part).rd_id.to_u32()
        ));
        for &[key, child, index] in keys.as_chunks().0 {
            if !inheritance::with_attached(child).into_iter().any(has_own_rows) {
                continue;
            }
            let mut trigger = pg_sys::Trigger {
                tgname: pg_sys::get_constraint_name(key),
                tgconstrrelid: (*part).rd_id,
                tgconstrindid: index,
                tgconstraint: key,
                ..Default::default()
            };
            let child = pg_sys::table_open(child, pg_sys::ShareLock as c_int);
            pg_sys::RI_PartitionRemove_Check(&raw mut trigger, child, part);
            pg_sys::table_close(child, pg_sys::NoLock as c_int);
        }
    }
}

/// Notes in the catalog that the partition is about to be detached. Returns by what the table is
/// partitioned, as the catalog has it.
fn mark(table: pg_sys::Oid, partition: pg_sys::Oid) -> String {
    let _superuser = sequences::Superuser::begin();
    let query = "UPDATE pg_catalog.pg_inherits SET inhdetachpending = true \
                 FROM pg_catalog.pg_partitioned_table \
                 WHERE inhparent = $1 AND inhrelid = $2 AND partrelid = $1 \
                 RETURNING partstrat::pg_catalog.text";
    let args = [table.into(), partition.into()];
    let marked =
        Spi::connect_mut(|client| client.update(query, None, &args)?.first().get::<String>(1));
    marked.ok().flatten().unwrap_or_else(|| {
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            "the partition was detached at the same time"
        );
    })
}

/// The partition keeps its limits as a CHECK constraint, unless it has such a one.
unsafe fn add_constraint(part: pg_sys::Relation) {
    // SAFETY: the partition is open and locked.
    unsafe {
        // Simplified, as on the origin: lists of values become one array, for example.
        let limits = RelationGetPartitionQual(part).cast();
        let limits = pg_sys::eval_const_expressions(core::ptr::null_mut(), limits).cast();
        if !pg_sys::PartConstraintImpliedByRelConstraint(part, limits) {
            let check = pg_sys::nodeToString(pg_sys::make_ands_explicit(limits).cast());
            add_check(part, check, core::ptr::null_mut());
        }
    }
}

/// Adds a constraint that holds already to a table and to its partitions, which inherit its `name`.
///
/// # Safety
/// The table is open and locked; `check` is an expression as the catalog has it, `name` null for the first table.
unsafe fn add_check(table: pg_sys::Relation, check: *mut c_char, name: *mut c_char) {
    // SAFETY: the caller's promise; partitions are locked when they are found, and closed as they were opened.
    unsafe {
        let mut constraint = pgrx::PgBox::<pg_sys::Constraint>::alloc_node(NodeTag::T_Constraint);
        constraint.contype = pg_sys::ConstrType::CONSTR_CHECK;
        constraint.conname = name;
        constraint.location = -1;
        constraint.initially_valid = true;
        constraint.skip_validation = true;
        compat::enforce(&mut constraint);
        constraint.cooked_expr = check;
        let list = pg_sys::lappend(core::ptr::null_mut(), constraint.into_pg().cast());
        let (none, is_own) = (core::ptr::null_mut(), name.is_null());
        let made =
            pg_sys::AddRelationNewConstraints(table, none, list, true, is_own, false, c"".as_ptr());
        pg_sys::CommandCounterIncrement();
        // If it was merged with one that was there, the partitions have that.
        let [made] = elements::<pg_sys::CookedConstraint>(made)[..] else { return };
        let lock = pg_sys::ShareUpdateExclusiveLock as c_int;
        for part in oids(find_inheritance_children((*table).rd_id, lock)) {
            let part = pg_sys::table_open(part, pg_sys::NoLock as c_int);
            add_check(part, check, (*made).name);
            pg_sys::table_close(part, pg_sys::NoLock as c_int);
        }
    }
}

/// The limits of a partition below one by hash name a table by its number, which is another one on each node.
fn refuse_hash_above(partition: pg_sys::Oid) {
    let query = format!(
        "SELECT oid FROM pg_constraint WHERE conrelid = {} AND xmin = pg_current_xact_id()::xid \
         AND strpos(conbin::text, ':funcid ' || 'satisfies_hash_partition'::regproc::oid || ' ') > 0",
        partition.to_u32()
    );
    if !queried_oids(&query).is_empty() {
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot detach a partition CONCURRENTLY from a table that is a part of a hash partition",
            "It would keep its limits as a constraint that differs between nodes.",
            "Use DETACH PARTITION without CONCURRENTLY.",
        );
    }
}

/// Before the last step: the server would wait for everybody who was there before, with the partition
/// locked. The origin has seen to it that nobody needs it.
pub(super) fn wait_for_nobody() {
    // Numbers wrap around, and leave out the first three.
    let before_all = compat::oldest_in_commit_log().checked_sub(1).filter(|xid| *xid >= 3);
    // SAFETY: the active snapshot is a copy, popped by who pushed it. With the lowest `xmin` it finds
    // those that were running in its lists, and nobody is older.
    unsafe { (*pg_sys::GetActiveSnapshot()).xmin = before_all.unwrap_or(u32::MAX).into() };
}
