//! Test suites empty every table that they find. The extension's own keep their rows: without these a node would take its
//! share of a sequence for the user's definition, and differ from the others.

use super::local_tables::is_bookkeeping;
use crate::pg::parse::{bytes, elements, look_up};
use crate::pg::{rights, session, spi};
use crate::report;
use pgrx::pg_sys::{self, NodeTag, Oid};

/// Whether a statement is to leave this table alone; the client is told. Ordinary roles get an ERROR later.
fn is_spared(table: Oid) -> bool {
    let is = !spi::is_running()
        && !session::is_admin()
        && rights::is_superuser(rights::User::current().role())
        && is_bookkeeping(table);
    if is {
        // SAFETY: a cache look-up inside a transaction; a copy.
        let name = unsafe { bytes(pg_sys::get_rel_name(table)) };
        let name = String::from_utf8_lossy(&name);
        report::notice(format!("table \"mtm.{name}\" belongs to multimaster, skipping"));
    }
    is
}

/// Lets a DELETE, also within WITH, find no rows in such a table.
///
/// # Safety
/// The query has been started.
pub(crate) unsafe fn spare_from_delete(desc: *const pg_sys::QueryDesc) {
    const unsafe extern "C-unwind" fn no_row(
        _: *mut pg_sys::PlanState,
    ) -> *mut pg_sys::TupleTableSlot {
        core::ptr::null_mut()
    }
    // SAFETY: the caller's promise; a node is read as what its tag says, and has an open table.
    unsafe {
        let within_with = elements::<pg_sys::PlanState>((*(*desc).estate).es_auxmodifytables);
        for plan in within_with.into_iter().chain([(*desc).planstate]) {
            let writer = plan.cast::<pg_sys::ModifyTableState>();
            if (*plan).type_ == NodeTag::T_ModifyTableState
                && (*writer).operation == pg_sys::CmdType::CMD_DELETE
                && is_spared((*(*(*writer).resultRelInfo).ri_RelationDesc).rd_id)
            {
                pg_sys::ExecSetExecProcNode((*plan).lefttree, Some(no_row));
            }
        }
    }
}

/// A TRUNCATE without such tables. It may name none at all then, which the server takes.
///
/// # Safety
/// It is one, and about to run.
#[pgrx::pg_guard]
pub(crate) unsafe extern "C-unwind" fn spare_from_truncate(
    given: *mut pg_sys::PlannedStmt,
) -> *mut pg_sys::PlannedStmt {
    // SAFETY: the caller's promise. The statement may be a cached one, so only a copy is changed.
    unsafe {
        let named = (*(*given).utilityStmt.cast::<pg_sys::TruncateStmt>()).relations;
        let mut others = elements::<pg_sys::RangeVar>(named);
        others.retain(|name| !is_spared(look_up(*name)));
        if others.len() == pg_sys::list_length(named) as usize {
            return given;
        }
        let copy = pg_sys::copyObjectImpl(given.cast()).cast::<pg_sys::PlannedStmt>();
        let append = |list, name: *mut pg_sys::RangeVar| pg_sys::lappend(list, name.cast());
        (*(*copy).utilityStmt.cast::<pg_sys::TruncateStmt>()).relations =
            others.into_iter().fold(core::ptr::null_mut(), append);
        copy
    }
}
