//! Asks other nodes for rows that this session is about to change or lock, and waits for them; answers when they ask.
//! The rules are those of [`mtm_node::lock_manager`].

use super::deadlocks::{self, send};
use crate::locks::proxies;
use crate::pg::callbacks::{Got, IsLost, Policy};
use crate::pg::{lockwait, node_sessions, proc, session, shmem, timeouts};
use crate::transaction::statement_retry;
use crate::{guc, report};
use core::cell::{Cell, RefCell};
use mtm_core::{Instant, NodeId, NodeSet};
use mtm_node::lock_manager::{
    ASK_AGAIN_US, LockManager, LockMessage, Purpose, Request, Row, Standing, Strength, Ticket, Wish,
};
use mtm_node::protocol::Protocol;
use pgrx::PgSqlErrorCode;

thread_local! {
    /// Whether this session's transaction has locked rows, or waits for one.
    static LOCKS: Cell<bool> = const { Cell::new(false) };
    /// Whether it may have preclaims.
    static PRECLAIMS: Cell<bool> = const { Cell::new(false) };
    /// How many rows it had locked when each of its subtransactions began.
    static BEFORE: RefCell<Vec<u32>> = const { RefCell::new(Vec::new()) };
}

/// Whether this session's rows are locked on all nodes.
pub fn are_on() -> bool {
    guc::ROW_LOCKS.get() && session::replicates() && session::writes(Protocol::THIRD)
}

fn most() -> u32 {
    guc::MAX_ROW_LOCKS.get().unsigned_abs()
}

/// The nodes that may have rows.
pub(super) fn peers() -> NodeSet {
    shmem::header().peers_set().difference(shmem::header().left_out_set())
}

/// See [`LockManager::is_used_elsewhere`].
pub fn is_contested(table: u64, strength: Strength) -> bool {
    shmem::row_locks(|locks| locks.is_used_elsewhere(table, strength, peers()))
}

/// Locks a row on all nodes. An ERROR if that cannot be, as the server's own.
pub fn lock(row: Row, how: (Strength, Purpose), policy: Policy) -> Got {
    lock_unless(row, how, policy, &|| false)
}

/// The same for a row that may cease to be worth a wait.
pub fn lock_unless(
    row: Row,
    (strength, purpose): (Strength, Purpose),
    policy: Policy,
    is_lost: IsLost<'_>,
) -> Got {
    let me = proc::my_procno() as usize;
    let peers = if policy == Policy::Unasked { NodeSet::EMPTY } else { peers() };
    let wish = shmem::row_locks(|locks| match (policy, strength) {
        _ if locks.count_used(me) >= most() => Some((Wish::TooMany, false)),
        (Policy::Uncontested, _) if locks.is_contested(me, row, strength, peers) => None,
        (Policy::Optimistic, Strength::NoKeyUpdate) => {
            Some((locks.want_optimistically(me, row, peers, proc::now()), locks.is_optimistic(me)))
        }
        _ => Some((locks.want(me, row, (strength, purpose), peers, proc::now()), false)),
    });
    let Some((wish, is_optimistic)) = wish else { return Got::Busy };
    LOCKS.set(true);
    if is_optimistic {
        statement_retry::relies_on_it();
    }
    match wish {
        Wish::Has => Got::Row,
        Wish::TooMany => Got::Enough,
        Wish::Asks(request, nodes) => {
            send(nodes.intersection(shmem::other_members()), LockMessage::Ask(request));
            let mut wait = Wait::new(request, policy);
            wait.overtake();
            wait.run(me, is_lost)
        }
    }
}

struct Wait {
    request: Request,
    policy: Policy,
    begun: Instant,
    ask: Instant,
    search: Instant,
    /// The lockers that were asked to step back.
    overtaken: Vec<Ticket>,
}

impl Wait {
    fn new(request: Request, policy: Policy) -> Self {
        let now = proc::now();
        let (ask, search) = (now.plus_us(ASK_AGAIN_US), now.plus_us(timeouts::deadlock_us()));
        Self { request, policy, begun: now, ask, search, overtaken: Vec::new() }
    }

    /// If it wants a table, a locker may wait for this very transaction. As on one server it goes first, or finds the
    /// deadlock at once.
    fn overtake(&mut self) {
        if !self.request.row.is_whole() || self.policy != Policy::Wait {
            return;
        }
        let is_behind =
            |one: &proxies::Seen| lockwait::next_to(one.at).contains(&proc::my_procno());
        for locker in proxies::all().into_iter().filter(is_behind).map(|one| one.proxy.locker) {
            match locker.steps_back {
                // It has the table from an earlier statement. To begin again and again would keep it from searching.
                true if self.overtaken.contains(&locker.ticket) => {}
                true => {
                    self.overtaken.push(locker.ticket);
                    let message = LockMessage::StepBack(locker.ticket, self.request);
                    send(NodeSet::only(locker.ticket.node), message);
                }
                false => self.search = self.begun,
            }
        }
    }

    fn run(mut self, me: usize, is_lost: IsLost<'_>) -> Got {
        let gives_up = self.policy.patience_us().map(|us| self.begun.plus_us(us));
        let mut has_met = false;
        loop {
            let (others, waited_us) = (shmem::other_members(), proc::now().since(self.begun));
            let (standing, request) = shmem::row_locks(|locks| {
                let standing = locks.look(me, others);
                if standing == Standing::Has && !has_met && !others.is_empty() {
                    locks.note_round_trip(waited_us);
                }
                (standing, locks.request(me))
            });
            has_met |= matches!(standing, Standing::Waits(_, busy) if !busy.is_empty());
            if let Some(request) = request.filter(|request| *request != self.request) {
                // Somebody has passed it, or it goes first.
                (self.request, self.ask) = (request, proc::now());
            }
            let is_taken = match standing {
                Standing::Has => {
                    if self.request.purpose == Purpose::Check {
                        // Answers who has stood behind it.
                        release(u32::MAX);
                    }
                    return Got::Asked;
                }
                Standing::Deadlock => report::deadlock(),
                Standing::Waits(_, busy) if !busy.is_empty() && is_lost() => {
                    release(u32::MAX);
                    return Got::Needless;
                }
                Standing::Waits(_, busy) if !busy.is_empty() && joins_sleeper(me) => continue,
                Standing::Waits(missing, busy) => {
                    if !busy.is_empty() && gives_up.is_some_and(|then| then <= proc::now()) {
                        release(u32::MAX);
                        return Got::Busy;
                    }
                    self.repeat(me, missing);
                    !busy.is_empty()
                }
            };
            if is_taken && PRECLAIMS.get() {
                drop_preclaims(0);
                continue;
            }
            let now = proc::now();
            // It is for waits for somebody's lock, not for answers.
            let limit = timeouts::lock_us().filter(|_| is_taken).map(|us| self.begun.plus_us(us));
            if limit.is_some_and(|limit| limit <= now) {
                let what = if self.request.row.is_whole() { "object" } else { "row" };
                raise_timeout(&format!("A transaction of another node has locked the {what}."));
            }
            let ends = limit.into_iter().chain(gives_up.filter(|_| is_taken));
            let next = ends.fold(self.ask.min(self.search), Instant::min);
            let shown = (is_taken && gives_up.is_none()).then_some(proc::Locked::Row);
            proc::wait_for_lock(shown, None, next.since(now));
            proc::check_interrupts();
        }
    }

    fn repeat(&mut self, me: usize, missing: NodeSet) {
        let now = proc::now();
        if self.ask <= now {
            super::commit_errors::refuse_unless_online();
            self.ask = now.plus_us(ASK_AGAIN_US);
            send(missing, LockMessage::Ask(self.request));
            self.overtake();
        }
        if self.search <= now {
            self.search = now.plus_us(timeouts::deadlock_us());
            if let Some((nodes, search)) = shmem::row_locks(|locks| locks.search(me)) {
                send(nodes, search);
            }
        }
    }
}

/// Whether a session of this node has the row that this one wants, and waits for this one: then both have it.
fn joins_sleeper(me: usize) -> bool {
    let waits_for_me =
        |at: &usize| lockwait::next_to(*at as proc::ProcNo).contains(&proc::my_procno());
    let possible = shmem::row_locks(|locks| locks.possible_sleepers(me));
    possible
        .into_iter()
        .filter(waits_for_me)
        .any(|at| shmem::row_locks(|locks| locks.join_sleeper(me, at)))
}

pub(super) fn raise_timeout(detail: &str) -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
        "canceling statement due to lock timeout",
        detail,
        "",
    )
}

/// How many rows this session's transaction has locked.
pub fn count() -> u32 {
    match LOCKS.get() {
        true => shmem::row_locks(|locks| locks.count(proc::my_procno() as usize)),
        false => 0,
    }
}

/// Whether it asks for more values of new rows: these leave half of its locks to others.
pub fn takes_values() -> bool {
    let me = proc::my_procno() as usize;
    !LOCKS.get()
        || shmem::row_locks(|locks| locks.count_used(me) < most() / 2 && locks.takes_values(me))
}

/// A subtransaction of this session begins.
pub fn part_begins() {
    let count = count();
    BEFORE.with_borrow_mut(|before| before.push(count));
}

/// It has ended; what it has locked stays locked if it is not rolled back.
pub fn part_ended(rolled_back: bool) {
    if rolled_back {
        super::advisory::gives_up();
    }
    let keeps = BEFORE.with_borrow_mut(Vec::pop);
    if rolled_back && LOCKS.get() {
        release(keeps.unwrap_or(0));
    }
}

/// The session's transaction has ended.
pub fn ended() {
    super::advisory::ends();
    super::right_of_way::transaction_ended();
    BEFORE.with_borrow_mut(Vec::clear);
    if LOCKS.replace(false) {
        answering(|locks, me, answer| locks.end(me, answer));
    }
}

/// Frees the rows that this session has locked since it had so many, and those who wait for them.
pub fn release(keeps: u32) {
    answering(|locks, me, answer| locks.release(me, keeps, answer));
}

/// The rows that this session has locked since it had so many stay as they are: nobody waits who only checks them.
pub fn only_hold(had: u32, most: Strength) {
    answering(|locks, me, answer| locks.only_hold(me, had, most, answer));
}

/// See [`LockManager::preclaim`].
pub fn preclaim(had: u32) {
    // Near its limit a statement may take its rows without a word, so these stay locked.
    if LOCKS.get() && takes_values() {
        PRECLAIMS.set(true);
        shmem::row_locks(|locks| locks.preclaim(proc::my_procno() as usize, had, proc::now()));
    }
}

/// See [`LockManager::drop_preclaims`].
pub fn drop_preclaims(had: u32) {
    if PRECLAIMS.get() {
        PRECLAIMS.set(had > 0);
        answering(|locks, me, answer| locks.drop_preclaims(me, had, answer));
    }
}

/// This session waits in its server for the row that it has locked since it `had` so many. Whether it still has that.
pub fn sleep(had: u32, firm_us: u64, wait: &mut dyn FnMut()) -> bool {
    let me = proc::my_procno() as usize;
    shmem::row_locks(|locks| locks.sleep(me, had, proc::now().plus_us(firm_us)));
    wait();
    shmem::row_locks(|locks| locks.wake(me))
}

/// Sends the answers that `body` gives, which gets this process' place.
fn answering<R>(
    body: impl FnOnce(&mut LockManager<'_>, usize, &mut dyn FnMut(NodeId, LockMessage)) -> R,
) -> R {
    let mut answers = Vec::new();
    let result = shmem::row_locks(|locks| {
        body(locks, proc::my_procno() as usize, &mut |node, answer| answers.push((node, answer)))
    });
    for (node, answer) in answers {
        send(NodeSet::only(node), answer);
    }
    result
}

/// Another node says something about row locks.
pub fn take(from: NodeId, message: LockMessage) {
    match message.search() {
        Some(search) => deadlocks::within_budget(search, || handle(from, message)),
        None => handle(from, message),
    }
}

fn handle(from: NodeId, message: LockMessage) {
    match message {
        LockMessage::Ask(request) if request.ticket.node == from => {
            let now = proc::now();
            let passed = answering(|locks, _, answer| locks.asked(request, now, answer));
            passed.into_iter().for_each(|at| proc::wake(at as proc::ProcNo));
        }
        LockMessage::Ask(_) => {}
        LockMessage::Granted { ticket, .. }
        | LockMessage::Lent { ticket, .. }
        | LockMessage::Busy(ticket, _) => {
            let woken = answering(|locks, _, answer| {
                locks.answered(from, &message).into_iter().chain(locks.reconsider(ticket, answer))
            });
            woken.for_each(|at| proc::wake(at as proc::ProcNo));
        }
        LockMessage::Chase(search, request) => {
            deadlocks::follow_each(shmem::row_locks(|locks| locks.chased(search, &request)));
        }
        LockMessage::ChaseApply(search, gid) => deadlocks::follow_apply(search, &gid),
        LockMessage::ChaseSessions(search, client) => {
            deadlocks::follow(search, node_sessions::opened_by(from, client));
        }
        LockMessage::ChaseUsers(search, locker) => deadlocks::follow_proxy(search, locker),
        LockMessage::ChaseLocker(search, locker) => {
            match shmem::row_locks(|locks| locks.locker(locker)) {
                Some(at) => deadlocks::follow(search, vec![at]),
                None => send(NodeSet::only(from), LockMessage::Gone(locker)),
            }
        }
        LockMessage::Overtaken(ticket, table) => {
            shmem::row_locks(|locks| locks.overtaken(ticket, table, proc::now()));
        }
        LockMessage::Served(ticket) => shmem::row_locks(|locks| locks.served(ticket)),
        LockMessage::Gone(locker) => {
            let left = proxies::all().into_iter().filter(|one| one.proxy.locker.ticket == locker);
            left.for_each(|one| proc::terminate_pid(one.pid));
        }
        LockMessage::StepBack(locker, request) => {
            if let Some(at) = shmem::row_locks(|locks| locks.asked_to_step_back(locker, &request)) {
                proc::wake(at as proc::ProcNo);
            }
        }
    }
}
