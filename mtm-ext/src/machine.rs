//! The driver of [`Node`](mtm_node::Node): steps it in shared memory and carries out what it asks
//! for, or hands that to the process whose business it is.
//!
//! | effect | carried out by |
//! |---|---|
//! | `Send`, `WriteAbort`, `WriteParallelSafe` | whoever stepped |
//! | `WriteCommit`, `Answer`, `GiveUp` | the transaction's backend, told through its place |
//! | `CommitPrepared`, `RollbackPrepared` | the worker that has it, else the resolver; see [`feed_here`] |
//! | `Discard` | the worker that has it: it is cancelled |
//! | `Persist`, `SendGeneration`, `StartRecovery`, `Online` | `mtm-campaigner`; see [`note_return`], too |
//! | `AskReferee`, `CleanReferee` | `mtm-dmq-sender` |
//! | all others, also `Lend` and `Recall` | whoever stepped: they answer its own input |

use crate::pg::shmem::{self, Backend, NodeState};
use crate::pg::{proc, walscan};
use crate::transaction::wal_records::LogRecord;
use crate::transaction::{prepare_reservation, snapshot};
use crate::{cluster, dmq, pause};
use core::sync::atomic::Ordering;
use mtm_core::{GenNum, Gid, LocalXid, Machine, NodeSet, Outbox};
use mtm_generations::Input as Generation;
use mtm_logrep::journal::ParallelSafe;
use mtm_node::protocol::Protocol;
use mtm_node::user::{Obstacle, Operation};
use mtm_node::wire::Wire;
use mtm_node::{Effect, Input, Node, PeerMessage, Role};
use mtm_paxos::commit::Decree;
use std::collections::VecDeque;

/// Who ends prepared transactions whose outcome a step decided.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Finisher {
    Workers,
    Caller,
}

/// Steps the machine. Returns the effects that are for the caller.
pub fn feed(input: Input) -> Vec<Effect> {
    run(input, Finisher::Workers, |_| true)
}

/// The same; `CommitPrepared` and `RollbackPrepared` are for the caller, too.
pub fn feed_here(input: Input) -> Vec<Effect> {
    run(input, Finisher::Caller, |_| true)
}

/// Steps the machine with an input about generations.
pub fn generation(input: Generation) -> Vec<Effect> {
    feed(Input::Generation(input))
}

/// Asks for another configuration of the cluster; `false`, and nothing happened, if that is not
/// possible at this moment.
pub fn configure(wanted: mtm_generations::Configuration) -> bool {
    let mut may = false;
    feed_if(Input::Generation(Generation::Configure(wanted)), |state| {
        may = state.node().is_some_and(|node| node.membership().may_configure(&wanted));
        may
    });
    may
}

/// Announces this process' transaction; its place is taken, and the name that its operation on a
/// user's transaction needs, in the same step in which it is stamped and numbered. `None`, and
/// nothing happened, if this node does not serve, has been away since the transaction wrote, or members
/// are missing. It changes these `tables`.
///
/// # Errors
/// When the name is not free for it: nothing is announced.
pub fn announce(
    xid: LocalXid,
    tables: u64,
    operation: Option<Operation>,
) -> Result<Option<Effect>, Obstacle> {
    let answers = |e: &Effect| matches!(e, Effect::WriteAnnouncement(_) | Effect::Rejected(..));
    let may = |state: &mut NodeState| {
        let may = state.node().is_some_and(|node| cluster::may_announce(&node))
            && !shmem::header().is_before_return(xid);
        state.mine().operation = operation.filter(|_| may);
        state.mine().changes = Some((xid.short(), tables));
        may
    };
    let effect = run(Input::Announce(xid), Finisher::Workers, may).into_iter().find(answers);
    if operation.is_some()
        && let Some(Effect::WriteAnnouncement(gid)) = effect
        && let Some(obstacle) = shmem::node(|state| state.mine().obstacle)
    {
        feed_after(Input::AnnouncementFailed(gid), |state| state.occupy(None));
        return Err(obstacle);
    }
    Ok(effect)
}

/// Steps the machine after `note`, in one locked section with it.
pub fn feed_after(input: Input, note: impl FnOnce(&mut NodeState)) -> Vec<Effect> {
    feed_if(input, |state| {
        note(state);
        true
    })
}

/// Steps the machine if `note` says so, in one locked section with it.
pub fn feed_if(input: Input, note: impl FnOnce(&mut NodeState) -> bool) -> Vec<Effect> {
    run(input, Finisher::Workers, note)
}

/// Looks at the machine; `None` while there is none.
pub fn look<R>(body: impl FnOnce(&mut Node<'_>) -> R) -> Option<R> {
    shmem::node(|state| state.node().map(|mut node| body(&mut node)))
}

/// Steps the machine with `input`, if `before` says so in the same locked section, and with what
/// follows from it at once.
fn run(
    input: Input,
    finisher: Finisher,
    before: impl FnOnce(&mut NodeState) -> bool,
) -> Vec<Effect> {
    let mut before = Some(before);
    let mut mine = Vec::new();
    let mut inputs = VecDeque::from([input]);
    while let Some(input) = inputs.pop_front() {
        let mut out = Outbox::new();
        let mut wakes = Wakes::default();
        let mut unawaited = None;
        let step = shmem::node(|state| {
            if let Some(before) = before.take()
                && !before(state)
            {
                return Ok(Default::default());
            }
            let now = proc::now();
            let paused = pause::is_on(state);
            let unseen = asked_for(&input).filter(|gid| {
                state.backend_of(gid).is_some_and(|(process, _)| proc::waits_for_standby(process))
            });
            let Some(mut node) = state.node() else { return Ok(Default::default()) };
            node.hold_decisions(paused);
            node.pass_stragglers(cluster::writes(Protocol::THIRD));
            node.set_readers_wait(cluster::writes(Protocol::THIRD));
            node.set_sends_unflushed(cluster::writes(Protocol::THIRD));
            let elects = matches!(input, Input::Generation(_));
            let were_online = elects && are_all_online(&node);
            unseen.iter().for_each(|gid| node.holds_back(gid));
            let step = node.step(now, input, &mut out);
            unseen.iter().for_each(|gid| node.begins_to_commit(gid));
            let generation = &node.membership().current().generation;
            let left_out = generation.configured.nodes.difference(generation.members);
            if left_out != shmem::header().left_out_set() {
                shmem::header().left_out.store(left_out.bits(), Ordering::Release);
            }
            let now_online = elects && !were_online && are_all_online(&node);
            let safe = |e: &Effect| matches!(e, Effect::WriteParallelSafe(_));
            let held: Vec<(Gid, bool)> =
                if out.as_slice().iter().any(safe) { node.held().collect() } else { Vec::new() };
            if node.ends_reading(now, &input) {
                // Clients look for themselves from here on: see `hook::access`.
                shmem::header().serving_until_us.store(0, Ordering::Release);
            }
            route(state, input, out.as_slice(), finisher, &mut wakes);
            unawaited = unawaited_in(state, input, out.as_slice());
            if now_online {
                // Who waits for that may acknowledge its commit now.
                wake_waiting(state, &mut wakes);
            }
            let table = state.users();
            let local = |(gid, _): &(Gid, bool)| Some((*gid, table.get(gid)?.local));
            let users: Vec<_> = held.iter().filter_map(local).collect();
            step.map(|()| (held, users))
        });
        wakes.wake();
        let (held, users) = match step {
            Ok(held) => held,
            Err(misuse) => {
                pgrx::ereport!(
                    PANIC,
                    pgrx::PgSqlErrorCode::ERRCODE_INTERNAL_ERROR,
                    format!("multimaster's driver made a mistake: {misuse} ({input:?})")
                );
            }
        };
        for effect in out.drain() {
            match effect {
                Effect::Send { to, message } => send(to, &message, unawaited),
                Effect::WriteAbort(gid) => {
                    log_abort_accepted(&gid);
                    inputs.push_back(Input::AbortDurable(gid));
                }
                Effect::WriteParallelSafe(num) => {
                    let (held, users) = (held.clone(), users.clone());
                    LogRecord::ParallelSafe(ParallelSafe { num, held, users }).write_durably();
                    inputs.push_back(Input::Generation(Generation::ParallelSafe(num)));
                }
                Effect::StartRecovery { num, .. } => note_return(num),
                Effect::CommitPrepared(_) | Effect::RollbackPrepared(_)
                    if finisher == Finisher::Workers => {}
                Effect::Persist { .. }
                | Effect::SendGeneration { .. }
                | Effect::WriteCommit(_)
                | Effect::Answer(..)
                | Effect::GiveUp(_)
                | Effect::Discard(_)
                | Effect::Online(_)
                | Effect::AskReferee(_)
                | Effect::CleanReferee(_) => {}
                other => mine.push(other),
            }
        }
    }
    mine
}

/// This node recovers into generation `num`. Unless it was ONLINE in the one before, the others may have gone on without it.
fn note_return(num: GenNum) {
    if look(|node| node.membership().record().last_online_in.0 + 1) != Some(num.0) {
        shmem::row_locks(|locks| locks.was_away());
        shmem::header().return_xid.store(walscan::next_xid().0, Ordering::Release);
        shmem::header().returns.fetch_add(1, Ordering::AcqRel);
    }
}

/// The transaction that is told or seen in this step, if its client waits for no other node's commit.
fn unawaited_in(state: &mut NodeState, input: Input, effects: &[Effect]) -> Option<Gid> {
    if let Input::Visible(gid) = input {
        return state.notes.get_mut(&gid)?.unawaited.then_some(gid);
    }
    effects.iter().find_map(|effect| {
        let Effect::WriteCommit(gid) = effect else { return None };
        let (_, tables) = state.backend_of(gid)?.1.changes?;
        (tables != snapshot::ALL && cluster::writes(Protocol::THIRD)).then_some(*gid)
    })
}

fn send(to: NodeSet, message: &PeerMessage, unawaited: Option<Gid>) {
    match *message {
        PeerMessage::Decided(gid, Decree::Commit) if unawaited == Some(gid) => {
            dmq::send_outcome(to, &Wire::Unawaited(gid))
        }
        PeerMessage::Committed(gid) if unawaited == Some(gid) => dmq::send_later(to, message),
        _ => dmq::send_peer(to, message),
    }
}

/// Notes what [`Wire::Unawaited`] says beside the message that it means, and returns that.
pub fn unawaited(gid: Gid) -> PeerMessage {
    shmem::node(|state| {
        if let Some(note) = state.notes.get_mut(&gid) {
            note.unawaited = true;
        }
    });
    PeerMessage::Decided(gid, Decree::Commit)
}

/// Whether all members are ONLINE in this node's generation.
fn are_all_online(node: &Node<'_>) -> bool {
    let membership = node.membership();
    membership.members_online() == membership.current().generation.members
}

/// Processes to be woken once the lock is released.
#[derive(Default)]
struct Wakes {
    procs: Vec<proc::ProcNo>,
    campaigner: bool,
    receivers: bool,
}

impl Wakes {
    fn wake(&self) {
        for procno in &self.procs {
            proc::wake(*procno);
        }
        let header = shmem::header();
        if self.campaigner {
            proc::wake(header.campaigner.load(Ordering::Acquire));
        }
        if self.receivers {
            wake_receivers();
        }
    }
}

/// Wakes the receivers of all peers' streams: what they may do has changed.
pub fn wake_receivers() {
    for node in shmem::header().peers_set() {
        proc::wake(shmem::peer(node).receiver.load(Ordering::Acquire));
    }
}

/// What others must know of a step, written down under the lock.
fn route(
    state: &mut NodeState,
    input: Input,
    effects: &[Effect],
    finisher: Finisher,
    wakes: &mut Wakes,
) {
    for effect in effects {
        match effect {
            // It answers the input of the process whose transaction it is.
            Effect::WriteAnnouncement(gid) => {
                let (operation, input) = (state.mine().operation, input);
                state.occupy(Some(*gid));
                if let (Some(operation), Input::Announce(xid)) = (operation, input) {
                    let mut users = state.users().within_share(prepare_reservation::all());
                    let held = users.hold(*gid, &operation);
                    users.known_as(gid, xid.short());
                    state.mine().obstacle = held.err();
                }
            }
            Effect::WriteCommit(gid) => {
                state.expect_again(*gid);
                tell_backend(state, gid, wakes, |b| b.commit = true);
                if is_told(state, gid) {
                    state.hide_group(*gid);
                }
            }
            Effect::Answer(gid, outcome) => {
                tell_backend(state, gid, wakes, |b| b.outcome = Some(*outcome));
            }
            Effect::GiveUp(gid) => tell_backend(state, gid, wakes, |b| b.gave_up = true),
            Effect::CommitPrepared(gid) | Effect::RollbackPrepared(gid)
                if finisher == Finisher::Workers =>
            {
                wakes.procs.push(worker_of(state, gid));
            }
            Effect::Discard(gid) => {
                if let Some(note) = state.notes.get_mut(gid)
                    && note.worker != proc::my_procno()
                {
                    // Under the lock, so that the worker cannot have gone on to other work.
                    proc::cancel(note.worker);
                }
            }
            // What it says in the table is not done yet, and nobody else's business.
            Effect::ApplyCommitted(gid) | Effect::Install(gid, _) => {
                let me = proc::my_procno();
                let fresh = || shmem::Note { taken: true, ..shmem::Note::of(me) };
                if let Ok(note) = state.notes.entry(*gid, fresh) {
                    // A worker that waits for its outcome has it no more.
                    if note.worker != me {
                        wakes.procs.push(note.worker);
                    }
                    note.worker = me;
                    note.taken = true;
                }
            }
            Effect::Persist { token, record } => {
                state.deferred.persist = Some((*token, *record));
                wakes.campaigner = true;
            }
            Effect::SendGeneration { to, message, after } => {
                state.deferred.push(*to, *message, *after);
                wakes.campaigner = true;
            }
            Effect::StartRecovery { num, donors } => {
                state.deferred.recovery = Some((*num, *donors));
                wakes.campaigner = true;
            }
            Effect::Online(_) => {
                state.deferred.recovery = None;
                wakes.campaigner = true;
                wakes.receivers = true;
                wake_waiting(state, wakes);
            }
            Effect::AskReferee(num) => {
                let header = shmem::header();
                header.ask_referee.store(num.0, Ordering::Release);
                wakes.procs.push(header.sender.load(Ordering::Acquire));
            }
            Effect::CleanReferee(num) => {
                shmem::header().clean_referee.store(num.0, Ordering::Release);
            }
            _ => {}
        }
    }
    let is_told =
        |effect: &Effect| matches!(effect, Effect::WriteCommit(gid) if is_told(state, gid));
    let promised = matches!(input, Input::PrepareDurable(_)) || effects.iter().any(is_told);
    let together = matches!(input, Input::CommitDurable(_)) && state.mine().hidden;
    if promised || together {
        // Before anybody hears of it: who knows the outcome has this behind him.
        shmem::header().promises.fetch_add(1, Ordering::Release);
    }
    if let Input::Visible(gid)
    | Input::Finished(gid)
    | Input::CommitDurable(gid)
    | Input::RecoveryDone(gid)
    | Input::Message {
        message: PeerMessage::NotDecided(gid, _) | PeerMessage::Decided(gid, Decree::Abort),
        ..
    } = input
    {
        wakes.procs.extend(state.readers(|awaited| awaited == shmem::Awaited::Named(gid)));
    }
    if let Input::RecoveryDone(gid) = input {
        state.notes.remove(&gid);
    }
    if let Some((gid, at)) = undecided_at(&input)
        && is_undecided(state, &gid)
        && let Ok(note) = state.notes.entry(gid, || shmem::Note::of(proc::NO_PROC))
    {
        // Others here may wait for it in vain: see `worker::conflict`.
        note.undecided = at.max(note.undecided);
    }
    if let Input::Message { message: PeerMessage::Committed(gid), .. } = input {
        // Whoever waits for all members' commits.
        let members = state.node().map(|n| n.membership().current().generation.members);
        let entry = state.node().and_then(|node| node.transaction(&gid));
        let all = match (entry.map(|e| e.role), members) {
            (Some(Role::Own(own)), Some(members)) => own.missing().intersection(members).is_empty(),
            _ => true,
        };
        if all {
            wakes.procs.extend(state.backend_of(&gid).map(|(procno, _)| procno));
            wakes.procs.extend(state.followers_of(gid));
        }
    }
}

fn tell_backend(
    state: &mut NodeState,
    gid: &Gid,
    wakes: &mut Wakes,
    tell: impl FnOnce(&mut Backend),
) {
    if let Some((procno, backend)) = state.backend_of(gid) {
        tell(backend);
        let decided = core::mem::take(&mut backend.under_way);
        // Who steps looks afterwards anyway.
        if procno != proc::my_procno() {
            wakes.procs.push(procno);
        }
        if decided {
            wakes.procs.extend(state.groups.decided(proc::now()));
        }
    }
}

/// All processes whose transactions are announced or want to be.
fn wake_waiting(state: &NodeState, wakes: &mut Wakes) {
    let waits =
        |(i, b): (usize, &Backend)| (b.announced().is_some() || b.waits).then_some(i as i32);
    wakes.procs.extend(state.backends.iter().enumerate().filter_map(waits));
}

/// A transaction of another node, and a time of this one at which it was not decided. Only an answer that names its
/// question is sure of that: any other may have been long on its way.
fn undecided_at(input: &Input) -> Option<(Gid, mtm_core::Instant)> {
    let Input::Message { message, .. } = input else { return None };
    match *message {
        PeerMessage::NotDecided(gid, at) if at <= proc::now() => Some((gid, at)),
        PeerMessage::Undecided(gid) if !cluster::writes(Protocol::THIRD) => {
            Some((gid, proc::now()))
        }
        _ => None,
    }
}

/// The transaction of which readers on another node want to know whether to wait for it.
const fn asked_for(input: &Input) -> Option<Gid> {
    match input {
        Input::Message { message: PeerMessage::IsDecided(gid, _), .. } => Some(*gid),
        _ => None,
    }
}

/// Whether others are told of the commit of an own transaction before its record is durable.
pub fn is_told(state: &mut NodeState, gid: &Gid) -> bool {
    let role = state.node().and_then(|node| node.transaction(gid)).map(|entry| entry.role);
    matches!(role, Some(Role::Own(own)) if own.is_told())
}

/// Whether it is prepared here, and this node does not know its outcome.
fn is_undecided(state: &mut NodeState, gid: &Gid) -> bool {
    let role = state.node().and_then(|node| node.transaction(gid)).map(|entry| entry.role);
    matches!(role, Some(Role::Peer(peer)) if peer.is_undecided())
}

/// Who ends this prepared transaction: the process that has it, else the resolver.
fn worker_of(state: &mut NodeState, gid: &Gid) -> proc::ProcNo {
    match state.notes.get_mut(gid).map(|note| note.worker) {
        Some(worker) if worker != proc::NO_PROC => worker,
        _ => shmem::header().resolver.load(Ordering::Acquire),
    }
}

/// Makes an acceptance of abort durable.
pub fn log_abort_accepted(gid: &Gid) {
    LogRecord::AbortAccepted(gid).write_durably();
}
