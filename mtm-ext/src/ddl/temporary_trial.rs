//! A trial run finds temporary objects that a statement needs.
//!
//! Whether a permanent object that is about to be created needs a temporary one: its arguments,
//! columns, expressions or queries may lead there in many ways, and the server finds them all. So
//! the statement is tried out first and undone; what it has noted as needed tells.
//!
//! Only sessions that have something temporary pay for it.

use super::temporary_dependencies;
use crate::pg::parse::tag;
use crate::report;
use core::panic::AssertUnwindSafe;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, NodeTag};
use std::ffi::CStr;

/// Whether the object that this statement creates needs something temporary.
///
/// # Safety
/// `stmt` is a utility statement that was not executed yet, `text` its text.
pub(super) unsafe fn needs_temporary(stmt: *mut pg_sys::Node, text: &CStr) -> bool {
    // SAFETY: the caller's promise.
    if !unsafe { creates_object(stmt) } || !may_have_temporary(text) {
        return false;
    }
    // SAFETY: inside a transaction; the memory context and the resource owner are put back below.
    let (context, owner) = unsafe {
        let before = (pg_sys::CurrentMemoryContext, pg_sys::CurrentResourceOwner);
        pg_sys::BeginInternalSubTransaction(core::ptr::null());
        pg_sys::MemoryContextSwitchTo(before.0);
        before
    };
    // SAFETY: as the caller promises.
    let attempt = AssertUnwindSafe(|| unsafe {
        let next = pg_sys::GetNewObjectId();
        attempt(stmt, text).then(|| match replaces(stmt) {
            true => temporary_dependencies::replaced(next),
            false => Vec::new(),
        })
    });
    // Whatever is wrong with the statement is said when it is executed in earnest, except that it
    // is to end.
    let needs = pgrx::PgTryBuilder::new(|| Ok({ attempt }()))
        .catch_when(PgSqlErrorCode::ERRCODE_QUERY_CANCELED, |canceled| Err(Box::new(canceled)))
        .catch_others(|_| Ok(None))
        .execute();
    // SAFETY: ends what was begun above, also after an error.
    unsafe {
        pg_sys::RollbackAndReleaseCurrentSubTransaction();
        pg_sys::MemoryContextSwitchTo(context);
        pg_sys::CurrentResourceOwner = owner;
    }
    let Some(replaced) = needs.unwrap_or_else(|canceled| canceled.rethrow()) else { return false };
    // Whatever needs it would pass for temporary here, and be changed on this node alone.
    // SAFETY: the caller's promise.
    if unsafe { makes_view_of_table(stmt) }
        || replaced
            .into_iter()
            .any(|(class, old)| !temporary_dependencies::is_temporary(class, old))
    {
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot replace what all nodes have by something that needs a temporary object",
            "The other nodes do not have temporary objects.",
            "Drop it first, or give the new one another name.",
        );
    }
    true
}

/// Whether it is a rule ON SELECT, by which version 15 turns a table into a view.
unsafe fn makes_view_of_table(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: the node is read as what its tag says.
    unsafe {
        tag(stmt) == NodeTag::T_RuleStmt
            && (*stmt.cast::<pg_sys::RuleStmt>()).event == pg_sys::CmdType::CMD_SELECT
    }
}

/// Whether a statement says OR REPLACE.
unsafe fn replaces(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: each arm reads the node as what its tag says.
    unsafe {
        match tag(stmt) {
            NodeTag::T_CreateFunctionStmt => (*stmt.cast::<pg_sys::CreateFunctionStmt>()).replace,
            NodeTag::T_CreateTransformStmt => (*stmt.cast::<pg_sys::CreateTransformStmt>()).replace,
            NodeTag::T_CreateTrigStmt => (*stmt.cast::<pg_sys::CreateTrigStmt>()).replace,
            NodeTag::T_DefineStmt => (*stmt.cast::<pg_sys::DefineStmt>()).replace,
            NodeTag::T_RuleStmt => (*stmt.cast::<pg_sys::RuleStmt>()).replace,
            NodeTag::T_ViewStmt => (*stmt.cast::<pg_sys::ViewStmt>()).replace,
            _ => false,
        }
    }
}

/// Executes the statement quietly and without its event triggers, and looks at what it did.
unsafe fn attempt(stmt: *mut pg_sys::Node, text: &CStr) -> bool {
    // SAFETY: the statement may scribble on its tree, so it gets a copy. An error ends the nest
    // level, with the subtransaction.
    unsafe {
        let level = pg_sys::NewGUCNestLevel();
        let quiet = pg_sys::GucAction::GUC_ACTION_SAVE;
        pg_sys::set_config_option(
            c"client_min_messages".as_ptr(),
            c"error".as_ptr(),
            pg_sys::GucContext::PGC_USERSET,
            pg_sys::GucSource::PGC_S_SESSION,
            quiet,
            true,
            0,
            false,
        );
        let mut plan = pgrx::PgBox::<pg_sys::PlannedStmt>::alloc_node(NodeTag::T_PlannedStmt);
        plan.commandType = pg_sys::CmdType::CMD_UTILITY;
        plan.utilityStmt = pg_sys::copyObjectImpl(stmt.cast()).cast();
        plan.stmt_location = -1;
        pg_sys::standard_ProcessUtility(
            plan.as_ptr(),
            text.as_ptr(),
            false,
            pg_sys::ProcessUtilityContext::PROCESS_UTILITY_SUBCOMMAND,
            core::ptr::null_mut(),
            core::ptr::null_mut(),
            pg_sys::None_Receiver,
            core::ptr::null_mut(),
        );
        pg_sys::CommandCounterIncrement();
        let has_written = pg_sys::GetCurrentTransactionIdIfAny() != pg_sys::InvalidTransactionId;
        let needs = has_written && temporary_dependencies::has_made_temporary();
        pg_sys::AtEOXact_GUC(false, level);
        needs
    }
}

/// Statements that create something which may need a type, a function or a relation, and touch no
/// rows.
unsafe fn creates_object(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: a utility statement.
    let tag = unsafe { tag(stmt) };
    matches!(
        tag,
        NodeTag::T_CompositeTypeStmt
            | NodeTag::T_CreateCastStmt
            | NodeTag::T_CreateConversionStmt
            | NodeTag::T_CreateDomainStmt
            | NodeTag::T_CreateEventTrigStmt
            | NodeTag::T_CreateForeignTableStmt
            | NodeTag::T_CreateFunctionStmt
            | NodeTag::T_CreateOpClassStmt
            | NodeTag::T_CreatePolicyStmt
            | NodeTag::T_CreateRangeStmt
            | NodeTag::T_CreateStatsStmt
            | NodeTag::T_CreateStmt
            | NodeTag::T_CreateTransformStmt
            | NodeTag::T_CreateTrigStmt
            | NodeTag::T_DefineStmt
            | NodeTag::T_RuleStmt
            | NodeTag::T_ViewStmt
    )
}

/// Whether this session has a temporary schema, or the statement is about to make it.
fn may_have_temporary(query: &CStr) -> bool {
    crate::pg::catalog::temporary_schema() != pg_sys::InvalidOid
        || query.to_bytes().windows(7).any(|seven| seven.eq_ignore_ascii_case(b"pg_temp"))
}
