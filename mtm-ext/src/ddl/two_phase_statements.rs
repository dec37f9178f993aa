//! Users' two-phase transactions in the utility hook: PREPARE TRANSACTION, COMMIT PREPARED and ROLLBACK PREPARED.

use crate::pg::callbacks::callbacks;
use crate::pg::parse::tag;
use crate::pg::spi::Spi;
use crate::pg::{rights, sqlrun, xact};
use crate::transaction::prepare_name;
use mtm_core::Gid;
use mtm_node::user::{Name, User};
use mtm_paxos::commit::Decree;
use pgrx::pg_sys::{self, NodeTag};
use pgrx::prelude::*;
use std::ffi::CStr;

/// What becomes of a statement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(C)]
pub(super) enum Course {
    /// The server executes it.
    Server,
    /// The server takes it, and [`after`] carries it out.
    Prepare,
    /// The server executes it, and [`super::resets::follow`] gives the origin's values.
    Reset,
    /// It is done.
    Done,
}

/// Looks at the statement before it is executed. The end of a user's transaction that the whole
/// cluster has is carried out here.
///
/// # Safety
/// `pstmt` is the statement given to the utility hook.
pub(super) unsafe fn before(pstmt: *mut pg_sys::PlannedStmt, top_level: bool) -> Course {
    use pg_sys::TransactionStmtKind::{
        TRANS_STMT_COMMIT_PREPARED, TRANS_STMT_PREPARE, TRANS_STMT_ROLLBACK_PREPARED,
    };
    // SAFETY: the caller's promise; a transaction statement's gid is null or a C string.
    let (kind, text) = unsafe {
        let stmt = (*pstmt).utilityStmt;
        if tag(stmt) != NodeTag::T_TransactionStmt {
            return Course::Server;
        }
        let stmt = &*stmt.cast::<pg_sys::TransactionStmt>();
        if stmt.gid.is_null() {
            return Course::Server;
        }
        (stmt.kind, CStr::from_ptr(stmt.gid).to_owned())
    };
    refuse_reserved(&text);
    let name = Name::new(text.to_bytes());
    let (decree, what) = match kind {
        TRANS_STMT_PREPARE if top_level && xact::in_sound_block() => {
            let Some(name) = name else { return Course::Server };
            // The nodes vote within this statement, which may have another limit than the last.
            crate::pg::timeouts::statement_ended();
            (callbacks().before_prepare)(name);
            return Course::Prepare;
        }
        TRANS_STMT_COMMIT_PREPARED => (Decree::Commit, c"COMMIT PREPARED"),
        TRANS_STMT_ROLLBACK_PREPARED => (Decree::Abort, c"ROLLBACK PREPARED"),
        _ => return Course::Server,
    };
    let Some(name) = name else { return Course::Server };
    // SAFETY: as the server does before both statements.
    unsafe { pg_sys::PreventInTransactionBlock(top_level, what.as_ptr()) };
    // SAFETY: of a transaction that has only this statement. A safe snapshot may wait for the one that is to end.
    unsafe { pg_sys::XactDeferrable = false };
    let find = || (callbacks().find_prepared)(&name, decree);
    let found = find().or_else(|| {
        // The server looks by the name, under which a worker may prepare at any time. But one that is there before and after
        // the cluster has none is this node's own, and our lock keeps it there.
        let own = number_of(&text).unwrap_or_else(|| raise_missing(&text));
        let found = find();
        if found.is_none() && number_of(&text) != Some(own) {
            raise_missing(&text);
        }
        found
    });
    let Some((first, user)) = found else { return Course::Server };
    prepare_name::unlock_end(&text);
    // In the server's words. It would look by the name, which may be a newer transaction's, and end that on this node alone.
    match may_end(&user) {
        Some(true) => {}
        Some(false) => crate::report::error(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "permission denied to finish prepared transaction",
            "",
            "Must be superuser or the user that prepared the transaction.",
        ),
        None => raise_missing(&text),
    }
    (callbacks().end_prepared)(first, &name, decree);
    Course::Done
}

/// Before any statement of any session, in every database: names of prepared transactions are the whole server's, and
/// one of ours that somebody else has prepared would be committed in the place of the right one.
///
/// # Safety
/// `stmt` is a utility statement.
pub(super) unsafe fn check_name(stmt: *const pg_sys::Node) {
    // SAFETY: read as what its tag says; only statements of two-phase commit have a name.
    unsafe {
        if tag(stmt) == NodeTag::T_TransactionStmt {
            let stmt = &*stmt.cast::<pg_sys::TransactionStmt>();
            if stmt.kind == pg_sys::TransactionStmtKind::TRANS_STMT_PREPARE {
                refuse_reserved(CStr::from_ptr(stmt.gid));
                prepare_name::note(CStr::from_ptr(stmt.gid));
            } else if !stmt.gid.is_null() {
                prepare_name::lock_end(CStr::from_ptr(stmt.gid));
            }
        }
    }
}

fn refuse_reserved(name: &CStr) {
    if name.to_bytes().starts_with(Gid::PREFIX.as_bytes()) {
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_RESERVED_NAME,
            format!(
                "transaction identifier \"{}\" is reserved for multimaster",
                name.to_string_lossy()
            ),
            "Identifiers of prepared transactions must not begin with \"MTM-\"."
        );
    }
}

/// Carries out a PREPARE TRANSACTION that the server has taken.
pub(super) fn after() {
    (callbacks().after_prepare)();
}

/// Whether the server lets this session end the transaction; `None` if it has ended.
fn may_end(user: &User) -> Option<bool> {
    let mut owner = None;
    let ask = || {
        let query = "SELECT ownerid FROM pg_catalog.pg_prepared_xact() \
             WHERE transaction = pg_catalog.xidin(pg_catalog.textout($1))";
        let local = user.local.to_string();
        owner = Spi::connect(|client| {
            let mut rows = client.select(query, Some(1), &[local.as_str().into()]).ok()?;
            rows.next()?.get::<pg_sys::Oid>(1).ok()?
        });
    };
    sqlrun::with_snapshot(ask);
    let role = rights::User::current().role();
    Some(owner? == role || rights::is_superuser(role))
}

fn raise_missing(text: &CStr) -> ! {
    crate::report::error(
        PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT,
        format!(
            "prepared transaction with identifier \"{}\" does not exist",
            text.to_string_lossy()
        ),
        "",
        "",
    )
}

/// The transaction that is prepared under this name, in any database.
fn number_of(name: &CStr) -> Option<String> {
    let mut number = None;
    sqlrun::with_snapshot(|| {
        let query = "SELECT pg_catalog.textin(pg_catalog.xidout(transaction)) FROM pg_catalog.pg_prepared_xact() \
             WHERE gid = pg_catalog.convert_from($1, pg_catalog.getdatabaseencoding())";
        number = Spi::connect(|client| {
            let mut rows = client.select(query, Some(1), &[name.to_bytes().into()]).ok()?;
            rows.next()?.get::<String>(1).ok()?
        });
    });
    number
}
