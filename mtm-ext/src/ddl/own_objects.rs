//! Ordinary roles write and attach nothing to the extension's own objects, whatever they were granted: with a superuser's rights
//! the nodes write its tables, and call its functions by name.

use super::{applying, local_tables};
use crate::pg::{catalog, parse, rights, xact};
use crate::report;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Oid};
use std::collections::HashSet;

/// An object was created or altered: an ERROR if that attaches it.
pub(super) fn check(class: Oid, object: Oid) {
    let (is_attached, what): (fn(Oid) -> bool, _) = match class {
        pg_sys::TriggerRelationId => (is_on_our_table, "a trigger or foreign key on a table"),
        pg_sys::ProcedureRelationId => (is_function_beside_ours, "a function into the schema"),
        pg_sys::TypeRelationId => (is_type_beside_ours, "a type into the schema"),
        pg_sys::ExtensionRelationId => return before_script(object),
        _ => return,
    };
    if !rights::is_superuser(rights::User::current().role())
        && is_attached(object)
        && !is_from_before_update()
    {
        report::error(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            format!("must be superuser to put {what} of multimaster"),
            "The nodes would use it with the rights of a superuser.",
            "",
        );
    }
}

/// Whether this node repeats what release 1.5 may have let pass. The update, which comes later, sees to that.
fn is_from_before_update() -> bool {
    // SAFETY: look-ups inside a transaction. That table came with 1.6.
    applying::replays()
        && unsafe {
            let ours = pg_sys::get_namespace_oid(c"mtm".as_ptr(), true);
            pg_sys::get_relname_relid(c"recovered_progress".as_ptr(), ours) == pg_sys::InvalidOid
        }
}

/// A query that writes is about to run.
#[pgrx::pg_guard]
pub(super) unsafe extern "C-unwind" fn check_query(plan: *const pg_sys::PlannedStmt) {
    // SAFETY: the server's plan.
    unsafe { parse::written_relations(plan) }.for_each(check_written);
}

/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(super) unsafe fn check_statement(stmt: *const pg_sys::Node) {
    let copy = stmt.cast::<pg_sys::CopyStmt>();
    // SAFETY: read as what its tag says.
    unsafe {
        if parse::tag(stmt) == pg_sys::NodeTag::T_CopyStmt
            && (*copy).is_from
            && crate::rows::is_bookkeeping(b"mtm", &parse::bytes((*(*copy).relation).relname))
        {
            // What stands before ours on the path may be gone when the server looks.
            let (name, ours) =
                (&*(*copy).relation, pg_sys::get_namespace_oid(c"mtm".as_ptr(), true));
            let may_mean_ours = match name.schemaname.is_null() {
                true => pg_sys::list_member_oid(pg_sys::fetch_search_path(false), ours),
                false => parse::bytes(name.schemaname) == b"mtm",
            };
            if may_mean_ours {
                check_written(pg_sys::get_relname_relid(name.relname, ours));
            }
        }
    }
}

/// Policies do not stop who may write all data and passes them.
pub(super) fn check_written(table: Oid) {
    if !rights::is_superuser(rights::User::current().role()) && local_tables::is_bookkeeping(table)
    {
        report::error(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "must be superuser to write to a table of multimaster",
            "",
            "",
        );
    }
}

fn is_on_our_table(trigger: Oid) -> bool {
    // SAFETY: the catalog's own index and row.
    unsafe {
        holds(
            pg_sys::TriggerRelationId,
            2702,
            trigger,
            |row: *const pg_sys::FormData_pg_trigger| local_tables::is_bookkeeping((*row).tgrelid),
        )
    }
}

fn is_function_beside_ours(function: Oid) -> bool {
    // SAFETY: the catalog's own index and row.
    unsafe {
        holds(
            pg_sys::ProcedureRelationId,
            2690,
            function,
            |row: *const pg_sys::FormData_pg_proc| is_our_schema((*row).pronamespace),
        )
    }
}

/// A call with one argument may be read as a cast to the type of that name, but never to that of a table.
fn can_be_called(row: &pg_sys::FormData_pg_type) -> bool {
    row.typrelid == pg_sys::InvalidOid && row.typelem == pg_sys::InvalidOid
}

fn is_type_beside_ours(type_oid: Oid) -> bool {
    // SAFETY: the catalog's own index and row.
    unsafe {
        holds(pg_sys::TypeRelationId, 2703, type_oid, |row: *const pg_sys::FormData_pg_type| {
            can_be_called(&*row) && is_our_schema((*row).typnamespace)
        })
    }
}

/// Not while an ordinary role owns it, until the update begins: that takes it back, and names what is in it.
fn is_our_schema(schema: Oid) -> bool {
    // SAFETY: look-ups inside a transaction; the catalog's own index and row.
    unsafe {
        let is_superusers =
            |row: *const pg_sys::FormData_pg_namespace| rights::is_superuser((*row).nspowner);
        schema == pg_sys::get_namespace_oid(c"mtm".as_ptr(), true)
            && Extension::find().is_some_and(|ours| {
                ours.is_changing || holds(pg_sys::NamespaceRelationId, 2685, schema, is_superusers)
            })
    }
}

/// This extension's row, also if it is not committed yet.
struct Extension {
    oid: Oid,
    schema: Oid,
    /// Whether another transaction is creating or updating it.
    is_changing: bool,
}

impl Extension {
    fn find() -> Option<Self> {
        let (mut dirty, mut found) = (xact::dirty_snapshot(), None);
        // SAFETY: inside a transaction; rows of this catalog have this layout.
        unsafe {
            catalog::scan(pg_sys::ExtensionRelationId, None, [], &raw mut dirty, |row| {
                let row = &*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_extension>();
                let is_ours = parse::bytes(row.extname.data.as_ptr()) == b"multimaster";
                found = is_ours.then_some((row.oid, row.extnamespace));
                is_ours
            });
        }
        let is_changing = [dirty.xmin, dirty.xmax] != [pg_sys::InvalidTransactionId; 2];
        found.map(|(oid, schema)| Self { oid, schema, is_changing })
    }
}

/// Our scripts look for namesakes of our functions: an ERROR if their snapshot could miss one. Who makes one writes his
/// row and then looks for the extension's, which is written by now: so one of the two sees the other.
fn before_script(extension: Oid) {
    let Some(ours) = Extension::find().filter(|ours| ours.oid == extension) else { return };
    if applying::replays() {
        return;
    }
    let mut dirty = xact::dirty_snapshot();
    // SAFETY: inside a transaction; the snapshot is registered while it is used, and an abort lets go of it.
    let is_all_seen = unsafe {
        let all = callable(ours.schema, &raw mut dirty);
        let snapshot = pg_sys::RegisterSnapshot(pg_sys::GetTransactionSnapshot());
        let seen = callable(ours.schema, snapshot);
        pg_sys::UnregisterSnapshot(snapshot);
        all.is_subset(&seen)
    };
    if !is_all_seen {
        report::error(
            PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            "a concurrent transaction has changed functions or types in schema \"mtm\"",
            "The nodes might call them as superusers.",
            "Try again in a new transaction, when the other one has ended. It may be a prepared one.",
        );
    }
}

/// What other transactions have put into a schema for a call to find: catalog, OID, name and owner.
///
/// # Safety
/// Inside a transaction, with a snapshot that may be used.
unsafe fn callable(schema: Oid, snapshot: pg_sys::Snapshot) -> HashSet<(Oid, Oid, Vec<u8>, Oid)> {
    let mut found = HashSet::new();
    for class in [pg_sys::ProcedureRelationId, pg_sys::TypeRelationId] {
        // SAFETY: the caller's promise. Rows of both catalogs begin with OID, name, schema and owner.
        unsafe {
            catalog::scan(class, None, [(3, schema)], snapshot, |row| {
                let fields = pg_sys::GETSTRUCT(row);
                let counts = class == pg_sys::ProcedureRelationId || can_be_called(&*fields.cast());
                if counts && !catalog::is_written_now(row) {
                    let head = fields.cast::<pg_sys::FormData_pg_proc>();
                    let name = parse::bytes((*head).proname.data.as_ptr());
                    found.insert((class, (*head).oid, name, (*head).proowner));
                }
                false
            });
        }
    }
    found
}

/// Whether this is true of an object's row, as the running command has left it.
///
/// # Safety
/// Inside a transaction; `index` is the catalog's by OID, and its rows begin like `Row`.
unsafe fn holds<Row>(
    catalog: Oid,
    index: u32,
    object: Oid,
    is_so: impl Fn(*const Row) -> bool,
) -> bool {
    // SAFETY: the caller's promise.
    unsafe {
        let snapshot = &raw mut pg_sys::SnapshotSelfData;
        catalog::scan(catalog, Some(index.into()), [(1, object)], snapshot, |row| {
            is_so(pg_sys::GETSTRUCT(row).cast())
        })
    }
}
