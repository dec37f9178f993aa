//! Local statements, about things that are on one node only: other databases, tablespaces, subscriptions, TOAST
//! tables and some large objects.

use super::grant;
use crate::pg::parse::{bytes, elements, quoted, strings, tag};
use crate::pg::{catalog, shmem};
use crate::rows::large_objects;
use core::sync::atomic::Ordering;
use pgrx::pg_sys::{self, NodeTag, ObjectType};
use std::ffi::c_char;

/// Where a statement acts, by what it is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    /// On every node.
    Everywhere,
    /// On this node only.
    Here,
    /// A part of it on every node: this is that part.
    Part(Vec<u8>),
}

/// Where this utility statement acts.
///
/// # Safety
/// `stmt` is a utility statement of the parser.
pub(super) unsafe fn reach(stmt: *mut pg_sys::Node) -> Reach {
    // SAFETY: each arm reads the node as what its tag says.
    let here = unsafe {
        match tag(stmt) {
            NodeTag::T_AlterDatabaseStmt => {
                let alter = stmt.cast::<pg_sys::AlterDatabaseStmt>();
                let moves = elements::<pg_sys::DefElem>((*alter).options)
                    .into_iter()
                    .any(|option| bytes((*option).defname) == b"tablespace");
                moves || is_other_database(&bytes((*alter).dbname))
            }
            NodeTag::T_AlterDatabaseRefreshCollStmt => true,
            NodeTag::T_AlterDatabaseSetStmt => {
                names_other_database((*stmt.cast::<pg_sys::AlterDatabaseSetStmt>()).dbname)
            }
            NodeTag::T_AlterRoleSetStmt => {
                names_other_database((*stmt.cast::<pg_sys::AlterRoleSetStmt>()).database)
            }
            NodeTag::T_RenameStmt => {
                let rename = stmt.cast::<pg_sys::RenameStmt>();
                // A connected database cannot be renamed.
                (*rename).renameType == ObjectType::OBJECT_DATABASE || is_toast((*rename).relation)
            }
            NodeTag::T_AlterTableStmt => {
                is_toast((*stmt.cast::<pg_sys::AlterTableStmt>()).relation)
            }
            NodeTag::T_CommentStmt => {
                let s = stmt.cast::<pg_sys::CommentStmt>();
                is_here((*s).objtype, (*s).object)
            }
            NodeTag::T_SecLabelStmt => {
                let s = stmt.cast::<pg_sys::SecLabelStmt>();
                is_here((*s).objtype, (*s).object)
            }
            NodeTag::T_AlterOwnerStmt => {
                let s = stmt.cast::<pg_sys::AlterOwnerStmt>();
                is_here((*s).objectType, (*s).object)
            }
            NodeTag::T_GrantStmt => return granted(stmt.cast()),
            NodeTag::T_CreateSchemaStmt => {
                let parts = elements((*stmt.cast::<pg_sys::CreateSchemaStmt>()).schemaElts);
                if crate::pg::session::replicates()
                    && parts.into_iter().any(|part| reach(part) != Reach::Everywhere)
                {
                    crate::report::error(
                        pgrx::PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
                        "cannot grant on an object of one node within CREATE SCHEMA",
                        "",
                        "Give the GRANT as a statement of its own.",
                    );
                }
                false
            }
            _ => false,
        }
    };
    if here { Reach::Here } else { Reach::Everywhere }
}

/// Names of TOAST tables and their indexes have numbers in them, which mean another table on other nodes or none.
unsafe fn is_toast(relation: *const pg_sys::RangeVar) -> bool {
    // SAFETY: null, or the parser's name.
    !relation.is_null() && unsafe { bytes((*relation).schemaname) } == b"pg_toast"
}

/// GRANT and REVOKE, which may name several databases or large objects.
unsafe fn granted(stmt: *mut pg_sys::GrantStmt) -> Reach {
    // SAFETY: a valid GrantStmt.
    let (kind, objects) = unsafe { ((*stmt).objtype, (*stmt).objects) };
    let (n, replicated): (usize, Vec<Vec<u8>>) = match kind {
        ObjectType::OBJECT_TABLESPACE => return Reach::Here,
        ObjectType::OBJECT_DATABASE => {
            // SAFETY: databases are named by String nodes.
            let names = unsafe { strings(objects) };
            let n = names.len();
            (
                n,
                names
                    .iter()
                    .filter(|name| !is_other_database(name))
                    .map(|name| quoted(name))
                    .collect(),
            )
        }
        ObjectType::OBJECT_LARGEOBJECT => {
            // SAFETY: large objects are named by nodes of numbers.
            let objects = unsafe { elements::<pg_sys::Node>(objects) }.into_iter();
            // SAFETY: as above.
            let objects = objects.map(|object| unsafe { pg_sys::oidparse(object) });
            let objects = objects.collect::<Vec<_>>();
            let n = objects.len();
            let common = objects.into_iter().filter(|object| !large_objects::stays_here(*object));
            (n, common.map(|object| object.to_u32().to_string().into_bytes()).collect())
        }
        _ => return Reach::Everywhere,
    };
    match replicated.len() {
        0 => Reach::Here,
        all if all == n => Reach::Everywhere,
        // SAFETY: a valid GrantStmt about such objects.
        _ => Reach::Part(unsafe { grant::text(stmt, &replicated) }),
    }
}

/// Whether this object of COMMENT and the like is on this node only.
unsafe fn is_here(kind: ObjectType::Type, object: *mut pg_sys::Node) -> bool {
    match kind {
        ObjectType::OBJECT_TABLESPACE | ObjectType::OBJECT_SUBSCRIPTION => true,
        ObjectType::OBJECT_LARGEOBJECT => {
            // SAFETY: a large object is named by the node of a number.
            large_objects::stays_here(unsafe { pg_sys::oidparse(object) })
        }
        ObjectType::OBJECT_DATABASE => {
            // SAFETY: a database is named by a String node.
            unsafe { names_other_database((*object.cast::<pg_sys::String>()).sval) }
        }
        _ => false,
    }
}

/// Whether a database is named, and is not the replicated one.
unsafe fn names_other_database(name: *const c_char) -> bool {
    // SAFETY: NULL or zero-terminated.
    !name.is_null() && is_other_database(&unsafe { bytes(name) })
}

/// Whether this is not the name of the replicated database.
pub(super) fn is_other_database(name: &[u8]) -> bool {
    let replicated = shmem::header().database.load(Ordering::Relaxed);
    name != catalog::database_name(replicated.into())
}
