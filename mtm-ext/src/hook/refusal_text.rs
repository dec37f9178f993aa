//! The text of a refusal: what a client may read of another node's reason to refuse its transaction.
//!
//! The server leaves the values of a row out of its errors for roles that may not read the table. The other node
//! applies rows as the table's owner, who may, and so the client's own node has to look.

use crate::pg::spi::Spi;
use crate::pg::{encoding, sqlrun};
use mtm_node::message::MAX_TEXT;

/// Whether this role may read all rows of the tables that the transaction has written, and, if so asked, of those in
/// which it has locked rows: the lock of a row without a key travels with all its values.
/// Of one that is gone, or newer than the snapshot, the kind is not known.
const READS: &str = "SELECT bool_and(has_table_privilege(l.relation, 'SELECT') IS TRUE AND NOT row_security_active(l.relation)) \
    FROM pg_locks l LEFT JOIN pg_class c ON c.oid = l.relation \
    WHERE l.pid = pg_backend_pid() AND l.mode <> 'AccessShareLock' AND ($1 OR l.mode <> 'RowShareLock') \
      AND l.relation >= 16384 AND (c.oid IS NULL OR c.relkind IN ('r', 'm') AND NOT ( \
        c.relnamespace IS NOT DISTINCT FROM to_regnamespace('mtm') \
        AND EXISTS (SELECT FROM pg_depend WHERE classid = c.tableoid AND objid = c.oid AND deptype = 'e')))";

/// Message and detail of an error, as this client can have them.
pub(super) fn for_client(sqlstate: &[u8; 5], message: &str, detail: &str) -> (String, String) {
    let (message, detail) = for_role(sqlstate, message, detail);
    match sqlstate {
        // By this he knows to try again, and on one server it has no values.
        b"40001" => (encoding::for_client(message), encoding::for_client(detail)),
        _ => (message, detail),
    }
}

/// Without the values in them if this role may not read them.
fn for_role(sqlstate: &[u8; 5], message: &str, detail: &str) -> (String, String) {
    // Input functions quote what they cannot read.
    if (matches!(&sqlstate[..2], b"22" | b"54") || sqlstate == b"42601") && !may_read(true) {
        let before = message.split([':', '"', '»', '«', '=']).next().unwrap_or_default();
        return (before.trim_end().to_owned(), String::new());
    }
    let shows_row = sqlstate.starts_with(b"23");
    if !(shows_row || message.contains("=(") || detail.contains("=(")) || may_read(!shows_row) {
        return (message.to_owned(), detail.to_owned());
    }
    let detail = match detail.contains("=(") {
        // "Failing row contains ...", whose values may have these signs.
        _ if [b"23502", b"23514"].contains(&sqlstate) => String::new(),
        true => without_values(detail),
        false if shows_row => String::new(),
        false => detail.to_owned(),
    };
    (without_values(message), detail)
}

/// In doubt not.
fn may_read(also_locked: bool) -> bool {
    let ask = || Spi::get_one_with_args::<bool>(READS, &[also_locked.into()]);
    let mut answer = false;
    sqlrun::with_snapshot(|| {
        answer = sqlrun::is_superuser() || sqlrun::as_own(ask).ok().flatten().unwrap_or(false);
    });
    answer
}

/// `Key (a, b)=(1, x) already exists.` without `=(1, x)`, in any language: values may have parentheses, and so
/// all goes up to the last one.
fn without_values(text: &str) -> String {
    // Of one that was cut the last parenthesis may be a value's. A character has up to four bytes.
    let is_whole = text.len() + 4 <= MAX_TEXT;
    // The name of an application follows those of a conflict, and may have one.
    let ends = [") of table \"", ") in index \""].map(|end| text.rfind(end));
    let last = match text.starts_with("Both want ") {
        true => ends.into_iter().flatten().max(),
        false => text.rfind(')'),
    };
    match (text.find("=("), last) {
        (Some(from), Some(to)) if from < to && is_whole => {
            format!("{}{}", &text[..from], &text[to + 1..])
        }
        (Some(from), _) => text[..from].to_owned(),
        (None, _) => text.to_owned(),
    }
}
