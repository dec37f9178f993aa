//! Repairs of rows, with the rights of their table's owner.

use super::query_as_owner::{find, refuse, repair};
use crate::pg::parse;
use crate::pg::rights::{self, User};
use pgrx::pg_sys::{self, Oid};

/// Repairs rows of a table that had this name when it was compared.
pub fn repair_rows(table: Oid, name: &[u8], statements: &[u8]) {
    // With the locks that they take, the statements find under the name what is found here.
    // SAFETY: inside a transaction.
    unsafe { pg_sys::LockRelationOid(table, pg_sys::RowExclusiveLock as i32) };
    if find(&parse::c_text(name)) != table {
        refuse("the table was renamed meanwhile");
    }
    let owner = User::of_owner(table);
    // SAFETY: a cache look-up of a locked table.
    let schema = unsafe { pg_sys::get_rel_namespace(table) };
    // He may have been given a table, above all a partition, in a schema that he may not use.
    let write = || {
        crate::ddl::with_schema(owner.role(), schema, false, || {
            repair(owner, Some(table), statements)
        })
    };
    // SAFETY: cache look-ups of a locked table.
    let (kind, row) =
        unsafe { (pg_sys::get_rel_relkind(table) as u8, pg_sys::get_rel_type_id(table)) };
    // Other nodes have these values, and a domain's checks may be anybody's. But an ordinary owner's triggers must not get
    // past them.
    if kind == pg_sys::RELKIND_MATVIEW || !rights::is_superuser(owner.role()) {
        write()
    } else {
        super::domains::unchecked(row, write)
    }
}
