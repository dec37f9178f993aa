//! Who gives a table a name gets no rows into another role's table that has this name on some nodes only.
//!
//! Rows go to the relation of their name, whoever owns it. His statement may do nothing there, by `IF NOT EXISTS`, or mean
//! another table, by the path. [`super::changed_objects`] would refuse that in the end, when he has seen what his rows do.

use super::effects::Effects;
use super::{applying, message};
use crate::pg::parse::{bytes, tag};
use crate::pg::rights::{self, User};
use crate::pg::{catalog, session};
use crate::report;
use mtm_logrep::relations::{self, Fate, Relation};
use mtm_node::protocol::Protocol;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, NodeTag, Oid};

/// Kinds of relations to which rows travel. Sequences have [`super::sequence_holders`].
const WRITTEN: [u8; 3] =
    [pg_sys::RELKIND_RELATION, pg_sys::RELKIND_PARTITIONED_TABLE, pg_sys::RELKIND_MATVIEW];

/// A relation is being created. Its first rows may come before the statement ends.
pub(super) fn created(relation: Oid) {
    if super::session::compared().is_some() && is_said() {
        announce(relation);
    }
}

/// After a statement that goes to the peers.
///
/// # Safety
/// `stmt` is that utility statement.
pub(super) unsafe fn renamed(stmt: *const pg_sys::Node, effects: &Effects) {
    // SAFETY: the caller's promise.
    let kind = unsafe { tag(stmt) };
    if matches!(kind, NodeTag::T_RenameStmt | NodeTag::T_AlterObjectSchemaStmt) && is_said() {
        effects.altered_relations().filter(|one| !catalog::had_its_name(*one)).for_each(announce);
    }
}

fn is_said() -> bool {
    super::session::replicates()
        && session::writes(Protocol::THIRD)
        && !rights::is_superuser(User::current().role())
}

fn announce(relation: Oid) {
    // SAFETY: a relation that this transaction has locked. The cache of relations has a new one before the catalogs show it;
    // the row is copied before the entry is given back.
    let (class, schema) = unsafe {
        let open = pg_sys::RelationIdGetRelation(relation);
        if open.is_null() {
            return;
        }
        let class = *(*open).rd_rel;
        pg_sys::RelationClose(open);
        (class, bytes(pg_sys::get_namespace_name(class.relnamespace)))
    };
    if WRITTEN.contains(&(class.relkind as u8))
        && class.relpersistence as u8 != pg_sys::RELPERSISTENCE_TEMP
    {
        // SAFETY: a name ends with a zero.
        let name = unsafe { bytes(class.relname.data.as_ptr()) };
        message::log(&relations::encode(Fate::Named, &[Relation { schema, name }]));
    }
}

/// On a peer that has executed the statement: an ERROR if the name is still that of an older relation.
pub(super) fn check(payload: &[u8]) {
    let named = message::take_relations(Fate::Named, payload);
    let Some(older) = named.into_iter().find(|one| catalog::had_its_name(*one)) else { return };
    let name = String::from_utf8_lossy(&catalog::qualified_name(older)).into_owned();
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
    report::error(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!("could not serialize access due to concurrent changes of relation {name}"),
        "Another relation has this name here.",
        "Retry the transaction. If it fails again, the definitions on the nodes differ.",
    );
}
