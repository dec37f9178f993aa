//! DROP OWNED and REASSIGN OWNED travel with the list of what the origin has found ([`mtm_logrep::owned`]), and leave
//! alone what their roles have got since.
//!
//! No other statements do the same with the same rights, so a peer executes these as they were given. The server takes
//! their objects from `pg_shdepend`: the rows of all that is not on the list are out of it meanwhile, which no other
//! transaction sees. A list can only make a statement do less, then, and what comes of it is compared as ever.

use super::describe::is_comparable;
use super::local_objects::is_here_only;
use super::{applying, context, describe, message};
use crate::pg::catalog::{self, Object};
use crate::pg::parse::{existing_roles, tag};
use crate::pg::{session, xact};
use crate::rows::large_objects;
use crate::transaction::statement_hooks;
use mtm_logrep::owned::{self, Owned};
use mtm_node::protocol::Protocol;
use pgrx::pg_sys::{self, NodeTag, Oid};
use pgrx::{PgSqlErrorCode, ereport};
use std::cell::RefCell;
use std::collections::BTreeSet;

/// pg_shdepend, and its indexes by what needs a role and by the role.
const ROLES_NEEDED: Oid = Oid::from_u32(1214);
const BY_OBJECT: Oid = Oid::from_u32(1232);
const BY_ROLE: Oid = Oid::from_u32(1233);

/// A row of it.
#[derive(Clone, Copy)]
#[repr(C)]
struct Need {
    database: Oid,
    class: Oid,
    object: Oid,
    column: i32,
    role_class: Oid,
    role: Oid,
    how: u8,
}

impl Need {
    fn has_object(&self) -> bool {
        identity(self.class, self.object).is_some()
    }
}

/// Of an object that is not locked. The server crashes if the schema of default privileges goes while it names them.
fn identity(class: Oid, oid: Oid) -> Option<describe::Identity> {
    let name = || describe::identity(Object { class, oid, column: 0 });
    if class != describe::DEFAULT_PRIVILEGES {
        return name();
    }
    let lock = pg_sys::AccessShareLock.cast_signed();
    // SAFETY: a lock of this transaction, given back as it was taken.
    unsafe {
        pg_sys::LockDatabaseObject(class, oid, 0, lock);
        let found = name();
        pg_sys::UnlockDatabaseObject(class, oid, 0, lock);
        found
    }
}

/// How something needs its owner.
const OWNER: u8 = b'o';

thread_local! {
    /// The list of the next statement, and in which transaction it has come.
    static NEXT: RefCell<Option<(u32, Vec<Owned>)>> = const { RefCell::new(None) };
}

/// What such a statement is about.
pub(super) struct Set {
    roles: Vec<Oid>,
    /// Whether that is what they have rights on, too, and not only what they own.
    pub(super) with_rights: bool,
}

/// `None` for other statements.
///
/// # Safety
/// `stmt` is a utility statement.
pub(super) unsafe fn of(stmt: *const pg_sys::Node) -> Option<Set> {
    // SAFETY: each arm reads the node as what its tag says; look-ups of roles.
    unsafe {
        let (roles, with_rights) = match tag(stmt) {
            NodeTag::T_DropOwnedStmt => ((*stmt.cast::<pg_sys::DropOwnedStmt>()).roles, true),
            NodeTag::T_ReassignOwnedStmt => {
                ((*stmt.cast::<pg_sys::ReassignOwnedStmt>()).roles, false)
            }
            _ => return None,
        };
        Some(Set { roles: existing_roles(roles), with_rights })
    }
}

/// What the roles of such a statement own.
///
/// # Safety
/// As [`of`].
pub(super) unsafe fn property(stmt: *const pg_sys::Node) -> Vec<(Oid, Oid)> {
    // SAFETY: the caller's promise.
    let set = unsafe { of(stmt) }.map(|set| Set { with_rights: false, ..set });
    set.map(|set| set.find(core::ptr::null_mut(), |_, _| true)).unwrap_or_default()
}

/// What needs a role in this database, as its owner or else in another way.
pub(super) fn needing(role: Oid, as_owner: bool) -> Vec<(Oid, Oid)> {
    let mut found = Vec::new();
    needs(BY_ROLE, [(5, pg_sys::AuthIdRelationId), (6, role)], core::ptr::null_mut(), |need, _| {
        if need.database.to_u32() == xact::my_database() && (need.how == OWNER) == as_owner {
            found.push((need.class, need.object));
        }
    });
    found
}

impl Set {
    fn has(&self, need: &Need) -> bool {
        self.roles.contains(&need.role) && (self.with_rights || need.how == OWNER)
    }

    /// Those of its objects that all nodes have, each once.
    pub(super) fn objects(&self) -> Vec<(Oid, Oid)> {
        common(self.find(core::ptr::null_mut(), |_, _| true))
    }

    /// Those on which the statement, which began with this command, has taken rights away. It may have found more than
    /// were there a moment before, and the server reports nothing of them.
    pub(super) fn revoked_since(&self, command: pg_sys::CommandId) -> Vec<(Oid, Oid)> {
        const NOT_DELETED: u32 =
            pg_sys::HEAP_XMAX_INVALID | pg_sys::HEAP_XMAX_LOCK_ONLY | pg_sys::HEAP_XMAX_IS_MULTI;
        // SAFETY: the row of a running scan; it has a number of a command if this transaction has deleted it.
        let is_deleted = |row: pg_sys::HeapTuple| unsafe {
            let header = (*row).t_data;
            u32::from((*header).t_infomask) & NOT_DELETED == 0
                && pg_sys::TransactionIdIsCurrentTransactionId((*header).t_choice.t_heap.t_xmax)
                && pg_sys::HeapTupleHeaderGetCmax(header) >= command
        };
        let all = &raw mut pg_sys::SnapshotAnyData;
        common(
            self.find(all, |need, row| need.how != OWNER && is_deleted(row) && need.has_object()),
        )
    }

    fn find(
        &self,
        snapshot: pg_sys::Snapshot,
        is_wanted: impl Fn(&Need, pg_sys::HeapTuple) -> bool,
    ) -> Vec<(Oid, Oid)> {
        let mut found = Vec::new();
        for role in &self.roles {
            needs(BY_ROLE, [(5, pg_sys::AuthIdRelationId), (6, *role)], snapshot, |need, row| {
                let is_here = need.database.to_u32() == xact::my_database();
                if is_here && self.has(need) && is_listed(need) && is_wanted(need, row) {
                    found.push((need.class, need.object));
                }
            });
        }
        found.sort_unstable_by_key(|(class, object)| (class.to_u32(), object.to_u32()));
        found.dedup();
        found
    }

    /// Its objects with their names. Also local ones: they may be common when a peer comes to them.
    fn named(&self) -> Vec<(Owned, (Oid, Oid))> {
        let name = |(class, oid)| {
            let found = identity(class, oid)?;
            Some((Owned { kind: found.kind, identity: found.name }, (class, oid)))
        };
        self.find(core::ptr::null_mut(), |_, _| true).into_iter().filter_map(name).collect()
    }

    /// Takes out the rows by which the statement would find this object, and returns copies of them.
    fn hide(&self, (class, object): (Oid, Oid)) -> Vec<(Need, pg_sys::HeapTuple)> {
        // Who drops the object or gives it away waits for this lock, and not for its rows.
        crate::pg::lockwait::lock((class, object), pg_sys::AccessShareLock as i32);
        let mut rows = Vec::new();
        needs_of(class, object, |need, row| {
            if self.has(need) {
                // SAFETY: the row of a running scan.
                rows.push((*need, unsafe { pg_sys::heap_copytuple(row) }));
            }
        });
        for (_, row) in &rows {
            // SAFETY: a copy knows where its row is.
            write(|table| unsafe { pg_sys::CatalogTupleDelete(table, &raw mut (**row).t_self) });
        }
        rows
    }
}

fn is_listed(need: &Need) -> bool {
    is_comparable(need.class)
        || need.class == catalog::PAGES && !large_objects::stays_here(need.object)
}

fn common(mut objects: Vec<(Oid, Oid)>) -> Vec<(Oid, Oid)> {
    objects.retain(|(class, object)| is_comparable(*class) && !is_here_only(*class, *object));
    objects
}

fn needs<const N: usize>(
    index: Oid,
    keys: [(i16, Oid); N],
    snapshot: pg_sys::Snapshot,
    mut look: impl FnMut(&Need, pg_sys::HeapTuple),
) {
    // SAFETY: inside a transaction. Rows have this layout, without the padding at its end.
    unsafe {
        catalog::scan(ROLES_NEEDED, Some(index), keys, snapshot, |row| {
            let mut need = core::mem::zeroed::<Need>();
            let length = core::mem::offset_of!(Need, how) + 1;
            (&raw mut need).cast::<u8>().copy_from(pg_sys::GETSTRUCT(row).cast(), length);
            look(&need, row);
            false
        });
    }
}

fn needs_of(class: Oid, object: Oid, look: impl FnMut(&Need, pg_sys::HeapTuple)) {
    needs(
        BY_OBJECT,
        [(1, xact::my_database().into()), (2, class), (3, object)],
        core::ptr::null_mut(),
        look,
    );
}

fn write(change: impl FnOnce(pg_sys::Relation)) {
    let lock = pg_sys::RowExclusiveLock as i32;
    // SAFETY: inside a transaction; what is opened here is closed here.
    unsafe {
        let table = pg_sys::table_open(ROLES_NEEDED, lock);
        change(table);
        pg_sys::table_close(table, lock);
        pg_sys::CommandCounterIncrement();
    }
}

/// On the origin, before a statement goes to the peers: the message that says what it is about, if it is one of these.
///
/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(super) unsafe fn list(stmt: *const pg_sys::Node) -> Option<Vec<u8>> {
    // SAFETY: the caller's promise.
    let set = unsafe { of(stmt) }?;
    (crate::guc::guesses() && session::writes(Protocol::THIRD)).then(|| {
        let named = context::with_settings(&context::LITERALS, || set.named());
        let listed: Vec<_> = named.into_iter().map(|(name, _)| name).collect();
        owned::encode(&listed)
    })
}

/// On a peer: keeps a list for the statement that comes next.
pub(super) fn note(payload: &[u8]) {
    let listed = owned::decode(payload).unwrap_or_else(|e| {
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
            format!("unreadable list of a role's objects: {e}")
        );
    });
    // For whoever recovers from this node.
    message::log(payload);
    NEXT.set(Some((statement_hooks::transaction(), listed)));
}

/// That statement is not executed, or this one is the next.
pub(super) fn take() -> Option<Vec<Owned>> {
    let (transaction, listed) = NEXT.take()?;
    (transaction == statement_hooks::transaction()).then_some(listed)
}

/// Runs `work`, which executes `stmt`, so that it finds no more than what is listed.
///
/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(super) unsafe fn only(
    listed: Option<Vec<Owned>>,
    stmt: *const pg_sys::Node,
    work: impl FnOnce(),
) {
    // SAFETY: the caller's promise.
    let _drops = applying::dropping_owned(unsafe { tag(stmt) } == NodeTag::T_DropOwnedStmt);
    // SAFETY: the caller's promise.
    let (Some(listed), Some(set)) = (listed, unsafe { of(stmt) }) else { return work() };
    let mut listed: BTreeSet<_> = listed.into_iter().collect();
    let mut new = context::with_settings(&context::LITERALS, || set.named());
    new.retain(|(name, (class, object))| !listed.remove(name) && !is_here_only(*class, *object));
    // What is missing may have another name by now: then nobody can tell which are new. Large objects keep theirs.
    if !listed.is_empty() {
        new.retain(|(_, (class, _))| *class == catalog::PAGES);
    }
    let hidden: Vec<_> = new.into_iter().flat_map(|(_, object)| set.hide(object)).collect();
    work();
    for (_, row) in hidden.into_iter().filter(|(need, _)| still_holds(need)) {
        // SAFETY: a row of this catalog, which the server gives a new header.
        write(|table| unsafe { pg_sys::CatalogTupleInsert(table, row) });
    }
}

/// Whether a row that was taken out is still true. Its object may have gone, or been given away, with a listed one.
fn still_holds(need: &Need) -> bool {
    let Need { class, object, column, .. } = *need;
    let mut has_owner = false;
    needs_of(class, object, |other, _| has_owner |= other.how == OWNER);
    // SAFETY: a cache look-up; no type for a column that was dropped.
    let has_column =
        column == 0 || unsafe { pg_sys::get_atttype(object, column as i16) } != pg_sys::InvalidOid;
    need.has_object() && has_column && !(need.how == OWNER && has_owner)
}
