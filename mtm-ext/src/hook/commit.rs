//! The commit of a transaction that began on this node: announce, wait for the decision, obey.
//!
//! The rules are [`mtm_node::Node`]'s; this module tells it what happens and does what it says.
//! `specs/README.md` has the whole way of a commit, through all nodes.
//! Users' own two-phase transactions are in [`super::prepare_transaction`].

use super::commit_errors::{
    Cause, list, raise_rolled_back, raise_unknown, refuse_unless_online, refuse_without_room,
};
use super::{catchup_delay, commit_timeout, group_commit};
use crate::counters::{End, Phase};
use crate::pg::encoding::warn_without_error;
use crate::pg::shmem::{self, Backend, Follower, RefusalCopy};
use crate::pg::{proc, wal, walwake, xact};
use crate::transaction::prepared::Work;
use crate::transaction::wal_records::LogRecord;
use crate::transaction::{
    commit_record, foreign_data, group_record, notify, other_databases, prepared_by_crash,
    snapshot, subscription_progress, writes_past_cluster,
};
use crate::user_two_phase;
use crate::{cluster, guc, machine, pause};
use core::cell::Cell;
use mtm_core::{Gid, LocalXid, Lsn, NodeSet};
use mtm_node::reach::{Reach, Reads};
use mtm_node::user::Operation;
use mtm_node::{Effect, Input, Outcome, Rejection, Role};
use mtm_paxos::commit::{CoordinatorState, Decree};
use pgrx::{PgSqlErrorCode, ereport};

thread_local! {
    /// The transaction that this process has announced, until it ends.
    static ANNOUNCED: Cell<Option<Gid>> = const { Cell::new(None) };
    /// It is in the barrier: stamped, and not written to the log yet.
    static IN_BARRIER: Cell<bool> = const { Cell::new(false) };
    /// Its commit is decided.
    static DECIDED: Cell<Option<Gid>> = const { Cell::new(None) };
    /// ... and told to the others: a crash would leave it prepared.
    static TOLD: Cell<bool> = const { Cell::new(false) };
    /// The last one of this process that was told, until it is known to be durable.
    static SEEN: Cell<Option<Gid>> = const { Cell::new(None) };
    /// It has changed nothing but rows, for which readers wait themselves.
    static ROWS: Cell<bool> = const { Cell::new(false) };
    /// The tables whose rows the transaction changes that is to be announced; all if it does something else.
    static TABLES: Cell<u64> = const { Cell::new(snapshot::ALL) };
    /// Why the attempt before has failed: that is the reason, if there cannot be another one.
    static LAST_CAUSE: Cell<Option<Cause>> = const { Cell::new(None) };
    /// The committed transaction whose decision leaves when this server's caches know of it.
    static UNTOLD: Cell<Option<Gid>> = const { Cell::new(None) };
    /// The committed transaction whose peers are still to be waited for.
    static AWAITED: Cell<Option<Gid>> = const { Cell::new(None) };
}

/// How long to wait for the end of an abort round, and for others' decision of what was given up.
const SETTLE_US: u64 = 3_000_000;
/// For that decision on a node that is online: it needs all members, and one that has just joined may be recovering still.
const NEWCOMER_US: u64 = 30_000_000;
/// How long to wait for room in the table of transactions, holding locks as long, and how often to
/// ask for it.
const ROOM_US: u64 = 5_000_000;
const ROOM_AGAIN_US: u64 = 10_000;
/// How often to look at the members while waiting for votes.
const LOOK_US: u64 = 500_000;
/// For so long a transaction that is being decided may keep a checkpoint from being completed.
const CHECKPOINT_US: u64 = 1_000_000;

/// XACT_EVENT_PRE_COMMIT: whether members must agree to the transaction, and its number.
pub fn begins() -> Option<LocalXid> {
    super::subscriptions::before_commit();
    crate::ddl::concurrently::before_commit();
    crate::ddl::announce_clustered();
    announce_used_sequences();
    crate::ddl::announce_changes();
    crate::rows::large_objects::announce();
    notify::announce();
    let Some(xid) = xid_to_announce() else {
        subscription_progress::release();
        return None;
    };
    crate::ddl::lock_holders::renew_lost_locks();
    if group_record::has_subscribers() {
        // They get commits in the order of this log, and its client may know of one that is only promised here.
        super::readers::await_promised(&Reads::ALL, &mut || (), None);
    }
    subscription_progress::announce();
    xact::free_catalogs();
    Some(xid)
}

/// After it, if they must, and when nothing that the server still does can fail: returns when commit
/// is decided.
pub fn pre_commit(xid: LocalXid) {
    let notifies = xact::check_notifications();
    ROWS.set(!xact::is_marked_replicable());
    let announced = match super::prepare_transaction::work() {
        None if group_commit::is_possible() => group_commit::decide(xid),
        work => decide(xid, work.as_ref()),
    };
    xact::hold_interrupts();
    if notifies {
        xact::drop_notifications_if_full();
    }
    if let Some(gid) = DECIDED.get().filter(|_| foreign_data::is_used()) {
        // A foreign server may be this cluster, and wait for what is promised there.
        shmem::node(|state| state.node().map(|mut node| node.holds_back(&gid)));
        foreign_data::commit_decided(gid);
        shmem::node(|state| state.node().map(|mut node| node.begins_to_commit(&gid)));
    }
    subscription_progress::release();
    commit_record::mark_commit_record(announced);
    if TOLD.get() {
        commit_record::do_not_flush();
    }
    xact::resume_interrupts();
    walwake::suppress();
    if group_commit::leads()
        && let Some(gid) = DECIDED.take()
    {
        group_commit::commit_all(gid, TOLD.take());
    } else if group_commit::committed().is_some() {
        commit_record::do_not_flush();
    }
}

/// With `monotonic_sequences`, peers must know which values this transaction took; without it they must know
/// nearly how far this node is.
pub(super) fn announce_used_sequences() {
    let all = guc::MONOTONIC_SEQUENCES.get();
    if cluster::replicates()
        && crate::sequences::announce_used(all, wrote_something_replicated)
        && !wrote_something_replicated()
    {
        xact::mark_replicable();
    }
}

/// XACT_EVENT_PREPARE: the record is durable. The statement does the rest.
pub fn prepared() {
    walwake::restore();
    if let Some(gid) = DECIDED.take() {
        super::prepare_transaction::durable(gid);
    }
}

/// XACT_EVENT_COMMIT: the commit record is durable, so the decision may leave; or it has left before.
pub fn committed() {
    walwake::restore();
    prepared_by_crash::transaction_ended();
    let bytes = group_record::bytes();
    let gid = if let Some(gid) = group_commit::take_committed() {
        ANNOUNCED.set(Some(gid));
        gid
    } else {
        let Some(gid) = DECIDED.take() else { return };
        if super::prepare_transaction::durable(gid) {
            return;
        }
        if TOLD.take() {
            seen(gid, wal::last_commit());
        } else if ROWS.get() {
            machine::feed(Input::CommitDurable(gid));
        } else {
            // The server has not invalidated its caches yet. What others do next would be applied to the old catalog here.
            UNTOLD.set(Some(gid));
        }
        gid
    };
    shmem::counters().ended(End::Committed);
    catchup_delay::charge(bytes);
    if guc::WAIT_PEER_COMMITS.get() {
        AWAITED.set(Some(gid));
    }
}

/// Readers here see the transaction, or wait for each of its group. Its record, which has this `end`, is not durable
/// yet: whoever finds that it is says so.
pub(super) fn seen(gid: Gid, end: Lsn) {
    let mut noted = false;
    machine::feed_after(Input::Visible(gid), |state| {
        // Sessions that commit once leave theirs for a while. Other nodes' transactions cannot do without one.
        if state.notes.len() < state.notes.capacity() / 2
            && let Ok(note) = state.notes.entry(gid, || shmem::Note::of(proc::NO_PROC))
        {
            note.seen = end.0;
            noted = true;
        }
    });
    if noted {
        SEEN.set(Some(gid));
    } else {
        wal::flush(end);
        machine::feed(Input::Finished(gid));
    }
}

/// This process has flushed the log behind the last one.
fn note_durable() {
    let Some(gid) = SEEN.take() else { return };
    machine::feed_if(Input::Finished(gid), |state| state.notes.remove(&gid));
}

/// XACT_EVENT_ABORT.
pub fn ended() {
    walwake::restore();
    prepared_by_crash::transaction_ended();
    super::prepare_transaction::forget();
    AWAITED.set(None);
    let decided = DECIDED
        .take()
        .or_else(super::prepare_transaction::is_durable)
        .or_else(group_commit::committed);
    if let Some(gid) = decided {
        // The others may have been told by nobody but this process, which did not: after the
        // restart this node refuses it, and so do all.
        ereport!(
            PANIC,
            PgSqlErrorCode::ERRCODE_INTERNAL_ERROR,
            format!("transaction {gid} could not be committed here after commit was decided"),
            "This server restarts and recovers from the other nodes."
        );
    }
    group_commit::rolled_back(ANNOUNCED.get().filter(|_| !IN_BARRIER.get()));
    let had_place = group_commit::had_arrived();
    let Some(gid) = ANNOUNCED.take() else {
        if had_place {
            free_mine();
        }
        return;
    };
    let input = match IN_BARRIER.replace(false) {
        true => Input::AnnouncementFailed(gid),
        false => Input::Cancel(gid),
    };
    machine::feed_after(input, |state| state.end_operation(&gid, Decree::Abort));
    free_mine();
}

/// After the transaction's locks are released: waits for the members' commits if so set.
pub fn locks_released() {
    if let Some(gid) = UNTOLD.take() {
        machine::feed(Input::CommitDurable(gid));
    }
    if super::prepare_transaction::is_durable().is_some() {
        return;
    }
    if let Some(gid) = AWAITED.take() {
        let start = proc::now();
        await_peers(gid);
        shmem::counters().waited(Phase::Acknowledge, proc::now().since(start));
    }
    if ANNOUNCED.take().is_some() {
        free_mine();
    }
}

/// An operation on a user's transaction is done here: waits for the members' commits if so set.
pub(super) fn done(gid: Gid) {
    if guc::WAIT_PEER_COMMITS.get() {
        ROWS.set(false);
        await_peers(gid);
    }
    if ANNOUNCED.take().is_some() {
        free_mine();
    }
    catchup_delay::charge(group_record::bytes());
}

pub(super) fn free_mine() {
    shmem::node(|state| state.occupy(None));
}

/// The number of the running transaction, if members must agree to it.
pub(super) fn xid_to_announce() -> Option<LocalXid> {
    let xid = xact::full_xid()?;
    TABLES.set(snapshot::ALL);
    if writes_past_cluster::is_past() && wrote_something_replicated() {
        writes_past_cluster::writes();
    }
    let wrote =
        cluster::replicates() && wrote_something_replicated() || other_databases::concerns_others();
    if wrote {
        super::access::end_writer_on_drained();
    }
    wrote.then_some(xid)
}

/// Looks which tables' rows it changes, too.
fn wrote_something_replicated() -> bool {
    if xact::is_marked_replicable() {
        return true;
    }
    let changed = xact::row_locked_tables();
    TABLES.set(Reach::tables(changed.iter().copied()));
    changed
        .into_iter()
        .any(|relation| xact::is_logged_table(relation) && !crate::ddl::is_local(relation))
}

/// The tables that readers wait for while the running transaction is committed.
pub(super) fn tables() -> u64 {
    TABLES.get()
}

/// Announces the transaction, with what it does to a user's if anything, and waits for the outcome;
/// returns the announcement's end if that is commit and raises an ERROR otherwise.
pub(super) fn decide(xid: LocalXid, work: Option<&Work>) -> Lsn {
    make_ready();
    decide_alone(xid, work)
}

/// Does what may still fail, or write something into the transaction.
pub(super) fn make_ready() {
    xact::check_serializable();
    other_databases::prepare();
    crate::ddl::note_unchecked();
}

/// As [`decide`], after [`make_ready`].
pub(super) fn decide_alone(xid: LocalXid, work: Option<&Work>) -> Lsn {
    // Of the others more than the transaction itself has been told to other processes.
    let is_plain = work.is_none() && !other_databases::concerns_others();
    let mut retries = if is_plain { guc::COMMIT_RETRIES.get() } else { 0 };
    loop {
        if let Ok(announced) = announce(xid, work, &[], retries > 0) {
            return announced;
        }
        proc::check_interrupts();
        crate::ddl::lock_holders::renew_locks();
        retries -= 1;
    }
}

/// One attempt, for the running transaction and those of others. `again` says whether there may be another one if the
/// members change meanwhile (specs/adr/0309).
///
/// # Errors
/// The name under which they were announced, when they were rolled back elsewhere and this one is not to
/// blame: here nothing has happened.
pub(super) fn announce(
    xid: LocalXid,
    work: Option<&Work>,
    followers: &[u32],
    again: bool,
) -> Result<Lsn, Gid> {
    commit_record::refuse_origin_of_peers();
    let children = xact::committed_children();
    let gid = stamp(xid, work.map(|work| work.operation));
    ANNOUNCED.set(Some(gid));
    IN_BARRIER.set(true);
    // The members are known only now.
    crate::rows::large_objects::refuse_chosen();
    crate::rows::unidentified::refuse_if_alone();
    crate::ddl::lock_holders::commits(gid);
    TOLD.set(false);
    let kept = if followers.is_empty() {
        work.is_none() && prepared_by_crash::begin(&gid, xid, &children, &[])
    } else {
        group_commit::followers_tables()
            .is_some_and(|tables| prepared_by_crash::begin(&gid, xid, followers, &tables))
    };
    let announced = if followers.is_empty() {
        write_announcement(&gid, xid, &children, work)
    } else {
        shmem::node(|state| state.name_followers(gid));
        write_marker(&gid);
        LogRecord::AnnouncedWith(&gid, xid, followers).write()
    };
    let mut leaves = false;
    machine::feed_after(Input::AnnouncementWritten(gid), |state| {
        if kept && let Some(mut node) = state.node() {
            node.keep(gid, true);
            leaves = guc::SEND_UNFLUSHED.get() && node.may_send_unflushed(&gid);
        }
    });
    IN_BARRIER.set(false);
    match leaves {
        true => walwake::flush_beside_streams(announced),
        false => walwake::flush_for_streams(announced),
    }
    let mut next = None;
    machine::feed_after(Input::AnnouncementDurable(gid), |state| {
        next = state.groups.flushed(proc::my_procno(), proc::now());
    });
    next.into_iter().for_each(proc::wake);
    note_durable();
    let start = proc::now();
    if !await_outcome(gid, !followers.is_empty(), kept, again) {
        prepared_by_crash::end();
        ANNOUNCED.set(None);
        free_mine();
        return Err(gid);
    }
    shmem::counters().waited(Phase::Agree, proc::now().since(start));
    DECIDED.set(Some(gid));
    Ok(announced)
}

/// Enters the barrier of the node's generation. While too much is unfinished, it waits: this
/// node's share of the members' tables becomes free as transactions are forgotten.
fn stamp(xid: LocalXid, operation: Option<Operation>) -> Gid {
    let start = proc::now();
    loop {
        super::lost_locks::commit(xid);
        match machine::announce(xid, tables(), operation) {
            Err(obstacle) => super::prepare_transaction::raise_taken(obstacle),
            Ok(None) => refuse_unless_online(),
            Ok(Some(Effect::WriteAnnouncement(gid))) => return gid,
            Ok(Some(Effect::Rejected(_, Rejection::TableFull)))
                if proc::now().since(start) < ROOM_US =>
            {
                proc::wait(None, Some(ROOM_AGAIN_US));
            }
            Ok(Some(Effect::Rejected(_, Rejection::TableFull))) => refuse_without_room(),
            // The generation changes just now.
            Ok(Some(_)) => {
                proc::wait(None, Some(5_000));
            }
        }
        proc::check_interrupts();
        // A node may have come meanwhile.
        crate::ddl::lock_holders::renew_lost_locks();
    }
}

/// Inserts the marker and the announcement, which becomes this node's own vote once it is durable.
fn write_announcement(gid: &Gid, xid: LocalXid, children: &[u32], work: Option<&Work>) -> Lsn {
    // The marker belongs to the transaction: it gives it a base snapshot in every decoder, and
    // tells its name wherever it is replayed.
    write_marker(gid);
    if let Some(work) = work {
        // Prepared here only once it is decided.
        user_two_phase::write(gid, work, true);
    }
    LogRecord::Announced(gid, xid, children).write()
}

/// Writes the name of the running transaction into it.
pub fn write_marker(gid: &Gid) {
    LogRecord::Marker(gid).write();
}

/// What others have written down for this process, and what may be a reason to give up.
struct Look {
    place: Backend,
    refusal: Option<RefusalCopy>,
    /// Members in no clique with this node.
    missing: NodeSet,
    /// Commit is decided, and waits for so long at most: see [`pause`].
    paused_us: Option<u64>,
    /// It is told.
    told: bool,
}

fn look() -> Look {
    shmem::node(|state| {
        let told =
            state.mine().commit && ANNOUNCED.get().is_some_and(|gid| machine::is_told(state, &gid));
        Look {
            paused_us: if state.mine().commit { pause::left_us(state, told) } else { None },
            place: *state.mine(),
            refusal: state.refusals[proc::my_procno() as usize],
            missing: state.node().map_or(NodeSet::EMPTY, |node| cluster::missing(&node)),
            told,
        }
    })
}

fn own_state(gid: Gid) -> Option<CoordinatorState> {
    machine::look(|node| match node.transaction(&gid).map(|entry| entry.role) {
        Some(Role::Own(own)) => Some(own.state()),
        _ => None,
    })
    .flatten()
}

/// Waits for the decision: returns whether it is commit. It is not only if the transaction went with others or may go
/// `again`, and does not have to fail. `kept` says whether it keeps checkpoints from being completed.
fn await_outcome(gid: Gid, leads: bool, mut kept: bool, again: bool) -> bool {
    let began = proc::now();
    let mut cause = None;
    let mut asked_us = None;
    let mut lost_since = None;
    loop {
        let look = look();
        if look.place.commit {
            match look.paused_us {
                // Nothing may fail any more.
                Some(us) if proc::wait_committed(us) => continue,
                _ => {
                    TOLD.set(look.told);
                    return true;
                }
            }
        }
        match (look.place.outcome, look.place.gave_up) {
            (Some(Outcome::Committed), _) => return true,
            (Some(Outcome::Aborted), _) => {
                return give_up(gid, cause.or_else(|| cause_here(look)), leads, again);
            }
            (None, true) => return give_up(gid, Some(await_settlement(gid, cause)), leads, again),
            (None, false) => {}
        }
        let now = proc::now().0;
        if kept && now > began.0 + CHECKPOINT_US {
            kept = false;
            // If it is told already, its commit is near.
            if !shmem::node(|state| state.node().is_some_and(|mut node| node.keep(gid, false))) {
                prepared_by_crash::end();
            }
        }
        let (missing, place) = (look.missing, look.place);
        if leads && asked_us.is_none() && place.lock_wait.is_some() {
            // Somewhere one of them waits for a lock. Only that one shall wait.
            asked_us = Some(now);
            machine::feed(Input::Cancel(gid));
            continue;
        }
        if asked_us.is_none()
            && let Some(found) = cause_here(look)
                .or_else(|| lost_peers(missing, &mut lost_since))
                .or_else(|| commit_timeout::expired(&place).map(Cause::Expired))
        {
            cause = Some(found);
            asked_us = Some(now);
            machine::feed(Input::Cancel(gid));
            continue;
        }
        if asked_us.is_some_and(|at| now > at + SETTLE_US) && abort_is_accepted(gid) {
            raise_unknown(gid, cause);
        }
        let us = if asked_us.is_none() { commit_timeout::look_again_us(LOOK_US) } else { LOOK_US };
        if !proc::wait_committed(us) {
            // An ordinary exit would write that the transaction is rolled back. The others may be told
            // at this moment that it is committed.
            proc::end_at_once();
        }
    }
}

/// The announcement is aborted. An ERROR unless the transaction is to be announced again; then `false`.
fn give_up(gid: Gid, cause: Option<Cause>, leads: bool, again: bool) -> bool {
    let cause =
        if cause.as_ref().is_some_and(Cause::is_given_away) { LAST_CAUSE.take() } else { cause };
    let goes_alone = leads && !cause.as_ref().is_some_and(Cause::is_own);
    if !(goes_alone || again && cause.as_ref().is_none_or(Cause::passes)) {
        raise(gid, cause)
    }
    // A group's refusal may show rows of another session.
    LAST_CAUSE.set(cause.filter(|cause| !leads || cause.passes()));
    false
}

fn abort_is_accepted(gid: Gid) -> bool {
    matches!(own_state(gid), Some(CoordinatorState::Aborting) | None)
}

fn cause_here(look: Look) -> Option<Cause> {
    if let Some(refusal) = look.refusal {
        return Some(Cause::Refused(refusal));
    }
    if let Some(winner) = look.place.lost_to.filter(|_| look.place.lost_name) {
        return Some(Cause::LostName(winner));
    }
    if let Some(winner) = look.place.lost_to {
        return Some(Cause::LostConflict(winner));
    }
    proc::interrupted().then_some(Cause::Interrupted)
}

/// Members that have been out of reach for so long that a new generation should be there: it is
/// not, so this node is on the wrong side.
fn lost_peers(missing: NodeSet, since: &mut Option<u64>) -> Option<Cause> {
    let now = proc::now().0;
    if missing.is_empty() {
        *since = None;
        return None;
    }
    let start = *since.get_or_insert(now);
    (now - start > SETTLE_US / 2).then_some(Cause::LostPeers(missing))
}

/// The transaction was left to others by a change of generation. It is waited for, with its rows
/// locked here, so that the client can be told what became of it. Returns why it is aborted, if it is.
fn await_settlement(gid: Gid, cause: Option<Cause>) -> Cause {
    let (began, mut served_us) = (proc::now(), 0);
    loop {
        match look().place.outcome {
            Some(Outcome::Aborted) => {
                // What made it fail is the change, unless there was a reason before.
                return cause.unwrap_or(Cause::LostPeers(NodeSet::EMPTY));
            }
            Some(Outcome::Committed) => break,
            None => {}
        }
        let waited_us = proc::now().since(began);
        let patience_us = match cluster::state() {
            Some(state) if state.serves => {
                served_us = waited_us;
                NEWCOMER_US
            }
            // The newcomer may be left out again, after all that time.
            Some(state) if state.moving => served_us + SETTLE_US,
            _ => 0,
        };
        let is_expired =
            waited_us >= SETTLE_US && crate::pg::timeouts::statement_left_us() == Some(0);
        if waited_us >= patience_us || is_expired || proc::interrupted() {
            break;
        }
        proc::wait(None, Some(20_000));
    }
    raise_unknown(gid, cause)
}

/// Tells the client that its transaction is rolled back, and why.
pub(super) fn raise(gid: Gid, cause: Option<Cause>) -> ! {
    if group_commit::leads() {
        // Before any of them goes its own way.
        prepared_by_crash::end();
        group_commit::release(Follower::Alone(Some(gid)));
    }
    raise_rolled_back(gid, cause)
}

/// Nodes whose readers may not see the transaction yet; and members in no clique with this node.
fn missing(gid: Gid) -> (NodeSet, NodeSet) {
    let rows = ROWS.get();
    machine::look(|node| (node.unseen(&gid, rows), cluster::missing(node))).unwrap_or_default()
}

/// Waits until every member has committed, or is left out by all others. The transaction is
/// committed: nothing here may fail. Who cannot know whether readers elsewhere see it says nothing:
/// its client loses the connection.
fn await_peers(gid: Gid) {
    look_for_peers(gid);
    // The server would report as failed what is committed.
    proc::forget_late_cancel();
}

fn look_for_peers(gid: Gid) {
    let mut lost_since = None;
    loop {
        let (unseen, lost) = missing(gid);
        if unseen.is_empty() {
            return;
        }
        if lost_peers(lost, &mut lost_since).is_some() {
            warn_without_error(
                PgSqlErrorCode::ERRCODE_TRANSACTION_RESOLUTION_UNKNOWN,
                &format!("terminating connection: no connection to node {}", list(lost)),
                &format!("Transaction {gid} is committed here; not every node has confirmed it."),
            );
            return proc::withhold_answer();
        }
        if proc::interrupted() {
            warn_without_error(
                PgSqlErrorCode::ERRCODE_WARNING,
                &format!(
                    "canceling the wait for other nodes to commit; transaction {gid} is committed"
                ),
                "",
            );
            if proc::is_terminated() {
                proc::withhold_answer();
            }
            return;
        }
        if !proc::wait_committed(LOOK_US) {
            // The server ends, and hears nothing more of the others.
            return proc::withhold_answer();
        }
    }
}
