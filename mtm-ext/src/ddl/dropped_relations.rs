//! Who drops another role's relation, as the owner of its schema may, gets no rows into it on other nodes.
//!
//! Rows, values of sequences and defaults go to the relation of their name, whoever owns it. He can give the name to one
//! of his own, and let his DROP mean something else on the peers. [`super::changed_objects`] would refuse that in the
//! end, when he has seen what his rows do there. Nobody but its owner takes a relation's name in another way.

use super::{applying, message};
use crate::pg::parse::{bytes, c_text, qualified};
use crate::pg::{rights, session};
use crate::report;
use mtm_logrep::dropped::{self, Dropped};
use mtm_node::protocol::Protocol;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Oid};

/// Kinds of relations to which something travels by name.
const WRITTEN: [u8; 4] = [
    pg_sys::RELKIND_RELATION,
    pg_sys::RELKIND_PARTITIONED_TABLE,
    pg_sys::RELKIND_MATVIEW,
    pg_sys::RELKIND_SEQUENCE,
];

/// A relation is about to be dropped.
pub(super) fn announce(relation: Oid) {
    let travels = super::session::compared().is_some()
        && super::session::replicates()
        && session::writes(Protocol::THIRD);
    // SAFETY: cache look-ups of a relation that is still there.
    unsafe {
        if travels
            && WRITTEN.contains(&(pg_sys::get_rel_relkind(relation) as u8))
            && pg_sys::get_rel_persistence(relation) as u8 != pg_sys::RELPERSISTENCE_TEMP
            && !rights::owns(relation)
        {
            let schema = bytes(pg_sys::get_namespace_name(pg_sys::get_rel_namespace(relation)));
            let name = bytes(pg_sys::get_rel_name(relation));
            message::log(&dropped::encode(&[Dropped { schema, name }]));
        }
    }
}

/// On a peer that has executed the statement. Who replays can refuse nothing.
pub(super) fn check(payload: &[u8]) {
    let relations = dropped::decode(payload).unwrap_or_else(|error| {
        let message = format!("unreadable list of dropped relations: {error}");
        report::error(PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION, message, "", "")
    });
    message::log(payload);
    if let Some(Dropped { schema, name }) = relations.into_iter().find(is_there)
        && !applying::replays()
    {
        let name = String::from_utf8_lossy(&qualified(&[schema, name])).into_owned();
        report::error(
            PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            format!("could not serialize access due to concurrent changes of relation {name}"),
            "It was dropped where the statement was given, and not here.",
            "Retry the transaction. If it fails again, the definitions on the nodes differ.",
        );
    }
}

fn is_there(relation: &Dropped) -> bool {
    // SAFETY: cache look-ups inside a transaction; 0 for what does not exist.
    unsafe {
        let schema = pg_sys::get_namespace_oid(c_text(&relation.schema).as_ptr(), true);
        pg_sys::get_relname_relid(c_text(&relation.name).as_ptr(), schema) != pg_sys::InvalidOid
    }
}
