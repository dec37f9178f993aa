//! A check that does not end says so, and shows who waits for whom.

use super::arena::Arena;
use super::checks;
use crate::cluster::{Cluster, Kind};
use crate::server::succeed;
use crate::session::Session;
use anyhow::{Result, bail, ensure};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

checks!("watchdog": ends_a_client_that_waits);

/// Enough for a check that has to compile the extension once more.
pub(super) const LIMIT: Duration = Duration::from_secs(600);
const REMINDER: Duration = Duration::from_secs(120);

/// Runs `check`. After `limit` it has failed, and its servers are killed: psql and pgbench would wait for ever.
pub(super) fn watch(
    cluster: &Cluster,
    name: &str,
    limit: Duration,
    check: impl FnOnce() -> Result<()> + Send,
) -> Result<()> {
    let (running, ended) = channel::<()>();
    let start = Instant::now();
    let watcher = move || {
        let mut seen = None;
        while ended.recv_timeout(REMINDER.min(limit)) == Err(RecvTimeoutError::Timeout) {
            if seen.is_none() && start.elapsed() >= limit {
                seen = Some(describe_and_kill(cluster));
            } else {
                // If the whole run is stopped, its last lines may be all that is left.
                let (seconds, seen) = (start.elapsed().as_secs(), seen.as_deref().unwrap_or(""));
                println!("{name} is still running after {seconds} s{seen}");
            }
        }
        seen
    };
    let (seen, result) = Arena::both(watcher, move || {
        let _running = running;
        check()
    });
    match seen {
        Some(seen) => bail!("no end within {} s; its servers were killed{seen}", limit.as_secs()),
        None => result,
    }
}

fn describe_and_kill(cluster: &Cluster) -> String {
    let servers: Vec<_> = cluster.with_those_beside().into_iter().flat_map(|it| it.nodes).collect();
    let mut seen = String::new();
    for server in servers.iter().filter(|server| server.postmaster().is_some()) {
        let activity = Session::activity(&server.conninfo()).unwrap_or_else(|why| why.to_string());
        seen += &format!("\n{}:\n{activity}", server.data.display());
    }
    for error in servers.iter().filter_map(|server| server.discard().err()) {
        seen += &format!("\n{error:#}");
    }
    seen
}

fn ends_a_client_that_waits(a: &Arena) -> Result<()> {
    let own = a.cluster.beside("watched", Kind::Plain, 1, &[])?;
    let holder = own.session(1)?;
    holder.run("BEGIN; SELECT pg_advisory_lock(4711)")?;
    let mut psql = crate::host::client("psql");
    psql.args(["-Xc", "SELECT pg_advisory_lock(4711)", &own.node(1)?.conninfo()]);
    let ended = watch(&own, "psql", Duration::from_secs(1), || succeed(psql, "psql"));
    let said = format!("{ended:?}");
    ensure!(said.contains("no end within 1 s") && said.contains("idle in transaction"), "{said}");
    own.destroy()
}
