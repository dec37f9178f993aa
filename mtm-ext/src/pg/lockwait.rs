//! Who waits for whom on heavyweight locks.

use super::proc::{self, ProcNo};
use super::shmem;
use crate::pg::compat;
use pgrx::pg_sys::{self, Oid};

/// Whether the process in this slot waits for a lock. Read without a lock: a hint.
pub fn is_waiting(procno: ProcNo) -> bool {
    // SAFETY: the process array lives as long as the server; one pointer is read at once.
    unsafe {
        let header = pg_sys::ProcGlobal;
        if procno < 0 || procno as u32 >= (*header).allProcCount {
            return false;
        }
        let at = (*header).allProcs.add(procno as usize);
        !(&raw const (*at).waitLock).read_volatile().is_null()
    }
}

/// The relation that the process in this slot waits for, if it waits for one. Read without a lock: a hint.
pub fn awaited_relation(procno: ProcNo) -> Option<u32> {
    let tag = awaited(procno)?;
    (u32::from(tag.locktag_type) == pg_sys::LockTagType::LOCKTAG_RELATION)
        .then_some(tag.locktag_field2)
}

/// A relation or another object, as a whole: its catalog, and its number there.
pub type Object = (Oid, Oid);

/// The same of any of these.
pub fn awaited_object(procno: ProcNo) -> Option<Object> {
    object_of(&awaited(procno)?)
}

/// The one that a lock is of.
pub(super) fn object_of(tag: &pg_sys::LOCKTAG) -> Option<Object> {
    match u32::from(tag.locktag_type) {
        pg_sys::LockTagType::LOCKTAG_RELATION => {
            Some((pg_sys::RelationRelationId, tag.locktag_field2.into()))
        }
        pg_sys::LockTagType::LOCKTAG_OBJECT if tag.locktag_field4 == 0 => {
            Some((tag.locktag_field2.into(), tag.locktag_field3.into()))
        }
        _ => None,
    }
}

/// The lock that the process in this slot waits for. A hint, too.
pub(super) fn awaited(procno: ProcNo) -> Option<pg_sys::LOCKTAG> {
    if !is_waiting(procno) {
        return None;
    }
    // SAFETY: as in `is_waiting`; the lock table stays where it is.
    unsafe {
        let at = (*pg_sys::ProcGlobal).allProcs.add(procno as usize);
        let lock = (&raw const (*at).waitLock).read_volatile();
        (!lock.is_null()).then(|| (&raw const (*lock).tag).read_volatile())
    }
}

/// Whether the process in this slot waits for a table in SHARE mode. A hint, too.
pub fn waits_to_share(procno: ProcNo) -> bool {
    // SAFETY: as in `is_waiting`, which has found the slot within the array; an int is read at once.
    awaited_relation(procno).is_some()
        && unsafe {
            let at = (*pg_sys::ProcGlobal).allProcs.add(procno as usize);
            (&raw const (*at).waitLockMode).read_volatile() == pg_sys::ShareLock.cast_signed()
        }
}

/// Whether this process waits until another transaction has ended or lets go of a table, and not for what only functions
/// of users lock. For signal handlers, too.
pub fn waits_for_transaction() -> bool {
    use pg_sys::LockTagType::{LOCKTAG_ADVISORY, LOCKTAG_OBJECT, LOCKTAG_USERLOCK};
    // SAFETY: this process' own entry; the lock table stays where it is, and one byte is read at once.
    unsafe {
        let lock = (&raw const (*pg_sys::MyProc).waitLock).read_volatile();
        if lock.is_null() {
            return false;
        }
        let kind = u32::from((&raw const (*lock).tag.locktag_type).read_volatile());
        ![LOCKTAG_ADVISORY, LOCKTAG_OBJECT, LOCKTAG_USERLOCK].contains(&kind)
    }
}

/// For how many microseconds the process in this slot has waited for its lock; 0 if it does not wait.
pub fn waited_us(procno: ProcNo) -> u64 {
    if !is_waiting(procno) {
        return 0;
    }
    // SAFETY: as in `is_waiting`; the time is an atomic, 0 for a moment at the wait's begin.
    let (since, now) = unsafe {
        let at = (*pg_sys::ProcGlobal).allProcs.add(procno as usize);
        ((&raw const (*at).waitStart.value).read_volatile(), pg_sys::GetCurrentTimestamp())
    };
    if since == 0 { 0 } else { now.cast_unsigned().saturating_sub(since) }
}

/// Waits until everybody has ended who holds a lock on the table that conflicts with `mode`, prepared
/// transactions among them. As the server does for a lock, it cancels an autovacuum in the way. Inside a
/// transaction that others need not wait for.
pub fn wait_for_users(table: Oid, mode: i32) {
    shmem::node(|state| state.mine().outwaits = proc::my_pid());
    // SAFETY: inside a transaction.
    unsafe { pg_sys::WaitForLockers(tag_of(table), mode, false) };
}

/// Waits until the transaction with this number has ended. Inside another one, with no page locked.
pub fn wait_for_transaction(xid: pg_sys::TransactionId) {
    let none = core::ptr::null_mut();
    // SAFETY: without a table and a row, it only waits; an interrupt leaves by an ERROR.
    unsafe { pg_sys::XactLockTableWait(xid, none, none.cast(), pg_sys::XLTW_Oper::XLTW_None) };
}

/// Whether there is anybody for [`wait_for_users`].
pub fn has_users(table: Oid, mode: i32) -> bool {
    let (tag, mut count) = (tag_of(table), 0);
    // SAFETY: inside a transaction, whose memory has the list.
    unsafe { pg_sys::GetLockConflicts(&raw const tag, mode, &raw mut count) };
    count > 0
}

/// The leader of the parallel query in which the process in this slot takes part; it may be that itself. Read without a
/// lock: a hint.
pub fn leader_of(procno: ProcNo) -> Option<ProcNo> {
    if proc::pid_of(procno) == 0 {
        return None;
    }
    // SAFETY: as in `is_waiting`; a slot that has a pid is within the array, and so is its leader.
    unsafe {
        let at = (*pg_sys::ProcGlobal).allProcs.add(procno as usize);
        (&raw const (*at).lockGroupLeader).read_volatile().as_ref().map(|it| compat::number_of(it))
    }
}

/// The other processes of that query. They wait for each other, and no lock shows it.
pub fn parallel_with(procno: ProcNo) -> Vec<ProcNo> {
    let Some(leader) = leader_of(procno) else { return Vec::new() };
    slots().filter(|at| *at != procno && leader_of(*at) == Some(leader)).collect()
}

fn slots() -> impl Iterator<Item = ProcNo> {
    // SAFETY: a number that does not change while the server runs.
    0..unsafe { (*pg_sys::ProcGlobal).allProcCount }.cast_signed()
}

/// Slots of all processes that wait for a lock. Read without a lock: a hint.
pub fn waiters() -> Vec<ProcNo> {
    slots().filter(|procno| is_waiting(*procno)).collect()
}

/// Whether this process' transaction has this very lock on the object.
pub fn holds(object: Object, mode: i32) -> bool {
    compat::holds_lock(&tag_of_object(object), mode)
}

/// Whether this process' transaction has a lock on the table that keeps writers away.
pub fn excludes_writers(table: Oid) -> bool {
    (pg_sys::ShareLock..=pg_sys::AccessExclusiveLock)
        .any(|mode| holds((pg_sys::RelationRelationId, table), mode.cast_signed()))
}

/// The server's name for the lock of a table of this database.
pub fn tag_of(table: Oid) -> pg_sys::LOCKTAG {
    pg_sys::LOCKTAG {
        // SAFETY: a variable of this process.
        locktag_field1: unsafe { pg_sys::MyDatabaseId }.to_u32(),
        locktag_field2: table.to_u32(),
        locktag_field3: 0,
        locktag_field4: 0,
        locktag_type: pg_sys::LockTagType::LOCKTAG_RELATION as u8,
        locktag_lockmethodid: pg_sys::DEFAULT_LOCKMETHOD as u8,
    }
}

/// The same of any object of this database, or of a role.
pub fn tag_of_object((class, oid): Object) -> pg_sys::LOCKTAG {
    let tag = tag_of(oid);
    if class == pg_sys::RelationRelationId {
        return tag;
    }
    pg_sys::LOCKTAG {
        locktag_field1: if class == pg_sys::AuthIdRelationId { 0 } else { tag.locktag_field1 },
        locktag_field2: class.to_u32(),
        locktag_field3: oid.to_u32(),
        locktag_type: pg_sys::LockTagType::LOCKTAG_OBJECT as u8,
        ..tag
    }
}

/// Locks one until the running transaction ends.
pub fn lock((class, oid): Object, mode: i32) {
    // SAFETY: a lock of this transaction.
    unsafe {
        match class {
            pg_sys::RelationRelationId => pg_sys::LockRelationOid(oid, mode),
            pg_sys::AuthIdRelationId => pg_sys::LockSharedObject(class, oid, 0, mode),
            _ => pg_sys::LockDatabaseObject(class, oid, 0, mode),
        }
    }
}

/// Whether some process waits for one that this process holds: a lock, or its transaction's end.
pub fn is_waited_for() -> bool {
    let me = proc::my_pid();
    waiters().into_iter().any(|procno| direct_blockers(proc::pid_of(procno)).contains(&me))
}

/// Whether somebody waits for the end of this process' transaction, whatever it does: who builds an
/// index CONCURRENTLY. Not who only waits before a schema change. Read without a lock: a hint.
pub fn is_outwaited() -> bool {
    // SAFETY: the process array and the lock table live as long as the server; a lock's tag is read
    // at once, and may be another one's by then.
    unsafe {
        let (header, me) = (pg_sys::ProcGlobal, pg_sys::MyProc);
        if me.is_null() {
            return false;
        }
        let (backend, transaction) = compat::virtual_transaction(me);
        (0..(*header).allProcCount as usize).any(|i| {
            let pid = proc::pid_of(i as ProcNo);
            let lock = (&raw const (*(*header).allProcs.add(i)).waitLock).read_volatile();
            if lock.is_null() {
                return false;
            }
            let tag = (&raw const (*lock).tag).read_volatile();
            u32::from(tag.locktag_type) == pg_sys::LockTagType::LOCKTAG_VIRTUALTRANSACTION
                && tag.locktag_field1 == backend.cast_unsigned()
                && tag.locktag_field2 == transaction
                && shmem::node(|state| state.backends.get(i).is_none_or(|at| at.outwaits != pid))
        })
    }
}

/// What a process waits for.
#[derive(Debug, Default)]
pub struct Chain {
    /// Processes that it waits for, directly or through others that wait themselves; nearest first.
    pub procs: Vec<ProcNo>,
    /// Those, itself among them, that wait for prepared transactions.
    pub behind_prepared: Vec<ProcNo>,
}

/// Slots of processes that the process in this slot waits for, directly or through others that
/// wait themselves; nearest first.
pub fn blockers(procno: ProcNo) -> Vec<ProcNo> {
    chain(procno).procs
}

/// Those of them that it waits for directly.
pub fn next_to(procno: ProcNo) -> Vec<ProcNo> {
    let pids = if is_waiting(procno) { direct_blockers(proc::pid_of(procno)) } else { Vec::new() };
    pids.into_iter().filter_map(slot_of).collect()
}

/// What keeps a process from its lock.
#[derive(Debug)]
pub enum Obstacle {
    /// Those who have it; unless it is of an object or a user's advisory lock in this database, also those who wait for it already.
    Processes(Vec<ProcNo>),
    /// Nobody who has this lock, only these who wait for it already.
    Line(pg_sys::LOCKTAG, Vec<ProcNo>),
}

/// That of the process in this slot, if it need not wait for the processes with these pids.
pub fn obstacle(procno: ProcNo, passed: &[i32]) -> Obstacle {
    let mut all = if is_waiting(procno) { in_the_way_of(proc::pid_of(procno)) } else { Vec::new() };
    all.retain(|one| !passed.contains(&one.pid));
    let slots = |all: Vec<Blocker>| all.into_iter().filter_map(|one| slot_of(one.pid)).collect();
    let (line, others): (Vec<_>, Vec<_>) = all.into_iter().partition(|one| one.awaits.is_some());
    match line.first().and_then(|one| one.awaits) {
        Some(lock) if others.is_empty() => Obstacle::Line(lock, slots(line)),
        _ => Obstacle::Processes(slots(others)),
    }
}

/// As [`blockers`], and who of them waits for prepared transactions.
pub fn chain(procno: ProcNo) -> Chain {
    chain_without(procno, [])
}

/// The same as if nobody waited for the processes with these pids.
pub fn chain_without(procno: ProcNo, pids: impl IntoIterator<Item = i32>) -> Chain {
    let mut chain = Chain::default();
    let mut queue = vec![proc::pid_of(procno)];
    let mut seen: Vec<i32> = pids.into_iter().chain(queue.clone()).collect();
    while let Some(pid) = queue.pop() {
        let blockers = direct_blockers(pid);
        if blockers.contains(&0) {
            chain.behind_prepared.extend(slot_of(pid));
        }
        for blocker in blockers {
            if blocker > 0 && !seen.contains(&blocker) {
                seen.push(blocker);
                queue.insert(0, blocker);
                chain.procs.extend(slot_of(blocker));
            }
        }
    }
    chain
}

/// The slot of the process with this pid.
pub fn slot_of(pid: i32) -> Option<ProcNo> {
    if pid <= 0 {
        return None;
    }
    // SAFETY: returns null or a PGPROC in shared memory.
    unsafe { pg_sys::BackendPidGetProc(pid).as_ref().map(|proc| compat::number_of(proc)) }
}

/// Pids that hold, or are queued before it for, the lock that `pid` waits for; 0 stands for
/// prepared transactions.
fn direct_blockers(pid: i32) -> Vec<i32> {
    in_the_way_of(pid).into_iter().map(|one| one.pid).collect()
}

/// One of these.
struct Blocker {
    pid: i32,
    /// The lock, if it is in the way only by standing in a line that may be put in another order.
    awaits: Option<pg_sys::LOCKTAG>,
}

fn in_the_way_of(pid: i32) -> Vec<Blocker> {
    let mut blockers = Vec::new();
    if pid <= 0 {
        return blockers;
    }
    // SAFETY: GetBlockerStatusData returns palloc'd arrays whose lengths it states; they are
    // freed here. `lockMethodTable` conflicts are those of the default method.
    unsafe {
        let data = pg_sys::GetBlockerStatusData(pid);
        for i in 0..(*data).nprocs as usize {
            let blocked = &*(*data).procs.add(i);
            let first = blocked.first_lock as usize;
            let locks =
                core::slice::from_raw_parts((*data).locks.add(first), blocked.num_locks as usize);
            let waiters = core::slice::from_raw_parts(
                (*data).waiter_pids.add(blocked.first_waiter as usize),
                blocked.num_waiters as usize,
            );
            let Some(mine) = locks.iter().find(|lock| lock.pid == blocked.pid) else { continue };
            let wanted = conflicts_of(mine.waitLockMode);
            let tag = mine.locktag;
            let is_of_role = matches!(object_of(&tag), Some((pg_sys::AuthIdRelationId, _)));
            let has_line = (is_of_role || Oid::from(tag.locktag_field1) == pg_sys::MyDatabaseId)
                && match u32::from(tag.locktag_type) {
                    // Others than 1 and 2 are no user's.
                    pg_sys::LockTagType::LOCKTAG_ADVISORY => matches!(tag.locktag_field4, 1 | 2),
                    _ => object_of(&tag).is_some(),
                };
            // Members of one group of parallel workers never wait for each other.
            let others = |lock: &&pg_sys::LockInstanceData| {
                lock.pid != blocked.pid && (lock.pid == 0 || lock.leaderPid != mine.leaderPid)
            };
            for lock in locks.iter().filter(others) {
                let holds = lock.holdMask & wanted != 0;
                let queued = waiters.contains(&lock.pid)
                    && lock.waitLockMode > 0
                    && wanted & (1 << lock.waitLockMode) != 0;
                if holds || queued {
                    let awaits = (has_line && !holds).then_some(tag);
                    blockers.push(Blocker { pid: lock.pid, awaits });
                }
            }
        }
        pg_sys::pfree((*data).procs.cast());
        pg_sys::pfree((*data).locks.cast());
        pg_sys::pfree((*data).waiter_pids.cast());
        pg_sys::pfree(data.cast());
    }
    blockers
}

/// PostgreSQL's table of conflicting lock modes, as a mask (`LockConflicts` in lock.c).
pub const fn conflicts_of(mode: i32) -> i32 {
    match mode {
        1 => 1 << 8,
        2 => 1 << 7 | 1 << 8,
        3 => 1 << 5 | 1 << 6 | 1 << 7 | 1 << 8,
        4 => 1 << 4 | 1 << 5 | 1 << 6 | 1 << 7 | 1 << 8,
        5 => 1 << 3 | 1 << 4 | 1 << 6 | 1 << 7 | 1 << 8,
        6 => 1 << 3 | 1 << 4 | 1 << 5 | 1 << 6 | 1 << 7 | 1 << 8,
        7 => 0b1_1111_1100,
        8 => 0b1_1111_1110,
        _ => 0,
    }
}
