//! A server that shuts down waits until its walsenders have sent all of its log, and heard that it has arrived. A node that
//! stands still, has vanished or cannot replay never says so. It can do without: it goes on from its slot.

use super::smart_shutdown;
use crate::cluster;
use crate::pg::{proc, shmem, slots};
use core::time::Duration;
use mtm_core::NodeId;

/// One whose socket is full tries to send its last error, and ends at the next signal.
const SIGNALS: usize = 50;
const PAUSE: Duration = Duration::from_millis(20);

/// Ends the streams to nodes that are left out or silent, if the server is shutting down. For the monitor's exit.
pub(super) fn end() {
    if !smart_shutdown::is_stopping() {
        return;
    }
    let header = shmem::header();
    let is_lost =
        |node: &NodeId| header.left_out_set().contains(*node) || cluster::is_silent(*node);
    let lost: Vec<_> = header.peers_set().iter().filter(is_lost).collect();
    for _ in 0..SIGNALS {
        let readers: Vec<_> = lost.iter().copied().filter_map(slots::reader_of).collect();
        if readers.is_empty() {
            return;
        }
        readers.into_iter().for_each(proc::terminate_pid);
        std::thread::sleep(PAUSE);
    }
}
