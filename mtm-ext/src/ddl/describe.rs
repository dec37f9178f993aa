//! What an object is called and how it is defined, in words that mean the same on all nodes: names in place
//! of OIDs. Reads catalogs only, and runs nothing that a user has written.

use super::local_objects::is_here_only;
use super::temporary_dependencies;
use crate::pg::catalog::{self, Object};
use crate::pg::parse::{bytes, oids};
use crate::pg::sys;
use pgrx::pg_sys::{self, Oid};
use std::ffi::c_int;

/// Columns' defaults.
pub(super) const DEFAULTS: u32 = 2604;
/// Tables' parents.
pub(super) const PARENTS: u32 = 2611;

/// Catalogs of objects that have names of their own on all nodes.
const CATALOGS: [u32; 34] = [
    1247, // pg_type
    1255, // pg_proc
    1259, // pg_class
    1260, // pg_authid
    1417, // pg_foreign_server
    1418, // pg_user_mapping
    2328, // pg_foreign_data_wrapper
    2601, // pg_am
    2602, // pg_amop
    2603, // pg_amproc
    2605, // pg_cast
    2606, // pg_constraint
    2607, // pg_conversion
    2612, // pg_language
    2615, // pg_namespace
    2616, // pg_opclass
    2617, // pg_operator
    2618, // pg_rewrite
    2620, // pg_trigger
    2753, // pg_opfamily
    3079, // pg_extension
    3256, // pg_policy
    3381, // pg_statistic_ext
    3456, // pg_collation
    3466, // pg_event_trigger
    3576, // pg_transform
    3600, // pg_ts_dict
    3601, // pg_ts_parser
    3602, // pg_ts_config
    3764, // pg_ts_template
    6104, // pg_publication
    6106, // pg_publication_rel
    6237, // pg_publication_namespace
    826,  // pg_default_acl
];

/// Whether the peers give such objects the same names.
pub(super) fn is_comparable(class: Oid) -> bool {
    CATALOGS.contains(&class.to_u32())
}

/// Kind and name of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    pub(super) kind: Vec<u8>,
    pub(super) name: Vec<u8>,
}

/// What an object is called. `None` if it is gone, or if others need not have it: something temporary, or
/// what the server makes for itself and names after a number of its own.
pub(super) fn identity(object: Object) -> Option<Identity> {
    let Object { class, oid, column } = object;
    let address = pg_sys::ObjectAddress { classId: class, objectId: oid, objectSubId: column };
    // The server makes schemas for temporary objects when it needs them.
    let is_temporary = |one: Object| {
        // SAFETY: a look-up of the schema's name.
        one.class == pg_sys::NamespaceRelationId && unsafe { pg_sys::isAnyTempNamespace(one.oid) }
    };
    if is_temporary(object)
        || class == DEFAULT_PRIVILEGES
            && temporary_dependencies::needed(class, oid).into_iter().any(is_temporary)
    {
        return None;
    }
    // SAFETY: catalog look-ups inside a transaction; NULL for what is gone, otherwise copies.
    let (kind, name) = unsafe {
        let name = bytes(pg_sys::getObjectIdentity(&raw const address, true));
        if name.is_empty() {
            return None;
        }
        (bytes(pg_sys::getObjectTypeDescription(&raw const address, true)), name)
    };
    let is_private = !UNQUOTED.contains(&class.to_u32()) && is_private(&name);
    (!is_private && !is_internal_trigger(class, oid)).then_some(Identity { kind, name })
}

/// pg_default_acl.
pub(super) const DEFAULT_PRIVILEGES: Oid = Oid::from_u32(826);

/// Catalogs of objects that are called after a publication or a server, without quotes. None of them is temporary.
const UNQUOTED: [u32; 3] = [6106, 6237, 1418];

/// Whether it is a trigger that the server has made for a constraint, and named after a number of its own.
fn is_internal_trigger(class: Oid, oid: Oid) -> bool {
    const BY_NUMBER: u32 = 2702;
    // SAFETY: inside a transaction; a row of pg_trigger has this layout.
    class == pg_sys::TriggerRelationId
        && unsafe {
            catalog::scan(class, Some(BY_NUMBER.into()), [(1, oid)], core::ptr::null_mut(), |row| {
                (*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_trigger>()).tgisinternal
            })
        }
}

/// Catalogs of objects that are called after types: functions, operators, what operator families consist of,
/// casts and transforms.
const OF_TYPES: [u32; 6] = [1255, 2617, 2602, 2603, 2605, 3576];

/// The same of an object that is about to go. Types may have gone before what is called after them: such
/// objects have only their own name here, if any.
pub(super) fn identity_of_dropped(class: Oid, oid: Oid) -> Option<Identity> {
    if !OF_TYPES.contains(&class.to_u32()) {
        return identity(Object { class, oid, column: 0 });
    }
    let address = pg_sys::ObjectAddress { classId: class, objectId: oid, objectSubId: 0 };
    // SAFETY: catalog look-ups inside a transaction, of a class that the server knows; the text is copied.
    let (kind, name) = unsafe {
        let kind = bytes(pg_sys::getObjectTypeDescription(&raw const address, true));
        (kind, catalog::name_in(class, oid).unwrap_or_default())
    };
    (!is_private(&name)).then_some(Identity { kind, name })
}

/// Whether a name has something of a schema for temporary objects or for long values in it. Users cannot call their
/// schemas so, but anything else.
fn is_private(name: &[u8]) -> bool {
    let mut is_quoted = false;
    let mut names = name.split(|byte| {
        is_quoted ^= *byte == b'"';
        !is_quoted && b" ,()".contains(byte)
    });
    names.any(|name| {
        let schema = name.strip_prefix(b"\"").unwrap_or(name);
        let mut is_quoted = false;
        let is_qualified = name.iter().any(|byte| {
            is_quoted ^= *byte == b'"';
            !is_quoted && *byte == b'.'
        });
        (schema.starts_with(b"pg_temp") || schema.starts_with(b"pg_toast")) && is_qualified
    })
}

/// Owner, columns or what is published, and what it needs.
pub(super) fn definition(class: Oid, oid: Oid) -> Vec<Vec<u8>> {
    let mut parts = Vec::new();
    // SAFETY: a column of the object's catalog; 0 if that has none.
    let column = |class| unsafe { pg_sys::get_object_attnum_owner(class) };
    parts.extend(read(class, oid, column, |owner| [b"owner ", &role(owner)[..]].concat()));
    if class == pg_sys::RelationRelationId {
        if catalog::persistence(oid) == Some(pg_sys::RELPERSISTENCE_UNLOGGED) {
            parts.push(b"unlogged".to_vec());
        }
        columns(oid, &mut parts);
    }
    if class == pg_sys::PublicationRelationId {
        publication(oid, &mut parts);
    }
    parts.extend(needs(class, oid));
    parts
}

/// Whether a part of a definition is the owner, or the rights on a column.
pub(super) fn names_roles(part: &[u8]) -> bool {
    part.starts_with(b"owner ") || part.starts_with(b"rights ")
}

/// The rights on an object, in the server's order. `None` if nobody has granted or revoked any.
pub(super) fn rights(class: Oid, oid: Oid) -> Option<Vec<Vec<u8>>> {
    // SAFETY: a column of the object's catalog; 0 if that has none.
    let column = |class| unsafe { pg_sys::get_object_attnum_acl(class) };
    // SAFETY: that column has an array of rights.
    read(class, oid, column, |rights| unsafe { each_right(rights) })
}

/// What `look` says of a value in an object's row. `column` is asked only about catalogs that the server describes.
pub(super) fn read<R>(
    class: Oid,
    oid: Oid,
    column: impl FnOnce(Oid) -> i16,
    look: impl FnOnce(pg_sys::Datum) -> R,
) -> Option<R> {
    // SAFETY: catalog look-ups inside a transaction; the row is used before it is given back.
    unsafe {
        if !pg_sys::is_objectclass_supported(class) {
            return None;
        }
        let cache = pg_sys::get_object_catcache_oid(class);
        if cache < 0 {
            return None;
        }
        let row = pg_sys::SearchSysCache1(cache, oid.into());
        if row.is_null() {
            return None;
        }
        let found = value(cache, row, column(class)).map(look);
        pg_sys::ReleaseSysCache(row);
        found
    }
}

/// The name of a role, which another transaction may have dropped meanwhile.
pub(super) fn role(role: pg_sys::Datum) -> Vec<u8> {
    // SAFETY: a cache look-up; NULL or a copy.
    unsafe { bytes(pg_sys::GetUserNameFromId(as_oid(role), true)) }
}

#[expect(clippy::cast_possible_truncation, reason = "an OID has 32 bits")]
pub(super) fn as_oid(value: pg_sys::Datum) -> Oid {
    Oid::from_u32(value.value() as u32)
}

/// # Safety
/// `row` is one of this cache.
pub(super) unsafe fn value(
    cache: c_int,
    row: pg_sys::HeapTuple,
    column: i16,
) -> Option<pg_sys::Datum> {
    if column == 0 {
        return None;
    }
    let mut is_null = false;
    // SAFETY: the caller's promise.
    let value = unsafe { pg_sys::SysCacheGetAttr(cache, row, column, &raw mut is_null) };
    (!is_null).then_some(value)
}

/// Rights with names of roles, each as an element of an array is written.
///
/// # Safety
/// `rights` is an array of them.
unsafe fn each_right(rights: pg_sys::Datum) -> Vec<Vec<u8>> {
    // SAFETY: the caller's promise; the result is a copy.
    let text = unsafe { bytes(pg_sys::OidOutputFunctionCall(pg_sys::F_ARRAY_OUT.into(), rights)) };
    let text = text.strip_circumfix(b"{", b"}").unwrap_or(&text);
    // A role may have any of these signs in its name.
    let (mut is_quoted, mut is_escaped) = (false, false);
    let each = text.split(|byte| {
        is_quoted ^= *byte == b'"' && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        *byte == b',' && !is_quoted
    });
    each.filter(|right| !right.is_empty()).map(<[u8]>::to_vec).collect()
}

/// Rights as a part of a definition. Two nodes may have granted them in another order.
pub(super) fn rights_text(mut rights: Vec<Vec<u8>>) -> Vec<u8> {
    rights.sort_unstable();
    [b"rights ", &rights.join(&b","[..])[..]].concat()
}

fn columns(relation: Oid, parts: &mut Vec<Vec<u8>>) {
    // SAFETY: a cache look-up; 0 for what is gone.
    let kind = unsafe { pg_sys::get_rel_relkind(relation) } as u8;
    let has_own = matches!(
        kind,
        pg_sys::RELKIND_RELATION
            | pg_sys::RELKIND_PARTITIONED_TABLE
            | pg_sys::RELKIND_FOREIGN_TABLE
            | pg_sys::RELKIND_VIEW
            | pg_sys::RELKIND_MATVIEW
            | pg_sys::RELKIND_COMPOSITE_TYPE
    );
    let cache = pg_sys::SysCacheIdentifier::ATTNUM as c_int;
    for number in (1i16..).take_while(|_| has_own) {
        // SAFETY: cache look-ups inside a transaction; rows are used before they are given back.
        unsafe {
            let row = pg_sys::SearchSysCache2(cache, relation.into(), number.into());
            if row.is_null() {
                break;
            }
            let column = &*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_attribute>();
            if !column.attisdropped {
                parts.push(column_text(column));
                if let Some(rights) = value(cache, row, pg_sys::Anum_pg_attribute_attacl as i16) {
                    parts.push(rights_text(each_right(rights)));
                }
                if column.atthasdef {
                    let default = sys::GetAttrDefaultOid(relation, number);
                    parts.extend(needs(DEFAULTS.into(), default));
                }
            }
            pg_sys::ReleaseSysCache(row);
        }
    }
}

/// # Safety
/// The column exists.
unsafe fn column_text(column: &pg_sys::FormData_pg_attribute) -> Vec<u8> {
    let flags = pg_sys::FORMAT_TYPE_TYPEMOD_GIVEN
        | pg_sys::FORMAT_TYPE_ALLOW_INVALID
        | pg_sys::FORMAT_TYPE_FORCE_QUALIFY;
    // SAFETY: the caller's promise; names end with a zero byte and the type's text is a copy.
    let (name, of) = unsafe {
        let of = pg_sys::format_type_extended(column.atttypid, column.atttypmod, flags as u16);
        (bytes(column.attname.data.as_ptr()), bytes(of))
    };
    let not_null: &[u8] = if column.attnotnull { b" not null" } else { b"" };
    let collation = match column.attcollation {
        pg_sys::InvalidOid | pg_sys::DEFAULT_COLLATION_OID => Vec::new(),
        // SAFETY: a cache look-up; NULL or a copy.
        other => [b" collate ", &unsafe { bytes(pg_sys::get_collation_name(other)) }[..]].concat(),
    };
    let mut text = [b"column ", &name[..], b" ", &of, &collation, not_null].concat();
    for (what, letter) in [
        ("storage", column.attstorage),
        ("compression", column.attcompression),
        ("generated", column.attgenerated),
        ("identity", column.attidentity),
    ] {
        if letter != 0 {
            text.extend(format!(" {what} {}", char::from(letter as u8)).bytes());
        }
    }
    text
}

/// What is published, and the tables and schemas that were named for it.
fn publication(oid: Oid, parts: &mut Vec<Vec<u8>>) {
    let cache = pg_sys::SysCacheIdentifier::PUBLICATIONOID as c_int;
    // SAFETY: catalog look-ups inside a transaction; the row is read before it is given back, and the lists
    // are of OIDs.
    let (relations, schemas) = unsafe {
        let row = pg_sys::SearchSysCache1(cache, oid.into());
        if row.is_null() {
            return;
        }
        let of = &*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_publication>();
        let published: [(bool, &[u8]); 6] = [
            (of.puballtables, b"all tables"),
            (of.pubinsert, b"insert"),
            (of.pubupdate, b"update"),
            (of.pubdelete, b"delete"),
            (of.pubtruncate, b"truncate"),
            (of.pubviaroot, b"via partition root"),
        ];
        parts.extend(published.iter().filter(|(is, _)| *is).map(|(_, what)| what.to_vec()));
        pg_sys::ReleaseSysCache(row);
        let named = pg_sys::PublicationPartOpt::PUBLICATION_PART_ROOT;
        (
            oids(pg_sys::GetPublicationRelations(oid, named)),
            oids(pg_sys::GetPublicationSchemas(oid)),
        )
    };
    let relations = relations.into_iter().map(|oid| (pg_sys::RelationRelationId, oid));
    let schemas = schemas.into_iter().map(|oid| (pg_sys::NamespaceRelationId, oid));
    let named = relations.chain(schemas).filter(|(class, oid)| !is_here_only(*class, *oid));
    let mut of: Vec<_> = named
        .filter_map(|(class, oid)| identity(Object { class, oid, column: 0 }))
        .map(|named| [b"of ", &named.kind[..], b" ", &named.name].concat())
        .collect();
    of.sort_unstable();
    parts.extend(of);
}

/// What an object needs. What is built in is named by nobody.
fn needs(class: Oid, oid: Oid) -> Vec<Vec<u8>> {
    let mut needed = temporary_dependencies::needed(class, oid);
    if class == pg_sys::ExtensionRelationId {
        let found = temporary_dependencies::newly_needed_by_parts((class, oid)).into_iter();
        needed.extend(found.map(|(class, oid)| Object { class, oid, column: 0 }));
    }
    needed.dedup();
    let names = needed.into_iter().filter_map(identity);
    let mut parts: Vec<_> =
        names.map(|of| [b"needs ", &of.kind[..], b" ", &of.name].concat()).collect();
    parts.sort_unstable();
    parts.dedup();
    parts
}
