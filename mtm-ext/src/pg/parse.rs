//! Texts, parse trees and lists.

use pgrx::pg_sys;
use pgrx::{PgSqlErrorCode, ereport};
use std::ffi::{CStr, CString, c_char};

/// The statement's own part of a query string.
///
/// # Safety
/// `pstmt` and `query` are what the server handed to the utility hook.
pub(crate) unsafe fn own_text(pstmt: *const pg_sys::PlannedStmt, query: *const c_char) -> Vec<u8> {
    // SAFETY: the query string ends with a zero byte.
    let all = unsafe { CStr::from_ptr(query) }.to_bytes();
    // SAFETY: the statement is valid during the hook.
    let (location, len) = unsafe { ((*pstmt).stmt_location, (*pstmt).stmt_len) };
    part(all, location, len)
}

fn part(all: &[u8], location: i32, len: i32) -> Vec<u8> {
    let start = usize::try_from(location).unwrap_or(0).min(all.len());
    let rest = &all[start..];
    let text = match usize::try_from(len) {
        Ok(len) if len > 0 && len <= rest.len() => &rest[..len],
        _ => rest,
    };
    text.trim_ascii().to_vec()
}

/// The text of each statement. Inside a transaction.
pub(crate) fn split(text: &CStr) -> Vec<CString> {
    // SAFETY: the parser returns a list of RawStmt.
    unsafe {
        let all = elements::<pg_sys::RawStmt>(pg_sys::pg_parse_query(text.as_ptr())).into_iter();
        all.map(|one| c_text(&part(text.to_bytes(), (*one).stmt_location, (*one).stmt_len)))
            .collect()
    }
}

/// Text for the server.
pub(crate) fn c_text(text: &[u8]) -> CString {
    CString::new(text).unwrap_or_else(|_| {
        ereport!(ERROR, PgSqlErrorCode::ERRCODE_DATA_CORRUPTED, "zero byte in a statement");
    })
}

/// Bytes of a server string; empty for NULL.
///
/// # Safety
/// `text` is NULL or ends with a zero byte.
pub(crate) unsafe fn bytes(text: *const c_char) -> Vec<u8> {
    if text.is_null() {
        return Vec::new();
    }
    // SAFETY: as the caller promises.
    unsafe { CStr::from_ptr(text) }.to_bytes().to_vec()
}

/// Parses text that must hold exactly one statement, without the parser's notices and warnings: a
/// user's text was parsed before, with what there is to say.
///
/// # Safety
/// `text` must live as long as the result.
pub(crate) unsafe fn parse_one(text: &CStr) -> Option<*mut pg_sys::RawStmt> {
    let quiet = Quiet::begin();
    // SAFETY: a transaction is in progress; the result lives in the current memory context.
    let list = unsafe { pg_sys::pg_parse_query(text.as_ptr()) };
    drop(quiet);
    // SAFETY: the parser returns a list of RawStmt.
    let mut statements = unsafe { elements::<pg_sys::RawStmt>(list) }.into_iter();
    match (statements.next(), statements.next()) {
        (Some(one), None) => Some(one),
        _ => None,
    }
}

/// While it lives, the server says nothing that is less than an error.
pub(crate) struct Quiet {
    client: core::ffi::c_int,
    log: core::ffi::c_int,
}

impl Quiet {
    pub(crate) fn begin() -> Self {
        // SAFETY: variables of this process; an error unwinds through `drop`.
        unsafe {
            let before =
                Self { client: pg_sys::client_min_messages, log: pg_sys::log_min_messages };
            let errors = pgrx::PgLogLevel::ERROR as core::ffi::c_int;
            pg_sys::client_min_messages = errors.max(before.client);
            pg_sys::log_min_messages = errors.max(before.log);
            before
        }
    }
}

impl Drop for Quiet {
    fn drop(&mut self) {
        // SAFETY: see `begin`.
        unsafe {
            pg_sys::client_min_messages = self.client;
            pg_sys::log_min_messages = self.log;
        }
    }
}

/// Pointers of a list.
///
/// # Safety
/// `list` is NULL or a pointer list of `T`.
pub(crate) unsafe fn elements<T>(list: *mut pg_sys::List) -> Vec<*mut T> {
    if list.is_null() {
        return Vec::new();
    }
    // SAFETY: a list's elements array holds `length` cells.
    unsafe {
        let (cells, n) = ((*list).elements, (*list).length as usize);
        (0..n).map(|i| (*cells.add(i)).ptr_value.cast()).collect()
    }
}

/// The cells of a list; none for null.
pub(crate) unsafe fn cells(list: *const pg_sys::List) -> impl Iterator<Item = pg_sys::ListCell> {
    // SAFETY: a list's elements array holds `length` cells.
    let n = if list.is_null() { 0 } else { unsafe { (*list).length as usize } };
    // SAFETY: as above.
    (0..n).map(move |i| unsafe { *(*list).elements.add(i) })
}

/// Whether all commands of an ALTER TABLE are of this kind.
///
/// # Safety
/// `stmt` is one.
pub(crate) unsafe fn only_alters(
    stmt: *const pg_sys::Node,
    kind: pg_sys::AlterTableType::Type,
) -> bool {
    // SAFETY: the caller's promise.
    unsafe {
        let commands = (*stmt.cast::<pg_sys::AlterTableStmt>()).cmds;
        elements::<pg_sys::AlterTableCmd>(commands).into_iter().all(|one| (*one).subtype == kind)
    }
}

/// The elements of a list of OIDs.
///
/// # Safety
/// The list is null or one of these.
pub(crate) unsafe fn oids(list: *const pg_sys::List) -> Vec<pg_sys::Oid> {
    // SAFETY: a list has so many elements.
    unsafe {
        (0..pg_sys::list_length(list) as usize)
            .map(|i| (*(*list).elements.add(i)).oid_value)
            .collect()
    }
}

/// The relations whose rows a plan changes.
///
/// # Safety
/// The plan lives as long as the result is used.
pub(crate) unsafe fn written_relations(
    plan: *const pg_sys::PlannedStmt,
) -> impl Iterator<Item = pg_sys::Oid> {
    // SAFETY: a plan names them by their places in its range table, counted from 1.
    unsafe {
        let (places, all) = ((*plan).resultRelations, (*plan).rtable);
        (0..pg_sys::list_length(places) as usize).map(move |i| {
            let place = (*(*places).elements.add(i)).int_value as usize - 1;
            (*(*(*all).elements.add(place)).ptr_value.cast::<pg_sys::RangeTblEntry>()).relid
        })
    }
}

/// The commands of this kind in an ALTER TABLE.
///
/// # Safety
/// `stmt` is a utility statement.
pub(crate) unsafe fn commands(
    stmt: *const pg_sys::Node,
    kind: pg_sys::AlterTableType::Type,
) -> Vec<*mut pg_sys::AlterTableCmd> {
    // SAFETY: the parser made the commands.
    unsafe {
        if tag(stmt) != pg_sys::NodeTag::T_AlterTableStmt {
            return Vec::new();
        }
        let all = elements::<pg_sys::AlterTableCmd>((*stmt.cast::<pg_sys::AlterTableStmt>()).cmds);
        all.into_iter().filter(|one| (**one).subtype == kind).collect()
    }
}

/// Whether a statement is an EXPLAIN that runs its query.
///
/// # Safety
/// It is NULL or a statement of the parser.
pub(crate) unsafe fn is_explain_analyze(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: read as what its tag says; each option has a name.
    unsafe {
        tag(stmt) == pg_sys::NodeTag::T_ExplainStmt
            && elements::<pg_sys::DefElem>((*stmt.cast::<pg_sys::ExplainStmt>()).options)
                .into_iter()
                .rfind(|option| bytes((**option).defname) == b"analyze")
                .is_some_and(|last| pg_sys::defGetBoolean(last))
    }
}

/// The tag of a node.
///
/// # Safety
/// `node` is NULL or a node.
pub(crate) unsafe fn tag<T>(node: *const T) -> pg_sys::NodeTag {
    if node.is_null() {
        return pg_sys::NodeTag::T_Invalid;
    }
    // SAFETY: every node begins with its tag.
    unsafe { (*node.cast::<pg_sys::Node>()).type_ }
}

/// The roles of a list that exist.
///
/// # Safety
/// A list of the parser's names of roles, inside a transaction.
pub(crate) unsafe fn existing_roles(names: *mut pg_sys::List) -> Vec<pg_sys::Oid> {
    // SAFETY: the caller's promise; look-ups that give 0 for what is missing. To a policy that number means everybody.
    unsafe {
        let found = elements(names).into_iter().map(|name| pg_sys::get_rolespec_oid(name, true));
        found.filter(|role| *role != pg_sys::InvalidOid).collect()
    }
}

/// The text of a list of String nodes, such as a qualified name.
///
/// # Safety
/// `list` is NULL or a list of nodes.
pub(crate) unsafe fn strings(list: *mut pg_sys::List) -> Vec<Vec<u8>> {
    // SAFETY: as the caller promises.
    let nodes = unsafe { elements::<pg_sys::Node>(list) };
    let strings = nodes.into_iter().filter(|node| {
        // SAFETY: elements are nodes.
        unsafe { tag(*node) == pg_sys::NodeTag::T_String }
    });
    // SAFETY: a String node holds a zero-terminated text.
    strings.map(|node| unsafe { bytes((*node.cast::<pg_sys::String>()).sval) }).collect()
}

/// A name, quoted when it must be.
pub(crate) fn quoted(name: &[u8]) -> Vec<u8> {
    let name = c_text(name);
    // SAFETY: the server returns the name itself or a copy in the current memory context.
    unsafe { bytes(pg_sys::quote_identifier(name.as_ptr())) }
}

/// Names with dots between them, quoted when they must be.
pub(crate) fn qualified(names: &[Vec<u8>]) -> Vec<u8> {
    names.iter().map(|name| quoted(name)).collect::<Vec<_>>().join(&b'.')
}

/// A literal.
pub(crate) fn literal(text: &[u8]) -> Vec<u8> {
    let text = c_text(text);
    // SAFETY: the server returns a copy in the current memory context.
    unsafe { bytes(pg_sys::quote_literal_cstr(text.as_ptr())) }
}

/// A relation's number; 0 if there is none.
///
/// # Safety
/// `relation` is a valid RangeVar.
pub(crate) unsafe fn look_up(relation: *const pg_sys::RangeVar) -> pg_sys::Oid {
    // SAFETY: as the caller promises; no lock.
    unsafe {
        pg_sys::RangeVarGetRelidExtended(
            relation,
            pg_sys::NoLock as i32,
            pg_sys::RVROption::RVR_MISSING_OK,
            None,
            core::ptr::null_mut(),
        )
    }
}

/// Bytes of a relation's qualified name as written.
///
/// # Safety
/// `relation` is a valid RangeVar.
pub(crate) unsafe fn written_name(relation: *const pg_sys::RangeVar) -> Vec<u8> {
    // SAFETY: as the caller promises.
    let (schema, name) = unsafe { (bytes((*relation).schemaname), bytes((*relation).relname)) };
    if schema.is_empty() { qualified(&[name]) } else { qualified(&[schema, name]) }
}

/// Another utility statement to be executed in the place of this one, and its text.
///
/// # Safety
/// `pstmt` is what the server handed to the utility hook.
pub(crate) unsafe fn with_text(
    pstmt: *const pg_sys::PlannedStmt,
    text: &[u8],
) -> Option<(*mut pg_sys::PlannedStmt, *const c_char)> {
    // SAFETY: the caller's promise. The text is copied to where the tree is, which points into it.
    unsafe {
        let text = pg_sys::pstrdup(c_text(text).as_ptr());
        let copy: *mut pg_sys::PlannedStmt = pg_sys::copyObjectImpl(pstmt.cast()).cast();
        (*copy).utilityStmt = (*parse_one(CStr::from_ptr(text))?).stmt;
        ((*copy).stmt_location, (*copy).stmt_len) = (0, 0);
        Some((copy, text.cast_const()))
    }
}

/// A text from where `word` first stands outside of comments, in any case. No quotes may come before that.
pub fn from_word<'a>(mut text: &'a [u8], word: &[u8]) -> Option<&'a [u8]> {
    let mut depth = 0;
    loop {
        text = match text {
            [b'/', b'*', rest @ ..] => {
                depth += 1;
                rest
            }
            [b'*', b'/', rest @ ..] if depth > 0 => {
                depth -= 1;
                rest
            }
            [b'-', b'-', ..] if depth == 0 => {
                &text[text.iter().position(|byte| b"\n\r".contains(byte)).unwrap_or(text.len())..]
            }
            _ if depth == 0
                && text.get(..word.len()).is_some_and(|it| it.eq_ignore_ascii_case(word)) =>
            {
                return Some(text);
            }
            [_, rest @ ..] => rest,
            [] => return None,
        };
    }
}
