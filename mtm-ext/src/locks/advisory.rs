//! The server's advisory locks, and calls of its functions for them: they are exchanged for ours when they are
//! planned ([`crate::ddl`]), as those of `setval()` are.

use crate::pg::callbacks::callbacks;
use crate::pg::{compat, rights, session, shmem, xact};
use core::cell::Cell;
use core::ffi::{CStr, c_int};
use core::sync::atomic::Ordering;
use mtm_node::advisory::{Key, Mode};
use pgrx::pg_sys::{self, LockAcquireResult, Oid};

/// For how long a lock is taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Span {
    /// Until it is released.
    Session,
    /// Until the transaction ends.
    Transaction,
}

/// One of ours, each with a last argument more than the server's: how to lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(C)]
pub enum Ours {
    /// `advisory_lock(bigint, int)`.
    Lock,
    /// `advisory_lock(int, int, int)`.
    LockPair,
    /// `try_advisory_lock(bigint, int)`.
    Try,
    /// `try_advisory_lock(int, int, int)`.
    TryPair,
}

/// In the last argument: until the transaction ends.
const TRANSACTION: i32 = 1;
/// In the last argument: together with others.
const SHARED: i32 = 2;

/// What the last argument says.
pub const fn how(bits: i32) -> (Mode, Span) {
    (
        if bits & SHARED == 0 { Mode::Exclusive } else { Mode::Shared },
        if bits & TRANSACTION == 0 { Span::Session } else { Span::Transaction },
    )
}

const CALLS: [(u32, Ours, i32); 16] = [
    (pg_sys::F_PG_ADVISORY_LOCK_INT8, Ours::Lock, 0),
    (pg_sys::F_PG_ADVISORY_LOCK_SHARED_INT8, Ours::Lock, SHARED),
    (pg_sys::F_PG_ADVISORY_XACT_LOCK_INT8, Ours::Lock, TRANSACTION),
    (pg_sys::F_PG_ADVISORY_XACT_LOCK_SHARED_INT8, Ours::Lock, TRANSACTION | SHARED),
    (pg_sys::F_PG_ADVISORY_LOCK_INT4_INT4, Ours::LockPair, 0),
    (pg_sys::F_PG_ADVISORY_LOCK_SHARED_INT4_INT4, Ours::LockPair, SHARED),
    (pg_sys::F_PG_ADVISORY_XACT_LOCK_INT4_INT4, Ours::LockPair, TRANSACTION),
    (pg_sys::F_PG_ADVISORY_XACT_LOCK_SHARED_INT4_INT4, Ours::LockPair, TRANSACTION | SHARED),
    (pg_sys::F_PG_TRY_ADVISORY_LOCK_INT8, Ours::Try, 0),
    (pg_sys::F_PG_TRY_ADVISORY_LOCK_SHARED_INT8, Ours::Try, SHARED),
    (pg_sys::F_PG_TRY_ADVISORY_XACT_LOCK_INT8, Ours::Try, TRANSACTION),
    (pg_sys::F_PG_TRY_ADVISORY_XACT_LOCK_SHARED_INT8, Ours::Try, TRANSACTION | SHARED),
    (pg_sys::F_PG_TRY_ADVISORY_LOCK_INT4_INT4, Ours::TryPair, 0),
    (pg_sys::F_PG_TRY_ADVISORY_LOCK_SHARED_INT4_INT4, Ours::TryPair, SHARED),
    (pg_sys::F_PG_TRY_ADVISORY_XACT_LOCK_INT4_INT4, Ours::TryPair, TRANSACTION),
    (pg_sys::F_PG_TRY_ADVISORY_XACT_LOCK_SHARED_INT4_INT4, Ours::TryPair, TRANSACTION | SHARED),
];

const RELEASE: [u32; 5] = [
    pg_sys::F_PG_ADVISORY_UNLOCK_INT8,
    pg_sys::F_PG_ADVISORY_UNLOCK_SHARED_INT8,
    pg_sys::F_PG_ADVISORY_UNLOCK_INT4_INT4,
    pg_sys::F_PG_ADVISORY_UNLOCK_SHARED_INT4_INT4,
    pg_sys::F_PG_ADVISORY_UNLOCK_ALL,
];

thread_local! {
    /// Whether the transaction has prepared a call of one of these.
    static RELEASES: Cell<bool> = const { Cell::new(false) };
}

/// The server prepares the call of a function.
pub fn function_prepared(function: Oid) {
    let function = function.to_u32();
    if RELEASE.contains(&function) {
        RELEASES.set(true);
    } else if takes(function) {
        let is_node = shmem::header().configured.load(Ordering::Acquire) != 0;
        if !is_node || session::is_in_cluster() && !is_exchanged(function) {
            (callbacks().advisory_locks_early)();
        }
    }
}

/// Before `DISCARD`, which may do the same.
pub fn discards() {
    RELEASES.set(true);
}

/// The transaction has ended. Returns whether it may have released a session's lock.
pub fn forget_calls() -> bool {
    RELEASES.take()
}

/// A query or a utility statement has run. For a plain frame.
pub fn statement_ended() {
    if RELEASES.get() {
        unlocked(0, 0.into());
    }
}

/// Who waits on other nodes is told of this session's end.
pub fn wake_at_exit() {
    // SAFETY: these callbacks run after the server has released the session's locks, and the last one first: so while the
    // process still has its place.
    unsafe { pg_sys::on_shmem_exit(Some(unlocked), 0.into()) };
}

#[pgrx::pg_guard]
extern "C-unwind" fn unlocked(_code: c_int, _argument: pg_sys::Datum) {
    (callbacks().advisory_unlocked)();
}

/// Whether this is one of the server's functions that take advisory locks.
pub fn takes(function: u32) -> bool {
    CALLS.iter().any(|(theirs, ..)| *theirs == function)
}

/// Whether it is one of them, and the extension has ours for it already.
pub fn is_exchanged(function: u32) -> bool {
    let call = CALLS.iter().find(|(theirs, ..)| *theirs == function);
    call.is_some_and(|(_, ours, _)| our_function(*ours) != pg_sys::InvalidOid)
}

/// Whether this is one of the server's functions that take or release advisory locks of the session.
pub fn is_for_session(function: u32) -> bool {
    RELEASE.contains(&function)
        || CALLS.iter().any(|(theirs, _, bits)| *theirs == function && bits & TRANSACTION == 0)
}

/// Puts our function in the place of the server's, if it is one that takes an advisory lock.
///
/// # Safety
/// A call in a query that is being planned. A plain frame: errors of the server pass through it.
pub unsafe fn exchange(call: *mut pg_sys::FuncExpr) {
    // SAFETY: the caller's promise. The arguments of ours are those of the server's and one more; the result is the
    // same.
    unsafe {
        let function = (*call).funcid.to_u32();
        let Some((_, ours, bits)) = CALLS.iter().find(|(theirs, ..)| *theirs == function) else {
            return;
        };
        let ours = our_function(*ours);
        if ours != pg_sys::InvalidOid {
            (*call).args = with_integer((*call).args, (*bits).into());
            (*call).funcid = ours;
        }
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn with_integer(
    arguments: *mut pg_sys::List,
    value: pg_sys::Datum,
) -> *mut pg_sys::List {
    // SAFETY: the arguments of a call, in the planner's memory.
    unsafe {
        let last =
            pg_sys::makeConst(pg_sys::INT4OID, -1, pg_sys::InvalidOid, 4, value, false, true);
        pg_sys::lappend(arguments, last.cast())
    }
}

/// Our function, if the extension has it already.
#[pgrx::pg_guard]
extern "C-unwind" fn our_function(ours: Ours) -> Oid {
    let (int, bigint) = (pg_sys::INT4OID, pg_sys::INT8OID);
    let (name, arguments): (&CStr, &[Oid]) = match ours {
        Ours::Lock => (c"advisory_lock", &[bigint, int]),
        Ours::LockPair => (c"advisory_lock", &[int, int, int]),
        Ours::Try => (c"try_advisory_lock", &[bigint, int]),
        Ours::TryPair => (c"try_advisory_lock", &[int, int, int]),
    };
    // SAFETY: catalog look-ups inside a transaction.
    unsafe { rights::mtm_function(name, arguments) }
}

/// An ERROR unless the user may call the server's function in whose place this one of ours is called.
pub fn require_right(ours: Ours, bits: i32) {
    let same =
        |(_, one, how): &&(u32, Ours, i32)| (*one, *how) == (ours, bits & (TRANSACTION | SHARED));
    let Some((theirs, ..)) = CALLS.iter().find(same) else { return };
    rights::require_call(Oid::from(*theirs));
}

fn tag(key: Key) -> pg_sys::LOCKTAG {
    pg_sys::LOCKTAG {
        // SAFETY: a variable of this process.
        locktag_field1: unsafe { pg_sys::MyDatabaseId }.to_u32(),
        locktag_field2: key.high,
        locktag_field3: key.low,
        // As in lockfuncs.c.
        locktag_field4: if key.pair { 2 } else { 1 },
        locktag_type: pg_sys::LockTagType::LOCKTAG_ADVISORY as u8,
        locktag_lockmethodid: pg_sys::USER_LOCKMETHOD as u8,
    }
}

const fn level(mode: Mode) -> pg_sys::LOCKMODE {
    match mode {
        Mode::Shared => pg_sys::ShareLock as pg_sys::LOCKMODE,
        Mode::Exclusive => pg_sys::ExclusiveLock as pg_sys::LOCKMODE,
    }
}

/// Takes a lock on this server, as the server's own function; `false` if somebody has it and it does not wait.
pub fn take(key: Key, mode: Mode, span: Span, waits: bool) -> bool {
    let tag = tag(key);
    // SAFETY: inside a transaction.
    let got =
        unsafe { pg_sys::LockAcquire(&raw const tag, level(mode), span == Span::Session, !waits) };
    got != LockAcquireResult::LOCKACQUIRE_NOT_AVAIL
}

/// Gives back what [`take`] has taken.
pub fn give_back(key: Key, mode: Mode, span: Span) {
    let tag = tag(key);
    // SAFETY: inside the same transaction.
    unsafe { pg_sys::LockRelease(&raw const tag, level(mode), span == Span::Session) };
}

/// Whether this session has the lock so.
pub fn has(key: Key, mode: Mode) -> bool {
    compat::holds_lock(&tag(key), level(mode))
}

/// Calls `found` with each advisory lock of the replicated database, and the pid of who has it or, if the last
/// argument is `None`, waits for it; 0 is a prepared transaction.
fn each(mut found: impl FnMut(&pg_sys::LOCKTAG, i32, Option<i32>)) {
    let database = shmem::header().database.load(Ordering::Acquire);
    // SAFETY: the server returns a copy of its lock table, which is freed here.
    unsafe {
        let data = pg_sys::GetLockStatusData();
        let locks = core::slice::from_raw_parts((*data).locks, (*data).nelements as usize);
        for lock in locks {
            let tag = &lock.locktag;
            let advisory = u32::from(tag.locktag_type) == pg_sys::LockTagType::LOCKTAG_ADVISORY;
            // Others than 1 and 2 are no user's.
            if advisory && tag.locktag_field1 == database && matches!(tag.locktag_field4, 1 | 2) {
                found(tag, lock.pid, (lock.holdMask != 0).then_some(lock.holdMask));
            }
        }
        pg_sys::pfree((*data).locks.cast());
        pg_sys::pfree(data.cast());
    }
}

/// Pids of those who have a lock on this server that excludes this one; 0 is a prepared transaction.
pub fn holders(key: Key, mode: Mode) -> Vec<i32> {
    let modes = [Mode::Shared, Mode::Exclusive].into_iter().filter(|other| other.excludes(mode));
    let excluded = modes.fold(0, |mask, other| mask | 1 << level(other));
    let database = shmem::header().database.load(Ordering::Acquire);
    let wanted = pg_sys::LOCKTAG { locktag_field1: database, ..tag(key) };
    // The copy takes milliseconds beside a dump of many tables, in a process that heartbeats need.
    let users = xact::users_of(&wanted).unwrap_or_else(|| {
        let mut users = Vec::new();
        each(|tag, pid, held| {
            users.extend(held.filter(|_| xact::is_same_lock(tag, &wanted)).map(|held| (pid, held)));
        });
        users
    });
    users.into_iter().filter(|(_, held)| held & excluded != 0).map(|(pid, _)| pid).collect()
}

/// Pids of all who have advisory locks of the replicated database, or wait for one on this server.
pub fn users() -> Vec<i32> {
    let mut pids = Vec::new();
    each(|_, pid, _| {
        if pid > 0 && !pids.contains(&pid) {
            pids.push(pid);
        }
    });
    pids
}
