//! The objects that constants within new expressions name. The server records a dependency for a single `regclass` or its like,
//! but none for one in an array, a row, a range or the bounds of a partition.

use super::acl::{self, Row};
use super::describe::{DEFAULTS, as_oid};
use crate::pg::lockwait::Object;
use crate::pg::parse::c_text;
use crate::pg::{compat, containers, ranges};
use crate::rows;
use pgrx::pg_sys::{self, Datum, Oid};

/// Those of the expressions that this transaction has written for an object, but for the server's own.
pub(super) fn named_by((class, oid): Object) -> Vec<Object> {
    let mut all = Vec::new();
    for &(catalog, index, key) in places(class, oid) {
        let trees = |row: &Row| row.is_written_now().then(|| row.trees());
        for tree in acl::rows(catalog.into(), Some(index.into()), [(key, oid)], trees).concat() {
            for constant in constants(&String::from_utf8_lossy(&tree)) {
                // SAFETY: the server's text of such a node, whose value is of its type.
                unsafe {
                    let text = c_text(constant.as_bytes());
                    collect_from(&*pg_sys::stringToNode(text.as_ptr()).cast(), &mut all);
                }
            }
        }
    }
    all.retain(|(_, oid)| {
        oid.to_u32() >= pg_sys::FirstUnpinnedObjectId || oid.to_u32() == pg_sys::PG_PUBLIC_NAMESPACE
    });
    all
}

/// The catalogs with an object's expressions, each with an index and its column for the object.
fn places(class: Oid, oid: Oid) -> &'static [(u32, u32, i16)] {
    match class.to_u32() {
        // SAFETY: a cache look-up; 0 for what is gone.
        1259 => match unsafe { pg_sys::get_rel_relkind(oid) } as u8 {
            b'i' | b'I' => &[(2610, 2679, 1)], // pg_index
            b'p' => &[(1259, 2662, 1), (DEFAULTS, 2656, 2), (3350, 3351, 1)], // pg_partitioned_table
            b'r' | b'f' | b'v' => &[(1259, 2662, 1), (DEFAULTS, 2656, 2)],
            _ => &[],
        },
        1247 => &[(1247, 2703, 1)], // pg_type
        1255 => &[(1255, 2690, 1)], // pg_proc
        2606 => &[(2606, 2667, 1)], // pg_constraint
        2618 => &[(2618, 2692, 1)], // pg_rewrite
        2620 => &[(2620, 2702, 1)], // pg_trigger
        3256 => &[(3256, 3257, 1)], // pg_policy
        3381 => &[(3381, 3380, 1)], // pg_statistic_ext
        6106 => &[(6106, 6112, 1)], // pg_publication_rel
        _ => &[],
    }
}

/// The constants in the text of a tree of any kind, which no walker of the server takes. They have no nodes within them, and
/// in names braces and spaces have a backslash.
fn constants(tree: &str) -> impl Iterator<Item = &str> {
    let starts = tree.match_indices("{CONST :consttype ").map(|(at, _)| at);
    starts.filter_map(|at| tree[at..].split_inclusive('}').next())
}

/// Adds those that one constant names.
///
/// # Safety
/// Inside a transaction; the server has made it.
pub(super) unsafe fn collect_from(constant: &pg_sys::Const, all: &mut Vec<Object>) {
    if !constant.constisnull {
        // SAFETY: the caller's promise.
        unsafe { collect(constant.consttype, constant.constvalue, all) };
    }
}

/// # Safety
/// Inside a transaction; the value is of this type.
unsafe fn collect(of: Oid, value: Datum, all: &mut Vec<Object>) {
    if !rows::types_within(of).into_iter().any(rows::has_own_numbers) {
        return;
    }
    // SAFETY: the caller's promise. A right begins with the roles who have and who gave it.
    unsafe {
        pg_sys::check_stack_depth();
        let of = pg_sys::getBaseType(of);
        if let Some(class) = rows::catalog_named_by(of) {
            all.push((class, as_oid(value)));
        } else if of == pg_sys::ACLITEMOID {
            all.extend(
                value
                    .cast_mut_ptr::<[Oid; 2]>()
                    .read()
                    .map(|role| (pg_sys::AuthIdRelationId, role)),
            );
        } else {
            parts(of, value).into_iter().for_each(|(of, part)| collect(of, part, all));
        }
    }
}

/// The elements, fields or bounds of a value that are not NULL, with their types.
///
/// # Safety
/// As [`collect`]; it is an array, a row, a range or a multirange.
unsafe fn parts(of: Oid, value: Datum) -> Vec<(Oid, Datum)> {
    let mut is_null = false;
    // SAFETY: the caller's promise; all these have a variable length, and parts point into the whole, which is not freed.
    unsafe {
        let whole = pg_sys::pg_detoast_datum(value.cast_mut_ptr());
        match pg_sys::get_typtype(of) as u8 {
            pg_sys::TYPTYPE_COMPOSITE => {
                let fields = compat::attributes(pg_sys::lookup_rowtype_tupdesc_copy(of, -1));
                let field = |field: &pg_sys::FormData_pg_attribute| {
                    let part =
                        pg_sys::GetAttributeByNum(whole.cast(), field.attnum, &raw mut is_null);
                    (!is_null).then_some((field.atttypid, part))
                };
                fields.iter().filter(|field| !field.attisdropped).filter_map(field).collect()
            }
            pg_sys::TYPTYPE_RANGE => {
                let bounds =
                    ranges::bounds(of, whole).into_iter().flatten().filter(|one| !one.infinite);
                bounds.map(|one| (pg_sys::get_range_subtype(of), one.val)).collect()
            }
            pg_sys::TYPTYPE_MULTIRANGE => {
                let range = pg_sys::get_multirange_range(of);
                ranges::of_multirange(range, whole).into_iter().map(|one| (range, one)).collect()
            }
            _ => {
                let element = pg_sys::get_element_type(of);
                containers::elements(whole.cast()).flatten().map(|part| (element, part)).collect()
            }
        }
    }
}
