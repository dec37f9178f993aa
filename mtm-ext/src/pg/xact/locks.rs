//! What the transaction has done, by the locks that it holds.

use super::catalogs::is_catalog;
use super::process::my_database;
use crate::pg::lockwait::{Object, object_of, tag_of};
use crate::pg::proc::{self, ProcNo};
use crate::pg::{compat, unguarded};
use pgrx::pg_sys;

/// Whether this process holds advisory locks.
pub fn holds_advisory_locks() -> bool {
    holds_any(pg_sys::LockTagType::LOCKTAG_ADVISORY)
}

/// Whether INSERT ... ON CONFLICT has stored a row that is neither confirmed nor taken back.
pub fn is_trying_a_row() -> bool {
    holds_any(pg_sys::LockTagType::LOCKTAG_SPECULATIVE_TOKEN)
}

fn holds_any(kind: pg_sys::LockTagType::Type) -> bool {
    let mut found = false;
    each_held_lock(|tag, _| found |= u32::from(tag.locktag_type) == kind);
    found
}

/// User relations of this database on which the transaction holds the lock that INSERT, UPDATE,
/// DELETE, MERGE and COPY FROM take, whoever issued them. `write_locks` sees that it stays.
pub fn row_locked_relations() -> Vec<pg_sys::Oid> {
    let mut relations = with_locks(pg_sys::RowExclusiveLock);
    relations.retain(|relation| relation.to_u32() >= pg_sys::FirstNormalObjectId);
    relations.sort_unstable_by_key(|relation| relation.to_u32());
    relations.dedup();
    relations
}

/// The same without indexes, all of which the planner locks with their table. Inside a sound transaction.
pub fn row_locked_tables() -> Vec<pg_sys::Oid> {
    let mut tables = row_locked_relations();
    // SAFETY: cache look-ups; 0 for what is gone.
    let kind = |relation: &pg_sys::Oid| unsafe { pg_sys::get_rel_relkind(*relation) } as u8;
    tables.retain(|one| {
        ![pg_sys::RELKIND_INDEX, pg_sys::RELKIND_PARTITIONED_INDEX].contains(&kind(one))
    });
    tables
}

/// Takes a reader's lock on a relation, unless that means waiting.
pub fn try_lock_for_reading(relation: pg_sys::Oid) -> bool {
    // SAFETY: inside a transaction, whose end releases the lock.
    unsafe { pg_sys::ConditionalLockRelationOid(relation, pg_sys::AccessShareLock.cast_signed()) }
}

/// Whether it holds that lock on this relation, which may be a catalog.
pub fn has_row_lock(relation: pg_sys::Oid) -> bool {
    with_locks(pg_sys::RowExclusiveLock).contains(&relation)
}

/// How often it has taken that lock on a relation, on which it holds this lock or a stronger one.
pub fn times_row_locked(relation: pg_sys::Oid) -> i64 {
    let (tag, mode) = (tag_of(relation), pg_sys::RowExclusiveLock.cast_signed());
    // SAFETY: inside a transaction. The server shows its count only to who takes the lock once more; the entry is there
    // until that is released.
    unsafe {
        let times = (*compat::acquire_lock(&tag, mode)).nLocks - 1;
        pg_sys::LockRelease(&raw const tag, mode, false);
        times
    }
}

/// Takes a lock that it holds once more: for the resource owner of one of its running (sub)transactions.
pub fn lock_again(relation: pg_sys::Oid, mode: u32, owner: pg_sys::ResourceOwner) {
    take_for(&tag_of(relation), mode, owner);
}

/// The same of those that schema changes take: all on objects, and on users' relations those above a writer's.
pub fn lock_definitions_again(owner: pg_sys::ResourceOwner) {
    let mut held = Vec::new();
    each_held_lock(|tag, modes| {
        let weakest = match u32::from(tag.locktag_type) {
            pg_sys::LockTagType::LOCKTAG_OBJECT => pg_sys::AccessShareLock,
            pg_sys::LockTagType::LOCKTAG_RELATION
                if tag.locktag_field2 >= pg_sys::FirstNormalObjectId =>
            {
                pg_sys::ShareUpdateExclusiveLock
            }
            _ => return,
        };
        let modes = (weakest..=pg_sys::AccessExclusiveLock).filter(|mode| modes & 1 << mode != 0);
        held.extend(modes.map(|mode| (*tag, mode)));
    });
    held.iter().for_each(|(tag, mode)| take_for(tag, *mode, owner));
}

fn take_for(tag: &pg_sys::LOCKTAG, mode: u32, owner: pg_sys::ResourceOwner) {
    // SAFETY: inside a transaction; after an error its abort sets the owner anew.
    unsafe {
        let before = pg_sys::CurrentResourceOwner;
        pg_sys::CurrentResourceOwner = owner;
        compat::acquire_lock(tag, mode.cast_signed());
        pg_sys::CurrentResourceOwner = before;
    }
}

/// Relations of which it may have locked rows: by a query, or as parents of foreign keys.
pub fn row_shared_relations() -> Vec<pg_sys::Oid> {
    with_locks(pg_sys::RowShareLock)
}

fn with_locks(mode: u32) -> Vec<pg_sys::Oid> {
    // Others may move our fast-path locks to the main table, never back: look in that order.
    let fast = fast_path_locks().into_iter().filter(|(_, modes)| modes & 1 << (mode - 1) != 0);
    let mut relations = fast.map(|(relation, _)| relation).collect();
    main_locks(mode, &mut relations);
    relations
}

/// User relations of this database that the transaction has locked for itself alone, as TRUNCATE
/// does, and those that it has created.
pub fn exclusively_locked_relations() -> Vec<pg_sys::Oid> {
    let mut relations = Vec::new();
    main_locks(pg_sys::AccessExclusiveLock, &mut relations);
    relations.retain(|relation| relation.to_u32() >= pg_sys::FirstNormalObjectId);
    relations
}

/// Whether this transaction gives a system catalog new files, as VACUUM FULL and CLUSTER do.
pub fn rewrites_catalogs() -> bool {
    let (database, mut found) = (my_database(), false);
    each_held_lock(|tag, modes| {
        found |= u32::from(tag.locktag_type) == pg_sys::LockTagType::LOCKTAG_RELATION
            && modes & 1 << pg_sys::AccessExclusiveLock != 0
            && tag.locktag_field1 == database
            && tag.locktag_field2 < pg_sys::FirstNormalObjectId;
    });
    found
}

/// System catalogs, and their indexes, that the transaction has locked for itself alone.
pub(super) fn exclusive_catalogs() -> Vec<(pg_sys::LOCKTAG, pg_sys::Oid)> {
    let mut found = Vec::new();
    each_held_lock(|tag, modes| {
        if modes & 1 << pg_sys::AccessExclusiveLock != 0 && is_catalog(tag) {
            found.push((*tag, pg_sys::Oid::from(tag.locktag_field2)));
        }
    });
    found
}

/// Relations on which this process has locks outside of the main table, with their modes.
pub(super) fn fast_path_locks() -> Vec<(pg_sys::Oid, u64)> {
    // SAFETY: our own PGPROC, whose fast-path fields are guarded by its fpInfoLock; they are about lock
    // modes 1 to 3, and relations of our database.
    unsafe {
        let me = pg_sys::MyProc;
        unguarded::LWLockAcquire(&raw mut (*me).fpInfoLock, pg_sys::LWLockMode::LW_SHARED);
        let mut locks = compat::fast_path_locks(me);
        unguarded::LWLockRelease(&raw mut (*me).fpInfoLock);
        locks.retain(|(_, modes)| *modes != 0);
        locks
    }
}

fn main_locks(mode: u32, relations: &mut Vec<pg_sys::Oid>) {
    let database = my_database();
    each_held_lock(|tag, modes| {
        let is_relation = u32::from(tag.locktag_type) == pg_sys::LockTagType::LOCKTAG_RELATION;
        if is_relation && modes & 1 << mode != 0 && tag.locktag_field1 == database {
            relations.push(pg_sys::Oid::from(tag.locktag_field2));
        }
    });
}

/// What the process with this pid and slot has locked more strongly than writers do, and how.
pub fn objects_locked_by(at: ProcNo, pid: i32) -> Vec<(Object, i32)> {
    let mut objects = Vec::new();
    each_lock_of(at, |tag, held| {
        if let Some(object) = object_of(tag) {
            let modes = (pg_sys::ShareUpdateExclusiveLock..=pg_sys::AccessExclusiveLock).rev();
            let modes = modes.filter(|mode| held & 1 << mode != 0);
            objects.extend(modes.map(|mode| (object, mode.cast_signed())));
        }
    });
    if proc::pid_of(at) == pid { objects } else { Vec::new() }
}

/// Runs `each` with the tag and the modes of every lock that this process holds in the main table.
fn each_held_lock(each: impl FnMut(&pg_sys::LOCKTAG, i32)) {
    each_lock_of(proc::my_procno(), each);
}

/// Whether somebody waits for a lock that this process has, too.
pub fn is_waited_for() -> bool {
    let mut found = false;
    each_whole_lock_of(proc::my_procno(), |lock, modes| found |= modes != 0 && lock.waitMask != 0);
    found
}

/// As [`each_held_lock`], of the process in this slot.
fn each_lock_of(at: ProcNo, mut each: impl FnMut(&pg_sys::LOCKTAG, i32)) {
    each_whole_lock_of(at, |lock, modes| each(&lock.tag, modes));
}

/// The server's own way to ask reads the whole table, however empty that is.
fn each_whole_lock_of(at: ProcNo, mut each: impl FnMut(&pg_sys::LOCK, i32)) {
    if proc::pid_of(at) == 0 {
        return;
    }
    // SAFETY: a slot that has a pid is within the process array. It has a list of held locks for each partition of the lock
    // table, guarded by that partition's LWLock; links are the `procLink` fields of PROCLOCKs.
    unsafe {
        let process = (*pg_sys::ProcGlobal).allProcs.add(at as usize);
        for partition in 0..(*process).myProcLocks.len() {
            let head = compat::held_locks(process, partition);
            // Most are empty. Others add to our own only what they take from the fast path, under `fpInfoLock`: who
            // has looked there before misses nothing.
            if process == pg_sys::MyProc && (&raw const (*head).next).read_volatile() == head {
                continue;
            }
            in_partition(partition, || {
                entries(head, OF_PROCESS).for_each(|held| each(&*held.tag.myLock, held.holdMask));
            });
        }
    }
}

/// The pids of those who have or want a lock that has no fast path, each with the modes that it has; 0 is a prepared
/// transaction. `None` if there may be none but such.
pub fn users_of(tag: &pg_sys::LOCKTAG) -> Option<Vec<(i32, i32)>> {
    // SAFETY: as in `each_whole_lock_of`; the lists of unused slots are empty. A lock's own list is guarded likewise.
    // The count is of all requests, also of those that are granted.
    unsafe {
        if pg_sys::LockWaiterCount(tag) == 0 {
            return Some(Vec::new());
        }
        let partition = pg_sys::LockTagHashCode(tag) as usize % compat::server::LOCK_PARTITIONS;
        let (all, count) = ((*pg_sys::ProcGlobal).allProcs, (*pg_sys::ProcGlobal).allProcCount);
        in_partition(partition, || {
            let lists = (0..count as usize).map(|at| compat::held_locks(all.add(at), partition));
            let mut locks =
                lists.flat_map(|head| entries(head, OF_PROCESS)).map(|one| one.tag.myLock);
            let lock = locks.find(|lock| is_same_lock(&(**lock).tag, tag))?;
            Some(entries_of(lock).map(|one| ((*one.tag.myProc).pid, one.holdMask)).collect())
        })
    }
}

/// Whether two tags are equal.
pub fn is_same_lock(one: &pg_sys::LOCKTAG, other: &pg_sys::LOCKTAG) -> bool {
    let name = |tag: &pg_sys::LOCKTAG| {
        let fields = [tag.locktag_field1, tag.locktag_field2, tag.locktag_field3];
        (tag.locktag_type, fields, tag.locktag_field4)
    };
    name(one) == name(other)
}

/// Where an entry has its links for the list of its process, and for that of its lock.
const OF_PROCESS: usize = core::mem::offset_of!(pg_sys::PROCLOCK, procLink);
const OF_LOCK: usize = core::mem::offset_of!(pg_sys::PROCLOCK, lockLink);

/// One for each who has or wants a lock.
///
/// # Safety
/// Its partition is locked while they are used.
pub unsafe fn entries_of<'a>(
    lock: *mut pg_sys::LOCK,
) -> impl Iterator<Item = &'a pg_sys::PROCLOCK> {
    // SAFETY: the caller's promise. The head of its list is a link in each version.
    unsafe { entries((&raw mut (*lock).procLocks).cast(), OF_LOCK) }
}

/// # Safety
/// The head of a list with these links, whose partition is locked while the entries are used.
unsafe fn entries<'a>(
    head: *mut compat::LockLink,
    link: usize,
) -> impl Iterator<Item = &'a pg_sys::PROCLOCK> {
    let mut at = head;
    // SAFETY: the caller's promise.
    core::iter::from_fn(move || unsafe {
        at = Some((*at).next).filter(|next| !next.is_null() && *next != head)?;
        Some(&*at.byte_sub(link).cast())
    })
}

/// # Safety
/// The lock table has this partition.
unsafe fn in_partition<R>(partition: usize, read: impl FnOnce() -> R) -> R {
    // SAFETY: the caller's promise.
    unsafe {
        let at = pg_sys::LOCK_MANAGER_LWLOCK_OFFSET as usize + partition;
        let lock = &raw mut (*pg_sys::MainLWLockArray.add(at)).lock;
        unguarded::LWLockAcquire(lock, pg_sys::LWLockMode::LW_SHARED);
        let result = read();
        unguarded::LWLockRelease(lock);
        result
    }
}
