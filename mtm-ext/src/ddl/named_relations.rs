//! Who gives a table a name gets no rows into another role's table that has this name on some nodes only.
//!
//! Rows go to the relation of their name, whoever owns it. His statement may do nothing there, by `IF NOT EXISTS`, or mean
//! another table, by the path. [`super::changed_objects`] would refuse that in the end, when he has seen what his rows do.

use super::{applying, message};
use crate::pg::parse::bytes;
use crate::pg::rights::{self, User};
use crate::pg::{catalog, session};
use crate::report;
use mtm_logrep::relations::{self, Fate, Relation};
use mtm_node::protocol::Protocol;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Oid};

/// Kinds of relations to which rows travel. Sequences have [`super::sequence_holders`].
const WRITTEN: [u8; 3] =
    [pg_sys::RELKIND_RELATION, pg_sys::RELKIND_PARTITIONED_TABLE, pg_sys::RELKIND_MATVIEW];

/// A relation is being created, or its row of `pg_class` was changed. Rows may come before the statement ends: its own, or an
/// event trigger's.
pub(super) fn announce(relation: Oid) {
    let is_said = super::session::compared().is_some()
        && super::session::replicates()
        && session::writes(Protocol::THIRD)
        && !rights::is_superuser(User::current().role());
    if is_said
        && takes_rows(relation)
        && let Some((schema, name)) = catalog::new_name(relation)
    {
        // SAFETY: a cache look-up that returns a copy.
        let schema = unsafe { bytes(pg_sys::get_namespace_name(schema)) };
        message::log(&relations::encode(Fate::Named, &[Relation { schema, name }]));
    }
}

fn takes_rows(relation: Oid) -> bool {
    // SAFETY: a relation that this transaction has locked. The cache of relations has a new one before the catalogs show it;
    // the row is copied before the entry is given back.
    let class = unsafe {
        let open = pg_sys::RelationIdGetRelation(relation);
        if open.is_null() {
            return false;
        }
        let class = *(*open).rd_rel;
        pg_sys::RelationClose(open);
        class
    };
    WRITTEN.contains(&(class.relkind as u8))
        && class.relpersistence as u8 != pg_sys::RELPERSISTENCE_TEMP
}

/// On a peer that has executed the statement: an ERROR if the name is still that of an older relation.
pub(super) fn check(payload: &[u8]) {
    let named = message::take_relations(Fate::Named, payload);
    let Some(older) = named.into_iter().find(|one| catalog::had_its_name(*one)) else { return };
    let name = String::from_utf8_lossy_owned(catalog::qualified_name(older));
    if applying::replays() {
        report::error(
            PgSqlErrorCode::ERRCODE_DUPLICATE_TABLE,
            format!(
                "relation {name} exists here, and is not the one that the statement has given this name"
            ),
            "",
            "",
        );
    }
    crate::rows::changed_meanwhile(&name, "Another relation has this name here.");
}
