//! What other nodes call an object when they ask for it, or lock it.

use super::dependents::Object;
use super::described::version;
use super::signatures;
use crate::ddl::acl::{self, Row};
use crate::ddl::describe::{as_oid, is_comparable};
use crate::ddl::temporary_dependencies;
use crate::locks::row_wait::hash_name;
use crate::pg::parse::{bytes, c_text};
use pgrx::pg_sys::{self, Oid, SysCacheIdentifier};

/// The name of an object.
pub(super) struct Name {
    /// Without its schema.
    pub(super) word: Vec<u8>,
    /// Empty if it has none.
    pub(super) schema: Vec<u8>,
    /// A role is its own.
    pub(super) owner: Oid,
    /// Tells it from others of its name. With the owner in it, namesakes of two roles never wait for each other.
    pub(super) key: u64,
}

impl Name {
    /// `None` for what is temporary or not in the snapshot, and for what has no owner: that is a part of a table.
    pub(super) fn of(object @ (class, oid): Object, snapshot: pg_sys::Snapshot) -> Option<Self> {
        let version = version(object, snapshot)?;
        let owner = if class == pg_sys::AuthIdRelationId { oid } else { version.owner? };
        let (schema, word) = (version.name.0, version.name.1?);
        // SAFETY: look-ups inside a transaction, which give null or a copy.
        let (schema, role) = unsafe {
            let itself = (class == pg_sys::NamespaceRelationId).then_some(oid);
            if schema.or(itself).is_some_and(|schema| pg_sys::isAnyTempNamespace(schema)) {
                return None;
            }
            let schema = schema.map(|schema| bytes(pg_sys::get_namespace_name(schema)));
            (schema.unwrap_or_default(), bytes(pg_sys::GetUserNameFromId(owner, true)))
        };
        let arguments = match class {
            pg_sys::ProcedureRelationId => signatures::of_function(oid)?,
            pg_sys::OperatorRelationId => signatures::of_operator(oid)?,
            _ => Vec::new(),
        };
        let place = [&class.to_u32().to_le_bytes()[..], &role, &schema].join(&0);
        Some(Self {
            key: hash_name(&place, &signatures::text(&word, &arguments)),
            word,
            schema,
            owner,
        })
    }

    /// The same of a trigger, rule, policy or constraint, which has schema and owner of its table or domain.
    /// A domain stands for its constraints: no lock of a table keeps their changes apart from its own.
    pub(super) fn of_part(part: Object, snapshot: pg_sys::Snapshot) -> Option<Self> {
        let word = version(part, snapshot)?.name.1?;
        let (class, whole) = temporary_dependencies::needed(part.0, part.1)
            .into_iter()
            .map(|one| (one.class, one.oid))
            .filter(|one| temporary_dependencies::belongs(part, *one))
            .find_map(|one| Some((one.0, Self::of(one, snapshot)?)))?;
        if class == pg_sys::TypeRelationId {
            return Some(whole);
        }
        let place = [&part.0.to_u32().to_le_bytes()[..], &whole.key.to_le_bytes()].concat();
        Some(Self { key: hash_name(&place, &word), word, ..whole })
    }
}

/// The object of a catalog that another node calls so. Locks none. Inside a transaction.
pub(super) fn find(class: Oid, schema: &[u8], word: &[u8], key: u64) -> Option<Object> {
    let is_it =
        |one: &Object| Name::of(*one, core::ptr::null_mut()).is_some_and(|name| name.key == key);
    namesakes(class, schema, word).into_iter().map(|oid| (class, oid)).find(is_it)
}

/// Catalogs that may be large are not read whole.
fn namesakes(class: Oid, schema: &[u8], word: &[u8]) -> Vec<Oid> {
    let (text, none) = (c_text(word), pg_sys::Datum::from(0));
    // SAFETY: inside a transaction; each cache with its keys. The server is asked for the columns of catalogs that it
    // knows only, and that of the name has a C string.
    unsafe {
        match class {
            pg_sys::ProcedureRelationId => signatures::functions_called(&text),
            pg_sys::AuthIdRelationId => vec![pg_sys::get_role_oid(text.as_ptr(), true)],
            pg_sys::TypeRelationId => {
                let schema = pg_sys::get_namespace_oid(c_text(schema).as_ptr(), true);
                let (cache, column) =
                    (SysCacheIdentifier::TYPENAMENSP as i32, pg_sys::Anum_pg_type_oid as i16);
                vec![pg_sys::GetSysCacheOid(
                    cache,
                    column,
                    text.as_ptr().into(),
                    schema.into(),
                    none,
                    none,
                )]
            }
            _ if is_comparable(class) && pg_sys::is_objectclass_supported(class) => {
                let (name, oid) =
                    (pg_sys::get_object_attnum_name(class), pg_sys::get_object_attnum_oid(class));
                let look = |row: &Row| {
                    (bytes(row.get(name)?.cast_mut_ptr()) == word).then(|| row.get(oid))?
                };
                acl::rows(class, None, [], look).into_iter().map(as_oid).collect()
            }
            _ => Vec::new(),
        }
    }
}
