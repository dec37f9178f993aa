//! Advisory locks that hold on all nodes: asks the other nodes, and answers when they ask. The rules are
//! those of [`mtm_node::advisory`].

use super::{access, row_locks};
use crate::locks::advisory::{self, Span};
use crate::pg::{lockwait, proc, session, shmem, sqlrun, timeouts, xact};
use crate::transaction::writes_past_cluster;
use crate::{dmq, guc, machine, report};
use core::cell::{Cell, RefCell};
use mtm_core::{GenNum, NodeId, NodeSet};
use mtm_node::advisory::{AdvisoryMessage, Answer, Key, MOST_LEFT, Mode, Request, Standing, View};
use mtm_node::lock_manager::{Found, Search};
use mtm_node::protocol::Protocol;
use mtm_node::wire::Wire;

/// Who waits asks again so often, in microseconds: the news of a release may be lost.
const ASK_AGAIN_US: u64 = 100_000;
/// ... and in the end: for each question the other nodes look through all their locks.
const ASK_SELDOM_US: u64 = 1_000_000;

thread_local! {
    /// Whether this session has taken locks for all nodes.
    static JOINED: Cell<bool> = const { Cell::new(false) };
    /// Those that its transaction has taken for itself; of many, [`MOST_LEFT`] and one more.
    static LOCKED: RefCell<Vec<(Key, Mode)>> = const { RefCell::new(Vec::new()) };
    /// Whether its transaction has wanted any.
    static WANTED: Cell<bool> = const { Cell::new(false) };
    /// Whose end was logged last.
    static ENDED: Cell<i32> = const { Cell::new(0) };
    /// Whether it has a wish.
    static WISHES: Cell<bool> = const { Cell::new(false) };
}

fn stay_here() -> bool {
    // Workers and sessions of other nodes act for a session that has asked, or lock as their node's own.
    let is_client = || access::is_supervised() || writes_past_cluster::only_looks();
    !guc::ADVISORY_LOCKS.get() || sqlrun::is_own() || crate::ddl::everywhere() || !is_client()
}

/// Whether other nodes are asked for this session's locks.
pub fn travel() -> bool {
    session::is_in_cluster() && session::writes(Protocol::THIRD) && !stay_here()
}

/// This session's locks count for other nodes from now on.
fn join() {
    if !JOINED.replace(true) {
        shmem::advisory(|locks| locks.join(proc::my_procno() as usize, proc::my_pid()));
        advisory::wake_at_exit();
    }
}

/// The server's own function is about to take a lock, since this is no node yet or the extension is not updated. The
/// session may still have it after that.
pub fn lock_early() {
    let is_client = xact::is_ordinary_process() && !session::is_admin() && !sqlrun::is_own();
    if is_client && guc::ADVISORY_LOCKS.get() {
        join();
    }
}

/// Takes a lock; `false` if another session has it and this one does not wait.
pub fn lock(key: Key, mode: Mode, span: Span, waits: bool) -> bool {
    WANTED.set(true);
    if stay_here() {
        return advisory::take(key, mode, span, waits);
    }
    join();
    let got = lock_everywhere(key, mode, span, waits);
    if got && span == Span::Transaction {
        LOCKED.with_borrow_mut(|locked| {
            if locked.len() <= MOST_LEFT && !locked.contains(&(key, mode)) {
                locked.push((key, mode));
            }
        });
    }
    got
}

fn lock_everywhere(key: Key, mode: Mode, span: Span, waits: bool) -> bool {
    let me = proc::my_procno() as usize;
    let has = advisory::has(key, Mode::Exclusive) || advisory::has(key, mode);
    if has || !session::writes(Protocol::THIRD) {
        return advisory::take(key, mode, span, waits);
    }
    loop {
        access::await_service();
        let (_, before) = access::serves();
        let got = ask(me, key, mode, waits) && advisory::take(key, mode, span, waits);
        let counts = gives_up();
        if !waits {
            // Who has asked meanwhile has got no answer.
            wake_waiting();
        }
        if !got {
            return false;
        }
        // If the others went on without this node meanwhile, they know nothing of this lock.
        if counts && access::serves() == (true, before) {
            return true;
        }
        advisory::give_back(key, mode, span);
    }
}

/// Asks the other nodes until all have granted it; `false` if somebody has it and this session does not wait.
fn ask(me: usize, key: Key, mode: Mode, waits: bool) -> bool {
    let shares = advisory::has(key, Mode::Shared);
    let begun = proc::now();
    WISHES.set(true);
    shmem::advisory(|locks| locks.want(me, key, mode, shares, !waits, begun));
    let (mut again, mut search) = (begun, begun.plus_us(timeouts::deadlock_us()));
    let mut pause = ASK_AGAIN_US;
    loop {
        let view = view();
        let is_taken = match shmem::advisory(|locks| locks.look(me, view)) {
            Standing::Granted => return true,
            Standing::Busy => return false,
            Standing::Deadlock => report::deadlock(),
            Standing::Old => {
                access::await_service();
                proc::check_interrupts();
                continue;
            }
            Standing::Waits { request, nodes, ask, is_taken } => {
                let now = proc::now();
                if !ask && again <= now {
                    super::commit_errors::refuse_unless_online();
                }
                if ask || again <= now {
                    again = proc::now().plus_us(pause);
                    pause = (2 * pause).min(ASK_SELDOM_US);
                    send(nodes, AdvisoryMessage::Ask(request, view.generation));
                }
                if search <= now {
                    search = now.plus_us(timeouts::deadlock_us());
                    if let Some((nodes, chase)) = shmem::advisory(|locks| locks.search(me)) {
                        send(nodes, chase);
                    }
                }
                is_taken
            }
        };
        let now = proc::now();
        // As for rows: not for answers.
        let limit = timeouts::lock_us().filter(|_| is_taken).map(|us| begun.plus_us(us));
        if limit.is_some_and(|limit| limit <= now) {
            row_locks::raise_timeout("A session of another node has the advisory lock.");
        }
        let next = [again, search].into_iter().chain(limit).min().unwrap_or(again);
        proc::wait_for_lock(is_taken.then_some(proc::Locked::Advisory), None, next.since(now));
        proc::check_interrupts();
    }
}

/// In which generation this node is, and who else.
fn view() -> View {
    let view = machine::look(|node| {
        let membership = node.membership();
        let generation = membership.current().generation;
        View { generation: generation.num, others: generation.members.without(membership.node()) }
    });
    // Older than all others: nothing is granted.
    view.unwrap_or(View { generation: GenNum(0), others: NodeSet::EMPTY })
}

fn send(nodes: NodeSet, message: AdvisoryMessage) {
    if !nodes.is_empty() {
        dmq::send_wire(nodes, &Wire::Advisory(message));
    }
}

/// This session wants no lock any more, or has taken it; `false` if a session of another node has gone before it.
pub(super) fn gives_up() -> bool {
    !WISHES.replace(false) || shmem::advisory(|locks| locks.done(proc::my_procno() as usize))
}

/// The session's transaction is about to release its locks.
pub(super) fn ends() {
    gives_up();
    let locked = LOCKED.take();
    if !locked.is_empty() {
        shmem::advisory(|locks| locks.leaves(proc::my_procno() as usize, &locked));
    }
}

/// It has released them, and others see what it has committed.
pub fn released() {
    // Otherwise all who wait for a session's lock would ask again after each of its transactions.
    let may_have_freed = advisory::forget_calls() | WANTED.take();
    if JOINED.get() && may_have_freed {
        let waiting = shmem::advisory(|locks| locks.freed(proc::my_procno() as usize));
        send(waiting, AdvisoryMessage::Freed);
    }
}

/// This session may have released a lock, and not by a transaction's end.
pub fn wake_waiting() {
    if JOINED.get() {
        say_freed();
    }
}

/// Lets those of other nodes ask again who wait for a lock of this one.
pub fn say_freed() {
    send(shmem::advisory(|locks| locks.waiting()), AdvisoryMessage::Freed);
}

/// Slots of this node's sessions that have a lock for all nodes which keeps a request waiting, and whether
/// there is anybody else who does.
fn holders(request: &Request) -> (Vec<usize>, bool) {
    let pids = advisory::holders(request.key, request.mode);
    let prepared = pids.contains(&0);
    (joined(&pids), prepared)
}

/// Slots of those among these processes that take locks for all nodes.
fn joined(pids: &[i32]) -> Vec<usize> {
    let slot = |pid: &i32| Some((lockwait::slot_of(*pid)? as usize, *pid));
    let slots: Vec<_> = pids.iter().filter_map(slot).collect();
    shmem::advisory(|locks| {
        slots.iter().filter(|(at, pid)| locks.is_joined(*at, *pid)).map(|(at, _)| *at).collect()
    })
}

/// Another node says something about advisory locks.
pub fn take(from: NodeId, message: AdvisoryMessage) {
    match message {
        AdvisoryMessage::Ask(request, generation) if request.ticket.node == from => {
            let view = view();
            let answer = match shmem::advisory(|locks| locks.asked(&request, generation, view)) {
                Answer::Later => return,
                Answer::Busy => AdvisoryMessage::Busy(request.ticket, generation),
                Answer::Look => match look(from, &request) {
                    None => return,
                    Some(true) => AdvisoryMessage::Granted(request.ticket, generation),
                    Some(false) => AdvisoryMessage::Busy(request.ticket, generation),
                },
            };
            send(NodeSet::only(from), answer);
        }
        AdvisoryMessage::Ask(..) => {}
        AdvisoryMessage::Granted(..) | AdvisoryMessage::Busy(..) => {
            if let Some(at) = shmem::advisory(|locks| locks.answered(from, &message)) {
                proc::wake(at as proc::ProcNo);
            }
        }
        AdvisoryMessage::Freed => {
            let mut woken = Vec::new();
            shmem::advisory(|locks| locks.may_be_free(from, |at| woken.push(at)));
            woken.into_iter().for_each(|at| proc::wake(at as proc::ProcNo));
        }
        AdvisoryMessage::Chase(search, request) => super::deadlocks::within_budget(search, || {
            let holders = holders(&request).0.into_iter().map(|at| (at, search));
            let line = shmem::advisory(|locks| locks.chased(search, &request));
            super::deadlocks::follow_each(holders.chain(line).collect());
        }),
    }
}

/// Whether nobody here has the lock; `None` if that is not certain yet.
fn look(from: NodeId, request: &Request) -> Option<bool> {
    let is_held = || {
        let (slots, prepared) = holders(request);
        prepared || !slots.is_empty()
    };
    // First: whoever frees it from here on tells that node.
    shmem::advisory(|locks| locks.keeps_waiting(from));
    if is_held() {
        return Some(false);
    }
    shmem::advisory(|locks| locks.is_free(request)).then_some(true)
}

/// A search for a deadlock has come to this process of this node. Whether it ends here, or has been sent on.
pub(super) fn found(at: usize, search: Search) -> bool {
    match shmem::advisory(|locks| locks.found(at, search)) {
        Found::NoWait => return false,
        Found::Enough => {}
        Found::Deadlock | Found::GoesFirst => proc::wake(at as proc::ProcNo),
        Found::Wait(nodes, next) => send(nodes, next),
    }
    true
}

/// The others have gone on without this node, and may have given away the locks that its sessions have: ends
/// those sessions. `true` once there are none.
pub fn end_holders() -> bool {
    let slots = joined(&advisory::users());
    for at in &slots {
        let (procno, pid) = (*at as proc::ProcNo, proc::pid_of(*at as proc::ProcNo));
        if ENDED.replace(pid) != pid {
            pgrx::log!(
                "multimaster: ending session {pid}: this node was left out while it had advisory locks"
            );
        }
        proc::terminate(procno);
    }
    slots.is_empty()
}
