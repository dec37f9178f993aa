//! What the driver of the `Node` machine notes: of each process, of other nodes' transactions, and for
//! `mtm-campaigner`.

use super::Text;
use super::recent::{MAX_NAME, Recent};
use crate::pg::proc::{self, ProcNo};
use crate::pg::xact;
use mtm_core::{GenNum, Gid, Instant, LocalXid, NodeId, NodeSet, Token};
use mtm_generations as generations;
use mtm_node::group::{Arrival, Groups, Rhythm};
use mtm_node::lock_manager::SessionsWait;
use mtm_node::message::{MAX_TEXT, Refusal};
use mtm_node::place_set::PlaceSet;
use mtm_node::reach::Reach;
use mtm_node::table::{Slot, Table};
use mtm_node::user::{Obstacle, Operation, User, Users};
use mtm_node::{Core, Entry, Node, Outcome, Role};
use mtm_paxos::commit::{Decree, ParticipantState};
use smallvec::SmallVec;

/// A member's refusal, as it came.
#[derive(Clone, Copy)]
pub struct RefusalCopy {
    /// Who refused.
    pub from: NodeId,
    /// Its SQLSTATE.
    pub sqlstate: [u8; 5],
    /// Its message.
    pub message: Text<MAX_TEXT>,
    /// Its detail.
    pub detail: Text<MAX_TEXT>,
}

impl RefusalCopy {
    /// What `from` said.
    pub fn new(from: NodeId, refusal: &Refusal<'_>) -> Self {
        Self {
            from,
            sqlstate: refusal.sqlstate,
            message: Text::new(refusal.message),
            detail: Text::new(refusal.detail),
        }
    }
}

/// What two transactions both want.
#[derive(Clone, Copy, Debug)]
pub enum Contested {
    /// A table or an index.
    Relation(u32),
    /// A table, the block and the place of a row in it, and the transaction that has written that.
    Row(u32, (u32, u16, u32)),
    /// The same of a new row, and the index that admits its values only once.
    Entry(u32, (u32, u16, u32), u32),
    /// A large object as a whole.
    LargeObject(u32),
}

impl Contested {
    /// The same, without saying which row.
    pub const fn without_row(self) -> Self {
        match self {
            Self::Row(table, _) | Self::Entry(table, ..) => Self::Relation(table),
            whole => whole,
        }
    }
}

/// Names for the error of a transaction that loses a conflict.
#[derive(Clone, Copy)]
pub struct Applications {
    /// The application of this process' transaction.
    own: Text<MAX_NAME>,
    /// That of the transaction that it has lost against, once its origin has said it.
    pub winner: Option<Text<MAX_NAME>>,
    /// That transaction, if it had ended by then.
    ended_winner: Option<Gid>,
}

impl Applications {
    pub(super) fn of(own: &str) -> Self {
        Self { own: Text::new(own), winner: None, ended_winner: None }
    }
}

/// The pause of a node's commits. All zero is none.
#[derive(Clone, Copy, Debug)]
pub struct Pause {
    /// Pid of the process that asked for it.
    pub asker: i32,
    /// When it began.
    pub begun: Instant,
    /// It is over then at the latest.
    pub until: Instant,
    /// The next one may begin then.
    pub next: Instant,
}

impl Pause {
    /// Commits go on.
    pub const NONE: Self =
        Self { asker: 0, begun: Instant(0), until: Instant(0), next: Instant(0) };
}

/// What the driver keeps for a process whose transaction is announced; one per process.
#[derive(Clone, Copy)]
pub struct Backend {
    /// The transaction, from its announcement to its end.
    pub gid: Option<Gid>,
    /// It may, and must, be committed: write the commit record.
    pub commit: bool,
    /// It does that: no pause was in the way.
    pub commits: bool,
    /// What the client is to be told.
    pub outcome: Option<Outcome>,
    /// Its outcome is decided by others.
    pub gave_up: bool,
    /// Set when it lost a conflict here: against this transaction.
    pub lost_to: Option<Gid>,
    /// What that wanted.
    pub lost_over: Option<Contested>,
    /// What it lost was the name of a user's transaction.
    pub lost_name: bool,
    /// What the transaction does to a user's: it takes the name in the step that announces it.
    pub operation: Option<Operation>,
    /// Why it could not.
    pub obstacle: Option<Obstacle>,
    /// Wants to be woken when the node's state changes.
    pub waits: bool,
    /// A node that waits for a lock to apply it, for how many microseconds it does, and when it has said so.
    pub lock_wait: Option<(NodeId, u64, Instant)>,
    /// The process with this pid waits for users of tables before a schema change of another node.
    pub outwaits: i32,
    /// A process waits for its sessions on other nodes.
    pub awaits_sessions: Option<(SessionsWait, Errand)>,
    /// The process with this pid works for the cluster, and passes proxies.
    pub of_nodes: i32,
    /// The process with this pid is a session of another node.
    pub opened_by: Option<(i32, Opener)>,
    /// The process with this pid has executed LISTEN in this database.
    pub listens: (i32, u32),
    /// The process with this pid, in this database, has been allowed to write messages into the log because everybody was.
    pub emits: (i32, u32),
    /// The process with this pid has been let into this database as a client. Its first commit takes that back.
    pub admitted: (i32, u32),
    /// It is one of the announcements that are under way.
    pub under_way: bool,
    /// Since when.
    pub departed: Instant,
    /// How soon this process commits again.
    pub rhythm: Rhythm,
    /// It goes with another process' transaction.
    pub follows: Option<Follower>,
    /// It is one of a group whose commit is told, or whose record is written by now, and nobody here sees it yet.
    pub hidden: bool,
    /// The transaction's number in this server, and the tables that it changes, once it wants to be announced.
    pub changes: Option<(u32, u64)>,
    /// The tables that it has locked, if it may go with others that a crash leaves prepared.
    pub locked: Option<Locked>,
    /// It reads, and waits for what is promised. This is among that: the end of no other one lets it go on.
    pub reads: Option<Awaited>,
}

/// A transaction that a reader waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Awaited {
    /// It has this name here.
    Named(Gid),
    /// A transaction of this process, committed together with others, has this number.
    Hidden(ProcNo, u32),
}

/// A few tables; the other places are 0.
#[derive(Clone, Copy, Debug)]
pub struct Locked([u32; Self::MOST]);

impl Locked {
    /// As many as a crash may leave locked for one announcement.
    pub const MOST: usize = 32;

    /// `None` if they are too many.
    pub fn new(tables: &[u32]) -> Option<Self> {
        let mut few = Self([0; Self::MOST]);
        few.0.get_mut(..tables.len())?.copy_from_slice(tables);
        Some(few)
    }

    /// Their oids.
    pub fn tables(self) -> impl Iterator<Item = u32> {
        self.0.into_iter().filter(|table| *table != 0)
    }
}

/// Who has opened a session on this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Opener {
    /// Its node.
    pub node: NodeId,
    /// Its pid there.
    pub pid: i32,
}

/// What the sessions of a process do on other nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Errand {
    /// A query, or the wait for users of tables (specs/adr/0311).
    Query,
    /// Their part of a statement CONCURRENTLY, since then (specs/adr/0310).
    Step(Instant),
}

/// A transaction that goes with another process', which speaks for both (specs/adr/0008).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Follower {
    /// It waits with its leader.
    Gathers {
        /// The leader's process.
        leader: ProcNo,
        /// Its own number.
        xid: u32,
    },
    /// It is announced, or about to be, under the leader's name.
    Announced {
        /// The leader's process.
        leader: ProcNo,
        /// The name, once there is one.
        gid: Option<Gid>,
    },
    /// Nothing became of that, under this name if there was one: its own process speaks for it.
    Alone(Option<Gid>),
    /// Its commit record is written.
    Committed(Gid),
    /// Others decide what becomes of it.
    Unknown(Gid),
}

impl Follower {
    /// Whether this process speaks for it now.
    fn is_led_by(self, process: ProcNo) -> bool {
        matches!(self, Self::Gathers { leader, .. } | Self::Announced { leader, .. } if leader == process)
    }

    /// The name under which it is announced.
    const fn gid(self) -> Option<Gid> {
        match self {
            Self::Announced { gid, .. } => gid,
            Self::Committed(gid) | Self::Unknown(gid) => Some(gid),
            Self::Gathers { .. } | Self::Alone(_) => None,
        }
    }
}

impl Backend {
    /// The name under which the transaction of this process is announced.
    pub fn announced(&self) -> Option<Gid> {
        self.gid.or_else(|| self.follows?.gid())
    }

    /// Nothing announced.
    pub const FREE: Self = Self {
        gid: None,
        commit: false,
        commits: false,
        outcome: None,
        gave_up: false,
        lost_to: None,
        lost_over: None,
        lost_name: false,
        operation: None,
        obstacle: None,
        waits: false,
        lock_wait: None,
        outwaits: 0,
        awaits_sessions: None,
        of_nodes: 0,
        opened_by: None,
        listens: (0, 0),
        emits: (0, 0),
        admitted: (0, 0),
        under_way: false,
        departed: Instant(0),
        rhythm: Rhythm::NONE,
        follows: None,
        hidden: false,
        changes: None,
        locked: None,
        reads: None,
    };
}

/// What the driver keeps for another node's transaction that a process here has.
#[derive(Clone, Copy)]
pub struct Note {
    /// The process that has it, an apply worker in most cases.
    pub worker: ProcNo,
    /// Whether that process carries the decision out: nobody else may.
    pub taken: bool,
    /// Set when it lost a conflict here: against this transaction of this node.
    pub lost_to: Option<Gid>,
    /// What it waited for then.
    pub lost_over: Option<Contested>,
    /// That process keeps it open, or has committed it and that is not durable: the promise, or
    /// the commit's need of it, is in the log from here on. 0 otherwise.
    pub open: u64,
    /// It is committed and seen, and durable when the log is flushed up to here. 0 otherwise. Any
    /// process may note it as finished then.
    pub seen: u64,
    /// Its origin has said that nobody waits to hear of its commit here.
    pub unawaited: bool,
    /// When its origin said last that it is undecided.
    pub undecided: Instant,
    /// Its number in this server, and the rows that it changes, once it may be promised.
    pub changes: Option<(u32, Reach)>,
    /// From then on: whether its commit changes the schema.
    pub changes_schema: bool,
}

impl Note {
    /// This process has it, and nothing is known of it yet.
    pub const fn of(worker: ProcNo) -> Self {
        Self {
            worker,
            taken: false,
            lost_to: None,
            lost_over: None,
            open: 0,
            seen: 0,
            unawaited: false,
            undecided: Instant(0),
            changes: None,
            changes_schema: false,
        }
    }
}

/// Messages of generations that wait for a process or for the disk.
const MAX_DEFERRED: usize = 64;

/// What a step left to `mtm-campaigner`.
#[derive(Clone, Copy)]
pub struct Deferred {
    /// Up to here records are durable.
    pub durable: Token,
    /// The newest record that is not durable.
    pub persist: Option<(Token, generations::Record)>,
    /// Messages, each with what must be durable before.
    pub messages: [Option<(NodeSet, generations::Message, Option<Token>)>; MAX_DEFERRED],
    /// The node became ONLINE, or must recover: receivers and waiting processes look again.
    pub recovery: Option<(GenNum, NodeSet)>,
}

impl Deferred {
    pub(super) const NONE: Self =
        Self { durable: Token(0), persist: None, messages: [None; MAX_DEFERRED], recovery: None };

    /// Keeps a message for the campaigner. One that finds no place is lost like any other:
    /// whoever waits for it asks again.
    pub fn push(&mut self, to: NodeSet, message: generations::Message, after: Option<Token>) {
        if let Some(place) = self.messages.iter_mut().find(|place| place.is_none()) {
            *place = Some((to, message, after));
        }
    }
}

/// Slots of processes.
pub type Processes = SmallVec<ProcNo, 32>;

/// The machine and what its driver notes, under their lock.
pub struct NodeState {
    pub(super) core: &'static mut Option<Core>,
    pub(super) slots: &'static mut [Slot<Entry>],
    pub(super) users: &'static mut [Slot<User>],
    /// By process.
    pub backends: &'static mut [Backend],
    /// Those of them that commit or wait to read: of hundreds, a few.
    pub(super) busy: &'static mut PlaceSet,
    /// The first refusal that came, by process as `backends`: apart from them, for it is large.
    pub refusals: &'static mut [Option<RefusalCopy>],
    /// By process, too.
    pub applications: &'static mut [Applications],
    /// Also of those that have ended.
    pub recent: &'static mut Recent,
    /// By transaction.
    pub notes: Table<'static, Note>,
    /// For the campaigner.
    pub deferred: &'static mut Deferred,
    /// The pause of commits, if there is one.
    pub pause: &'static mut Pause,
    /// Who is announced together.
    pub groups: &'static mut Groups,
}

impl NodeState {
    /// The machine; `None` until the campaigner has read the durable state.
    pub fn node(&mut self) -> Option<Node<'_>> {
        self.core.as_mut().map(|core| Node::new(core, self.slots))
    }

    /// How far another node's transaction is here, if there is one of this name.
    pub fn participant(&mut self, gid: &Gid) -> Option<ParticipantState> {
        match self.node()?.transaction(gid)?.role {
            Role::Peer(peer) => Some(peer.state()),
            Role::Own(_) => None,
        }
    }

    /// Gives the machine its first state.
    pub fn begin(&mut self, core: Core) {
        self.slots.fill(Slot::FREE);
        self.users.fill(Slot::FREE);
        *self.deferred = Deferred::NONE;
        *self.core = Some(core);
    }

    /// Takes the machine away: the node has left its cluster.
    pub fn end(&mut self) {
        *self.core = None;
    }

    /// Users' two-phase transactions.
    pub fn users(&mut self) -> Users<'_> {
        Users::new(self.users)
    }

    /// The operation of this transaction, if it is one on a user's, has ended here.
    pub fn end_operation(&mut self, gid: &Gid, outcome: Decree) {
        let mut users = self.users();
        if let Some(operation) = users.operation_of(gid) {
            users.end(*gid, &operation, outcome);
        }
    }

    /// The processes that commit or wait to read.
    pub fn busy(&self) -> impl Iterator<Item = (ProcNo, &Backend)> {
        self.busy.iter().map(|at| (at as ProcNo, &self.backends[at]))
    }

    /// Those of them that are such.
    fn busy_where(&self, is_one: impl Fn(&Backend) -> bool) -> Processes {
        self.busy().filter(|(_, backend)| is_one(backend)).map(|(at, _)| at).collect()
    }

    /// After this process has changed its place.
    fn note_busy(&mut self) {
        let (at, mine) = (proc::my_procno() as usize, self.mine());
        let is_busy = mine.reads.is_some() || mine.gid.is_some() || mine.changes.is_some();
        if is_busy { self.busy.insert(at) } else { self.busy.remove(at) }
    }

    /// The process that announced this transaction.
    pub fn backend_of(&mut self, gid: &Gid) -> Option<(ProcNo, &mut Backend)> {
        let (at, _) = self.busy().find(|(_, b)| b.gid == Some(*gid))?;
        Some((at, &mut self.backends[at as usize]))
    }

    /// Transactions of other nodes that these processes keep open, as good as prepared; and those that are `prepared` under these
    /// numbers.
    pub fn promised_with(&self, procs: &[ProcNo], prepared: &[u32]) -> Vec<Gid> {
        let is_one = |note: &Note| match note.open {
            0 => note.changes.is_some_and(|(number, _)| prepared.contains(&number)),
            _ => procs.contains(&note.worker),
        };
        self.notes.iter().filter(|(_, note)| is_one(note)).map(|(gid, _)| *gid).collect()
    }

    /// Keeps why a member refuses the transaction of this process.
    pub fn refuse(&mut self, gid: &Gid, refusal: &RefusalCopy) {
        if let Some((procno, _)) = self.backend_of(gid) {
            self.refusals[procno as usize].get_or_insert(*refusal);
        }
    }

    /// The living processes whose `mark` has their pid and this database.
    pub fn marked(&self, database: u32, mark: impl Fn(&Backend) -> (i32, u32)) -> Vec<i32> {
        let goes_on = |(at, (pid, of))| (of == database && proc::lives(at, pid)).then_some(pid);
        (0..).zip(self.backends.iter().map(mark)).filter_map(goes_on).collect()
    }

    /// Frees this process' place, or takes it for a transaction.
    pub fn occupy(&mut self, gid: Option<Gid>) {
        let at = proc::my_procno() as usize;
        let Backend {
            under_way,
            departed,
            rhythm,
            listens,
            emits,
            of_nodes,
            opened_by,
            changes,
            ..
        } = self.backends[at];
        let changes = changes.filter(|_| gid.is_some());
        if under_way && gid.is_none() {
            self.groups.decided(proc::now());
        }
        let under_way = under_way && gid.is_some();
        self.backends[at] = Backend {
            gid,
            under_way,
            departed,
            rhythm,
            listens,
            emits,
            of_nodes,
            opened_by,
            changes,
            ..Backend::FREE
        };
        self.refusals[at] = None;
        self.note_busy();
        if let Some(gid) = gid {
            self.applications[at] = Applications::of(&xact::application_name());
            self.remember(gid);
        }
    }

    /// This process announces a transaction. A group has an application if all its members have the same.
    fn remember(&mut self, gid: Gid) {
        let of = |process: ProcNo| self.applications[process as usize].own;
        let own = of(proc::my_procno());
        let led = self.led_by(proc::my_procno());
        let is_common = led.iter().all(|one| of(*one).as_str() == own.as_str());
        self.recent.note_application(gid, if is_common { own } else { Text::new("") });
        let numbers = led.iter().filter_map(|one| Some(self.backends[*one as usize].changes?.0));
        for number in numbers.chain(xact::full_xid().map(LocalXid::short)) {
            self.recent.note_name(number, gid);
        }
    }

    /// This process has lost against a transaction that has ended, and waits to be told whose that was.
    pub fn asks_whose(&mut self, gid: Gid) {
        let mine = &mut self.applications[proc::my_procno() as usize];
        (mine.winner, mine.ended_winner) = (None, Some(gid));
    }

    /// Tells those that have lost against this transaction whose it is. Returns whom to wake.
    pub fn name_winner(&mut self, gid: &Gid, application: &str) -> Vec<ProcNo> {
        let mut losers = Vec::new();
        for (at, backend) in self.backends.iter().enumerate() {
            if backend.lost_to.or(self.applications[at].ended_winner) == Some(*gid) {
                self.applications[at].winner = Some(Text::new(application));
                losers.push(at as ProcNo);
            }
        }
        losers
    }

    /// This process' transaction wants to be announced. The oldest of those that gather leads: the others become its
    /// subtransactions, and the server takes none of these for older than its parent.
    pub fn arrive(
        &mut self,
        xid: u32,
        tables: u64,
        locked: Option<Locked>,
        now: Instant,
    ) -> Arrival {
        self.mine().locked = locked;
        self.mine().changes = Some((xid, tables));
        self.mine().follows = None;
        self.note_busy();
        let me = proc::my_procno();
        self.groups.returns(me, &mut self.backends[me as usize].rhythm, now);
        self.mine().departed = now;
        let arrival = self.groups.arrive(me, now);
        // Another one may announce it. Who does so himself gives the name then.
        if !matches!(arrival, Arrival::Alone) {
            self.applications[me as usize] = Applications::of(&xact::application_name());
        }
        match arrival {
            Arrival::Alone => self.mine().under_way = true,
            Arrival::Leads => {}
            Arrival::Follows(leader) => match self.backends[leader as usize].changes {
                Some((its, _)) if xid.wrapping_sub(its).cast_signed() < 0 => {
                    self.take_lead(leader, its);
                    return Arrival::Leads;
                }
                _ => self.mine().follows = Some(Follower::Gathers { leader, xid }),
            },
        }
        arrival
    }

    /// Those who gather with process `from` do so with this one; so does that, whose transaction is `xid`.
    fn take_lead(&mut self, from: ProcNo, xid: u32) {
        let me = proc::my_procno();
        self.groups.hand_over(from, me);
        for at in self.led_by(from) {
            if let Some(Follower::Gathers { leader, .. }) = &mut self.backends[at as usize].follows
            {
                *leader = me;
            }
        }
        self.backends[from as usize].follows = Some(Follower::Gathers { leader: me, xid });
    }

    /// Numbers of the transactions that go with this process'; `None` while they still gather.
    pub fn leave(&mut self) -> Option<Vec<u32>> {
        let me = proc::my_procno();
        if !self.groups.leave(me, proc::now()) {
            return None;
        }
        self.mine().under_way = true;
        self.mine().departed = proc::now();
        let led = self.led_by(me);
        let gathers = |at: ProcNo| {
            let follows = &mut self.backends[at as usize].follows;
            let Some(Follower::Gathers { xid, .. }) = *follows else { return None };
            *follows = Some(Follower::Announced { leader: me, gid: None });
            Some(xid)
        };
        Some(led.into_iter().filter_map(gathers).collect())
    }

    /// This process' transaction does not wait with its leader any more, if it does.
    pub fn step_out(&mut self) -> bool {
        let Some(Follower::Gathers { leader, .. }) = self.mine().follows else { return false };
        self.mine().follows = None;
        self.groups.step_out(leader);
        true
    }

    /// Tells those for whom this process speaks what became of them; it does so no more. Returns whom
    /// to wake.
    pub fn release(&mut self, fate: Follower) -> Processes {
        self.groups.disperse(proc::my_procno());
        self.each_led(|backend| backend.follows = Some(fate))
    }

    /// Those for whom this process speaks are announced under this name.
    pub fn name_followers(&mut self, gid: Gid) {
        let follows = Follower::Announced { leader: proc::my_procno(), gid: Some(gid) };
        self.each_led(|backend| backend.follows = Some(follows));
    }

    fn led_by(&self, leader: ProcNo) -> Processes {
        self.busy_where(|b| b.follows.is_some_and(|follows| follows.is_led_by(leader)))
    }

    /// Runs `body` with each one for whom this process speaks, and returns them.
    pub fn each_led(&mut self, mut body: impl FnMut(&mut Backend)) -> Processes {
        let led = self.led_by(proc::my_procno());
        led.iter().for_each(|at| body(&mut self.backends[*at as usize]));
        led
    }

    /// Processes whose transactions are announced under this name by others.
    pub fn followers_of(&self, gid: Gid) -> impl Iterator<Item = ProcNo> + use<> {
        self.busy_where(|b| b.follows.and_then(Follower::gid) == Some(gid)).into_iter()
    }

    /// The commit of this transaction is decided: its sessions may soon commit again.
    pub fn expect_again(&mut self, gid: Gid) {
        let Some((leader, backend)) = self.backend_of(&gid).filter(|(_, b)| b.under_way) else {
            return;
        };
        let now = proc::now();
        let took_us = now.since(backend.departed);
        for at in self.followers_of(gid).chain([leader]) {
            self.groups.committed(at, &mut self.backends[at as usize].rhythm, took_us, now);
        }
    }

    /// The commit of this transaction is told. If it is a group, readers wait for each of its members from here on.
    pub fn hide_group(&mut self, gid: Gid) {
        let mut is_group = false;
        for at in self.followers_of(gid) {
            (self.backends[at as usize].hidden, is_group) = (true, true);
        }
        if is_group && let Some((_, leader)) = self.backend_of(&gid) {
            leader.hidden = true;
        }
    }

    /// Whether this process reads, and whose end is to wake it.
    pub fn read(&mut self, after: Option<Awaited>) {
        if core::mem::replace(&mut self.mine().reads, after).is_some() != after.is_some() {
            self.note_busy();
        }
    }

    /// Readers who are to be woken at the end of such a transaction.
    pub fn readers(&self, is_it: impl Fn(Awaited) -> bool) -> impl Iterator<Item = ProcNo> {
        self.busy().filter(move |(_, b)| b.reads.is_some_and(&is_it)).map(|(at, _)| at)
    }

    /// This process' place.
    pub fn mine(&mut self) -> &mut Backend {
        &mut self.backends[proc::my_procno() as usize]
    }
}
