//! Updates and deletes in tables without a replica identity, on a node that is the only member.
//!
//! The log does not say which rows they were. Otherwise the peers refuse the transaction for that; here it would be committed,
//! and no node that is away could get past it.

use crate::pg::parse::{elements, tag};
use crate::pg::{shmem, sqlrun, xact};
use crate::transaction::commit_record;
use crate::{ddl, report};
use core::cell::RefCell;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys;

thread_local! {
    /// The first (sub)transaction that has done so, and the table. No later one outlasts its rollback.
    static FIRST: RefCell<Option<(pg_sys::TransactionId, String)>> = const { RefCell::new(None) };
}

/// Before a query that writes is ended.
#[pgrx::pg_guard]
pub(super) unsafe extern "C-unwind" fn note_query(desc: *mut pg_sys::QueryDesc) {
    // SAFETY: the query has not ended, so the tables in these lists are open. The plan of an INSERT is of this kind.
    unsafe {
        let (estate, plan) = (&*(*desc).estate, &*(*desc).plannedstmt);
        let only_inserts = plan.commandType == pg_sys::CmdType::CMD_INSERT
            && !plan.hasModifyingCTE
            && tag(plan.planTree) == pg_sys::NodeTag::T_ModifyTable
            && (*plan.planTree.cast::<pg_sys::ModifyTable>()).onConflictAction
                != pg_sys::OnConflictAction::ONCONFLICT_UPDATE;
        if !only_inserts {
            let lists =
                [estate.es_opened_result_relations, estate.es_tuple_routing_result_relations];
            let tables = lists.into_iter().flat_map(|list| elements::<pg_sys::ResultRelInfo>(list));
            tables.for_each(|info| note((*info).ri_RelationDesc));
        }
    }
}

/// A subscription changes rows without queries.
fn note_subscription() {
    for table in xact::row_locked_relations().into_iter().filter(|one| xact::is_logged_table(*one))
    {
        // SAFETY: it exists and is locked; closed as it was opened.
        unsafe {
            let open = pg_sys::table_open(table, pg_sys::NoLock as i32);
            note(open);
            pg_sys::table_close(open, pg_sys::NoLock as i32);
        }
    }
}

/// # Safety
/// The table is open.
unsafe fn note(written: pg_sys::Relation) {
    // SAFETY: the caller's promise.
    unsafe {
        if lacks_identity(written) && has_lost_rows(written) && table().is_none() {
            let name = sqlrun::relation_name((*written).rd_id);
            FIRST.set(Some((pg_sys::GetCurrentTransactionIdIfAny(), name)));
        }
    }
}

/// Whether this transaction has updated or deleted rows of it, by the server's statistics. Without `track_counts` it may have.
///
/// # Safety
/// The table is open.
unsafe fn has_lost_rows(table: pg_sys::Relation) -> bool {
    // SAFETY: the caller's promise. As the server finds the counts before it adds to them.
    unsafe {
        if !(*table).pgstat_enabled {
            return true;
        }
        if (*table).pgstat_info.is_null() {
            pg_sys::pgstat_assoc_relation(table);
        }
        (*(*table).pgstat_info).trans.as_ref().is_some_and(|rows| {
            rows.tuples_updated
                + rows.tuples_deleted
                + rows.updated_pre_truncdrop
                + rows.deleted_pre_truncdrop
                > 0
        })
    }
}

/// # Safety
/// The table is open.
unsafe fn lacks_identity(table: pg_sys::Relation) -> bool {
    // SAFETY: the caller's promise.
    unsafe {
        (*(*table).rd_rel).relreplident as u8 != pg_sys::REPLICA_IDENTITY_FULL
            && (*(*table).rd_rel).relkind as u8 != pg_sys::RELKIND_PARTITIONED_TABLE
            && pg_sys::RelationGetReplicaIndex(table) == pg_sys::InvalidOid
            && !super::types::is_built_in((*table).rd_id)
            && ddl::replicates()
            // Each node executes its script by itself.
            && (!ddl::within_extension() || ddl::within_sent_query())
            && xact::is_logged_table((*table).rd_id)
            && !ddl::is_local((*table).rd_id)
    }
}

/// Such a table in which the running transaction may have done so.
pub fn table() -> Option<String> {
    FIRST.with_borrow_mut(|first| {
        // SAFETY: reads the state of this process' transaction.
        first.take_if(|(by, _)| unsafe { !pg_sys::TransactionIdIsCurrentTransactionId(*by) });
        first.as_ref().map(|(_, name)| name.clone())
    })
}

/// When the members of a commit are known: an ERROR if there is such a table, and all other nodes are away.
pub fn refuse_if_alone() {
    if commit_record::has_origin() {
        note_subscription();
    }
    if let Some(name) = table()
        && shmem::other_members().is_empty()
        && !shmem::header().peers_set().is_empty()
    {
        report::error(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!(
                "cannot replicate updates and deletes in table \"{name}\", which has no replica identity"
            ),
            "A node that is away could not find these rows when it returns.",
            "Use ALTER TABLE ... REPLICA IDENTITY DEFAULT.",
        );
    }
}
