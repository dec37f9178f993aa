//! Says that a process waits for its sessions on other nodes. No server knows of that wait, and it may be part of a circle.

use super::proc::{self, ProcNo};
use super::shmem::{self, Errand};
use mtm_node::lock_manager::SessionsWait;

/// This process waits so while it lives.
#[derive(Debug)]
#[must_use]
pub struct AwaitsSessions(Option<(SessionsWait, Errand)>);

impl AwaitsSessions {
    /// From now on. A wait that this one is a part of counts again afterwards.
    pub fn begin(errand: Errand) -> Self {
        let place = proc::my_procno().cast_unsigned();
        let wait = shmem::header().me().map(|me| SessionsWait::new(me, place, proc::my_pid()));
        let new = wait.map(|wait| (wait, errand));
        Self(shmem::node(|state| core::mem::replace(&mut state.mine().awaits_sessions, new)))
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
        shmem::node(|state| state.mine().awaits_sessions = self.0);
    }
}
