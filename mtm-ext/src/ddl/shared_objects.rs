//! Shared objects, which all databases of a server have in common: roles, rights to settings, and the replicated
//! database itself. People execute them in any database (`createuser` in `postgres`), and they concern every node.

use super::local_statements::{Reach, is_other_database, reach};
use super::{capture, drop_owned, granted, if_exists, passwords, text_checks};
use crate::pg::parse::{bytes, elements, own_text, tag, with_text};
use crate::pg::{proc, rights, session, shmem, xact};
use crate::report;
use crate::transaction::{other_databases, writes_past_cluster};
use core::sync::atomic::Ordering;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, NodeTag, ObjectType};
use std::ffi::c_char;

/// What a look at a statement has shown.
pub(super) enum Looked {
    /// This one is to be executed.
    Runs(*mut pg_sys::PlannedStmt),
    /// It is not announced since its names find nothing, and must find nothing when it runs.
    Idle,
}

/// In a database that is not replicated: announces a statement that is about to run, if it concerns
/// every node.
///
/// # Safety
/// The arguments are what the server handed to the utility hook.
pub(super) unsafe fn before(pstmt: *mut pg_sys::PlannedStmt, query: *const c_char) -> Looked {
    // SAFETY: the caller's promise.
    unsafe {
        keep_database((*pstmt).utilityStmt);
        refuse_on_copy((*pstmt).utilityStmt);
        refuse_while_compared((*pstmt).utilityStmt);
        if !other_databases::is_other_database() {
            return Looked::Runs(pstmt);
        }
        super::lock_holders::lock_renamed_role((*pstmt).utilityStmt);
        let is_of_all = tag((*pstmt).utilityStmt) == NodeTag::T_DropOwnedStmt;
        if other_databases::is_elsewhere() && (is_of_all || is_global((*pstmt).utilityStmt)) {
            granted::watch((*pstmt).utilityStmt, &Vec::new);
        }
        drop_owned::before((*pstmt).utilityStmt);
        if !is_global((*pstmt).utilityStmt) {
            return Looked::Runs(pstmt);
        }
        if if_exists::does_nothing((*pstmt).utilityStmt) {
            return Looked::Idle;
        }
        if !other_databases::is_elsewhere() {
            if reach((*pstmt).utilityStmt) != Reach::Here {
                writes_past_cluster::writes();
            }
            return Looked::Runs(pstmt);
        }
        // Nothing is compared for another database: so the list is what runs here, too.
        if let Some(text) = super::sets::dropped((*pstmt).utilityStmt)
            && let Some((listed, _)) = with_text(pstmt, &text)
        {
            say_skipped(&*(*pstmt).utilityStmt.cast());
            capture::announce_global((*listed).utilityStmt, text);
            return Looked::Runs(listed);
        }
        let hashed = passwords::with_verifier(pstmt);
        let stmt = (*hashed.unwrap_or(pstmt)).utilityStmt;
        match reach(stmt) {
            Reach::Here => {}
            Reach::Part(text) => capture::announce_global(stmt, text),
            Reach::Everywhere => {
                keep_connections(stmt);
                let text = own_text(pstmt, query);
                text_checks::check_meaning(stmt, &text);
                capture::announce_global(stmt, text);
            }
        }
        Looked::Runs(hashed.unwrap_or(pstmt))
    }
}

/// An ERROR while `init_cluster` makes this server a node: it has compared the roles, and nothing travels yet.
unsafe fn refuse_while_compared(stmt: *mut pg_sys::Node) {
    if shmem::header().configured.load(Ordering::Acquire) == 0
        && !(is_superusers_own() && session::is_admin())
        // SAFETY: a utility statement.
        && unsafe { concerns_roles(stmt) }
        && !xact::pass_gate_of_roles()
    {
        report::error(
            PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
            "[multimaster] this server takes no changes of roles while it becomes a node",
            "mtm.init_cluster() is running.",
            "Try the transaction again when that has ended.",
        );
    }
}

/// Whether a statement may change what all databases of a server share.
///
/// # Safety
/// A utility statement.
pub(super) unsafe fn concerns_roles(stmt: *mut pg_sys::Node) -> bool {
    // SAFETY: read as what its tag says; the parts of a schema are statements, of which a GRANT may be on anything.
    unsafe {
        match tag(stmt) {
            NodeTag::T_DropOwnedStmt | NodeTag::T_ReassignOwnedStmt => true,
            NodeTag::T_CreateSchemaStmt => {
                let parts = (*stmt.cast::<pg_sys::CreateSchemaStmt>()).schemaElts;
                elements(parts).into_iter().any(|part| is_global(part))
            }
            _ => is_global(stmt),
        }
    }
}

/// What the server would say of the roles that are missing.
unsafe fn say_skipped(drop: &pg_sys::DropRoleStmt) {
    // SAFETY: the parser's roles; a look-up that gives 0 for what is missing.
    unsafe {
        for role in elements::<pg_sys::RoleSpec>(drop.roles) {
            if pg_sys::get_rolespec_oid(role, true) == pg_sys::InvalidOid {
                let name = bytes((*role).rolename);
                report::notice(format!(
                    "role \"{}\" does not exist, skipping",
                    String::from_utf8_lossy(&name)
                ));
            }
        }
    }
}

/// Nodes find the replicated database by its name, and trust what they find. The server refuses to rename or drop it only
/// while somebody is connected: not on a copy, nor when a node has just started.
unsafe fn keep_database(stmt: *const pg_sys::Node) {
    let rename = stmt.cast::<pg_sys::RenameStmt>();
    // SAFETY: each arm reads the node as what its tag says; names are C strings.
    let name = unsafe {
        match tag(stmt) {
            NodeTag::T_DropdbStmt => bytes((*stmt.cast::<pg_sys::DropdbStmt>()).dbname),
            NodeTag::T_RenameStmt if (*rename).renameType == ObjectType::OBJECT_DATABASE => {
                bytes((*rename).subname)
            }
            _ => return,
        }
    };
    let header = shmem::header();
    let is_of_cluster = header.copied.load(Ordering::Acquire) != 0
        || header.configured.load(Ordering::Acquire) != 0;
    if is_of_cluster
        && !is_other_database(&name)
        && !rights::is_superuser(rights::User::current().role())
    {
        let name = String::from_utf8_lossy(&name);
        report::error(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            format!("permission denied to rename or drop database \"{name}\""),
            "It is the database of a multimaster cluster, whose nodes find it by its name.",
            "",
        );
    }
}

/// Other nodes execute a statement in the replicated database, where the server refuses to close that. Without another
/// member nobody would refuse, and no node could come back.
unsafe fn keep_connections(stmt: *const pg_sys::Node) {
    // SAFETY: read as what its tag says; a wrong value raises the statement's own error.
    let closes = unsafe {
        tag(stmt) == NodeTag::T_AlterDatabaseStmt && {
            let options = (*stmt.cast::<pg_sys::AlterDatabaseStmt>()).options;
            elements::<pg_sys::DefElem>(options).into_iter().any(|option| {
                bytes((*option).defname) == b"allow_connections" && !pg_sys::defGetBoolean(option)
            })
        }
    };
    if closes {
        report::error(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            "cannot disallow connections for the database of a multimaster cluster",
            "Its nodes connect to it.",
            "CONNECTION LIMIT 0 keeps ordinary roles out.",
        );
    }
}

/// Not what an owner's function does within a superuser's ANALYZE or REINDEX.
fn is_superusers_own() -> bool {
    let context = rights::User::current().security_context();
    session::login().superuser && context & pg_sys::SECURITY_RESTRICTED_OPERATION == 0
}

/// A copy of a node lets everybody into its other databases. It may become a node, with what they have changed.
unsafe fn refuse_on_copy(stmt: *mut pg_sys::Node) {
    let of = shmem::header().copied.load(Ordering::Acquire);
    if of == 0 || is_superusers_own() || !xact::is_ordinary_process() || proc::is_in_recovery() {
        return;
    }
    // SAFETY: a utility statement.
    let is_shared = unsafe {
        matches!(tag(stmt), NodeTag::T_DropOwnedStmt | NodeTag::T_ReassignOwnedStmt)
            || is_global(stmt) && reach(stmt) != Reach::Here
    };
    if is_shared {
        report::error(
            PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
            format!("[multimaster] this server is a copy of node {of} and no node yet"),
            "Roles and the replicated database are the same on all nodes.",
            "Give the statement on a node of the cluster.",
        );
    }
}

unsafe fn is_global(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: each arm reads the node as what its tag says.
    let kind = unsafe {
        match tag(stmt) {
            NodeTag::T_CreateRoleStmt
            | NodeTag::T_AlterRoleStmt
            | NodeTag::T_AlterRoleSetStmt
            | NodeTag::T_DropRoleStmt
            | NodeTag::T_GrantRoleStmt
            | NodeTag::T_AlterDatabaseStmt
            | NodeTag::T_AlterDatabaseSetStmt => return true,
            NodeTag::T_RenameStmt => (*stmt.cast::<pg_sys::RenameStmt>()).renameType,
            NodeTag::T_CommentStmt => (*stmt.cast::<pg_sys::CommentStmt>()).objtype,
            NodeTag::T_SecLabelStmt => (*stmt.cast::<pg_sys::SecLabelStmt>()).objtype,
            NodeTag::T_AlterOwnerStmt => (*stmt.cast::<pg_sys::AlterOwnerStmt>()).objectType,
            NodeTag::T_GrantStmt => (*stmt.cast::<pg_sys::GrantStmt>()).objtype,
            _ => return false,
        }
    };
    matches!(
        kind,
        ObjectType::OBJECT_ROLE | ObjectType::OBJECT_DATABASE | ObjectType::OBJECT_PARAMETER_ACL
    )
}
