//! Whether statements wait for another session, and not just for something that is on its way.
//!
//! Time is no evidence of that. A statement waits in one of three ways, each with a proof:
//!
//! - for a lock of its own server, which says who has it;
//! - for a row or an advisory lock of another node. Its wait event is the same while the grant is on its way,
//!   so it has to sleep through a round trip that began later on the same connections;
//! - for a process that acts for it on another node, and waits for a lock there.
//!
//! Meanwhile nothing may be under way in the cluster that could end such a wait.

use crate::cluster::{Cluster, Kind};
use crate::host::as_server;
use crate::pgsuite::servers::conninfo;
use crate::process;
use crate::server::said_by;
use crate::session::Session;
use anyhow::{Context, Result};

/// A server's process, with the place of its node.
pub(super) type Process = (usize, i32);

/// Processes that are at work for a client, or for another node's statement.
const ACTIVE: &str = "SELECT pid, pg_blocking_pids(pid) || pg_safe_snapshot_blocking_pids(pid),
        wait_event_type || ' ' || wait_event,
        CASE WHEN application_name = 'mtm_admin' THEN client_port END, NULL
    FROM pg_stat_get_activity(NULL)
    WHERE backend_type = 'client backend' AND state = 'active' AND pid <> pg_backend_pid()
      AND (application_name = 'mtm_admin' OR application_name LIKE 'isolation/%')";
/// Transactions that are being committed, each with its process if it has one.
const UNFINISHED: &str =
    "UNION ALL SELECT coalesce(pid, 0), coalesce(pg_blocking_pids(pid), '{}'), NULL, NULL, gid
    FROM mtm.unfinished()";
/// Asks all other nodes. When its transaction ends, who waits there for an advisory lock of this node asks again.
const ROUND_TRIP: &str = "pg_try_advisory_xact_lock_shared(-31, -31)";
const FOR_ROW: &str = "Lock tuple";
const FOR_ADVISORY: &str = "Lock advisory";
const FOR_NODES: &str = "Extension Extension";
const FOR_PROXIES: &str = "Lock relation";

#[derive(Debug, PartialEq, Eq)]
struct Seen {
    process: Process,
    /// Who has the lock of this server that it waits for.
    blockers: Option<String>,
    event: Option<String>,
    /// Where it is connected from, if it works for another node's statement.
    port: Option<u16>,
    /// The transaction that it commits.
    gid: Option<String>,
}

/// A session on each server that looks at the others.
pub(super) struct Observer {
    sessions: Vec<Session>,
    query: String,
    is_cluster: bool,
}

impl Observer {
    pub(super) fn new(servers: &Cluster) -> Result<Self> {
        let open = |node| Session::open(&format!("{} application_name=observer", conninfo(node)));
        let is_cluster = servers.kind == Kind::Multimaster;
        Ok(Self {
            sessions: servers.nodes.iter().map(open).collect::<Result<_, _>>()?,
            query: format!("{ACTIVE} {} ORDER BY 1, 5", if is_cluster { UNFINISHED } else { "" }),
            is_cluster,
        })
    }

    /// Whether all these processes wait, and go on doing so until a session does something or a timeout ends.
    pub(super) fn all_wait(&self, processes: &[Process]) -> Result<bool> {
        let before = self.look()?;
        if is_under_way(&before)? {
            return Ok(false);
        }
        let mut asking = Vec::new();
        for process in processes {
            let is_it = |seen: &&Seen| seen.process == *process && seen.gid.is_none();
            let Some(seen) = before.iter().find(is_it) else { return Ok(false) };
            match seen.event.as_deref() {
                _ if seen.blockers.is_some() => {}
                Some(FOR_ROW | FOR_ADVISORY) if self.is_cluster => asking.push(seen),
                _ if waits_elsewhere(seen, &before)? => {}
                _ => return Ok(false),
            }
        }
        if self.is_cluster {
            // The second one is behind what the end of the first one has told.
            let twice = asking.iter().any(|seen| seen.event.as_deref() == Some(FOR_ADVISORY));
            for session in std::iter::repeat_n(&self.sessions, 1 + usize::from(twice)).flatten() {
                session.run(&format!("SELECT {ROUND_TRIP}"))?;
            }
        }
        for seen in asking {
            if !self.sleeps_on(seen)? {
                return Ok(false);
            }
        }
        // Nodes are looked at one after the other: what moved from one to the next shows now.
        Ok(self.look()? == before)
    }

    /// What all processes do, for people.
    pub(super) fn describe(&self) -> Result<String> {
        Ok(format!("{:?}", self.look()?))
    }

    fn look(&self) -> Result<Vec<Seen>> {
        let mut all = Vec::new();
        for (node, session) in self.sessions.iter().enumerate() {
            for row in session.run(&self.query)? {
                let [pid, blockers, event, port, gid] =
                    <[_; 5]>::try_from(row).ok().context("five columns are asked for")?;
                all.push(Seen {
                    process: (node, pid.context("a process has a number")?.parse()?),
                    blockers: blockers.filter(|pids| pids != "{}"),
                    event,
                    port: port.and_then(|port| port.parse().ok()),
                    gid,
                });
            }
        }
        // Specs wait for a user's prepared transaction, whose number is 0, only until a timeout.
        if all.iter().all(|seen| seen.gid.is_none()) {
            for seen in &mut all {
                seen.blockers.take_if(|pids| pids.chars().all(|sign| "{0,}".contains(sign)));
            }
        }
        Ok(all)
    }

    /// Whether no answer wakes a process, although all that it has asked for are here.
    fn sleeps_on(&self, seen: &Seen) -> Result<bool> {
        let (node, pid) = seen.process;
        let query = format!(
            "SELECT wait_event_type || ' ' || wait_event, {ROUND_TRIP} FROM pg_stat_get_activity({pid})"
        );
        // It wakes by itself, too, to ask again.
        for _ in 0..3 {
            let before = process::sleep_number(pid);
            if Some(self.sessions[node].one(&query)?) != seen.event {
                break;
            }
            if before.is_some() && process::sleep_number(pid) == before {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Whether a commit, or a node's part of another one's statement, goes on by itself.
fn is_under_way(all: &[Seen]) -> Result<bool> {
    for seen in all.iter().filter(|seen| seen.blockers.is_none()) {
        let waits = match &seen.gid {
            Some(gid) => is_held_up(gid, all),
            None => seen.port.is_none() || waits_elsewhere(seen, all)?,
        };
        if !waits {
            return Ok(true);
        }
    }
    Ok(false)
}

fn is_held_up(gid: &str, all: &[Seen]) -> bool {
    all.iter().any(|seen| seen.gid.as_deref() == Some(gid) && seen.blockers.is_some())
}

/// Whether a process waits for its commit, or for a session that it has opened, and that is not done. These wait
/// in turn unless something [`is_under_way`].
fn waits_elsewhere(one: &Seen, all: &[Seen]) -> Result<bool> {
    if !matches!(one.event.as_deref(), Some(FOR_NODES | FOR_PROXIES)) {
        return Ok(false);
    }
    let commits = all.iter().any(|seen| seen.process == one.process && seen.gid.is_some());
    let ports: Vec<u16> = all.iter().filter_map(|seen| seen.port).collect();
    Ok(commits || !ports.is_empty() && has_one_of(one.process.1, &ports)?)
}

/// Whether a process has a connection from one of these ports.
fn has_one_of(pid: i32, ports: &[u16]) -> Result<bool> {
    // In a container not even root may look at the files of another user's process.
    let mut list = as_server("/bin/ls")?;
    list.arg("-l").arg(format!("/proc/{pid}/fd"));
    // It fails if one of them is just being closed, and then the process does not wait.
    let Ok(files) = said_by(list, "ls") else { return Ok(false) };
    let is_one = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let port = u16::from_str_radix(fields.get(1)?.split_once(':')?.1, 16).ok()?;
        Some(ports.contains(&port) && files.contains(&format!("socket:[{}]", fields.get(9)?)))
    };
    Ok(std::fs::read_to_string("/proc/net/tcp")?.lines().any(|line| is_one(line) == Some(true)))
}
