//! What a user's function writes while this process does something for another node.
//!
//! Rows and schema changes travel from their origin, and what is written here stays here. So a function that
//! runs meanwhile, for a partition's bound or an index's expression, would write for this node alone: it could
//! do something else on each of them, and make them differ. In a schema change, which can still be refused, that
//! is an error. Where rows are applied, what the function has written on the origin comes from there, and
//! here it writes nothing. The same holds for autovacuum, which comes by on each node when it likes. What is
//! seen only when it is too late to leave it out is an error there, too, and so is a write of another role's SECURITY
//! DEFINER function.

use super::local_statements::{self, Reach};
use super::watched::{self, are_watched, refuse};
use super::{capture, classify};
use crate::pg::parse::{elements, tag, written_relations};
use crate::pg::rights::{self, User};
use crate::pg::{sqlrun, xact};
use crate::transaction::writes_past_cluster;
use pgrx::pg_sys::{self, NodeTag};
use std::ffi::c_char;

/// Whether a query is to do nothing, because it changes rows which all nodes have. An ERROR in a schema change.
///
/// # Safety
/// A query that is about to run.
#[pgrx::pg_guard]
pub(super) unsafe extern "C-unwind" fn skips(desc: *const pg_sys::QueryDesc) -> bool {
    // SAFETY: the caller's promise.
    unsafe { crate::rows::found_functions::check_reads((*desc).plannedstmt) };
    // SAFETY: likewise.
    match unsafe { written(desc) } {
        Some(table) if !may_leave_out() => {
            refuse(&format!("rows of table \"{}\"", sqlrun::relation_name(table)))
        }
        table => table.is_some(),
    }
}

/// Whether a write is left out, and no error. A function that has another role's rights may rely on it to fail, as for a
/// token that is used once: its caller would get what one server never gives him.
fn may_leave_out() -> bool {
    !watched::refuses() && has_own_rights()
}

/// Whether no SECURITY DEFINER function that is running gives more rights than he has for whom it was called.
pub(super) fn has_own_rights() -> bool {
    if xact::is_autovacuum() {
        // It acts as the table's owner without this mark, which SECURITY DEFINER sets.
        return User::current().security_context() & pg_sys::SECURITY_LOCAL_USERID_CHANGE == 0;
    }
    if super::applying::running() && !xact::is_applying() {
        // A session that builds an index for another node is told of no calls.
        return false;
    }
    // In a schema change there is neither: whose table it is, is not known.
    let callers = [rights::acting_for(), crate::rows::shared_caches::owner()];
    super::compiled_functions::definers().into_iter().all(|definer| {
        // SAFETY: a look-up inside a transaction.
        callers
            .into_iter()
            .flatten()
            .any(|role| unsafe { pg_sys::has_privs_of_role(role, definer) })
    })
}

/// A table whose rows a query changes and must not: above all one that all nodes have.
unsafe fn written(desc: *const pg_sys::QueryDesc) -> Option<pg_sys::Oid> {
    // SAFETY: the caller's promise.
    unsafe {
        let plan = (*desc).plannedstmt;
        let relations = elements::<pg_sys::RangeTblEntry>((*plan).rtable);
        let mut tables = written_relations(plan);
        // What a rule adds has the same text.
        let own = |repair: &watched::Repair| (*desc).sourceText == repair.text && (*plan).canSetTag;
        if let Some(repair) = watched::repair().filter(own) {
            return tables.find(|table| (*plan).hasModifyingCTE || Some(*table) != repair.table);
        }
        // A rule's action is a query of its own, with its owner's rights. It names the table whose write is left out.
        // A view has rules, too: without them a write would go through it, even into a catalog.
        let mut targets = relations.iter().map(|entry| &**entry).filter(|entry| {
            entry.rtekind == pg_sys::RTEKind::RTE_RELATION
                && entry.rellockmode == pg_sys::RowExclusiveLock.cast_signed()
        });
        if let Some(ruled) = targets.find(|entry| is_unlike_a_session() && has_rules(entry.relid)) {
            return Some(ruled.relid);
        }
        if watched::is_repairing() {
            return tables.next();
        }
        // No function of a user's writes catalogs, but ours do.
        let is_view =
            |one: &*mut pg_sys::RangeTblEntry| (**one).relkind as u8 == pg_sys::RELKIND_VIEW;
        let has_view = relations.iter().any(is_view);
        tables.find(|table| {
            table.to_u32() >= pg_sys::FirstNormalObjectId
                && (writes_past_cluster::leads_to_replicated_rows(*table)
                    || escapes_triggers(*table, has_view))
        })
    }
}

/// Whether a write to a table would get past triggers, foreign keys or rules, its own or perhaps those of a view. None
/// fire where a peer's work is done, and on his own node only a superuser can have that. Nor can he set off a trigger
/// that is for replicas, or one whose own writes are left out.
fn escapes_triggers(table: pg_sys::Oid, has_view: bool) -> bool {
    let differs = |trigger: &pg_sys::Trigger| match trigger.tgenabled as u8 {
        pg_sys::TRIGGER_DISABLED => false,
        pg_sys::TRIGGER_FIRES_ALWAYS => !watched::refuses(),
        _ => true,
    };
    let has_triggers = |relation: &pg_sys::RelationData| {
        // SAFETY: the table is open, and has so many triggers.
        unsafe {
            relation.trigdesc.as_ref().is_some_and(|all| {
                let number = all.numtriggers.unsigned_abs() as usize;
                core::slice::from_raw_parts(all.triggers, number).iter().any(differs)
            })
        }
    };
    let has_some = |table| has_rules(table) || is_so(table, has_triggers);
    is_unlike_a_session() && (has_view || super::family(table).into_iter().any(has_some))
}

fn has_rules(table: pg_sys::Oid) -> bool {
    is_so(table, |relation| !relation.rd_rules.is_null())
}

fn is_so(table: pg_sys::Oid, holds: impl Fn(&pg_sys::RelationData) -> bool) -> bool {
    // TRUNCATE asks before it has its own.
    let lock = pg_sys::AccessShareLock.cast_signed();
    // SAFETY: inside a transaction; the table is open meanwhile.
    unsafe {
        let relation = pg_sys::table_open(table, lock);
        let is_so = holds(&*relation);
        pg_sys::table_close(relation, lock);
        is_so
    }
}

/// Whether triggers and rules do something else than for a client: others fire, or what they write is left out.
fn is_unlike_a_session() -> bool {
    crate::pg::session::is_replica() || !watched::refuses()
}

/// The same for a statement without a plan, if a function gives it and not the server itself.
///
/// # Safety
/// The arguments are what the server handed to the utility hook.
pub(super) unsafe fn skips_statement(
    pstmt: *const pg_sys::PlannedStmt,
    query: *const c_char,
    context: pg_sys::ProcessUtilityContext::Type,
) -> bool {
    use pg_sys::ProcessUtilityContext::{PROCESS_UTILITY_QUERY, PROCESS_UTILITY_QUERY_NONATOMIC};
    let in_function = [PROCESS_UTILITY_QUERY, PROCESS_UTILITY_QUERY_NONATOMIC].contains(&context)
        && watched::repair().is_none_or(|repair| repair.text != query);
    // CHECKPOINT is for the node on which it was called. CLUSTER changes no row, and would pass for a rewrite whose rows
    // follow.
    let idle = [NodeTag::T_CheckPointStmt, NodeTag::T_ClusterStmt];
    // SAFETY: the caller's promise.
    if in_function && idle.contains(&unsafe { tag((*pstmt).utilityStmt) }) {
        return true;
    }
    // Not even what is on this node alone: the owner has been lent rights on a schema.
    if in_function && watched::is_repairing() {
        // SAFETY: the caller's promise.
        let does = classify::scope(unsafe { classify::command_tag((*pstmt).utilityStmt) });
        if matches!(does, classify::Scope::Everywhere) {
            if !may_leave_out() {
                refuse("definitions");
            }
            return true;
        }
    }
    // SAFETY: the caller's promise.
    let writes = in_function
        && unsafe {
            // The tables that it makes come as parts of it.
            tag((*pstmt).utilityStmt) == NodeTag::T_ImportForeignSchemaStmt
                // Where it makes one is open until its functions have run.
                || super::create_table_as::may_create((*pstmt).utilityStmt)
                || capture::concerns_others(pstmt, query, false)
                || copies_past_triggers((*pstmt).utilityStmt)
        };
    if writes && !may_leave_out() {
        refuse("what all nodes have");
    }
    // SAFETY: the caller's promise.
    let is_temporary =
        in_function && !writes && unsafe { capture::changes_schema((*pstmt).utilityStmt) };
    if is_temporary && !super::temporary_in_scripts::is_like_a_session() {
        // The server refuses temporary tables here, but no types. The next user's statements would find them first.
        crate::report::error(
            pgrx::PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "cannot create temporary objects within security-restricted operation",
            "",
            "",
        );
    }
    // SAFETY: the caller's promise.
    writes || in_function && !is_temporary && unsafe { skips_for_events((*pstmt).utilityStmt) }
}

/// The same of a statement that changes nothing of all nodes', and would meet other event triggers than a client's.
///
/// # Safety
/// A utility statement that a function is about to run.
unsafe fn skips_for_events(stmt: *mut pg_sys::Node) -> bool {
    // SAFETY: the caller's promise.
    let command = unsafe { classify::command_tag(stmt) };
    let defines = classify::scope(command) == classify::Scope::Everywhere;
    let subscribes = command.ends_with(" SUBSCRIPTION");
    if !(defines || subscribes || command == "REINDEX")
        || !is_unlike_a_session()
        || sqlrun::is_own()
    {
        return false;
    }
    // SAFETY: the caller's promise.
    let writes = subscribes || defines && unsafe { local_statements::reach(stmt) } == Reach::Here;
    if writes && !may_leave_out() {
        refuse("objects of this node");
    }
    true
}

/// # Safety
/// A utility statement that is about to run.
unsafe fn copies_past_triggers(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: read as what its tag says; the lock is the statement's own.
    unsafe {
        let copy = (tag(stmt) == NodeTag::T_CopyStmt).then(|| &*stmt.cast::<pg_sys::CopyStmt>());
        copy.filter(|copy| copy.is_from).is_some_and(|copy| {
            let (lock, none) = (pg_sys::RowExclusiveLock.cast_signed(), core::ptr::null_mut());
            escapes_triggers(
                pg_sys::RangeVarGetRelidExtended(copy.relation, lock, 0, None, none),
                false,
            )
        })
    }
}

/// A table is about to be emptied by a statement that was not skipped.
pub(super) fn check_truncate(table: pg_sys::Oid) {
    if are_watched()
        && (writes_past_cluster::has_replicated_rows(table) || escapes_triggers(table, false))
    {
        refuse(&format!("rows of table \"{}\"", sqlrun::relation_name(table)));
    }
}
