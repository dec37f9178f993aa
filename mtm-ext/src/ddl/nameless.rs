//! How nodes tell each other which object they mean while it may have another name on each: by what it belongs to and
//! how it is defined ([`Named::what`]). These texts travel between releases, and must stay as they are.
//!
//! Read from the server's caches: to start one query about all kinds takes longer than many schema changes.

use super::context;
use super::describe::{as_oid, value};
use super::expressions::written;
use crate::pg::catalog;
use crate::pg::compat::{self, server};
use crate::pg::parse::{bytes, qualified, quoted};
use mtm_logrep::names::{Kind, Named};
use pgrx::pg_sys::{self, Datum, Oid, SysCacheIdentifier as Cache};
use std::collections::BTreeSet;

pub(super) const CONSTRAINTS: Oid = Oid::from_u32(2606);

/// Catalogs of what can have a name of the server's choice.
pub(super) const CATALOGS: [Oid; 4] =
    [pg_sys::RelationRelationId, CONSTRAINTS, pg_sys::TypeRelationId, compat::STATISTICS];

/// Definitions look the same on all nodes under these settings.
const PLAIN_NAMES: [(&[u8], &[u8]); 2] =
    [(b"search_path", b"pg_catalog, pg_temp"), (b"quote_all_identifiers", b"off")];

/// An object of this node.
pub(super) struct Object {
    pub(super) oid: Oid,
    pub(super) catalog: Oid,
    /// Its schema, or of a constraint the table.
    pub(super) place: Oid,
    pub(super) named: Named,
}

/// Those of the objects, each a catalog and an OID, that exist on all nodes and may have a name of the server's choice,
/// oldest first.
pub(super) fn named_by_server(objects: &[(Oid, Oid)]) -> Vec<Object> {
    if objects.is_empty() {
        return Vec::new();
    }
    // SAFETY: between two commands of a transaction: what the last one has made is seen from now on.
    unsafe { pg_sys::CommandCounterIncrement() };
    let all: BTreeSet<_> =
        objects.iter().map(|(catalog, oid)| (oid.to_u32(), catalog.to_u32())).collect();
    let describe = |(oid, catalog): &(u32, u32)| {
        let (oid, catalog) = (Oid::from(*oid), Oid::from(*catalog));
        let (place, named) = match catalog {
            pg_sys::RelationRelationId => relation(oid),
            CONSTRAINTS => constraint(oid),
            pg_sys::TypeRelationId => {
                array_type(oid, |of| all.contains(&(of.to_u32(), catalog.to_u32())))
            }
            _ => statistics(oid),
        }?;
        Some(Object { oid, catalog, place, named })
    };
    context::with_settings(&[&PLAIN_NAMES[..], &context::PLAIN].concat(), || {
        all.iter().filter_map(describe).collect()
    })
}

/// What `look` makes of the columns of an object's row; `None` if it is gone. They are for columns that are never NULL.
fn row<R>(
    cache: Cache::Type,
    oid: Oid,
    look: impl FnOnce(&dyn Fn(i16) -> Datum) -> R,
) -> Option<R> {
    let cache = cache.cast_signed();
    // SAFETY: a cache look-up inside a transaction; the row is read before it is given back.
    unsafe {
        let row = pg_sys::SearchSysCache1(cache, oid.into());
        if row.is_null() {
            return None;
        }
        let found = look(&|column| value(cache, row, column).unwrap_or(Datum::null()));
        pg_sys::ReleaseSysCache(row);
        Some(found)
    }
}

/// Whether a relation exists, and is not temporary.
fn is_permanent(relation: Oid) -> bool {
    // SAFETY: cache look-ups inside a transaction, the second one of what exists.
    unsafe {
        pg_sys::get_rel_relkind(relation) != 0
            && pg_sys::get_rel_persistence(relation) as u8 != pg_sys::RELPERSISTENCE_TEMP
    }
}

fn relation(oid: Oid) -> Option<(Oid, Named)> {
    // SAFETY: cache look-ups inside a transaction; 0 for what is gone.
    let (kind, schema) =
        unsafe { (pg_sys::get_rel_relkind(oid) as u8, pg_sys::get_rel_namespace(oid)) };
    if !is_permanent(oid) || schema.to_u32() == pg_sys::PG_TOAST_NAMESPACE {
        return None;
    }
    let (_, name) = catalog::names(oid);
    let (kind, what) = match kind {
        pg_sys::RELKIND_INDEX | pg_sys::RELKIND_PARTITIONED_INDEX => {
            (Kind::Index, index(oid, &name)?)
        }
        pg_sys::RELKIND_SEQUENCE => (Kind::Sequence, column_of(oid)?),
        _ => return None,
    };
    Some((schema, Named { kind, what, name }))
}

/// The definition of an index without its name. What kind of constraint it belongs to tells it from a plain one.
fn index(oid: Oid, name: &[u8]) -> Option<Vec<u8>> {
    const BEFORE: &[u8] = b" INDEX ";
    let text = written(pg_sys::F_PG_GET_INDEXDEF_OID, oid);
    let at = text.windows(BEFORE.len()).position(|part| part == BEFORE)? + BEFORE.len();
    let mut what = [&text[..at], text.get(at + quoted(name).len()..)?].concat();
    // SAFETY: a catalog look-up inside a transaction; 0 if there is none.
    let constraint = unsafe { pg_sys::get_index_constraint(oid) };
    if constraint != pg_sys::InvalidOid {
        let kind = row(Cache::CONSTROID, constraint, |column| column(server::CONTYPE).value());
        what.extend([b' ', kind? as u8]);
    }
    Some(what)
}

/// The column to which a sequence belongs.
fn column_of(sequence: Oid) -> Option<Vec<u8>> {
    let (table, number) = catalog::column_of_sequence(sequence)?;
    // SAFETY: a catalog look-up inside a transaction; the name is a copy.
    let column = unsafe { bytes(pg_sys::get_attname(table, number, true)) };
    let (schema, table) = catalog::names(table);
    Some(qualified(&[schema, table, column]))
}

/// One without an index.
fn constraint(oid: Oid) -> Option<(Oid, Named)> {
    let (kind, name, table, domain) = row(Cache::CONSTROID, oid, |column| {
        // SAFETY: a name ends with a zero byte.
        let name = unsafe { bytes(column(server::CONNAME).cast_mut_ptr()) };
        let kind = column(server::CONTYPE).value() as u8;
        (kind, name, as_oid(column(server::CONRELID)), as_oid(column(server::CONTYPID)))
    })?;
    let lasts = || match domain {
        pg_sys::InvalidOid => is_permanent(table),
        _ => !super::temporary_dependencies::is_temporary(pg_sys::TypeRelationId, domain),
    };
    if !b"cfn".contains(&kind) || !lasts() {
        return None;
    }
    let whole = if domain == pg_sys::InvalidOid {
        catalog::qualified_name(table)
    } else {
        // SAFETY: the type exists as long as its constraint does; the text is a copy.
        unsafe { bytes(pg_sys::format_type_be(domain)) }
    };
    let what = [whole, written(pg_sys::F_PG_GET_CONSTRAINTDEF_OID, oid)].join(&b' ');
    Some((table, Named { kind: Kind::Constraint, what, name }))
}

/// The array type of a type that `is_new`.
fn array_type(oid: Oid, is_new: impl Fn(Oid) -> bool) -> Option<(Oid, Named)> {
    let read = |oid, other: u32| {
        row(Cache::TYPEOID, oid, |column| {
            // SAFETY: a name ends with a zero byte.
            let name = unsafe { bytes(column(pg_sys::Anum_pg_type_typname as i16).cast_mut_ptr()) };
            let schema = as_oid(column(pg_sys::Anum_pg_type_typnamespace as i16));
            (name, schema, as_oid(column(other as i16)))
        })
    };
    let (name, _, element) = read(oid, pg_sys::Anum_pg_type_typelem).filter(|row| is_new(row.2))?;
    let (of, schema, array) = read(element, pg_sys::Anum_pg_type_typarray)?;
    // SAFETY: cache look-ups inside a transaction; the name is a copy.
    let what = unsafe {
        if array != oid || pg_sys::isAnyTempNamespace(schema) {
            return None;
        }
        qualified(&[bytes(pg_sys::get_namespace_name(schema)), of])
    };
    Some((schema, Named { kind: Kind::ArrayType, what, name }))
}

fn statistics(oid: Oid) -> Option<(Oid, Named)> {
    let (table, schema, name, kinds) = row(Cache::STATEXTOID, oid, |column| {
        // SAFETY: a name ends with a zero byte; the kinds are an array, whose text is a copy.
        let (name, kinds) = unsafe {
            let kinds = column(server::STXKIND);
            let kinds = pg_sys::OidOutputFunctionCall(pg_sys::F_ARRAY_OUT.into(), kinds);
            (bytes(column(server::STXNAME).cast_mut_ptr()), bytes(kinds))
        };
        (as_oid(column(server::STXRELID)), as_oid(column(server::STXNAMESPACE)), name, kinds)
    })
    .filter(|(table, ..)| is_permanent(*table))
    // SAFETY: a look-up of the schema's name. A new type of a column makes temporary ones anew, too.
    .filter(|(_, schema, ..)| unsafe { !pg_sys::isAnyTempNamespace(*schema) })?;
    let columns = written(pg_sys::F_PG_GET_STATISTICSOBJDEF_COLUMNS, oid);
    let what = [catalog::qualified_name(table), kinds, columns].join(&b' ');
    Some((schema, Named { kind: Kind::Statistics, what, name }))
}
