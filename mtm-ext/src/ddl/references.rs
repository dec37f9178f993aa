//! What objects refer to without a dependency that says so, or in which part, by name.

use super::acl;
use super::describe::{as_oid, identity};
use crate::pg::catalog::Object;
use pgrx::pg_sys::{self, Oid};

/// `-` for none.
fn name(class: Oid, oid: Oid) -> Vec<u8> {
    let found = (oid != pg_sys::InvalidOid).then(|| identity(Object { class, oid, column: 0 }));
    found.flatten().map_or_else(|| b"-".to_vec(), |one| one.name)
}

/// What the description of an object names without a dependency, but for the server's own objects.
pub(super) fn unrecorded((class, oid): (Oid, Oid)) -> Vec<(Oid, Oid)> {
    let mut all = match class {
        pg_sys::ProcedureRelationId => used_by_aggregate(oid),
        // SAFETY: cache look-ups; 0 if there is none.
        pg_sys::OperatorRelationId => unsafe {
            vec![(class, pg_sys::get_commutator(oid)), (class, pg_sys::get_negator(oid))]
        },
        _ => Vec::new(),
    };
    all.retain(|(_, oid)| oid.to_u32() >= pg_sys::FirstNormalObjectId);
    all
}

/// The commutator and the negator of an operator, and theirs: the server links these back, unless they have one.
pub(super) fn partners(operator: Oid) -> Vec<Vec<u8>> {
    let both = |what: &[u8], of: unsafe fn(Oid) -> Oid| {
        // SAFETY: cache look-ups; 0 if there is none.
        let linked = unsafe { [of(operator), of(of(operator))] };
        let [partner, its_own] = linked.map(|one| name(pg_sys::OperatorRelationId, one));
        [what, &partner, b", which has ", &its_own].concat()
    };
    vec![both(b"commutator ", pg_sys::get_commutator), both(b"negator ", pg_sys::get_negator)]
}

/// The functions of an aggregate in their order, and the types of its states. Nothing for other functions.
fn used_by_aggregate(function: Oid) -> Vec<(Oid, Oid)> {
    /// `pg_aggregate`, its index and its columns.
    const AGGREGATES: (u32, u32) = (2600, 2650);
    const FUNCTIONS: std::ops::RangeInclusive<i16> = 4..=11;
    const STATES: [i16; 2] = [17, 19];
    let look = |row: &acl::Row| {
        let functions = FUNCTIONS.map(|column| (pg_sys::ProcedureRelationId, column));
        let all = functions.chain(STATES.map(|column| (pg_sys::TypeRelationId, column)));
        all.map(|(class, column)| Some((class, as_oid(row.get(column)?))))
            .collect::<Option<Vec<_>>>()
    };
    acl::rows(AGGREGATES.0.into(), Some(AGGREGATES.1.into()), [(1, function)], look).concat()
}

/// Their names.
pub(super) fn of_aggregate(function: Oid) -> Vec<u8> {
    let names: Vec<_> =
        used_by_aggregate(function).into_iter().map(|(class, oid)| name(class, oid)).collect();
    names.join(&b' ')
}
