//! A statement that was not announced to the peers must not touch what they have, too.
//!
//! Whether it is announced follows from a look at its names before it runs: `IF EXISTS` found nothing, or all was
//! temporary. The server looks again, perhaps after a wait, and may find something else. So what it reports is held
//! against that look.

use super::captured::Captured;
use super::describe::is_comparable;
use super::effects::{Effect, Effects};
use super::local_objects::is_here_only;
use super::{applying, describe, session, temporary_dependencies};
use crate::pg::catalog::Object;
use crate::report;
use crate::transaction::writes_past_cluster;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, ObjectAccessType, Oid};

/// Whether a change that is made now belongs to no statement that was looked at: a function in C makes it, or a statement
/// that counts as harmless. Collations are imported so from each node's own system.
pub(super) fn is_without_statement(class: Oid) -> bool {
    session::replicates()
        && !crate::pg::session::is_capturing()
        && !session::within_extension()
        && !applying::running()
        && is_comparable(class)
        && class != pg_sys::CollationRelationId
}

/// Whether all nodes have an object, or would have to.
pub(super) fn is_common(class: Oid, object: Oid) -> bool {
    !is_here_only(class, object)
        && !temporary_dependencies::is_temporary(class, object)
        && !has_temporary_trigger(class, object)
}

/// At the end of a transaction that has changed such an object without a statement.
pub(super) fn refuse_without_statement(identity: &describe::Identity) -> ! {
    let [kind, name] = [&identity.kind, &identity.name].map(|text| String::from_utf8_lossy(text));
    report::error(
        PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        format!("cannot replicate a change of {kind} {name}"),
        "It was made without a statement that other nodes could execute.",
        "If a function of an extension has made it, name that in multimaster.remote_functions.",
    );
}

/// When the server reports an effect: what is dropped or replaced cannot be looked at afterwards.
pub(super) fn notice(captured: &Captured, effect: Effect) {
    let Effect { access, class, object, .. } = effect;
    if access == ObjectAccessType::OAT_DROP {
        check(captured, effect);
    } else if access == ObjectAccessType::OAT_POST_CREATE
        && is_comparable(class)
        && temporary_dependencies::was_common((class, object))
        && !local_objects(captured).is_some_and(|local| belongs_to((class, object), local))
        && let Some(identity) = describe::identity(Object { class, oid: object, column: 0 })
    {
        refuse(&identity);
    }
}

/// After the statement, of what it has made and altered.
pub(super) fn after(captured: &Captured, effects: &Effects) {
    if local_objects(captured).is_none() || effects.0.is_empty() {
        return;
    }
    // SAFETY: between two commands of a transaction.
    unsafe { pg_sys::CommandCounterIncrement() };
    for effect in effects.0.iter().filter(|one| one.access != ObjectAccessType::OAT_DROP) {
        check(captured, *effect);
    }
}

/// The same of its own objects, of which the server may report nothing.
pub(super) fn check_targets(captured: &Captured, targets: impl FnOnce() -> Vec<(Oid, Oid)>) {
    if local_objects(captured).is_none() {
        return;
    }
    for (class, object) in targets() {
        let access = ObjectAccessType::OAT_POST_ALTER;
        check(captured, Effect { access, class, object, column: 0, former_type: None });
    }
}

/// What was found to need something temporary, if that or `IF EXISTS` has kept the statement here.
fn local_objects(captured: &Captured) -> Option<&[(Oid, Oid)]> {
    match captured {
        Captured::Skipped => Some(&[]),
        Captured::Temporary(objects) => Some(objects),
        _ => None,
    }
}

fn check(captured: &Captured, Effect { access, class, object, column, .. }: Effect) {
    let Some(local) = local_objects(captured) else { return };
    // The statement may take from them what has made them local.
    let is_local = || belongs_to((class, object), local);
    let is_new = access == ObjectAccessType::OAT_POST_CREATE;
    let may_last = is_new
        && column == 0
        && [pg_sys::RelationRelationId, pg_sys::TypeRelationId].contains(&class);
    if !is_comparable(class) || !may_last && is_local() {
        return;
    }
    let identity = match access {
        ObjectAccessType::OAT_DROP => describe::identity_of_dropped(class, object),
        _ => describe::identity(Object { class, oid: object, column: 0 }),
    };
    let Some(identity) = identity else { return };
    // Other nodes must hear of that: see `dropped_relations`.
    let drops_anothers = access == ObjectAccessType::OAT_DROP
        && (class, column) == (pg_sys::RelationRelationId, 0)
        && !crate::pg::rights::owns(object);
    let stays_here = may_last && is_local()
        || !is_new
            && !drops_anothers
            && is_here_only(class, object)
            && matches!(captured, Captured::Temporary(_))
        || temporary_dependencies::is_temporary(class, object)
        || has_temporary_trigger(class, object);
    if !stays_here {
        refuse(&identity);
    }
    if may_last {
        refuse_lasting("CREATE");
    }
}

/// Whether it is the constraint that stands for such a trigger.
fn has_temporary_trigger(class: Oid, object: Oid) -> bool {
    temporary_dependencies::needed(class, object).iter().any(|one| {
        one.class == pg_sys::TriggerRelationId
            && temporary_dependencies::is_temporary(one.class, one.oid)
    })
}

/// A relation or a type can lose what it needs, and stay. Then a name means something else here than on other nodes, also in
/// what others have committed.
pub(super) fn refuse_lasting(what: &str) {
    if !writes_past_cluster::may_write() {
        report::error(
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            format!(
                "permission denied for {what} of something permanent that needs a temporary object"
            ),
            "It would be on this node only.",
            "Make it temporary, too, or what it needs permanent.",
        );
    }
}

fn refuse(identity: &describe::Identity) -> ! {
    let [kind, name] = [&identity.kind, &identity.name].map(|text| String::from_utf8_lossy(text));
    report::error(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!("could not serialize access due to concurrent changes of {kind} {name}"),
        "A moment before, the statement would not have touched it.",
        "Retry the transaction.",
    );
}

/// Whether an object is one of these, or needs one, directly or not.
fn belongs_to(object: (Oid, Oid), local: &[(Oid, Oid)]) -> bool {
    if local.is_empty() {
        return false;
    }
    let (mut seen, mut open) = (vec![object], vec![object]);
    while let Some(one) = open.pop() {
        if local.contains(&one) {
            return true;
        }
        for needed in temporary_dependencies::needed(one.0, one.1) {
            if !seen.contains(&(needed.class, needed.oid)) {
                seen.push((needed.class, needed.oid));
                open.push((needed.class, needed.oid));
            }
        }
    }
    false
}
