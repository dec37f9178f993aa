//! Changes who stands in line for a table, as the server's own check for deadlocks does: a process gets its lock, or
//! gives up.

use super::compat::server::{FIRST_LOCK_PARTITION, LOCK_PARTITIONS};
use super::lockwait::{Object, awaited, conflicts_of, tag_of_object};
use super::proc::{self, ProcNo};
use super::xact::{entries_of, is_same_lock};
use pgrx::pg_sys;

/// Gives the process in this slot the lock on `object` that it waits for, if processes with these pids have or want the
/// object, and nobody has it in a way that conflicts but those that are `passed`. These must not use it.
pub fn pass(waiter: ProcNo, object: Object, passed: &[i32], overtaken: &[i32]) -> bool {
    pass_at(waiter, tag_of_object(object), passed, overtaken)
}

/// The same for any lock.
pub fn pass_at(waiter: ProcNo, lock: pg_sys::LOCKTAG, passed: &[i32], overtaken: &[i32]) -> bool {
    let standing = |pid, _| match pid {
        _ if passed.contains(&pid) => Other::Passed,
        _ if overtaken.contains(&pid) => Other::Overtaken,
        _ => Other::Counts,
    };
    grant(waiter, lock, standing)
}

/// Gives the process in this slot the lock that it waits for, if only prepared transactions have it in a way that
/// conflicts, and it is an advisory one or they have just read the relation. They will not read again.
pub fn pass_prepared_readers(waiter: ProcNo) -> bool {
    use pg_sys::LockTagType::{LOCKTAG_ADVISORY, LOCKTAG_RELATION};
    let Some(tag) = awaited(waiter) else { return false };
    let passable = match u32::from(tag.locktag_type) {
        LOCKTAG_RELATION => 1 << pg_sys::AccessShareLock | 1 << pg_sys::RowShareLock,
        LOCKTAG_ADVISORY => !0,
        _ => return false,
    };
    grant(waiter, tag, |pid, conflicts| {
        let only_reads = pid == 0 && conflicts != 0 && conflicts & !passable == 0;
        if only_reads { Other::Passed } else { Other::Counts }
    })
}

/// What somebody else is to a waiter, who has or wants the same lock.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Other {
    /// What he has does not count.
    Passed,
    /// His place in line does not.
    Overtaken,
    Counts,
}

/// Grants the lock if that passes or overtakes somebody, and nothing that counts conflicts. `standing` gets the pid of
/// each other one, 0 for a prepared transaction, and those of its modes that conflict.
fn grant(waiter: ProcNo, tag: pg_sys::LOCKTAG, standing: impl Fn(i32, i32) -> Other) -> bool {
    let grant = |process: *mut pg_sys::PGPROC, _| {
        // SAFETY: it waits, and the lock of that partition is held. The last two calls are the server's own for who is next
        // in line; its counts bear locks that conflict, as those of a parallel query's processes may.
        unsafe {
            let (lock, own, mode) =
                ((*process).waitLock, (*process).waitProcLock, (*process).waitLockMode);
            let mut passes = false;
            for (other, conflicts) in others(process) {
                let standing = standing((*other).pid, conflicts);
                if standing != Other::Passed && conflicts != 0 {
                    return false;
                }
                passes |= standing != Other::Counts;
            }
            if passes {
                pg_sys::GrantLock(lock, own, mode);
                pg_sys::ProcWakeup(process, pg_sys::ProcWaitStatus::PROC_WAIT_STATUS_OK);
            }
            passes
        }
    };
    while_waits(waiter, tag, grant)
}

/// The numbers of the prepared transactions that keep the process in this slot from its lock.
pub fn prepared_holders(waiter: ProcNo) -> Vec<u32> {
    let Some(tag) = awaited(waiter) else { return Vec::new() };
    let mut numbers = Vec::new();
    while_waits(waiter, tag, |process, _| {
        // SAFETY: it waits, and the lock of that partition is held. A prepared transaction keeps its entry while it has locks.
        unsafe {
            let holders =
                others(process).filter(|(other, conflicts)| (**other).pid == 0 && *conflicts != 0);
            numbers.extend(holders.map(|(other, _)| (*other).xid.into_inner()));
        }
        true
    });
    numbers
}

/// Whether a process of its parallel query has the lock, in whatever mode, for which the one in this slot waits.
pub fn is_had_by_group(waiter: ProcNo) -> bool {
    let Some(tag) = awaited(waiter) else { return false };
    // SAFETY: it waits, and the lock of that partition is held.
    while_waits(waiter, tag, |process, _| unsafe {
        let group = (*(*process).waitProcLock).groupLeader;
        entries_of((*process).waitLock).any(|one| one.groupLeader == group && one.holdMask != 0)
    })
}

/// Who else has or wants the lock that a process waits for, each with those of its modes that conflict.
///
/// # Safety
/// It waits, and the lock of that partition is held while they are used: so the list stays as it is.
unsafe fn others(process: *mut pg_sys::PGPROC) -> impl Iterator<Item = (*mut pg_sys::PGPROC, i32)> {
    // SAFETY: the caller's promise.
    unsafe {
        let group = (*(*process).waitProcLock).groupLeader;
        let conflicts = conflicts_of((*process).waitLockMode);
        entries_of((*process).waitLock)
            .filter(move |other| other.groupLeader != group)
            .map(move |other| (other.tag.myProc, other.holdMask & conflicts))
    }
}

/// Ends the wait of the process in this slot for `object` with the server's error for a deadlock.
pub fn fail(waiter: ProcNo, object: Object) {
    while_waits(waiter, tag_of_object(object), |process, hash| {
        // SAFETY: it waits, and the lock of that partition is held.
        unsafe { pg_sys::RemoveFromWaitQueue(process, hash) };
        proc::wake(waiter);
        true
    });
}

/// Runs `body` with the process and the lock's hash, if and while it waits for this lock; else `false`.
fn while_waits(
    waiter: ProcNo,
    wanted: pg_sys::LOCKTAG,
    body: impl FnOnce(*mut pg_sys::PGPROC, u32) -> bool,
) -> bool {
    if proc::pid_of(waiter) == 0 {
        return false;
    }
    // SAFETY: a slot that has a pid is within the process array. It and the lock table live as long as the server. A lock
    // with this tag is in this partition, so nobody begins or ends a wait for it meanwhile.
    unsafe {
        let process = (*pg_sys::ProcGlobal).allProcs.add(waiter as usize);
        let hash = pg_sys::LockTagHashCode(&raw const wanted);
        let partition = FIRST_LOCK_PARTITION + hash as usize % LOCK_PARTITIONS;
        let partition = &raw mut (*pg_sys::MainLWLockArray.add(partition)).lock;
        pg_sys::LWLockAcquire(partition, pg_sys::LWLockMode::LW_EXCLUSIVE);
        let lock = (&raw const (*process).waitLock).read_volatile();
        let waits =
            !lock.is_null() && is_same_lock(&(&raw const (*lock).tag).read_volatile(), &wanted);
        let done = waits && body(process, hash);
        pg_sys::LWLockRelease(partition);
        done
    }
}
