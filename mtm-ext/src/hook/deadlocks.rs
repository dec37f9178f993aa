//! Searches for deadlocks on their way through this node: from those who are waited for to those whom they wait for.

use crate::locks::proxies::{self, Seen};
use crate::pg::awaits_sessions::AwaitsSessions;
use crate::pg::lockwait::Obstacle;
use crate::pg::proc::{self, ProcNo};
use crate::pg::{lock_queue, lockwait, shmem};
use crate::{cluster, dmq};
use core::cell::Cell;
use mtm_core::{Gid, NodeSet};
use mtm_node::lock_manager::{Found, LockMessage, Met, Search, SearchBudget, Ticket};
use mtm_node::protocol::Protocol;
use mtm_node::wire::Wire;

pub(super) fn send(nodes: NodeSet, message: LockMessage) {
    if !nodes.is_empty() {
        dmq::send_wire(nodes, &Wire::RowLock(message));
    }
}

/// Lets this process `follow` a search that has arrived, if it can spare the time.
pub(super) fn within_budget(search: Search, follow: impl FnOnce()) {
    thread_local! {
        static BUDGET: Cell<SearchBudget> = const { Cell::new(SearchBudget::FULL) };
    }
    let begun = proc::now();
    if BUDGET.get().admits(search, begun) {
        follow();
        BUDGET.set(BUDGET.get().after(begun, proc::now()));
    }
}

/// This session has waited long for its proxies.
pub fn search_users() {
    let me = proc::my_procno() as usize;
    if let Some((nodes, search)) = shmem::row_locks(|locks| locks.search_users(me)) {
        send(nodes.intersection(shmem::other_members()), search);
    }
}

/// The same for its sessions.
pub fn search_sessions() {
    if cluster::writes(Protocol::THIRD)
        && let Some(search) = AwaitsSessions::of(proc::my_procno(), |wait, _| wait.search())
    {
        send(shmem::other_members(), search);
    }
}

/// Lets the process in this slot go first, if it only stands in line behind some who wait for it in the end.
pub fn search_line(waiter: ProcNo, number: u8, all: &[Seen]) {
    if let Obstacle::Line(_, before) = lockwait::obstacle(waiter, &proxies::passed_by(waiter, all))
    {
        let search = shmem::row_locks(|locks| locks.search_line(waiter as usize, number));
        within_budget(search, || {
            follow(search, before.into_iter().map(|at| at as usize).collect())
        });
    }
}

/// Goes on at the process that applies this transaction.
pub(super) fn follow_apply(search: Search, gid: &Gid) {
    let worker = shmem::node(|state| state.notes.get_mut(gid).map(|note| note.worker));
    follow(search, worker.and_then(|at| usize::try_from(at).ok()).into_iter().collect());
}

/// Goes on at the proxy of this locker.
pub(super) fn follow_proxy(search: Search, locker: Ticket) {
    let is_its = |one: &Seen| one.proxy.locker.ticket == locker;
    let Some(seen) = proxies::all().into_iter().find(is_its) else { return };
    follow(search, vec![seen.at as usize]);
}

/// Goes on at these processes of this node, and at whom they wait for here.
pub(super) fn follow(search: Search, first: Vec<usize>) {
    follow_each(first.into_iter().map(|at| (at, search)).collect());
}

/// The same with a search for each.
pub(super) fn follow_each(first: Vec<(usize, Search)>) {
    let all = proxies::all();
    // Each with the search that has come to it, and from whom.
    let mut reached: Vec<_> =
        first.into_iter().map(|(at, search)| (at as ProcNo, search, None)).collect();
    let (mut next, mut chased) = (0, Vec::new());
    while let Some(&(at, search, from)) = reached.get(next) {
        next += 1;
        follow_elsewhere(search, at as usize);
        let Some((search, blockers)) = awaited_by(search, at, &all) else { continue };
        let promised = promised_holders(at, &blockers);
        let parallel = lockwait::parallel_with(at);
        let waits = !(blockers.is_empty() && promised.is_empty() && parallel.is_empty());
        // It may have committed since it was found, and wait in its next transaction.
        if from.is_some_and(|from| waits && !lockwait::next_to(from).contains(&at)) {
            continue;
        }
        for gid in promised {
            if !chased.contains(&(gid, search)) {
                chased.push((gid, search));
                chase_commit(search, gid);
            }
        }
        let is_reached =
            |all: &[_], other| all.iter().any(|&(at, by, _)| (at, by) == (other, search));
        for other in parallel {
            if !is_reached(&reached, other) {
                reached.push((other, search, None));
            }
        }
        for blocker in blockers {
            let is_back = is_reached(&reached, blocker);
            match all.iter().find(|one| one.at == blocker) {
                Some(proxy) => meet(search, at, proxy, is_back, &all),
                None if is_back => {}
                None => reached.push((blocker, search, Some(at))),
            }
        }
    }
}

/// How a search goes on behind a process, and where. A line can be put in another order, so it counts only for who has
/// nothing else to wait for.
fn awaited_by(search: Search, waiter: ProcNo, all: &[Seen]) -> Option<(Search, Vec<ProcNo>)> {
    let passed = proxies::passed_by(waiter, all);
    let (lock, before) = match lockwait::obstacle(waiter, &passed) {
        Obstacle::Processes(blockers) => return Some((search, blockers)),
        Obstacle::Line(lock, before) => (lock, before),
    };
    let Some(search) = shmem::row_locks(|locks| locks.found_in_line(waiter as usize, search))
    else {
        let overtaken: Vec<i32> = before.into_iter().map(proc::pid_of).collect();
        lock_queue::pass_at(waiter, lock, &passed, &overtaken);
        return None;
    };
    Some((search, before))
}

/// The search has come to somebody who waits for a proxy. It `is_back` if it has come to this node by that one.
fn meet(search: Search, waiter: ProcNo, proxy: &Seen, is_back: bool, all: &[Seen]) {
    let mut passed = proxies::passed_by(waiter, all);
    let Some(object) = lockwait::awaited_object(waiter).filter(|_| !passed.contains(&proxy.pid))
    else {
        return;
    };
    let table = object.1.to_u32();
    match shmem::row_locks(|locks| locks.met(proxy.at as usize, table, search, is_back)) {
        Met::Enough => {}
        Met::Wait(nodes, next) => send(nodes, next),
        Met::Passes => {
            passed
                .extend(all.iter().filter(|one| one.proxy.is_tentative(table)).map(|one| one.pid));
            lock_queue::pass(waiter, object, &passed, &[]);
        }
        Met::Deadlock => lock_queue::fail(waiter, object),
    }
}

/// Transactions of other nodes that this one has promised, and that have what a process waits for: they are prepared, or kept
/// open by one of its `blockers`. They wait for the votes of the other members.
fn promised_holders(waiter: ProcNo, blockers: &[ProcNo]) -> Vec<Gid> {
    let prepared = lock_queue::prepared_holders(waiter);
    if prepared.is_empty() && blockers.is_empty() {
        return Vec::new();
    }
    shmem::node(|state| state.promised_with(blockers, &prepared))
}

/// Goes on at the members that have not voted for this transaction.
fn chase_commit(search: Search, gid: Gid) {
    if let Some(hops) = search.hops.checked_sub(1).filter(|_| search.passes_commits()) {
        send(shmem::other_members(), LockMessage::ChaseApply(Search { hops, ..search }, gid));
    }
}

/// Goes on where a process of this node waits for other nodes.
fn follow_elsewhere(search: Search, at: usize) {
    let others = shmem::other_members();
    let found = AwaitsSessions::of(at as ProcNo, |wait, _| wait.found(search, others));
    match found.unwrap_or_else(|| shmem::row_locks(|locks| locks.found(at, search))) {
        Found::Deadlock | Found::GoesFirst => proc::wake(at as ProcNo),
        Found::Wait(nodes, next) => send(nodes, next),
        Found::Enough => {}
        Found::NoWait if super::advisory::found(at, search) => {}
        Found::NoWait => {
            // Who commits waits for the votes of the others.
            if let Some(gid) = shmem::node(|state| state.backends.get(at)?.announced()) {
                chase_commit(search, gid);
            }
        }
    }
}
