//! Reconnecting when a node is reached in another way from now on, by `mtm.set_conninfo`: with TLS perhaps, or as
//! somebody else. A connection that is open already was made in the old way and would go on so for as long as it
//! lasts.
//!
//! Its successor is made first, and takes its place when it is there: so nobody is missed meanwhile, and
//! a way that leads nowhere costs nothing but a line in the log.

use crate::pg::conn::{Conn, ConnError};
use crate::pg::connecting::{Opening, Progress};
use crate::pg::{proc, shmem};
use mtm_core::{Instant, NodeId};

/// How often to look while the successor is being made.
const LOOK_US: u64 = 5_000;
/// Pause between attempts to make one.
const RETRY_US: u64 = 5_000_000;

/// What is known of an open connection's way.
#[derive(Debug, Default)]
pub struct Renewal {
    /// Which one it is, as [`shmem::way`] counts.
    way: u32,
    /// The successor, and its way.
    next: Option<(Opening, u32)>,
    not_before: Instant,
    complained: bool,
}

impl Renewal {
    /// For a connection that is about to be made. Before its connection string is read.
    pub fn of(node: NodeId) -> Self {
        Self { way: shmem::way(node), ..Self::default() }
    }

    /// The successor of an open connection, when there is one; waits for nothing. `begin` begins to make
    /// it.
    pub fn poll(
        &mut self,
        node: NodeId,
        begin: impl FnOnce() -> Result<Opening, ConnError>,
    ) -> Option<Conn> {
        let way = shmem::way(node);
        let progress = match self.next.take() {
            Some((opening, way)) => opening.poll().map(|progress| (progress, way)),
            None if way == self.way || proc::now() < self.not_before => return None,
            None => begin().map(|opening| (Progress::Waits(opening), way)),
        };
        match progress {
            Ok((Progress::Waits(opening), way)) => {
                self.next = Some((opening, way));
                None
            }
            Ok((Progress::Open(conn, _), way)) => {
                *self = Self { way, ..Self::default() };
                Some(conn)
            }
            Err(error) => {
                self.not_before = proc::now().plus_us(RETRY_US);
                if !core::mem::replace(&mut self.complained, true) {
                    complain(node, &error);
                }
                None
            }
        }
    }

    /// The successor that is still being made: the open connection has ended.
    pub fn take(&mut self) -> Option<Opening> {
        let (opening, way) = self.next.take()?;
        self.way = way;
        Some(opening)
    }

    /// Microseconds after which [`Self::poll`] has something to do at the latest, while the successor is
    /// being made.
    pub fn patience_us(&self) -> Option<u64> {
        self.next.is_some().then_some(LOOK_US)
    }
}

/// Says in the log that there is no successor.
pub(super) fn complain(node: NodeId, error: &ConnError) {
    pgrx::log!(
        "multimaster: could not connect to node {node} with its new connection string, the old \
         connection stays: {error}"
    );
}
