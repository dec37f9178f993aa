//! Local tables, whose rows stay on their node: those with the security label `local` of this extension, and their
//! partitions. Large objects of one node have it, too.
//!
//! A label is a catalog row, so a decoder sees it as it was when the rows were written; it is
//! dumped and restored with the table, and replicated as the statement it is.

use super::effects::Effects;
use super::permission_checks::{self, Right};
use crate::guc;
use crate::pg::parse::{self, bytes, elements, oids, tag};
use crate::pg::{catalog, inheritance, session, shmem, sqlrun, sys};
use crate::report;
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, NodeTag};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ffi::{CStr, c_char};

const PROVIDER: &CStr = c"multimaster";
const LOCAL: &CStr = c"local";

thread_local! {
    /// What was found out, until the relation's cache entry becomes invalid.
    static KNOWN: RefCell<BTreeMap<u32, bool>> = const { RefCell::new(BTreeMap::new()) };
    /// The local tables whose label the running statement changes.
    static RELABELED: RefCell<Vec<AtStake>> = const { RefCell::new(Vec::new()) };
}

/// Makes this extension known to a session whose statement is about its labels. The server takes the only
/// provider that it knows when a statement names none: in all other sessions that is not this one.
///
/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(super) unsafe fn recognize(stmt: *const pg_sys::Node) {
    thread_local!(static KNOWN: Cell<bool> = const { Cell::new(false) });
    // SAFETY: the caller's promise; provider and callback live for ever.
    unsafe {
        if tag(stmt) == NodeTag::T_SecLabelStmt && !KNOWN.get() && is_ours(stmt.cast()) {
            pg_sys::register_label_provider(PROVIDER.as_ptr(), Some(relabel));
            KNOWN.set(true);
        }
    }
}

/// # Safety
/// `stmt` is a statement as the parser makes them.
unsafe fn is_ours(stmt: *const pg_sys::SecLabelStmt) -> bool {
    // SAFETY: the caller's promise: names are C strings or NULL, a table has a list of String nodes.
    unsafe {
        let (provider, label) = ((*stmt).provider, (*stmt).label);
        if !provider.is_null() {
            return CStr::from_ptr(provider) == PROVIDER;
        }
        if !label.is_null() {
            return CStr::from_ptr(label) == LOCAL;
        }
        (*stmt).objtype == pg_sys::ObjectType::OBJECT_TABLE && {
            let table = pg_sys::makeRangeVarFromNameList((*stmt).object.cast());
            has_label(parse::look_up(table))
        }
    }
}

/// In each process before its first question.
fn watch() {
    thread_local! {
        static WATCHING: Cell<bool> = const { Cell::new(false) };
    }
    if !WATCHING.replace(true) {
        // SAFETY: once per process; the callback lives for ever.
        unsafe {
            pg_sys::CacheRegisterRelcacheCallback(Some(invalidate), pg_sys::Datum::from(0));
        }
    }
}

#[pgrx::pg_guard]
extern "C-unwind" fn invalidate(_arg: pg_sys::Datum, relation: pg_sys::Oid) {
    KNOWN.with_borrow_mut(|known| {
        if relation == pg_sys::InvalidOid {
            known.clear();
        } else {
            known.remove(&relation.to_u32());
        }
    });
}

/// Checks a label that is about to be set or removed.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn relabel(object: *const pg_sys::ObjectAddress, label: *const c_char) {
    // SAFETY: the server's arguments.
    let (class, relation, column) =
        unsafe { ((*object).classId, (*object).objectId, (*object).objectSubId) };
    // SAFETY: a cache look-up.
    let kind = unsafe { pg_sys::get_rel_relkind(relation) } as u8;
    let is_table = class == pg_sys::RelationRelationId
        && column == 0
        && (kind == pg_sys::RELKIND_RELATION || kind == pg_sys::RELKIND_PARTITIONED_TABLE);
    if is_table && relation.to_u32() < pg_sys::FirstNormalObjectId {
        pgrx::ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "permission denied: this is a system catalog"
        );
    }
    // SAFETY: NULL or a C string.
    let known = label.is_null() || unsafe { CStr::from_ptr(label) } == LOCAL;
    if class == catalog::PAGES && known && !label.is_null() {
        // A dump has it. Without it others would have to have the object.
        if !sqlrun::is_superuser() && !is_object_here(class, relation) {
            report::error(
                PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
                "permission denied to make a large object local",
                "Whoever may write it would do so on one node only.",
                "Only superusers give a large object this label.",
            );
        }
        return;
    }
    if !is_table || !known {
        report::error(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            "multimaster has no such security label",
            "",
            "A table can have the label \"local\", which keeps its rows on each node.",
        );
    }
    let family = family(relation);
    for member in &family {
        // Who has written must commit before: the commit asks where the rows go.
        let lock = pg_sys::ShareRowExclusiveLock as i32;
        // SAFETY: waits for the lock; an error is raised on a deadlock.
        unsafe { pg_sys::LockRelationOid(*member, lock) };
        // SAFETY: the relation exists and is locked; sent when the statement ends.
        unsafe { pg_sys::CacheInvalidateRelcacheByRelid(*member) };
    }
    // Only now is it certain which are local.
    RELABELED.set(AtStake::of(family));
}

/// Those that were local when a label was last changed, unless they are settled.
pub(super) fn take_relabeled() -> Vec<AtStake> {
    RELABELED.take()
}

/// The table and its partitions, also those that are being detached: the server's own function leaves them out.
pub(crate) fn family(relation: pg_sys::Oid) -> Vec<pg_sys::Oid> {
    let lock = pg_sys::AccessShareLock as i32;
    // SAFETY: inside a transaction; the result is a list of OIDs.
    let mut all = unsafe { oids(sys::find_all_inheritors(relation, lock, core::ptr::null_mut())) };
    let leaving: Vec<_> = all.iter().copied().filter_map(leaving_partition).collect();
    for partition in leaving {
        if !all.contains(&partition) {
            all.extend(family(partition));
        }
    }
    all
}

/// `pg_inherits`.
const PARENTS: u32 = 2611;

/// The partition of a table that is being detached; there is at most one.
fn leaving_partition(table: pg_sys::Oid) -> Option<pg_sys::Oid> {
    // SAFETY: a cache look-up inside a transaction.
    let has_parts =
        unsafe { pg_sys::get_rel_relkind(table) } as u8 == pg_sys::RELKIND_PARTITIONED_TABLE;
    let mut parts = has_parts.then(|| inheritance::children(table))?.into_iter();
    parts.find(|part| part.is_leaving).map(|part| part.oid)
}

/// Whether rows of this table stay on this node. Inside a transaction, or while decoding one.
pub(crate) fn is_local(relation: pg_sys::Oid) -> bool {
    watch();
    let key = relation.to_u32();
    let known = KNOWN.with_borrow(|known| known.get(&key).copied());
    let labelled = known.unwrap_or_else(|| {
        let found = is_under_label(relation) || is_bookkeeping(relation);
        KNOWN.with_borrow_mut(|known| known.insert(key, found));
        found
    });
    labelled || guc::IGNORE_TABLES_WITHOUT_PK.get() && lacks_primary_key(relation)
}

/// Whether it is a table in which every node keeps its own rows: writing there alone concerns nobody.
pub(super) fn is_bookkeeping(relation: pg_sys::Oid) -> bool {
    // SAFETY: cache look-ups that return 0, a copy or NULL. Each write asks, so nothing is copied for other schemas.
    unsafe {
        pg_sys::get_rel_namespace(relation) == pg_sys::get_namespace_oid(c"mtm".as_ptr(), true)
            && crate::rows::is_bookkeeping(b"mtm", &bytes(pg_sys::get_rel_name(relation)))
            && pg_sys::get_extension_oid(c"multimaster".as_ptr(), true) != pg_sys::InvalidOid
    }
}

/// Also of a partition that is being detached, for which the server's own function finds none.
fn ancestors(mut relation: pg_sys::Oid) -> Vec<pg_sys::Oid> {
    const BY_CHILD: u32 = 2680;
    let mut all = Vec::new();
    // SAFETY: look-ups inside a transaction; false when there is no such relation. A row of that catalog begins with
    // the numbers of child and parent.
    unsafe {
        while pg_sys::get_rel_relispartition(relation) {
            let (key, none) = ([(1, relation)], core::ptr::null_mut());
            let found = catalog::scan(PARENTS.into(), Some(BY_CHILD.into()), key, none, |row| {
                relation = *pg_sys::GETSTRUCT(row).cast::<pg_sys::Oid>().add(1);
                true
            });
            if !found {
                break;
            }
            all.push(relation);
        }
    }
    all
}

fn is_under_label(relation: pg_sys::Oid) -> bool {
    has_label(relation) || ancestors(relation).into_iter().any(has_label)
}

fn has_label(relation: pg_sys::Oid) -> bool {
    is_object_here(pg_sys::RelationRelationId, relation)
}

/// Whether an object has the label. Tables may be local without it.
pub(crate) fn is_object_here(class: pg_sys::Oid, object: pg_sys::Oid) -> bool {
    let object = pg_sys::ObjectAddress { classId: class, objectId: object, objectSubId: 0 };
    // SAFETY: a catalog look-up; returns NULL or a copy.
    let label = unsafe { bytes(pg_sys::GetSecurityLabel(&raw const object, PROVIDER.as_ptr())) };
    label == LOCAL.to_bytes()
}

/// Whether a table has no primary key.
pub(crate) fn lacks_primary_key(relation: pg_sys::Oid) -> bool {
    // SAFETY: the caller has used the relation in this transaction or has it open; NULL if it is
    // gone. The list of indexes is read from the catalog, no index is opened or locked.
    unsafe {
        let rel = pg_sys::RelationIdGetRelation(relation);
        if rel.is_null() {
            return false;
        }
        pg_sys::list_free(pg_sys::RelationGetIndexList(rel));
        let kind = (*(*rel).rd_rel).relkind as u8;
        let lacks = (kind == pg_sys::RELKIND_RELATION || kind == pg_sys::RELKIND_PARTITIONED_TABLE)
            && (*rel).rd_pkindex == pg_sys::InvalidOid;
        pg_sys::RelationClose(rel);
        lacks
    }
}

/// Keeps the rows of a new table here, where alone it is.
pub(super) fn keep_here(effects: &Effects) {
    // SAFETY: inside a transaction, in which the table was made.
    unsafe {
        pg_sys::CommandCounterIncrement();
        if let Some(table) = effects.new_table() {
            set_label(table);
        }
    }
}

/// Labels a table here, and on other nodes as they do the same.
///
/// # Safety
/// Inside a transaction; the table exists.
unsafe fn set_label(relation: pg_sys::Oid) {
    keep_object_here(pg_sys::RelationRelationId, relation);
    // SAFETY: inside a transaction.
    unsafe {
        // Somebody may have asked already whether it is local.
        pg_sys::CacheInvalidateRelcacheByRelid(relation);
        pg_sys::CommandCounterIncrement();
    }
}

/// Gives an object the label. Inside a transaction; the object exists.
pub(crate) fn keep_object_here(class: pg_sys::Oid, object: pg_sys::Oid) {
    let object = pg_sys::ObjectAddress { classId: class, objectId: object, objectSubId: 0 };
    // SAFETY: the label is copied.
    sqlrun::with_any_snapshot(|| unsafe {
        pg_sys::SetSecurityLabel(&raw const object, PROVIDER.as_ptr(), LOCAL.as_ptr());
    });
}

/// A local table that a statement may make common to all nodes.
#[derive(Debug)]
pub(super) struct AtStake {
    table: pg_sys::Oid,
    is_partition: bool,
    /// If it is not known yet whether it is local: the table whose label decides that in the end.
    leaves: Option<pg_sys::Oid>,
}

impl AtStake {
    /// Those of these tables that are local.
    fn of(tables: Vec<pg_sys::Oid>) -> Vec<Self> {
        let local = tables.into_iter().filter(|one| *one != pg_sys::InvalidOid && is_local(*one));
        local
            .map(|table| Self {
                table,
                // SAFETY: a cache look-up.
                is_partition: unsafe { pg_sys::get_rel_relispartition(table) },
                leaves: None,
            })
            .collect()
    }
}

/// Those of a statement that is about to detach a partition, or may give a key to a table that is local without one.
///
/// # Safety
/// `stmt` is a utility statement, inside a transaction.
pub(super) unsafe fn at_stake(stmt: *const pg_sys::Node) -> Vec<AtStake> {
    use pg_sys::AlterTableType as Kind;
    // SAFETY: nodes are read as what their tags say; catalog look-ups.
    unsafe {
        if tag(stmt) != NodeTag::T_AlterTableStmt {
            return Vec::new();
        }
        let alter = &*stmt.cast::<pg_sys::AlterTableStmt>();
        let commands = elements::<pg_sys::AlterTableCmd>(alter.cmds);
        let gives_key = |one: &*mut pg_sys::AlterTableCmd| {
            [Kind::AT_AddConstraint, Kind::AT_AddColumn, Kind::AT_AttachPartition]
                .contains(&(**one).subtype)
                && alter.objtype == pg_sys::ObjectType::OBJECT_TABLE
        };
        if guc::IGNORE_TABLES_WITHOUT_PK.get() && commands.iter().any(gives_key) {
            return without_key(alter, &commands);
        }
        let [command] = commands[..] else {
            return Vec::new();
        };
        let kind = (*command).subtype;
        let mut table = parse::look_up(alter.relation);
        if ![Kind::AT_DetachPartition, Kind::AT_DetachPartitionFinalize].contains(&kind)
            || table == pg_sys::InvalidOid
        {
            return Vec::new();
        }
        let detached = &*(*command).def.cast::<pg_sys::PartitionCmd>();
        if detached.concurrent {
            // It commits on its way, and the table may get the label or lose it meanwhile.
            let mut parts = vec![parse::look_up(detached.name)];
            if is_local(table) {
                // The name may be another partition's when the server has its lock.
                parts.extend(inheritance::with_children(vec![table]));
            }
            let leaving = |part| AtStake { table: part, is_partition: true, leaves: Some(table) };
            return parts.into_iter().map(leaving).collect();
        }
        if kind == Kind::AT_DetachPartition {
            // The server's own lock, a moment earlier: until then the table may get the label.
            let lock = pg_sys::AccessExclusiveLock as i32;
            table = permission_checks::locked(alter.relation, lock, Right::Alter);
        }
        if !is_local(table) {
            return Vec::new();
        }
        AtStake::of(inheritance::with_children(vec![table]))
    }
}

/// The local ones of the tables that these commands change.
///
/// # Safety
/// As [`at_stake`].
unsafe fn without_key(
    alter: &pg_sys::AlterTableStmt,
    commands: &[*mut pg_sys::AlterTableCmd],
) -> Vec<AtStake> {
    // SAFETY: the parser's names. The locks are the server's own, a moment earlier: until then a table may lose its key.
    unsafe {
        if parse::look_up(alter.relation) == pg_sys::InvalidOid {
            return Vec::new();
        }
        let lock = pg_sys::AlterTableGetLockLevel(alter.cmds);
        let mut tables = vec![permission_checks::locked(alter.relation, lock, Right::Alter)];
        for command in commands
            .iter()
            .filter(|one| (***one).subtype == pg_sys::AlterTableType::AT_AttachPartition)
        {
            let name = (*(**command).def.cast::<pg_sys::PartitionCmd>()).name;
            tables.push(permission_checks::locked(
                name,
                pg_sys::AccessExclusiveLock as i32,
                Right::Alter,
            ));
        }
        // Others keep their rows to themselves with a key, too.
        let is_logged = |table: &pg_sys::Oid| {
            pg_sys::get_rel_persistence(*table) as u8 == pg_sys::RELPERSISTENCE_PERMANENT
        };
        AtStake::of(tables.into_iter().flat_map(family).filter(is_logged).collect())
    }
}

/// After the statement. What was a part of a local table stays local when it leaves it. Any other table that is now
/// common to all nodes must have the same rows on all of them: none.
///
/// # Safety
/// Inside the statement's transaction.
pub(super) unsafe fn settle(mut before: Vec<AtStake>, check_common: fn(pg_sys::Oid)) {
    before.extend(RELABELED.take());
    if before.is_empty() {
        return;
    }
    // SAFETY: inside a transaction; catalog look-ups of tables that exist.
    unsafe {
        pg_sys::CommandCounterIncrement();
        for AtStake { table, is_partition, leaves } in &before {
            let kind = pg_sys::get_rel_relkind(*table) as u8;
            if kind == 0 || is_local(*table) || leaves.is_some_and(|it| !is_under_label(it)) {
            } else if *is_partition && !pg_sys::get_rel_relispartition(*table) {
                set_label(*table);
            } else {
                check_common(*table);
                refuse_unequal(*table, kind);
            }
        }
    }
}

/// # Safety
/// The table exists and is locked against writers.
unsafe fn refuse_unequal(table: pg_sys::Oid, kind: u8) {
    let name = sqlrun::relation_name(table);
    if super::temporary_dependencies::is_temporary(pg_sys::RelationRelationId, table) {
        report::error(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            format!("cannot make table \"{name}\" common to all nodes"),
            "It needs a temporary object, and is on this node only.",
            "",
        );
    }
    let header = shmem::header();
    if session::replicates() && shmem::other_members() != header.peers_set() {
        report::error(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("cannot make table \"{name}\" common to all nodes while one is away"),
            "It may have rows of its own there.",
            "Try again when all nodes are online.",
        );
    }
    if kind != pg_sys::RELKIND_RELATION {
        return;
    }
    // SAFETY: the caller's promise; the snapshot sees what was committed before the lock was there, and is given back.
    let has_rows = unsafe {
        let snapshot = pg_sys::RegisterSnapshot(pg_sys::GetLatestSnapshot());
        let found = catalog::scan(table, None, [], snapshot, |_| true);
        pg_sys::UnregisterSnapshot(snapshot);
        found
    };
    if has_rows {
        let node = header.me().map_or_else(String::new, |me| format!(" on node {me}"));
        report::error(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("table \"{name}\" has rows of its own{node}"),
            "A table that is common to all nodes has the same rows on all of them.",
            "Remove them on every node first. To keep some, copy them to another table.",
        );
    }
}

/// Keeps the rows of a table on each node, on all nodes.
#[allow(clippy::disallowed_types, reason = "the user's statement: event triggers have his path")]
pub(crate) fn make_local(relation: pg_sys::Oid) {
    let name = catalog::qualified_name(relation);
    let sql = [b"SECURITY LABEL FOR multimaster ON TABLE ", &name[..], b" IS 'local'"].concat();
    let sql = parse::c_text(&sql);
    if let Err(error) = pgrx::Spi::connect_mut(|client| client.update(&*sql, None, &[]).map(drop)) {
        let name = String::from_utf8_lossy(&name);
        pgrx::error!("could not make table {name} local: {error}");
    }
}
