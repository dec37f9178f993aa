//! Signatures of tables: rows that follow an ordinary role's schema change go to no table of another owner, or of other types.
//!
//! He can let his statement mean something else on a peer, and what came of it is compared only at the transaction's end
//! (specs/adr/0312). By then he would have seen what his rows do in another role's table, or what another role's function
//! does with a value that its domain forbids.

use super::types::{self, TypeName};
use super::{composite, error, nested_types, target};
use crate::pg::parse::{bytes, c_text};
use crate::pg::{catalog, compat, rights, session};
use mtm_core::wire::Writer;
use mtm_logrep::ddl::Message;
use mtm_logrep::signatures::{self, Signature};
use mtm_node::protocol::Protocol;
use pgrx::pg_sys::{self, Oid};

/// Whether rows need them behind this message about a schema change. With a snapshot for catalogs.
pub(crate) fn are_needed_after(message: &[u8]) -> bool {
    let Ok(Message::Statement(statement)) = Message::decode(message) else { return false };
    // SAFETY: a catalog look-up, which gives 0 for a role that is missing.
    are_needed_for(unsafe { pg_sys::get_role_oid(c_text(&statement.current_user).as_ptr(), true) })
}

/// The same behind a statement of this role.
pub(crate) fn are_needed_for(role: Oid) -> bool {
    session::writes(Protocol::THIRD) && !rights::is_superuser(role)
}

/// The message for a table that this transaction has locked.
pub(crate) fn message(table: Oid) -> Vec<u8> {
    signatures::encode(&[of_locked(table)])
}

/// The same while the log is decoded, when no lock may be taken.
///
/// # Safety
/// In an output plugin's callback; the table is open.
pub(super) unsafe fn decoded_message(table: pg_sys::Relation) -> Vec<u8> {
    // SAFETY: the caller's promise.
    signatures::encode(&[unsafe { of(table, |one| composite::fields(one)) }])
}

/// On a peer: an ERROR if a table of that name has another one. It stays as it is until the transaction ends.
pub(super) fn check(message: &[u8]) {
    for theirs in signatures::decode(message).unwrap_or_else(|e| error::malformed(&e)) {
        // SAFETY: inside the transaction that applies the rows, which take the same lock.
        let table = unsafe {
            target::find_named(&theirs.schema, &theirs.name, pg_sys::RowExclusiveLock as i32)
        };
        let detail = match (table != pg_sys::InvalidOid).then(|| of_locked(table)) {
            None => "It does not exist here.",
            Some(here) if here.owner != theirs.owner => "It has another owner here.",
            Some(here) if here.types != theirs.types => "Its values consist of other types here.",
            Some(_) => continue,
        };
        error::changed_meanwhile(&error::qualified(&theirs.schema, &theirs.name), detail);
    }
}

fn of_locked(table: Oid) -> Signature {
    // SAFETY: inside a transaction that has a lock on it; closed as it was opened.
    unsafe {
        let open = pg_sys::relation_open(table, pg_sys::NoLock as i32);
        let signature = of(open, |one| nested_types::columns(one));
        pg_sys::relation_close(open, pg_sys::NoLock as i32);
        signature
    }
}

/// # Safety
/// The table is open, and catalogs can be read. `fields` has the types of a composite's.
unsafe fn of(table: pg_sys::Relation, fields: impl FnMut(Oid) -> Vec<Oid>) -> Signature {
    // SAFETY: the caller's promise; names end with a zero.
    unsafe {
        let class = *(*table).rd_rel;
        let mut columns = compat::columns(table);
        columns.retain(|column| !column.attisdropped && !types::has_fixed_number(column.atttypid));
        // Rows find their columns by name.
        columns.sort_by_cached_key(|column| bytes(column.attname.data.as_ptr()));
        Signature {
            schema: types::schema_name(class.relnamespace),
            name: bytes(class.relname.data.as_ptr()),
            owner: catalog::ordinary_role_name(class.relowner).unwrap_or_default(),
            types: structure(columns.iter().map(|column| column.atttypid).collect(), fields),
        }
    }
}

/// The names of these types, then of those that each consists of, and so on. A type is taken apart once.
///
/// # Safety
/// As [`of`].
unsafe fn structure(outermost: Vec<Oid>, mut fields: impl FnMut(Oid) -> Vec<Oid>) -> Vec<u8> {
    let (mut out, mut seen) = (Vec::new(), std::collections::HashSet::new());
    let (mut w, mut lists) = (Writer::new(&mut out), vec![outermost]);
    while let Some(list) = lists.pop() {
        w.u32(list.len() as u32);
        for one in list {
            // SAFETY: the caller's promise; what is in use exists.
            unsafe {
                match TypeName::of(one) {
                    TypeName::BuiltIn(number) => w.u32(number),
                    TypeName::Named { schema, name } => {
                        w.u32(0);
                        w.bytes(&schema);
                        w.bytes(&name);
                        if seen.insert(one) {
                            // Each domain of a chain has checks of its own.
                            let below = types::below_domain(one).map(|below| vec![below]);
                            lists.push(
                                below.unwrap_or_else(|| nested_types::parts(one, &mut fields)),
                            );
                        }
                    }
                }
            }
        }
    }
    out
}
