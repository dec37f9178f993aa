//! Updates and deletes in tables without a replica identity, on a node that is the only member.
//!
//! The log does not say which rows they were. Otherwise the peers refuse the transaction for that; here it would be committed,
//! and no node that is away could get past it.

use crate::pg::parse::{elements, tag};
use crate::pg::{shmem, sqlrun, xact};
use crate::{ddl, report};
use core::cell::RefCell;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, CmdType, NodeTag};

static mut PREVIOUS: pg_sys::ExecutorEnd_hook_type = None;

// Without a guard.
unsafe extern "C-unwind" {
    fn standard_ExecutorEnd(desc: *mut pg_sys::QueryDesc);
}

thread_local! {
    /// The first (sub)transaction that has done so, and the table. No later one outlasts its rollback.
    static FIRST: RefCell<Option<(pg_sys::TransactionId, String)>> = const { RefCell::new(None) };
}

/// Installs the hook. Only in `_PG_init` under `shared_preload_libraries`.
pub fn init() {
    // SAFETY: at library load nothing runs beside us.
    unsafe {
        PREVIOUS = pg_sys::ExecutorEnd_hook;
        pg_sys::ExecutorEnd_hook = Some(end);
    }
}

/// A plain frame: errors pass through it as they are.
unsafe extern "C-unwind" fn end(desc: *mut pg_sys::QueryDesc) {
    // SAFETY: the server's argument.
    unsafe {
        if !(*(*desc).plannedstmt).resultRelations.is_null() {
            note(desc);
        }
        PREVIOUS.unwrap_or(standard_ExecutorEnd)(desc);
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn note(desc: *mut pg_sys::QueryDesc) {
    // SAFETY: the query has not ended, so its tables are open. What changes rows is at its top, or in that list.
    unsafe {
        let (estate, top) = (&*(*desc).estate, (*desc).planstate);
        let mut changing = elements::<pg_sys::ModifyTableState>(estate.es_auxmodifytables);
        // Rows are counted only at the top, and not for what a rule has added.
        let is_idle = (*(*desc).plannedstmt).canSetTag && estate.es_processed == 0;
        if tag(top) == NodeTag::T_ModifyTableState && !is_idle {
            changing.push(top.cast());
        }
        let mut tables = changing.into_iter().flat_map(|state| with_old_rows(&*state));
        if let Some(found) = tables.find(|one| lacks_identity(*one))
            && table().is_none()
        {
            let name = sqlrun::relation_name((*found).rd_id);
            FIRST.set(Some((pg_sys::GetCurrentTransactionIdIfAny(), name)));
        }
    }
}

/// The tables in which a part of a query may have updated or deleted rows.
///
/// # Safety
/// Its query has run, and has not ended.
unsafe fn with_old_rows(state: &pg_sys::ModifyTableState) -> Vec<pg_sys::Relation> {
    // SAFETY: the caller's promise; it has so many tables, and the query lists the partitions that have got new rows.
    unsafe {
        let on_conflict = (*state.ps.plan.cast::<pg_sys::ModifyTable>()).onConflictAction;
        let mut routed = match state.operation {
            CmdType::CMD_INSERT if on_conflict == pg_sys::OnConflictAction::ONCONFLICT_UPDATE => {
                elements::<pg_sys::ResultRelInfo>(
                    (*state.ps.state).es_tuple_routing_result_relations,
                )
            }
            CmdType::CMD_UPDATE | CmdType::CMD_DELETE => Vec::new(),
            CmdType::CMD_MERGE if state.mt_merge_updated + state.mt_merge_deleted > 0.0 => {
                Vec::new()
            }
            _ => return Vec::new(),
        };
        routed.retain(|info| (**info).ri_RootResultRelInfo == state.rootResultRelInfo);
        let planned = (0..state.mt_nrels as usize).map(|at| state.resultRelInfo.add(at));
        planned.chain(routed).map(|info| (*info).ri_RelationDesc).collect()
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
