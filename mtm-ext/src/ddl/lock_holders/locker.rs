//! A transaction locks tables on all nodes (specs/adr/0315).
//!
//! Of those whose modes exclude each other only one node at a time asks for a table. Its proxies take the locks on the
//! other nodes; the statement takes those of this node afterwards, as on one server.

use super::dependents::Object;
use super::links::{self, Links};
use super::orders::{Answer, Kind, Lock, MOST_TABLES, Order};
use super::table_names::Place;
use super::targets::Target;
use super::unreached::Unreached;
use super::{expire, serves};
use crate::pg::callbacks::{Got, Policy, callbacks};
use crate::pg::{lockwait, proc, shmem, timeouts};
use crate::report;
use crate::transaction::snapshot::has_short_lock_timeout;
use core::cell::{Cell, RefCell};
use mtm_core::{Gid, NodeId};
use mtm_node::lock_manager::{Awaiting, Locker, Purpose, Row, Strength, Used};
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys;
use std::collections::HashMap;

/// How often to look at all proxies, and who is still a member, in microseconds.
const LOOK_US: u64 = 50_000;
/// For so long a transaction's end waits until its tables are free elsewhere.
const RELEASE_US: u64 = 250_000;

/// What the proxies were told to lock for a statement.
struct Statement {
    number: u64,
    part: pg_sys::SubTransactionId,
    objects: Vec<Object>,
    /// What it has locked for [`Need::Exclusion`].
    relied_on: Vec<Target>,
}

/// A lock of the proxies.
struct Held {
    /// That of the statement that has asked.
    number: u64,
    need: Need,
    place: Place,
}

/// What locks are taken for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// A schema change, which takes them again where it is applied. Without a proxy the votes decide.
    Change,
    /// `LOCK TABLE`, of which the votes know nothing: every member must have a proxy.
    Exclusion,
    /// The same again before the commit, since a member has been without one.
    Renewal,
}

thread_local! {
    static LINKS: RefCell<Links> = RefCell::default();
    /// Those of the running transaction.
    static STATEMENTS: RefCell<Vec<Statement>> = const { RefCell::new(Vec::new()) };
    /// How its proxies have each object.
    static HELD: RefCell<HashMap<Object, Vec<Held>>> = RefCell::default();
    /// The number of this process' last statement that has asked.
    static NUMBER: Cell<u64> = const { Cell::new(0) };
    /// That of the last one that has taken the locks of earlier ones again.
    static RENEWED: Cell<u64> = const { Cell::new(0) };
    /// Whether the running transaction is a locker.
    static LOCKS: Cell<bool> = const { Cell::new(false) };
    /// Whether the proxies' last locks are tentative.
    static TENTATIVE: Cell<bool> = const { Cell::new(false) };
    /// Whether they are about to release all.
    static RELEASES: Cell<bool> = const { Cell::new(false) };
}

fn me() -> usize {
    proc::my_procno() as usize
}

fn send(order: &Order) {
    LINKS.with_borrow_mut(|links| links.send(order));
}

/// Whether this session's locks of tables hold on other nodes.
pub(super) fn is_on() -> bool {
    LOCKS.get() || (callbacks().locks_rows)()
}

/// Locks these on the other nodes. An ERROR if that cannot be, as the server's own.
pub(super) fn lock(mut targets: Vec<Target>, policy: Policy, need: Need) {
    targets.retain(|target| need == Need::Renewal || !is_held(target, need));
    if targets.is_empty() {
        return;
    }
    let places: Vec<_> = targets.iter().map(|target| (target.place.clone(), target.kind)).collect();
    let (used, begun) = (used(&targets), proc::now());
    let (mut in_vain_us, mut unreached) = (0, Unreached::default());
    LOCKS.set(true);
    loop {
        let (had, number) = ((callbacks().rows_locked)(), NUMBER.get() + 1);
        NUMBER.set(number);
        // SAFETY: reads the state of this process' transaction.
        let part = unsafe { pg_sys::GetCurrentSubTransactionId() };
        let objects = targets.iter().map(|target| target.object).collect();
        let relied_on = if need == Need::Exclusion { targets.clone() } else { Vec::new() };
        STATEMENTS.with_borrow_mut(|all| all.push(Statement { number, part, objects, relied_on }));
        let members = shmem::other_members();
        let (ticket, since) = shmem::row_locks(|locks| {
            locks.begin_statement(
                me(),
                targets.iter().map(|target| target.object.1.to_u32()),
                used,
                begun,
            );
            locks.begin_locking(me(), members)
        });
        exclude_lockers(&targets, policy, need);
        // Not before that wait: proxies end when they are idle.
        connect(number);
        let goes_first = shmem::row_locks(|locks| {
            locks.await_proxies(me(), Some(since));
            locks.goes_first(me())
        });
        TENTATIVE.set(true);
        let locker = Locker { ticket, steps_back: used == Used::Not, goes_first };
        let (waits, is_impatient) = (policy == Policy::Wait, has_short_lock_timeout());
        let has_all = places.chunks(MOST_TABLES).all(|some| {
            send(&Order::Lock(Lock { locker, number, waits, is_impatient, places: some.to_vec() }));
            await_answers(&mut in_vain_us, &some[0].0, need)
        });
        shmem::row_locks(|locks| locks.await_proxies(me(), None));
        let without = (has_all && need != Need::Change).then(|| without_proxy(number)).flatten();
        if has_all && without.is_none() {
            return HELD.with_borrow_mut(|held| {
                for target in targets.iter().filter(|target| target.kind != Kind::Users) {
                    held.entry(target.object).or_default().push(Held {
                        number,
                        need,
                        place: target.place.clone(),
                    });
                }
            });
        }
        release(|statement| statement.number == number);
        (callbacks().free_rows)(had);
        if let Some(node) = without {
            let failure = LINKS.with_borrow_mut(|links| links.failure(node));
            unreached.pause(node, &failure, !waits && need == Need::Exclusion);
        }
    }
}

/// Starts the proxies that the statement with this number lacks.
fn connect(number: u64) {
    let members = shmem::other_members();
    // Searches for deadlocks must come to a node that has returned meanwhile, too.
    shmem::row_locks(|locks| locks.begin_locking(me(), members));
    for node in LINKS.with_borrow_mut(|links| links.missing(members)) {
        let link = links::connect(node, number);
        LINKS.with_borrow_mut(|links| links.add(node, link));
    }
}

/// A member that does not have the locks of the statement with this number.
fn without_proxy(number: u64) -> Option<NodeId> {
    let members = shmem::other_members();
    LINKS.with_borrow_mut(|links| links.lacking(members, number)).iter().next()
}

/// The number of the statement since which every member must have had a proxy, if there is a `LOCK TABLE`.
fn relied_since() -> Option<u64> {
    let first =
        |all: &Vec<Statement>| Some(all.iter().find(|one| !one.relied_on.is_empty())?.number);
    Some(STATEMENTS.with_borrow(first)?.max(RENEWED.get()))
}

/// Whether the running transaction has locks of which the votes know nothing.
pub(crate) fn relies_on_proxies() -> bool {
    relied_since().is_some()
}

/// Before the members are asked to commit. Where a proxy has ended, or a node has come, somebody may have read a table past
/// `LOCK TABLE`. If he has written to it he still has it there, for he cannot commit before this transaction ends.
pub(crate) fn renew_lost_locks() {
    if relied_since().and_then(without_proxy).is_some() {
        renew_locks();
    }
}

/// The same before they are asked again. Proxies that are there may have left their locks to who has applied the first try.
pub(crate) fn renew_locks() {
    if relies_on_proxies() {
        let targets = STATEMENTS
            .with_borrow(|all| all.iter().flat_map(|one| one.relied_on.clone()).collect());
        lock(targets, Policy::Ask, Need::Renewal);
        RENEWED.set(NUMBER.get());
        statement_ended();
    }
}

/// What this transaction has done with them, by its locks on this node.
fn used(targets: &[Target]) -> Used {
    let is_had =
        |mode: &u32| targets.iter().any(|one| lockwait::holds(one.object, mode.cast_signed()));
    match (1..=pg_sys::AccessExclusiveLock).rfind(is_had) {
        None => Used::Not,
        Some(pg_sys::AccessShareLock | pg_sys::RowShareLock) => Used::Read,
        Some(_) => Used::Written,
    }
}

/// Whether the proxies keep everybody out whom this lock would. Those of a schema change may be missing.
fn is_held(target: &Target, need: Need) -> bool {
    HELD.with_borrow(|held| {
        // They have found nothing under a name that it has lost during the wait.
        let is_sure = |Held { need, place, .. }: &Held| {
            *need == Need::Exclusion
                && (&place.schema, &place.name) == (&target.place.schema, &target.place.name)
        };
        let modes = held.get(&target.object).into_iter().flatten();
        let modes = modes.filter(|had| need == Need::Change || is_sure(had));
        let kept_out =
            modes.fold(0, |all, had| all | lockwait::conflicts_of(had.place.mode.into()));
        lockwait::conflicts_of(target.mode()) & !kept_out == 0
    })
}

/// Waits for the lockers of other nodes that are in the way.
fn exclude_lockers(targets: &[Target], policy: Policy, need: Need) {
    for Target { place, line, .. } in targets {
        if line.is_some_and(|line| stand_in_line(line, strength(place.mode), policy) == Got::Busy) {
            refuse(place, need);
        }
    }
}

/// Asks for the row of this name, which stands for a table or another object.
pub(super) fn stand_in_line(name: u64, strength: Strength, policy: Policy) -> Got {
    let got = (callbacks().lock_row)(Row::whole(name), (strength, Purpose::Hold), policy);
    if got == Got::Asked {
        // No lock of the server would wait for the end of a GRANT here.
        super::new_names::await_schema_changes();
    }
    got
}

/// How tables are locked, in the words for rows: which locks exclude each other is the same.
const fn strength(mode: u8) -> Strength {
    match mode as u32 {
        pg_sys::ShareLock => Strength::Share,
        pg_sys::ShareUpdateExclusiveLock | pg_sys::ShareRowExclusiveLock => Strength::NoKeyUpdate,
        _ => Strength::Update,
    }
}

/// Until all proxies have their locks; `false` if this locker is to step back. As on one server, `lock_timeout` is for each
/// lock; but it counts the waits that were given up so, or there might be no end.
fn await_answers(in_vain_us: &mut u64, first: &Place, need: Need) -> bool {
    let mut search = proc::now().plus_us(timeouts::deadlock_us());
    loop {
        let members = shmem::other_members();
        let (next, refusal) = LINKS.with_borrow_mut(|links| (links.next(members), links.refusal()));
        match refusal {
            Some(Answer::Deadlock) => report::deadlock(),
            Some(_) if need == Need::Renewal => refuse_renewal(),
            Some(_) => refuse(first, need),
            None => {}
        }
        let Some((_, interest)) = next else { return true };
        let (now, waiting) = (proc::now(), LINKS.with_borrow(Links::waiting));
        // Waits for somebody's lock count, not those for answers.
        let waited = *in_vain_us + waiting.map_or(0, |(since, _)| now.since(since));
        match shmem::row_locks(|locks| locks.awaiting(me())) {
            Awaiting::Deadlock => report::deadlock(),
            Awaiting::StepsBack => {
                *in_vain_us = waited;
                return false;
            }
            Awaiting::Waits => {}
        }
        let left =
            waiting.and_then(|_| timeouts::lock_us()).map(|limit| limit.saturating_sub(waited));
        if let (Some((_, node)), Some(0)) = (waiting, left) {
            expire(node);
        }
        if !serves() {
            (callbacks().refuse_unless_online)();
        }
        if now >= search {
            search = now.plus_us(timeouts::deadlock_us());
            (callbacks().search_users)();
        }
        let us = left.unwrap_or(LOOK_US).min(LOOK_US).min(search.since(now));
        proc::wait_for_lock(waiting.map(|_| proc::Locked::Table), Some(interest), us);
        proc::check_interrupts();
    }
}

/// The server's answer to NOWAIT. Of the schema changes only ALL IN TABLESPACE has that word, with a code of its own.
fn refuse(table: &Place, need: Need) -> ! {
    report::error(
        match need {
            Need::Change => PgSqlErrorCode::ERRCODE_OBJECT_IN_USE,
            Need::Exclusion | Need::Renewal => PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
        },
        format!("could not obtain lock on relation \"{}\"", String::from_utf8_lossy(&table.name)),
        "A transaction of another node has locked it.",
        "",
    )
}

fn refuse_renewal() -> ! {
    report::error(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "could not serialize access: another node may have used a table that this transaction has locked",
        "That node has returned since LOCK TABLE, or the session that had the lock there was ended.",
        "Try the transaction again.",
    )
}

/// For [`release_after`].
pub(super) fn last_number() -> u64 {
    NUMBER.get()
}

/// Releases what the proxies have locked since.
pub(super) fn release_after(last: u64) {
    release(|statement| statement.number > last);
}

/// Releases the locks of the first such statement, and of those after it.
fn release(is_first: impl Fn(&Statement) -> bool) {
    let gone =
        STATEMENTS.with_borrow_mut(|all| Some(all.split_off(all.iter().position(is_first)?)));
    let Some(gone) = gone else { return };
    let from = gone[0].number;
    HELD.with_borrow_mut(|held| {
        for object in gone.iter().flat_map(|statement| &statement.objects) {
            held.entry(*object).or_default().retain(|had| had.number < from);
        }
    });
    shmem::row_locks(|locks| {
        locks.await_proxies(me(), None);
        locks.end_statement(me());
    });
    send(&Order::Release(from));
    await_release();
}

/// Whoever hears of it next finds the tables free, also with NOWAIT. Raises no ERROR.
fn await_release() {
    let (until, members) = (proc::now().plus_us(RELEASE_US), shmem::other_members());
    while let Some((_, interest)) = LINKS.with_borrow_mut(|links| links.next(members)) {
        if proc::now() >= until {
            return;
        }
        proc::is_ready_within(interest, until.since(proc::now()));
    }
}

/// A statement of this session's user has run.
pub(in crate::ddl) fn statement_ended() {
    if TENTATIVE.replace(false) {
        shmem::row_locks(|locks| locks.end_statement(me()));
        send(&Order::Firm);
    }
}

/// A subtransaction is rolled back. Those that began later were parts of it.
pub(crate) fn part_rolled_back(part: pg_sys::SubTransactionId) {
    if LOCKS.get() {
        release(|statement| statement.part >= part);
    }
}

/// The running transaction is about to be announced under this name. An ERROR if the members have changed since it has
/// looked for lost locks: it may wait for nothing now.
pub(crate) fn commits(gid: Gid) {
    if LOCKS.get() {
        if relied_since().and_then(without_proxy).is_some() {
            refuse_renewal();
        }
        send(&Order::Commits(gid));
    }
}

/// It has ended, or is prepared.
pub(crate) fn transaction_ended() {
    if LOCKS.replace(false) {
        STATEMENTS.take();
        HELD.take();
        shmem::row_locks(|locks| locks.end_locking(me()));
        send(&Order::Release(0));
        if TENTATIVE.replace(false) {
            // Its proxies may still wait for the next locker, whose server would take that for a deadlock.
            await_release();
        }
        LINKS.with_borrow_mut(Links::rest);
        RELEASES.set(true);
    }
}

/// After that, when this server has released its locks.
pub(crate) fn locks_released() {
    if RELEASES.replace(false) {
        await_release();
    }
}
