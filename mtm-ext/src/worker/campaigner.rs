//! mtm-campaigner: the machine's clock, its durable record, and everything about generations:
//! heartbeats, campaigns, who is heard, from whom to recover.

use super::inclusion::{self, Inclusion};
use crate::pg::{bgworker, node_sessions, pipe, proc, shmem, sqlrun, wal, xact};
use crate::transaction::wal_records::LogRecord;
use crate::{cluster, dmq, durable, guc, health, identity, machine};
use core::num::NonZero;
use core::sync::atomic::Ordering;
use mtm_core::{Gid, Instant, Lsn, Machine, NodeId, NodeSet, Xid};
use mtm_generations::{Input as Generation, Membership, Record, StatusInGeneration, Timing};
use mtm_logrep::journal::Forgotten;
use mtm_node::protocol::Protocol;
use mtm_node::user::User;
use mtm_node::wire::Wire;
use mtm_node::{Below, Core, Input, Node, SavedUser};
use pgrx::{PgSqlErrorCode, ereport};

/// Unanswered questions about transactions are asked again after so long.
const RETRY_US: u64 = 300_000;
/// Between two looks at the oldest transaction and at what recovery needs.
const HOUSEKEEPING_US: u64 = 1_000_000;
/// Between two checkpoints of what is remembered of transactions, at most ...
const CHECKPOINT_US: u64 = 5_000_000;
/// ... and sooner when it makes much room in the table of transactions, but not more often.
const CHECKPOINT_PAUSE_US: u64 = 20_000;
/// A checkpoint that cannot be taken just now is tried again after so long.
const CHECKPOINT_AGAIN_US: u64 = 20_000;
/// Bytes of log between two syncpoints at least: an idle node shall write nothing.
const LEAST_INTERVAL: u64 = 8192;
/// A member that is not ONLINE for so long, and so keeps all commits waiting, is left out.
const RECOVERY_LIMIT_US: u64 = 10_000_000;
/// The campaigner looks at its peers at least so often.
const LOOK_US: u64 = 500_000;

struct Campaigner {
    me: NodeId,
    timing: Timing,
    connected: NodeSet,
    /// Peers with an open connection.
    open: NodeSet,
    /// Those whose release prefers present members.
    prefer_members: NodeSet,
    inclusion: Inclusion,
    /// What the machine was told; an earlier campaigner may have told it something else.
    withdrawn: Option<bool>,
    housekeeping: Instant,
    /// When the next checkpoint is due, and from when on it may be taken.
    checkpoint: Instant,
    no_checkpoint_before: Instant,
    syncpoint: Lsn,
    /// At the last housekeeping.
    log_end: Lsn,
    /// What the last syncpoint says.
    said: Option<Below>,
    identity: identity::Keeper,
}

/// Runs until the server stops.
pub fn run() {
    let header = shmem::header();
    bgworker::connect_to_database(header.database.load(Ordering::Relaxed));
    xact::set_applying();
    header.campaigner.store(proc::my_procno(), Ordering::Release);
    let Some(me) = header.me() else { return };
    if header.started.load(Ordering::Acquire) == 0 {
        // It may end while it applies promised rows, and the server then rolls back: see `applier::release`.
        pipe::with_exit_hook(|| begin(me), crate::transaction::commit_record::unmark_commit_record);
    } else {
        load_health();
    }
    header.checkpoint_waits.store(0, Ordering::Release);
    let now = proc::now();
    let mut campaigner = Campaigner {
        me,
        timing: timing(),
        connected: NodeSet::EMPTY,
        open: NodeSet::EMPTY,
        prefer_members: NodeSet::EMPTY,
        inclusion: Inclusion::default(),
        withdrawn: None,
        housekeeping: now,
        checkpoint: now.plus_us(CHECKPOINT_US),
        no_checkpoint_before: now,
        syncpoint: Lsn(0),
        log_end: wal::inserted(),
        said: None,
        identity: identity::Keeper::new(),
    };
    let work = || loop {
        bgworker::handle_signals();
        campaigner.turn();
        let wait_us = campaigner.next().since(proc::now()).clamp(1_000, LOOK_US);
        proc::wait(None, Some(wait_us));
    };
    pipe::with_exit_hook(work, identity::save);
}

fn timing() -> Timing {
    let heartbeat_us = u64::from(guc::HEARTBEAT_SEND_TIMEOUT.get().unsigned_abs()) * 1000;
    let patience_us = cluster::recv_timeout_us();
    Timing {
        heartbeat_us,
        patience_us,
        // A healthy member whose vote is late must recover, and refuses its clients meanwhile.
        vote_wait_us: (patience_us / 4).max(Timing::default().vote_wait_us),
        recovery_limit_us: RECOVERY_LIMIT_US,
        lease_us: patience_us,
        ..Timing::default()
    }
}

/// What keeps this node out over restarts.
fn load_health() {
    if let Some((kind, why)) = durable::stays_out() {
        health::load(&kind, &why);
    }
}

/// At the server's start: what was unfinished before is found out, behind the fence.
fn begin(me: NodeId) {
    let header = shmem::header();
    let cluster = header.cluster_id.load(Ordering::Relaxed);
    let record = durable::read_record(me, cluster);
    let start = durable::found_at_start(me, super::applier::apply_again);
    // A cluster that was made just now has nothing that a new generation would have to settle.
    let new = start.found.is_empty()
        && start.next == Xid(1)
        && start.forgotten.iter().all(|below| *below == Xid(0))
        && record == Record::initial(me, cluster, record.current.generation.members);
    // Before it can connect, vote, answer or serve anybody.
    load_health();
    identity::begin(&record, &start.starts);
    let membership = Membership::new(record, timing(), sqlrun::random_u64(), !new);
    shmem::node(|state| {
        state.begin(Core::new(membership, RETRY_US));
        state.node().expect("begun above").pass_stragglers(start.stragglers);
    });
    if new {
        header.started.store(1, Ordering::Release);
        proc::wake(header.monitor.load(Ordering::Acquire));
        return;
    }
    machine::feed(Input::Forgotten(start.forgotten));
    let n = start.found.len();
    // Only a smaller table than before the start can be too small (specs/adr/0115). This node knows
    // the outcome of what does not fit, and must not take part without.
    let room = machine::look(|node| node.capacity()).unwrap_or_default();
    if n > room {
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED,
            format!("{n} transactions from before the start do not fit into {room} slots"),
            "Raise multimaster.max_transactions and start the server again."
        );
    }
    for (gid, found) in start.found {
        machine::feed(Input::Found { gid, found });
    }
    super::two_phase_names::restore(&start.users);
    pgrx::log!("multimaster: {n} transactions from before the start are known");
    machine::feed(Input::ScanComplete { next: start.next });
    header.started.store(1, Ordering::Release);
    proc::wake(header.monitor.load(Ordering::Acquire));
}

impl Campaigner {
    fn turn(&mut self) {
        let now = proc::now();
        identity::raise_protocol();
        self.follow_settings();
        self.follow_health();
        self.listen();
        if machine::look(|node| node.deadline()).flatten().is_some_and(|at| at <= now) {
            machine::generation(Generation::Wake);
        }
        self.choose_donor();
        carry_out();
        if now >= self.housekeeping {
            self.housekeeping = now.plus_us(HOUSEKEEPING_US);
            self.keep_house();
        }
        self.identity.turn(now);
        if now >= self.no_checkpoint_before
            && (now >= self.checkpoint
                || machine::look(|node| node.wants_checkpoint()) == Some(true))
        {
            self.take_checkpoint(now);
        }
    }

    /// When something is to be done at the latest.
    fn next(&self) -> Instant {
        let machine = machine::look(|node| node.deadline()).flatten();
        let header = shmem::header();
        let silent = header.peers_set().iter().filter_map(cluster::heard_until).min();
        let silent = silent.map(|at| at.plus_us(1000));
        [machine, silent]
            .into_iter()
            .flatten()
            .min()
            .unwrap_or(self.housekeeping)
            .min(self.housekeeping)
            .min(self.checkpoint)
    }

    fn follow_settings(&mut self) {
        let timing = timing();
        if timing != self.timing {
            self.timing = timing;
            machine::generation(Generation::Timing(timing));
        }
    }

    /// A node that something is wrong with leaves by itself, as long as it is.
    fn follow_health(&mut self) {
        let unfit = health::is_unfit();
        if self.withdrawn != Some(unfit) {
            self.withdrawn = Some(unfit);
            machine::generation(Generation::Withdrawn(unfit));
        }
    }

    /// Tells the machine which peers are heard, and which are gone.
    fn listen(&mut self) {
        let at = proc::now();
        let peers = shmem::header().peers_set();
        let open: NodeSet = peers.iter().filter(|peer| cluster::is_open(*peer)).collect();
        let closed = self.open.difference(open);
        self.open = open;
        if !closed.is_empty() {
            machine::generation(Generation::Closed { peers: closed, at });
        }
        let left_out = peers.intersection(shmem::header().left_out_set());
        node_sessions::note_lost(
            left_out.iter().filter(|peer| !cluster::is_linked(*peer)).collect(),
        );
        let connected = cluster::connected();
        for peer in peers.iter() {
            let unheard = u32::from(!connected.contains(peer));
            shmem::peer(peer).unheard.store(unheard, Ordering::Release);
        }
        // Of what release a node is must be known before it counts as heard.
        let prefer = identity::of_protocol(Protocol::THIRD);
        if prefer != self.prefer_members {
            self.prefer_members = prefer;
            machine::look(|node| node.set_prefer_members(prefer));
        }
        if connected != self.connected {
            self.connected = connected;
            machine::generation(Generation::Connected(connected));
        }
    }

    /// From whom to read what this node lacks.
    fn choose_donor(&mut self) {
        let header = shmem::header();
        let recovery = shmem::node(|state| state.deferred.recovery);
        let view = machine::look(|node| {
            let membership = node.membership();
            (
                membership.current().generation.num,
                membership.status_in_generation(),
                membership.members_online(),
                membership.is_fenced(),
                membership.wanted().is_some(),
            )
        });
        let Some((num, status, online, fenced, switches)) = view else { return };
        let old = NodeId::new(header.replay_from.load(Ordering::Acquire) as u8);
        let candidates = match status {
            StatusInGeneration::Online => NodeSet::EMPTY,
            _ if fenced => NodeSet::EMPTY,
            // Its donor is in the next generation first. See below for why the stream stays.
            StatusInGeneration::Dead if switches => old.into_iter().collect(),
            StatusInGeneration::Dead => online.without(self.me),
            StatusInGeneration::Recovery => match recovery {
                Some((of, donors)) if of == num => donors.without(self.me),
                // Who they are will be clear in a moment. A stream that ends now would have to
                // read the donor's log from far back, and everybody waits for this node.
                _ => old.into_iter().collect(),
            },
        };
        let usable = candidates.intersection(cluster::connected());
        // The log of a clone begins at its birth (specs/adr/0112).
        let usable = usable.difference(header.strangers_set());
        // It stays the same one while it can be reached (specs/adr/0105).
        let mut donor = old.filter(|old| usable.contains(*old)).or_else(|| usable.lowest());
        if status == StatusInGeneration::Dead {
            donor = donor.map(|donor| self.inclusion.best_donor(donor, usable));
        }
        let generation = header.replay_generation.swap(num.0, Ordering::AcqRel);
        let number = donor.map_or(0, |donor| u32::from(donor.get()));
        let before = header.replay_from.swap(number, Ordering::AcqRel);
        if before != number || (number != 0 && generation != num.0) {
            machine::wake_receivers();
        }
        self.inclusion.turn(status, donor);
    }

    fn keep_house(&mut self) {
        let end = wal::inserted();
        let online = machine::look(|node| node.serves().then(|| forgotten(node)));
        let interval = u64::from(guc::SYNCPOINT_INTERVAL.get().unsigned_abs()) * 1024;
        if let Some((forgotten, stragglers)) = online.flatten()
            && end.0 > self.syncpoint.0 + interval.max(LEAST_INTERVAL)
        {
            self.write_syncpoint(forgotten, &stragglers);
        }
        let before = core::mem::replace(&mut self.log_end, end);
        inclusion::prepare_for_newcomers(before, end);
    }

    fn write_syncpoint(&mut self, forgotten: Below, stragglers: &[Gid]) {
        let below = Forgotten { below: forgotten };
        self.syncpoint = LogRecord::Syncpoint(below, stragglers).write();
        self.said = Some(forgotten);
    }

    fn take_checkpoint(&mut self, now: Instant) {
        let waits = &shmem::header().checkpoint_waits;
        let start = wal::inserted();
        let (saved, open) = shmem::node(|state| {
            let users = saved_users(state);
            let saved = state.node().map(|node| {
                let found = node.remembered().map(Iterator::collect::<Vec<_>>)?;
                let passes = node.passes_stragglers();
                Some((found, users, forgotten(&node), node.next_number(), passes))
            });
            let open = state.notes.iter().filter_map(|(_, note)| NonZero::new(note.open)).min();
            (saved, open)
        });
        // What is kept open is in the log only.
        let start = open.map_or(start, |open| start.min(Lsn(open.get())));
        match saved {
            Some(Some((found, users, (forgotten, stragglers), next, passes))) => {
                // Whoever recovers from this node's log needs to know it before it comes to what
                // this makes room for.
                if self.said != Some(forgotten) {
                    self.write_syncpoint(forgotten, &stragglers);
                    wal::flush(self.syncpoint);
                }
                durable::take_checkpoint(found, users, forgotten, next, start, passes);
                machine::feed(Input::Saved(forgotten));
                self.checkpoint = now.plus_us(CHECKPOINT_US);
                self.no_checkpoint_before = now.plus_us(CHECKPOINT_PAUSE_US);
            }
            // Recovery's work is under way.
            Some(None) => {
                self.no_checkpoint_before = now.plus_us(CHECKPOINT_AGAIN_US);
                return waits.store(1, Ordering::Release);
            }
            None => self.checkpoint = now.plus_us(CHECKPOINT_US),
        }
        if waits.swap(0, Ordering::AcqRel) != 0
            && let Some(replayer) = super::replayers::replayer()
        {
            proc::wake(replayer);
        }
    }
}

/// What is finished and forgotten, and what is not, though later ones are.
fn forgotten(node: &Node<'_>) -> (Below, Vec<Gid>) {
    (*node.forgotten(), node.stragglers().collect())
}

/// Users' transactions as a restart must know them.
fn saved_users(state: &mut shmem::NodeState) -> Vec<SavedUser> {
    let users = state.users();
    let saved = |(first, user): (&Gid, &User)| {
        let User { name, local, stage, .. } = *user;
        SavedUser { first: *first, name, local, stage }
    };
    users.iter().map(saved).collect()
}

/// From here on this node lacks what it gave up: a crash must not bring it back.
fn journal_given_up() {
    let gone = machine::look(|node| node.take_given_up()).unwrap_or_default();
    let written = |_, gid| LogRecord::Closed(gid).write();
    match gone.iter().fold(Lsn(0), written) {
        Lsn(0) => {}
        end => wal::flush(end),
    }
}

/// What other processes' steps left to this one.
fn carry_out() {
    loop {
        let (persist, messages) = shmem::node(|state| {
            let durable = state.deferred.durable;
            let mut ready = Vec::new();
            for place in &mut state.deferred.messages {
                if place.is_some_and(|(_, _, after)| after.is_none_or(|token| token <= durable)) {
                    ready.extend(place.take());
                }
            }
            (state.deferred.persist, ready)
        });
        let idle = persist.is_none() && messages.is_empty();
        for (to, message, _) in messages {
            dmq::send_wire(to, &Wire::Generation(message));
        }
        if let Some((token, record)) = persist {
            journal_given_up();
            durable::write_record(&record);
            crate::api::generations::note(&record.current);
            machine::feed_after(Input::Generation(Generation::Persisted(token)), |state| {
                state.deferred.durable = token;
                if state.deferred.persist.is_some_and(|(newest, _)| newest == token) {
                    state.deferred.persist = None;
                }
            });
        }
        if idle {
            return;
        }
    }
}
