//! mtm-logrep-receiver: reads one peer's stream and hands its transactions to apply workers, or
//! replays everything that peer has committed while this node recovers.

mod lost_log;
mod messages;
mod progress;
mod replay;
mod workers;

use super::applier::{self, InPlace};
use super::reconnect::Renewal;
use super::spill::{self, EarlyIncoming, Incoming, Task};
use super::{conflict, open_transactions, recovery, replayers, vote_line};
use crate::ddl;
use crate::health::{self, Cause};
use crate::pg::conn::{Conn, ConnError, CopyIn};
use crate::pg::connecting::Opening;
use crate::pg::waitset::{WaitSet, Watch};
use crate::pg::{bgworker, pipe, proc, shmem, xact};
use crate::plugin::parts::{self, Joiner};
use crate::rows::function_timeout;
use crate::{cluster, guc, identity};
use core::sync::atomic::Ordering;
use lost_log::note_lost_log;
use mtm_core::{Instant, Lsn, NodeId};
use mtm_logrep::position::Position;
use smallvec::SmallVec;
use std::collections::{BTreeMap, VecDeque};
use workers::{Worker, refuse_left, take_over};

const RETRY_US: u64 = 300_000;
/// The same where nothing can be hoped for.
const LOST_US: u64 = 10_000_000;
/// How long a peer may take to answer when nothing is set, in seconds.
const CONNECT_S: u32 = 10;
/// How long the peer may take to notice that the connection before is gone, and how often to ask.
const LEFT_US: u64 = 1_000_000;
const LEFT_LOOK_US: u64 = 5_000;
/// What it says until then.
const OBJECT_IN_USE: &str = "55006";
/// After so long it is told: the end of that connection may never reach it.
const UNNOTICED_US: u64 = 200_000;
/// Ends the walsender of this node's earlier stream; its slot's name follows.
const END_EARLIER: &str = "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_replication \
     JOIN pg_catalog.pg_replication_slots ON active_pid = pid WHERE application_name = 'mtm_receiver' AND slot_name = ";
/// How often to look whether the peer has let this node connect.
const ADMISSION_US: u64 = 10_000;
/// How often to look whether an earlier receiver of the same stream has ended.
const EARLIER_US: u64 = 10_000;
/// How often what is held is delivered again, at least.
const HELD_US: u64 = 10_000;
/// Transactions that wait for a worker before the stream is read on.
const MAX_WAITING: usize = 256;
/// Commits that this node has yet to replay before the stream is read on: 32 MB.
const MAX_UNCONFIRMED: usize = 1 << 20;
/// Messages of the stream after which the line is looked at, too.
const LINE_EVERY: u32 = 32;

/// How a receiver connects.
const STREAM: [(&str, &str); 2] =
    [("replication", "database"), ("application_name", "mtm_receiver")];

struct Receiver {
    origin: NodeId,
    workers: BTreeMap<usize, Worker>,
    /// For the next worker.
    spare: workers::Spare,
    waiting: VecDeque<Task>,
    joiner: Joiner,
    incoming: Option<Incoming>,
    /// Transactions in progress on the origin, by their number in its log.
    early: BTreeMap<u32, EarlyIncoming>,
    position: Position,
    /// Delivered too early: the generation it belongs to has not begun here.
    held: Option<Task>,
    next_feedback: Instant,
    renewal: Renewal,
    /// The connection that takes the place of the one before.
    successor: Option<Conn>,
    /// Since when the peer wants everything it sent confirmed.
    asked: Option<Instant>,
    wait_set: WaitSet,
    in_place: InPlace,
}

/// Runs until the server stops.
pub fn run(node: u8) {
    let origin = NodeId::new(node).expect("the monitor starts only known nodes");
    let header = shmem::header();
    bgworker::connect_to_database(header.database.load(Ordering::Relaxed));
    // It replays schema changes itself.
    bgworker::load_session_libraries();
    xact::set_applying();
    function_timeout::heed_cancels(false);
    let peer = shmem::peer(origin);
    // An earlier one that was told to end may be bringing its replay to its end. Until then its
    // workers and its files are its own.
    let earlier = peer.receiver.load(Ordering::Acquire);
    while earlier != proc::my_procno() && replayers::replayer() == Some(earlier) {
        proc::wait(None, Some(EARLIER_US));
        bgworker::handle_signals();
    }
    peer.streaming.store(0, Ordering::Release);
    peer.hands_over.store(0, Ordering::Release);
    peer.receiver.store(proc::my_procno(), Ordering::Release);
    peer.receiver_pid.store(proc::my_pid(), Ordering::Release);
    peer.begin_places();
    take_over(origin);
    if let Err(error) = spill::clean(origin) {
        pgrx::error!("could not clean the spill directory: {error}");
    }
    let in_place = InPlace::new();
    ORIGIN.set(Some(origin));
    pipe::with_exit_hook(
        || serve(origin, in_place),
        || {
            open_transactions::at_exit();
            recovery::at_exit();
            applier::refuse_mine(mtm_node::refusals::RECEIVER_ENDED);
            clean_up_if_last();
        },
    );
}

thread_local! {
    /// Whose receiver this process is.
    static ORIGIN: core::cell::Cell<Option<NodeId>> = const { core::cell::Cell::new(None) };
}

/// No other receiver follows that of a node that was dropped.
fn clean_up_if_last() {
    if let Some(origin) =
        ORIGIN.get().filter(|origin| !shmem::header().peers_set().contains(*origin))
    {
        take_over(origin);
        _ = spill::clean(origin);
    }
}

fn serve(origin: NodeId, in_place: InPlace) {
    let peer = shmem::peer(origin);
    let mut receiver = Receiver {
        origin,
        workers: BTreeMap::new(),
        spare: workers::Spare::None,
        waiting: VecDeque::new(),
        joiner: Joiner::default(),
        incoming: None,
        early: BTreeMap::new(),
        position: Position::new(Lsn(peer.finished_lsn.load(Ordering::Acquire))),
        held: None,
        next_feedback: Instant(0),
        renewal: Renewal::default(),
        successor: None,
        asked: None,
        wait_set: WaitSet::default(),
        in_place,
    };
    refuse_left(origin);
    let mut complained = String::new();
    loop {
        let error = receiver.stream();
        vote_line::close();
        open_transactions::leave_nothing();
        peer.streaming.store(0, Ordering::Release);
        peer.replaying.store(0, Ordering::Release);
        receiver.joiner = Joiner::default();
        receiver.incoming = None;
        receiver.early.clear(); // the peer begins them again
        receiver.position.broke();
        // Its replay has left something: the next receiver has nothing of it.
        if ddl::has_session() {
            pgrx::log!("multimaster: the stream from node {origin} goes on in a new process");
            peer.hands_over.store(1, Ordering::Release);
            proc::wake(shmem::header().monitor.load(Ordering::Acquire));
            return;
        }
        let Some(error) = error else { continue };
        note_lost_log(origin, &error);
        let text = error.to_string();
        if text != complained {
            pgrx::log!("multimaster: the stream from node {origin} broke: {text}");
            complained = text;
        }
        let lost = health::standing(Cause::LogLost).is_some();
        receiver.pause(if lost { LOST_US } else { RETRY_US });
    }
}

/// Whether this node recovers from `origin`.
fn recovers_from(origin: NodeId) -> bool {
    shmem::header().replay_from.load(Ordering::Acquire) == u32::from(origin.get())
}

impl Receiver {
    /// Connects and streams until something breaks; `None` when the mode changes.
    fn stream(&mut self) -> Option<ConnError> {
        self.asked = None;
        // A copy of this node must not take its place there.
        while !identity::is_admitted_by(self.origin) {
            self.pause(ADMISSION_US);
        }
        if recovers_from(self.origin) {
            return self.recover();
        }
        match self.connect(false) {
            Ok(mut conn) => loop {
                bgworker::handle_signals();
                if recovers_from(self.origin)
                    || !identity::is_admitted_by(self.origin)
                    || self.is_renewed()
                {
                    return None;
                }
                if let Err(error) = self.turn(&mut conn) {
                    return Some(error);
                }
            },
            Err(error) => Some(error),
        }
    }

    /// Notes that the peer's changes are being received.
    fn is_streaming(&self) {
        let last = &shmem::peer(self.origin).last_streamed_us;
        last.store(proc::now().0, Ordering::Release);
    }

    /// Whether the present connection is to end, because there is one of the peer's new way.
    fn is_renewed(&mut self) -> bool {
        let origin = self.origin;
        let successor = self.renewal.poll(origin, || {
            let deadline =
                proc::now().plus_us(u64::from(guc::connect_timeout_s(CONNECT_S)) * 1_000_000);
            Opening::start(&shmem::conninfo(origin), &STREAM, deadline, "SELECT 1", "")
        });
        if successor.is_some() {
            pgrx::log!("multimaster: renews the stream from node {origin}");
            self.successor = successor;
        }
        self.successor.is_some()
    }

    fn connect(&mut self, recovery: bool) -> Result<Conn, ConnError> {
        let limit_s = guc::connect_timeout_s(CONNECT_S);
        let mut conn = match self.successor.take() {
            Some(conn) => conn,
            None => {
                self.renewal = Renewal::of(self.origin);
                Conn::connect(&shmem::conninfo(self.origin), &STREAM, limit_s.cast_signed())?
            }
        };
        conn.limit_waits(Some(u64::from(limit_s) * 1_000_000));
        conn.query(parts::ASK, &[])?;
        conn.query(&identity::cluster_statement(), &[])?;
        let me = shmem::header().me().map_or(0, NodeId::get);
        let slot = conn.identifier(&format!("mtm_slot_{me}"))?;
        let mode = if recovery { "recovery" } else { "normal" };
        let from = self.position.confirmed();
        // An older release does not know the option, and no cluster where a number was given again.
        let holder = match identity::own_holder() {
            0 => String::new(),
            holder => format!(", \"holder\" '{holder}'"),
        };
        let start =
            format!("START_REPLICATION SLOT {slot} LOGICAL {from} (\"mode\" '{mode}'{holder})");
        let begun = proc::now();
        while let Err(error) = conn.start_copy(&start) {
            let left =
                matches!(&error, ConnError::Server { sqlstate, .. } if sqlstate == OBJECT_IN_USE);
            if !left || proc::now().since(begun) > LEFT_US {
                return Err(error);
            }
            conn.end_answer()?;
            // Only a server that has let this node's messages in is the peer: another one's slot may have the same name.
            if proc::now().since(begun) > UNNOTICED_US && cluster::is_linked(self.origin) {
                conn.query(&format!("{END_EARLIER}'mtm_slot_{me}'"), &[])?;
            }
            self.pause(LEFT_LOOK_US);
        }
        let peer = shmem::peer(self.origin);
        self.is_streaming();
        peer.streaming.store(1, Ordering::Release);
        proc::wake(shmem::header().campaigner.load(Ordering::Acquire));
        Ok(conn)
    }

    /// One round: take what has come, hand it out, wait.
    fn turn(&mut self, conn: &mut Conn) -> Result<(), ConnError> {
        vote_line::open(self.origin);
        vote_line::turn(Some(&self.wait_set));
        open_transactions::turn();
        self.deliver_held();
        if self.wait_set.may_read(conn) {
            conn.refill()?;
        }
        let mut read = 0_u32;
        while self.may_read() {
            read += 1;
            if read.is_multiple_of(LINE_EVERY) {
                vote_line::turn(None);
                open_transactions::turn();
            }
            match conn.copy_data()? {
                CopyIn::Data(data) => {
                    if let Some(whole) = self.joiner.take(data) {
                        self.take(&whole)?;
                    }
                }
                CopyIn::WouldBlock => break,
                CopyIn::End => {
                    return Err(ConnError::Connection("the peer ended the stream".to_owned()));
                }
            }
        }
        self.collect_workers();
        self.apply_in_place();
        self.hand_out();
        if !self.waiting.is_empty() {
            // A worker that ends before it can see this is found by looking once more.
            shmem::peer(self.origin).wants_worker.store(1, Ordering::SeqCst);
            self.collect_workers();
            self.hand_out();
        }
        let wants = u32::from(!self.waiting.is_empty());
        shmem::peer(self.origin).wants_worker.store(wants, Ordering::SeqCst);
        self.feed_back(conn)?;
        let sent = conn.flush()?;
        let read = self.may_read();
        shmem::peer(self.origin).received_lsn.store(self.position.received().0, Ordering::Release);
        if read && conn.has_unread() {
            self.wait_set.pass();
            return Ok(());
        }
        let watch = (read || !sent).then(|| Watch::new(conn, read, !sent));
        let watches: SmallVec<Watch, 2> = watch.into_iter().chain(vote_line::watch()).collect();
        let patience = self.patience_us();
        self.wait_set.wait(&watches, Some(patience));
        Ok(())
    }

    fn may_read(&self) -> bool {
        // Only the replay from another node confirms these, and it needs nothing of this stream.
        let is_ahead = self.position.unconfirmed() > MAX_UNCONFIRMED
            && shmem::header().replay_from.load(Ordering::Acquire) != 0;
        self.waiting.len() < MAX_WAITING && self.held.is_none() && !is_ahead
    }

    /// Until when to wait for events: conflicts are looked for while work is outstanding.
    fn patience_us(&self) -> u64 {
        let now = proc::now();
        let feedback = self.next_feedback.since(now).min(vote_line::patience_us()).max(1000);
        // What is held may wait for room, of which nobody tells.
        let feedback = if self.held.is_some() { feedback.min(HELD_US) } else { feedback };
        let feedback = self.renewal.patience_us().map_or(feedback, |us| us.min(feedback));
        let feedback = open_transactions::patience_us().map_or(feedback, |us| us.min(feedback));
        // The youngest work decides: others must not wait longer beside a large transaction.
        let youngest = self.workers.values().filter_map(|w| w.busy.map(|(_, since)| since)).max();
        match youngest {
            Some(since) => conflict::next_look_us(now.since(since)).min(feedback),
            None => feedback,
        }
    }

    fn pause(&mut self, us: u64) {
        let until = proc::now().plus_us(us);
        while proc::now() < until {
            proc::wait(None, Some(until.since(proc::now())));
            bgworker::handle_signals();
            self.collect_workers();
            self.hand_out();
        }
    }
}
