//! A node whose commits wait for a synchronous standby that is not there. It is online, and its clients hang.
//!
//! That befalls every copy of a node that has one, also the standby itself when it takes its node's place.

use super::members::Member;
use crate::report;

/// One row if this server is in that state. Who may not see the standbys' states is told nothing.
pub const MISSING: &str = "SELECT names FROM pg_catalog.current_setting('synchronous_standby_names') AS names \
     WHERE names <> '' AND COALESCE(pg_catalog.substring(names, '(?i)^ *(?:any|first)? *([0-9]+) *[(]'), '1')::pg_catalog.int8 \
       > (SELECT pg_catalog.count(*) FROM pg_catalog.pg_stat_replication \
           WHERE COALESCE(sync_state, 'sync') IN ('sync', 'quorum'))";

/// What to do about it.
pub const ADVICE: &str = "Start the standby, or set synchronous_standby_names to '' there.";

/// What is wrong, by the answer to [`MISSING`].
pub fn problem(names: &str) -> String {
    format!("synchronous commits wait for a standby that is not connected ({names})")
}

/// Lets this session with a server that becomes a node wait for no standby, and warns if its clients would.
pub(super) fn do_without(new: &mut Member) {
    new.run("SET synchronous_commit = local", &[]);
    if let Some(names) = new.ask(MISSING, &[]) {
        report::warning(format!("on node {}: {}", new.id, problem(&names)), "", ADVICE);
    }
}
