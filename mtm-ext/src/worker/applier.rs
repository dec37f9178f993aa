//! mtm-logrep-receiver-dynworker: applies one transaction at a time, prepares it, votes, and does
//! what is decided.

use super::spill::{self, Part, Rows};
use super::{divergence, finish_prepared, open_transactions, replay_workers, two_phase_names};
use crate::ddl::{self, apply_plain};
use crate::hook::readers;
use crate::locks::proxies;
use crate::pg::bgworker::{self, Caught};
use crate::pg::shmem::{self, NodeState, WorkerSlot};
use crate::pg::{pipe, proc, segment, sqlrun, wal, walwake, xact};
use crate::rows::{self, Applier, function_rights, function_timeout};
use crate::transaction::{commit_record, notify, prepared};
use crate::{dmq, health, machine};
use core::cell::Cell;
use core::panic::AssertUnwindSafe;
use core::sync::atomic::Ordering;
use mtm_core::{Gid, NodeId};
use mtm_logrep::ddl::Message;
use mtm_logrep::row::{RowMessage, RowReader, Step};
use mtm_node::reach::Reach;
use mtm_node::user::Operation;
use mtm_node::{Effect, Input, Role};
use mtm_paxos::commit::{Decree, ParticipantState};

thread_local! {
    static SLOT: Cell<usize> = const { Cell::new(0) };
    /// What is being applied, until it has waited for its causes; and whether this process may wait.
    static EFFECT: Cell<Option<(Gid, bool)>> = const { Cell::new(None) };
}

/// Runs until the server or the receiver ends it.
pub fn run(slot: u16) {
    let database = shmem::header().database.load(Ordering::Relaxed);
    bgworker::connect_to_database(database);
    bgworker::load_session_libraries();
    prepare_session();
    function_timeout::heed_cancels(true);
    SLOT.set(usize::from(slot));
    pipe::with_exit_hook(|| serve(usize::from(slot)), release);
}

/// Settings under which other nodes' transactions are applied.
fn prepare_session() {
    xact::set_applying();
    bgworker::set_config(c"session_replication_role", c"replica");
    // All nodes wait for who applies: a circle of waiting within this server ends soon.
    bgworker::set_config(c"deadlock_timeout", c"50ms");
    bgworker::set_config(c"synchronous_commit", c"local");
    // Values that came as text are read as they were written.
    bgworker::set_config(c"array_nulls", c"on");
    bgworker::set_config(c"lc_monetary", c"C");
    bgworker::set_config(c"xmloption", c"content");
}

fn serve(slot: usize) {
    let mine = shmem::workers(|workers| {
        workers[slot].procno = proc::my_procno();
        workers[slot].pid = proc::my_pid();
        workers[slot]
    });
    let Some(ring) = segment::attach(mine.segment) else { return };
    proc::wake(mine.receiver);
    if mine.replays {
        return replay_workers::serve(slot, mine.origin, &ring);
    }
    let mut applier = Applier::new();
    let mut task = Vec::new();
    // A cancel is meant for an apply; one that comes too late must not end the worker.
    proc::hold_cancel();
    bgworker::report_idle();
    loop {
        bgworker::handle_signals();
        match ring.pop(&mut task) {
            Ok(true) => {
                perform(&mine, &mut applier, &task);
                let ends = ddl::has_session();
                let receiver = shmem::workers(|workers| {
                    workers[slot].gid = None;
                    workers[slot].done += 1;
                    if ends {
                        // In the same moment, so that it is given nothing more.
                        workers[slot].procno = proc::NO_PROC;
                    }
                    workers[slot].receiver
                });
                if ends {
                    return;
                }
                if shmem::peer(mine.origin).wants_worker.load(Ordering::SeqCst) != 0 {
                    proc::wake(receiver);
                }
                walwake::catch_up();
                bgworker::report_statistics();
                bgworker::report_idle();
            }
            Ok(false) => {
                let unreported = bgworker::report_statistics();
                open_transactions::turn();
                let patience =
                    [unreported, open_transactions::patience_us()].into_iter().flatten().min();
                proc::wait(None, patience);
            }
            Err(corrupt) => pgrx::error!("an apply worker's ring is corrupt: {corrupt}"),
        }
    }
}

/// At the worker's end: its slot and its transaction are free for others.
fn release() {
    open_transactions::at_exit();
    match function_timeout::unheeded() {
        Some(table) => {
            let message =
                format!("functions of table \"{table}\" went on after they were cancelled");
            refuse_mine_for(&Caught { sqlstate: CANCELED, message, detail: String::new() });
        }
        None => refuse_mine(mtm_node::refusals::WORKER_ENDED),
    }
    let slot = SLOT.get();
    let receiver = shmem::workers(|workers| {
        let mine = &mut workers[slot];
        if mine.replays {
            (mine.procno, mine.ended) = (proc::NO_PROC, true);
            mine.receiver
        } else {
            core::mem::replace(mine, shmem::free_worker()).receiver
        }
    });
    proc::wake(receiver);
    proc::wake(shmem::header().resolver.load(Ordering::Acquire));
}

/// At a process' end: what it was applying is refused, what it has not finished is for others.
pub fn refuse_mine(why: &str) {
    refuse_mine_for(&ended(why));
}

fn refuse_mine_for(why: &Caught) {
    for gid in finish_prepared::release() {
        dmq::give_reason(gid, why.clone());
        machine::feed_after(Input::ApplyFailed(gid), |state| {
            if !is_prepared(state, &gid) {
                forget(state, &gid);
            }
        });
    }
}

/// Why a process' end refuses a transaction: another try may well succeed.
pub fn ended(why: &str) -> Caught {
    Caught { sqlstate: *b"40001", message: why.to_owned(), detail: String::new() }
}

/// Whether it is prepared here, or was. While PREPARE is being written it is not: who gives up then
/// has failed in it.
fn is_prepared(state: &mut NodeState, gid: &Gid) -> bool {
    match state.node().and_then(|node| node.transaction(gid)).map(|entry| entry.role) {
        Some(Role::Peer(peer)) => !matches!(
            peer.state(),
            ParticipantState::Unknown
                | ParticipantState::Applying
                | ParticipantState::Preparing(_)
                | ParticipantState::Refused
                | ParticipantState::AbortPending(false)
                | ParticipantState::AbortAccepted(false)
                | ParticipantState::Aborted
        ),
        Some(Role::Own(_)) => true,
        None => false,
    }
}

/// Applies small transactions in the receiver's own process, one at a time: that saves waking a
/// worker, twice, and the sender for its vote. What would make the receiver wait goes to a worker after all.
pub struct InPlace {
    applier: Applier,
    /// Until when to leave it to workers: a transaction took too long.
    not_before: mtm_core::Instant,
}

/// How long the receiver waits for a lock before it leaves the transaction to a worker.
const PATIENCE: &core::ffi::CStr = c"2ms";
/// A transaction that keeps the receiver for longer sends the next ones to workers ...
const SLOW_US: u64 = 5_000;
/// ... for so many times as long ...
const PAUSE_FACTOR: u64 = 10;
/// ... and at most for so long.
const PAUSE_US: u64 = 1_000_000;
/// One that calls functions of users does so for this long: the next may do that, too.
const FUNCTIONS_US: u64 = 100_000;
/// Larger transactions are left to workers.
const SMALL: usize = 8 * 1024;

impl InPlace {
    /// Makes the calling process one that can apply.
    pub fn new() -> Self {
        prepare_session();
        bgworker::set_config(c"lock_timeout", PATIENCE);
        function_rights::leave_functions(true);
        Self { applier: Applier::new(), not_before: mtm_core::Instant(0) }
    }

    /// Applies, prepares and votes; `false` when a worker must do it.
    pub fn try_apply(&mut self, origin: NodeId, task: &[u8]) -> bool {
        let start = proc::now();
        if task.len() > SMALL || start < self.not_before {
            return false;
        }
        let Ok((gid, rows @ Rows::Memory(bytes))) = spill::decode(task) else { return false };
        if begins_with_statement(bytes) || readers::has_predecessors() {
            return false;
        }
        // What comes from here on is meant for this transaction.
        proc::allow_cancel();
        if !take_note(&gid) {
            proc::hold_cancel();
            return true;
        }
        let applier = &mut self.applier;
        let apply = AssertUnwindSafe(|| apply(origin, applier, &gid, rows, None));
        let outcome = rows::search_budget::within(|| bgworker::catching(apply));
        proc::hold_cancel();
        commit_record::unmark_commit_record();
        let done = match outcome {
            Ok(true) => {
                let worker =
                    if open_transactions::is_keeping() { proc::my_procno() } else { proc::NO_PROC };
                prepared(&gid, worker);
                true
            }
            Ok(false) => {
                prepared::abort();
                let_go(&gid);
                true
            }
            Err(caught)
                if (caught.sqlstate == LOCKED
                    || function_rights::is_worth_another_try(&caught.sqlstate))
                    && !is_preparing(&gid) =>
            {
                prepared::abort();
                let_go(&gid);
                false
            }
            Err(caught) => {
                prepared::abort();
                failed(&gid, &caught);
                true
            }
        };
        let end = proc::now();
        if function_rights::has_left_functions() {
            self.not_before = end.plus_us(FUNCTIONS_US);
        }
        // A worker would have waited for the same disk.
        let took = end.since(start).saturating_sub(open_transactions::take_flush_us());
        if took > SLOW_US {
            self.not_before = self.not_before.max(end.plus_us(PAUSE_US.min(took * PAUSE_FACTOR)));
        }
        bgworker::report_statistics();
        bgworker::report_idle();
        done
    }
}

/// Whether the machine waits for its PREPARE to succeed or fail: no other process can take it over then.
fn is_preparing(gid: &Gid) -> bool {
    shmem::node(|state| matches!(state.participant(gid), Some(ParticipantState::Preparing(_))))
}

/// Whether rows begin with a schema change. That is for a worker, who would only get it later if it were tried here.
fn begins_with_statement(rows: &[u8]) -> bool {
    let Some(Ok(Step::Message(RowMessage::Ddl(first)))) = RowReader::new(rows).step() else {
        return false;
    };
    mtm_logrep::rights::is_rights(first)
        || matches!(Message::decode(first), Ok(Message::Statement(_)))
}

/// `lock_not_available`
const LOCKED: [u8; 5] = *b"55P03";

/// From here on this process has the transaction; `false` if it is not to be applied any more.
fn take_note(gid: &Gid) -> bool {
    let me = proc::my_procno();
    shmem::node(|state| {
        let applies = state.participant(gid) == Some(ParticipantState::Applying);
        if applies && let Ok(note) = state.notes.entry(*gid, || finish_prepared::free(me)) {
            note.worker = me;
        }
        applies
    })
}

fn perform(mine: &WorkerSlot, applier: &mut Applier, task: &[u8]) {
    let (gid, rows) = match spill::decode(task) {
        Ok(decoded) => decoded,
        Err(error) => pgrx::error!("malformed task for an apply worker: {error}"),
    };
    let me = proc::my_procno();
    // What comes from here on is meant for this transaction.
    proc::allow_cancel();
    if !take_note(&gid) {
        proc::hold_cancel();
        return rows.remove();
    }
    readers::await_predecessors(&gid);
    let outcome =
        trying_otherwise(|| apply(mine.origin, applier, &gid, rows, Some(crate::hook::apply_ddl)));
    proc::hold_cancel();
    commit_record::unmark_commit_record();
    rows.remove();
    match outcome {
        Ok(true) => {
            prepared(&gid, me);
            await_decision(&gid);
        }
        Ok(false) => {
            prepared::abort();
            let_go(&gid);
        }
        Err(caught) => {
            prepared::abort();
            failed(&gid, &caught);
        }
    }
}

/// Runs `body`, once more for each table whose functions have not found what they name. After an ERROR the
/// transaction must be rolled back.
pub fn trying_otherwise<R>(mut body: impl FnMut() -> R) -> Result<R, Caught> {
    let mut is_again = false;
    loop {
        let outcome = bgworker::catching(AssertUnwindSafe(|| {
            if core::mem::replace(&mut is_again, true) {
                ddl::clear_failed_try();
            }
            body()
        }));
        match &outcome {
            Err(caught) if function_rights::is_worth_another_try(&caught.sqlstate) => {
                rows::needy_tables::try_again();
                commit_record::unmark_commit_record();
                prepared::abort();
            }
            _ => return outcome,
        }
    }
}

/// Applies and prepares; `false` if abort was promised meanwhile. Without `ddl`, what may take long
/// is left to a worker.
fn apply(
    origin: NodeId,
    applier: &mut Applier,
    gid: &Gid,
    rows: Rows<'_>,
    ddl: Option<fn(&[u8])>,
) -> bool {
    prepared::begin();
    // The marker, too, is no change of this node, and yet no filter may hide it.
    commit_record::mark_origin(mtm_core::Lsn(0));
    crate::hook::commit::write_marker(gid);
    commit_record::mark_rows_of(origin);
    // This process may have replayed others before, and rows can come before any statement.
    ddl::set_replays(false);
    applier.begin();
    EFFECT.set(Some((*gid, ddl.is_some())));
    proxies::call_watch();
    let mut schema_changed = false;
    let mut execute = |payload: &[u8]| {
        if !apply_plain(payload) {
            await_causes();
            if !core::mem::replace(&mut schema_changed, true) && ddl.is_some() {
                proxies::take_over(gid);
            }
            match ddl {
                Some(ddl) => ddl(payload),
                None => bgworker::leave_to_worker(),
            }
        }
    };
    apply_all(applier, gid, rows, &mut execute);
    applier.finish();
    EFFECT.set(None);
    rows::leave_row();
    let notifications = applier.notifications();
    notify::check(&notifications);
    let work = applier.work();
    if let Some(work) = &work {
        two_phase_names::hold(gid, work, ddl.is_some());
        crate::user_two_phase::write(gid, work, false);
    }
    // While a worker can still take over, if the catalog is locked.
    let owner = work.as_ref().and_then(prepared::Work::owner);
    if schema_changed {
        // What a superuser's call has left may wait for locks: within PREPARE it would hold up the next generation.
        commit_record::mark_origin(mtm_core::Lsn(0));
        match owner {
            Some(owner) => prepared::as_role(owner, xact::fire_deferred),
            None => xact::fire_deferred(),
        }
        commit_record::mark_rows_of(origin);
    }
    let is_plain = !schema_changed && work.is_none();
    let keep = match rows {
        Rows::Memory(rows) if rows.len() <= SMALL && is_plain && applier.is_repeatable() => {
            open_transactions::check(gid);
            Some(rows)
        }
        _ => None,
    };
    let reach = match work.as_ref().map(|work| work.operation) {
        // Its rows are shown by the operation that commits them.
        Some(Operation::Prepare(_)) => Reach::NONE,
        None if !schema_changed => applier.reach(),
        // Readers parse what they read before they can wait for a change of the schema.
        _ => Reach::ALL,
    };
    let number = work.as_ref().and_then(crate::user_two_phase::ended_by);
    let number = number.or_else(|| xact::full_xid().map(|xid| xid.short()));
    let changes_schema = match &work {
        Some(work) => {
            crate::user_two_phase::shows_schema_change(gid, work, applier.has_statements())
        }
        None => applier.has_statements(),
    };
    let changes = number.map(|number| (number, reach));
    let may = may_prepare(gid, keep.is_some(), changes, changes_schema);
    match (keep, work) {
        _ if !may => {}
        (Some(rows), _) => open_transactions::promise(gid, rows, notifications),
        (None, work) => {
            if let Err(error) = notify::keep(gid, &notifications) {
                bgworker::raise("58030", &format!("could not keep notifications: {error}"), "");
            }
            if !schema_changed {
                prepared::count_rows();
            }
            match work {
                Some(work) => work.prepare(gid),
                None => {
                    commit_record::mark_origin(mtm_core::Lsn(0));
                    prepared::prepare(gid.to_string());
                }
            }
        }
    }
    may
}

/// Rows are found whether they are committed or not. Statements and queries see only what is, so they wait for what the
/// transaction's origin may have seen. Returns whether that was not done before.
pub fn await_causes() -> bool {
    let Some((gid, may_wait)) = EFFECT.take() else { return false };
    if !may_wait {
        bgworker::leave_to_worker();
    }
    readers::await_causes(&gid);
    proc::check_interrupts();
    true
}

/// Applies what this node had promised to commit when it stopped, and prepares it. For a process
/// that does nothing else yet.
pub fn apply_again(gid: &Gid, rows: &[u8]) {
    prepare_session();
    function_timeout::heed_cancels(false);
    let mut applier = Applier::new();
    let mut again = || {
        prepared::begin();
        commit_record::mark_origin(mtm_core::Lsn(0));
        crate::hook::commit::write_marker(gid);
        commit_record::mark_rows_of(gid.origin);
        applier.begin();
        // It was checked before the promise.
        applier.unchecked();
        applier.apply(rows, &mut |payload| {
            if !ddl::apply_promised(payload) {
                pgrx::error!("the promise to commit {gid} has DDL");
            }
        });
        applier.finish();
        commit_record::mark_origin(mtm_core::Lsn(0));
        prepared::prepare(gid.to_string());
    };
    let mut outcome = trying_otherwise(&mut again);
    let is_of_function = |caught: &Caught| {
        function_rights::may_have_failed(&caught.sqlstate)
            || function_timeout::is_exceeded()
            || function_rights::may_be_to_blame() && spill::probe().is_ok()
    };
    // Without the functions of indexes, if it is these that fail.
    while outcome.as_ref().is_err_and(is_of_function) {
        commit_record::unmark_commit_record();
        prepared::abort();
        if !rows::give_up_indexes(function_rights::called_for())
            && rows::shared_caches::do_without_differences(true)
        {
            break;
        }
        outcome = trying_otherwise(&mut again);
    }
    rows::shared_caches::do_without_differences(false);
    if let Err(Caught { sqlstate, message, detail }) = outcome {
        bgworker::raise(&String::from_utf8_lossy(&sqlstate), &message, &detail);
    }
    commit_record::unmark_commit_record();
}

/// Applies all rows of a transaction, wherever they are.
pub fn apply_all(applier: &mut Applier, gid: &Gid, rows: Rows<'_>, ddl: &mut dyn FnMut(&[u8])) {
    let ddl = &mut |payload: &[u8]| {
        // A statement may roll back a part of what it does, see `release`.
        commit_record::mark_origin(mtm_core::Lsn(0));
        ddl(payload);
        commit_record::mark_rows_of(gid.origin);
    };
    let read = match rows {
        Rows::Memory(bytes) => {
            applier.apply(bytes, ddl);
            Ok(())
        }
        Rows::File(name) => spill::replay(name, |piece| {
            proc::check_interrupts();
            applier.apply(piece, ddl);
        }),
        Rows::Early(name, xid) => spill::replay_early(name, |part| match part {
            Part::Children(children) => applier.only(xid, children),
            Part::Piece(piece) => {
                proc::check_interrupts();
                applier.begin_piece();
                applier.apply(piece, ddl);
            }
        }),
    };
    if let Err(error) = read {
        pgrx::ereport!(
            ERROR,
            pgrx::PgSqlErrorCode::ERRCODE_IO_ERROR,
            format!("could not read the spill file of transaction {gid}: {error}")
        );
    }
}

/// Whether the transaction may still be prepared.
fn may_prepare(gid: &Gid, keep: bool, changes: Option<(u32, Reach)>, changes_schema: bool) -> bool {
    // The promise will be behind this.
    let from = if keep { wal::inserted().0 } else { 0 };
    let note = |state: &mut NodeState| {
        if let Some(note) = state.notes.get_mut(gid) {
            note.open = from;
            note.changes = changes;
            note.changes_schema = changes_schema;
        }
        if let Some((number, _)) = changes {
            state.recent.note_name(number, *gid);
        }
    };
    machine::feed_after(Input::TryPrepare(*gid), note).contains(&Effect::WritePrepare(*gid))
}

/// Votes; from here on `worker` has the transaction.
fn prepared(gid: &Gid, worker: proc::ProcNo) {
    health::prepared();
    machine::feed_after(Input::PrepareDurable(*gid), |state| {
        if let Some(note) = state.notes.get_mut(gid) {
            note.worker = worker;
        }
    });
}

/// How long a worker waits for an outcome while others want it.
const PATIENCE_US: u64 = 200_000;

/// Waits for the outcome of the prepared transaction and carries it out.
fn await_decision(gid: &Gid) {
    while open_transactions::is_keeping() {
        proc::wait(None, open_transactions::patience_us());
        bgworker::handle_signals();
        open_transactions::turn();
    }
    while !finish_prepared::my_own(gid) {
        let woken = proc::wait(None, Some(PATIENCE_US));
        bgworker::handle_signals();
        if !woken.latch && shmem::peer(gid.origin).wants_worker.load(Ordering::SeqCst) != 0 {
            return leave(gid);
        }
    }
}

/// Leaves a prepared transaction to whoever hears its outcome: others wait for a worker, and perhaps
/// this one for them.
fn leave(gid: &Gid) {
    let me = proc::my_procno();
    shmem::node(|state| {
        if let Some(note) = state.notes.get_mut(gid).filter(|note| note.worker == me && !note.taken)
        {
            note.worker = proc::NO_PROC;
        }
    });
    // It may have been decided meanwhile.
    finish_prepared::unless_taken(gid);
}

fn failed(gid: &Gid, caught: &Caught) {
    let caught = match caught.sqlstate {
        CANCELED if function_timeout::is_exceeded() => took_too_long(),
        CANCELED => lost_conflict(gid),
        _ => caught.clone(),
    };
    // The server's own types and indexes refuse some values with an internal error.
    let may_be_of_value = caught.sqlstate == *b"XX000" && rows::failing_table() != 0;
    health::refused(&caught, may_be_of_value || function_rights::may_be_of_user());
    note_suspect(&caught);
    dmq::give_reason(*gid, caught);
    if is_preparing(gid) {
        notify::forget(gid);
    }
    machine::feed_if(Input::ApplyFailed(*gid), |state| forget_mine(state, gid));
}

/// Nobody has it any more, unless another process has: recovery may have taken it over, with what
/// it has committed. Then `false`.
fn forget_mine(state: &mut NodeState, gid: &Gid) -> bool {
    let me = proc::my_procno();
    let mine = state.notes.get_mut(gid).is_none_or(|note| note.worker == me);
    if mine {
        forget(state, gid);
    }
    mine
}

/// Nobody has it any more.
pub fn forget(state: &mut NodeState, gid: &Gid) {
    state.notes.remove(gid);
    // Unless recovery has installed it, with its name.
    if !is_prepared(state, gid) {
        state.end_operation(gid, Decree::Abort);
    }
}

/// A row is missing, or in the way: if that happens again and again, `mtm-health` finds out why.
fn note_suspect(caught: &Caught) {
    let (table, missing) = rows::failed_row();
    match (&caught.sqlstate, missing) {
        (b"40001", Some(row)) => health::suspect(&caught.message, &row),
        (b"23505", _) if table != 0 && !function_rights::has_raised() => {
            if let Some(row) = divergence::duplicate(table, &caught.detail) {
                let text = format!("{}: {}", caught.message, caught.detail);
                health::suspect(&text, &row);
            }
        }
        _ => {}
    }
}

/// `query_canceled`: nobody cancels an apply worker but who found that it lost a conflict, and its own clock.
const CANCELED: [u8; 5] = *b"57014";

/// Why functions of the table that was applied last, or of a schema change, are refused, in words of the setting that
/// did it.
pub fn took_too_long() -> Caught {
    let table = function_rights::called_for();
    let (of, detail) = match sqlrun::in_transaction(|| sqlrun::relation_name(table.into())) {
        name if name.is_empty() => ("a schema change".to_owned(), ""),
        name => (format!("table \"{name}\""), "Indexes call them for each row, on every node."),
    };
    Caught {
        sqlstate: CANCELED,
        message: format!("functions of {of} took longer than multimaster.function_timeout"),
        detail: detail.to_owned(),
    }
}

fn lost_conflict(gid: &Gid) -> Caught {
    let lost = shmem::node(|state| {
        let note = *state.notes.get_mut(gid)?;
        let winner = note.lost_to?;
        Some((winner, state.recent.application_of(winner), note.lost_over))
    });
    let detail = lost.map_or_else(String::new, |(winner, application, wanted)| {
        let detail = |wanted| rows::contested::detail(*gid, winner, &application, wanted);
        // The vote must not fail for its words.
        bgworker::catching(AssertUnwindSafe(|| sqlrun::in_transaction(|| detail(wanted))))
            .unwrap_or_else(|_| {
                prepared::abort();
                detail(None)
            })
    });
    Caught { sqlstate: *b"40001", message: rows::contested::LOST.to_owned(), detail }
}

/// It was not, and will not be, prepared: nobody has it any more.
fn let_go(gid: &Gid) {
    shmem::node(|state| forget_mine(state, gid));
}
