//! Whether an object may be on this node alone, so that it is not compared with other nodes.

use super::{local_tables, temporary_dependencies};
use crate::pg::index_state::IndexState;
use pgrx::pg_sys::{self, Oid};

/// Whether an object may be on this node alone: an index that was not completed, a table whose rows stay
/// here, and what belongs to one.
pub(super) fn is_here_only(class: Oid, object: Oid) -> bool {
    // From the array of a table's row type it is two steps to the table.
    needs_local((class, object), 2, true)
}

/// `is_part` says whether the object that was asked for belongs to this one, and does not only name it. Who names a
/// table that all nodes have is on all nodes, whatever becomes of the table's rows.
fn needs_local((class, object): (Oid, Oid), steps: u8, is_part: bool) -> bool {
    let is_local = class == pg_sys::RelationRelationId
        && local_tables::is_local(object)
        && (is_part || temporary_dependencies::is_temporary(class, object));
    if is_local || is_unused(class, object) {
        return true;
    }
    if steps == 0 {
        return false;
    }
    let needed = temporary_dependencies::needed(class, object);
    needed.iter().any(|needed| is_temporary(needed.class, needed.oid)) || {
        let needed = needed.into_iter();
        let mut needed = needed.filter(|needed| {
            // An index may belong to a constraint.
            let between = [1247, 1259, 2606];
            between.contains(&needed.class.to_u32())
        });
        needed.any(|needed| {
            let needed = (needed.class, needed.oid);
            // The dearer question only where the cheaper one leads to a local table.
            needs_local(needed, steps - 1, is_part)
                && (temporary_dependencies::belongs((class, object), needed)
                    || needs_local(needed, steps - 1, false))
        })
    }
}

/// Whether a relation, a type or a function is temporary. It may be gone.
fn is_temporary(class: Oid, object: Oid) -> bool {
    // SAFETY: cache look-ups inside a transaction; the row is read before it is given back.
    unsafe {
        let schema = match class {
            pg_sys::RelationRelationId => pg_sys::get_rel_namespace(object),
            pg_sys::ProcedureRelationId => pg_sys::get_func_namespace(object),
            pg_sys::TypeRelationId => {
                let cache = pg_sys::SysCacheIdentifier::TYPEOID as i32;
                let row = pg_sys::SearchSysCache1(cache, object.into());
                if row.is_null() {
                    return false;
                }
                let schema =
                    (*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_type>()).typnamespace;
                pg_sys::ReleaseSysCache(row);
                schema
            }
            _ => return false,
        };
        pg_sys::isAnyTempNamespace(schema)
    }
}

/// Whether an object is an index that no query uses.
pub(super) fn is_unused(class: Oid, object: Oid) -> bool {
    class == pg_sys::RelationRelationId
        && IndexState::of(object).is_some_and(|index| index.is_plain && !index.valid)
}
