//! Asks other nodes for rows that this session is about to change or lock, and waits for them and for tables that
//! they have locked; answers when they ask. The rules are those of [`mtm_node::lock_manager`].

use crate::pg::callbacks::{Got, Policy};
use crate::pg::shmem::{self, Note};
use crate::pg::{lockwait, proc, session, timeouts};
use crate::transaction::statement_hooks;
use crate::{dmq, guc, report};
use core::cell::{Cell, RefCell};
use mtm_core::{Instant, NodeId, NodeSet};
use mtm_node::lock_manager::{
    ASK_AGAIN_US, Found, LockMessage, Request, Row, Search, Standing, Strength, Ticket, Use, Wish,
};
use mtm_node::protocol::Protocol;
use mtm_node::wire::Wire;
use pgrx::PgSqlErrorCode;

/// How often who stands before a gate looks whether it is in somebody's way, in microseconds.
const LOOK_US: u64 = 50_000;

thread_local! {
    /// Whether this session's transaction has locked rows, or waits for one.
    static LOCKS: Cell<bool> = const { Cell::new(false) };
    /// How many rows it had locked when each of its subtransactions began.
    static BEFORE: RefCell<Vec<u32>> = const { RefCell::new(Vec::new()) };
}

/// Whether this session's rows are locked on all nodes.
pub fn are_on() -> bool {
    guc::ROW_LOCKS.get() && session::replicates() && session::writes(Protocol::THIRD)
}

/// Locks a row on all nodes. An ERROR if that cannot be, as the server's own.
pub fn lock(row: Row, strength: Strength, policy: Policy) -> Got {
    let (me, peers) = (proc::my_procno() as usize, shmem::header().peers_set());
    LOCKS.set(true);
    match shmem::row_locks(|locks| locks.want(me, row, strength, peers, proc::now())) {
        Wish::Has => Got::Row,
        Wish::TooMany => Got::Enough,
        Wish::Asks(request, nodes) => {
            send(nodes.intersection(shmem::other_members()), LockMessage::Ask(request));
            let mut wait = Wait::new(request, policy);
            if row.is_whole() && policy == Policy::Wait {
                wait.overtake(me);
            }
            wait.run(me)
        }
    }
}

/// A LOCK TABLE of this session begins: the name of its gates on other nodes.
pub fn begin_gates() -> Ticket {
    let (me, others) = (proc::my_procno() as usize, shmem::other_members());
    LOCKS.set(true);
    shmem::row_locks(|locks| locks.begin_gates(me, others))
}

/// Waits until no LOCK TABLE of another node keeps this session from using a table.
pub fn enter(wish: Use, policy: Policy) -> Got {
    let me = proc::my_procno() as usize;
    while let Some((gate, request)) = shmem::row_locks(|locks| locks.enter(me, wish)) {
        LOCKS.set(true);
        send(
            NodeSet::only(gate.node).intersection(shmem::other_members()),
            LockMessage::Ask(request),
        );
        let wait = Wait { gate: Some((gate, wish)), ..Wait::new(request, policy) };
        if wait.run(me) == Got::Busy {
            return Got::Busy;
        }
    }
    Got::Row
}

struct Wait {
    request: Request,
    policy: Policy,
    begun: Instant,
    ask: Instant,
    search: Instant,
    /// The gate before which it stands, if it is no row that it waits for.
    gate: Option<(Ticket, Use)>,
}

impl Wait {
    fn new(request: Request, policy: Policy) -> Self {
        let now = proc::now();
        let (ask, search) = (now.plus_us(ASK_AGAIN_US), now.plus_us(timeouts::deadlock_us()));
        Self { request, policy, begun: now, ask, search, gate: None }
    }

    /// It wants a table, while a LOCK TABLE may wait for this very transaction. As on one server it goes first, or
    /// finds the deadlock at once.
    fn overtake(&mut self, me: usize) {
        let transaction = statement_hooks::transaction();
        for locker in shmem::row_locks(|locks| locks.awaited_by(me, transaction)) {
            match locker.steps_back {
                true => send(NodeSet::only(locker.gate.node), LockMessage::StepBack(locker.gate)),
                false => self.search = self.begun,
            }
        }
    }

    fn run(mut self, me: usize) -> Got {
        loop {
            let others = shmem::other_members();
            // What the locker does to the table itself comes here with its COMMIT, and needs the lock that this
            // statement has from the server. So that goes first, as if it had come before.
            if let Some((gate, wish)) = self.gate
                && lockwait::is_wanted(wish.table, wish.mode)
            {
                shmem::row_locks(|locks| locks.let_through(me, wish.transaction, gate));
            }
            let (standing, request) =
                shmem::row_locks(|locks| (locks.look(me, others), locks.request(me)));
            if let Some(request) = request.filter(|request| *request != self.request) {
                // Somebody has passed it.
                (self.request, self.ask) = (request, proc::now());
            }
            let is_taken = match standing {
                Standing::Has => return Got::Asked,
                Standing::Deadlock => raise_deadlock(),
                Standing::Waits(missing, busy) => {
                    if !busy.is_empty() && self.policy != Policy::Wait {
                        release(u32::MAX);
                        return Got::Busy;
                    }
                    self.repeat(me, missing);
                    !busy.is_empty()
                }
            };
            let now = proc::now();
            // It is for waits for somebody's lock, not for answers.
            let limit = timeouts::lock_us().filter(|_| is_taken).map(|us| self.begun.plus_us(us));
            if limit.is_some_and(|limit| limit <= now) {
                let is_table = self.gate.is_some() || self.request.row.is_whole();
                let what = if is_table { "table" } else { "row" };
                raise_timeout(&format!("A transaction of another node has locked the {what}."));
            }
            let look = self.gate.map(|_| now.plus_us(LOOK_US));
            let next = limit.into_iter().chain(look).fold(self.ask.min(self.search), Instant::min);
            proc::wait_for_lock(proc::Locked::Row, next.since(now));
            proc::check_interrupts();
        }
    }

    fn repeat(&mut self, me: usize, missing: NodeSet) {
        let now = proc::now();
        if self.ask <= now {
            super::commit_errors::refuse_unless_online();
            self.ask = now.plus_us(ASK_AGAIN_US);
            send(missing, LockMessage::Ask(self.request));
        }
        if self.search <= now {
            self.search = now.plus_us(timeouts::deadlock_us());
            if let Some((nodes, search)) = shmem::row_locks(|locks| locks.search(me)) {
                send(nodes, search);
            }
        }
    }
}

pub(super) fn raise_deadlock() -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_T_R_DEADLOCK_DETECTED,
        "deadlock detected",
        "This transaction and others on other nodes wait for each other.",
        "Repeat the transaction.",
    )
}

pub(super) fn raise_timeout(detail: &str) -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
        "canceling statement due to lock timeout",
        detail,
        "",
    )
}

fn send(nodes: NodeSet, message: LockMessage) {
    if !nodes.is_empty() {
        dmq::send_wire(nodes, &Wire::RowLock(message));
    }
}

/// How many rows this session's transaction has locked.
pub fn count() -> u32 {
    match LOCKS.get() {
        true => shmem::row_locks(|locks| locks.count(proc::my_procno() as usize)),
        false => 0,
    }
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
    BEFORE.with_borrow_mut(Vec::clear);
    if LOCKS.replace(false) {
        release(0);
    }
}

/// Frees the rows that this session has locked since it had so many, and those who wait for them.
pub fn release(keeps: u32) {
    let mut answers = Vec::new();
    shmem::row_locks(|locks| {
        let me = proc::my_procno() as usize;
        locks.release(me, keeps, |node, answer| answers.push((node, answer)));
    });
    for (node, answer) in answers {
        send(NodeSet::only(node), answer);
    }
}

/// Whether another node's session waits for a row of this one.
pub fn are_waited_for() -> bool {
    LOCKS.get() && shmem::row_locks(|locks| locks.is_waited_for(proc::my_procno() as usize))
}

/// Another node says something about row locks.
pub fn take(from: NodeId, message: LockMessage) {
    match message {
        LockMessage::Ask(request) if request.ticket.node == from => {
            let mut answers = Vec::new();
            let now = proc::now();
            let passed =
                shmem::row_locks(|locks| locks.asked(request, now, |answer| answers.push(answer)));
            answers.into_iter().for_each(|answer| send(NodeSet::only(from), answer));
            passed.into_iter().for_each(|at| proc::wake(at as proc::ProcNo));
        }
        LockMessage::Ask(_) => {}
        LockMessage::Granted { .. } | LockMessage::Busy(..) => {
            if let Some(at) = shmem::row_locks(|locks| locks.answered(from, &message)) {
                proc::wake(at as proc::ProcNo);
            }
        }
        LockMessage::Chase(search, request) => {
            let blockers: Vec<usize> = shmem::row_locks(|locks| locks.followed(&request));
            follow_behind(search, blockers);
        }
        LockMessage::ChaseApply(search, gid) => {
            let worker = |note: &mut Note| note.worker;
            let worker = shmem::node(|state| state.notes.get_mut(&gid).map(worker));
            let Some(worker) = worker.filter(|procno| *procno != proc::NO_PROC) else { return };
            follow(search, lockwait::blockers(worker).into_iter().map(|procno| procno as usize));
        }
        LockMessage::ChaseUsers(search, gate) => {
            let Some(closer) = shmem::row_locks(|locks| locks.closer(gate)) else { return };
            let blockers = lockwait::blockers(closer as proc::ProcNo);
            follow(search, blockers.into_iter().map(|procno| procno as usize));
        }
        LockMessage::Open(gate) => shmem::row_locks(|locks| locks.open(gate)),
        LockMessage::StepBack(gate) => {
            if let Some(at) = shmem::row_locks(|locks| locks.asked_to_step_back(gate)) {
                proc::wake(at as proc::ProcNo);
            }
        }
        LockMessage::ChaseSteps(search) => {
            let blockers = lockwait::doing_steps().into_iter().flat_map(lockwait::blockers);
            follow(search, blockers.map(|procno| procno as usize));
        }
    }
}

/// Goes on with a search for a deadlock at these processes of this node, and at whom they wait for here.
pub(super) fn follow_behind(search: Search, blockers: Vec<usize>) {
    let waits = blockers.iter().map(|at| *at as proc::ProcNo);
    let waits = waits.filter(|at| lockwait::is_waiting(*at)).flat_map(lockwait::blockers);
    let waits: Vec<usize> = waits.map(|procno| procno as usize).collect();
    follow(search, blockers.into_iter().chain(waits));
}

/// Goes on with a search for a deadlock at these processes of this node.
fn follow(search: Search, procs: impl Iterator<Item = usize>) {
    let mut seen = Vec::new();
    for at in procs {
        if seen.contains(&at) {
            continue;
        }
        seen.push(at);
        match shmem::row_locks(|locks| locks.found(at, search)) {
            Found::Deadlock => proc::wake(at as proc::ProcNo),
            Found::Wait(nodes, next) => send(nodes, next),
            Found::Enough => {}
            Found::NoWait if super::advisory::found(at, search) || search.hops == 0 => {}
            Found::NoWait if lockwait::AwaitsSteps::since(at as proc::ProcNo).is_some() => {
                let search = Search { hops: search.hops - 1, ..search };
                send(shmem::other_members(), LockMessage::ChaseSteps(search));
            }
            Found::NoWait => {
                // Who commits waits for the votes of the others.
                let announced = shmem::node(|state| state.backends.get(at)?.announced());
                if let Some(gid) = announced {
                    let search = Search { hops: search.hops - 1, ..search };
                    send(shmem::other_members(), LockMessage::ChaseApply(search, gid));
                }
            }
        }
    }
}
