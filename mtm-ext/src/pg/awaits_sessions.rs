//! Says that a process waits for its sessions on other nodes. No server knows of that wait, and it may be part of a circle.

use super::callbacks::callbacks;
use super::proc::{self, ProcNo};
use super::shmem::{self, Errand};
use super::timeouts;
use crate::report;
use mtm_core::Instant;
use mtm_node::lock_manager::SessionsWait;

/// This process waits so while it lives.
#[derive(Debug)]
#[must_use]
pub struct AwaitsSessions {
    /// The wait that this one is a part of.
    outer: Option<(SessionsWait, Errand)>,
    next_search: Instant,
}

impl AwaitsSessions {
    /// From now on.
    pub fn begin(errand: Errand) -> Self {
        let place = proc::my_procno().cast_unsigned();
        let wait = shmem::header().me().map(|me| SessionsWait::new(me, place, proc::my_pid()));
        let new = wait.map(|wait| match errand {
            Errand::Query => (wait, errand),
            Errand::Step(_) => (wait.last_to_give_way(), errand),
        });
        let outer = shmem::node(|state| core::mem::replace(&mut state.mine().awaits_sessions, new));
        Self { outer, next_search: proc::now().plus_us(timeouts::deadlock_us()) }
    }

    /// Searches for a deadlock when it is time: perhaps nobody else of the circle does. An ERROR if this process gives way.
    pub fn heed_deadlocks(&mut self) {
        if Self::of(proc::my_procno(), |wait, _| wait.gives_way()) == Some(true) {
            report::deadlock();
        }
        if self.next_search <= proc::now() {
            self.next_search = proc::now().plus_us(timeouts::deadlock_us());
            (callbacks().search_sessions)();
        }
    }

    /// Runs `body` if the process in this slot waits so.
    pub fn of<R>(procno: ProcNo, body: impl FnOnce(&mut SessionsWait, Errand) -> R) -> Option<R> {
        shmem::node(|state| {
            let (wait, errand) =
                state.backends.get_mut(procno as usize)?.awaits_sessions.as_mut()?;
            (wait.pid == proc::pid_of(procno)).then(|| body(wait, *errand))
        })
    }
}

impl Drop for AwaitsSessions {
    fn drop(&mut self) {
        shmem::node(|state| state.mine().awaits_sessions = self.outer);
    }
}
