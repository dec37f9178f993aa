//! A node's sessions on another one, and whose they are.
//!
//! They end when either node is lost. One that stands still or is cut off closes no connection, so
//! its sessions would keep their locks and snapshots, and its answers be waited for, for hours or for ever.

use super::awaits_sessions::AwaitsSessions;
use super::conn::{Conn, ConnError};
use super::proc::{self, ProcNo};
use super::shmem::{self, Errand, Opener};
use super::{silence, sqlrun};
use core::cell::Cell;
use core::ffi::CStr;
use core::sync::atomic::Ordering;
use mtm_core::{NodeId, NodeSet};

/// The setting with the node that has opened a session. Older releases take it, and do not read it.
const ORIGIN: &CStr = c"mtm_node.origin";
/// That with the pid of its process there.
const CLIENT: &CStr = c"mtm_node.client";

thread_local! {
    /// This may be such a session, and has not begun a statement yet.
    static IS_NEW: Cell<bool> = const { Cell::new(false) };
    /// If it has logged in as one: whether it still has such a name.
    static HAS_NAME: Cell<Option<bool>> = const { Cell::new(None) };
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
    let [origin, client] = [ORIGIN, CLIENT].map(CStr::to_string_lossy);
    let mut settings = format!("-c {origin}={me} -c {client}={}", proc::my_pid());
    let mut keywords = keywords.to_vec();
    let keepalives = silence::keepalives(conninfo);
    for (name, value) in &keepalives {
        settings += &format!(" -c tcp_{name}={value}");
        keywords.push((name, value));
    }
    keywords.push(("options", &settings));
    let watched = Some(node).filter(|node| !header.lost_set().contains(*node));
    let mut conn = Conn::connect_to(watched, conninfo, &keywords, timeout_s)?;
    // That session may wait for a lock.
    conn.when_slow = Some(|| {
        let mut seen = AwaitsSessions::begin(Errand::Query);
        Box::new(move || seen.heed_deadlocks())
    });
    Ok(conn)
}

/// A superuser logs in under one of the nodes' names. The server has not read his settings yet.
pub fn logs_in() {
    IS_NEW.set(true);
    HAS_NAME.set(Some(true));
    set_passing(true);
}

/// The session gets this `application_name`. Under another than the nodes' its writes travel, so it waits as clients do.
pub(super) fn follow_name(name: &CStr) {
    let Some(had) = HAS_NAME.get() else { return };
    let has = name.to_str().is_ok_and(super::session::is_of_nodes);
    if has != had {
        HAS_NAME.set(Some(has));
        set_passing(has);
    }
}

/// Whether this process works for the cluster from now on, so that no proxy keeps it out.
pub fn set_passing(passes: bool) {
    shmem::node(|state| {
        if let Some(mine) = state.backends.get_mut(proc::my_procno() as usize) {
            mine.of_nodes = if passes { proc::my_pid() } else { 0 };
        }
    });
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
    let pid = sqlrun::setting_if_known(CLIENT).and_then(|text| text.parse().ok()).unwrap_or(0);
    shmem::node(|state| {
        if let Some(mine) = state.backends.get_mut(proc::my_procno() as usize) {
            mine.opened_by = origin.map(|node| (proc::my_pid(), Opener { node, pid }));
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
    for (_, pid, Opener { node: origin, .. }) in all() {
        if new.contains(origin) {
            pgrx::log!("multimaster: ending process {pid}, a session of lost node {origin}");
            proc::terminate_pid(pid);
        }
    }
}

/// The sessions of other nodes: slot, pid, and whose it is.
fn all() -> Vec<(ProcNo, i32, Opener)> {
    let lives = |(at, one): (ProcNo, &shmem::Backend)| {
        let (pid, opener) = one.opened_by?;
        (proc::pid_of(at) == pid).then_some((at, pid, opener))
    };
    shmem::node(|state| (0..).zip(state.backends.iter()).filter_map(lives).collect())
}

/// The slots of those that a process of another node has opened.
pub fn opened_by(node: NodeId, pid: i32) -> Vec<usize> {
    let its = all().into_iter().filter(|(.., opener)| *opener == Opener { node, pid });
    its.map(|(at, ..)| at as usize).collect()
}
