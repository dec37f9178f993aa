//! Incoming messages: what a peer's sender delivers, in the backend that serves its connection.

use super::finish_prepared;
use crate::hook::{advisory, catchup_delay, row_locks};
use crate::pg::shmem::{self, RefusalCopy};
use crate::pg::{bgworker, pipe, proc, walwake};
use crate::{identity, machine};
use core::cell::RefCell;
use core::sync::atomic::Ordering;
use mtm_core::{Gid, NodeId};
use mtm_dmq::connection::{Incoming, Outgoing};
use mtm_generations::{Input as Generation, Message};
use mtm_node::message::Refusal;
use mtm_node::wire::Wire;
use mtm_node::{Effect, Input, PeerMessage};

/// How often a silent connection looks whether there is a newer one, in microseconds.
const LOOK_US: u64 = 1_000_000;

/// Turns this backend into the receiving end of `from`'s messages, until the peer goes. Answers
/// that arise here travel back on the same connection.
pub fn accept_pipe(from: NodeId) {
    identity::admit(from);
    bgworker::wait_for_no_standby();
    let peer = shmem::peer(from);
    peer.inbox_pid.store(proc::my_pid(), Ordering::Release);
    begin(from);
    pipe::with_exit_hook(
        || {
            pipe::begin();
            let mut admitted = identity::await_admission(from);
            let mut bytes = Vec::new();
            let mut incoming = Incoming::default();
            loop {
                let received = pipe::receive_now(&mut bytes);
                if received == pipe::Received::End
                    || peer.inbox_pid.load(Ordering::Acquire) != proc::my_pid()
                {
                    return; // or what the peer said on a connection before its newest one
                }
                proc::check_interrupts();
                if received == pipe::Received::Nothing {
                    // Not within the server's own read, which handles no barriers: DROP DATABASE would wait for a silent peer.
                    pipe::wait(LOOK_US);
                    continue;
                }
                incoming.feed(&bytes);
                if !admitted {
                    while let Ok(Some(_)) = incoming.next_message() {}
                    admitted = identity::is_admitted_by(from);
                    continue;
                }
                heard(from);
                if let Err(error) = take_all(from, &mut incoming) {
                    pgrx::error!("malformed message from node {from}: {error}");
                }
                carry_out();
                send_replies();
            }
        },
        closed,
    );
}

/// From here on this process has a connection of its own to `from`.
pub fn begin(from: NodeId) {
    PIPE.set(Some(Pipe { from, replies: Outgoing::default(), decided: Vec::new() }));
}

/// Notes a sign of life; whether a peer is heard again is the campaigner's business.
pub fn heard(from: NodeId) {
    let last = &shmem::peer(from).last_heard_us;
    let now = proc::now().0;
    if now.saturating_sub(last.swap(now, Ordering::AcqRel)) > crate::cluster::recv_timeout_us() {
        proc::wake(shmem::header().campaigner.load(Ordering::Acquire));
    }
}

/// What the receiving end of a peer's messages keeps.
struct Pipe {
    from: NodeId,
    replies: Outgoing,
    /// Prepared transactions whose outcome was decided by the messages just read.
    decided: Vec<Gid>,
}

thread_local! {
    static PIPE: RefCell<Option<Pipe>> = const { RefCell::new(None) };
}

/// Handles every message that is there.
///
/// # Errors
/// With the reason when they are not what a peer sends.
pub fn take_all(from: NodeId, incoming: &mut Incoming) -> Result<(), String> {
    while let Some(bytes) = incoming.next_message().map_err(|error| error.to_string())? {
        let message = Wire::decode(bytes).map_err(|error| error.to_string())?;
        take(from, &message);
    }
    Ok(())
}

/// Puts a message on this process' own connection to `node`, if it has one.
pub fn reply(node: NodeId, message: &[u8]) -> bool {
    PIPE.with_borrow_mut(|pipe| match pipe {
        Some(pipe) if pipe.from == node => {
            pipe.replies.push(message);
            true
        }
        _ => false,
    })
}

/// Sends what was put on this process' own connection.
pub fn send_replies() {
    // The process may end while it sends, and `end_pipe` needs the pipe.
    if let Some(bytes) = PIPE.with_borrow_mut(|pipe| pipe.as_mut()?.replies.drain(<[u8]>::to_vec)) {
        pipe::send(&bytes);
    }
}

/// Has decided transactions ended: a single one at once and here, which saves waking its worker;
/// several, or when more messages wait, by their workers, which share flushes.
pub fn carry_out() {
    let decided = PIPE.with_borrow_mut(|pipe| {
        pipe.as_mut().map(|pipe| core::mem::take(&mut pipe.decided)).unwrap_or_default()
    });
    let quiet = decided.len() == 1 && !pipe::more_waiting();
    for gid in decided {
        if quiet {
            finish_prepared::unless_taken(&gid);
            send_replies();
        } else {
            finish_prepared::wake(&gid);
        }
    }
    walwake::catch_up();
    bgworker::report_statistics();
}

/// The connection has ended: what it was to do is left to others. Tells whose it was.
pub fn end_pipe() -> Option<NodeId> {
    let pipe = PIPE.take()?;
    finish_prepared::release();
    for gid in pipe.decided {
        finish_prepared::wake(&gid);
    }
    Some(pipe.from)
}

fn closed() {
    let Some(from) = end_pipe() else { return };
    let peer = shmem::peer(from);
    let mine = proc::my_pid();
    // A newer connection of the same peer may have taken over.
    if peer.inbox_pid.compare_exchange(mine, 0, Ordering::AcqRel, Ordering::Acquire).is_ok() {
        proc::wake(shmem::header().campaigner.load(Ordering::Acquire));
    }
}

/// Handles one message.
pub fn take(from: NodeId, message: &Wire<'_>) {
    identity::heard(from, message);
    match message {
        Wire::Generation(message) => {
            machine::generation(Generation::Message { from, message: *message });
        }
        Wire::Peer(message) => peer_message(from, *message),
        Wire::Unawaited(gid) => peer_message(from, machine::unawaited(*gid)),
        Wire::Refused(gid, refusal) => refused(from, gid, refusal),
        Wire::Alive(lsn, at) => {
            shmem::peer(from).log_end.store(lsn.0, Ordering::Release);
            for effect in machine::generation(Generation::SignOfLife { from, sent: *at }) {
                let (to, answer) = match effect {
                    Effect::Lend { to, sent, for_us, num } => (to, Wire::Heard(sent, for_us, num)),
                    Effect::Recall { to, elected } => {
                        (to, Wire::Generation(Message::Elected(elected)))
                    }
                    _ => continue,
                };
                let mut bytes = Vec::new();
                answer.encode(&mut bytes);
                reply(to, &bytes);
            }
        }
        Wire::LockWait(gid, us) => {
            let waits = shmem::node(|state| {
                let (procno, backend) = state.backend_of(gid)?;
                backend.lock_wait = Some((from, *us, proc::now()));
                Some(procno)
            });
            waits.into_iter().for_each(proc::wake);
        }
        Wire::Referee(name) => shmem::peer(from).referee.store(*name, Ordering::Release),
        Wire::Delay(us) => catchup_delay::take_request(from, *us),
        Wire::Pinned(bytes) => {
            shmem::peer(from).pinned.store(bytes.saturating_add(1), Ordering::Release)
        }
        Wire::Whose(gid) => {
            let application = shmem::node(|state| state.recent.application_of(*gid));
            let mut bytes = Vec::new();
            Wire::Application(*gid, &application).encode(&mut bytes);
            reply(from, &bytes);
        }
        Wire::Application(gid, name) => {
            shmem::node(|state| state.name_winner(gid, name)).into_iter().for_each(proc::wake);
        }
        Wire::RowLock(message) => row_locks::take(from, *message),
        Wire::Advisory(message) => advisory::take(from, *message),
        Wire::Heard(_, 0, _) => {}
        Wire::Heard(at, for_us, num) => {
            let (sent, for_us, num) = (*at, *for_us, *num);
            machine::generation(Generation::Lent { from, sent, for_us, num });
        }
    }
}

fn peer_message(from: NodeId, message: PeerMessage) {
    let input = Input::Message { from, message };
    if PIPE.with_borrow(Option::is_none) {
        machine::feed(input);
        return;
    }
    for effect in machine::feed_here(input) {
        let (Effect::CommitPrepared(gid) | Effect::RollbackPrepared(gid)) = effect else {
            continue;
        };
        PIPE.with_borrow_mut(|pipe| pipe.iter_mut().for_each(|pipe| pipe.decided.push(gid)));
    }
}

/// A vote "no" and why: the reason is kept for the client.
fn refused(from: NodeId, gid: &Gid, refusal: &Refusal<'_>) {
    let copy = RefusalCopy::new(from, refusal);
    machine::feed_after(Input::Message { from, message: PeerMessage::Refused(*gid) }, |state| {
        state.refuse(gid, &copy);
    });
}
