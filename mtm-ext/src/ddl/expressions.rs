//! What a new object says in expressions, options and comments, as the server writes it. The same text may come out
//! differently on a peer: a value of an enum was renamed meanwhile, or `LIKE` copies another comment.
//!
//! The server locks what it writes about. So this is only for what the running transaction has made, which has these
//! locks already.

use super::describe::{DEFAULTS, as_oid, role, value};
use super::{acl, references};
use crate::pg::catalog;
use crate::pg::parse::bytes;
use crate::pg::rights::{self, User};
use crate::sequences;
use pgrx::pg_sys::{self, Datum, Oid};
use std::num::NonZeroUsize;

const CONSTRAINTS: u32 = 2606;
const RULES: u32 = 2618;
const TRIGGERS: u32 = 2620;
const POLICIES: u32 = 3256;
const STATISTICS: u32 = 3381;
const FUNCTIONS: u32 = 1255;
const TYPES: u32 = 1247;
const RELATIONS: u32 = 1259;
const COLLATIONS: u32 = 3456;
const SEARCH_CONFIGURATIONS: u32 = 3602;
const OPERATORS: u32 = 2617;
const EXTENSIONS: u32 = 3079;

/// Indexes of `pg_policy` and `pg_type` by OID, and of `pg_attrdef` by table.
const POLICY_BY_OID: u32 = 3257;
const TYPE_BY_OID: u32 = 2703;
const DEFAULTS_BY_TABLE: u32 = 2656;

/// Columns of `pg_attrdef` and `pg_policy`.
const DEFAULT_COLUMN: u32 = 3;
const DEFAULT_TREE: u32 = 4;
const POLICY_TABLE: u32 = 3;
const POLICY_ROLES: u32 = 6;
const POLICY_USING: u32 = 7;
const POLICY_CHECK: u32 = 8;

/// Of an object that this transaction has created or replaced.
pub(super) fn of_new(class: Oid, oid: Oid) -> Vec<Vec<u8>> {
    // SAFETY: a cache look-up; 0 for what is no relation.
    let kind = || unsafe { pg_sys::get_rel_relkind(oid) } as u8;
    let mut parts = match class.to_u32() {
        CONSTRAINTS => vec![written(pg_sys::F_PG_GET_CONSTRAINTDEF_OID, oid)],
        // The server reads it by a query, for which this role may have no right.
        RULES => {
            vec![rights::acting_as(User::server(), || written(pg_sys::F_PG_GET_RULEDEF_OID, oid))]
        }
        TRIGGERS => vec![written(pg_sys::F_PG_GET_TRIGGERDEF_OID, oid)],
        STATISTICS => vec![written(pg_sys::F_PG_GET_STATISTICSOBJDEF, oid)],
        FUNCTIONS => {
            vec![
                written(pg_sys::F_PG_GET_FUNCTION_ARGUMENTS, oid),
                written(pg_sys::F_PG_GET_FUNCTION_RESULT, oid),
                written(pg_sys::F_PG_GET_FUNCTION_SQLBODY, oid),
                references::of_aggregate(oid),
            ]
        }
        RELATIONS
            if [pg_sys::RELKIND_INDEX, pg_sys::RELKIND_PARTITIONED_INDEX].contains(&kind()) =>
        {
            vec![written(pg_sys::F_PG_GET_INDEXDEF_OID, oid)]
        }
        RELATIONS if kind() == pg_sys::RELKIND_SEQUENCE => {
            vec![sequences::options_as_text(oid).into_bytes()]
        }
        RELATIONS => {
            let mut parts = comments_of_columns(oid);
            parts.push(written(pg_sys::F_PG_GET_PARTKEYDEF, oid));
            parts
        }
        COLLATIONS => collation(oid),
        _ => Vec::new(),
    };
    parts.push(comment(class, oid, 0));
    parts.retain(|part| !part.is_empty());
    parts
}

/// Of an object that it has created or altered: those expressions that it has written.
pub(super) fn of_changed(class: Oid, oid: Oid) -> Vec<Vec<u8>> {
    let mut parts = Vec::new();
    let none = pg_sys::InvalidOid;
    match class.to_u32() {
        RELATIONS => {
            own_rows(DEFAULTS, DEFAULTS_BY_TABLE, (2, oid), |row| {
                let column = row(DEFAULT_COLUMN).map_or(0, |number| number.value() as i16);
                parts.push(of_column(
                    oid,
                    column,
                    &expression(b"default ", row(DEFAULT_TREE), oid),
                ));
            });
            parts.push(limits(oid));
        }
        TYPES => own_rows(TYPES, TYPE_BY_OID, (1, oid), |row| {
            parts.push(expression(b"default ", row(pg_sys::Anum_pg_type_typdefaultbin), none));
        }),
        POLICIES => own_rows(POLICIES, POLICY_BY_OID, (1, oid), |row| {
            let table = row(POLICY_TABLE).map_or(none, as_oid);
            parts.push(expression(b"using ", row(POLICY_USING), table));
            parts.push(expression(b"with check ", row(POLICY_CHECK), table));
            parts.extend(row(POLICY_ROLES).map(roles));
        }),
        SEARCH_CONFIGURATIONS => parts = mappings(oid),
        OPERATORS => parts = references::partners(oid),
        EXTENSIONS => parts = version(oid),
        _ => {}
    }
    parts.retain(|part| !part.is_empty());
    parts
}

fn version(extension: Oid) -> Vec<Vec<u8>> {
    acl::rows(
        EXTENSIONS.into(),
        Some(pg_sys::ExtensionOidIndexId.into()),
        [(1, extension)],
        |row| {
            let text = row.get(pg_sys::Anum_pg_extension_extversion as i16)?;
            // SAFETY: that column is a text; the result is a copy.
            Some(
                [&b"version "[..], &unsafe { bytes(pg_sys::text_to_cstring(text.cast_mut_ptr())) }]
                    .concat(),
            )
        },
    )
}

/// A copy of another one does not depend on that. Its version is each node's own.
fn collation(oid: Oid) -> Vec<Vec<u8>> {
    const BY_OID: u32 = 3085;
    let mut parts = Vec::new();
    own_rows(COLLATIONS, BY_OID, (1, oid), |row| {
        let byte = |column| row(column).map_or(0, |value: Datum| value.value() as u8);
        let provider = char::from(byte(pg_sys::Anum_pg_collation_collprovider));
        let is_deterministic = byte(pg_sys::Anum_pg_collation_collisdeterministic) != 0;
        parts.push(format!("provider {provider}, deterministic {is_deterministic}").into_bytes());
        for column in pg_sys::Anum_pg_collation_collcollate..pg_sys::Anum_pg_collation_collversion {
            // SAFETY: these columns are texts; the result is a copy.
            let text = row(column)
                .map(|text| unsafe { bytes(pg_sys::text_to_cstring(text.cast_mut_ptr())) });
            parts.push([&b"locale "[..], &text.unwrap_or_default()].concat());
        }
    });
    parts
}

/// The dictionaries of a text search configuration for each kind of token, which a copy takes from its model.
fn mappings(configuration: Oid) -> Vec<Vec<u8>> {
    /// pg_ts_config_map, and its index.
    const MAPPINGS: (u32, u32) = (3603, 3609);
    let mut all = Vec::new();
    // SAFETY: inside a transaction. A row has configuration, kind of token, place and dictionary.
    unsafe {
        let (keys, now) = ([(1, configuration)], core::ptr::null_mut());
        catalog::scan(MAPPINGS.0.into(), Some(MAPPINGS.1.into()), keys, now, |row| {
            all.push(*pg_sys::GETSTRUCT(row).cast::<[u32; 4]>());
            false
        });
    }
    all.sort_unstable();
    let named = |[_, token, _, dictionary]: [u32; 4]| {
        // SAFETY: the server's function for an OID; the result is a copy.
        let dictionary = unsafe {
            bytes(pg_sys::OidOutputFunctionCall(
                pg_sys::F_REGDICTIONARYOUT.into(),
                dictionary.into(),
            ))
        };
        [format!("token {token} by ").as_bytes(), &dictionary].concat()
    };
    all.into_iter().map(named).collect()
}

/// Gives `each` the columns of those rows of a catalog with this key that the running transaction has written.
fn own_rows(
    catalog: u32,
    index: u32,
    key: (i16, Oid),
    mut each: impl FnMut(&dyn Fn(u32) -> Option<Datum>),
) {
    let lock = pg_sys::AccessShareLock as i32;
    // SAFETY: inside a transaction; rows are read by their catalog's description, which is open meanwhile.
    unsafe {
        let table = pg_sys::table_open(catalog.into(), lock);
        catalog::scan(catalog.into(), Some(index.into()), [key], core::ptr::null_mut(), |row| {
            if catalog::is_written_now(row) {
                each(&|column| {
                    pgrx::heap_getattr_raw(
                        row,
                        NonZeroUsize::new(column as usize)?,
                        (*table).rd_att,
                    )
                });
            }
            false
        });
        pg_sys::table_close(table, lock);
    }
}

/// Of a partition, whoever has written its row: CLUSTER does that on one node. They need no lock.
fn limits(relation: Oid) -> Vec<u8> {
    let cache = pg_sys::SysCacheIdentifier::RELOID as i32;
    // SAFETY: a cache look-up inside a transaction; the row is used before it is given back.
    unsafe {
        let row = pg_sys::SearchSysCache1(cache, relation.into());
        if row.is_null() {
            return Vec::new();
        }
        let tree = value(cache, row, pg_sys::Anum_pg_class_relpartbound as i16);
        let text = expression(b"limits ", tree, pg_sys::InvalidOid);
        pg_sys::ReleaseSysCache(row);
        text
    }
}

fn expression(what: &[u8], tree: Option<Datum>, table: Oid) -> Vec<u8> {
    let written = |tree| text(pg_sys::F_PG_GET_EXPR_PG_NODE_TREE_OID, &[tree, table.into()]);
    tree.map(|tree| [what, &written(tree)].concat()).unwrap_or_default()
}

/// What a function of the server says of an object.
pub(super) fn written(function: impl Into<Oid>, object: Oid) -> Vec<u8> {
    text(function, &[object.into()])
}

/// What a function of the server says; nothing for NULL.
fn text(function: impl Into<Oid>, arguments: &[Datum]) -> Vec<u8> {
    /// A call with room for two arguments.
    #[repr(C)]
    #[derive(Default)]
    struct Call(pg_sys::FunctionCallInfoBaseData, [pg_sys::NullableDatum; 2]);
    let (mut info, mut call) = (pg_sys::FmgrInfo::default(), Call::default());
    for (place, argument) in call.1.iter_mut().zip(arguments) {
        place.value = *argument;
        call.0.nargs += 1;
    }
    // SAFETY: one of the server's functions that take these arguments and return text, which is copied. Its own
    // callers refuse a NULL, which these give for what has nothing to say.
    unsafe {
        pg_sys::fmgr_info(function.into(), &raw mut info);
        let Some(address) = info.fn_addr else { return Vec::new() };
        call.0.flinfo = &raw mut info;
        let whole = (&raw mut call).cast();
        let text = crate::ffi::pg_guard_ffi_boundary(|| address(whole));
        if call.0.isnull { Vec::new() } else { bytes(pg_sys::text_to_cstring(text.cast_mut_ptr())) }
    }
}

/// The roles of a policy, in any order.
fn roles(array: Datum) -> Vec<u8> {
    // SAFETY: an array of OIDs; the result is a copy.
    let numbers =
        unsafe { bytes(pg_sys::OidOutputFunctionCall(pg_sys::F_ARRAY_OUT.into(), array)) };
    let numbers = String::from_utf8_lossy(&numbers);
    let numbers = numbers.split(['{', ',', '}']).filter_map(|number| number.parse::<u32>().ok());
    let mut names: Vec<_> = numbers.map(|number| role(Oid::from_u32(number).into())).collect();
    names.sort_unstable();
    [&b"to "[..], &names.join(&b","[..])].concat()
}

fn comment(class: Oid, oid: Oid, column: i32) -> Vec<u8> {
    // SAFETY: a catalog look-up; NULL or a copy.
    let text = unsafe { bytes(pg_sys::GetComment(oid, class, column)) };
    if text.is_empty() { text } else { [&b"comment "[..], &text].concat() }
}

fn comments_of_columns(relation: Oid) -> Vec<Vec<u8>> {
    /// pg_description, and its index.
    const COMMENTS: (u32, u32) = (2609, 2675);
    let (class, mut columns) = (pg_sys::RelationRelationId, Vec::new());
    // SAFETY: inside a transaction. A row begins with OID, catalog and column of what it is about.
    unsafe {
        let keys = [(1, relation), (2, class)];
        catalog::scan(
            COMMENTS.0.into(),
            Some(COMMENTS.1.into()),
            keys,
            core::ptr::null_mut(),
            |row| {
                columns.push((*pg_sys::GETSTRUCT(row).cast::<[i32; 3]>())[2]);
                false
            },
        );
    }
    columns
        .into_iter()
        .filter(|column| *column > 0)
        .map(|column| of_column(relation, column as i16, &comment(class, relation, column)))
        .collect()
}

fn of_column(relation: Oid, column: i16, text: &[u8]) -> Vec<u8> {
    // SAFETY: a cache look-up; NULL or a copy.
    let name = unsafe { bytes(pg_sys::get_attname(relation, column, true)) };
    [b"column ", &name[..], b" ", text].concat()
}
