//! A proxy: the session that has tables locked on this node for a transaction of another one (specs/adr/0315).
//!
//! Its locks are those of a session. So it is in no transaction while it has them, and keeps no row from being removed.

use super::dependents::{Object, relation};
use super::orders::{Answer, Kind, Lock, Order};
use super::sessions::IDLE_US;
use super::table_names::Place;
use super::{object_names, on_peer};
use crate::locks::proxies;
use crate::pg::callbacks::callbacks;
use crate::pg::conn::MARK;
use crate::pg::{bgworker, lockwait, pipe, proc, session, shmem, sys, xact};
use core::cell::OnceCell;
use core::panic::AssertUnwindSafe;
use mtm_core::Instant;
use mtm_node::lock_manager::{Proxy, table_bit};
use mtm_node::reach::{Reach, Reads};
use pgrx::pg_sys;
use pgrx::pg_sys::BackendState::{STATE_IDLE, STATE_IDLEINTRANSACTION, STATE_RUNNING};
use std::ffi::{CStr, CString};

/// So long NOWAIT waits all the same, in microseconds: what a client has just committed elsewhere ends here later.
const GRACE_US: u64 = 200_000;
/// How often who waits for a lock looks whether the locker still wants it, in milliseconds.
const LOOK_MS: i32 = 10;
/// For so long it looks out for its heir, who is about to ask for a lock. After that `mtm-resolver` lets him through.
const HEIR_US: u64 = 1_000;
/// With fewer free connections it ends when it has had no lock for so long.
const SPARE_CONNECTIONS: usize = 10;
const CROWDED_US: u64 = 500_000;

/// A lock, with the number of the statement that wants it.
#[derive(Clone, Copy)]
struct Held {
    number: u64,
    object: Object,
    mode: i32,
    went_first: bool,
}

fn me() -> usize {
    proc::my_procno() as usize
}

fn with_proxy<R>(body: impl FnOnce(&mut Proxy) -> R) -> Option<R> {
    shmem::row_locks(|locks| locks.proxy(me()).map(body))
}

/// What `pg_stat_activity` shows: the same as of a client that does this.
fn report(state: pg_sys::BackendState::Type) {
    let text = with_proxy(|proxy| proxy.locker.ticket.node).and_then(|node| {
        CString::new(format!("{MARK}locks for a transaction of node {node}")).ok()
    });
    // SAFETY: a C string, which is copied; null leaves the last one.
    unsafe {
        pg_sys::pgstat_report_activity(
            state,
            text.as_deref().map_or(core::ptr::null(), CStr::as_ptr),
        )
    };
}

fn end() {
    shmem::row_locks(|locks| locks.end_proxy(me()));
}

/// Does what its locker says, until that goes. Outside a transaction.
pub(crate) fn serve() {
    session::leave_last_connections();
    crate::pg::node_sessions::set_passing(false);
    pipe::with_exit_hook(
        || {
            pipe::begin();
            obey();
            // Others know this process as one that uses no table.
            proc::terminate(proc::my_procno());
            proc::check_interrupts();
        },
        exit,
    );
}

/// The server releases such locks only when it rolls a transaction back, and here is none.
fn exit() {
    // SAFETY: what a rollback does with this process' locks.
    unsafe {
        pg_sys::LockErrorCleanup();
        pg_sys::LockReleaseSession(pg_sys::DEFAULT_LOCKMETHOD as pg_sys::LOCKMETHODID);
    }
    end();
}

fn obey() {
    let (mut held, mut bytes) = (Vec::new(), Vec::new());
    let begun = proc::now();
    let mut busy = begun;
    loop {
        // A cancel would release the locks behind the locker's back.
        proc::hold_cancel();
        proc::check_interrupts();
        match pipe::receive_now(&mut bytes) {
            pipe::Received::Message => match Order::decode(&bytes) {
                Ok(order) => carry_out(&order, &mut held),
                Err(error) => pgrx::error!("malformed order for a proxy: {error}"),
            },
            pipe::Received::End => return,
            pipe::Received::Nothing => {
                hand_over(&mut held);
                let idle = if held.is_empty() { proc::now().since(busy) } else { 0 };
                // Before the first order its locker is still connecting to others.
                let may_go = idle >= CROWDED_US && busy != begun;
                if idle > 2 * IDLE_US || may_go && !proc::has_room(SPARE_CONNECTIONS) {
                    return;
                }
                report(if held.is_empty() { STATE_IDLE } else { STATE_IDLEINTRANSACTION });
                pipe::wait(if held.is_empty() { CROWDED_US } else { IDLE_US });
                if held.is_empty() {
                    continue;
                }
            }
        }
        busy = proc::now();
    }
}

fn carry_out(order: &Order, held: &mut Vec<Held>) {
    match order {
        Order::Lock(order) => {
            let answer = lock(order, held);
            if held.is_empty() {
                end();
            }
            pipe::send(&[answer as u8]);
        }
        Order::Firm => _ = with_proxy(|proxy| proxy.tentative = 0),
        Order::Release(from) => {
            release(held, *from);
            pipe::send(&[Answer::Done as u8]);
        }
        Order::Commits(gid) => _ = with_proxy(|proxy| proxy.commits = Some(*gid)),
    }
}

fn release(held: &mut Vec<Held>, from: u64) {
    let kept = held.partition_point(|one| one.number < from);
    held.drain(kept..).rev().for_each(|one| unlock(one.object, one.mode));
    with_proxy(|proxy| proxy.tentative = 0);
    if held.is_empty() {
        end();
    }
}

fn unlock(object: Object, mode: i32) {
    let tag = lockwait::tag_of_object(object);
    // SAFETY: a lock that this session has.
    unsafe { pg_sys::LockRelease(&raw const tag, mode, true) };
}

/// Lets the process through that applies the locker's transaction, and leaves the tables to it.
fn hand_over(held: &mut Vec<Held>) {
    let until = proc::now().plus_us(HEIR_US);
    loop {
        match with_proxy(|proxy| (proxy.heir, proxy.is_relieved)) {
            Some((_, true)) => return release(held, 0),
            Some((Some(heir), _))
                if !proxies::let_through(heir as proc::ProcNo, &proxies::all())
                    && proc::now() < until =>
            {
                std::thread::sleep(core::time::Duration::from_micros(HEIR_US / 50));
            }
            _ => return,
        }
    }
}

fn lock(order: &Lock, held: &mut Vec<Held>) -> Answer {
    shmem::row_locks(|locks| _ = locks.begin_proxy(me(), order.locker));
    proxies::call_watch();
    report(STATE_RUNNING);
    let until = (!order.waits).then(|| proc::now().plus_us(GRACE_US));
    xact::begin();
    if order.is_impatient {
        await_acknowledged(order);
    }
    let mut answers = order.places.iter().map(|(place, kind)| {
        let mode = i32::from(place.mode);
        if *kind == Kind::Users {
            return on_peer::find(place)
                .filter(|table| lockwait::has_users(*table, mode))
                .map_or(Ok(()), |table| wait(|| lockwait::wait_for_users(table, mode)));
        }
        // Tables share their bits. A lock that went first must not become tentative by another one: nothing else keeps
        // the locker out whom it has passed.
        let bit = |object: Object| table_bit(object.1.to_u32());
        let is_firm = |object| {
            let mut earlier = held.iter().filter(|one| one.number < order.number);
            earlier
                .any(|one| one.object == object || one.went_first && bit(one.object) == bit(object))
        };
        let object = lock_named(place, *kind, until, is_firm)?;
        held.extend(object.map(|object| Held {
            number: order.number,
            object,
            mode,
            went_first: order.locker.goes_first,
        }));
        Ok(())
    });
    let answer = answers.find_map(Result::err).unwrap_or(Answer::Done);
    xact::commit();
    answer
}

/// Waits for transactions that have used these tables, and whose clients may have been told. To the locker that is no wait for
/// a lock.
fn await_acknowledged(order: &Lock) {
    let tables = order.places.iter().filter(|(_, kind)| !matches!(kind, Kind::Object(..)));
    let tables = Reach::tables(tables.filter_map(|(place, _)| on_peer::find(place)));
    (callbacks().await_promised)(&Reads::with_locks(tables), &mut || (), None);
}

/// Locks the object that has this name when the lock is given, if there is one. With NOWAIT it tries `until` then.
fn lock_named(
    place: &Place,
    kind: Kind,
    until: Option<Instant>,
    is_firm: impl Fn(Object) -> bool,
) -> Result<Option<Object>, Answer> {
    let mode = i32::from(place.mode);
    while let Some(object) = find(place, kind) {
        let tag = lockwait::tag_of_object(object);
        // SAFETY: inside a transaction; the mode is one of the server's.
        let acquire = |waits: bool| unsafe {
            pg_sys::LockAcquire(&raw const tag, mode, true, !waits)
                != pg_sys::LockAcquireResult::LOCKACQUIRE_NOT_AVAIL
        };
        if !is_firm(object) {
            with_proxy(|proxy| proxy.tentative |= table_bit(object.1.to_u32()));
        }
        while !acquire(false) {
            match until {
                None => {
                    // It may get the lock in the moment in which its wait is cancelled.
                    let has = || lockwait::holds(object, mode);
                    wait(|| _ = has() || acquire(true))
                        .or_else(|answer| has().then_some(()).ok_or(answer))?;
                    break;
                }
                Some(until) if proc::now() >= until => return Err(Answer::Busy),
                Some(_) => _ = proc::wait(None, Some(GRACE_US / 100)),
            }
        }
        // SAFETY: as the server does after each lock.
        unsafe { pg_sys::AcceptInvalidationMessages() };
        if find(place, kind) == Some(object) {
            return Ok(Some(object));
        }
        unlock(object, mode);
    }
    Ok(None)
}

fn find(place: &Place, kind: Kind) -> Option<Object> {
    match kind {
        Kind::Users | Kind::Table => on_peer::find(place).map(relation),
        Kind::Object(class, key) => {
            object_names::find(class.into(), &place.schema, &place.name, key)
        }
    }
}

/// Runs `body`, which waits for a lock, until the locker says something else or has gone.
fn wait(body: impl Fn()) -> Result<(), Answer> {
    thread_local! {
        static CLOCK: OnceCell<sys::TimeoutId> = const { OnceCell::new() };
    }
    pipe::send(&[Answer::Waits as u8]);
    while !pipe::more_waiting() && !pipe::is_readable() {
        // SAFETY: inside a transaction; locks of the session outlive its part. The handler does what handlers may do.
        let outcome = unsafe {
            let clock = CLOCK
                .with(|clock| *clock.get_or_init(|| sys::RegisterTimeout(sys::ANY_TIMEOUT, look)));
            xact::in_subtransaction(|| {
                // Looking up names leaves a snapshot, for which who builds an index CONCURRENTLY would wait.
                pg_sys::InvalidateCatalogSnapshot();
                proc::allow_cancel();
                let first = pg_sys::GetCurrentTimestamp() + i64::from(LOOK_MS) * 1000;
                sys::enable_timeout_every(clock, first, LOOK_MS);
                let outcome = bgworker::catching(AssertUnwindSafe(&body));
                proc::hold_cancel();
                sys::disable_timeout(clock, false);
                outcome
            })
        };
        let Err(caught) = outcome else { return Ok(()) };
        match &caught.sqlstate {
            b"57014" => {}
            b"40P01" => return Err(Answer::Deadlock),
            state => {
                bgworker::raise(&String::from_utf8_lossy(state), &caught.message, &caught.detail)
            }
        }
    }
    Err(Answer::Busy)
}

/// In a signal handler.
unsafe extern "C-unwind" fn look() {
    if pipe::is_readable() {
        // SAFETY: the server's own handler, called from a handler.
        unsafe { sys::StatementCancelHandler(pg_sys::SIGINT.cast_signed()) };
    }
}
