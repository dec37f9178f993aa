//! The text by which peers define the index of a CREATE INDEX CONCURRENTLY.

use crate::pg::parse::{bytes, c_text, from_word, parse_one, quoted, tag};
use crate::pg::{catalog, session, sqlrun};
use mtm_node::protocol::Protocol;
use pgrx::pg_sys::{self, NodeTag, Oid};

/// What was `given`, with the index's name. What the server writes of an index can give other expressions when it is read
/// again, as that of `IN` for a `varchar` does; but older releases understand no column that is named with its table.
pub(super) fn text(index: Oid, given: &[u8]) -> Vec<u8> {
    let named = session::writes(Protocol::THIRD).then(|| named(index, given));
    named.flatten().unwrap_or_else(|| deparsed(index))
}

fn named(index: Oid, given: &[u8]) -> Option<Vec<u8>> {
    let text = c_text(given);
    // SAFETY: the text outlives the tree, which is read as what its tag says.
    let (stmt, table) = unsafe {
        let stmt = Some((*parse_one(&text)?).stmt).filter(|it| tag(*it) == NodeTag::T_IndexStmt)?;
        let stmt = &*stmt.cast::<pg_sys::IndexStmt>();
        (stmt, &*stmt.relation)
    };
    if !stmt.idxname.is_null() {
        return Some(given.to_vec());
    }
    let (head, rest) = given.split_at_checked(usize::try_from(table.location).ok()?)?;
    // Before the table's name are only keywords, comments and the parenthesis of ONLY.
    let on: &[u8] = if from_word(head, b"(").is_none() { b" ON " } else { b" ON ONLY (" };
    let unique: &[u8] = if stmt.unique { b"UNIQUE " } else { b"" };
    Some(
        [b"CREATE ", unique, b"INDEX CONCURRENTLY ", &quoted(&catalog::names(index).1), on, rest]
            .concat(),
    )
}

fn deparsed(index: Oid) -> Vec<u8> {
    let mut text = Vec::new();
    // SAFETY: the index exists; the server returns a copy.
    sqlrun::with_snapshot(|| text = unsafe { bytes(pg_sys::pg_get_indexdef_string(index)) });
    let at = text.windows(6).position(|six| six == b"INDEX ").map_or(0, |at| at + 6);
    [&text[..at], b"CONCURRENTLY ", &text[at..]].concat()
}
