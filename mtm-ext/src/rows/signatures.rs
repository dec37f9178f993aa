//! Signatures of tables: rows that follow an ordinary role's schema change go to no table of another owner, or of other types.
//!
//! He can let his statement mean something else on a peer, and what came of it is compared only at the transaction's end
//! (specs/adr/0312). By then he would have seen what his rows do in another role's table, or what another role's function
//! does with a value that its domain forbids.

use super::structure::Structure;
use super::{composite, error, target};
use crate::pg::{catalog, rights, session};
use crate::transaction::wal_records::LogRecord;
use mtm_logrep::ddl::Message;
use mtm_logrep::signatures::{self, Signature};
use mtm_node::protocol::Protocol;
use pgrx::pg_sys::{self, Oid};

/// Whether rows need them behind this message about a schema change. With a snapshot for catalogs.
pub(crate) fn are_needed_after(message: &[u8]) -> bool {
    let Ok(Message::Statement(statement)) = Message::decode(message) else { return false };
    are_needed_for(rights::user_of_statement(&statement.current_user, true))
}

/// The same behind a statement of this role.
pub(crate) fn are_needed_for(role: Oid) -> bool {
    session::writes(Protocol::THIRD) && !rights::is_superuser(role)
}

/// The message for a table that this transaction has locked.
pub(crate) fn message(table: Oid) -> Vec<u8> {
    encode(table, Structure::of_locked(table))
}

/// The same while the log is decoded, when no lock may be taken.
///
/// # Safety
/// In an output plugin's callback; the table is open.
pub(super) unsafe fn decoded_message(table: pg_sys::Relation) -> Vec<u8> {
    // SAFETY: the caller's promise.
    unsafe { encode((*table).rd_id, Structure::of(table, |one| composite::fields(one))) }
}

fn encode(table: Oid, structure: Structure) -> Vec<u8> {
    let ((schema, name), owners) = (catalog::names(table), owners(&structure));
    signatures::encode(&[Signature { schema, name, owners, structure: structure.bytes }])
}

/// Superusers have no names here: each server names its first one itself.
fn owners(structure: &Structure) -> Vec<u8> {
    let names =
        structure.owners.iter().map(|one| catalog::ordinary_role_name(*one).unwrap_or_default());
    names.collect::<Vec<_>>().join(&0)
}

/// On a peer: an ERROR if the table of that name has another one. It stays as it is until the transaction ends. Since one
/// that `is_committed` was written, a role may have got another name.
pub(super) fn check(message: &[u8], is_committed: bool) {
    for theirs in signatures::decode(message).unwrap_or_else(|e| error::malformed(&e)) {
        let Signature { schema, name, structure, .. } = &theirs;
        // SAFETY: inside the transaction that applies the rows, which take this lock or a stronger one.
        let table = unsafe { target::find_named(schema, name, pg_sys::RowShareLock as i32) };
        let refuse = |detail| error::changed_meanwhile(&error::qualified(schema, name), detail);
        match (table != pg_sys::InvalidOid).then(|| Structure::of_locked(table)) {
            Some(here) if is_committed => here.require(structure, schema, name),
            Some(here) if here.bytes != *structure => {
                refuse("Its values consist of other types here.")
            }
            Some(here) if owners(&here) != theirs.owners => {
                refuse("It or one of its domains has another owner here.")
            }
            None if !is_committed => refuse("It does not exist here."),
            _ => {}
        }
    }
    // For who recovers from this node.
    LogRecord::Ddl(message).write();
}
