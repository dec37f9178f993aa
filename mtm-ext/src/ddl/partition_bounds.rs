//! Partition bounds that a user has written as expressions. They are computed once, on the origin, and travel as
//! values: what they call could say something else on another node, or fail there when the others have committed.

use super::if_exists::does_nothing;
use crate::pg::parse::look_up;
use crate::pg::parse::{c_text, elements, own_text, parse_one, tag, with_text};
use mtm_node::sql::behind_parentheses;
use pgrx::pg_sys::{self, NodeTag};
use std::ffi::c_char;

#[pgrx::pg_guard]
unsafe extern "C-unwind" {
    /// `parser/parse_utilcmd.h`.
    fn transformPartitionBound(
        pstate: *mut pg_sys::ParseState,
        parent: pg_sys::Relation,
        spec: *mut pg_sys::PartitionBoundSpec,
    ) -> *mut pg_sys::PartitionBoundSpec;
}

/// Whether a statement has such expressions.
///
/// # Safety
/// `stmt` is a utility statement.
pub(super) unsafe fn are_written(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: the caller's promise.
    unsafe { limits(stmt).is_some_and(|(_, spec)| !expressions(spec).is_empty()) }
}

/// An ERROR if a CREATE SCHEMA makes a partition with such expressions. They may name what it has made before, so they
/// cannot be computed ahead of it.
///
/// # Safety
/// `stmt` is a utility statement.
pub(super) unsafe fn refuse_within_schema(stmt: *const pg_sys::Node) {
    // SAFETY: the node is read as what its tag says; its elements are statements of the parser.
    let has_some = unsafe {
        tag(stmt) == NodeTag::T_CreateSchemaStmt
            && elements::<pg_sys::Node>((*stmt.cast::<pg_sys::CreateSchemaStmt>()).schemaElts)
                .into_iter()
                .any(|element| are_written(element))
    };
    if has_some {
        crate::report::error(
            pgrx::PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot replicate expressions in partition bounds within CREATE SCHEMA",
            "Each node would compute its own.",
            "Write literals, or create the partition in a statement of its own.",
        );
    }
}

/// Whether they can be computed: there is something to do, and the server understands them. Calls no function but
/// those that read literals, which check domains.
///
/// # Safety
/// `stmt` is a statement for which [`are_written`].
pub(super) unsafe fn are_sound(stmt: *mut pg_sys::Node) -> bool {
    // SAFETY: the caller's promise; a copy is analysed.
    unsafe {
        let Some((parent, spec)) = limits(stmt) else { return false };
        if does_nothing(stmt) || look_up(parent) == pg_sys::InvalidOid {
            return false;
        }
        let pstate = pg_sys::make_parsestate(core::ptr::null_mut());
        for expression in expressions(spec) {
            let copy = pg_sys::copyObjectImpl(expression.cast()).cast();
            let kind = pg_sys::ParseExprKind::EXPR_KIND_PARTITION_BOUND;
            pg_sys::transformExpr(pstate, copy, kind);
        }
        pg_sys::free_parsestate(pstate);
    }
    true
}

/// The statement with values in their place, and its text. What their functions raise ends the statement.
///
/// # Safety
/// The arguments are what the server handed to the utility hook; [`are_sound`] has said yes.
pub(super) unsafe fn computed(
    pstmt: *mut pg_sys::PlannedStmt,
    query: *const c_char,
) -> Option<(*mut pg_sys::PlannedStmt, *const c_char)> {
    // SAFETY: the caller's promise.
    unsafe {
        let (parent, spec) = limits((*pstmt).utilityStmt)?;
        let old = own_text(pstmt, query);
        super::text_checks::check_meaning((*pstmt).utilityStmt, &old);
        let c = c_text(&old);
        let (_, own) = limits((*parse_one(&c)?).stmt)?;
        let from = usize::try_from((*own).location).ok()?;
        let pairs = if (*own).listdatums.is_null() { 2 } else { 1 };
        let values = values(parent, spec, query)?;
        let end = behind_parentheses(&old, from, pairs, !pg_sys::standard_conforming_strings);
        end.and_then(|end| with_text(pstmt, &[&old[..from], &values, &old[end..]].concat()))
            .or_else(|| refuse_spelling())
    }
}

fn refuse_spelling() -> ! {
    crate::report::error(
        pgrx::PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        "cannot replicate partition bounds that are written like this",
        "Their expressions travel as values, and it was not found where they end.",
        "Write literals, or each string on one line.",
    )
}

/// The table whose partition a statement makes, and the partition's limits.
///
/// # Safety
/// `stmt` is a statement of the parser.
unsafe fn limits(
    stmt: *const pg_sys::Node,
) -> Option<(*const pg_sys::RangeVar, *mut pg_sys::PartitionBoundSpec)> {
    // SAFETY: each arm reads the node as what its tag says; a foreign table begins with what all tables have.
    let (parent, spec) = unsafe {
        match tag(stmt) {
            NodeTag::T_CreateStmt | NodeTag::T_CreateForeignTableStmt => {
                let create = &*stmt.cast::<pg_sys::CreateStmt>();
                let [parent] = elements::<pg_sys::RangeVar>(create.inhRelations)[..] else {
                    return None;
                };
                (parent.cast_const(), create.partbound)
            }
            NodeTag::T_AlterTableStmt => {
                let alter = &*stmt.cast::<pg_sys::AlterTableStmt>();
                let [command] = elements::<pg_sys::AlterTableCmd>(alter.cmds)[..] else {
                    return None;
                };
                if (*command).subtype != pg_sys::AlterTableType::AT_AttachPartition {
                    return None;
                }
                let part = (*command).def.cast::<pg_sys::PartitionCmd>();
                (alter.relation.cast_const(), (*part).bound)
            }
            _ => return None,
        }
    };
    (!spec.is_null()).then_some((parent, spec))
}

/// What in them is neither a literal nor MINVALUE or MAXVALUE.
///
/// # Safety
/// Limits of the parser.
unsafe fn expressions(spec: *const pg_sys::PartitionBoundSpec) -> Vec<*mut pg_sys::Node> {
    // SAFETY: the caller's promise: lists of nodes.
    unsafe {
        let lists = [(*spec).listdatums, (*spec).lowerdatums, (*spec).upperdatums];
        let all = lists.into_iter().flat_map(|list| elements::<pg_sys::Node>(list));
        all.filter(|datum| !matches!(tag(*datum), NodeTag::T_A_Const | NodeTag::T_ColumnRef))
            .collect()
    }
}

/// The limits as the server writes them, without FOR VALUES.
unsafe fn values(
    parent: *const pg_sys::RangeVar,
    spec: *mut pg_sys::PartitionBoundSpec,
    query: *const c_char,
) -> Option<Vec<u8>> {
    let lock = pg_sys::AccessShareLock as i32;
    // SAFETY: names and limits of the parser; what is opened is closed.
    unsafe {
        let table = pg_sys::table_openrv(parent, lock);
        let is_partitioned = (*(*table).rd_rel).relkind as u8 == pg_sys::RELKIND_PARTITIONED_TABLE;
        let text = is_partitioned.then(|| {
            let pstate = pg_sys::make_parsestate(core::ptr::null_mut());
            (*pstate).p_sourcetext = query;
            let spec = transformPartitionBound(pstate, table, spec);
            pg_sys::free_parsestate(pstate);
            let none = core::ptr::null_mut();
            // Names of time zones and rounded numbers would be read as something else.
            super::context::with_settings(&super::context::PLAIN, || {
                crate::pg::parse::bytes(pg_sys::deparse_expression(spec.cast(), none, false, false))
            })
        });
        pg_sys::table_close(table, lock);
        text?.strip_prefix(b"FOR VALUES ").map(<[u8]>::to_vec)
    }
}
