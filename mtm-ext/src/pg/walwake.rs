//! Flushing the log without waking walsenders for records that they have nothing to send of.
//!
//! PostgreSQL wakes every walsender after every flush. A commit here writes, on every node,
//! records that no peer wants: PREPARE and COMMIT PREPARED of other nodes' transactions, and the
//! commit record of an announced one. With two streams per node that is ten processes woken for
//! nothing per commit. While all walsenders are our own streams, such flushes do not wake them;
//! they skip those records with the next announcement, or at the latest [`WAKE_EVERY_US`] later as
//! long as the load goes on, so that little is left to skip when an announcement is waited for.

use super::compat::{self, server};
use super::{proc, shmem, unguarded, wal};
use core::cell::Cell;
use core::ffi::{c_int, c_long};
use core::sync::atomic::Ordering;
use mtm_core::{Instant, Lsn};
use pgrx::pg_sys;

/// How far our streams may fall behind in records that they skip.
const WAKE_EVERY_US: u64 = 20_000;

thread_local! {
    /// This process' number of walsenders to wake while they are not to be woken.
    static SAVED: Cell<Option<c_int>> = const { Cell::new(None) };
}

/// From here to [`restore`], flushes of this process wake no walsender, if all are our streams.
pub fn suppress() {
    if SAVED.get().is_some() || !only_our_streams() {
        return;
    }
    // SAFETY: this process' copy of a setting. Between suppress and restore only the end of a
    // transaction runs, which reads it to decide whether walsenders are to be woken, and whether
    // to wait for synchronous standbys, of which there are none.
    unsafe {
        SAVED.set(Some(pg_sys::max_wal_senders));
        pg_sys::max_wal_senders = 0;
    }
}

/// Ends what [`suppress`] began; nothing if it did not.
pub fn restore() {
    let Some(saved) = SAVED.take() else { return };
    // SAFETY: as in `suppress`.
    unsafe { pg_sys::max_wal_senders = saved };
}

/// Flushes records that our streams skip.
pub fn flush_quietly(end: Lsn) {
    suppress();
    wal::flush(end);
    restore();
}

/// Flushes records that our streams are to send, and wakes them. The server does that only in the process that
/// writes them to disk, which may be one that flushes quietly.
pub fn flush_for_streams(end: Lsn) {
    flush_quietly(end);
    wake();
}

/// The same for records that they may send meanwhile.
pub fn flush_beside_streams(end: Lsn) {
    let header = shmem::header();
    header.unflushed.fetch_max(end.0, Ordering::AcqRel);
    wake();
    flush_quietly(end);
    let lacks = |peer: &shmem::Peer| {
        peer.walsender_pid.load(Ordering::Acquire) != 0
            && peer.copied_lsn.load(Ordering::Acquire) < end.0
    };
    if header.peers_set().iter().map(shmem::peer).any(lacks) {
        wake();
    }
}

/// This walsender need not be woken for the flush of what lies before `end`.
pub fn has_copied(end: Lsn) {
    if let Some(node) = streams_to() {
        shmem::peer(node).copied_lsn.store(end.0, Ordering::Release);
    }
}

fn wake() {
    shmem::header().streams_woken_us.store(proc::now().0, Ordering::Relaxed);
    compat::wake_walsenders();
}

/// As long as this is there, a walsender misses none of the wakeups that all walsenders get.
#[derive(Debug)]
pub struct Wakeups(());

impl Wakeups {
    /// Before it looks whether there is something to read.
    pub fn expect() -> Self {
        compat::join_walsenders();
        Self(())
    }

    /// Waits for one, as the server's walsender waits for the log. `false` if its loop must go on instead: the peer has
    /// said something, settings have changed, or it is time.
    pub fn wait(self, until: Instant) -> bool {
        let ms = until.since(proc::now()).div_ceil(1000) as c_long;
        let mut event = pg_sys::WaitEvent::default();
        // SAFETY: the set of a process that serves a client, with the socket at this place, the latch and the postmaster.
        unsafe {
            let (socket, none) = (server::CLIENT_SOCKET_EVENT, core::ptr::null_mut());
            pg_sys::ModifyWaitEvent(FeBeWaitSet, socket, pg_sys::WL_SOCKET_READABLE, none);
            pg_sys::WaitEventSetWait(FeBeWaitSet, ms, &raw mut event, 1, server::WAIT_FOR_WAL);
            if event.events & pg_sys::WL_POSTMASTER_DEATH != 0 {
                pg_sys::proc_exit(1);
            }
            unguarded::ResetLatch(pg_sys::MyLatch);
        }
        proc::check_interrupts();
        // SAFETY: a flag that a signal's handler sets.
        let reloads = unsafe { (&raw const pg_sys::ConfigReloadPending).read_volatile() } != 0;
        event.events == pg_sys::WL_LATCH_SET && ms > 0 && !reloads
    }
}

impl Drop for Wakeups {
    fn drop(&mut self) {
        compat::leave_walsenders();
    }
}

unsafe extern "C" {
    /// `libpq/libpq.h`.
    static FeBeWaitSet: *mut pg_sys::WaitEventSet;
}

/// Wakes walsenders if that is due. To be called where nobody waits for this process.
pub fn catch_up() {
    let now = proc::now().0;
    let last = &shmem::header().streams_woken_us;
    let before = last.load(Ordering::Relaxed);
    if now.saturating_sub(before) >= WAKE_EVERY_US
        && last.compare_exchange(before, now, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    {
        compat::wake_walsenders();
    }
}

/// Tells this walsender that its peer has what is flushed or `read` by now. It sends a position after every
/// record otherwise, one more packet and one more wakeup of the receiver for each transaction.
/// The position comes with the transaction itself; when nothing is announced, it is sent as usual.
pub fn position_is_known(read: Lsn) {
    // SAFETY: a walsender's own slot in shared memory; an aligned word is written at once. What
    // the peer really reported overwrites it with the next report.
    unsafe {
        let mine = pg_sys::MyWalSnd;
        if pg_sys::am_walsender && !mine.is_null() {
            (&raw mut (*mine).write).write_volatile(wal::flushed().max(read).0);
        }
    }
}

/// Up to where this walsender's peer knows the log, as far as it has said so or is about to.
pub fn known_position() -> Lsn {
    // SAFETY: as above.
    Lsn(unsafe { pg_sys::MyWalSnd.as_ref() }.map_or(0, |mine| mine.write))
}

/// Whose stream this walsender serves, if it is a peer's.
pub fn streams_to() -> Option<mtm_core::NodeId> {
    // SAFETY: a variable of this process.
    slot_is_for().filter(|_| unsafe { pg_sys::am_walsender })
}

/// The node after which the slot of this process is named.
pub fn slot_is_for() -> Option<mtm_core::NodeId> {
    // SAFETY: null, or a slot that this process has; the name ends with a zero byte.
    let name = unsafe {
        let slot = pg_sys::MyReplicationSlot;
        if slot.is_null() {
            return None;
        }
        core::ffi::CStr::from_ptr((*slot).data.name.data.as_ptr()).to_string_lossy().into_owned()
    };
    let node = name.strip_prefix("mtm_slot_").and_then(|n| n.parse().ok());
    node.and_then(mtm_core::NodeId::new)
}

/// A peer's stream is no synchronous standby, whatever `synchronous_standby_names` says: a peer confirms
/// a commit once it is decided, and that would wait for the confirmation. Before the stream begins.
pub fn is_no_standby() {
    // SAFETY: C strings. A value of this source outlives the reloads of the configuration file, after
    // each of which a walsender finds out anew whether it serves a standby. Others read the setting
    // in their own processes.
    unsafe {
        pg_sys::SetConfigOption(
            c"synchronous_standby_names".as_ptr(),
            c"".as_ptr(),
            pg_sys::GucContext::PGC_SIGHUP,
            pg_sys::GucSource::PGC_S_OVERRIDE,
        );
    }
}

/// Notes that this process is the walsender of a peer's stream: the plugin has started in it.
pub fn register_stream() {
    if let Some(node) = streams_to() {
        shmem::peer(node).walsender_pid.store(proc::my_pid(), Ordering::Release);
        // SAFETY: runs once at this process' exit, in whatever order with others.
        unsafe {
            let node = pg_sys::Datum::from(usize::from(node.get()));
            pg_sys::before_shmem_exit(Some(forget_stream), node);
        }
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn forget_stream(_code: c_int, node: pg_sys::Datum) {
    if let Some(node) = u8::try_from(node.value()).ok().and_then(mtm_core::NodeId::new) {
        let pid = &shmem::peer(node).walsender_pid;
        // A newer walsender of the same peer may have taken over.
        let _ = pid.compare_exchange(proc::my_pid(), 0, Ordering::AcqRel, Ordering::Acquire);
    }
}

/// Whether commits wait for synchronous standbys, which are told by commit records of their own.
pub fn has_synchronous_standbys() -> bool {
    // SAFETY: the control block lives as long as the server.
    unsafe {
        let control = pg_sys::WalSndCtl;
        !control.is_null() && compat::sync_standbys_defined(control)
    }
}

/// Whether nobody but our peers streams from this server, and no synchronous standby is expected.
fn only_our_streams() -> bool {
    let ours = |pid: c_int| {
        shmem::header().peers.iter().any(|p| p.walsender_pid.load(Ordering::Relaxed) == pid)
    };
    // SAFETY: the control block has max_wal_senders slots for the life of the server; an int and a
    // flag are read at once. A walsender that starts meanwhile is woken by the next flush.
    unsafe {
        let control = pg_sys::WalSndCtl;
        if control.is_null() || compat::sync_standbys_defined(control) {
            return false;
        }
        let first = (&raw const (*control).walsnds).cast::<pg_sys::WalSnd>();
        (0..pg_sys::max_wal_senders as usize).all(|i| {
            let pid = (&raw const (*first.add(i)).pid).read_volatile();
            pid == 0 || ours(pid)
        })
    }
}
