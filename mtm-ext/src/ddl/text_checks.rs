//! Checks that a statement's text is what runs here, and means the same on other nodes.

use super::passwords;
use crate::pg::parse::{c_text, parse_one, tag};
use crate::pg::{encoding, shmem};
use crate::report;
use core::sync::atomic::Ordering;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, NodeTag};

/// A text must mean on other nodes what it means here. The server reads all statements that a client sends in one
/// string before the first of them runs; other nodes read each by itself, with the settings of then.
///
/// # Safety
/// `stmt` is a utility statement, as the server has read it.
pub(super) unsafe fn check_meaning(stmt: *mut pg_sys::Node, text: &[u8]) {
    // Nothing else depends on settings.
    if !text.contains(&b'\\') {
        return;
    }
    let c = c_text(text);
    // SAFETY: a utility statement; the text lives longer than the trees are used.
    let same = unsafe {
        // A table travels without its query.
        let kind = || (*stmt.cast::<pg_sys::CreateTableAsStmt>()).objtype;
        if tag(stmt) == NodeTag::T_CreateTableAsStmt && kind() == pg_sys::ObjectType::OBJECT_TABLE {
            return;
        }
        // What is written anew from the tree, or not known at all, is looked at later.
        let Some(raw) = parse_one(&c).filter(|_| passwords::text(stmt).is_none()) else { return };
        let read = match tag(stmt) {
            // Its query is analysed.
            NodeTag::T_CreateTableAsStmt => {
                let none = core::ptr::null_mut();
                let text = c.as_ptr();
                let query =
                    pg_sys::parse_analyze_fixedparams(raw, text, core::ptr::null(), 0, none);
                (*query).utilityStmt
            }
            _ => (*raw).stmt,
        };
        super::unlogged_as_logged::adapt(read);
        pg_sys::equal(read.cast(), stmt.cast())
    };
    if !same {
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot replicate a statement that was read with other settings",
            "The server has read it before a SET in the same string, and other nodes would read it afterwards.",
            "Send SET by itself, before the statement.",
        );
    }
}

/// Other nodes read a statement about roles in the replicated database, where an escape may stand for other bytes.
pub(super) fn check_escapes(text: &[u8]) {
    let has = |part: &[u8]| text.windows(part.len()).any(|one| one.eq_ignore_ascii_case(part));
    // SAFETY: a setting of this process.
    let reads_backslashes = has(b"e'") || unsafe { !pg_sys::standard_conforming_strings };
    let is_code = |two: &[u8]| matches!(two, [b'\\', b'x' | b'u' | b'U' | b'2'..=b'7']);
    let has_escape =
        has(b"u&'") || has(b"u&\"") || reads_backslashes && text.windows(2).any(is_code);
    if has_escape && !encoding::is_that_of(shmem::header().database.load(Ordering::Relaxed).into())
    {
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot replicate a statement with escapes from a database with another encoding",
            "",
            "Give it in the replicated database.",
        );
    }
}

/// The text must be what runs: another extension may have built the statement without one.
pub(super) unsafe fn check_text(stmt: *const pg_sys::Node, text: &[u8]) {
    let c = c_text(text);
    // SAFETY: the text lives until the end of this function, longer than the tree is used.
    let parsed = unsafe { parse_one(&c) };
    // SAFETY: the parser's result is valid.
    let same = parsed.is_some_and(|raw| unsafe { tag((*raw).stmt) == tag(stmt) });
    if !same {
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot replicate a statement whose text is not known",
            "An extension executes it without its text.",
            "Execute it on every node with application_name = mtm_admin.",
        );
    }
}
