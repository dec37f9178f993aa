//! CREATE TABLE (LIKE temporary_table): peers, which do not have that table, get its columns.

use super::create_table_as::attribute;
use super::temporary::{Temporary, existing};
use super::temporary_dependencies;
use crate::pg::compat;
use crate::pg::parse::{elements, parse_one, quoted, tag};
use pgrx::pg_sys::{self, NodeTag};
use std::ffi::CStr;

/// The statement with the columns of temporary tables in place of their names.
///
/// # Safety
/// `text` is a CREATE TABLE that can be parsed.
pub(super) unsafe fn with_columns(text: &CStr) -> Temporary {
    // SAFETY: as above.
    match unsafe { replaced(text) } {
        // What a temporary type means for the table is found out as for any other.
        Some((_, true)) => Temporary::Nothing,
        Some((text, false)) => Temporary::Without(text),
        None => Temporary::Copied,
    }
}

/// The same, and whether a column has a temporary type; `None` if it takes more than columns.
unsafe fn replaced(text: &CStr) -> Option<(Vec<u8>, bool)> {
    // SAFETY: the caller's promise; elements of a table are nodes.
    let clauses = unsafe {
        let raw = parse_one(text)?;
        let stmt = (*raw).stmt.cast::<pg_sys::CreateStmt>();
        let all = elements::<pg_sys::Node>((*stmt).tableElts).into_iter();
        all.filter(|one| tag(*one) == NodeTag::T_TableLikeClause)
            .map(|one| one.cast::<pg_sys::TableLikeClause>())
            .filter(|clause| existing((**clause).relation))
            .collect::<Vec<_>>()
    };
    let (mut new, mut temporary) = (text.to_bytes().to_vec(), false);
    // Later places first: those before them stay where they are.
    for clause in clauses.into_iter().rev() {
        // SAFETY: a LIKE clause of the parser names a relation.
        let (options, relation) = unsafe { ((*clause).options, &*(*clause).relation) };
        if options != 0 {
            return None;
        }
        let name = usize::try_from(relation.location).ok()?;
        let (start, end) = (keyword(&new, name)?, end_of_name(&new, name)?);
        // SAFETY: as above.
        let (columns, types) = unsafe { columns(relation) };
        temporary |= types;
        if columns.is_empty() {
            return None;
        }
        new.splice(start..end, columns);
    }
    Some((new, temporary))
}

/// Where the LIKE begins that stands before `name`.
fn keyword(text: &[u8], name: usize) -> Option<usize> {
    let before = text.get(..name)?.trim_ascii_end();
    let start = before.len().checked_sub(4)?;
    let ends_line = |byte: &u8| b"\n\r".contains(byte);
    let may_be_comment = text[before.len()..name].iter().any(ends_line)
        && before.rsplit(ends_line).next()?.windows(2).any(|signs| signs == b"--");
    (before[start..].eq_ignore_ascii_case(b"like") && !may_be_comment).then_some(start)
}

/// Where the qualified name ends that begins at `start`; `None` unless the clause ends with it.
fn end_of_name(text: &[u8], start: usize) -> Option<usize> {
    let space = |at: usize| {
        let rest = text.get(at..).unwrap_or_default();
        at + rest.iter().take_while(|byte| byte.is_ascii_whitespace()).count()
    };
    let mut at = start;
    loop {
        let rest = text.get(at..)?;
        at += if rest.first() == Some(&b'"') {
            // A doubled quote is a part that ends and one that begins.
            let mut length = 0;
            while rest.get(length) == Some(&b'"') {
                length += rest[length + 1..].iter().position(|byte| *byte == b'"')? + 2;
            }
            length
        } else {
            let inside = |b: &u8| b.is_ascii_alphanumeric() || *b >= 0x80 || b"_$".contains(b);
            rest.iter().take_while(|byte| inside(byte)).count()
        };
        match text.get(space(at))? {
            b'.' => at = space(space(at) + 1),
            b',' | b')' => return Some(at),
            _ => return None,
        }
    }
}

/// `name type [COLLATE collation] [NOT NULL], ...`, as LIKE takes them, and whether a type is temporary.
///
/// # Safety
/// `relation` names an existing relation.
unsafe fn columns(relation: &pg_sys::RangeVar) -> (Vec<u8>, bool) {
    // SAFETY: opened and locked as the statement itself will do it in a moment; it raises the error
    // that the statement would raise. A descriptor has that many attributes behind it.
    unsafe {
        let rel = pg_sys::relation_openrv(relation, pg_sys::AccessShareLock as i32);
        let desc = (*rel).rd_att;
        let all = compat::attributes(desc);
        let mut declared = Vec::new();
        let mut temporary = false;
        for column in all.iter().filter(|column| !column.attisdropped) {
            let it = attribute(column);
            temporary |= temporary_dependencies::is_temporary(pg_sys::TypeRelationId, it.of);
            let needed: &[u8] = if column.attnotnull { b" NOT NULL" } else { b"" };
            declared.push([&quoted(&it.name)[..], b" ", &it.declaration, needed].concat());
        }
        pg_sys::relation_close(rel, pg_sys::NoLock as i32);
        (declared.join(&b", "[..]), temporary)
    }
}
