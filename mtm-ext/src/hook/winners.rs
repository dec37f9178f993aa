//! Whose transaction it is that this session has lost against.

use crate::pg::{proc, shmem};
use crate::{cluster, dmq};
use mtm_core::{NodeId, NodeSet};
use mtm_node::protocol::Protocol;
use mtm_node::wire::Wire;

/// Node and application of the transaction with this number in the server, if that was a recent one.
pub fn of(number: u32) -> Option<(NodeId, String)> {
    /// Nothing commits anyway while a member is silent for so long.
    const PATIENCE_US: u64 = 500_000;
    let (gid, own) = shmem::node(|state| {
        let gid = state.recent.name_of(number)?;
        state.asks_whose(gid);
        Some((gid, state.recent.application_of(gid)))
    })?;
    if !shmem::other_members().contains(gid.origin) || !cluster::is_linked(gid.origin) {
        return Some((gid.origin, own));
    }
    dmq::send_wire(NodeSet::only(gid.origin), &Wire::Whose(gid));
    Some((gid.origin, await_application(PATIENCE_US)))
}

/// What its origin answers, which was asked; empty if that takes longer than so many microseconds, or is canceled.
pub(super) fn await_application(patience_us: u64) -> String {
    let start = proc::now();
    loop {
        let said = shmem::node(|state| state.applications[proc::my_procno() as usize].winner);
        let left = patience_us.saturating_sub(proc::now().since(start));
        if said.is_some() || left == 0 || proc::interrupted() || !cluster::writes(Protocol::THIRD) {
            return said.map(|name| name.as_str().to_owned()).unwrap_or_default();
        }
        proc::wait(None, Some(left));
    }
}
