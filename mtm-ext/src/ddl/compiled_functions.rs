//! What a procedural language keeps of a function for the life of a process, such as the types of its variables. It finds
//! them with the path of whoever calls first, and a worker serves one user after the other.

use super::applying::{self, Execution};
use super::describe;
use crate::pg::{catalog, xact};
use crate::report;
use crate::transaction::statement_hooks;
use pgrx::pg_sys::{self, Oid};
use pgrx::{FromDatum, PgSqlErrorCode};
use std::cell::RefCell;
use std::collections::BTreeMap;

thread_local! {
    /// The roles as which this worker has called functions that are not written in C, and in which transaction first. Such
    /// a function has many ways to have another one compiled, and not all are reported.
    static CALLERS: RefCell<BTreeMap<u32, u32>> = const { RefCell::new(BTreeMap::new()) };
}

/// A function is about to be called.
pub(super) fn called(function: Oid) {
    if function.to_u32() < pg_sys::FirstGenbkiObjectId || !xact::is_applying() {
        return;
    }
    refuse_validator(function);
    if function.to_u32() < pg_sys::FirstNormalObjectId {
        return;
    }
    let Some(kind) = Kind::of(function) else { return };
    // SAFETY: reads a variable of this process.
    let (role, transaction) =
        (unsafe { pg_sys::GetUserId() }.to_u32(), statement_hooks::transaction());
    let had_others = CALLERS.with_borrow_mut(|callers| {
        if kind != Kind::C {
            callers.entry(role).or_insert(transaction);
        }
        callers.iter().any(|(other, first)| *other != role && *first != transaction)
    });
    if applying::execution() == Execution::Nothing {
        return;
    }
    // Whatever it leaves here is not for the next user.
    applying::note_session();
    // No function can catch this, and the origin tries again with another worker.
    if had_others && kind == Kind::Compiled && !applying::replays() {
        report::fatal(
            PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            "multimaster: this worker has called functions for another role, and leaves this one to a new worker",
            "",
            "A function with a path of its own needs none: ALTER FUNCTION ... SET search_path = ..., pg_temp.",
        );
    }
}

/// A language's validator compiles any function with its caller's path, even one that has a path of its own. The server
/// does not report its own call of it.
fn refuse_validator(function: Oid) {
    const LANGUAGES: u32 = 2612;
    /// `lanvalidator`.
    const VALIDATOR: i16 = 8;
    // SAFETY: look-ups inside a transaction; the column has OIDs.
    let is_validator = unsafe {
        pg_sys::get_func_rettype(function) == pg_sys::VOIDOID
            && catalog::scan(
                LANGUAGES.into(),
                None,
                [(VALIDATOR, function)],
                core::ptr::null_mut(),
                |_| true,
            )
    };
    if is_validator {
        report::error(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "cannot call the validator of a language for another node",
            "This process serves other roles, too.",
            "",
        );
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// No user has written it.
    C,
    /// It finds its names anew for each path, or has a path of its own.
    Independent,
    /// It keeps what it has found with the first path.
    Compiled,
}

impl Kind {
    fn of(function: Oid) -> Option<Self> {
        /// Languages that come with the server.
        const INTERNAL: u32 = 12;
        const C: u32 = 13;
        const SQL: u32 = 14;
        let cache = pg_sys::SysCacheIdentifier::PROCOID as i32;
        // SAFETY: a cache look-up inside a transaction; the row is read before it is given back. Its settings are an array
        // of texts.
        unsafe {
            let row = pg_sys::SearchSysCache1(cache, function.into());
            let language = row
                .as_ref()
                .map(|_| (*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_proc>()).prolang)?;
            let has_path = || {
                let settings = describe::value(cache, row, pg_sys::Anum_pg_proc_proconfig as i16);
                let settings = settings.and_then(|settings| {
                    pgrx::Array::<&[u8]>::from_polymorphic_datum(
                        settings,
                        false,
                        pg_sys::TEXTARRAYOID,
                    )
                });
                settings.is_some_and(|settings| {
                    settings.iter().flatten().any(|one| one.starts_with(b"search_path="))
                })
            };
            let kind = match language.to_u32() {
                INTERNAL | C => Self::C,
                SQL => Self::Independent,
                _ if has_path() => Self::Independent,
                _ => Self::Compiled,
            };
            pg_sys::ReleaseSysCache(row);
            Some(kind)
        }
    }
}
