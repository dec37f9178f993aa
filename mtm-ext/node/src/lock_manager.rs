//! Row locks that hold on all nodes.
//!
//! Before a transaction changes or locks a row it asks the other nodes whether one of theirs has it, and
//! waits until that has ended. Votes go on deciding which transactions commit: a lock that is lost, with a
//! message or a node, costs somebody a 40001, never a row.
//!
//! There is no keeper of locks. Each node knows what its own transactions have, and answers as soon as
//! none of them is in the way: the Ricart-Agrawala algorithm, in which whoever asked first goes first. With its answer a node says
//! for which locks in that table it need not be asked, until it asks itself: those that go with all that it has used there
//! lately (the Roucairol-Carvalho variant, with modes). So a table that one node writes costs that node no message, and one
//! that foreign keys only refer to costs nobody any.
//!
//! As in PostgreSQL, a lock that goes with those of a row's holders passes who waits for them. That one asks again with a
//! new ticket, so that the order of tickets stays the only one.
//!
//! Everything lies in shared memory of a fixed size: one [`Place`] for each process.

mod batches;
mod held;
mod line;
mod message;
mod optimistic;
mod preclaims;
mod priorities;
mod proxies;
mod request;
mod right_of_way;
mod search_budget;
mod sessions_wait;
mod sleepers;

pub use batches::Rows;
pub use held::{Lock, RESERVED, SHARED, pool_size};
pub use message::LockMessage;
pub use proxies::{Awaiting, Locker, Met, Proxy, Used, table_bit};
pub use request::{Purpose, Request, Row, Search, Span, Strength, Ticket};
pub use search_budget::SearchBudget;
pub use sessions_wait::SessionsWait;

use crate::place_set::PlaceSet;
use batches::Loans;
use held::{Held, Pool};
use mtm_core::{Instant, MAX_NODES, NodeId, NodeSet};
use optimistic::{RoundTrip, Stripes, closed_by};
use priorities::{Priorities, Pursuit};
use proxies::Part;

/// What searches for deadlocks leave at somebody who waits.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Searches {
    /// Who waits is part of a deadlock, and gives way.
    pub(crate) deadlock: bool,
    /// How often it has begun to search for one.
    begun: u8,
    /// The last search of others that has passed here: each does so once.
    passed: Option<Search>,
}

/// What becomes of a search that comes to somebody who waits.
pub(crate) enum Passed {
    /// It is his own, and he gives way.
    Deadlock,
    /// It ends here.
    Enough,
    /// It goes on to whom he waits for.
    On(Search),
}

impl Searches {
    /// None yet.
    pub(crate) const NONE: Self = Self { deadlock: false, begun: 0, passed: None };

    /// Who waits with this ticket searches for a deadlock.
    pub(crate) const fn begin(&mut self, mine: Ticket) -> Search {
        self.begun = self.begun.wrapping_add(1);
        Search { victim: mine, number: self.begun, hops: first_hops(self.begun) }
    }

    /// A search comes to who waits with this ticket.
    pub(crate) fn pass(&mut self, mine: Ticket, search: Search) -> Passed {
        if mine == search.victim {
            self.deadlock = true;
            return Passed::Deadlock;
        }
        let again =
            |passed: Search| passed.victim == search.victim && passed.number == search.number;
        if mine > search.victim || search.hops == 0 || self.passed.is_some_and(again) {
            return Passed::Enough;
        }
        self.passed = Some(search);
        Passed::On(Search { hops: search.hops - 1, ..search })
    }
}

/// How many requests of other nodes are remembered until they can be answered. Who is not remembered asks
/// again.
pub const MOST_WAITING: usize = 1024;
/// So many spans of one key a process may have: they are all looked at for the next one.
const MOST_SPANS: usize = 256;
/// For how many tables rights are kept.
const TABLES: usize = 1024;
/// So many of them share a set of places. With one each, some two of fifty tables would keep pushing each other out.
const WAYS: usize = 8;
/// A way to lock rows of a table that was not used for so long keeps nobody asking, in microseconds.
const UNUSED_US: u64 = 1_000_000;
/// Who waits asks again so often, in microseconds.
pub const ASK_AGAIN_US: u64 = 250_000;
/// A request that was not repeated for so long is forgotten.
const FORGET_US: u64 = 20 * ASK_AGAIN_US;
/// Through so many transactions a search for a deadlock goes.
const MOST_HOPS: u8 = 32;
/// One of so many searches goes as far as any can. Those of bystanders may go round a circle until their end.
const FAR_EVERY: u8 = 8;

/// With how many the search of this number begins.
const fn first_hops(number: u8) -> u8 {
    if number.is_multiple_of(FAR_EVERY) { u8::MAX } else { MOST_HOPS }
}

#[derive(Clone, Copy, Debug)]
struct Wanted {
    request: Request,
    /// Who has not answered yet.
    missing: NodeSet,
    /// Who has asked for rows of the table meanwhile: what they gave away before is void.
    asked: NodeSet,
    /// The stripes of these rows.
    closed: u64,
    /// Who has said that one of its transactions is in the way.
    busy: NodeSet,
    /// For each node its last word on how strongly the row is held there, and not only waited for. Holders come and go.
    held: [Option<Strength>; MAX_NODES as usize],
    searches: Searches,
    /// Its ticket before anybody passed it. Searches go by that, or none would come round while it is passed all the time.
    first: Ticket,
    /// Who took part in the cluster.
    others: NodeSet,
}

impl Wanted {
    const fn new(request: Request, missing: NodeSet, others: NodeSet) -> Self {
        let (asked, busy, searches) = (NodeSet::EMPTY, NodeSet::EMPTY, Searches::NONE);
        let held = [None; MAX_NODES as usize];
        Self {
            request,
            missing,
            asked,
            closed: 0,
            busy,
            held,
            searches,
            first: request.ticket,
            others,
        }
    }

    /// The strongest way in which somebody has the row for whom it still waits.
    fn behind(&self) -> Option<Strength> {
        self.missing.iter().filter_map(|node| self.held[node.index()]).max()
    }
}

/// A sleeper that looks whether it still has its row before it goes on.
#[derive(Clone, Copy, Debug)]
struct Sleep {
    /// How many locks it had before.
    had: u32,
    /// From when on it is passed.
    yields_at: Instant,
}

/// The [`preclaims`] of one process.
#[derive(Clone, Copy, Debug)]
struct Preclaims {
    /// How many locks it had before the first.
    had: u32,
    lapse_at: Instant,
}

/// One process and its transaction.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    held: Held,
    /// Its first lock is an optimistic lock.
    is_optimistic: bool,
    /// See [`LockManager::has_lost_locks`].
    has_lost_locks: bool,
    wanted: Option<Wanted>,
    sleep: Option<Sleep>,
    preclaims: Option<Preclaims>,
    tables: Part,
    loans: Loans,
    pursuit: Pursuit,
}

impl Place {
    /// No locks.
    pub const FREE: Self = Self {
        held: Held::NONE,
        is_optimistic: false,
        has_lost_locks: false,
        wanted: None,
        sleep: None,
        preclaims: None,
        tables: Part::NONE,
        loans: Loans::NONE,
        pursuit: Pursuit::NONE,
    };
}

#[derive(Clone, Copy, Debug)]
struct Table {
    name: u64,
    /// For each strength, the nodes that need not be asked to lock its rows so.
    free: [NodeSet; 4],
    /// For each, when one of this node's transactions wanted a row so.
    used: [Instant; 4],
    stripes: Stripes,
}

impl Table {
    const fn new(name: u64) -> Self {
        Self { name, free: [NodeSet::EMPTY; 4], used: [Instant(0); 4], stripes: Stripes::CLOSED }
    }

    /// This node may lock rows so from now on: it has to be asked for all that does not go with that.
    fn taken_by(&mut self, node: NodeId, strength: Strength) {
        for mine in Strength::ALL.into_iter().filter(|mine| mine.excludes(strength)) {
            self.free[mine as usize].remove(node);
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Waiting {
    request: Request,
    /// When it was made or repeated last.
    at: Instant,
    /// What it was told of the row's holders.
    held: Option<Strength>,
}

/// What there is beside the places.
#[derive(Clone, Copy, Debug)]
pub struct Shared {
    clock: u64,
    pool: Pool,
    tables: [Table; TABLES],
    waiting: [Option<Waiting>; MOST_WAITING],
    n_waiting: u32,
    lockers: PlaceSet,
    proxies: PlaceSet,
    /// The places whose transactions have wanted a row. No other one has a lock, a wish or a loan.
    active: PlaceSet,
    round_trip: RoundTrip,
    priorities: Priorities,
}

impl Shared {
    /// Nobody has asked for anything.
    pub const EMPTY: Self = Self {
        clock: 0,
        pool: Pool::EMPTY,
        tables: [Table::new(0); TABLES],
        waiting: [None; MOST_WAITING],
        n_waiting: 0,
        lockers: PlaceSet::EMPTY,
        proxies: PlaceSet::EMPTY,
        active: PlaceSet::EMPTY,
        round_trip: RoundTrip::LONGEST,
        priorities: Priorities::NONE,
    };

    /// From this place on nobody is `waiting`. The first ones are used first.
    fn waiting_end(&self) -> usize {
        let used = self.waiting.iter().enumerate().filter(|(_, slot)| slot.is_some());
        used.take(self.n_waiting as usize).last().map_or(0, |(at, _)| at + 1)
    }

    /// What is known of a table. It loses its place when it is the least recently used of its set: then its rows are asked
    /// for again.
    fn table(&mut self, name: u64) -> &mut Table {
        let set = &mut self.tables[name as usize % (TABLES / WAYS) * WAYS..][..WAYS];
        let at = set.iter().position(|table| table.name == name).unwrap_or_else(|| {
            set[WAYS - 1] = Table::new(name);
            WAYS - 1
        });
        set[..=at].rotate_right(1);
        &mut set[0]
    }
}

/// What becomes of a wish.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wish {
    /// The row is locked.
    Has,
    /// These nodes are to be asked, with [`LockMessage::Ask`].
    Asks(Request, NodeSet),
    /// The transaction has locked too many rows, or asked too often: nobody is asked.
    TooMany,
}

/// How a wait stands.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    /// The row is locked.
    Has,
    /// These nodes have not answered, and those have somebody who is in the way.
    Waits(NodeSet, NodeSet),
    /// Who waits is part of a deadlock, and has to give way. It wants the row no more.
    Deadlock,
}

/// The locks of this node's transactions.
#[derive(Debug)]
pub struct LockManager<'a> {
    /// This node.
    pub me: NodeId,
    /// What there is beside the places.
    pub shared: &'a mut Shared,
    /// One for each process.
    pub places: &'a mut [Place],
    /// [`RESERVED`] for each place, and any number that they share.
    pub locks: &'a mut [Lock],
}

impl LockManager<'_> {
    fn ticket(&mut self, at: usize) -> Ticket {
        self.shared.clock += 1;
        Ticket { clock: self.shared.clock, node: self.me, place: at as u32 }
    }

    /// The rows of a table that the process at `at` has or wants, and how it may have others that are too many to look at.
    fn rows_used(
        &self,
        at: usize,
        table: u64,
        is_for_loan: bool,
    ) -> (impl Iterator<Item = (Row, Strength)>, Option<Strength>) {
        let wanted = self.request(at).filter(|request| request.row.table == table);
        let (held, unlisted) = self.locks_in(at, table, is_for_loan);
        let held = held.map(|lock| (lock.row, lock.strength));
        (held.chain(wanted.map(|request| (request.row, request.strength))), unlisted)
    }

    /// The strongest way in which the process at `at` has, wants or has borrowed rows of this table, or else the one
    /// that is `known` of others.
    fn uses(&self, at: usize, table: u64, known: Option<Strength>) -> Option<Strength> {
        let known = known.max(self.places[at].loans.strength(table));
        // Hundreds of processes may have a thousand locks each.
        if self.strongest_in(at, table).max(self.request(at).map(|one| one.strength)) <= known {
            return known;
        }
        let (used, unlisted) = self.rows_used(at, table, false);
        used.map(|(_, strength)| strength).max().max(unlisted).max(known)
    }

    /// The strongest way in which another node can lock rows of a table without meeting anybody here.
    fn spare(&mut self, table: u64, now: Instant) -> Option<Strength> {
        let used = self.shared.table(table).used;
        let lately =
            Strength::ALL.into_iter().rfind(|how| now.since(used[*how as usize]) <= UNUSED_US);
        if lately == Some(Strength::Update) {
            return None;
        }
        let mine = self.shared.active.iter().fold(lately, |known, at| self.uses(at, table, known));
        Strength::ALL.into_iter().rfind(|theirs| mine.is_none_or(|mine| !mine.excludes(*theirs)))
    }

    /// The locks that keep this request waiting.
    fn holders<'s>(&'s self, request: &'s Request) -> impl Iterator<Item = &'s Lock> {
        self.locks_on(request.row)
            .filter(|lock| lock.keeps_waiting(request) && !self.lets_pass(lock, request))
    }

    /// What processes of this node wait for.
    fn wishes(&self) -> impl Iterator<Item = &Wanted> {
        self.shared.active.iter().filter_map(|at| self.places[at].wanted.as_ref())
    }

    /// The requests of this node that come before it.
    fn earlier<'s>(&'s self, request: &'s Request) -> impl Iterator<Item = &'s Request> {
        self.wishes().map(|wanted| &wanted.request).filter(|mine| mine.comes_before(request))
    }

    /// Processes of this node that keep it waiting; some of them several times.
    fn in_the_way_of<'s>(&'s self, request: &'s Request) -> impl Iterator<Item = usize> {
        let holders = self.holders(request).map(|lock| lock.place);
        holders.chain(self.earlier(request).map(|mine| mine.ticket.place)).map(|at| at as usize)
    }

    /// Whether the process at `at` may ask for values of new rows. They get half of its room and of its requests, so that
    /// an import leaves some for rows that it changes afterwards.
    pub fn takes_values(&self, at: usize) -> bool {
        self.has_room(at, 2) && self.places[at].loans.may_ask(2)
    }

    /// The strongest way in which the process at `at` has a row for this purpose.
    fn has(&self, at: usize, row: Row, purpose: Purpose) -> Option<Strength> {
        let own = self.locks_on(row).filter(|lock| lock.place as usize == at);
        let own = own.filter(|lock| lock.purpose >= purpose && lock.row.covers(row));
        own.map(|lock| lock.strength).max()
    }

    /// Whether the process at `at` has not got a row yet, and other nodes may have rows of its table.
    pub fn is_contested(
        &mut self,
        at: usize,
        row: Row,
        strength: Strength,
        others: NodeSet,
    ) -> bool {
        !self.lacks(row, strength, others).is_empty()
            && self.has(at, row, Purpose::Hold) < Some(strength)
    }

    /// Whether any of the `others` may have rows of this table in a way that excludes such a lock.
    pub fn is_used_elsewhere(&mut self, table: u64, strength: Strength, others: NodeSet) -> bool {
        !self.lacks(Row::whole(table), strength, others).is_empty()
    }

    /// Those of the `others` that have not given this node a row's table.
    fn lacks(&mut self, row: Row, strength: Strength, others: NodeSet) -> NodeSet {
        others.difference(self.shared.table(row.table).free[strength as usize]).without(self.me)
    }

    /// The process at `at` is about to change or lock a row. `others` take part in the cluster.
    pub fn want(
        &mut self,
        at: usize,
        row: Row,
        (strength, purpose): (Strength, Purpose),
        others: NodeSet,
        now: Instant,
    ) -> Wish {
        self.shared.active.insert(at);
        self.places[at].wanted = None;
        self.redeem(at, row, (strength, purpose), now);
        if self.has(at, row, purpose) >= Some(strength) {
            return Wish::Has;
        }
        let has = self.has(at, row, Purpose::Hold);
        if has >= Some(strength) {
            self.take(at, row, strength, purpose);
            return Wish::Has;
        }
        self.shared.table(row.table).used[strength as usize] = now;
        let missing = self.lacks(row, strength, others);
        let loans = &self.places[at].loans;
        let asks = !missing.difference(loans.lenders(row, strength)).is_empty();
        let beside = self.spans_beside(at, row);
        if !self.has_room(at, 1) || beside >= MOST_SPANS || asks && !loans.may_ask(1) {
            return Wish::TooMany;
        }
        self.places[at].loans.count_row();
        if !asks {
            self.take(at, row, strength, purpose);
            return Wish::Has;
        }
        let is_batch = self.places[at].loans.ask(row, strength);
        let (ticket, has_spans) = (self.ticket(at), beside > 0);
        let goes_first = row.is_whole() && self.goes_first(at);
        let request =
            Request { ticket, row, strength, purpose, has, has_spans, is_batch, goes_first };
        self.places[at].wanted = Some(Wanted::new(request, missing, others));
        Wish::Asks(request, missing)
    }

    /// The others may have gone on without asking this node: what they had given or lent to it is void.
    pub fn was_away(&mut self) {
        self.shared.tables.fill(Table::new(0));
        for at in 0..self.places.len() {
            self.places[at].has_lost_locks |= self.is_locker(at) || self.count(at) > 0;
            self.places[at].loans.end();
        }
    }

    /// Whether the transaction of this process relies on locks that others may have had meanwhile.
    pub fn has_lost_locks(&self, at: usize) -> bool {
        self.places.get(at).is_some_and(|place| place.has_lost_locks)
    }

    /// How the wish of this process stands; `others` take part in the cluster by now.
    pub fn look(&mut self, at: usize, others: NodeSet) -> Standing {
        let place = &mut self.places[at];
        let Some(wanted) = &mut place.wanted else { return Standing::Has };
        wanted.missing = wanted.missing.intersection(others);
        let (missing, busy) = (wanted.missing, wanted.busy.intersection(wanted.missing));
        if !missing.is_empty() && !wanted.searches.deadlock {
            return Standing::Waits(missing, busy);
        }
        let request = wanted.request;
        place.wanted = None;
        if !missing.is_empty() {
            return Standing::Deadlock;
        }
        if self.lacks(request.row, request.strength, others).is_empty() {
            self.places[at].loans.count_table();
        }
        self.take(at, request.row, request.strength, request.purpose);
        Standing::Has
    }

    /// What this process waits for. It changes when another one passes.
    pub fn request(&self, at: usize) -> Option<Request> {
        Some(self.places.get(at)?.wanted?.request)
    }

    /// How many locks this process has: see [`Self::release`].
    pub fn count(&self, at: usize) -> u32 {
        self.places[at].held.count
    }

    /// The transaction of this process has ended. `answer` sends what others have waited for.
    pub fn end(&mut self, at: usize, answer: impl FnMut(NodeId, LockMessage)) {
        self.release(at, 0, answer);
        self.places[at].has_lost_locks = false;
        self.places[at].loans.end();
        self.shared.active.remove(at);
    }

    /// A part of the transaction of this process was rolled back before which it had
    /// `keeps` locks. It waits for nothing. `answer` sends what others have waited for.
    pub fn release(&mut self, at: usize, keeps: u32, answer: impl FnMut(NodeId, LockMessage)) {
        if keeps < self.count(at) {
            self.places[at].loans.refund();
            self.give_back(at, keeps);
        }
        let place = &mut self.places[at];
        (place.wanted, place.sleep) = (None, None);
        place.is_optimistic &= keeps > 0;
        place.preclaims.take_if(|_| keeps == 0);
        self.answer_waiting(answer);
    }

    /// The process at `at` has not changed the rows that it has locked since it `had` so many. It keeps them, at
    /// `most` so strongly, and waits for nothing. `answer` sends what others have waited for.
    pub fn only_hold(
        &mut self,
        at: usize,
        had: u32,
        most: Strength,
        answer: impl FnMut(NodeId, LockMessage),
    ) {
        self.change_since(at, had, |lock| {
            lock.lower(Purpose::Hold);
            lock.strength = lock.strength.min(most);
        });
        self.release(at, u32::MAX, answer);
    }

    fn answer_waiting(&mut self, mut answer: impl FnMut(NodeId, LockMessage)) {
        for at in 0..self.shared.waiting_end() {
            let Some(waiting @ Waiting { request, .. }) = self.shared.waiting[at] else { continue };
            let held = self.held(&request);
            if held.is_some() && held < waiting.held {
                // Those who go with the remaining holders may pass it now.
                self.shared.waiting[at] = Some(Waiting { held, ..waiting });
                answer(request.ticket.node, LockMessage::Busy(request.ticket, held));
            } else if held.is_none() && self.earlier(&request).next().is_none() {
                self.shared.waiting[at] = None;
                self.shared.n_waiting -= 1;
                // The table is given away with the answer to a new request only: there it is certain that
                // the one who asks knows of everything that this node asked before.
                let ticket = request.ticket;
                answer(ticket.node, LockMessage::Granted { ticket, table: None, stripes: 0 });
            }
        }
    }

    fn is_taken(&self, request: &Request) -> bool {
        self.in_the_way_of(request).next().is_some()
    }

    /// The strongest way in which a transaction has the row that is in the way of this request.
    fn held(&self, request: &Request) -> Option<Strength> {
        self.holders(request).map(|lock| lock.strength).max()
    }

    /// The strongest way in which somebody has the row for whom a wish waits in the end. Through others in the line that may
    /// be a process of its own node.
    fn awaited(&self, wanted: &Wanted) -> Option<Strength> {
        let here =
            || self.local_holders(wanted.request.ticket.place as usize).map(|one| one.1).max();
        wanted.behind().or_else(here)
    }

    /// Whether another request need not wait for a wish, since it goes with the locks that the wish waits for.
    /// Or since it may be the one that the wish waits for, with another span, or through who seems to have the row and
    /// waits for it in his server. Locks of tables stand in line.
    fn is_passed_by(&self, wanted: &Wanted, other: &Request) -> bool {
        wanted.request.comes_before(other)
            && !other.row.is_whole()
            && self.awaited(wanted).is_some_and(|held| {
                other.has_spans
                    || !held.excludes(other.strength)
                    || other.has.is_some_and(|has| has.excludes(held))
            })
    }

    /// Gives new tickets to those whom this request passes, in their order. Returns their places.
    fn let_pass(&mut self, request: &Request) -> Vec<usize> {
        let mut passed: Vec<Wanted> =
            self.wishes().filter(|wanted| self.is_passed_by(wanted, request)).copied().collect();
        passed.sort_unstable_by_key(|wanted| wanted.request.ticket);
        let renew = |old: Wanted| {
            let at = self.renew(old.request, old.others);
            let new = &mut self.places[at].wanted;
            *new = new.map(|new| Wanted { searches: old.searches, first: old.first, ..new });
            at
        };
        passed.into_iter().map(renew).collect()
    }

    /// Gives a request of this node a new ticket, for which nobody has answered. Returns its place.
    fn renew(&mut self, request: Request, others: NodeSet) -> usize {
        let at = request.ticket.place as usize;
        // Or two who wait would pass each other for ever.
        let request =
            Request { ticket: self.ticket(at), has_spans: false, is_batch: false, ..request };
        let missing = self.lacks(request.row, request.strength, others);
        self.places[at].wanted = Some(Wanted::new(request, missing, others));
        at
    }

    /// Another node asks for a row. Returns the processes that it passes: they have a new [`Self::request`],
    /// and are to be woken to ask for it.
    pub fn asked(
        &mut self,
        request: Request,
        now: Instant,
        mut send: impl FnMut(NodeId, LockMessage),
    ) -> Vec<usize> {
        let (ticket, row) = (request.ticket, request.row);
        self.shared.clock = self.shared.clock.max(ticket.clock);
        self.shared.table(row.table).taken_by(ticket.node, request.strength);
        let closed = match closed_by(row, request.strength) {
            1.. if request.is_batch => u64::MAX,
            stripe => stripe,
        };
        self.shared.table(row.table).stripes.close(ticket.node, closed);
        self.shared.active.iter().for_each(|at| self.places[at].loans.asked(&request));
        let mut passed = self.pass_preclaims(&request, now);
        let frees = self.pass_sleepers(&request, now);
        passed.extend(self.let_pass(&request));
        if self.is_taken(&request) {
            let held = self.held(&request);
            self.remember(Waiting { request, at: now, held });
            send(ticket.node, LockMessage::Busy(ticket, held));
        } else {
            send(ticket.node, self.grant(&request, now));
        }
        for at in self.shared.active.iter() {
            let Some(wanted) = &mut self.places[at].wanted else { continue };
            // It may have returned since the wait began.
            wanted.others.insert(ticket.node);
            let mine = wanted.request;
            if mine.row.table == row.table {
                wanted.asked.insert(ticket.node);
                wanted.closed |= closed;
            }
            // It was not asked, since it had given the table away. Now it goes first.
            if request.comes_before(&mine) && wanted.missing.insert(ticket.node) {
                send(ticket.node, LockMessage::Ask(mine));
            }
        }
        // Others may have stood behind the same ones, who would now wait for them in turn.
        if frees || !passed.is_empty() {
            self.answer_waiting(send);
        }
        passed
    }

    /// The answer to a new request that meets nobody here.
    fn grant(&mut self, request: &Request, now: Instant) -> LockMessage {
        let (ticket, name) = (request.ticket, request.row.table);
        let table = self.spare(name, now);
        if request.is_batch && table < Some(request.strength) {
            return LockMessage::Lent { ticket, except: self.lend(request) };
        }
        if let Some(strength) = table {
            self.shared.table(name).taken_by(ticket.node, strength);
            self.shared.table(name).stripes.give_away(ticket.node, strength);
        }
        LockMessage::Granted { ticket, table, stripes: self.open_for(request) }
    }

    /// Lends a table for a request. Returns the rows that this node keeps.
    fn lend(&mut self, request: &Request) -> Rows {
        let excludes = |strength: Strength| strength.excludes(request.strength);
        let mut except = Rows::NONE;
        for at in self.shared.active.iter() {
            let held = self.count(at);
            let needs_it = self.places[at].loans.is_needed_against(request, held);
            let (used, unlisted) = self.rows_used(at, request.row.table, true);
            if needs_it || unlisted.is_some_and(excludes) {
                return Rows::ALL;
            }
            used.filter(|(_, strength)| excludes(*strength))
                .for_each(|(row, _)| except.insert(row));
        }
        self.shared.active.iter().for_each(|at| self.places[at].loans.give_way(request));
        except
    }

    fn remember(&mut self, new: Waiting) {
        let (Waiting { request, at: now, .. }, mut free) = (new, None);
        let end = self.shared.waiting_end();
        for (at, slot) in self.shared.waiting.iter_mut().enumerate().take(end + 1) {
            match slot {
                Some(waiting) if waiting.request.ticket == request.ticket => {
                    *waiting = new;
                    return;
                }
                // A process waits for one row at a time. Its earlier request may come later.
                Some(waiting)
                    if waiting.request.ticket.node == request.ticket.node
                        && waiting.request.ticket.place == request.ticket.place
                        && waiting.request.ticket < request.ticket
                        || now.since(waiting.at) > FORGET_US =>
                {
                    *slot = None;
                    self.shared.n_waiting -= 1;
                    free.get_or_insert(at);
                }
                Some(_) => {}
                None => {
                    free.get_or_insert(at);
                }
            }
        }
        if let Some(free) = free {
            self.shared.waiting[free] = Some(new);
            self.shared.n_waiting += 1;
        }
    }

    /// An answer has come. Returns the process to be woken.
    pub fn answered(&mut self, from: NodeId, answer: &LockMessage) -> Option<usize> {
        let (LockMessage::Granted { ticket, .. }
        | LockMessage::Lent { ticket, .. }
        | LockMessage::Busy(ticket, _)) = *answer
        else {
            return None;
        };
        let at = ticket.place as usize;
        let place = self.places.get_mut(at)?;
        let wanted = place.wanted.as_mut()?;
        if ticket != wanted.request.ticket {
            return None;
        }
        if let LockMessage::Busy(_, held) = *answer {
            wanted.held[from.index()] = held;
        }
        let name = wanted.request.row.table;
        if let LockMessage::Lent { except, .. } = answer {
            place.loans.lent(name, from, except);
            wanted.missing.remove(from);
            return wanted.missing.is_empty().then_some(at);
        }
        let LockMessage::Granted { table, stripes, .. } = *answer else {
            if wanted.busy.is_empty() {
                place.loans.refund();
                self.shared.table(name).stripes.conflict();
            }
            return wanted.busy.insert(from).then_some(at);
        };
        wanted.missing.remove(from);
        self.shared.table(name).stripes.open(from, stripes & !wanted.closed);
        let done = wanted.missing.is_empty();
        if let Some(strongest) = table.filter(|_| !wanted.asked.contains(from)) {
            for free in &mut self.shared.table(name).free[..=strongest as usize] {
                free.insert(from);
            }
        }
        done.then_some(at)
    }

    /// After [`Self::answered`]: lets those pass who wait for this request, and go with the holders that are left. They would
    /// otherwise wait until they ask again. Returns the same as [`Self::asked`].
    pub fn reconsider(
        &mut self,
        ticket: Ticket,
        answer: impl FnMut(NodeId, LockMessage),
    ) -> Vec<usize> {
        let wanted = self.places.get(ticket.place as usize).and_then(|place| place.wanted);
        let Some(wanted) = wanted.filter(|one| self.awaited(one).is_some()) else {
            return Vec::new();
        };
        let waiting = self.shared.waiting.iter().flatten().take(self.shared.n_waiting as usize);
        let mut waiting = waiting.map(|one| one.request);
        let Some(passes) = waiting.find(|other| self.is_passed_by(&wanted, other)) else {
            return Vec::new();
        };
        let passed = self.let_pass(&passes);
        self.answer_waiting(answer);
        passed
    }

    /// The process at `at` has waited for long: what its node asks the others, to find a deadlock.
    pub fn search(&mut self, at: usize) -> Option<(NodeSet, LockMessage)> {
        let wanted = self.places.get_mut(at)?.wanted.as_mut()?;
        let search = wanted.searches.begin(wanted.first);
        Some((wanted.missing, LockMessage::Chase(search, wanted.request)))
    }

    /// Processes of this node to which a search for a request goes on: those who have the row, and one of those who wait
    /// for it. The others wait for the same transactions, or for fewer.
    pub fn followed(&self, request: &Request) -> Vec<usize> {
        let mut followed: Vec<_> = self.holders(request).map(|lock| lock.place as usize).collect();
        followed.sort_unstable();
        followed.dedup();
        let waiting =
            self.earlier(request).filter(|mine| !followed.contains(&(mine.ticket.place as usize)));
        let first = waiting.max_by_key(|mine| (mine.strength, core::cmp::Reverse(mine.ticket)));
        followed.extend(first.map(|mine| mine.ticket.place as usize));
        followed
    }

    /// A search has come to the process at `at`, for which the searcher waits in the end.
    pub fn found(&mut self, at: usize, search: Search) -> Found {
        let Some(place) = self.places.get_mut(at) else { return Found::NoWait };
        let Some(wanted) = &mut place.wanted else { return place.tables.found(search) };
        if search.is_in_line_for(wanted.request.ticket) {
            return self.leave_line(at);
        }
        match wanted.searches.pass(wanted.first, search) {
            Passed::Deadlock => Found::Deadlock,
            Passed::Enough => Found::Enough,
            Passed::On(search) => {
                Found::Wait(wanted.missing, LockMessage::Chase(search, wanted.request))
            }
        }
    }
}

/// What a search for a deadlock has found.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Found<M = LockMessage> {
    /// This process waits for no other node.
    NoWait,
    /// It does, and need not be asked for whom.
    Enough,
    /// It does, and these nodes are to be asked for whom.
    Wait(NodeSet, M),
    /// It is the one who searches, and is to be woken.
    Deadlock,
    /// Those before it in line wait for it. It is to be woken, and asks to go before them.
    GoesFirst,
}
