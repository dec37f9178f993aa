//! Queries of comparisons, run as the user who asks.
//!
//! Queries on one of the nodes, in a session that belongs to a superuser, which must not run with his
//! rights: what a user wants to have compared runs with the user's, and what we ask of a table for
//! ourselves with those of its owner ([`super::query_as_owner`]).
//!
//! Whatever runs of them runs within that identity, from which it cannot get out: as in a function
//! with SECURITY DEFINER, and as in an index function that somebody else's VACUUM calls, no role can be
//! set, and nothing can be left behind that would run later as somebody else.

use super::{exact_text, query_as_owner, types};
use crate::ddl::{is_of_library, set_for, within};
use crate::pg::parse::{c_text, elements, parse_one};
use crate::report;
use mtm_logrep::ddl::Statement;
use pgrx::{PgSqlErrorCode, pg_sys};
use std::ffi::{CStr, c_char, c_int, c_long};

#[pgrx::pg_guard]
unsafe extern "C-unwind" {
    /// `common/hashfn.h`.
    fn hash_bytes_extended(bytes: *const u8, length: c_int, seed: u64) -> u64;
}

/// The cursor's name.
const NAME: &CStr = c"mtm_checked_query";

/// Whose query the cursor is for.
#[derive(Clone, Debug)]
pub enum Query {
    /// This user's.
    Users(Statement),
    /// Ours, on this table.
    Ours(pg_sys::Oid),
}

/// Opens the cursor for a user's query. Returns the names of its columns as [`fetch`] returns a row.
pub fn open(query: &mut Statement) -> Vec<u8> {
    let confined = pg_sys::SECURITY_LOCAL_USERID_CHANGE | pg_sys::SECURITY_RESTRICTED_OPERATION;
    query.security_context |= confined;
    as_user(query, || {
        let text = c_text(&query.text);
        // SAFETY: inside a transaction; the text outlives the tree, of which nothing is kept.
        if unsafe { parse_one(&text) }.is_none() {
            refuse("the text to check must be exactly one query");
        }
        // SAFETY: connected to the server's programming interface; the plan is there until the end of
        // that, and the cursor has a copy of it.
        unsafe {
            let options = pg_sys::CURSOR_OPT_NO_SCROLL as c_int;
            let none = core::ptr::null_mut();
            let plan = pg_sys::SPI_prepare_cursor(text.as_ptr(), 0, none, options);
            if plan.is_null() || !pg_sys::SPI_is_cursor_plan(plan) {
                refuse("the query to check must return rows");
            }
            let columns = (*open_cursor(plan)).tupDesc;
            let mut names = Vec::new();
            for i in 1..=(*columns).natts {
                write_value(i, pg_sys::SPI_fname(columns, i), &mut names);
            }
            names.push(b'\n');
            names
        }
    })
}

/// Opens the cursor for a query of ours on a table.
pub fn open_ours(question: query_as_owner::Question<'_>) {
    query_as_owner::as_owner(question.table, |asker| {
        // SAFETY: connected to the server's programming interface, until whose end the plan is there.
        unsafe { open_cursor(query_as_owner::plan(question, asker, pg_sys::CURSOR_OPT_NO_SCROLL)) };
    });
}

/// Opens the cursor, in the place of the one before.
///
/// Not as the server does, which makes the cursor and plans its query then: a function that is called
/// meanwhile can close a cursor that nobody reads yet, and the server would go on with what is freed.
///
/// # Safety
/// A plan of one query, connected to the server's programming interface.
unsafe fn open_cursor(plan: pg_sys::SPIPlanPtr) -> pg_sys::Portal {
    let none: *mut core::ffi::c_void = core::ptr::null_mut();
    // SAFETY: the caller's promise. A cursor that is just being read is not closed but an ERROR. A pinned one
    // nobody can drop but the abort of the transaction. What it needs is copied into its own memory.
    unsafe {
        let planned = pg_sys::SPI_plan_get_cached_plan(plan);
        let sources = elements::<pg_sys::CachedPlanSource>(pg_sys::SPI_plan_get_plan_sources(plan));
        let Some(source) = sources.first().filter(|_| !planned.is_null()) else {
            refuse("the query to check must return rows")
        };
        let before = pg_sys::SPI_cursor_find(NAME.as_ptr());
        if !before.is_null() {
            pg_sys::SPI_cursor_close(before);
        }
        let portal = pg_sys::CreatePortal(NAME.as_ptr(), false, false);
        pg_sys::PinPortal(portal);
        let memory = pg_sys::MemoryContextSwitchTo((*portal).portalContext);
        let text = pg_sys::pstrdup((**source).query_string);
        let statements = pg_sys::copyObjectImpl((*planned).stmt_list.cast()).cast();
        pg_sys::MemoryContextSwitchTo(memory);
        pg_sys::ReleaseCachedPlan(planned, none.cast());
        let tag = (**source).commandTag;
        pg_sys::PortalDefineQuery(portal, core::ptr::null(), text, tag, statements, none.cast());
        (*portal).cursorOptions = pg_sys::CURSOR_OPT_NO_SCROLL as c_int;
        pg_sys::CommandCounterIncrement();
        pg_sys::PortalStart(portal, none.cast(), 0, pg_sys::GetTransactionSnapshot());
        pg_sys::UnpinPortal(portal);
        portal
    }
}

fn refuse(why: &str) -> ! {
    let code = PgSqlErrorCode::ERRCODE_INVALID_CURSOR_DEFINITION;
    report::error(code, why, "", "Give one SELECT, with ORDER BY.")
}

/// Rows that are taken from the cursor at a time, at most.
const MOST_ROWS: usize = 1_000;

/// The next rows as COPY writes them, about `enough` bytes or one row, and how many; none at the end.
pub fn fetch(query: &Query, enough: usize) -> (Vec<u8>, usize) {
    run(query, || {
        let (mut rows, mut number, mut next) = (Vec::new(), 0, 1);
        while rows.len() < enough {
            // SAFETY: connected, and inside the transaction that opened the cursor.
            let fetched = unsafe {
                pg_sys::SPI_cursor_fetch(cursor(), true, next as c_long);
                take_rows(&mut rows, matches!(query, Query::Ours(_)))
            };
            if fetched == 0 {
                break;
            }
            number += fetched;
            // As many as there is room for, if they are like those before.
            let room = enough.saturating_sub(rows.len()) * number / rows.len();
            next = room.clamp(1, MOST_ROWS.min(2 * next));
        }
        (rows, number)
    })
}

/// Writes the rows that the server's programming interface has returned last as COPY does, and frees them.
/// Returns how many. A composite that is to be `exact` is written as for another node.
///
/// # Safety
/// Connected; the last thing done was to read rows.
pub(super) unsafe fn take_rows(out: &mut Vec<u8>, exact: bool) -> usize {
    // SAFETY: the caller's promise. A table of results has as many rows as it says, and is ours until it
    // is freed.
    unsafe {
        let (number, table) = (pg_sys::SPI_processed as usize, pg_sys::SPI_tuptable);
        if number == 0 || table.is_null() {
            return 0;
        }
        let columns = (*table).tupdesc;
        for row in core::slice::from_raw_parts((*table).vals, number) {
            for i in 1..=(*columns).natts {
                let (of, mut is_null) = (pg_sys::SPI_gettypeid(columns, i), false);
                let datum = pg_sys::SPI_getbinval(*row, columns, i, &raw mut is_null);
                let is_composite = || pg_sys::get_typtype(of) as u8 == pg_sys::TYPTYPE_COMPOSITE;
                let value = match exact && !is_null && !types::is_built_in(of) && is_composite() {
                    true => exact_text::whole_text(of, datum).as_ptr().cast_mut(),
                    false => pg_sys::SPI_getvalue(*row, columns, i),
                };
                write_value(i, value, out);
                if !value.is_null() {
                    pg_sys::pfree(value.cast());
                }
            }
            out.push(b'\n');
        }
        pg_sys::SPI_freetuptable(table);
        number
    }
}

/// A digest of rows.
pub fn digest(rows: &[u8]) -> [u64; 2] {
    // SAFETY: reads so many bytes; their number fits, since the server made them in one piece.
    [0, 1].map(|seed| unsafe { hash_bytes_extended(rows.as_ptr(), rows.len() as c_int, seed) })
}

/// Skips the rows that are left. Returns how many.
pub fn skip(query: &Query) -> u64 {
    run(query, || {
        // SAFETY: as in `fetch`.
        unsafe {
            pg_sys::SPI_cursor_move(cursor(), true, c_long::MAX);
            pg_sys::SPI_processed
        }
    })
}

fn cursor() -> pg_sys::Portal {
    // SAFETY: looks a name up.
    let portal = unsafe { pg_sys::SPI_cursor_find(NAME.as_ptr()) };
    if portal.is_null() {
        refuse("the query has closed its own cursor");
    }
    portal
}

/// Runs `work` as whoever the query is for, connected to the server's programming interface.
fn run<R>(query: &Query, work: impl FnOnce() -> R) -> R {
    match query {
        Query::Users(statement) => as_user(statement, work),
        Query::Ours(table) => query_as_owner::as_owner(*table, |_| {
            // The cursor's own policies are settled. A virtual column can come to run other queries.
            crate::pg::rights::force_policies(true);
            work()
        }),
    }
}

/// Runs `work` as the user would, likewise.
fn as_user<R>(query: &Statement, work: impl FnOnce() -> R) -> R {
    // A superuser's session would set everything: also what a user may not, who can give a value to a
    // setting that his own session does not know yet.
    // Those of libraries `within` sets with the lesser rights of caller and definer.
    let (settings, others): (Vec<_>, Vec<_>) =
        query.settings.iter().cloned().partition(|(name, _)| is_of_library(name));
    let identity = Statement { settings, ..query.clone() };
    // Version 15 would let RESET make the transaction one that writes.
    let _fixed = crate::pg::bgworker::fix_settings(&[c"transaction_read_only"]);
    within(&identity, true, || {
        for (name, value) in &others {
            // SAFETY: a variable of this process.
            set_for(unsafe { pg_sys::GetSessionUserId() }, name, value);
        }
        let _limits = crate::pg::bgworker::spare_reserved_from_reset();
        // SAFETY: inside a transaction, whose abort disconnects after an error.
        unsafe { pg_sys::SPI_connect() };
        let result = work();
        // SAFETY: connected above.
        unsafe { pg_sys::SPI_finish() };
        result
    })
}

/// Writes the value of column `number`, counted from 1, as COPY does.
///
/// # Safety
/// `value` is NULL or a C string.
unsafe fn write_value(number: c_int, value: *const c_char, out: &mut Vec<u8>) {
    if number > 1 {
        out.push(b'\t');
    }
    if value.is_null() {
        return out.extend(b"\\N");
    }
    let mut rest = value;
    loop {
        // SAFETY: the caller's promise; `rest` stays within the string, whose end is found at the latest.
        let (plain, special) = unsafe {
            let length = libc::strcspn(rest, c"\\\t\n".as_ptr());
            (core::slice::from_raw_parts(rest.cast::<u8>(), length), *rest.add(length) as u8)
        };
        out.extend(plain);
        out.extend(match special {
            b'\t' => b"\\t",
            b'\n' => b"\\n",
            b'\\' => b"\\\\",
            _ => return,
        });
        // SAFETY: not at the end of the string.
        rest = unsafe { rest.add(plain.len() + 1) };
    }
}

/// The values of a row in COPY's text format.
pub fn cells(line: &str) -> Vec<Option<String>> {
    let line = line.strip_suffix('\n').unwrap_or(line);
    line.split('\t').map(|cell| (cell != "\\N").then(|| unescaped(cell))).collect()
}

fn unescaped(cell: &str) -> String {
    let mut value = String::with_capacity(cell.len());
    let mut chars = cell.chars();
    while let Some(char) = chars.next() {
        value.push(match (char, if char == '\\' { chars.next() } else { None }) {
            ('\\', Some('t')) => '\t',
            ('\\', Some('n')) => '\n',
            ('\\', Some(other)) => other,
            _ => char,
        });
    }
    value
}
