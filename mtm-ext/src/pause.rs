//! Commits stand still for a moment, so that snapshots of all nodes show the same transactions.
//!
//! Whoever takes the snapshots pauses the commits of every node. A transaction whose commit is decided
//! meanwhile is not committed yet: it is prepared everywhere and seen nowhere, so that nobody waits for
//! it but its client, and who wants its rows. What was committed before will be seen by all in a moment,
//! since COMMIT PREPARED waits for no lock. Then nothing changes anywhere until the pause is over.
//!
//! A pause ends by itself: who asked for it may be gone. Its snapshots count only if it was there until
//! the last one was taken. After it commits have at least as much time as it took.

use crate::pg::proc::{self, ProcNo};
use crate::pg::shmem::{NodeState, Pause};
use mtm_core::{GenNum, Gid, Instant, NodeSet};
use mtm_node::{Node, Role};
use mtm_paxos::commit::CoordinatorState;

/// How long commits go on after a pause at least, in microseconds.
const BREATH_US: u64 = 20_000;

/// Pauses commits for this process, unless there is a pause, or commits need their time after one.
pub fn begin(state: &mut NodeState, for_us: u64) -> bool {
    let now = proc::now();
    if now < state.pause.until || now < state.pause.next {
        return false;
    }
    let until = now.plus_us(for_us);
    let next = until.plus_us(for_us);
    *state.pause = Pause { asker: proc::my_pid(), begun: now, until, next };
    true
}

/// Ends the pause of this process. `false` if it was over before: commits may have gone on. Those that
/// waited are to be woken.
pub fn end(state: &mut NodeState) -> (bool, Vec<ProcNo>) {
    let now = proc::now();
    let pause = *state.pause;
    if pause.asker != proc::my_pid() || now >= pause.until {
        return (false, Vec::new());
    }
    let next = now.plus_us(now.since(pause.begun).max(BREATH_US));
    *state.pause = Pause { next, ..Pause::NONE };
    let waits = |(i, b): (usize, &crate::pg::shmem::Backend)| {
        (b.commit && !b.commits).then_some(i as ProcNo)
    };
    (true, state.backends.iter().enumerate().filter_map(waits).collect())
}

/// Whether commits stand still now: then none may be told before its record is written.
pub fn is_on(state: &NodeState) -> bool {
    let until = state.pause.until;
    until != Instant(0) && proc::now() < until
}

/// For a process whose commit is decided, in the locked section in which it learns that: `None` if it
/// may write its commit record, which it will do then; otherwise for how long it waits at most. What was
/// `told` to the others before the pause waits for nothing.
pub fn left_us(state: &mut NodeState, told: bool) -> Option<u64> {
    let until = state.pause.until;
    if until != Instant(0) && !told {
        let left = until.since(proc::now());
        if left > 0 {
            return Some(left);
        }
    }
    state.mine().commits = true;
    if let Some(gid) = state.mine().gid
        && let Some(mut node) = state.node()
    {
        // Until now it could tell readers elsewhere not to wait for it.
        node.begins_to_commit(&gid);
    }
    let together = !state.each_led(|backend| backend.hidden = true).is_empty();
    state.mine().hidden = together;
    None
}

/// The generation in which all that was committed here is seen on all of `nodes`, and nothing is left of
/// older generations that may be committed. `None` while that is not so.
pub fn settled(state: &mut NodeState, nodes: NodeSet) -> Option<GenNum> {
    let committing: Vec<Gid> =
        state.backends.iter().filter(|b| b.commits).filter_map(|b| b.gid).collect();
    if state.backends.iter().any(|backend| backend.hidden) {
        return None;
    }
    let mut node = state.node()?;
    if !node.serves() || node.may_lack_commits() {
        return None;
    }
    let current = node.membership().current().generation.num;
    let written =
        |gid: &Gid| own_state(&node, gid).is_none_or(|s| s == CoordinatorState::Committed);
    let settled = committing.iter().all(written)
        && node.transactions().all(|(gid, entry)| match entry.role {
            Role::Own(own) if own.state() == CoordinatorState::Committed => {
                own.missing().intersection(nodes).is_empty()
            }
            Role::Own(_) | Role::Peer(_) => gid.generation >= current || entry.waits().is_none(),
        });
    settled.then_some(current)
}

fn own_state(node: &Node<'_>, gid: &Gid) -> Option<CoordinatorState> {
    match node.transaction(gid)?.role {
        Role::Own(own) => Some(own.state()),
        Role::Peer(_) => None,
    }
}
