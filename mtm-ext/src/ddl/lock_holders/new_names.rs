//! Who creates what another node's open transaction has created waits for its end, as on one server: instances of an
//! application that start together know 23505, or say `IF NOT EXISTS`. The name is asked for as a row is (specs/adr/0305).

use crate::locks::row_wait::hash_name;
use crate::pg::callbacks::{Got, Policy, callbacks};
use crate::pg::compat;
use crate::pg::parse::{bytes, c_text, tag};
use mtm_node::lock_manager::{Purpose, Row, Strength};
use mtm_node::reach::Reach;
use pgrx::pg_sys::{self, NodeTag, Oid};

/// A transaction that has so many rows and names asks for no more names: the rest of its room is for rows.
const MOST: u32 = 64;

/// What a statement creates.
enum Name {
    Schema(Vec<u8>),
    Extension(Vec<u8>),
    /// A relation or a type, in a schema.
    Within(Oid, Vec<u8>),
}

/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(super) unsafe fn lock(stmt: *const pg_sys::Node) {
    if !(callbacks().locks_rows)() {
        return;
    }
    let had = (callbacks().rows_locked)();
    // SAFETY: the caller's promise.
    let Some(name) = (unsafe { Name::of(stmt) }) else { return };
    if had >= MOST || name.is_taken() {
        return;
    }
    // No table has an empty name. So a node that alone creates things asks nobody.
    let row = Row::new(hash_name(b"", b""), name.key());
    if (callbacks().lock_row)(row, (Strength::Update, Purpose::Change), Policy::Wait) != Got::Asked
    {
        return;
    }
    // Who had the name may be committed on its node only, and would appear here in the middle of the statement.
    let schema_changes = Reach::of_tables(Reach::table(pg_sys::RelationRelationId.to_u32()));
    (callbacks().await_promised)(schema_changes, &mut || (), None);
    if name.is_taken() {
        (callbacks().free_rows)(had);
    }
}

impl Name {
    /// # Safety
    /// As [`lock`].
    unsafe fn of(stmt: *const pg_sys::Node) -> Option<Self> {
        // SAFETY: each arm reads the node as what its tag says; the server finds the schema in the same way.
        unsafe {
            let relation = |name: *const pg_sys::RangeVar| {
                let is_temporary = (*name).relpersistence as u8 == pg_sys::RELPERSISTENCE_TEMP;
                (!is_temporary)
                    .then(|| (pg_sys::RangeVarGetCreationNamespace(name), bytes((*name).relname)))
            };
            let of_type = |names: *mut pg_sys::List| {
                let mut name = core::ptr::null_mut();
                Some((pg_sys::QualifiedNameGetCreationNamespace(names, &raw mut name), bytes(name)))
            };
            let (schema, name) = match tag(stmt) {
                NodeTag::T_CreateSchemaStmt => {
                    let name = (*stmt.cast::<pg_sys::CreateSchemaStmt>()).schemaname;
                    return (!name.is_null()).then(|| Self::Schema(bytes(name)));
                }
                NodeTag::T_CreateExtensionStmt => {
                    return Some(Self::Extension(bytes(
                        (*stmt.cast::<pg_sys::CreateExtensionStmt>()).extname,
                    )));
                }
                NodeTag::T_CreateStmt => relation((*stmt.cast::<pg_sys::CreateStmt>()).relation),
                NodeTag::T_CreateTableAsStmt => {
                    relation((*(*stmt.cast::<pg_sys::CreateTableAsStmt>()).into).rel)
                }
                NodeTag::T_CreateSeqStmt => {
                    relation((*stmt.cast::<pg_sys::CreateSeqStmt>()).sequence)
                }
                NodeTag::T_CompositeTypeStmt => {
                    relation((*stmt.cast::<pg_sys::CompositeTypeStmt>()).typevar)
                }
                NodeTag::T_CreateEnumStmt => {
                    of_type((*stmt.cast::<pg_sys::CreateEnumStmt>()).typeName)
                }
                NodeTag::T_CreateRangeStmt => {
                    of_type((*stmt.cast::<pg_sys::CreateRangeStmt>()).typeName)
                }
                NodeTag::T_CreateDomainStmt => {
                    of_type((*stmt.cast::<pg_sys::CreateDomainStmt>()).domainname)
                }
                _ => None,
            }?;
            let may = compat::may_create_in_schema(schema, pg_sys::GetUserId());
            (may && !pg_sys::isAnyTempNamespace(schema)).then_some(Self::Within(schema, name))
        }
    }

    /// Whether it is there already: then the statement fails, or does nothing, and nobody need wait for it.
    fn is_taken(&self) -> bool {
        let types = pg_sys::SysCacheIdentifier::TYPENAMENSP as i32;
        // SAFETY: look-ups inside a transaction, with the keys of that cache.
        unsafe {
            pg_sys::AcceptInvalidationMessages();
            match self {
                Self::Schema(name) => {
                    pg_sys::get_namespace_oid(c_text(name).as_ptr(), true) != pg_sys::InvalidOid
                }
                Self::Extension(name) => {
                    pg_sys::get_extension_oid(c_text(name).as_ptr(), true) != pg_sys::InvalidOid
                }
                Self::Within(schema, name) => {
                    let (name, none) = (c_text(name), pg_sys::Datum::from(0));
                    pg_sys::get_relname_relid(name.as_ptr(), *schema) != pg_sys::InvalidOid
                        || pg_sys::SearchSysCacheExists(
                            types,
                            name.as_ptr().into(),
                            (*schema).into(),
                            none,
                            none,
                        )
                }
            }
        }
    }

    fn key(&self) -> u64 {
        match self {
            Self::Schema(name) => hash_name(name, b""),
            Self::Extension(name) => hash_name(b"", name),
            Self::Within(schema, name) => {
                // SAFETY: a look-up inside a transaction; null or a copy.
                let schema = unsafe { bytes(pg_sys::get_namespace_name(*schema)) };
                hash_name(&schema, name)
            }
        }
    }
}
