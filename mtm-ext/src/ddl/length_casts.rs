//! Casts whose function takes the target's length or precision. The server trusts it to apply that, and stores what it
//! returns. Other nodes would apply it within domains and composite values, and store what no check has seen.

use crate::pg::{catalog, rights, session};
use crate::report;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Oid};

/// `pg_cast`.
pub(super) const CASTS: Oid = Oid::from_u32(2605);

/// Its first columns.
#[repr(C)]
struct Cast {
    _oid: Oid,
    _source: Oid,
    target: Oid,
    function: Oid,
}

/// A cast was made, perhaps of a temporary type: an ERROR if it is such a one, of an ordinary role.
pub(super) fn check(cast: Oid) {
    if !session::is_in_cluster()
        || super::replays()
        || rights::is_superuser(rights::User::current().role())
    {
        return;
    }
    // SAFETY: inside the transaction that has written the row, which begins so; what it names exists.
    let takes_length = unsafe {
        catalog::scan(CASTS, None, [(1, cast)], &raw mut pg_sys::SnapshotSelfData, |row| {
            let Cast { target, function, .. } = *pg_sys::GETSTRUCT(row).cast();
            function != pg_sys::InvalidOid
                && pg_sys::get_func_nargs(function) > 1
                && pg_sys::get_typmodin(target) != pg_sys::InvalidOid
        })
    };
    if takes_length {
        report::error(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "must be superuser to create a cast whose function takes a type modifier",
            "If it returned a value that does not fit, other nodes could store another one.",
            "Use a function with one argument: the server applies the modifier then.",
        );
    }
}
