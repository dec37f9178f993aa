//! Reading the server's catalogs: rows for which it has no cache, and names of relations.

use super::encoding::as_utf8;
use super::{compat, parse};
use crate::report;
use mtm_core::NodeId;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, Oid};
use std::ffi::CString;

/// Looks at the rows of a catalog whose columns (as scan keys count them) have these values, until `is_wanted`
/// says yes; returns whether it has. Through an index, if there is one for these columns. Without a snapshot it sees
/// what is committed, and what commands before this one have written.
///
/// # Safety
/// Inside a transaction; `is_wanted` reads no more of a row than the catalog has.
pub unsafe fn scan<const N: usize>(
    catalog: Oid,
    index: Option<Oid>,
    keys: [(i16, Oid); N],
    snapshot: pg_sys::Snapshot,
    mut is_wanted: impl FnMut(pg_sys::HeapTuple) -> bool,
) -> bool {
    let lock = pg_sys::AccessShareLock as i32;
    // SAFETY: the caller's promise; the keys are ours, and what is opened here is closed here.
    unsafe {
        let mut scan_keys = [pg_sys::ScanKeyData::default(); N];
        for (key, (column, value)) in scan_keys.iter_mut().zip(keys) {
            let equal = pg_sys::BTEqualStrategyNumber as u16;
            pg_sys::ScanKeyInit(key, column, equal, pg_sys::F_OIDEQ.into(), value.into());
        }
        let table = pg_sys::table_open(catalog, lock);
        let (by, keys) = (index.unwrap_or(pg_sys::InvalidOid), scan_keys.as_mut_ptr());
        let scan = pg_sys::systable_beginscan(table, by, index.is_some(), snapshot, N as i32, keys);
        let mut found = false;
        while !found {
            let row = pg_sys::systable_getnext(scan);
            if row.is_null() {
                break;
            }
            found = is_wanted(row);
        }
        pg_sys::systable_endscan(scan);
        pg_sys::table_close(table, lock);
        found
    }
}

/// The index of the key by which rows are found; 0 if there is none.
///
/// # Safety
/// The table is open.
pub unsafe fn key_index(rel: pg_sys::Relation) -> Oid {
    // SAFETY: the caller's promise.
    unsafe {
        let index = pg_sys::RelationGetReplicaIndex(rel);
        if index == pg_sys::InvalidOid { compat::primary_key_index(rel) } else { index }
    }
}

/// The numbers of that key's columns.
///
/// # Safety
/// The table is open and locked.
pub unsafe fn key_columns(rel: pg_sys::Relation) -> Option<Vec<i16>> {
    let lock = pg_sys::AccessShareLock.cast_signed();
    // SAFETY: an open index has `rd_index`, with a number for each column of its key.
    unsafe {
        let index = Some(key_index(rel)).filter(|index| *index != pg_sys::InvalidOid)?;
        let index = pg_sys::index_open(index, lock);
        let columns = key_numbers((*index).rd_index).to_vec();
        pg_sys::index_close(index, lock);
        Some(columns)
    }
}

/// The numbers of the columns of an index's key; 0 stands for an expression.
///
/// # Safety
/// A whole row of `pg_index`, which outlives them.
pub unsafe fn key_numbers<'a>(index: *const pg_sys::FormData_pg_index) -> &'a [i16] {
    // SAFETY: the caller's promise: it has a number for each column.
    unsafe { (*index).indkey.values.as_slice(usize::from((*index).indnkeyatts.unsigned_abs())) }
}

/// The name of an object in this catalog, behind that of its schema. `None` if it is gone, or the server keeps no names
/// of its kind at hand.
///
/// # Safety
/// Inside a transaction; the catalog is one of objects that have owners or names.
pub unsafe fn name_in(class: Oid, oid: Oid) -> Option<Vec<u8>> {
    // SAFETY: the caller's promise. The columns have a name and an OID, which are copied before the row is given back.
    unsafe {
        let cache = pg_sys::get_object_catcache_oid(class);
        if cache < 0 {
            return None;
        }
        let row = pg_sys::SearchSysCache1(cache, oid.into()).as_mut()?;
        let mut get = |column: i16| {
            let mut is_null = false;
            (column != 0).then(|| pg_sys::SysCacheGetAttr(cache, row, column, &raw mut is_null))
        };
        let name =
            get(pg_sys::get_object_attnum_name(class)).map(|one| parse::bytes(one.cast_mut_ptr()));
        let schema = get(pg_sys::get_object_attnum_namespace(class));
        pg_sys::ReleaseSysCache(row);
        let schema =
            schema.map(|one| parse::bytes(pg_sys::get_namespace_name((one.value() as u32).into())));
        Some(parse::qualified(&[schema.unwrap_or_default(), name?]))
    }
}

/// All roles.
pub fn roles() -> Vec<Oid> {
    let mut all = Vec::new();
    // SAFETY: inside a transaction; rows of this catalog have this layout.
    unsafe {
        scan(pg_sys::AuthIdRelationId, None, [], core::ptr::null_mut(), |row| {
            all.push((*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_authid>()).oid);
            false
        });
    }
    all
}

/// The objects of a schema in `pg_class` or `pg_proc`: in both the third column is the schema, and a row begins
/// with its OID.
///
/// # Safety
/// Inside a transaction; it is one of these catalogs.
pub unsafe fn members(catalog: Oid, schema: Oid) -> Vec<Oid> {
    let mut found = Vec::new();
    // SAFETY: the caller's promise.
    unsafe {
        scan(catalog, None, [(3, schema)], core::ptr::null_mut(), |row| {
            found.push(*pg_sys::GETSTRUCT(row).cast::<Oid>());
            false
        });
    }
    found
}

/// How others know a relation.
#[derive(Debug)]
pub struct Known {
    /// Its name with its schema, quoted where needed.
    pub name: String,
    /// The name of its owner.
    pub owner: String,
}

impl Known {
    /// Refuses what has the name on another node and belongs to somebody else there: it is not this relation.
    pub fn check_owner(&self, node: NodeId, owner: &str) {
        if owner != self.owner {
            report::error(
                PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
                format!("relation {} has another owner on node {node}", self.name),
                "",
                "Try again when no schema change is under way.",
            );
        }
    }
}

/// Whether a relation is logged, unlogged or temporary. `None` if it is gone, for which the server's own look-up fails.
pub fn persistence(relation: Oid) -> Option<u8> {
    class(relation, |class| class.relpersistence as u8)
}

/// What is committed of a relation: this transaction may have given it another name, or its name to another one. `None`
/// if it has made the relation. Inside a transaction.
pub fn known_to_others(relation: Oid) -> Option<Known> {
    let [schema, name, owner] = committed_names(relation)?;
    Some(Known { name: as_utf8(&parse::qualified(&[schema, name])), owner: as_utf8(&owner) })
}

/// A relation's schema and name as other nodes have them while this transaction runs.
pub(crate) fn names_elsewhere(relation: Oid) -> (Vec<u8>, Vec<u8>) {
    // Who has renamed something has both. LOCK TABLE must not take the transaction's first snapshot.
    // SAFETY: reads the state of this process' transaction.
    let may_differ = unsafe {
        pg_sys::FirstSnapshotSet
            && pg_sys::GetTopTransactionIdIfAny() != pg_sys::InvalidTransactionId
    };
    let committed = may_differ.then(|| committed_names(relation)).flatten();
    committed.map_or_else(|| names(relation), |[schema, name, _]| (schema, name))
}

/// The names of a relation's schema, of itself and of its owner, as they are committed.
fn committed_names(relation: Oid) -> Option<[Vec<u8>; 3]> {
    // SAFETY: inside a transaction. Each row is read as one of its catalog, whose first column is the OID.
    as_committed(|snapshot| unsafe {
        let of_class = |class: &pg_sys::FormData_pg_class| {
            (parse::bytes(class.relname.data.as_ptr()), class.relnamespace, class.relowner)
        };
        let of_schema =
            |schema: &pg_sys::FormData_pg_namespace| parse::bytes(schema.nspname.data.as_ptr());
        let of_role = |role: &pg_sys::FormData_pg_authid| parse::bytes(role.rolname.data.as_ptr());
        let (classes, by_oid) = (pg_sys::RelationRelationId, pg_sys::ClassOidIndexId);
        let known = row(classes, by_oid, relation, snapshot, of_class);
        known.and_then(|(name, schema, owner)| {
            let (schemas, by_oid) = (pg_sys::NamespaceRelationId, pg_sys::NamespaceOidIndexId);
            let schema = row(schemas, by_oid, schema, snapshot, of_schema)?;
            let (roles, by_oid) = (pg_sys::AuthIdRelationId, pg_sys::AuthIdOidIndexId);
            let owner = row(roles, by_oid, owner, snapshot, of_role)?;
            Some([schema, name, owner])
        })
    })
}

/// The name of a role, unless it is a superuser. Inside a transaction, or with a snapshot for catalogs.
pub fn ordinary_role_name(role: Oid) -> Option<Vec<u8>> {
    // SAFETY: the row is read as one of its catalog, whose first column is the OID.
    unsafe {
        let read = |role: &pg_sys::FormData_pg_authid| {
            (!role.rolsuper).then(|| parse::bytes(role.rolname.data.as_ptr()))
        };
        row(pg_sys::AuthIdRelationId, pg_sys::AuthIdOidIndexId, role, core::ptr::null_mut(), read)?
    }
}

/// Whether a relation had its name, in its schema, before this transaction. Inside a transaction.
pub fn had_its_name(relation: Oid) -> bool {
    as_committed(|before| name_as_of(before, relation))
        == name_as_of(core::ptr::null_mut(), relation)
}

/// The schema and the name that the running command has given a relation, unless it had them before this transaction.
pub fn new_name(relation: Oid) -> Option<(Oid, Vec<u8>)> {
    let new = name_as_of(&raw mut pg_sys::SnapshotSelfData, relation);
    let is_new = |snapshot| name_as_of(snapshot, relation) != new;
    (is_new(core::ptr::null_mut()) && as_committed(is_new)).then_some(new)?
}

fn name_as_of(snapshot: pg_sys::Snapshot, relation: Oid) -> Option<(Oid, Vec<u8>)> {
    // SAFETY: inside a transaction. The row is read as one of its catalog, whose first column is the OID.
    unsafe {
        let read = |class: &pg_sys::FormData_pg_class| {
            (class.relnamespace, parse::bytes(class.relname.data.as_ptr()))
        };
        row(pg_sys::RelationRelationId, pg_sys::ClassOidIndexId, relation, snapshot, read)
    }
}

/// Runs `look` with a snapshot of all that is committed, and of nothing that this transaction has written.
pub fn as_committed<R>(look: impl FnOnce(pg_sys::Snapshot) -> R) -> R {
    // SAFETY: inside a transaction. The copy uses lists of the registered snapshot, and goes before it.
    unsafe {
        let registered = pg_sys::RegisterSnapshot(pg_sys::GetLatestSnapshot());
        let mut committed = *registered;
        // Before the first command of this transaction.
        committed.curcid = 0;
        let found = look(&raw mut committed);
        pg_sys::UnregisterSnapshot(registered);
        found
    }
}

/// What `read` says of the row with this OID.
///
/// # Safety
/// Inside a transaction; the rows of the catalog are of type `R` and begin with their OID, which the index is for.
unsafe fn row<R, T>(
    catalog: Oid,
    index: u32,
    oid: Oid,
    snapshot: pg_sys::Snapshot,
    read: impl Fn(&R) -> T,
) -> Option<T> {
    let mut found = None;
    // SAFETY: the caller's promise.
    unsafe {
        scan(catalog, Some(index.into()), [(1, oid)], snapshot, |row| {
            found = Some(read(&*pg_sys::GETSTRUCT(row).cast::<R>()));
            true
        });
    }
    found
}

/// What `read` says of a relation's row in `pg_class`, if it has one. Inside a transaction.
pub fn class<T>(relation: Oid, read: impl FnOnce(&pg_sys::FormData_pg_class) -> T) -> Option<T> {
    // SAFETY: the row is read while the cache holds it for us.
    unsafe {
        let row =
            pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::RELOID as i32, relation.into());
        (!row.is_null()).then(|| {
            let found = read(&*pg_sys::GETSTRUCT(row).cast());
            pg_sys::ReleaseSysCache(row);
            found
        })
    }
}

/// The number of a relation's file; 0 if it has none.
pub fn storage(relation: Oid) -> Oid {
    class(relation, |class| class.relfilenode).unwrap_or_default()
}

/// An object, or a column of one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Object {
    pub class: Oid,
    pub oid: Oid,
    /// The column's number, or 0.
    pub column: i32,
}

/// A relation's name with its schema, quoted where needed.
pub(crate) fn qualified_name(relid: Oid) -> Vec<u8> {
    let (schema, name) = names(relid);
    parse::qualified(&[schema, name])
}

/// The same of one that is not locked; `None` if it is gone.
pub(crate) fn qualified_name_if_there(relid: Oid) -> Option<Vec<u8>> {
    let (schema, name) = names(relid);
    (!schema.is_empty() && !name.is_empty()).then(|| parse::qualified(&[schema, name]))
}

/// `pg_largeobject`, which has the pages. Its OID also stands for the class of large objects.
pub const PAGES: Oid = Oid::from_u32(2613);
/// `pg_largeobject_metadata`.
pub const OBJECTS: Oid = Oid::from_u32(2995);

/// Whether a column has a value that is kept beside the table.
pub fn has_value(table: Oid, number: i16) -> bool {
    // SAFETY: the table is locked by the statement.
    unsafe {
        let relation = pg_sys::relation_open(table, pg_sys::NoLock as i32);
        let attributes = (*relation).rd_att;
        let index = usize::try_from(number).ok().and_then(|number| number.checked_sub(1));
        let all = compat::attributes(attributes);
        let found = index.and_then(|index| all.get(index)).is_some_and(|a| a.atthasmissing);
        pg_sys::relation_close(relation, pg_sys::NoLock as i32);
        found
    }
}

/// A relation's schema and name. Unless it is locked it may go meanwhile: then one of them is empty.
pub(crate) fn names(relid: Oid) -> (Vec<u8>, Vec<u8>) {
    // SAFETY: cache look-ups that return copies or NULL.
    unsafe {
        let schema = parse::bytes(pg_sys::get_namespace_name(pg_sys::get_rel_namespace(relid)));
        (schema, parse::bytes(pg_sys::get_rel_name(relid)))
    }
}

/// The relation of these names, whoever asks. Inside a transaction.
pub fn find(schema: &[u8], name: &[u8]) -> Option<Oid> {
    let (schema, name) = (CString::new(schema).ok()?, CString::new(name).ok()?);
    // SAFETY: catalog look-ups inside a transaction; 0 for what does not exist.
    let relation = unsafe {
        let schema = pg_sys::get_namespace_oid(schema.as_ptr(), true);
        pg_sys::get_relname_relid(name.as_ptr(), schema)
    };
    (relation != pg_sys::InvalidOid).then_some(relation)
}

/// The extension's table of this name. Before the version that brings it, a user may have taken the name.
pub fn own_table(name: &[u8]) -> Option<Oid> {
    find(b"mtm", name).filter(|table| super::rights::is_ours(pg_sys::RelationRelationId, *table))
}

/// The transaction that has written a row. The number in a frozen one may be another's by now.
///
/// # Safety
/// The row has its header.
pub unsafe fn writer(row: pg_sys::HeapTuple) -> pg_sys::TransactionId {
    // SAFETY: the caller's promise.
    unsafe {
        let header = &*(*row).t_data;
        match u32::from(header.t_infomask) & pg_sys::HEAP_XMIN_FROZEN {
            pg_sys::HEAP_XMIN_FROZEN => pg_sys::FrozenTransactionId,
            _ => header.t_choice.t_heap.t_xmin,
        }
    }
}

/// Whether that is the running one.
///
/// # Safety
/// As [`writer`].
pub unsafe fn is_written_now(row: pg_sys::HeapTuple) -> bool {
    // SAFETY: the caller's promise.
    unsafe { pg_sys::TransactionIdIsCurrentTransactionId(writer(row)) }
}

/// Whether the running transaction has created this relation.
///
/// # Safety
/// It exists, and is locked.
pub unsafe fn is_created_now(relation: Oid) -> bool {
    // SAFETY: the caller's promise; it is closed again.
    unsafe {
        let open = pg_sys::RelationIdGetRelation(relation);
        let is_new = (*open).rd_createSubid != 0;
        pg_sys::RelationClose(open);
        is_new
    }
}

/// Whether the running transaction has written a row of a catalog that has this key in an index, and `counts`.
///
/// # Safety
/// As [`scan`].
pub unsafe fn has_written(
    (catalog, index): (u32, u32),
    key: (i16, Oid),
    counts: impl Fn(pg_sys::HeapTuple) -> bool,
) -> bool {
    // SAFETY: the caller's promise; the row is being read.
    unsafe {
        let is_wanted = |row| is_written_now(row) && counts(row);
        scan(catalog.into(), Some(index.into()), [key], core::ptr::null_mut(), is_wanted)
    }
}

/// Has all sessions of this database make their plans anew, once the transaction commits.
pub fn invalidate_plans() {
    // SAFETY: inside a transaction. The server keeps no plan when it hears of any change of a schema.
    unsafe { pg_sys::CacheInvalidateCatalog(pg_sys::NamespaceRelationId) };
}

/// The name of a role.
pub(crate) fn role_name(role: Oid) -> Vec<u8> {
    // SAFETY: raises an error for a role that is gone; otherwise returns a copy.
    unsafe { parse::bytes(pg_sys::GetUserNameFromId(role, false)) }
}

/// This session's schema for temporary objects; 0 until it has one.
pub fn temporary_schema() -> Oid {
    let [mut schema, mut toast] = [pg_sys::InvalidOid; 2];
    // SAFETY: copies two variables of this process.
    unsafe { pg_sys::GetTempNamespaceState(&raw mut schema, &raw mut toast) };
    schema
}

/// Empty if it was dropped. Inside a transaction.
pub fn database_name(database: Oid) -> Vec<u8> {
    // SAFETY: a cache look-up, which gives a copy or null.
    unsafe { parse::bytes(pg_sys::get_database_name(database)) }
}

/// The table and the column to which a sequence belongs. Inside a transaction.
pub fn column_of_sequence(sequence: Oid) -> Option<(Oid, i16)> {
    let (mut table, mut number) = (pg_sys::InvalidOid, 0);
    // SAFETY: catalog look-ups, with pointers to our variables.
    let is_owned = b"ai".iter().any(|&how| unsafe {
        pg_sys::sequenceIsOwned(sequence, how as _, &raw mut table, &raw mut number)
    });
    Some((table, i16::try_from(number).ok().filter(|number| is_owned && *number > 0)?))
}
