//! Whether clients are welcome on this node: what balancers ask, and how a node is emptied before it is
//! stopped.

use crate::pg::spi::Spi;
use crate::pg::{proc, shmem, sqlrun, xact};
use crate::worker::smart_shutdown;
use crate::{cluster, machine};
use core::sync::atomic::Ordering;
use pgrx::prelude::*;

/// Nobody is kept away.
const OPEN: u32 = 0;
/// Balancers are told to lead clients elsewhere.
const LEAVING: u32 = 1;
/// New clients are refused.
const CLOSED: u32 = 2;

/// Whether new clients are refused because the node is emptied.
pub fn is_closed() -> bool {
    shmem::header().draining.load(Ordering::Acquire) == CLOSED
}

/// A client logs in: `false` if new ones are refused. It is counted from here on, though it can put off the moment from
/// which `pg_stat_activity` shows it.
pub fn admit(database: u32) -> bool {
    shmem::node(|state| {
        let is_open = !is_closed();
        if is_open {
            state.mine().admitted = (proc::my_pid(), database);
        }
        is_open
    })
}

/// Whether the node is being emptied, or waits for its last clients to stop.
pub fn is_draining() -> bool {
    shmem::header().draining.load(Ordering::Acquire) != OPEN || smart_shutdown::is_stopping()
}

/// Whether a balancer should lead clients here.
#[pg_extern]
fn accepts_clients() -> bool {
    super::require_preload();
    let serves = machine::look(|node| cluster::may_announce(node)) == Some(true);
    serves && !is_draining()
}

/// Leads clients away from this node. Returns how many are left in the replicated database.
#[pg_extern]
fn drain(refuse: bool) -> i64 {
    super::require_preload();
    super::require_superuser("drain a node of a multimaster cluster");
    let stage = if refuse { CLOSED } else { LEAVING };
    if shmem::header().draining.swap(stage, Ordering::AcqRel) != stage {
        let how = if refuse { "refuses new clients" } else { "sends clients elsewhere" };
        pgrx::log!("multimaster: this node {how}");
    }
    let admitted =
        shmem::node(|state| state.marked(xact::my_database(), |backend| backend.admitted));
    let sessions = "SELECT count(*) + (SELECT count(*) FROM unnest($1) AS admitted \
           WHERE admitted NOT IN (SELECT pid FROM pg_stat_activity WHERE datid IS NOT NULL)) \
         FROM pg_stat_activity WHERE datname = current_database() \
         AND backend_type = 'client backend' AND pid <> pg_backend_pid() \
         AND application_name <> 'mtm_admin' \
         AND NOT (application_name IN ('mtm_check', 'mtm_dmq', 'mtm_receiver') \
                  AND EXISTS (SELECT FROM pg_roles WHERE oid = usesysid AND rolsuper))";
    let count = sqlrun::as_own(|| Spi::get_one_with_args::<i64>(sessions, &[admitted.into()]));
    count.ok().flatten().unwrap_or(0)
}

/// Takes clients again.
#[pg_extern]
fn resume() {
    super::require_preload();
    super::require_superuser("drain a node of a multimaster cluster");
    if shmem::header().draining.swap(OPEN, Ordering::AcqRel) != OPEN {
        pgrx::log!("multimaster: this node takes clients again");
    }
}
