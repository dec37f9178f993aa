//! Errors of applying, as users see them.

use pgrx::pg_sys::panic::ErrorReport;
use pgrx::{PgLogLevel, PgSqlErrorCode, pg_sys};

use super::{nested_types, query_as_owner, types};
use crate::pg::encoding::{as_database, as_utf8};
use crate::pg::parse;
use crate::pg::shmem::health::Values;

/// Raises an ERROR.
pub(super) fn raise(
    code: PgSqlErrorCode,
    message: String,
    detail: Option<String>,
    hint: &str,
) -> ! {
    let mut report = ErrorReport::new(code, message, "multimaster");
    if let Some(detail) = detail {
        report = report.set_detail(detail);
    }
    if !hint.is_empty() {
        report = report.set_hint(hint);
    }
    report.report(PgLogLevel::ERROR);
    unreachable!("an ERROR does not return")
}

/// The peer has sent what it must not.
pub(super) fn malformed(what: &dyn core::fmt::Display) -> ! {
    let code = PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION;
    raise(code, format!("malformed replicated row: {what}"), None, "")
}

/// The table here is not the one described.
pub(super) fn differs(schema: &[u8], name: &[u8], how: &str) -> ! {
    raise(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("table {} differs between nodes: {how}", qualified(schema, name)),
        None,
        "",
    )
}

/// There is no such row.
pub(super) fn missing(action: &str, table: &str, key: &str) -> ! {
    raise(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!("could not apply {action}: table {table} has no row with {key}"),
        None,
        "Another transaction has changed or deleted the row. Retry the transaction.",
    )
}

/// A row that a node has and others may not have, and how to look for it on any node.
#[derive(Clone, Debug)]
pub struct Suspicious {
    /// Its table, as SQL names it.
    pub table: String,
    /// The columns that it is found by. Their values are not for everybody's eyes.
    pub columns: String,
    /// A query on that table for a digest of the row.
    pub query: String,
    /// Whose values are in it.
    pub values: Values,
}

/// The digest of the row `x`. Not by a cast to text: the table's owner may have made one.
const DIGEST: &str = "pg_catalog.md5(pg_catalog.record_out(x.*)::pg_catalog.text)";

/// The query for the digest and the version of the row `x` for which a condition is true.
pub fn digest_of_row(table: &str, condition: &str) -> String {
    format!("SELECT {DIGEST}, x.xmin FROM ONLY {table} x WHERE {condition} LIMIT 1")
}

/// The same for the row with a digest, which is given as a literal.
pub fn row_with_digest(table: &str, digest: &str) -> String {
    digest_of_row(table, &format!("{DIGEST} OPERATOR(pg_catalog.=) {digest}"))
}

thread_local! {
    /// The table of the row being applied, and how to look for one that is missing.
    static APPLYING: core::cell::RefCell<(u32, Option<Suspicious>)> =
        const { core::cell::RefCell::new((0, None)) };
}

/// Notes the table of the row that is applied next.
pub(super) fn begin_row(table: pg_sys::Oid) {
    APPLYING.set((table.to_u32(), None));
}

/// Table and, if it is missing, the row that could not be applied last.
pub fn failed_row() -> (u32, Option<Suspicious>) {
    APPLYING.take()
}

/// Whether it is.
pub(super) fn is_missing() -> bool {
    APPLYING.with_borrow(|(_, missing)| missing.is_some())
}

/// What comes next is about no row.
pub fn leave_row() {
    APPLYING.set((0, None));
}

/// The table of the row being applied, or that could not be applied last; 0 if it was something else.
pub fn failing_table() -> u32 {
    APPLYING.with_borrow(|(table, _)| *table)
}

/// Notes how to look on other nodes for a row that is missing here.
///
/// # Safety
/// The slot is of the relation, and its columns at these places hold values.
pub(super) unsafe fn note_missing(
    rel: pg_sys::Relation,
    slot: *mut pg_sys::TupleTableSlot,
    places: &[usize],
) {
    let (mut names, mut conditions) = (Vec::new(), Vec::new());
    // SAFETY: the caller's promise; catalog lookups inside a transaction.
    unsafe {
        let attributes = types::attributes((*slot).tts_tupleDescriptor);
        for &at in places {
            let name = parse::quoted(&parse::bytes(attributes[at].attname.data.as_ptr()));
            let name = as_utf8(&name);
            let column = format!("x.{name}");
            names.push(name);
            if *(*slot).tts_isnull.add(at) {
                conditions.push(format!("{column} IS NULL"));
                continue;
            }
            let typid = pg_sys::getBaseType(attributes[at].atttypid);
            let value = *(*slot).tts_values.add(at);
            let text =
                query_as_owner::with_settings(|| types::text(typid, value).to_bytes().to_vec());
            conditions.push(equals(&column, typid, &parse::literal(&text)));
        }
        let schema = pg_sys::get_namespace_name((*(*rel).rd_rel).relnamespace);
        if schema.is_null() {
            return;
        }
        let name = (*(*rel).rd_rel).relname.data.as_ptr();
        let table = parse::bytes(pg_sys::quote_qualified_identifier(schema, name));
        let table = as_utf8(&table);
        let query = digest_of_row(&table, &conditions.join(" AND "));
        let (columns, values) = (format!("({})", names.join(", ")), Values::Ours);
        APPLYING.set(((*rel).rd_id.to_u32(), Some(Suspicious { table, columns, query, values })));
    }
}

/// The condition that a column has a value, with the operator that an index on it would use. Values of users'
/// types are compared as text: a literal of one would call its functions already when the query is read, and by
/// then the table's name may be that of somebody else's table. So are names of objects: their literals are other
/// numbers on each node.
///
/// # Safety
/// Inside a transaction.
unsafe fn equals(column: &str, typid: pg_sys::Oid, literal: &[u8]) -> String {
    let literal = as_utf8(literal);
    // SAFETY: catalog look-ups of a type that exists; the server appends to the buffer, which it has made.
    unsafe {
        let known = pg_sys::lookup_type_cache(typid, pg_sys::TYPECACHE_EQ_OPR as i32);
        let within = || nested_types::within(typid, |of| nested_types::columns(of));
        if !types::is_built_in(typid)
            || (*known).eq_opr == pg_sys::InvalidOid
            || within().into_iter().any(types::has_own_numbers)
        {
            return format!("pg_catalog.format('%s', {column}) OPERATOR(pg_catalog.=) {literal}");
        }
        let flags = pg_sys::FORMAT_TYPE_FORCE_QUALIFY | pg_sys::FORMAT_TYPE_TYPEMOD_GIVEN;
        let name = parse::bytes(pg_sys::format_type_extended(typid, -1, flags as u16));
        let typed = format!("{literal}::{}", as_utf8(&name));
        let (column, typed) =
            (parse::c_text(&as_database(column)), parse::c_text(&as_database(&typed)));
        let buffer = pg_sys::makeStringInfo();
        pg_sys::generate_operator_clause(
            buffer,
            column.as_ptr(),
            typid,
            (*known).eq_opr,
            typed.as_ptr(),
            typid,
        );
        let text = parse::bytes((*buffer).data);
        pg_sys::pfree((*buffer).data.cast());
        pg_sys::pfree(buffer.cast());
        as_utf8(&text)
    }
}

/// A name for messages.
pub(super) fn qualified(schema: &[u8], name: &[u8]) -> String {
    format!("\"{}.{}\"", String::from_utf8_lossy(schema), String::from_utf8_lossy(name))
}

/// Columns and their values for a message.
///
/// # Safety
/// The slot's columns at these places hold values.
pub(super) unsafe fn show(slot: *mut pg_sys::TupleTableSlot, places: &[usize]) -> String {
    // SAFETY: output functions give C strings.
    unsafe {
        let attributes = types::attributes((*slot).tts_tupleDescriptor);
        let (mut names, mut values) = (Vec::new(), Vec::new());
        for &at in places {
            let name = core::ffi::CStr::from_ptr(attributes[at].attname.data.as_ptr());
            names.push(name.to_string_lossy().into_owned());
            if *(*slot).tts_isnull.add(at) {
                values.push("null".to_owned());
                continue;
            }
            let value = *(*slot).tts_values.add(at);
            let text = types::text(attributes[at].atttypid, value).to_string_lossy();
            values.push(text.chars().take(64).collect());
        }
        format!("({})=({})", names.join(", "), values.join(", "))
    }
}

/// The name of a relation means something else here than on the transaction's origin.
pub(crate) fn changed_meanwhile(name: &str, detail: &str) -> ! {
    crate::report::error(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!("could not serialize access due to concurrent changes of relation {name}"),
        detail,
        "Retry the transaction. If it fails again, the definitions on the nodes differ.",
    )
}
