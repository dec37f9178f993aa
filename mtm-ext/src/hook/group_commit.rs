//! Group commit: small transactions that are announced, decided and committed together (specs/adr/0008).
//!
//! The process of the oldest leads: it announces all of them under the name of its own transaction, and writes one
//! commit record for all. The others wait for it. To all other nodes they are one transaction. If that is
//! refused, for whatever reason, each of them is where it was before, and is announced for itself.

use super::commit;
use super::commit_errors::{self, Cause};
use super::commit_timeout;
use crate::counters::Phase;
use crate::pg::shmem::{self, Follower, Locked};
use crate::pg::{lockwait, proc, timeouts, walwake, xact};
use crate::transaction::{commit_record, foreign_data, group_record, prepared_by_crash};
use crate::{guc, machine};
use core::cell::{Cell, RefCell};
use mtm_core::{Gid, LocalXid, Lsn};
use mtm_node::Input;
use mtm_node::group::Arrival;
use pgrx::{PgSqlErrorCode, ereport};

thread_local! {
    /// Whether this process speaks for others, or may do so soon.
    static LEADS: Cell<bool> = const { Cell::new(false) };
    /// Numbers of the transactions for which it speaks.
    static FOLLOWERS: RefCell<Vec<u32>> = const { RefCell::new(Vec::new()) };
    /// It has a place among those who are under way or gather, also before it has a name.
    static HAS_ARRIVED: Cell<bool> = const { Cell::new(false) };
    /// Another process speaks for this one's transaction.
    static FOLLOWS: Cell<bool> = const { Cell::new(false) };
    /// The commit record of this process' transaction is written, under this name.
    static COMMITTED: Cell<Option<Gid>> = const { Cell::new(None) };
}

/// How often to look without being woken.
const LOOK_US: u64 = 500_000;

/// Whether the running transaction may be committed together with others. It does nothing to a user's
/// two-phase transaction.
pub(super) fn is_possible() -> bool {
    guc::GROUP_COMMITS.get()
        && !xact::is_marked_replicable()
        && group_record::is_small()
        && xact::committed_children().is_empty()
        && !commit_record::has_origin()
        // Peers would check the keys of none of the group.
        && !crate::pg::session::is_replica()
        && !crate::rows::replica_mode::has_said()
        && !foreign_data::is_used()
        // Only who announces looks whether his proxies are there.
        && !crate::ddl::lock_holders::relies_on_proxies()
        && !crate::rows::custom_settings::has_said()
        && crate::rows::unidentified::table().is_none()
        && !walwake::has_synchronous_standbys()
        && !group_record::is_decoded_by_others()
        && group_record::is_plain()
}

/// As [`commit::decide`], perhaps with others.
pub(super) fn decide(xid: LocalXid) -> Lsn {
    super::lost_locks::commit(xid);
    commit::make_ready();
    let locked = prepared_by_crash::tables().and_then(|tables| Locked::new(&tables));
    HAS_ARRIVED.set(true);
    let (arrival, leader) = shmem::node(|state| {
        let now = proc::now();
        state.groups.forget(lockwait::is_waiting, now);
        (state.arrive(xid.short(), commit::tables(), locked, now), state.groups.to_wake(now))
    });
    // This may be the one for whom it has waited.
    leader.filter(|leader| *leader != proc::my_procno()).into_iter().for_each(proc::wake);
    let decided = match arrival {
        Arrival::Alone => None,
        Arrival::Leads => lead(xid),
        Arrival::Follows(_) => follow(),
    };
    decided.unwrap_or_else(|| commit::decide_alone(xid, None))
}

/// What a leader does next.
enum Turn {
    /// For so many microseconds at most.
    Wait(u64),
    Leave(Vec<u32>),
    /// An older transaction has come, and leads.
    Follow,
    GiveUp,
}

/// Waits for room and company. `None` if it is to go alone.
fn lead(xid: LocalXid) -> Option<Lsn> {
    LEADS.set(true);
    let followers = loop {
        let interrupted = proc::interrupted();
        let turn = shmem::node(|state| {
            if state.mine().follows.is_some() {
                Turn::Follow
            } else if let Some(followers) = state.leave() {
                Turn::Leave(followers)
            } else if interrupted {
                // Nobody takes the lead from here on.
                state.groups.disperse(proc::my_procno());
                Turn::GiveUp
            } else {
                Turn::Wait(state.groups.sleep_us(proc::now()))
            }
        });
        match turn {
            // It may follow by now.
            Turn::Wait(us) => wait(us),
            Turn::Leave(followers) => break followers,
            Turn::Follow => {
                LEADS.set(false);
                return follow();
            }
            Turn::GiveUp => {
                release(Follower::Alone(None));
                proc::check_interrupts();
                return None;
            }
        }
    };
    if followers.is_empty() {
        LEADS.set(false);
        return None;
    }
    FOLLOWERS.set(followers.clone());
    match commit::announce(xid, None, &followers, false) {
        Ok(announced) => Some(announced),
        Err(gid) => {
            release(Follower::Alone(Some(gid)));
            None
        }
    }
}

/// Waits for the leader. `None` if this process must speak for itself.
fn follow() -> Option<Lsn> {
    FOLLOWS.set(true);
    let start = proc::now();
    let mut asked = false;
    loop {
        let place = shmem::node(|state| *state.mine());
        match place.follows {
            Some(Follower::Committed(gid)) => {
                shmem::counters().waited(Phase::Agree, proc::now().since(start));
                COMMITTED.set(Some(gid));
                return Some(Lsn(0));
            }
            Some(Follower::Unknown(gid)) => commit_errors::raise_unknown(gid, None),
            Some(Follower::Alone(gid)) => {
                if let Some((gid, winner)) = gid.zip(place.lost_to) {
                    commit::raise(gid, Some(Cause::LostConflict(winner)));
                }
                break;
            }
            None => break,
            Some(Follower::Gathers { .. } | Follower::Announced { .. }) => {}
        }
        let gives_up = proc::interrupted() || timeouts::statement_left_us() == Some(0);
        if gives_up && !asked {
            if shmem::node(|state| state.step_out()) {
                break;
            }
            if let Some(gid) = place.announced() {
                asked = true;
                machine::feed(Input::Cancel(gid));
                continue;
            }
        }
        let us = if asked { LOOK_US } else { commit_timeout::look_again_us(LOOK_US) };
        wait(us);
    }
    proc::check_interrupts();
    FOLLOWS.set(false);
    None
}

/// Waits while another process may commit this one's transaction.
fn wait(us: u64) {
    if !proc::wait_committed(us) {
        // An ordinary exit would write that the transaction is rolled back, beside the leader's
        // record that it is committed.
        xact::hold_interrupts();
        pgrx::log!(
            "multimaster: ends, as the postmaster is gone while another process commits this transaction"
        );
        proc::end_at_once();
    }
}

/// Tells those for whom this process speaks what became of them.
pub(super) fn release(fate: Follower) {
    LEADS.set(false);
    FOLLOWERS.take();
    for procno in shmem::node(|state| state.release(fate)) {
        proc::wake(procno);
    }
}

/// Whether this process speaks for others.
pub(super) fn leads() -> bool {
    LEADS.get()
}

/// The tables that those have locked for whom this process speaks, if a crash may leave all of them prepared.
pub(super) fn followers_tables() -> Option<Vec<u32>> {
    let mut all = Vec::new();
    shmem::node(|state| state.each_led(|backend| all.push(backend.locked)));
    let all: Option<Vec<Locked>> = all.into_iter().collect();
    Some(all?.into_iter().flat_map(Locked::tables).collect())
}

/// The commit of what this process has announced is decided: commits all, and tells everybody. If the other nodes are
/// `told` already, nobody waits for the disk.
pub(super) fn commit_all(gid: Gid, told: bool) {
    let end = group_record::commit(&FOLLOWERS.take(), !told);
    COMMITTED.set(Some(gid));
    if told {
        commit::seen(gid, end);
    } else {
        machine::feed(Input::CommitDurable(gid));
    }
    release(Follower::Committed(gid));
}

/// The name of this process' transaction, if its commit record is written and it has not ended.
pub(super) fn committed() -> Option<Gid> {
    COMMITTED.get()
}

/// It has ended.
pub(super) fn take_committed() -> Option<Gid> {
    group_record::begin_count();
    FOLLOWS.set(false);
    HAS_ARRIVED.set(false);
    let gid = COMMITTED.take()?;
    let readers: Vec<_> = shmem::node(|state| {
        state.mine().hidden = false;
        let is_this = |awaited| match awaited {
            shmem::Awaited::Named(named) => named == gid,
            shmem::Awaited::Hidden(process, _) => process == proc::my_procno(),
        };
        state.readers(is_this).collect()
    });
    readers.into_iter().for_each(proc::wake);
    Some(gid)
}

/// The transaction of this process was rolled back; `announced` is its name if others may know it.
pub(super) fn rolled_back(announced: Option<Gid>) {
    group_record::begin_count();
    if LEADS.get() {
        release(announced.map_or(Follower::Alone(None), Follower::Unknown));
    }
    if FOLLOWS.replace(false) {
        let place = shmem::node(|state| {
            state.step_out();
            *state.mine()
        });
        if let Some(Follower::Announced { .. } | Follower::Committed(_)) = place.follows {
            // Nothing above ends the wait so.
            ereport!(
                PANIC,
                PgSqlErrorCode::ERRCODE_INTERNAL_ERROR,
                "a transaction was rolled back that another process may commit",
                "This server restarts and recovers from the other nodes."
            );
        }
        commit::free_mine();
    }
}

/// After that: whether it had a place, which is to be given back.
pub(super) fn had_arrived() -> bool {
    HAS_ARRIVED.take()
}
