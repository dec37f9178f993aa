//! Trusted languages such as Perl and Tcl have an interpreter for each role. Functions of indexes that need the whole path
//! all run as one role, and could redefine what those of other owners call.

use super::describe::{as_oid, read};
use crate::pg::compat::server::{LANPLCALLFOID, LANPLTRUSTED};
use crate::pg::parse::{bytes, elements, tag};
use crate::pg::rights::{self, User};
use crate::report;
use crate::rows::shared_caches;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Oid};

/// `pg_language`.
const LANGUAGES: Oid = Oid::from_u32(2612);

fn are_shared() -> bool {
    shared_caches::needy_owner().is_some() && User::current().role() == User::nobody().role()
}

/// Before a function is called.
pub(super) fn check_function(function: Oid) {
    let column =
        |number: u32| read(pg_sys::ProcedureRelationId, function, |_| number as i16, as_oid);
    if are_shared() && !column(pg_sys::Anum_pg_proc_proowner).is_some_and(rights::is_superuser) {
        column(pg_sys::Anum_pg_proc_prolang).into_iter().for_each(check);
    }
}

/// Before a statement, which may be a DO.
///
/// # Safety
/// `stmt` is a utility statement.
pub(super) unsafe fn check_statement(stmt: *const pg_sys::Node) {
    // SAFETY: read as what its tag says; a look-up that gives 0 for what is missing.
    unsafe {
        if tag(stmt) == pg_sys::NodeTag::T_DoStmt && are_shared() {
            let options = elements::<pg_sys::DefElem>((*stmt.cast::<pg_sys::DoStmt>()).args);
            for option in options.into_iter().filter(|one| bytes((**one).defname) == b"language") {
                check(pg_sys::get_language_oid(pg_sys::defGetString(option), true));
            }
        }
    }
}

fn check(language: Oid) {
    let is_trusted = read(LANGUAGES, language, |_| LANPLTRUSTED, |flag| flag.value() != 0);
    // SAFETY: a cache look-up; a copy, or NULL for SQL, which has no handler.
    let name = |handler| unsafe { bytes(pg_sys::get_func_name(as_oid(handler))) };
    let handler = read(LANGUAGES, language, |_| LANPLCALLFOID, name).unwrap_or_default();
    if is_trusted == Some(true) && !handler.is_empty() && handler != b"plpgsql_call_handler" {
        report::error(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "a function of an index cannot share an interpreter with those of other roles",
            "That function has no search_path of its own.",
            "Give it one with ALTER FUNCTION ... SET search_path.",
        );
    }
}
