//! ALTER COLUMN ... USING that may need something temporary. Peers get the converted rows and never evaluate the
//! expression, but they have to understand it: so they get another one.

use super::permission_checks::{Right, locked};
use super::retry_without_functions::{Kind, kind};
use super::trusted_constraints::has_own_rows;
use super::{constants, temporary_dependencies};
use crate::pg::compat::expression_tree_walker;
use crate::pg::lockwait::Object;
use crate::pg::parse::{Quiet, bytes, c_text, elements, look_up, parse_one, tag};
use crate::pg::{catalog, inheritance, session};
use crate::report;
use core::ffi::{c_char, c_void};
use core::ptr::null_mut;
use mtm_node::protocol::Protocol;
use mtm_node::sql::behind_using;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, NodeTag, Oid};

/// Fails when it is evaluated. A peer may have a child of the table that nobody else has, whose values NULL would wipe out.
const STAND_IN: &[u8] =
    b"pg_catalog.current_setting('a temporary object of another node cannot convert these rows')";

/// A command that gives a column a new type with USING.
#[derive(Clone, Copy)]
struct Conversion {
    name: *const c_char,
    column: *mut pg_sys::ColumnDef,
}

/// The statement's text without such expressions; `None` if it has none.
///
/// # Safety
/// `stmt` is about to run, and `text` is its text.
pub(super) unsafe fn replaced(stmt: *const pg_sys::AlterTableStmt, text: &[u8]) -> Option<Vec<u8>> {
    // SAFETY: the caller's promise. The server takes the same lock in a moment.
    unsafe {
        let columns = conversions(stmt);
        if columns.iter().all(Option::is_none)
            || catalog::temporary_schema() == pg_sys::InvalidOid
            || look_up((*stmt).relation) == pg_sys::InvalidOid
        {
            return None;
        }
        let table = locked((*stmt).relation, pg_sys::AccessExclusiveLock as i32, Right::Alter);
        // The statement itself will say what there is to say.
        let quiet = Quiet::begin();
        let needy = |column: Option<_>| column.filter(|column| gets_stand_in(table, *column));
        let columns: Vec<_> = columns.into_iter().map(needy).collect();
        drop(quiet);
        columns.iter().any(Option::is_some).then(|| {
            let new = with_stand_ins(text, &columns).filter(|new| is_same_otherwise(stmt, new));
            new.unwrap_or_else(|| refuse("It was not found where the expression ends."))
        })
    }
}

/// An ERROR if it must have one, and cannot.
///
/// # Safety
/// The relation is locked, and the column is one of [`conversions`].
unsafe fn gets_stand_in(table: Oid, conversion: Conversion) -> bool {
    let mut named: Vec<Object> = Vec::new();
    // SAFETY: the caller's promise.
    let using = unsafe { analysed(table, (*conversion.column).raw_default) };
    // SAFETY: an analysed expression, and the list that `visit` takes.
    unsafe { visit(using, (&raw mut named).cast()) };
    named.retain(|(_, oid)| oid.to_u32() >= pg_sys::FirstNormalObjectId);
    let must = named.iter().any(|(class, oid)| temporary_dependencies::is_temporary(*class, *oid));
    // Planning calls some of these and reads the text of others, and they may look for a temporary table.
    let is_users =
        |(class, oid): &Object| *class == pg_sys::ProcedureRelationId && kind(*oid) != Kind::Server;
    if !must && !named.iter().any(is_users) {
        return false;
    }
    let obstacle = if !session::writes(Protocol::THIRD) {
        "A node runs an older release."
    } else if inheritance::with_attached(table).into_iter().any(has_own_rows) {
        "Each node converts its own rows of an unlogged or local table."
    // SAFETY: as above.
    } else if unsafe { may_keep_values(table, conversion, using) } {
        "It may change no value, and then no rows are sent."
    } else {
        return true;
    };
    if must { refuse(obstacle) } else { false }
}

/// Whether the server may find that it need not rewrite the table. A peer with the stand-in would, and wait for rows in vain.
///
/// # Safety
/// As [`gets_stand_in`]; `using` is its analysed expression.
unsafe fn may_keep_values(table: Oid, conversion: Conversion, using: *mut pg_sys::Node) -> bool {
    let (how, form) =
        (pg_sys::CoercionContext::COERCION_ASSIGNMENT, pg_sys::CoercionForm::COERCE_IMPLICIT_CAST);
    // SAFETY: the caller's promise; each arm reads the node as what its tag says. What cannot be cast the server refuses.
    unsafe {
        let (mut to, mut modifier, from) = (pg_sys::InvalidOid, -1, pg_sys::exprType(using));
        pg_sys::typenameTypeIdAndMod(
            null_mut(),
            (*conversion.column).typeName,
            &raw mut to,
            &raw mut modifier,
        );
        let cast =
            pg_sys::coerce_to_target_type(null_mut(), using, from, to, modifier, how, form, -1);
        pg_sys::assign_expr_collations(null_mut(), cast);
        let mut node: *mut pg_sys::Node = pg_sys::expression_planner(cast.cast()).cast();
        loop {
            node = match tag(node) {
                NodeTag::T_Var => {
                    return (*node.cast::<pg_sys::Var>()).varattno
                        == pg_sys::get_attnum(table, conversion.name);
                }
                NodeTag::T_RelabelType => (*node.cast::<pg_sys::RelabelType>()).arg.cast(),
                NodeTag::T_CoerceToDomain => (*node.cast::<pg_sys::CoerceToDomain>()).arg.cast(),
                NodeTag::T_FuncExpr => {
                    let call = &*node.cast::<pg_sys::FuncExpr>();
                    let casts = [pg_sys::F_TIMESTAMP_TIMESTAMPTZ, pg_sys::F_TIMESTAMPTZ_TIMESTAMP];
                    match elements(call.args)[..] {
                        [time] if casts.contains(&call.funcid.to_u32()) => time,
                        _ => return false,
                    }
                }
                _ => return false,
            };
        }
    }
}

/// Those of a statement, each at the place of its command.
unsafe fn conversions(stmt: *const pg_sys::AlterTableStmt) -> Vec<Option<Conversion>> {
    // SAFETY: the parser's commands; a new type comes as a ColumnDef, its USING as a raw default.
    unsafe {
        let conversion = |command: *mut pg_sys::AlterTableCmd| {
            let is_one = (*command).subtype == pg_sys::AlterTableType::AT_AlterColumnType;
            let column = (*command).def.cast::<pg_sys::ColumnDef>();
            (is_one && !(*column).raw_default.is_null())
                .then_some(Conversion { name: (*command).name, column })
        };
        elements((*stmt).cmds).into_iter().map(conversion).collect()
    }
}

/// A copy of what follows USING, as the server reads it.
///
/// # Safety
/// The relation is locked, and the expression is the parser's.
unsafe fn analysed(table: Oid, using: *mut pg_sys::Node) -> *mut pg_sys::Node {
    let (unlocked, read) = (pg_sys::NoLock as i32, pg_sys::AccessShareLock as i32);
    // SAFETY: the caller's promise; what is opened here is closed here.
    unsafe {
        let relation = pg_sys::relation_open(table, unlocked);
        let state = pg_sys::make_parsestate(null_mut());
        let item =
            pg_sys::addRangeTableEntryForRelation(state, relation, read, null_mut(), false, true);
        pg_sys::addNSItemToQuery(state, item, false, true, true);
        let copy = pg_sys::copyObjectImpl(using.cast()).cast();
        let kind = pg_sys::ParseExprKind::EXPR_KIND_ALTER_COL_TRANSFORM;
        let using = pg_sys::transformExpr(state, copy, kind);
        pg_sys::assign_expr_collations(state, using);
        pg_sys::free_parsestate(state);
        pg_sys::relation_close(relation, unlocked);
        using
    }
}

/// Notes the functions, types and other objects that an expression names.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn visit(node: *mut pg_sys::Node, named: *mut c_void) -> bool {
    // SAFETY: null or a node of an analysed expression, read as what its tag says, and the list of `gets_stand_in`.
    unsafe {
        let all = &mut *named.cast::<Vec<Object>>();
        match tag(node) {
            NodeTag::T_Invalid => return false,
            NodeTag::T_List | NodeTag::T_CaseWhen => {}
            _ => all.push((pg_sys::TypeRelationId, pg_sys::exprType(node))),
        }
        match tag(node) {
            NodeTag::T_Const => constants::collect_from(&*node.cast(), all),
            NodeTag::T_CollateExpr => {
                all.push((pg_sys::CollationRelationId, pg_sys::exprCollation(node)))
            }
            NodeTag::T_OpExpr => {
                all.push((pg_sys::OperatorRelationId, (*node.cast::<pg_sys::OpExpr>()).opno))
            }
            NodeTag::T_ScalarArrayOpExpr => all.push((
                pg_sys::OperatorRelationId,
                (*node.cast::<pg_sys::ScalarArrayOpExpr>()).opno,
            )),
            _ => {}
        }
        pg_sys::check_functions_in_node(node, Some(note_function), named);
        expression_tree_walker(node, visit, named)
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn note_function(function: Oid, named: *mut c_void) -> bool {
    // SAFETY: the list of `visit`.
    unsafe { (*named.cast::<Vec<Object>>()).push((pg_sys::ProcedureRelationId, function)) };
    false
}

/// # Safety
/// The columns are some of [`conversions`], each at its place.
unsafe fn with_stand_ins(text: &[u8], columns: &[Option<Conversion>]) -> Option<Vec<u8>> {
    // SAFETY: a variable of the session.
    let places = behind_using(text, unsafe { !pg_sys::standard_conforming_strings })?;
    let mut new = text.to_vec();
    // Later places first: those before them stay where they are.
    for (column, place) in columns.iter().zip(places).rev() {
        let Some(Conversion { column, .. }) = *column else { continue };
        // SAFETY: the caller's promise; the server's ERROR if there is no such type. The name is a copy.
        let name = unsafe {
            let of = pg_sys::typenameTypeId(null_mut(), (*column).typeName);
            bytes(pg_sys::format_type_be_qualified(of))
        };
        // Not IS NULL, at which the server fails in a partitioned table.
        new.splice(
            place?,
            [b" CASE WHEN CAST(", STAND_IN, b" AS boolean) THEN CAST(NULL AS ", &name, b") END"]
                .concat(),
        );
    }
    Some(new)
}

/// Whether the server reads a text as this statement, but for what follows USING.
unsafe fn is_same_otherwise(stmt: *const pg_sys::AlterTableStmt, text: &[u8]) -> bool {
    let text = c_text(text);
    // SAFETY: the text begins as the statement's does, so it is one of this kind. Only copies are changed.
    unsafe {
        let Some(new) = parse_one(&text) else { return false };
        let both = [pg_sys::copyObjectImpl(stmt.cast()), (*new).stmt.cast()];
        for Conversion { column, .. } in
            both.into_iter().flat_map(|one| conversions(one.cast())).flatten()
        {
            (*column).raw_default = null_mut();
        }
        pg_sys::equal(both[0], both[1])
    }
}

fn refuse(detail: &str) -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        "cannot replicate this USING with a temporary object",
        detail,
        "Use a permanent one, and drop it afterwards.",
    )
}
