//! Hash partitions by values that have other numbers on other nodes: names of objects, rights, and some enum types.
//!
//! [`super::enums`] gives new types equal numbers. A type made by the server alone, before the cluster
//! or by an earlier version, may have others on each node; nothing but hashes depends on them. A
//! table whose rows would belong to another partition on each node is refused when it is created, and so
//! is an attribute that would make it such a one.

use super::effects::Effects;
use crate::pg::conn::ConnError;
use crate::pg::encoding::SqlText;
use crate::pg::parse::{bytes, elements, tag};
use crate::pg::spi::Spi;
use crate::pg::{catalog, shmem};
use crate::transaction::peer_sessions;
use crate::{report, rows};
use mtm_core::NodeId;
use pgrx::pg_sys::{self, NodeTag, Oid};
use pgrx::spi;
use pgrx::{PgSqlErrorCode, ereport};

/// After a statement on its origin.
pub(super) fn check(effects: &Effects) {
    let new: Vec<Oid> = effects.new_partitioned().collect();
    // Row types, which may be within the key of any table.
    let mut grown = Vec::new();
    for (relation, number) in effects.written_columns() {
        // SAFETY: cache look-ups inside a transaction, which give 0 for what is gone.
        let (row, column) =
            unsafe { (pg_sys::get_rel_type_id(relation), pg_sys::get_atttype(relation, number)) };
        if rows::types_within(column).into_iter().any(|of| rows::has_own_numbers(of) || is_enum(of))
        {
            grown.push(row);
        }
    }
    if new.is_empty() && grown.is_empty() {
        return;
    }
    for (table, key) in keys(|table| !grown.is_empty() || new.contains(&table)) {
        let used: Vec<Oid> = key.into_iter().flat_map(rows::types_within).collect();
        if new.contains(&table) || used.iter().any(|of| grown.contains(of)) {
            check_types(&used);
        }
    }
}

fn is_enum(of: Oid) -> bool {
    // SAFETY: a cache look-up inside a transaction.
    let kind = unsafe { pg_sys::get_typtype(of) };
    kind as u8 == pg_sys::TYPTYPE_ENUM
}

/// Those of the wanted tables that have hash partitions and are not temporary, each with the types of its key.
fn keys(is_wanted: impl Fn(Oid) -> bool) -> Vec<(Oid, Vec<Oid>)> {
    /// `pg_partitioned_table`.
    const CATALOG: u32 = 3350;
    /// Its `partrelid`, `partstrat`, `partattrs` and `partexprs`.
    const COLUMNS: [i16; 4] = [1, 2, 5, 8];
    let cache = pg_sys::SysCacheIdentifier::PARTRELID as i32;
    let mut found = Vec::new();
    // SAFETY: inside a transaction. These columns have an OID, a letter, a vector in which 0 stands for an expression, and
    // a list of expressions or NULL.
    unsafe {
        catalog::scan(CATALOG.into(), None, [], core::ptr::null_mut(), |row| {
            let [table, strategy, columns, expressions] = COLUMNS.map(|number| {
                let mut is_null = false;
                let value = pg_sys::SysCacheGetAttr(cache, row, number, &raw mut is_null);
                if is_null { pg_sys::Datum::null() } else { value }
            });
            let table = Oid::from(table.value() as u32);
            if strategy.value() as u8 != b'h'
                || !is_wanted(table)
                // It is not locked.
                || pg_sys::get_rel_relkind(table) == 0
                || pg_sys::get_rel_persistence(table) as u8 == pg_sys::RELPERSISTENCE_TEMP
            {
                return false;
            }
            let columns = &*columns.cast_mut_ptr::<pg_sys::int2vector>();
            let columns = columns
                .values
                .as_slice(columns.dim1 as usize)
                .iter()
                .filter(|number| **number != 0);
            let mut key: Vec<Oid> =
                columns.map(|number| pg_sys::get_atttype(table, *number)).collect();
            if !expressions.is_null() {
                let all = pg_sys::stringToNode(pg_sys::text_to_cstring(expressions.cast_mut_ptr()));
                for expression in elements::<pg_sys::Node>(all.cast()) {
                    let casts = core::iter::successors(Some(expression), |one| before_cast(*one));
                    key.extend(casts.map(|one| pg_sys::exprType(one)));
                }
            }
            found.push((table, key));
            false
        });
    }
    found
}

/// What an expression casts, if it is a cast of the server's: that makes no name of a number.
///
/// # Safety
/// A node of an expression.
unsafe fn before_cast(node: *mut pg_sys::Node) -> Option<*mut pg_sys::Node> {
    // SAFETY: each arm reads the node as what its tag says.
    unsafe {
        match tag(node) {
            NodeTag::T_RelabelType => Some((*node.cast::<pg_sys::RelabelType>()).arg.cast()),
            NodeTag::T_CoerceToDomain => Some((*node.cast::<pg_sys::CoerceToDomain>()).arg.cast()),
            NodeTag::T_FuncExpr => {
                let call = &*node.cast::<pg_sys::FuncExpr>();
                let is_cast = call.funcid.to_u32() < pg_sys::FirstNormalObjectId
                    && call.funcformat != pg_sys::CoercionForm::COERCE_EXPLICIT_CALL;
                elements::<pg_sys::Node>(call.args).first().copied().filter(|_| is_cast)
            }
            _ => None,
        }
    }
}

/// An ERROR unless values of these types have the same hashes on all nodes.
fn check_types(used: &[Oid]) {
    if let Some(of) = used.iter().find(|of| rows::has_own_numbers(**of)) {
        // SAFETY: one of the server's types; its name is a copy.
        let name = unsafe { bytes(pg_sys::format_type_be(*of)) };
        let name = String::from_utf8_lossy(&name);
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            format!("cannot distribute rows among hash partitions by values of type {name}"),
            "They are numbers of objects, which differ between nodes.",
            "Partition by the object's name, or by list.",
        );
    }
    for (name, numbers, ours, is_changed) in enums(used) {
        let nodes = if ours { shmem::other_members() } else { shmem::header().peers_set() };
        for node in nodes {
            match ask(node, &name) {
                Ok(theirs) if theirs.as_deref() == Some(&numbers) => {}
                // Ours follow from names, unless a node ran an earlier release when the type was made. What this
                // very transaction has changed is not there yet.
                Ok(None) | Err(_) if ours => {}
                Ok(Some(theirs)) if ours && is_changed && !is_of_server(&theirs) => {}
                // Somebody adds a value. An old server's own numbers are as high as ours, but then all differ.
                Ok(Some(theirs))
                    if ours && theirs.split(' ').next() == numbers.split(' ').next() => {}
                Ok(_) => refuse(&name, node),
                Err(error) => peer_sessions::refuse(
                    node,
                    &format!("for the values of type {name}"),
                    &error,
                    "Try again when all nodes are online, or create the type anew.",
                ),
            }
        }
    }
}

/// Whether the server itself has chosen the numbers of an enum's values, which a node has named. The lowest
/// of ours is 2^31.
fn is_of_server(numbers: &str) -> bool {
    let first = numbers.split(' ').next().and_then(|number| number.parse::<u32>().ok());
    first.is_some_and(|number| number < 1 << 31)
}

fn refuse(name: &str, node: NodeId) -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        format!("cannot distribute rows among hash partitions by values of type {name}"),
        &format!(
            "The type was created before the cluster or by an earlier version of multimaster; its \
             values have other hashes on node {node}."
        ),
        "Create a type with the same values and use it in its place, or partition by list.",
    )
}

/// The enum types among these, their numbers, whether these are as high as ours, and
/// whether this transaction has changed any.
fn enums(types: &[Oid]) -> Vec<(String, String, bool, bool)> {
    let found = Spi::connect_mut(|client| {
        let rows = client.update(ENUMS, None, &[types.to_vec().into()])?;
        rows.map(|row| {
            let (name, numbers) = (
                row.get::<SqlText>(1)?.map(String::from),
                row.get::<SqlText>(2)?.map(String::from),
            );
            let ours = row.get::<bool>(3)?.unwrap_or_default();
            let is_changed = row.get::<bool>(4)?.unwrap_or_default();
            Ok(name.zip(numbers).map(|(name, numbers)| (name, numbers, ours, is_changed)))
        })
        .collect::<Result<Vec<_>, spi::Error>>()
    });
    let found = found.unwrap_or_else(|e| {
        ereport!(ERROR, PgSqlErrorCode::ERRCODE_INTERNAL_ERROR, format!("partition key: {e}"));
    });
    found.into_iter().flatten().collect()
}

/// The lowest number of ours is 2^31.
const ENUMS: &str = "SELECT format_type(e.enumtypid, NULL),
  string_agg(format('%s %s', e.oid, e.enumlabel), ',' ORDER BY e.enumsortorder),
  min(e.oid::int8) >= 2147483648, bool_or(age(e.xmin) BETWEEN -1000000 AND 0)
FROM pg_enum e WHERE e.enumtypid = ANY ($1)
GROUP BY e.enumtypid";

fn ask(node: NodeId, name: &str) -> Result<Option<String>, ConnError> {
    let mut conn = peer_sessions::connect(node)?;
    let numbers = "SELECT pg_catalog.string_agg(pg_catalog.format('%s %s', oid, enumlabel), ',' \
                   ORDER BY enumsortorder) FROM pg_catalog.pg_enum \
                   WHERE enumtypid = pg_catalog.to_regtype($1)";
    let rows = conn.query(numbers, &[name])?;
    Ok(rows.into_iter().flatten().next().flatten())
}
