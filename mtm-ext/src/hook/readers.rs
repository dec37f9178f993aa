//! Readers wait for what this node has promised to commit, so that clients of other nodes that commit need not
//! (specs/adr/0123). What that is says [`mtm_node::Node::promised`].

use super::access;
use crate::pg::callbacks::{About, IsSafe, Postponed, Waited};
use crate::pg::shmem::{self, Awaited, Backend, NodeState};
use crate::pg::{proc, session, xact};
use crate::transaction::group_record;
use crate::{identity, machine};
use core::sync::atomic::Ordering;
use mtm_core::{GenNum, Gid, Instant, NodeSet};
use mtm_node::protocol::Protocol;
use mtm_node::reach::{Reach, Reads};
use mtm_node::{Input, Role};
use mtm_paxos::commit::{CoordinatorState, ParticipantState};

/// Who has waited for so long asks the origin whether it can decide. Mostly its decision is there before.
const ASK_US: u64 = 5_000;
/// From then on it looks and asks as often.
const ASK_AGAIN_US: u64 = 20_000;

/// What is promised at one moment.
struct Listed {
    came: Instant,
    promises: u64,
    recovered_into: Option<GenNum>,
    /// With the number in this server and the rows of those for which that is known.
    all: Vec<(Awaited, Option<(u32, Reach)>)>,
}

impl Listed {
    /// Without the node's lock: a query may have thousands of scans.
    fn compare(self, rows: &Reads, waited_for: NodeSet) -> Look {
        let Self { came, promises, recovered_into, all } = self;
        let (mut awaited, mut others) = (Vec::new(), Vec::new());
        for (one, changes) in all {
            match changes {
                _ if matches!(one, Awaited::Named(gid) if !waited_for.contains(gid.origin)) => {}
                // As a user's PREPARE: its number is committed by another operation, with rows that nobody has compared.
                Some((_, changed)) if changed == Reach::NONE => {}
                Some((number, changed)) if !rows.meet(&changed) => {
                    others.push((one, number, changed))
                }
                _ => awaited.push((one, changes.map(|(number, _)| number))),
            }
        }
        let postponed = recovered_into
            .filter(|_| !others.is_empty())
            .map(|recovered_into| Postponed { came, recovered_into, all: others });
        Look { came, promises, awaited, postponed }
    }
}

/// The same as one reader sees it.
struct Look {
    came: Instant,
    promises: u64,
    /// With the transactions' numbers in this server.
    awaited: Vec<(Awaited, Option<u32>)>,
    /// What changes other rows.
    postponed: Option<Postponed>,
}

impl Look {
    fn names(&self) -> Vec<Awaited> {
        self.awaited.iter().map(|(awaited, _)| *awaited).collect()
    }
}

/// Something is about to read these `rows`. `take` takes the snapshot together with the list of what is promised.
pub fn await_promised(rows: &Reads, take: &mut dyn FnMut(), is_safe: IsSafe<'_>) -> Option<Waited> {
    let header = shmem::header();
    if header.me().is_none()
        || !session::is_in_replicated_database()
        || session::is_peer(&xact::application_name())
        || session::is_check()
    {
        return None;
    }
    // Nothing is left of what was promised, and nothing comes while the snapshot is taken: no lock is needed.
    let promises = header.promises.load(Ordering::Acquire);
    if is_safe.is_none() && header.settled.load(Ordering::Acquire) == promises {
        take();
        if header.promises.load(Ordering::Acquire) == promises {
            return Some(Waited { numbers: Vec::new(), known: Some(promises), postponed: None });
        }
    }
    // Who does not know that readers wait lets its clients wait.
    let waited_for = identity::of_protocol(Protocol::THIRD);
    loop {
        let listed = shmem::node(|state| {
            let listed = list(state);
            take();
            listed
        });
        let look = listed.compare(rows, waited_for);
        if let Some(is_safe) = is_safe {
            proc::check_interrupts();
            // This node's own may be serializable, and must not be added to a snapshot that is safe without them.
            if look.awaited.iter().any(|(awaited, _)| matches!(awaited, Awaited::Hidden(..))) {
                wait(look.came, look.names());
                continue;
            }
            if !is_safe() {
                continue;
            }
        }
        let passed = !look.awaited.is_empty() && wait(look.came, look.names());
        let is_lost =
            |(awaited, number): &(Awaited, Option<u32>)| number.is_none() && has_ended(*awaited);
        if !look.awaited.iter().any(is_lost) {
            let numbers = look.awaited.iter().filter_map(|(_, number)| *number).collect();
            let known = (look.postponed.is_none() && !passed).then_some(look.promises);
            return Some(Waited { numbers, known, postponed: look.postponed });
        }
        // There was no room to note a number: what was waited for is in a younger snapshot.
    }
}

/// Rows of these are about to be read with the snapshot that has postponed them.
pub fn await_postponed(postponed: &Postponed) {
    wait(postponed.came, postponed.all.iter().map(|(awaited, ..)| *awaited).collect());
    // A donor may have given them to this node anew, under numbers that the snapshot cannot show.
    if access::serves().1 != postponed.recovered_into {
        access::refuse_became_online();
    }
}

/// All that the origin of a transaction which has arrived may have seen, and is not committed here.
fn causes() -> Vec<Awaited> {
    let waited_for = identity::of_protocol(Protocol::THIRD);
    shmem::node(list).compare(&Reads::ALL, waited_for).names()
}

/// Those of them that must be committed before it is applied. Schema changes: its rows need them, and so does who is to see
/// these, whose statement is parsed before he can wait. All, if somebody gets commits in the order of this log.
fn predecessors() -> Vec<Awaited> {
    if group_record::has_subscribers() {
        return causes();
    }
    let mut all = shmem::node(|state| {
        let mut all = state.node().map_or_else(Vec::new, |mut node| node.promised());
        all.retain(|gid| state.notes.get_mut(gid).is_some_and(|note| note.changes_schema));
        all
    });
    all.retain(|gid| identity::of_protocol(Protocol::THIRD).contains(gid.origin));
    all.into_iter().map(Awaited::Named).collect()
}

/// Whether [`await_predecessors`] would wait.
pub fn has_predecessors() -> bool {
    !predecessors().is_empty()
}

/// Before a transaction is applied.
pub fn await_predecessors(gid: &Gid) {
    wait_as_applier(gid, predecessors());
}

/// Before something is read for it with a snapshot.
pub fn await_causes(gid: &Gid) {
    wait_as_applier(gid, causes());
}

/// A cancel ends the wait, and is left to the caller.
fn wait_as_applier(gid: &Gid, mut left: Vec<Awaited>) {
    // The next generation waits for who applies in this one.
    let is_needless = |state: &mut NodeState| {
        state.participant(gid) != Some(ParticipantState::Applying)
            || state
                .node()
                .is_none_or(|node| node.membership().current().generation.num != gid.generation)
    };
    if !left.is_empty() {
        wait_unless(proc::now(), &mut left, || shmem::node(is_needless));
    }
}

/// A wait may be over before that.
fn has_ended(awaited: Awaited) -> bool {
    let mut left = vec![awaited];
    shmem::node(|state| forget_ended(state, Instant(u64::MAX), &mut left));
    left.is_empty()
}

fn list(state: &mut NodeState) -> Listed {
    // Of this node's own transactions only the tables are known.
    let own = |(number, tables)| (number, Reach::of_tables(tables));
    let came = proc::now();
    let promises = shmem::header().promises.load(Ordering::Acquire);
    let mut all: Vec<(Awaited, Option<(u32, Reach)>)> = Vec::new();
    let promised: Vec<Gid> = state.node().map_or_else(Vec::new, |mut node| node.promised());
    let me = shmem::header().me();
    for gid in promised {
        let changes = if me == Some(gid.origin) {
            state.backend_of(&gid).and_then(|(_, backend)| backend.changes.map(own))
        } else {
            state.notes.get_mut(&gid).and_then(|note| note.changes)
        };
        all.push((Awaited::Named(gid), changes));
    }
    let hidden = |(at, b): (proc::ProcNo, &Backend)| {
        let (number, _) = b.changes.filter(|_| b.hidden)?;
        Some((b.announced(), Awaited::Hidden(at, number), b.changes.map(own)))
    };
    let hidden: Vec<_> = state.busy().filter_map(hidden).collect();
    for (gid, awaited, changes) in hidden {
        let entry = gid.and_then(|gid| state.node()?.transaction(&gid));
        let is_secret =
            |role| matches!(role, Role::Own(own) if own.state() != CoordinatorState::Committed);
        // Nobody has heard of it while its record is written.
        if !entry.is_some_and(|entry| is_secret(entry.role)) {
            all.push((awaited, changes));
        }
    }
    if all.is_empty() {
        shmem::header().settled.store(promises, Ordering::Release);
    }
    let recovered_into = state.node().map(|node| node.recovered_into());
    Listed { came, promises, recovered_into, all }
}

/// Returns when all have ended, or were not decided when somebody asked after this reader `came`: whether there were such.
fn wait(came: Instant, mut left: Vec<Awaited>) -> bool {
    let mut passed = false;
    loop {
        passed |= wait_unless(came, &mut left, || !access::serves().0);
        if left.is_empty() {
            return passed;
        }
        proc::check_interrupts();
        if !access::serves().0 && xact::is_application(session::ADMIN_NAME) {
            // Who looks after a node that serves nobody sees what there is.
            return true;
        }
        // An ERROR unless it will serve in a moment.
        access::statement(&|| About::Data);
    }
}

/// The same for who `came` at that time. Some are `left` after an interrupt, or if a long wait `is_in_vain`.
fn wait_unless(came: Instant, left: &mut Vec<Awaited>, is_in_vain: impl Fn() -> bool) -> bool {
    let mut passed = false;
    loop {
        let waited = proc::now().since(came);
        let questions = shmem::node(|state| {
            passed |= forget_ended(state, came, left);
            state.read(last_to_end(left));
            questions(state, left, waited)
        });
        if left.is_empty() {
            return passed;
        }
        let asks = questions.is_some();
        for gid in questions.into_iter().flatten() {
            machine::feed(Input::ReaderWaits(gid));
        }
        proc::wait(None, Some(if asks { ASK_AGAIN_US } else { ASK_US - waited }));
        if proc::interrupted() || asks && is_in_vain() {
            shmem::node(|state| state.read(None));
            return passed;
        }
    }
}

/// A reader needs the end of all, so one of them is enough to wake him. They end in this order as a rule.
fn last_to_end(left: &[Awaited]) -> Option<Awaited> {
    left.iter().rfind(|one| matches!(one, Awaited::Hidden(..))).or_else(|| left.last()).copied()
}

/// Those whose origins are to be asked by who has `waited` for so long; `None` if it is too early for that.
fn questions(state: &mut NodeState, left: &[Awaited], waited: u64) -> Option<Vec<Gid>> {
    let (node, now) = (state.node(), proc::now());
    let named = left.iter().filter_map(|awaited| match awaited {
        Awaited::Named(gid) => Some(*gid),
        Awaited::Hidden(..) => None,
    });
    let is_slow = |gid| node.as_ref().is_some_and(|node| node.is_slow(&gid));
    let is_due = |gid: &Gid| node.as_ref().is_some_and(|node| node.would_ask(now, *gid));
    (waited >= ASK_US || named.clone().any(is_slow)).then(|| named.filter(is_due).collect())
}

/// Forgets those for which nobody waits any more who came at that time: whether some of them go on.
fn forget_ended(state: &mut NodeState, came: Instant, left: &mut Vec<Awaited>) -> bool {
    let mut passed = false;
    left.retain(|awaited| match awaited {
        Awaited::Named(gid) => {
            let Some(node) = state.node() else { return false };
            let waits = node.awaits(gid, came);
            passed |= !waits && node.awaits(gid, Instant(u64::MAX));
            waits
        }
        Awaited::Hidden(process, number) => {
            let backend = &state.backends[*process as usize];
            backend.hidden && backend.changes.is_some_and(|(n, _)| n == *number)
        }
    });
    passed
}
