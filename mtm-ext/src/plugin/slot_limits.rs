//! The administrator's limits for replication slots, in force for all slots but the cluster's.
//!
//! A checkpoint gives up each slot that keeps more log than `max_slot_wal_keep_size`, and since version 18
//! each from which nobody has read for `idle_replication_slot_timeout`. It does not ask whose the slot is: a
//! member that is connected and a little behind would be lost, with no way back. So the server sees no
//! limit. The settings have their values in variables of ours, and mtm-monitor does to the slots of others
//! what the checkpoint would do.

use crate::pg::compat::{self, server};
use crate::pg::{proc, sys, wal};
use core::ffi::CStr;
use core::sync::atomic::{AtomicI32, Ordering};
use pgrx::pg_sys;

/// What `max_slot_wal_keep_size` says, in MB.
static MOST_MB: AtomicI32 = AtomicI32::new(-1);
/// What `idle_replication_slot_timeout` says, in seconds.
static IDLE_S: AtomicI32 = AtomicI32::new(0);

/// Takes the limits from the server. Only in `_PG_init`: all processes must have them alike.
pub fn take_limits() {
    take(c"max_slot_wal_keep_size", &MOST_MB);
    take(c"idle_replication_slot_timeout", &IDLE_S);
}

/// Gives a setting a variable of ours; the server's own one says from now on what ours said before.
fn take(name: &CStr, ours: &'static AtomicI32) {
    // SAFETY: the library is being loaded, before there are other processes. Both settings are integers, and
    // their records lead to a variable that this process alone reads and writes.
    unsafe {
        let setting = compat::setting(name).cast::<pg_sys::config_int>();
        if !setting.is_null() {
            let servers = core::mem::replace(&mut (*setting).variable, ours.as_ptr());
            *servers = ours.swap(*servers, Ordering::Relaxed);
        }
    }
}

/// What is done about the slots of others.
#[derive(Debug, Default)]
pub struct Watch {
    /// Where the checkpoint began after which they were looked at last.
    checkpoint: u64,
    /// The last reader that was asked to end.
    asked: i32,
}

impl Watch {
    /// Gives up the slots that are beyond a limit, once for each checkpoint as the server does it.
    pub fn look(&mut self) {
        // SAFETY: reads shared memory.
        let checkpoint = unsafe { pg_sys::GetRedoRecPtr() };
        let (most_mb, idle_s) = (MOST_MB.load(Ordering::Relaxed), IDLE_S.load(Ordering::Relaxed));
        if checkpoint == self.checkpoint || most_mb < 0 && idle_s == 0 {
            return;
        }
        let oldest = if most_mb < 0 { 0 } else { oldest_kept(checkpoint, most_mb) };
        let (mut gave_up, mut is_done) = (false, true);
        // SAFETY: the array has so many slots for the life of the server.
        for i in 0..unsafe { pg_sys::max_replication_slots } as usize {
            // SAFETY: as above.
            let slot = unsafe { (&raw mut (*pg_sys::ReplicationSlotCtl).replication_slots) };
            // SAFETY: as above.
            match unsafe { judge(slot.cast::<pg_sys::ReplicationSlot>().add(i), oldest, idle_s) } {
                Fate::Stays => {}
                Fate::GivenUp => gave_up = true,
                Fate::IsRead(pid) => {
                    is_done = false;
                    self.end(pid);
                }
            }
        }
        if is_done {
            self.checkpoint = checkpoint;
        }
        if gave_up {
            // SAFETY: as the server does after that. The next checkpoint removes the log; without a request it
            // would not come while nothing is written.
            unsafe {
                pg_sys::ReplicationSlotsComputeRequiredXmin(false);
                pg_sys::ReplicationSlotsComputeRequiredLSN();
                sys::RequestCheckpoint(server::CHECKPOINT_FORCE);
            }
        }
    }

    fn end(&mut self, pid: i32) {
        if self.asked != pid {
            self.asked = pid;
            pgrx::log!("terminating process {pid} to release a replication slot");
            // SAFETY: a signal to a process that had a slot a moment ago.
            unsafe { libc::kill(pid, libc::SIGTERM) };
        }
    }
}

/// Before that the log may be removed: the server's `KeepLogSeg`, for this limit.
fn oldest_kept(checkpoint: u64, most_mb: i32) -> u64 {
    // SAFETY: settings, and a position in shared memory.
    let (segment, keep_mb, end) = unsafe {
        let end = match proc::is_in_recovery() {
            true => wal::replayed().0,
            false => pg_sys::GetXLogWriteRecPtr(),
        };
        (pg_sys::wal_segment_size as u64, pg_sys::wal_keep_size_mb, end)
    };
    let kept = (most_mb.max(keep_mb).unsigned_abs() as u64) << 20;
    let first = (end / segment).saturating_sub(kept / segment);
    first.min(checkpoint / segment) * segment
}

/// What becomes of a slot.
enum Fate {
    Stays,
    GivenUp,
    /// Its reader must end first.
    IsRead(i32),
}

/// Gives up a slot if it needs log from before `oldest`, or was idle for too long.
///
/// # Safety
/// It is one of the server's.
unsafe fn judge(slot: *mut pg_sys::ReplicationSlot, oldest: u64, idle_s: i32) -> Fate {
    // SAFETY: as the server's checkpoint does it, under the same locks; nothing below them can fail. Whoever
    // ends this process gives the slot free.
    unsafe {
        let now = pg_sys::GetCurrentTimestamp();
        let lock = &raw mut (*pg_sys::MainLWLockArray.add(server::SLOT_CONTROL_LOCK)).lock;
        pg_sys::LWLockAcquire(lock, pg_sys::LWLockMode::LW_SHARED);
        let name = CStr::from_ptr((*slot).data.name.data.as_ptr());
        if !(*slot).in_use || is_ours(name.to_bytes()) {
            pg_sys::LWLockRelease(lock);
            return Fate::Stays;
        }
        pg_sys::SpinLockAcquire(&raw mut (*slot).mutex);
        let (from, reader) = ((*slot).data.restart_lsn, (*slot).active_pid);
        let is_idle = compat::is_slot_idle(slot, now, idle_s);
        let goes = compat::is_slot_valid(slot) && (from < oldest || is_idle);
        if goes && reader == 0 {
            pg_sys::MyReplicationSlot = slot;
            (*slot).active_pid = pg_sys::MyProcPid;
            compat::invalidate_slot(slot, from >= oldest);
        }
        pg_sys::SpinLockRelease(&raw mut (*slot).mutex);
        let name = name.to_string_lossy().into_owned();
        pg_sys::LWLockRelease(lock);
        if !goes {
            return Fate::Stays;
        }
        if reader != 0 {
            return Fate::IsRead(reader);
        }
        pg_sys::ReplicationSlotMarkDirty();
        pg_sys::ReplicationSlotSave();
        pg_sys::ReplicationSlotRelease();
        let from = mtm_core::Lsn(from);
        let limit = if from.0 < oldest {
            "max_slot_wal_keep_size"
        } else {
            "idle_replication_slot_timeout"
        };
        pgrx::log!("invalidating slot \"{name}\" because its restart_lsn {from} exceeds {limit}");
        Fate::GivenUp
    }
}

/// Whether a slot is the cluster's: `multimaster.max_retained_wal` limits what these keep.
fn is_ours(name: &[u8]) -> bool {
    let of_node = |prefix| {
        let number = name.strip_prefix(prefix);
        number.is_some_and(|n: &[u8]| !n.is_empty() && n.iter().all(u8::is_ascii_digit))
    };
    name == b"mtm_self" || of_node(b"mtm_slot_") || of_node(b"mtm_copy_")
}
