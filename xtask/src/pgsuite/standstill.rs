//! Ends what stands still, so that the rest of the suite is tested as well, and keeps who waited
//! for whom: afterwards nobody can find that out.

use super::servers::visit;
use crate::cluster::{Cluster, Kind};
use crate::server::Server;
use crate::stop_flag::StopFlag;
use crate::suite::arena::flat;
use anyhow::Result;
use std::fmt::Write;
use std::time::Duration;

/// A test waits for its own other half for a moment; nothing waits that long.
const PATIENCE: &str = "30 s";
/// How often to look.
const PAUSE: Duration = Duration::from_secs(2);

/// The test's statement that has waited longest.
fn longest() -> String {
    format!(
        "SELECT pid, application_name || ': ' || left(regexp_replace(query, '\\s+', ' ', 'g'), 150)
           FROM pg_stat_activity
          WHERE application_name ~ '^pg_regress' AND state = 'active'
            AND wait_event_type IN ('Extension', 'Lock', 'IPC')
            AND clock_timestamp() - query_start > interval '{PATIENCE}'
          ORDER BY query_start LIMIT 1"
    )
}

/// What the cluster's own transactions wait for.
const UNDECIDED: &str = "SELECT gid, age, waits_for, waits_for_nodes, pid FROM mtm.undecided";
/// Who waits for whom inside one server.
const WAITING: &str = "
    SELECT a.pid, application_name, wait_event, pg_blocking_pids(a.pid), locktype,
           relation::regclass, mode, left(regexp_replace(query, '\\s+', ' ', 'g'), 90)
      FROM pg_stat_activity a LEFT JOIN pg_locks l ON l.pid = a.pid AND NOT granted
     WHERE wait_event_type = 'Lock'
        OR state = 'active' AND clock_timestamp() - query_start > interval '5 s'
           AND application_name !~ '^mtm'";

/// Looks until `done`; what stood still, each with who waited for whom.
pub(super) fn watch(cluster: &Cluster, done: &StopFlag) -> Vec<String> {
    let mut found = Vec::new();
    while !done.is_set() {
        // A server that has just crashed cannot be asked; it comes back.
        if let Ok(Some(standstill)) = end_one(cluster) {
            eprintln!(
                "     cancelled after {PATIENCE}: {}",
                standstill.lines().next().unwrap_or("")
            );
            found.push(standstill);
        }
        std::thread::sleep(PAUSE);
    }
    found
}

fn end_one(cluster: &Cluster) -> Result<Option<String>> {
    let first = visit(&cluster.nodes[0])?;
    let Some(row) = first.run(&longest())?.into_iter().next() else {
        return Ok(None);
    };
    let mut cells = row.into_iter().flatten();
    let (pid, what) = (cells.next().unwrap_or_default(), cells.next().unwrap_or_default());
    let mut report = what + "\n";
    for node in &cluster.nodes {
        let said = waits(cluster.kind, node).unwrap_or_else(|error| format!("{error:#}\n"));
        let _ = write!(report, "  node {}\n{said}", node.id);
    }
    first.run(&format!("SELECT pg_cancel_backend({pid})"))?;
    Ok(Some(report))
}

fn waits(kind: Kind, node: &Server) -> Result<String> {
    let session = visit(node)?;
    let mut rows = session.run(WAITING)?;
    if kind == Kind::Multimaster {
        rows.extend(session.run(UNDECIDED)?);
    }
    Ok(rows.into_iter().map(|row| format!("    {}\n", flat(&vec![row]))).collect())
}
