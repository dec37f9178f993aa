//! Committing here what the donor has committed, until that has worked.

use super::Replay;
use super::prepared_locks::{self, is_prepared_by_user};
use crate::ddl::concurrently::leftovers;
use crate::ddl::temporary_obstacles;
use crate::health::{self, Cause};
use crate::pg::bgworker::{self, Caught};
use crate::pg::{proc, shmem, sqlrun, wal, xact};
use crate::rows::{self, Applier, function_rights, function_timeout};
use crate::transaction::commit_record;
use crate::transaction::prepared::{self, Work};
use crate::worker::applier::{apply_all, took_too_long, trying_otherwise};
use crate::worker::{resolver, spill};
use crate::{ddl, machine, user_two_phase};
use mtm_core::{Gid, Lsn};
use mtm_logrep::plan::Place;
use mtm_node::user::{Obstacle, Operation};
use mtm_node::{Effect, Input};
use mtm_paxos::commit::Decree;

/// After an error, the same transaction is tried again after so long.
const AGAIN_US: u64 = 1_000_000;

/// A function that fails so often, for so long, does so whenever it is asked.
const TRIES: u32 = 3;
const TRIES_US: u64 = 2_000_000;
/// What looks like a trouble of this node may pass. It is taken for a function's after so long.
const TROUBLE_US: u64 = 8_000_000;

/// So many prepared transactions are named as a possible cause.
const SUSPECTS: usize = 3;

/// How often to look whether a name is free.
const NAME_US: u64 = 10_000;

impl Replay {
    /// Commits a transaction in this process. One with nothing before it must succeed; what another
    /// one fails for may be what is before it.
    pub(super) fn replay_here(&mut self, place: Place, first: bool) {
        let gid = self.lineup.at(place).gid;
        let bytes = core::mem::take(&mut self.lineup.task_mut(place).bytes);
        let apply = |replay: &mut Self, locks| replay.apply_here(&gid, &bytes, locks);
        let done = if first {
            // An operation on a user's transaction runs alone, as a schema change does.
            self.until_done(self.lineup.changes_schema() && is_prepared_by_user(&bytes), apply);
            true
        } else {
            self.once(|replay| apply(replay, false)).is_ok()
        };
        self.lineup.task_mut(place).bytes = bytes;
        match done {
            true => self.lineup.finished(place, wal::last_commit()),
            false => self.lineup.failed(place),
        }
    }

    /// Tries it once. On an ERROR nothing of it is left.
    fn once(&mut self, mut body: impl FnMut(&mut Self)) -> Result<(), Caught> {
        self.prepares = None;
        proc::allow_cancel();
        let result = trying_otherwise(|| body(self));
        proc::hold_cancel();
        commit_record::unmark_commit_record();
        result.map_err(|caught| {
            prepared::abort();
            ddl::clear_failed_try();
            if let Some(holder) = self.in_the_way.take() {
                free_name(holder);
            }
            if function_timeout::is_exceeded() { took_too_long() } else { caught }
        })
    }

    /// As [`Self::once`]. Whether a value fits into an index depends on its compression, and those who have committed it
    /// may have had another default than this process.
    fn with_each_compression(&mut self, mut body: impl FnMut(&mut Self)) -> Result<(), Caught> {
        match self.once(&mut body) {
            Err(caught) if &caught.sqlstate == b"54000" => {
                bgworker::with_other_compression(|| self.once(body)).unwrap_or(Err(caught))
            }
            result => result,
        }
    }

    /// As [`Self::with_each_compression`], for a transaction that may need its `locks`.
    fn with_locks_or_without(
        &mut self,
        locks: bool,
        mut body: impl FnMut(&mut Self, bool),
    ) -> Result<(), Caught> {
        let mut attempt = |locks| self.with_each_compression(|replay| body(replay, locks));
        if !locks {
            return attempt(false);
        }
        if let (Some(why), Some(name)) = (prepared_locks::with_or_without(attempt)?, self.prepares)
        {
            prepared_locks::warn(&name, &why);
        }
        Ok(())
    }

    /// What the donor has committed must be committed here. As long as it cannot be, this node
    /// stays out of the cluster and says why. `body` is told whether to take its `locks`.
    pub(super) fn until_done(&mut self, locks: bool, mut body: impl FnMut(&mut Self, bool)) {
        let (mut withdrawn, mut may_end_sessions) = (false, true);
        let (mut tries, mut since) = (0, proc::now());
        let (mut failures, began) = (0, since);
        while let Err(caught) = self.with_locks_or_without(locks, &mut body) {
            // It takes as long each time.
            let exceeded = function_timeout::is_exceeded();
            if exceeded && gives_up_indexes(&mut self.applier) {
                continue;
            }
            // A function can raise what looks like a fault of this node, and that a passing trouble.
            failures += 1;
            let lasts = failures >= TRIES && proc::now().since(began) >= TRIES_US;
            let is_of_function = || function_rights::may_have_failed(&caught.sqlstate);
            let blamed = exceeded || lasts && (is_of_function() || spill::probe().is_ok());
            if (exceeded || lasts || &caught.sqlstate != b"57014")
                && ddl::tries_without_functions(blamed)
            {
                continue;
            }
            let limit = if is_of_function() { TRIES_US } else { TROUBLE_US };
            if is_of_function() || lasts && function_rights::may_be_to_blame() {
                tries += 1;
                let lasts = tries >= TRIES && proc::now().since(since) >= limit;
                if lasts && gives_up_indexes(&mut self.applier) {
                    (tries, since) = (0, proc::now());
                    continue;
                }
            }
            if lasts && removes_obstacle(&caught, &mut may_end_sessions) {
                continue;
            }
            // Making way cancels whoever is in the way, this process too if it was just waiting.
            if exceeded || tries > 0 || &caught.sqlstate != b"57014" {
                self.complain(&caught);
                if !core::mem::replace(&mut withdrawn, true) {
                    health::set(Cause::Replay, &self.why_not(&caught));
                }
                proc::wait(None, Some(AGAIN_US));
            }
            bgworker::handle_signals();
        }
        rows::shared_caches::do_without_differences(false);
        self.applier.keep_new_indexes();
        if withdrawn {
            self.complained.clear();
            health::clear(Cause::Replay);
        }
    }

    /// For everybody: what the error itself says may have values of a row.
    fn why_not(&self, caught: &Caught) -> String {
        let table = rows::failing_table();
        let table = sqlrun::in_transaction(|| sqlrun::relation_name(table.into()));
        let of_table = if table.is_empty() { table } else { format!(" in table \"{table}\"") };
        let prepared = self.prepared_in_the_way(&caught.sqlstate);
        let what_to_do = match ddl::failed_statement() {
            None if !prepared.is_empty() => "remove the cause".to_owned(),
            Some(name) => format!(
                "remove the cause, or do by hand, under application_name mtm_admin, what the statement is for, and \
                 leave it out with multimaster.skip_statement = '{name}'"
            ),
            None => "remove the cause (repair a row under application_name mtm_admin)".to_owned(),
        };
        format!(
            "could not replay what node {} committed{of_table} (SQLSTATE {}); see this server's log; it is \
             tried again every second, {what_to_do}{prepared}",
            self.donor,
            String::from_utf8_lossy(&caught.sqlstate)
        )
    }

    /// The end of [`Self::why_not`], if users' prepared transactions may have the name, the place or the lock that is
    /// needed. Everybody sees them in `pg_prepared_xacts`.
    fn prepared_in_the_way(&self, sqlstate: &[u8; 5]) -> String {
        let name = match (sqlstate, &self.prepares) {
            (b"42710", Some(name)) => Some(name.as_bytes()),
            (b"53200" | b"55P03", _) => None,
            _ => return String::new(),
        };
        let describe = |(gid, database): &(Vec<u8>, Vec<u8>)| {
            let [gid, database] = [gid, database].map(|text| String::from_utf8_lossy(text));
            format!("'{gid}' in database \"{database}\"")
        };
        let all = prepared::of_users();
        let suspects = all.iter().filter(|(gid, _)| name.is_none_or(|name| name == &gid[..]));
        let suspects: Vec<String> = suspects.take(SUSPECTS).map(describe).collect();
        match suspects.is_empty() {
            true => String::new(),
            false => format!("; a prepared transaction may be in the way: {}", suspects.join(", ")),
        }
    }

    fn complain(&mut self, caught: &Caught) {
        if self.complained != caught.message {
            self.complained.clone_from(&caught.message);
            pgrx::ereport!(
                LOG,
                pgrx::PgSqlErrorCode::ERRCODE_DATA_CORRUPTED,
                format!(
                    "multimaster: could not replay what node {} committed: {}",
                    self.donor, caught.message
                ),
                format!("{} This node stays out of the cluster until it can.", caught.detail)
            );
        }
    }

    /// Replays a transaction in this process. An operation on a user's transaction is done to its
    /// end.
    fn apply_here(&mut self, gid: &Gid, task: &[u8], locks: bool) {
        prepared::begin();
        let Some(work) = apply_rows(&mut self.applier, gid, task, locks) else {
            commit_record::mark_origin(Lsn(0));
            return prepared::commit();
        };
        self.hold(gid, &work);
        user_two_phase::write(gid, &work, true);
        match work.operation {
            Operation::Prepare(_) => {
                work.prepare(gid);
                user_two_phase::note_prepared(gid, &work.operation, user_two_phase::local(gid));
            }
            Operation::Finish { first, decree } => {
                commit_record::mark_origin(Lsn(0));
                prepared::commit();
                user_two_phase::end_users(&first, decree);
            }
        }
        shmem::node(|state| state.end_operation(gid, Decree::Commit));
    }

    /// Takes the name that an operation needs; an ERROR after which it is tried again when it is
    /// not free.
    pub(super) fn hold(&mut self, gid: &Gid, work: &Work) {
        if let Operation::Prepare(name) = work.operation {
            self.prepares = Some(name);
        }
        match user_two_phase::hold(gid, &work.operation, xact::assign_number().short()) {
            Ok(()) => {}
            Err(Obstacle::Busy(holder)) => {
                self.in_the_way = Some(holder);
                bgworker::raise("57014", "another transaction holds the name", "");
            }
            Err(obstacle) => {
                user_two_phase::raise(
                    &work.operation,
                    user_two_phase::name_of(&work.operation),
                    obstacle,
                );
            }
        }
    }
}

/// One transaction with its rows and its name, committed but not durably. `done` runs at once
/// after the commit.
/// Those that do more than that are for the receiver.
pub fn apply_committed(applier: &mut Applier, gid: &Gid, task: &[u8], done: impl FnOnce()) {
    xact::act_as_worker();
    xact::begin();
    if apply_rows(applier, gid, task, false).is_some() {
        bgworker::raise("55P03", "left to the receiver", "");
    }
    commit_record::mark_origin(Lsn(0));
    xact::commit_and(done);
}

/// Does away with what only this node has, and may have caused this error. `false` if there was nothing.
/// Sessions are ended once: the cause may be another one, at which an administrator is working.
fn removes_obstacle(caught: &Caught, may_end_sessions: &mut bool) -> bool {
    let (is_of_statement, table) = (ddl::failed_statement().is_some(), rows::failing_table());
    let text = format!("{} {}", caught.message, caught.detail);
    let said = Some(&text[..]);
    let clear_indexes = |said| leftovers::drop_all(said) || rows::give_up_invalid(0, said);
    let remove = || match &caught.sqlstate {
        // What an index says of a row.
        b"23505" | b"23P01" if is_of_statement => clear_indexes(said),
        // Of a value that is far too large for an index the server does not say for which.
        b"54000" if is_of_statement => clear_indexes(said) || clear_indexes(None),
        b"54000" | b"23P01" => table != 0 && rows::give_up_invalid(table, None),
        // Something needs an object, or has its name.
        b"2BP01" | b"0A000" | b"42710" | b"42723" | b"42P07" if is_of_statement => {
            let has_removed = leftovers::drop_all(said) || temporary_obstacles::drop_orphans();
            if !has_removed && core::mem::take(may_end_sessions) {
                temporary_obstacles::end_sessions();
            }
            has_removed
        }
        _ => false,
    };
    bgworker::catching(core::panic::AssertUnwindSafe(remove)).unwrap_or_else(|_| {
        prepared::abort();
        false
    })
}

/// Does without the functions that may have failed. `false` if there are none, or this node has another trouble.
fn gives_up_indexes(applier: &mut Applier) -> bool {
    let table = function_rights::called_for();
    let gives_up = || {
        bgworker::catching(|| rows::give_up_indexes(table)).unwrap_or_else(|_| {
            prepared::abort();
            false
        })
    };
    table != 0
        && spill::probe().is_ok()
        && (applier.do_without_new_indexes(table)
            || gives_up()
            || !rows::shared_caches::do_without_differences(true))
}

pub(super) fn apply_rows(
    applier: &mut Applier,
    gid: &Gid,
    task: &[u8],
    locks: bool,
) -> Option<Work> {
    ddl::replay_begins(gid);
    ddl::set_replays(true);
    commit_record::mark_origin(Lsn(0));
    crate::hook::commit::write_marker(gid);
    commit_record::mark_rows_of(gid.origin);
    applier.begin();
    applier.replays(locks);
    // The rows came before the name.
    match spill::decode(task) {
        Ok((_, rows)) => apply_all(applier, gid, rows, &mut crate::hook::replay_ddl),
        Err(error) => pgrx::error!("malformed rows in recovery: {error}"),
    }
    ddl::check_complete();
    applier.finish();
    applier.work()
}

/// Makes whoever holds a name let go of it: what is undecided is dropped, a session that waits for
/// an outcome stops waiting, and what is just being ended is waited for.
fn free_name(holder: Gid) {
    for effect in machine::feed(Input::Drop(holder)) {
        if let Effect::DropPrepared(gid) = effect {
            resolver::drop_prepared(&gid);
        }
    }
    if let Some(procno) = shmem::node(|state| state.backend_of(&holder).map(|(procno, _)| procno)) {
        proc::cancel(procno);
    }
    proc::wait(None, Some(NAME_US));
}
