//! How far the peers are in this node's log, by their replication slots.

use super::{shmem, wal};
use mtm_core::{Lsn, NodeId};
use pgrx::pg_sys;

/// The process that has a node's slot.
pub fn reader_of(node: NodeId) -> Option<i32> {
    // SAFETY: an int is read at once.
    let pid = unsafe { (&raw const (*slot_of(node)?).active_pid).read_volatile() };
    (pid != 0).then_some(pid)
}

/// Up to where a node is done with this log.
pub fn confirmed_by(node: NodeId) -> Option<Lsn> {
    // SAFETY: an aligned position is read at once.
    Some(Lsn(unsafe { (&raw const (*slot_of(node)?).data.confirmed_flush).read_volatile() }))
}

/// Whether a node's stream has begun, and still decodes what that node has had: it sends nothing until it is through.
pub fn decodes_again(node: NodeId) -> bool {
    let (Some(pid), Some(confirmed)) = (reader_of(node), confirmed_by(node)) else { return false };
    // SAFETY: the control block has max_wal_senders places for the life of the server; an int and an aligned position are
    // read at once.
    unsafe {
        let first = (&raw const (*pg_sys::WalSndCtl).walsnds).cast::<pg_sys::WalSnd>();
        (0..pg_sys::max_wal_senders as usize).map(|i| first.add(i)).any(|sender| {
            (&raw const (*sender).pid).read_volatile() == pid
                && (&raw const (*sender).sentPtr).read_volatile() < confirmed.0
        })
    }
}

/// How many bytes a new stream would decode again for a peer that has everything. It begins before the oldest transaction
/// that has written and is open, or prepared.
pub fn pinned() -> u64 {
    // SAFETY: an aligned position is read at once.
    let start = |slot: *const pg_sys::ReplicationSlot| unsafe {
        (&raw const (*slot).data.restart_lsn).read_volatile()
    };
    let latest = shmem::header().peers_set().iter().filter_map(slot_of).map(start).max();
    wal::flushed().0.saturating_sub(latest.unwrap_or(0))
}

/// Slots stay in their places as long as the server runs.
fn slot_of(node: NodeId) -> Option<*const pg_sys::ReplicationSlot> {
    let name = std::ffi::CString::new(format!("mtm_slot_{node}")).ok()?;
    // SAFETY: the server takes its lock for the search.
    let slot = unsafe { pg_sys::SearchNamedReplicationSlot(name.as_ptr(), true) };
    (!slot.is_null()).then_some(slot.cast_const())
}
