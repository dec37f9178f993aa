//! Tables that change with other objects: what is dropped with a type, a function or a schema.

use crate::ddl::temporary_dependencies;
use crate::pg::inheritance;
use crate::pg::parse::{bytes, tag};
use pgrx::pg_sys::{self, DropBehavior, NodeTag, ObjectType, Oid};
use std::ffi::CString;

pub(super) use crate::pg::lockwait::Object;

pub(super) const fn relation(table: Oid) -> Object {
    (pg_sys::RelationRelationId, table)
}

/// The tables that lose something with the objects of a first query, and with what depends on these in such ways. Of a
/// table that loses a column only, nothing else goes. A view goes with its rule.
///
/// In the order of the server: it locks the relations that go while it looks for them, and then drops the newest object first.
macro_rules! losing {
    ($first:literal, $ways:literal) => {
        concat!("WITH RECURSIVE gone(class, object, is_whole) AS (", $first, " UNION SELECT next.* FROM gone, LATERAL ( \
       SELECT classid, objid, objsubid = 0 FROM pg_depend WHERE refclassid = class AND refobjid = object AND (", $ways, ") \
       UNION ALL SELECT 'pg_class'::regclass::oid, ev_class, true FROM pg_rewrite \
        WHERE oid = object AND class = 'pg_rewrite'::regclass AND rulename = '_RETURN' \
       ) next WHERE is_whole) \
     SELECT found FROM gone, LATERAL ( \
       SELECT object AS found WHERE class = 'pg_class'::regclass \
       UNION ALL SELECT unnest(ARRAY[partrelid, partdefid]) FROM pg_inherits JOIN pg_partitioned_table ON partrelid = inhparent \
        WHERE inhrelid = object AND class = 'pg_class'::regclass AND is_whole \
       UNION ALL SELECT indrelid FROM pg_index WHERE indexrelid = object AND class = 'pg_class'::regclass \
       UNION ALL SELECT conrelid FROM pg_constraint WHERE oid = object AND class = 'pg_constraint'::regclass \
       UNION ALL SELECT tgrelid FROM pg_trigger WHERE oid = object AND class = 'pg_trigger'::regclass \
       UNION ALL SELECT adrelid FROM pg_attrdef WHERE oid = object AND class = 'pg_attrdef'::regclass \
       UNION ALL SELECT ev_class FROM pg_rewrite WHERE oid = object AND class = 'pg_rewrite'::regclass \
       UNION ALL SELECT polrelid FROM pg_policy WHERE oid = object AND class = 'pg_policy'::regclass \
     ) tables WHERE found <> 0 GROUP BY found \
     ORDER BY min(found) FILTER (WHERE found = object AND class = 'pg_class'::regclass), max(object) DESC, found")
    };
}

/// The tables that a DROP of object `$2` of catalog `$1` is about, all or (`$3`) only those that it would
/// take with it without CASCADE.
pub(super) const DROPPED_WITH: &str = losing!("SELECT $1, $2, true", "deptype <> 'n' OR $3 = ''");

/// The same for what role `$2` owns in this database, if this user has its rights.
pub(super) const DROPPED_WITH_OWNED: &str = losing!(
    "SELECT classid, objid, true FROM pg_shdepend JOIN pg_database d ON d.oid = dbid \
      WHERE refclassid = $1 AND refobjid = $2 AND deptype = 'o' AND pg_has_role($2, 'USAGE') AND datname = current_database()",
    "deptype <> 'n' OR $3 = ''"
);

/// The same for column `$3` of table `$2`, with CASCADE.
pub(super) const DROPPED_WITH_COLUMN: &str = losing!(
    "SELECT classid, objid, objsubid = 0 FROM pg_depend JOIN pg_attribute ON attrelid = refobjid AND attnum = refobjsubid \
      WHERE refclassid = $1 AND refobjid = $2 AND attname = $3",
    "true"
);

/// The sequences that belong to table `$2`, or to its column `$3`.
pub(super) const SEQUENCES: &str = "SELECT seqrelid FROM pg_depend JOIN pg_sequence ON seqrelid = objid \
     JOIN pg_attribute ON attrelid = refobjid AND attnum = refobjsubid \
     WHERE classid = $1 AND refclassid = $1 AND refobjid = $2 AND $3 IN ('', attname)";

/// That of identity column `$3` alone.
pub(super) const IDENTITY: &str = "SELECT objid FROM pg_depend JOIN pg_attribute ON attrelid = refobjid AND attnum = refobjsubid \
     WHERE classid = $1 AND refclassid = $1 AND refobjid = $2 AND attname = $3 AND deptype = 'i' AND attidentity <> ''";

/// The tables with a check that uses column `$3` of relation `$2`, also as a field of its row type.
pub(super) const CHECKING: &str = "SELECT conrelid FROM pg_depend JOIN pg_attribute ON attrelid = refobjid AND attnum = refobjsubid \
     JOIN pg_constraint c ON c.oid = objid AND classid = 'pg_constraint'::regclass \
     WHERE refclassid = $1 AND refobjid = $2 AND attname = $3 AND contype = 'c' AND conrelid <> 0 ORDER BY 1";

/// The table of statistics object `$2`.
pub(super) const ANALYZED: &str = "SELECT stxrelid FROM pg_statistic_ext \
     WHERE $1 = 'pg_statistic_ext'::regclass AND oid = $2 AND $3 = ''";

/// Tables that were made OF the type whose relation is `$2`.
pub(super) const TYPED: &str = "SELECT t.oid FROM pg_class t JOIN pg_class c ON t.reloftype = c.reltype \
     WHERE $3 = '' AND $1 = 'pg_class'::regclass AND c.oid = $2 AND c.reltype <> 0";

/// What a role owns in this database.
pub(super) const OWNED: &str = "SELECT coalesce(typrelid, objid) FROM pg_shdepend JOIN pg_database d ON d.oid = dbid \
     LEFT JOIN pg_type t ON t.oid = objid AND classid = 'pg_type'::regclass \
     WHERE refclassid = $1 AND refobjid = $2 AND $3 = '' AND deptype = 'o' AND pg_has_role($2, 'USAGE') \
     AND datname = current_database() AND (classid = 'pg_class'::regclass OR typrelid <> 0)";

/// The tables with a policy for that role and no others than those of array `$3`, which goes with what they own if the table is this user's.
pub(super) const WITH_POLICIES: &str = "SELECT polrelid FROM pg_policy JOIN pg_class c ON c.oid = polrelid \
     WHERE $1 = 'pg_authid'::regclass AND $2 = ANY (polroles) AND polroles <@ $3::oid[] AND pg_has_role($2, 'USAGE') \
     AND pg_has_role(relowner, 'USAGE')";

/// Tables and materialized views with a column of this type or domain, or of one that contains it: those that are there
/// now, whatever the transaction's snapshot shows.
pub(in crate::ddl) fn with_columns_of(of: Oid) -> Vec<Oid> {
    let (mut types, mut tables, mut next) = (vec![of], Vec::new(), 0);
    while let Some(&of) = types.get(next) {
        next += 1;
        for ((class, object), by_column) in
            temporary_dependencies::needing((pg_sys::TypeRelationId, of))
        {
            let outer = match class {
                pg_sys::TypeRelationId => object,
                // SAFETY: cache look-ups, which give 0 for what is gone.
                pg_sys::RelationRelationId if by_column => unsafe {
                    if b"rpm".contains(&(pg_sys::get_rel_relkind(object) as u8)) {
                        tables.push(object);
                    }
                    pg_sys::get_rel_type_id(object)
                },
                _ => continue,
            };
            if outer != pg_sys::InvalidOid && !types.contains(&outer) {
                types.push(outer);
            }
        }
    }
    tables
}

/// A relation, the tables that were made OF it, and what inherits from any of them: as they are now.
pub(super) fn with_same_columns(relation: Oid) -> Vec<Oid> {
    // SAFETY: cache look-ups, which give 0 for what is gone.
    unsafe {
        let mut all = vec![relation];
        if pg_sys::get_rel_relkind(relation) as u8 == pg_sys::RELKIND_COMPOSITE_TYPE {
            let of = (pg_sys::TypeRelationId, pg_sys::get_rel_type_id(relation));
            for ((class, object), by_column) in temporary_dependencies::needing(of) {
                if class == pg_sys::RelationRelationId && !by_column && object != relation {
                    all.push(object);
                }
            }
        }
        inheritance::with_children(all)
    }
}

/// The word that tells [`DROPPED_WITH`] how far to go.
pub(super) fn reach(behavior: DropBehavior::Type) -> &'static str {
    if behavior == DropBehavior::DROP_CASCADE { "" } else { "restrict" }
}

/// What a DROP names, unless it is a relation; `None` if there is no such thing.
///
/// # Safety
/// `object` is what the parser makes for this kind.
pub(super) unsafe fn named(kind: ObjectType::Type, object: *mut pg_sys::Node) -> Option<Object> {
    let whole = |class, object| (object != pg_sys::InvalidOid).then_some((class, object));
    let of_address = |found: pg_sys::ObjectAddress| (found.classId, found.objectId);
    // SAFETY: the caller's promise; a schema and an extension are named by a string.
    unsafe {
        match kind {
            ObjectType::OBJECT_SCHEMA | ObjectType::OBJECT_EXTENSION => {
                if object.is_null() || tag(object) != NodeTag::T_String {
                    return None;
                }
                let name = CString::new(bytes((*object.cast::<pg_sys::String>()).sval)).ok()?;
                if kind == ObjectType::OBJECT_SCHEMA {
                    let found = pg_sys::get_namespace_oid(name.as_ptr(), true);
                    whole(pg_sys::NamespaceRelationId, found)
                } else {
                    let found = pg_sys::get_extension_oid(name.as_ptr(), true);
                    whole(pg_sys::ExtensionRelationId, found)
                }
            }
            ObjectType::OBJECT_ACCESS_METHOD
            | ObjectType::OBJECT_FDW
            | ObjectType::OBJECT_FOREIGN_SERVER
            | ObjectType::OBJECT_LANGUAGE
            | ObjectType::OBJECT_PUBLICATION => {
                temporary_dependencies::found(kind, object).map(of_address)
            }
            _ => temporary_dependencies::named(kind, object).map(of_address),
        }
    }
}
