//! Who creates what another node's open transaction has created waits for its end, as on one server: instances of an
//! application that start together know 23505, or say `IF NOT EXISTS`. The name is asked for as a row is (specs/adr/0305).

use super::signatures::{self, Signature};
use crate::locks::row_wait::hash_name;
use crate::pg::callbacks::{Got, Policy, callbacks};
use crate::pg::parse::{bytes, c_text, look_up, tag};
use crate::pg::{catalog, compat, lockwait};
use crate::report;
use mtm_node::lock_manager::{Purpose, Row, Strength};
use mtm_node::reach::Reads;
use pgrx::pg_sys::{self, NodeTag, Oid};

/// What a statement creates.
enum Name {
    Schema(Vec<u8>),
    Extension(Vec<u8>),
    Role(Vec<u8>),
    Function(Signature),
    /// A relation or a type, in a schema.
    Within(Oid, Vec<u8>),
}

/// Returns whether the name is taken.
///
/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(super) unsafe fn lock(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: the caller's promise.
    let Some(name) = (unsafe { Name::of(stmt) }) else { return false };
    if let Name::Within(schema, _) | Name::Function(Signature { schema, .. }) = name {
        // SAFETY: look-ups of a schema that was found a moment ago.
        if unsafe {
            pg_sys::isAnyTempNamespace(schema)
                || !compat::may_create_in_schema(schema, pg_sys::GetUserId())
        } {
            return false;
        }
        // SAFETY: the caller's promise.
        unsafe {
            if !keep_schema(schema, tag(stmt)) {
                return lock(stmt);
            }
        }
    }
    if name.is_taken() {
        return true;
    }
    let had = (callbacks().rows_locked)();
    let is_late = ask(name.key(), Strength::Update, Policy::Wait) == Got::Asked && name.is_taken();
    if is_late {
        (callbacks().free_rows)(had);
    }
    is_late
}

/// Takes the server's lock of the schema, before the name: who drops that may make both anew. Returns whether it is still
/// called the same.
fn keep_schema(schema: Oid, statement: NodeTag) -> bool {
    use NodeTag::{T_CreateDomainStmt, T_CreateEnumStmt, T_CreateFunctionStmt, T_CreateRangeStmt};
    // For these the server locks the table only.
    if matches!(statement, NodeTag::T_IndexStmt | NodeTag::T_RenameStmt) {
        return true;
    }
    let before = name_of(schema);
    lockwait::lock((pg_sys::NamespaceRelationId, schema), pg_sys::AccessShareLock.cast_signed());
    let now = name_of(schema);
    // For a relation the server looks for the schema again.
    if now.is_empty()
        && matches!(
            statement,
            T_CreateFunctionStmt | T_CreateEnumStmt | T_CreateRangeStmt | T_CreateDomainStmt
        )
    {
        let state = pgrx::PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT;
        report::error(state, "referenced schema was concurrently dropped", "", "");
    }
    now == before
}

/// Empty if it is gone.
fn name_of(schema: Oid) -> Vec<u8> {
    // SAFETY: a look-up inside a transaction; null or a copy.
    unsafe { bytes(pg_sys::get_namespace_name(schema)) }
}

/// Whether the server locks a table before it takes the statement's name: that of an index, a parent, or what is renamed.
///
/// # Safety
/// As [`lock`].
pub(super) unsafe fn follows_table(stmt: *const pg_sys::Node) -> bool {
    // SAFETY: read as what its tag says.
    unsafe {
        match tag(stmt) {
            NodeTag::T_CreateStmt => !(*stmt.cast::<pg_sys::CreateStmt>()).inhRelations.is_null(),
            other => matches!(other, NodeTag::T_IndexStmt | NodeTag::T_RenameStmt),
        }
    }
}

/// Asks for a name, or for a definition. Half of a transaction's room stays for its rows.
pub(super) fn ask(key: u64, strength: Strength, policy: Policy) -> Got {
    if !(callbacks().locks_rows)() || !(callbacks().takes_values)() {
        return Got::Enough;
    }
    // No table has an empty name. So a node that alone changes the schema asks nobody.
    let row = Row::new(hash_name(b"", b""), key);
    let got = (callbacks().lock_row)(row, (strength, Purpose::Change), policy);
    if got == Got::Asked {
        await_schema_changes();
    }
    got
}

/// Who was waited for may be committed on its node only, and would appear here in the middle of the statement.
pub(super) fn await_schema_changes() {
    (callbacks().await_promised)(&Reads::NO_ROWS, &mut || (), None);
    // SAFETY: inside a transaction.
    unsafe { pg_sys::AcceptInvalidationMessages() };
}

/// A name in the schema of a relation.
///
/// # Safety
/// Each is null, or of the parser.
unsafe fn beside(
    relation: *const pg_sys::RangeVar,
    name: *const core::ffi::c_char,
) -> Option<(Oid, Vec<u8>)> {
    // SAFETY: the caller's promise; look-ups that give 0 for what is missing.
    unsafe {
        let schema = pg_sys::get_rel_namespace(look_up(relation.as_ref()?));
        (schema != pg_sys::InvalidOid && !name.is_null()).then(|| (schema, bytes(name)))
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
                NodeTag::T_CreateRoleStmt => {
                    return Some(Self::Role(bytes((*stmt.cast::<pg_sys::CreateRoleStmt>()).role)));
                }
                NodeTag::T_CreateFunctionStmt => {
                    return Signature::of(&*stmt.cast()).map(Self::Function);
                }
                NodeTag::T_IndexStmt => {
                    let index = &*stmt.cast::<pg_sys::IndexStmt>();
                    beside(index.relation, index.idxname)
                }
                NodeTag::T_RenameStmt => match &*stmt.cast::<pg_sys::RenameStmt>() {
                    // Columns, constraints and their like have their old name there.
                    rename if rename.subname.is_null() => beside(rename.relation, rename.newname),
                    _ => None,
                },
                // It may be temporary without saying so.
                NodeTag::T_ViewStmt if catalog::temporary_schema() == pg_sys::InvalidOid => {
                    relation((*stmt.cast::<pg_sys::ViewStmt>()).view)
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
            Some(Self::Within(schema, name))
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
                Self::Role(name) => {
                    pg_sys::get_role_oid(c_text(name).as_ptr(), true) != pg_sys::InvalidOid
                }
                Self::Function(signature) => signature.find() != pg_sys::InvalidOid,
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
            // No user's schema is called so.
            Self::Role(name) => hash_name(b"pg_authid", name),
            Self::Function(Signature { schema, name, arguments }) => {
                hash_name(&name_of(*schema), &signatures::text(name, arguments))
            }
            Self::Within(schema, name) => hash_name(&name_of(*schema), name),
        }
    }
}
