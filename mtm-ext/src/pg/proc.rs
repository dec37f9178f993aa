//! Processes of this server: latches, pids, clocks, interrupts.

use super::{compat, unguarded};
use core::ffi::{c_int, c_long};
use mtm_core::Instant;
use pgrx::pg_sys;

/// Number of a process' slot in PostgreSQL's process array; names its latch.
pub type ProcNo = i32;

/// No process.
pub const NO_PROC: ProcNo = -1;

/// This process' slot, or `NO_PROC` before it has one.
pub fn my_procno() -> ProcNo {
    // SAFETY: MyProc is null or points to this process' own PGPROC in shared memory.
    unsafe { pg_sys::MyProc.as_ref().map_or(NO_PROC, |proc| compat::number_of(proc)) }
}

/// This process' pid.
pub fn my_pid() -> i32 {
    // SAFETY: a plain variable, set at process start.
    unsafe { pg_sys::MyProcPid }
}

/// Whether so many more processes find a place, without those that the server keeps for superusers.
pub fn has_room(connections: usize) -> bool {
    compat::has_room(connections as c_int)
}

/// Whether this process was started as a background worker, by whomever.
pub fn is_background_worker() -> bool {
    // SAFETY: a plain variable, set at process start.
    unsafe { !pg_sys::MyBgworkerEntry.is_null() }
}

/// Sets the latch of the process in this slot. A latch of a slot that has a new owner meanwhile
/// wakes that owner for nothing, which every latch user must bear.
pub fn wake(procno: ProcNo) {
    // SAFETY: allProcs has allProcCount elements for the life of the server and every element's
    // latch is initialised at start; SetLatch may be called by anyone on a shared latch.
    unsafe {
        let header = pg_sys::ProcGlobal;
        if procno >= 0 && (procno as u32) < (*header).allProcCount {
            unguarded::SetLatch(&raw mut (*(*header).allProcs.add(procno as usize)).procLatch);
        }
    }
}

/// Whether the process in this slot waits for a synchronous standby: then nobody sees its commit yet.
pub fn waits_for_standby(procno: ProcNo) -> bool {
    // SAFETY: as in `wake`; an int is read at once, which is another one before the wait ends.
    unsafe {
        let header = pg_sys::ProcGlobal;
        procno >= 0
            && (procno as u32) < (*header).allProcCount
            && (&raw const (*(*header).allProcs.add(procno as usize)).syncRepState).read_volatile()
                == pg_sys::SYNC_REP_WAITING as i32
    }
}

/// Pid of the process in this slot, 0 if there is none.
pub fn pid_of(procno: ProcNo) -> i32 {
    // SAFETY: as in `wake`; an int is read at once.
    unsafe {
        let header = pg_sys::ProcGlobal;
        if procno >= 0 && (procno as u32) < (*header).allProcCount {
            (&raw const (*(*header).allProcs.add(procno as usize)).pid).read_volatile()
        } else {
            0
        }
    }
}

/// Whether this process is in this slot, which may keep the pid of one that has ended.
pub fn lives(procno: ProcNo, pid: i32) -> bool {
    // SAFETY: no signal is sent.
    pid != 0 && pid_of(procno) == pid && unsafe { libc::kill(pid, 0) } == 0
}

/// Why [`wait`] returned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Woken {
    /// Somebody set the latch; it is reset already.
    pub latch: bool,
    /// The socket has data, is writable or is closed.
    pub socket: bool,
}

/// What to wait for on a socket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Interest {
    /// The socket's file descriptor.
    pub fd: c_int,
    /// Wait until it is readable.
    pub read: bool,
    /// Wait until it is writable.
    pub write: bool,
}

/// Waits for this process' latch, a socket, or `timeout_us`; exits if the postmaster is dead.
/// Timeouts are rounded up to milliseconds. Interrupts are the caller's duty.
pub fn wait(interest: Option<Interest>, timeout_us: Option<u64>) -> Woken {
    wait_as(pg_sys::PG_WAIT_EXTENSION, interest, timeout_us)
}

/// The same, with what `pg_stat_activity` shows meanwhile.
fn wait_as(event: u32, interest: Option<Interest>, timeout_us: Option<u64>) -> Woken {
    let mut events = (pg_sys::WL_LATCH_SET | pg_sys::WL_EXIT_ON_PM_DEATH) as c_int;
    let mut timeout: c_long = -1;
    if let Some(us) = timeout_us {
        events |= pg_sys::WL_TIMEOUT as c_int;
        timeout = c_long::try_from(us.div_ceil(1000)).unwrap_or(c_long::MAX);
    }
    // SAFETY: MyLatch is this process' latch; the descriptor is open while `interest` is used.
    let got = unsafe {
        match interest {
            None => pg_sys::WaitLatch(pg_sys::MyLatch, events, timeout, event),
            Some(socket) => {
                events |= if socket.read { pg_sys::WL_SOCKET_READABLE as c_int } else { 0 };
                events |= if socket.write { pg_sys::WL_SOCKET_WRITEABLE as c_int } else { 0 };
                pg_sys::WaitLatchOrSocket(pg_sys::MyLatch, events, socket.fd, timeout, event)
            }
        }
    } as u32;
    let latch = got & pg_sys::WL_LATCH_SET != 0;
    if latch {
        // SAFETY: our own latch.
        unsafe { unguarded::ResetLatch(pg_sys::MyLatch) };
    }
    serve_server();
    let socket = got & (pg_sys::WL_SOCKET_READABLE | pg_sys::WL_SOCKET_WRITEABLE) != 0;
    Woken { latch, socket }
}

/// What another node has locked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Locked {
    /// A row.
    Row,
    /// A table or another object.
    Table,
    /// An advisory lock.
    Advisory,
}

/// As [`wait`], for who has asked other nodes for a lock. Others see him wait for a lock once a node has said that it is
/// `taken`, and not while answers are on their way.
pub fn wait_for_lock(taken: Option<Locked>, interest: Option<Interest>, timeout_us: u64) {
    use pg_sys::LockTagType::{LOCKTAG_ADVISORY, LOCKTAG_RELATION, LOCKTAG_TUPLE};
    let event = match taken {
        None => pg_sys::PG_WAIT_EXTENSION,
        Some(Locked::Row) => pg_sys::PG_WAIT_LOCK | LOCKTAG_TUPLE,
        Some(Locked::Table) => pg_sys::PG_WAIT_LOCK | LOCKTAG_RELATION,
        Some(Locked::Advisory) => pg_sys::PG_WAIT_LOCK | LOCKTAG_ADVISORY,
    };
    wait_as(event, interest, Some(timeout_us));
}

/// Whether a socket is ready for what is to be waited for, or is broken.
pub fn is_ready(interest: Interest) -> bool {
    is_ready_within(interest, 0)
}

/// The same, and waits a moment for it, whatever else happens.
pub fn is_ready_within(interest: Interest, us: u64) -> bool {
    let read = if interest.read { libc::POLLIN } else { 0 };
    let write = if interest.write { libc::POLLOUT } else { 0 };
    let mut socket = libc::pollfd { fd: interest.fd, events: read | write, revents: 0 };
    let timeout = c_int::try_from(us.div_ceil(1000)).unwrap_or(c_int::MAX);
    // SAFETY: one element is given, and written to.
    unsafe { libc::poll(&raw mut socket, 1, timeout) > 0 }
}

/// Waits for this process' latch or `timeout_us`; `false` if the postmaster is dead. For a
/// transaction that is committed but not yet out of COMMIT: ending the process there would try to
/// abort it, which PostgreSQL answers with a PANIC, and the client would take it for a failure.
pub fn wait_committed(timeout_us: u64) -> bool {
    let events = pg_sys::WL_LATCH_SET | pg_sys::WL_POSTMASTER_DEATH | pg_sys::WL_TIMEOUT;
    let timeout = c_long::try_from(timeout_us.div_ceil(1000)).unwrap_or(c_long::MAX);
    // SAFETY: MyLatch is this process' own latch.
    let got = unsafe {
        let extension = pg_sys::PG_WAIT_EXTENSION;
        pg_sys::WaitLatch(pg_sys::MyLatch, events as c_int, timeout, extension)
    } as u32;
    if got & pg_sys::WL_LATCH_SET != 0 {
        // SAFETY: our own latch.
        unsafe { unguarded::ResetLatch(pg_sys::MyLatch) };
    }
    serve_server();
    got & pg_sys::WL_POSTMASTER_DEATH == 0
}

/// Does what the server asks of all its processes and what takes nothing from a transaction, also where it
/// may not be interrupted: DROP DATABASE and others wait until every process has closed its files. Each wait of
/// ours ends with it, since not every caller can let the server handle all interrupts.
pub(super) fn serve_server() {
    // SAFETY: flags that signal handlers set. Between two looks at a latch no file of a table is in use and
    // nothing of shared memory is held, so this process may close its files and describe its memory.
    super::interrupts::without_interrupts(|| unsafe {
        if (&raw const pg_sys::ProcSignalBarrierPending).read_volatile() != 0 {
            pg_sys::ProcessProcSignalBarrier();
        }
        if (&raw const pg_sys::LogMemoryContextPending).read_volatile() != 0 {
            pg_sys::ProcessLogMemoryContextInterrupt();
        }
        // The flag stays: the server begins its clock anew when it handles the interrupt.
        if (&raw const pg_sys::CheckClientConnectionPending).read_volatile() != 0
            && !super::sys::pq_check_connection()
        {
            (&raw mut pg_sys::ClientConnectionLost).write_volatile(1);
            (&raw mut pg_sys::InterruptPending).write_volatile(1);
        }
    });
}

/// Ends this process as the server ends its processes in an emergency: nothing is cleaned up, and
/// nothing is written about its transaction.
pub fn end_at_once() -> ! {
    // SAFETY: ends the process without running anything of it.
    unsafe { libc::_exit(2) }
}

/// `CHECK_FOR_INTERRUPTS()`.
pub fn check_interrupts() {
    pgrx::check_for_interrupts!();
}

/// Whether a termination of this process waits to be handled.
pub fn is_terminated() -> bool {
    // SAFETY: a sig_atomic_t flag set by a signal handler.
    unsafe { (&raw const pg_sys::ProcDiePending).read_volatile() != 0 }
}

/// Ends the connection as soon as that is possible, and lets its client hear nothing more: as the
/// server does when a wait for a synchronous standby ends early. Nothing happens where nobody waits for an answer.
pub fn withhold_answer() {
    // SAFETY: plain variables of this process; a termination is handled at the next safe place.
    unsafe {
        // Also sessions for replication, and workers that pass answers on.
        if pg_sys::MyBackendType == pg_sys::BackendType::B_BACKEND
            || pg_sys::whereToSendOutput == pg_sys::CommandDest::DestRemote
        {
            pg_sys::whereToSendOutput = pg_sys::CommandDest::DestNone;
            (&raw mut pg_sys::ProcDiePending).write_volatile(1);
            (&raw mut pg_sys::InterruptPending).write_volatile(1);
        }
    }
}

/// Whether a cancel or the end of this process waits to be handled.
pub fn interrupted() -> bool {
    // SAFETY: sig_atomic_t flags set by signal handlers.
    unsafe {
        (&raw const pg_sys::QueryCancelPending).read_volatile() != 0
            || (&raw const pg_sys::ProcDiePending).read_volatile() != 0
            || (&raw const pg_sys::ClientConnectionLost).read_volatile() != 0
            || compat::is_transaction_timed_out()
    }
}

/// Whether this process was told to end.
pub fn is_to_end() -> bool {
    // SAFETY: a sig_atomic_t flag set by a signal handler.
    unsafe { (&raw const pg_sys::ProcDiePending).read_volatile() != 0 }
}

/// Whether this server replays another one's log.
pub fn is_in_recovery() -> bool {
    // SAFETY: reads shared memory.
    unsafe { pg_sys::RecoveryInProgress() }
}

/// Whether the server still has its postmaster.
pub fn postmaster_is_alive() -> bool {
    // SAFETY: looks at a pipe that the postmaster holds open as long as it lives.
    unsafe { super::sys::PostmasterIsAliveInternal() }
}

/// Forgets a pending cancel that was meant for work that is over.
fn forget_cancel() {
    // SAFETY: a sig_atomic_t flag of this process.
    unsafe { (&raw mut pg_sys::QueryCancelPending).write_volatile(0) }
}

/// Forgets a pending cancel after a commit, unless it is one within a procedure, which goes on.
pub fn forget_late_cancel() {
    // SAFETY: reads what this process is in.
    if !unsafe { pg_sys::SPI_inside_nonatomic_context() } {
        forget_cancel();
    }
}

/// From here on cancels of this process wait, until [`allow_cancel`]; also to be called after an
/// ERROR, which forgets it.
pub fn hold_cancel() {
    // SAFETY: a counter of this process, read where interrupts are handled.
    unsafe { pg_sys::QueryCancelHoldoffCount = 1 }
}

/// Ends what [`hold_cancel`] began. A cancel that came meanwhile is forgotten.
pub fn allow_cancel() {
    forget_cancel();
    // SAFETY: as above.
    unsafe { pg_sys::QueryCancelHoldoffCount = 0 }
}

/// Cancels what the process in this slot is doing, as `pg_cancel_backend` does.
pub fn cancel(procno: ProcNo) {
    let pid = pid_of(procno);
    if pid > 0 {
        // SAFETY: a signal to a process of this server, read from its slot.
        unsafe { libc::kill(pid, libc::SIGINT) };
    }
}

/// Monotonic time, the same for all processes of this machine.
pub fn now() -> Instant {
    let mut ts = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: writes to the given structure only; this clock always exists on Linux.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut ts) };
    Instant(ts.tv_sec as u64 * 1_000_000 + ts.tv_nsec as u64 / 1000)
}

/// Ends the process in this slot, as `pg_terminate_backend` does.
pub fn terminate(procno: ProcNo) {
    terminate_pid(pid_of(procno));
}

/// The same by the pid that its slot had a moment ago.
pub fn terminate_pid(pid: i32) {
    if pid > 0 {
        // SAFETY: a signal to a process of this server, read from its slot.
        unsafe { libc::kill(pid, libc::SIGTERM) };
    }
}

/// How many processors this server may use; many if that is not known.
pub fn processors() -> core::num::NonZeroU32 {
    let found = std::thread::available_parallelism().ok().and_then(|n| n.try_into().ok());
    found.unwrap_or(core::num::NonZeroU32::MAX)
}
