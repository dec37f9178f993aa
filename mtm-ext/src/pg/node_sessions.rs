//! A node's sessions on another one end when either is lost. One that stands still or is cut off closes no connection, so
//! its sessions would keep their locks and snapshots, and its answers be waited for, for hours or for ever.

use super::conn::{Conn, ConnError};
use super::{proc, shmem, sqlrun};
use core::cell::Cell;
use core::ffi::CStr;
use core::sync::atomic::Ordering;
use mtm_core::{NodeId, NodeSet};

/// The setting with the node that has opened a session. Older releases take it, and do not read it.
const ORIGIN: &CStr = c"mtm_node.origin";

thread_local! {
    /// This may be such a session, and has not begun a statement yet.
    static IS_NEW: Cell<bool> = const { Cell::new(false) };
}

/// Opens one on `node`, as [`Conn::connect`]. An administrator may have work for one that is lost already.
///
/// # Errors
/// When there is no connection.
pub fn connect(
    node: NodeId,
    conninfo: &str,
    keywords: &[(&str, &str)],
    timeout_s: i32,
) -> Result<Conn, ConnError> {
    let header = shmem::header();
    let me = header.me().map_or(0, NodeId::get);
    let mut settings = format!("-c {}={me}", ORIGIN.to_string_lossy());
    let mut keywords = keywords.to_vec();
    // A node that is cut off leaves nobody out. Keepalives tell it of connections that the others have given up.
    if !conninfo.contains("keepalives") {
        settings.push_str(" -c tcp_keepalives_idle=30");
        keywords.push(("keepalives_idle", "30"));
    }
    keywords.push(("options", &settings));
    let watched = Some(node).filter(|node| !header.lost_set().contains(*node));
    Conn::connect_to(watched, conninfo, &keywords, timeout_s)
}

/// A superuser logs in under one of the nodes' names. The server has not read his settings yet.
pub fn logs_in() {
    IS_NEW.set(true);
}

/// Before a statement.
#[inline]
pub fn statement_begins() {
    if IS_NEW.take() {
        note_origin();
    }
}

#[cold]
fn note_origin() {
    let origin = sqlrun::setting_if_known(ORIGIN).and_then(|text| NodeId::new(text.parse().ok()?));
    shmem::node(|state| {
        if let Some(mine) = state.backends.get_mut(proc::my_procno() as usize) {
            mine.opened_by = origin.map(|origin| (proc::my_pid(), origin));
        }
    });
}

/// These nodes are left out and silent. Ends the sessions of those of which that is new.
pub fn note_lost(lost: NodeSet) {
    let before = shmem::header().lost.swap(lost.bits(), Ordering::AcqRel);
    let new = lost.difference(NodeSet::from_bits(before).unwrap_or_default());
    if new.is_empty() {
        return;
    }
    let all: Vec<_> = shmem::node(|state| state.backends.iter().map(|one| one.opened_by).collect());
    for (at, session) in (0..).zip(all) {
        if let Some((pid, origin)) = session
            && new.contains(origin)
            && proc::pid_of(at) == pid
        {
            pgrx::log!("multimaster: ending process {pid}, a session of lost node {origin}");
            proc::terminate_pid(pid);
        }
    }
}
