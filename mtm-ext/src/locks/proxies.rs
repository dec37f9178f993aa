//! Who goes past the proxies of other nodes' transactions (specs/adr/0315).
//!
//! A proxy keeps clients out. What nodes do for each other must get through: the locker may wait for the very transaction
//! that is to be applied, and its own changes need the tables.

use crate::pg::proc::{self, ProcNo};
use crate::pg::{lock_queue, lockwait, shmem, xact};
use core::sync::atomic::Ordering;
use mtm_core::Gid;
use mtm_node::lock_manager::Proxy;
use pgrx::pg_sys;

/// A proxy as it was a moment ago.
#[derive(Clone, Copy, Debug)]
pub struct Seen {
    /// Its slot.
    pub at: ProcNo,
    /// Its process, which never is anything else.
    pub pid: i32,
    /// What it does.
    pub proxy: Proxy,
}

fn is_of_nodes(at: ProcNo) -> bool {
    let marked = shmem::node(|state| state.backends.get(at as usize).map(|at| at.of_nodes));
    marked == Some(proc::pid_of(at))
}

/// Whether this node has proxies or lockers.
pub fn are_there() -> bool {
    shmem::header().has_table_locks.load(Ordering::Acquire) != 0
}

/// This node's proxies.
pub fn all() -> Vec<Seen> {
    if !are_there() {
        return Vec::new();
    }
    let seen = |(at, proxy)| Seen { at: at as ProcNo, pid: proc::pid_of(at as ProcNo), proxy };
    shmem::row_locks(|locks| locks.proxies().map(seen).collect())
}

/// Whether one of them has this table or sequence, or waits for it while nobody keeps its writers out.
pub fn want(relid: pg_sys::Oid) -> bool {
    let table = (pg_sys::RelationRelationId, relid);
    let is_open = || !lockwait::has_users(relid, pg_sys::RowExclusiveLock.cast_signed());
    // In this order, since it may get the lock in between.
    all().iter().any(|one| {
        lockwait::awaited_object(one.at) == Some(table) && is_open()
            || xact::objects_locked_by(one.at, one.pid).iter().any(|(had, _)| *had == table)
    })
}

/// The table that the process in this slot waits for, if it is a locker that has left the line, or its proxy.
fn first_at(waiter: ProcNo) -> Option<u32> {
    let table = lockwait::awaited_object(waiter)?.1.to_u32();
    shmem::row_locks(|locks| locks.goes_first_at(waiter as usize, table)).then_some(table)
}

/// Whether the process in this slot is a locker that has gone before this proxy already, at the table for which it waits
/// again. The server lets who has a table go before those who wait for him, but here it sees two holders.
fn has_passed(waiter: ProcNo, one: &Seen) -> bool {
    let object =
        lockwait::awaited_object(waiter).filter(|(_, oid)| one.proxy.is_tentative(oid.to_u32()));
    if object.is_none() || !shmem::row_locks(|locks| locks.is_locker(waiter as usize)) {
        return false;
    }
    let modes = |at, pid| {
        let all = xact::objects_locked_by(at, pid).into_iter();
        all.filter(|(had, _)| Some(*had) == object).map(|(_, mode)| mode)
    };
    let own = modes(waiter, proc::pid_of(waiter));
    let kept_out = own.fold(0, |all, mode| all | lockwait::conflicts_of(mode));
    kept_out != 0 && modes(one.at, one.pid).any(|mode| kept_out & 1 << mode != 0)
}

/// The pids of those proxies that the process in this slot does not wait for. Lockers of one node are put in order there.
pub fn passed_by(waiter: ProcNo, all: &[Seen]) -> Vec<i32> {
    let origin = |one: &Seen| one.proxy.locker.ticket.node;
    let own = all.iter().find(|one| one.at == waiter).map(origin);
    // A parallel worker goes where its leader has gone.
    let leader = lockwait::leader_of(waiter).unwrap_or(waiter);
    let passes_all = is_of_nodes(leader) || leader != waiter && lock_queue::is_had_by_group(waiter);
    let first = first_at(waiter);
    let passes = |one: &&Seen| {
        own.map_or(passes_all, |own| own == origin(one))
            || first.is_some_and(|table| one.proxy.is_tentative(table))
            || has_passed(waiter, one)
    };
    all.iter().filter(passes).map(|one| one.pid).collect()
}

/// Lets the process in this slot through if it waits for nobody but proxies that it passes. Who works for the cluster
/// or goes first does not stand in line behind this node's lockers either.
pub fn let_through(waiter: ProcNo, all: &[Seen]) -> bool {
    let Some(object) = lockwait::awaited_object(waiter).filter(|_| are_there()) else {
        return false;
    };
    let passed = passed_by(waiter, all);
    if is_of_nodes(waiter) || first_at(waiter).is_some() {
        let pid = |at: usize| proc::pid_of(at as ProcNo);
        let lockers: Vec<_> = shmem::row_locks(|locks| locks.lockers().map(pid).collect());
        return !(passed.is_empty() && lockers.is_empty())
            && lock_queue::pass(waiter, object, &passed, &lockers);
    }
    if !is_proxy(waiter, all) && !passed.is_empty() {
        return lock_queue::pass(waiter, object, &passed, &[]);
    }
    waits_beside_proxies(waiter, all) && take_turn(waiter, object, &passed, all)
}

fn is_proxy(at: ProcNo, all: &[Seen]) -> bool {
    all.iter().any(|one| one.at == at)
}

/// Whether the process in this slot may wait for what it could have together with a proxy of another locker.
pub fn waits_beside_proxies(waiter: ProcNo, all: &[Seen]) -> bool {
    all.iter().any(|one| one.at != waiter)
        && (is_proxy(waiter, all) || lockwait::waits_to_share(waiter))
}

/// Lets it have that, unless clients wait who would be before it on one server: a stream of lockers must not keep them out.
fn take_turn(waiter: ProcNo, object: lockwait::Object, passed: &[i32], all: &[Seen]) -> bool {
    let line = match lockwait::obstacle(waiter, passed) {
        lockwait::Obstacle::Line(_, line) => line,
        lockwait::Obstacle::Processes(_) => Vec::new(),
    };
    let since = shmem::row_locks(|locks| locks.in_line_since(waiter as usize, object.1.to_u32()));
    let is_later =
        |at| since.is_some_and(|since| lockwait::waited_us(at) < proc::now().since(since));
    let is_overtaken = |&at: &ProcNo| match is_of_nodes(at) {
        // It passes proxies in its turn.
        true => is_proxy(waiter, all),
        false => first_at(at).is_none() && is_later(at),
    };
    let overtaken: Vec<_> = line.iter().copied().map(proc::pid_of).collect();
    line.iter().all(is_overtaken) && lock_queue::pass(waiter, object, passed, &overtaken)
}

/// Lets a process that applies a transaction go before sessions that wait for clients of this node, as a VACUUM FULL.
/// One server would not put that transaction in line, for it has the table already. Once these clients have ended
/// nobody goes first, so the line moves on.
fn overtake_blocked_clients(worker: ProcNo) {
    if lockwait::awaited_relation(worker).is_none() {
        return;
    }
    let lockwait::Obstacle::Line(lock, line) = lockwait::obstacle(worker, &[]) else { return };
    let is_client = |at: ProcNo| !is_of_nodes(at);
    let waits_anyway =
        |at: &ProcNo| is_client(*at) && lockwait::next_to(*at).into_iter().any(is_client);
    if line.iter().all(waits_anyway) {
        let overtaken: Vec<_> = line.into_iter().map(proc::pid_of).collect();
        lock_queue::pass_at(worker, lock, &[], &overtaken);
    }
}

/// What a process that applies a transaction waits for, when it has passed whom it may. What lies behind a proxy is for
/// searches for deadlocks. It ends before the processes that are `left_out`, too.
pub fn chain(worker: ProcNo, left_out: &[ProcNo]) -> lockwait::Chain {
    let all = all();
    if !let_through(worker, &all) {
        overtake_blocked_clients(worker);
    }
    let left_out = left_out.iter().copied().map(proc::pid_of);
    lockwait::chain_without(worker, all.iter().map(|one| one.pid).chain(left_out))
}

/// This process may come to a proxy in a moment. Who waits for a lock can do nothing for himself.
pub fn call_watch() {
    if are_there() {
        proc::wake(shmem::header().resolver.load(Ordering::Acquire));
    }
}

/// Before this transaction changes the schema here: takes the locks of its proxy, so that nobody who waits for them comes
/// in between.
pub fn take_over(gid: &Gid) {
    let is_its = |one: &Seen| one.proxy.commits == Some(*gid) && !one.proxy.is_relieved;
    let Some(seen) = all().into_iter().find(is_its) else { return };
    let tell = |note: fn(&mut Proxy)| {
        shmem::row_locks(|locks| {
            locks.proxy(seen.at as usize).filter(|proxy| proxy.commits == Some(*gid)).map(note)
        });
        proc::wake(seen.at);
    };
    for (object, mode) in xact::objects_locked_by(seen.at, seen.pid) {
        tell(|proxy| proxy.heir = Some(proc::my_procno() as usize));
        lockwait::lock(object, mode);
    }
    tell(|proxy| (proxy.heir, proxy.is_relieved) = (None, true));
}
