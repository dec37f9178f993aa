//! Advisory locks that hold on all nodes.
//!
//! They are exact: nobody gets one while another session, on whatever node of the generation, has one that
//! excludes it. Who has one is not kept here but where PostgreSQL keeps it, in the lock table of the
//! holder's own node. So locks are counted, released and shown as ever, also those that a rolled back
//! savepoint or a killed session has had, and nothing has to be moved when a node is lost.
//!
//! This is the way to a lock: the Ricart-Agrawala algorithm, in which whoever asked first goes first.
//!
//! 1. Who wants one asks all other members of its generation, until all of them have granted it in the
//!    same generation. A new generation begins anew, with the same ticket.
//! 2. A member grants it when none of its own sessions has asked for the same lock before, or has been granted
//!    it by all, and *after that* ([`Answer::Look`]) none is found in its lock table.
//! 3. Who has been granted it takes it from its own server, waits there for sessions of its own node, and
//!    only then gives up its wish: at each moment one of the two tells others of it.
//! 4. Then its node must still serve (specs/adr/0118): if the others went on without it, it has got nothing.
//!    Sessions that had locks by then are ended before the node serves again.
//! 5. What a transaction has locked stays so until its commit can be seen on all nodes: whoever gets the lock
//!    there finds what it has written.
//!
//! Who wants to share a lock goes before those who want it alone, if these wait for him. What they were granted is void
//! then, and they ask again.
//!
//! Messages may be lost, doubled, late and out of order: a grant counts for one ticket in one generation.

mod message;

pub use message::AdvisoryMessage;

use crate::lock_manager::{Found, Passed, Search, Searches, Ticket};
use crate::place_set::PlaceSet;
use mtm_core::{GenNum, Instant, NodeId, NodeSet};

/// What is locked, as the server's functions name it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Key {
    /// The upper half of a bigint, or the first of two ints.
    pub high: u32,
    /// The other one.
    pub low: u32,
    /// Two ints are never the same lock as a bigint.
    pub pair: bool,
}

/// How it is locked.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Mode {
    /// Together with others.
    Shared,
    /// Alone.
    Exclusive,
}

impl Mode {
    /// Whether two sessions cannot have the same lock so.
    #[must_use]
    pub const fn excludes(self, other: Self) -> bool {
        !matches!((self, other), (Self::Shared, Self::Shared))
    }
}

/// What a session asks other nodes for.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Request {
    /// Since when.
    pub ticket: Ticket,
    /// Which lock.
    pub key: Key,
    /// How.
    pub mode: Mode,
    /// It has it shared already, and keeps that whatever is answered.
    pub shares: bool,
    /// It wants to share it, and those before it in line wait for its session.
    pub goes_first: bool,
}

impl Request {
    const fn meets(&self, key: Key, mode: Mode) -> bool {
        self.key.high == key.high
            && self.key.low == key.low
            && self.key.pair == key.pair
            && self.mode.excludes(mode)
    }
}

/// The generation in which a node is, and its other members.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct View {
    /// Its number.
    pub generation: GenNum,
    /// Members but this node.
    pub others: NodeSet,
}

#[derive(Clone, Copy, Debug)]
struct Wish {
    request: Request,
    /// It does not wait for who has the lock.
    tries: bool,
    /// Where it was asked for.
    generation: Option<GenNum>,
    /// Who has not granted it there.
    missing: NodeSet,
    /// Who has said that a session there has it, or goes first.
    busy: NodeSet,
    /// All have granted it.
    granted: bool,
    /// After that somebody has gone before it: what it gets from its own server does not count.
    is_passed: bool,
    /// Somebody may grant it now who did not.
    ask: bool,
    searches: Searches,
}

/// One process.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    /// Its pid if it takes locks for all nodes. What others have is their node's business, as it is where one
    /// acts for another node.
    pid: i32,
    wish: Option<Wish>,
    left: Left,
}

/// What a transaction has released that is committed here, and perhaps not everywhere.
#[derive(Clone, Copy, Debug)]
enum Left {
    These([Option<(Key, Mode)>; MOST_LEFT]),
    /// More than that.
    Many,
}

/// Of so many locks each is known by itself while its transaction commits. If there are more, others wait for the
/// commit whatever they want.
pub const MOST_LEFT: usize = 8;

impl Left {
    const NOTHING: Self = Self::These([None; MOST_LEFT]);

    fn meets(&self, request: &Request) -> bool {
        match self {
            Self::These(locks) => {
                locks.iter().flatten().any(|(key, mode)| request.meets(*key, *mode))
            }
            Self::Many => true,
        }
    }
}

impl Place {
    /// Nothing.
    pub const FREE: Self = Self { pid: 0, wish: None, left: Left::NOTHING };
}

/// What there is beside the places.
#[derive(Clone, Copy, Debug)]
pub struct Shared {
    clock: u64,
    /// The newest generation in which something was granted or asked for here.
    generation: GenNum,
    /// Who waits for a lock of this node's sessions, and is told when one may be free.
    waiting: NodeSet,
    /// The places that have a wish,
    wishing: PlaceSet,
    /// and those that have [`Left`] something.
    leaving: PlaceSet,
}

impl Shared {
    /// Nobody has asked for anything.
    pub const EMPTY: Self = Self {
        clock: 0,
        generation: GenNum(0),
        waiting: NodeSet::EMPTY,
        wishing: PlaceSet::EMPTY,
        leaving: PlaceSet::EMPTY,
    };
}

/// How a wish stands.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    /// All have granted it: it is to be taken from the own server. It counts as taken until
    /// [`AdvisoryLocks::done`].
    Granted,
    /// Somebody has it. Only for who does not wait.
    Busy,
    /// These nodes have not granted it. They are to be asked now, or when long enough nothing came.
    Waits {
        /// With [`AdvisoryMessage::Ask`].
        request: Request,
        /// Them.
        nodes: NodeSet,
        /// Now.
        ask: bool,
        /// One of them has said that a session there has it, or goes first.
        is_taken: bool,
    },
    /// The view is older than that of another process: look again.
    Old,
    /// Who waits is part of a deadlock, and has to give way.
    Deadlock,
}

/// What to do with a request of another node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Answer {
    /// Nothing: it asks again.
    Later,
    /// [`AdvisoryMessage::Busy`].
    Busy,
    /// [`AdvisoryMessage::Granted`], unless a session of this node has the lock now.
    Look,
}

/// The wishes of this node's sessions.
#[derive(Debug)]
pub struct AdvisoryLocks<'a> {
    /// This node.
    pub me: NodeId,
    /// What there is beside the places.
    pub shared: &'a mut Shared,
    /// One for each process.
    pub places: &'a mut [Place],
}

impl AdvisoryLocks<'_> {
    /// The process at `at` takes locks for all nodes from now on.
    pub fn join(&mut self, at: usize, pid: i32) {
        self.places[at].pid = pid;
    }

    /// Whether locks of this process, which is at `at`, are for all nodes.
    pub fn is_joined(&self, at: usize, pid: i32) -> bool {
        self.places.get(at).is_some_and(|place| place.pid == pid)
    }

    /// The process at `at` wants a lock that it does not have: [`Self::look`] says what to do.
    pub fn want(
        &mut self,
        at: usize,
        key: Key,
        mode: Mode,
        shares: bool,
        tries: bool,
        now: Instant,
    ) {
        // Also after a restart no ticket is used twice.
        self.shared.clock = now.0.max(self.shared.clock + 1);
        let ticket = Ticket { clock: self.shared.clock, node: self.me, place: at as u32 };
        self.shared.wishing.insert(at);
        self.places[at].wish = Some(Wish {
            request: Request { ticket, key, mode, shares, goes_first: false },
            tries,
            generation: None,
            missing: NodeSet::EMPTY,
            busy: NodeSet::EMPTY,
            granted: false,
            is_passed: false,
            ask: false,
            searches: Searches::NONE,
        });
    }

    /// Whether nobody here has acted in a newer generation. Processes look at the generation before they
    /// come here, and may be slow.
    fn is_current(&mut self, view: View) -> bool {
        let current = view.generation >= self.shared.generation;
        if current {
            self.shared.generation = view.generation;
        }
        current
    }

    /// How the wish of this process stands.
    pub fn look(&mut self, at: usize, view: View) -> Standing {
        if !self.is_current(view) {
            return Standing::Old;
        }
        let place = &mut self.places[at];
        let Some(wish) = &mut place.wish else { return Standing::Busy };
        if wish.generation != Some(view.generation) {
            wish.generation = Some(view.generation);
            (wish.missing, wish.busy, wish.ask) = (view.others, NodeSet::EMPTY, true);
        }
        if wish.missing.is_empty() {
            wish.granted = true;
            return Standing::Granted;
        }
        let end = if wish.searches.deadlock {
            Standing::Deadlock
        } else if wish.tries && !wish.busy.is_empty() {
            Standing::Busy
        } else {
            let ask = core::mem::take(&mut wish.ask);
            let (request, nodes) = (wish.request, wish.missing);
            let is_taken = !wish.busy.intersection(nodes).is_empty();
            return Standing::Waits { request, nodes, ask, is_taken };
        };
        self.done(at);
        end
    }

    /// The process at `at` has taken what it was granted, or wants it no more. `false` if it was passed meanwhile:
    /// then it must give the lock back, and want it again.
    pub fn done(&mut self, at: usize) -> bool {
        self.shared.wishing.remove(at);
        self.places[at].wish.take().is_none_or(|wish| !wish.is_passed)
    }

    /// The transaction of the process at `at` is about to release these locks.
    pub fn leaves(&mut self, at: usize, locks: &[(Key, Mode)]) {
        let mut these = [None; MOST_LEFT];
        these.iter_mut().zip(locks).for_each(|(place, lock)| *place = Some(*lock));
        let all = locks.len() <= MOST_LEFT;
        self.shared.leaving.insert(at);
        self.places[at].left = if all { Left::These(these) } else { Left::Many };
    }

    /// The transaction of the process at `at` has released its locks, and is committed everywhere if at all.
    /// Returns who is to be told, with [`AdvisoryMessage::Freed`].
    pub fn freed(&mut self, at: usize) -> NodeSet {
        self.places[at].left = Left::NOTHING;
        self.shared.leaving.remove(at);
        self.waiting()
    }

    /// The same when a lock or a wish may have ended before its transaction.
    pub fn waiting(&mut self) -> NodeSet {
        core::mem::take(&mut self.shared.waiting)
    }

    /// After [`Answer::Look`] has found nobody who has the lock: whether it is free, and not only on this node.
    /// If it is not, who wants it asks again.
    pub fn is_free(&mut self, request: &Request) -> bool {
        let free = !self.shared.leaving.iter().any(|at| self.places[at].left.meets(request));
        if !free {
            self.keeps_waiting(request.ticket.node);
        }
        free
    }

    /// A session of this node has, or goes first for, what `node` wants.
    pub fn keeps_waiting(&mut self, node: NodeId) {
        self.shared.waiting.insert(node);
    }

    /// Whose wishes are in the way of a request, and whether they wait for the lock however long it takes.
    fn in_the_way<'s>(&'s self, request: &'s Request) -> impl Iterator<Item = (usize, bool)> + 's {
        self.shared.wishing.iter().filter_map(|at| {
            let wish = self.places[at].wish?;
            let mine = wish.request;
            // Who shares it already keeps those waiting who want it alone, and cannot wait for them.
            let first = wish.granted
                || mine.ticket < request.ticket
                    && !(request.shares && mine.mode == Mode::Exclusive);
            let counts = first && !(wish.is_passed && request.goes_first);
            (counts && request.meets(mine.key, mine.mode)).then_some((at, !wish.tries))
        })
    }

    /// Puts the wishes that are in the way of a request behind it, in their order.
    fn let_pass(&mut self, request: &Request) {
        let mut passed: Vec<usize> = self.in_the_way(request).map(|(at, _)| at).collect();
        passed.sort_unstable_by_key(|at| self.places[*at].wish.map(|wish| wish.request.ticket));
        for at in passed {
            let Some(wish) = &mut self.places[at].wish else { continue };
            if wish.granted {
                // It may be waiting in its server, and can do nothing until that ends.
                wish.is_passed = true;
            } else {
                self.shared.clock = self.shared.clock.saturating_add(1);
                (wish.request.ticket.clock, wish.generation) = (self.shared.clock, None);
            }
        }
    }

    /// Another node asks for a lock in this generation.
    pub fn asked(&mut self, request: &Request, generation: GenNum, view: View) -> Answer {
        self.shared.clock = self.shared.clock.max(request.ticket.clock);
        let from = request.ticket.node;
        let same = generation == view.generation && view.others.contains(from);
        if !self.is_current(view) || !same {
            return Answer::Later;
        }
        if request.goes_first {
            self.let_pass(request);
        }
        let (mut taken, mut waits) = (false, false);
        for (_, for_long) in self.in_the_way(request) {
            taken = true;
            waits |= for_long;
        }
        if taken {
            self.keeps_waiting(from);
        }
        match (taken, waits) {
            (false, _) => Answer::Look,
            (true, true) => Answer::Busy,
            // Who only tries may get nothing, and then it would be wrong to say that somebody has it.
            (true, false) => Answer::Later,
        }
    }

    /// An answer has come. Returns the process to be woken.
    pub fn answered(&mut self, from: NodeId, answer: &AdvisoryMessage) -> Option<usize> {
        let (AdvisoryMessage::Granted(ticket, generation)
        | AdvisoryMessage::Busy(ticket, generation)) = *answer
        else {
            return None;
        };
        let at = ticket.place as usize;
        let wish = self.places.get_mut(at)?.wish.as_mut()?;
        if ticket != wish.request.ticket || wish.generation != Some(generation) {
            return None;
        }
        if matches!(answer, AdvisoryMessage::Busy(..)) {
            return (wish.missing.contains(from) && wish.busy.insert(from)).then_some(at);
        }
        (wish.missing.remove(from) && wish.missing.is_empty()).then_some(at)
    }

    /// Sessions of this node may have released locks: wakes who waits for it.
    pub fn may_be_free(&mut self, from: NodeId, mut wake: impl FnMut(usize)) {
        for at in self.shared.wishing.iter() {
            if let Some(wish) = &mut self.places[at].wish
                && wish.missing.contains(from)
            {
                wish.ask = true;
                wake(at);
            }
        }
    }

    /// The process at `at` has waited for long: what its node asks the others, to find a deadlock.
    pub fn search(&mut self, at: usize) -> Option<(NodeSet, AdvisoryMessage)> {
        let wish = self.places.get_mut(at)?.wish.as_mut()?;
        let search = wish.searches.begin(wish.request.ticket);
        Some((wish.missing, AdvisoryMessage::Chase(search, wish.request)))
    }

    /// Processes whose wishes keep a request waiting, each with the search that goes on there. Who wants the lock alone
    /// would gain nothing by passing them: he has to wait for the same holders.
    ///
    /// It is one that waits for other nodes and one that waits for this one. The others wait for the same sessions, or for fewer.
    pub fn chased(&self, search: Search, request: &Request) -> Vec<(usize, Search)> {
        let search = match request.mode {
            Mode::Shared => search.in_line(request.ticket),
            Mode::Exclusive => search,
        };
        let first = |granted: bool| {
            let waiting = self.in_the_way(request).filter(|(_, for_long)| *for_long);
            let wishes = waiting.filter_map(|(at, _)| self.places[at].wish);
            let line = wishes.filter(|wish| wish.granted == granted).map(|wish| wish.request);
            line.min_by_key(|mine| (mine.mode == Mode::Shared, mine.ticket))
        };
        let followed = [false, true].into_iter().filter_map(first);
        followed.map(|mine| (mine.ticket.place as usize, search)).collect()
    }

    /// A search has come to the process at `at`, for which the searcher waits in the end.
    pub fn found(&mut self, at: usize, search: Search) -> Found<AdvisoryMessage> {
        let wish = self.places.get_mut(at).and_then(|place| place.wish.as_mut());
        let Some(wish) = wish.filter(|wish| !wish.granted) else { return Found::NoWait };
        if wish.request.mode == Mode::Shared && search.is_in_line_for(wish.request.ticket) {
            (wish.request.goes_first, wish.ask) = (true, true);
            return Found::GoesFirst;
        }
        match wish.searches.pass(wish.request.ticket, search) {
            Passed::Deadlock => Found::Deadlock,
            Passed::Enough => Found::Enough,
            Passed::On(search) => {
                Found::Wait(wish.missing, AdvisoryMessage::Chase(search, wish.request))
            }
        }
    }
}
