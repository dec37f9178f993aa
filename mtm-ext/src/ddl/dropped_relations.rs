//! Who drops another role's relation, as the owner of its schema may, gets no rows into it on other nodes.
//!
//! Rows, values of sequences and defaults go to the relation of their name, whoever owns it. He can give the name to one
//! of his own, and let his DROP mean something else on the peers. [`super::changed_objects`] would refuse that in the
//! end, when he has seen what his rows do there. Nobody but its owner takes a relation's name in another way.

use super::{applying, message};
use crate::pg::{catalog, rights, session};
use crate::report;
use mtm_logrep::relations::Fate;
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
            message::log_relations(Fate::Dropped, &[relation]);
        }
    }
}

/// On a peer that has executed the statement. In a replay its names may find what was committed during the vote. Then the
/// node stays out: it would drop another relation, and only [`super::generated_names`] would keep rows from this one.
pub(super) fn check(payload: &[u8]) {
    let Some(relation) = message::take_relations(Fate::Dropped, payload).pop() else { return };
    let name = String::from_utf8_lossy_owned(catalog::qualified_name(relation));
    if applying::replays() {
        report::error(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("relation {name} was dropped where the statement was given, and not here"),
            "",
            "",
        );
    }
    crate::rows::changed_meanwhile(
        &name,
        "It was dropped where the statement was given, and not here.",
    );
}
