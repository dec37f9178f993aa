//! Temporary objects in what every node executes by itself, such as the scripts of extensions.
//!
//! A peer's transaction is prepared, and PostgreSQL prepares none that has used temporary objects:
//! they belong to the session, not to the transaction. Here they belong to one statement. Their
//! schema is made for it and dropped with all that is in it, so that nothing of the transaction
//! outlives it in the session, nor the other way round.

use super::applying::{self, Execution};
use crate::pg::catalog::temporary_schema;
use crate::pg::{compat, parse};
use pgrx::pg_sys;
use std::cell::Cell;
use std::ffi::{CStr, CString};

thread_local! {
    static IS_THERE: Cell<bool> = const { Cell::new(false) };
}

/// Whether what is temporary now goes with the running statement.
fn has_scratch() -> bool {
    IS_THERE.get()
}

/// Whether what runs has such a schema, and its event triggers fire as on its origin.
pub(super) fn is_like_a_session() -> bool {
    has_scratch() && applying::execution() == Execution::Whole
}

/// Refuses what the server refuses of its own temporary schemas, which it knows by their names.
///
/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(super) unsafe fn check_statement(stmt: *const pg_sys::Node) {
    // SAFETY: read as what its tag says; look-ups inside a transaction.
    let moves = has_scratch()
        && unsafe {
            parse::tag(stmt) == pg_sys::NodeTag::T_AlterObjectSchemaStmt && {
                let stmt = &*stmt.cast::<pg_sys::AlterObjectSchemaStmt>();
                let from = match super::temporary_dependencies::found(stmt.objectType, stmt.object)
                {
                    Some(object) => pg_sys::get_object_namespace(&raw const object),
                    None if stmt.relation.is_null() => return,
                    None => pg_sys::get_rel_namespace(parse::look_up(stmt.relation)),
                };
                pg_sys::isTempOrTempToastNamespace(from)
                    || pg_sys::isTempOrTempToastNamespace(pg_sys::LookupNamespaceNoError(
                        stmt.newschema,
                    ))
            }
        };
    if moves {
        let code = pgrx::PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED;
        crate::report::error(code, "cannot move objects into or out of temporary schemas", "", "");
    }
}

/// While this exists, schemas of ours are the session's temporary ones: that of what is created,
/// and that of the server's own tables for long values.
struct Scratch([pg_sys::Oid; 2]);

impl Scratch {
    fn new() -> Self {
        let number = crate::pg::xact::assign_number();
        // No user can have taken such a name.
        let names = [format!("pg_mtm_temp_{number}"), format!("pg_mtm_toast_temp_{number}")];
        let owner = pg_sys::Oid::from(pg_sys::BOOTSTRAP_SUPERUSERID);
        let schemas = names.map(|name| {
            let name = CString::new(name).expect("a name without a zero byte");
            // SAFETY: inside a transaction; the name is copied.
            unsafe { pg_sys::NamespaceCreate(name.as_ptr(), owner, true) }
        });
        // SAFETY: the session has no temporary schema, and gets this one as a parallel worker gets
        // its leader's: the server will not look after it.
        unsafe {
            pg_sys::CommandCounterIncrement();
            pg_sys::SetTempNamespaceState(schemas[0], schemas[1]);
        }
        IS_THERE.set(true);
        Self(schemas)
    }

    /// Drops the schemas and what is in them; the rest of an extension stays.
    fn clear(&self) {
        let how = pg_sys::PERFORM_DELETION_INTERNAL
            | pg_sys::PERFORM_DELETION_QUIETLY
            | pg_sys::PERFORM_DELETION_SKIP_EXTENSIONS;
        let cascade = pg_sys::DropBehavior::DROP_CASCADE;
        for schema in self.0 {
            let object = pg_sys::ObjectAddress {
                classId: pg_sys::NamespaceRelationId,
                objectId: schema,
                objectSubId: 0,
            };
            // SAFETY: the schema exists, and nobody else knows it.
            unsafe {
                pg_sys::performDeletion(&raw const object, cascade, how as i32);
                pg_sys::CommandCounterIncrement();
            }
        }
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        IS_THERE.set(false);
        // SAFETY: as in `new`; also after an error, which takes the schema back.
        unsafe { pg_sys::SetTempNamespaceState(pg_sys::InvalidOid, pg_sys::InvalidOid) };
    }
}

/// Runs a peer's statement, which may use temporary objects if `wanted`.
pub(super) fn within(wanted: bool, work: impl FnOnce()) {
    if wanted {
        let scratch = Scratch::new();
        work();
        scratch.clear();
        drop(scratch);
        remove_files();
    } else {
        let before = temporary_schema();
        work();
        if temporary_schema() != before {
            // As by `current_schema()`. Nobody else is to have it, and it is refused unless it is committed.
            applying::note_session();
            if !applying::replays() {
                return;
            }
        }
    }
    // What was temporary is gone; or it was another session's, as with DROP OWNED, and is locked
    // as anything else.
    // SAFETY: a variable of this process' transaction.
    unsafe { pg_sys::MyXactFlags &= !(pg_sys::XACT_FLAGS_ACCESSEDTEMPNAMESPACE as i32) };
}

/// Removes the files and buffers of temporary relations, which a transaction that is prepared
/// would forget. This process has no others.
fn remove_files() {
    // SAFETY: the database's directory below the data directory, where every server process is.
    let path = unsafe { CStr::from_ptr(pg_sys::DatabasePath) }.to_string_lossy().into_owned();
    let backend = compat::number_of_temporary_files();
    let prefix = format!("t{backend}_");
    let Ok(files) = std::fs::read_dir(path) else { return };
    for file in files.flatten() {
        let name = file.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(&prefix)?.parse::<u32>().ok());
        let Some(number) = number else { continue };
        // SAFETY: a relation of this process that is dropped, so that nobody has it open.
        unsafe {
            let mut relation = pg_sys::smgropen(compat::own_file(number), backend);
            pg_sys::smgrdounlinkall(&raw mut relation, 1, false);
            pg_sys::smgrclose(relation);
        }
    }
}
