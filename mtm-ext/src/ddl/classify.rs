//! Where a utility statement acts.

use crate::pg::parse::{bytes, tag};
use pgrx::pg_sys::{self, NodeTag};
use std::ffi::{CStr, c_char};

/// Where a utility statement acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// On this node only; what it does to rows travels as rows.
    Local,
    /// It changes rows, and the log says which.
    Rows,
    /// On every node.
    Everywhere,
}

/// Statements that act on one node, by the server's command tag. Whatever is not here goes to
/// every node: an unknown statement that fails on a peer is seen, one that is missing there is not.
const LOCAL: &[&str] = &[
    // Transactions, sessions and cursors.
    "BEGIN",
    "START TRANSACTION",
    "COMMIT",
    "ROLLBACK",
    "SAVEPOINT",
    "RELEASE",
    "PREPARE TRANSACTION",
    "COMMIT PREPARED",
    "ROLLBACK PREPARED",
    "SET",
    "RESET",
    "SHOW",
    "SET CONSTRAINTS",
    "DISCARD",
    "DISCARD ALL",
    "DISCARD PLANS",
    "DISCARD SEQUENCES",
    "DISCARD TEMP",
    "PREPARE",
    "EXECUTE",
    "DEALLOCATE",
    "DEALLOCATE ALL",
    "DECLARE CURSOR",
    "CLOSE",
    "CLOSE CURSOR",
    "CLOSE CURSOR ALL",
    "FETCH",
    "MOVE",
    "LISTEN",
    "UNLISTEN",
    "NOTIFY",
    "LOAD",
    "LOCK TABLE",
    "EXPLAIN",
    // What they execute is captured, statement by statement and row by row.
    "DO",
    "CALL",
    "COPY",
    "COPY FROM",
    "IMPORT FOREIGN SCHEMA",
    // Maintenance of one server's files.
    "VACUUM",
    "ANALYZE",
    "CLUSTER",
    "REINDEX",
    "CHECKPOINT",
    "ALTER SYSTEM",
    "CREATE DATABASE",
    "DROP DATABASE",
    "CREATE TABLESPACE",
    "ALTER TABLESPACE",
    "DROP TABLESPACE",
    // A subscription owns a slot on its publisher and pulls rows: one node does it for all.
    "CREATE SUBSCRIPTION",
    "ALTER SUBSCRIPTION",
    "DROP SUBSCRIPTION",
];

/// Where a statement with this command tag acts.
pub(super) fn scope(tag: &str) -> Scope {
    if tag == "TRUNCATE TABLE" {
        Scope::Rows
    } else if LOCAL.contains(&tag) {
        Scope::Local
    } else {
        Scope::Everywhere
    }
}

/// The server's name for the kind of a statement.
pub(super) unsafe fn command_tag(stmt: *mut pg_sys::Node) -> &'static str {
    // SAFETY: a utility statement; the server's names are constants in ASCII.
    let name = unsafe { CStr::from_ptr(pg_sys::GetCommandTagName(pg_sys::CreateCommandTag(stmt))) };
    name.to_str().unwrap_or("")
}

/// Says what the server would say in a moment, before anything is locked or moved for the statement.
///
/// # Safety
/// `stmt` is a utility statement.
pub(super) unsafe fn refuse_if_read_only(stmt: *mut pg_sys::Node) {
    // SAFETY: the caller's promise; a variable of this process.
    unsafe {
        if pg_sys::XactReadOnly && scope(command_tag(stmt)) != Scope::Local {
            pg_sys::PreventCommandIfReadOnly(pg_sys::GetCommandTagName(pg_sys::CreateCommandTag(
                stmt,
            )));
        }
    }
}

/// Statements of a global kind that need not, or must not, be executed elsewhere.
pub(super) unsafe fn concerns_nobody(stmt: *mut pg_sys::Node) -> bool {
    // SAFETY: each arm reads the node as what its tag says.
    unsafe {
        match tag(stmt) {
            NodeTag::T_CreateExtensionStmt => {
                is_ours((*stmt.cast::<pg_sys::CreateExtensionStmt>()).extname)
            }
            NodeTag::T_DropStmt => {
                let drop = stmt.cast::<pg_sys::DropStmt>();
                (*drop).removeType == pg_sys::ObjectType::OBJECT_EXTENSION
                    && crate::pg::parse::strings((*drop).objects)
                        .iter()
                        .any(|n| n == b"multimaster")
            }
            _ => false,
        }
    }
}

unsafe fn is_ours(extension: *const c_char) -> bool {
    // SAFETY: a zero-terminated name.
    unsafe { bytes(extension) == b"multimaster" }
}

/// Whether the statement updates this extension.
///
/// # Safety
/// `stmt` is a utility statement.
pub(super) unsafe fn updates_us(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: read as what its tag says.
    unsafe {
        tag(stmt) == NodeTag::T_AlterExtensionStmt
            && is_ours((*stmt.cast::<pg_sys::AlterExtensionStmt>()).extname)
    }
}
