//! CREATE TABLE AS and SELECT INTO: the peers create the table, the rows follow.
//!
//! The query itself may depend on a prepared statement, on variables of a function or on chance,
//! so what travels is a CREATE TABLE with the columns of its result.

use super::effects::Effects;
use super::temporary_dependencies;
use crate::pg::compat;
use crate::pg::parse::{bytes, elements, literal, qualified, quoted, strings, tag, written_name};
use pgrx::pg_sys::{self, NodeTag};
use pgrx::{PgSqlErrorCode, ereport};

/// CREATE TABLE for the result of a query.
///
/// # Safety
/// `stmt` is an analysed CREATE TABLE AS.
pub(crate) unsafe fn definition(stmt: *const pg_sys::CreateTableAsStmt) -> Vec<u8> {
    // SAFETY: analysed, so its query is a Query; the parser made the INTO clause.
    let (query, into) = unsafe { ((*stmt).query.cast::<pg_sys::Query>(), (*stmt).into) };
    // SAFETY: valid as above.
    let result = unsafe { result_columns(query) };
    // SAFETY: a list of String nodes.
    let names = unsafe { strings((*into).colNames) };
    let columns = result.into_iter().enumerate().map(|(i, column)| {
        let name = names.get(i).unwrap_or(&column.name);
        [quoted(name), b" ".to_vec(), column.declaration].concat()
    });
    let columns = columns.collect::<Vec<_>>().join(&b", "[..]);

    // SAFETY: the parser made the relation.
    let (name, persistence) = unsafe { (written_name((*into).rel), (*(*into).rel).relpersistence) };
    let unlogged = persistence == pg_sys::RELPERSISTENCE_UNLOGGED as i8;
    let mut text =
        if unlogged { b"CREATE UNLOGGED TABLE ".to_vec() } else { b"CREATE TABLE ".to_vec() };
    // SAFETY: a valid statement.
    if unsafe { (*stmt).if_not_exists } {
        text.extend_from_slice(b"IF NOT EXISTS ");
    }
    text.extend_from_slice(&[&name[..], b" (", &columns, b")"].concat());
    // SAFETY: names are NULL or zero-terminated.
    let (method, space) = unsafe { (bytes((*into).accessMethod), bytes((*into).tableSpaceName)) };
    if !method.is_empty() {
        text.extend_from_slice(&[b" USING ", &quoted(&method)[..]].concat());
    }
    // SAFETY: a list of DefElem nodes.
    let options = unsafe { elements::<pg_sys::DefElem>((*into).options) };
    if !options.is_empty() {
        // SAFETY: as above.
        let options = options.into_iter().map(|option| unsafe { storage_option(option) });
        let options = options.collect::<Vec<_>>().join(&b", "[..]);
        text.extend_from_slice(&[b" WITH (", &options[..], b")"].concat());
    }
    if !space.is_empty() {
        text.extend_from_slice(&[b" TABLESPACE ", &quoted(&space)[..]].concat());
    }
    text
}

/// EXPLAIN ANALYZE of a statement that creates a relation, as that statement.
///
/// # Safety
/// `stmt` is an analysed utility statement.
pub(super) unsafe fn explained(
    stmt: *mut pg_sys::Node,
    text: impl FnOnce() -> Vec<u8>,
) -> Option<(*mut pg_sys::Node, Vec<u8>)> {
    // SAFETY: the caller's promise.
    let inner = unsafe { run_by_explain(stmt) }?;
    // SAFETY: NULL or a node.
    if unsafe { tag(inner) } != NodeTag::T_CreateTableAsStmt {
        return None;
    }
    let text = text();
    Some((inner, crate::pg::parse::from_word(&text, b"create").unwrap_or(&text).to_vec()))
}

/// The utility statement that an EXPLAIN ANALYZE executes; null if it is a query.
///
/// # Safety
/// As [`explained`].
unsafe fn run_by_explain(stmt: *const pg_sys::Node) -> Option<*mut pg_sys::Node> {
    // SAFETY: analysed, so what it explains is a Query.
    unsafe {
        let query = || (*stmt.cast::<pg_sys::ExplainStmt>()).query.cast::<pg_sys::Query>();
        crate::pg::parse::is_explain_analyze(stmt).then(|| (*query()).utilityStmt)
    }
}

/// Whether this is an EXPLAIN ANALYZE that may create a relation.
///
/// # Safety
/// As [`explained`].
pub(super) unsafe fn may_create(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: the caller's promise.
    unsafe { run_by_explain(stmt) }.is_some_and(|inner| !inner.is_null())
}

/// After such a one that was not announced: an ERROR if it has made a permanent relation. The server shows the statement
/// behind an EXECUTE to no hook, and obeys its INTO.
pub(super) fn refuse_created(effects: &Effects) {
    // SAFETY: between two commands of a transaction.
    unsafe { pg_sys::CommandCounterIncrement() };
    // SAFETY: cache look-ups of relations that are there.
    let is_temporary =
        |relation| unsafe { pg_sys::isAnyTempNamespace(pg_sys::get_rel_namespace(relation)) };
    if !effects.new_relations().all(is_temporary) {
        crate::report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot replicate EXPLAIN ANALYZE of a prepared statement that creates a relation",
            "",
            "Explain the statement itself.",
        );
    }
}

/// Whether a column of the result has a temporary type, or one that needs something temporary.
///
/// # Safety
/// As [`definition`].
pub(crate) unsafe fn needs_temporary(stmt: *const pg_sys::CreateTableAsStmt) -> bool {
    // SAFETY: the caller's promise.
    let columns = unsafe { result_columns((*stmt).query.cast::<pg_sys::Query>()) };
    columns.into_iter().any(|column| {
        column.of.to_u32() >= pg_sys::FirstNormalObjectId
            && temporary_dependencies::is_temporary(pg_sys::TypeRelationId, column.of)
    })
}

pub(super) struct Column {
    pub(super) name: Vec<u8>,
    pub(super) of: pg_sys::Oid,
    /// Type and collation.
    pub(super) declaration: Vec<u8>,
}

/// The columns that a SELECT or an EXECUTE returns.
unsafe fn result_columns(query: *mut pg_sys::Query) -> Vec<Column> {
    // SAFETY: a valid query.
    let utility = unsafe { (*query).utilityStmt };
    // SAFETY: NULL or a node.
    if unsafe { tag(utility) } == NodeTag::T_ExecuteStmt {
        // SAFETY: raises an error when there is no such prepared statement.
        let prepared = unsafe {
            let name = (*utility.cast::<pg_sys::ExecuteStmt>()).name;
            pg_sys::FetchPreparedStatement(name, true)
        };
        // SAFETY: a prepared statement has a source of plans; NULL if it returns no rows.
        let shape = unsafe { (*(*prepared).plansource).resultDesc };
        if shape.is_null() {
            ereport!(
                ERROR,
                PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
                "prepared statement is not a SELECT"
            );
        }
        // SAFETY: a descriptor has that many attributes behind it.
        let attributes = unsafe { compat::attributes(shape) };
        return attributes.iter().map(attribute).collect();
    }
    // SAFETY: the target list holds TargetEntry nodes.
    let targets = unsafe { elements::<pg_sys::TargetEntry>((*query).targetList) };
    let visible = targets.into_iter().filter(|&target| {
        // SAFETY: as above.
        !unsafe { (*target).resjunk }
    });
    let column = |target: *mut pg_sys::TargetEntry| {
        // SAFETY: an analysed expression has a type, a modifier and a collation.
        unsafe {
            let expr = (*target).expr.cast::<pg_sys::Node>();
            let of =
                (pg_sys::exprType(expr), pg_sys::exprTypmod(expr), pg_sys::exprCollation(expr));
            Column {
                name: bytes((*target).resname),
                of: of.0,
                declaration: declaration(of.0, of.1, of.2),
            }
        }
    };
    visible.map(column).collect()
}

pub(super) fn attribute(a: &pg_sys::FormData_pg_attribute) -> Column {
    // SAFETY: an attribute's name ends with a zero byte.
    let name = unsafe { bytes(a.attname.data.as_ptr()) };
    let declaration = declaration(a.atttypid, a.atttypmod, a.attcollation);
    Column { name, of: a.atttypid, declaration }
}

/// `type [COLLATE collation]`, with schemas.
fn declaration(of: pg_sys::Oid, modifier: i32, collation: pg_sys::Oid) -> Vec<u8> {
    let flags = pg_sys::FORMAT_TYPE_TYPEMOD_GIVEN | pg_sys::FORMAT_TYPE_FORCE_QUALIFY;
    // SAFETY: the type exists, since an expression has it.
    let mut text = unsafe { bytes(pg_sys::format_type_extended(of, modifier, flags as u16)) };
    // SAFETY: a cache look-up.
    let usual = unsafe { pg_sys::get_typcollation(of) };
    if collation != pg_sys::InvalidOid && collation != usual {
        text.extend_from_slice(b" COLLATE ");
        text.extend_from_slice(&collation_name(collation));
    }
    text
}

fn collation_name(collation: pg_sys::Oid) -> Vec<u8> {
    let key = pg_sys::Datum::from(collation);
    // SAFETY: a cache look-up, released below.
    let row = unsafe { pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::COLLOID as i32, key) };
    if row.is_null() {
        ereport!(ERROR, PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT, "collation is gone");
    }
    // SAFETY: a row of pg_collation has this layout.
    let name = unsafe {
        let form = pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_collation>();
        let schema = bytes(pg_sys::get_namespace_name((*form).collnamespace));
        qualified(&[schema, bytes((*form).collname.data.as_ptr())])
    };
    // SAFETY: taken above.
    unsafe { pg_sys::ReleaseSysCache(row) };
    name
}

/// `[namespace.]name = 'value'`.
unsafe fn storage_option(option: *mut pg_sys::DefElem) -> Vec<u8> {
    // SAFETY: a valid DefElem.
    let (space, name) = unsafe { (bytes((*option).defnamespace), bytes((*option).defname)) };
    let name = if space.is_empty() { qualified(&[name]) } else { qualified(&[space, name]) };
    // SAFETY: as above.
    if unsafe { (*option).arg.is_null() } {
        return name;
    }
    // SAFETY: as above; the value's text is a copy.
    let value = unsafe { bytes(pg_sys::defGetString(option)) };
    [&name[..], b" = ", &literal(&value)].concat()
}
