//! What `mtm-resolver` does for the proxies of other nodes' transactions (specs/adr/0315): those who wait for a lock of the
//! server can do nothing themselves.

use crate::dmq;
use crate::hook::deadlocks;
use crate::locks::proxies::{self, Seen};
use crate::pg::{lockwait, proc, shmem, timeouts};
use mtm_core::Instant;
use mtm_node::wire::Wire;
use mtm_paxos::commit::ParticipantState;

/// How often to look, in microseconds: while a transaction is applied, and otherwise.
const BUSY_US: u64 = 1_000;
const CALM_US: u64 = 10_000;
/// How often to search for deadlocks while somebody has waited for `deadlock_timeout`.
const SEARCH_US: u64 = 250_000;

/// The watch.
#[derive(Default)]
pub struct Watch {
    next_search: Instant,
    last_look: Instant,
    /// How many searches it has begun for those who stand in line.
    line_searches: u8,
}

impl Watch {
    /// Returns after how many microseconds to look again, if there are proxies or lockers.
    pub fn look(&mut self) -> Option<u64> {
        if !proxies::are_there() {
            return None;
        }
        let all = proxies::all();
        // The locks of a lost node end with the generation that leaves it out.
        let members = shmem::other_members();
        let lost = all.iter().filter(|one| !members.contains(one.proxy.locker.ticket.node));
        lost.for_each(|one| proc::terminate_pid(one.pid));
        let mut waiters = lockwait::waiters();
        waiters.retain(|waiter| !proxies::let_through(*waiter, &all));
        self.search_lines(&waiters, &all);
        if proc::now() >= self.next_search {
            self.next_search = proc::now().plus_us(SEARCH_US);
            search(&waiters, &all);
        }
        Some(if is_applying() { BUSY_US } else { CALM_US })
    }

    /// Lockers come to the servers in any order, so one may stand behind clients who wait for another one, who waits for him.
    /// One server has no such circle: it is searched for at once, and again whenever the wait has doubled.
    fn search_lines(&mut self, waiters: &[proc::ProcNo], all: &[Seen]) {
        let now = proc::now();
        let pause = now.since(core::mem::replace(&mut self.last_look, now));
        for &waiter in waiters.iter().filter(|at| proxies::waits_beside_proxies(**at, all)) {
            let waited = lockwait::waited_us(waiter);
            if waited.checked_ilog2() != waited.saturating_sub(pause).checked_ilog2() {
                self.line_searches = self.line_searches.wrapping_add(1);
                deadlocks::search_line(waiter, self.line_searches, all);
            }
        }
    }
}

fn is_applying() -> bool {
    shmem::node(|state| {
        let gids: Vec<_> = state.notes.iter().map(|(gid, _)| *gid).collect();
        gids.iter().any(|gid| state.participant(gid) == Some(ParticipantState::Applying))
    })
}

/// Asks the lockers for whom they wait, where somebody has waited long for their proxies.
fn search(waiters: &[proc::ProcNo], all: &[Seen]) {
    let mut asked = Vec::new();
    for &waiter in waiters.iter().filter(|at| lockwait::waited_us(**at) >= timeouts::deadlock_us())
    {
        let Some(table) = lockwait::awaited_object(waiter).map(|(_, oid)| oid.to_u32()) else {
            continue;
        };
        let (blockers, passed) = (lockwait::next_to(waiter), proxies::passed_by(waiter, all));
        for one in all.iter().filter(|one| blockers.contains(&one.at) && !passed.contains(&one.pid))
        {
            let which = (one.at, one.proxy.is_tentative(table));
            if !asked.contains(&which)
                && let Some((nodes, search)) =
                    shmem::row_locks(|locks| locks.search_locker(one.at as usize, table))
            {
                asked.push(which);
                dmq::send_wire(nodes, &Wire::RowLock(search));
            }
        }
    }
}
