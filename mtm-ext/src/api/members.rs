//! All nodes of the cluster at once, for what changes who they are.

use crate::pg::conn::{Conn, ConnError, REQUIRE_EXTENSION, Rows};
use crate::pg::{node_sessions, proc, shmem, xact};
use crate::requirements::{self, Facts};
use crate::{config, guc, machine, report};
use mtm_core::{NodeId, NodeSet};
use mtm_generations::{Configuration, NodeStatus};
use pgrx::prelude::*;
use std::io;

/// How long a change may take until the nodes have agreed on it, in microseconds.
const AGREED_WITHIN_US: u64 = 20_000_000;
/// How long this node's own processes may take to follow it, in microseconds.
const FOLLOWED_WITHIN_US: u64 = 20_000_000;
/// How long a member may take to say that it is online, in microseconds.
const ONLINE_WITHIN_US: u64 = 10_000_000;
const LOOK_US: u64 = 20_000;

/// A node, and a connection to it.
pub struct Member {
    pub id: NodeId,
    pub conninfo: String,
    pub conn: Conn,
}

/// Right after a change, members are not online in the new generation yet, or have not said so.
fn await_generation(mut is_coming: impl FnMut() -> bool) {
    let start = proc::now();
    while is_coming() && proc::now().since(start) <= ONLINE_WITHIN_US {
        proc::wait(None, Some(LOOK_US));
        proc::check_interrupts();
    }
}

/// Which of these nodes are online, after a wait for those that are members.
pub fn online_of(nodes: NodeSet) -> NodeSet {
    let mut online = NodeSet::EMPTY;
    await_generation(|| {
        let (members, heard) = machine::look(|node| {
            let membership = node.membership();
            (membership.current().generation.members, membership.members_online())
        })
        .unwrap_or_default();
        online = heard.intersection(nodes);
        online != members.intersection(nodes)
    });
    online
}

/// Raises an ERROR about the state of the cluster.
pub fn refuse(message: impl Into<String>, detail: &str, hint: &str) -> ! {
    let code = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
    report::error(code, message, detail, hint)
}

/// Raises an ERROR about an argument.
pub fn refuse_value(message: impl Into<String>, hint: &str) -> ! {
    report::error(PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE, message, "", hint)
}

/// A number as SQL has it.
pub fn number(node_id: i32) -> NodeId {
    let node = u8::try_from(node_id).ok().and_then(NodeId::new);
    node.unwrap_or_else(|| {
        let most = mtm_core::MAX_NODES;
        refuse_value(
            format!("node number {node_id} is out of range"),
            &format!("Numbers are 1 to {most}."),
        )
    })
}

/// Refuses whoever may not change the cluster from here, and now. Returns this node's number.
pub fn require_member(function: &str) -> NodeId {
    super::require_preload();
    super::require_superuser("change the nodes of a multimaster cluster");
    if xact::full_xid().is_some() {
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_ACTIVE_SQL_TRANSACTION,
            format!("{function}() cannot run in a transaction that has written")
        );
    }
    super::outsiders::refuse_other_database();
    await_generation(|| {
        machine::look(|node| node.membership().status().0) == Some(NodeStatus::Recovery)
    });
    let serves = machine::look(|node| node.serves()) == Some(true);
    let Some(me) = shmem::header().me().filter(|_| serves) else {
        let reason = crate::cluster::status_reason();
        refuse("this node is not online", &reason, &format!("Run {function}() on a node that is."))
    };
    // No peer keeps a copy of the only node from being online.
    if shmem::header().peers_set().is_empty() {
        super::outsiders::refuse();
    }
    me
}

/// This node's configuration.
pub fn config() -> config::Config {
    let missing = || refuse("this node belongs to no cluster", "", "");
    check_io(config::read()).unwrap_or_else(missing)
}

/// The value, or an ERROR about the files of the configuration.
pub fn check_io<T>(result: io::Result<T>) -> T {
    result.unwrap_or_else(|error| {
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_IO_ERROR,
            format!("could not read or write the cluster's configuration: {error}")
        );
    })
}

/// Connects to these nodes, in the order of their numbers.
pub fn connect_all(config: &config::Config, nodes: NodeSet) -> Vec<Member> {
    let wanted = config.nodes.iter().filter(|(id, _)| nodes.contains(*id));
    let member = |(id, conninfo): &(NodeId, String)| {
        let conn = connect_to_node(*id, conninfo).unwrap_or_else(|error| failed(*id, &error));
        Member { id: *id, conninfo: conninfo.clone(), conn }
    };
    wanted.map(member).collect()
}

/// Raises what another node has answered.
pub fn failed(node: NodeId, error: &ConnError) -> ! {
    let (detail, hint) = match error {
        ConnError::Server { detail, hint, .. } => (detail.as_str(), hint.as_str()),
        ConnError::Connection(_) => ("", "All nodes of the cluster must be online for this."),
    };
    refuse(format!("node {node}: {error}"), detail, hint)
}

impl Member {
    /// Runs a statement there; an ERROR if it fails.
    pub fn run(&mut self, sql: &str, params: &[&str]) -> Rows {
        self.conn.query(sql, params).unwrap_or_else(|error| failed(self.id, &error))
    }

    /// The first column of the first row of the answer.
    pub fn ask(&mut self, sql: &str, params: &[&str]) -> Option<String> {
        self.run(sql, params).into_iter().flatten().next().flatten()
    }

    /// What this server is.
    pub fn facts(&mut self) -> Facts {
        let rows = self.run(&requirements::query(), &[]);
        let facts = rows.first().and_then(|row| Facts::from_row(row));
        facts.unwrap_or_else(|| refuse(format!("node {}: unexpected answer", self.id), "", ""))
    }
}

/// Refuses, if there is anything to say.
pub fn refuse_settings(lines: &[String]) {
    if !lines.is_empty() {
        refuse(
            "settings are too low for one more node",
            &lines.join("\n"),
            "Change them in postgresql.conf and restart these nodes, one after the other.",
        );
    }
}

/// Has the nodes agree on another configuration of the cluster. `wanted` gives it for the present
/// one; `None` if that is it already.
pub fn agree(wanted: impl Fn(&Configuration) -> Option<Configuration>) {
    let start = proc::now();
    let mut asked = None;
    loop {
        let now = machine::look(|node| {
            let membership = node.membership();
            (membership.current().generation.configured, node.serves())
        });
        if let Some((present, serves)) = now {
            match wanted(&present) {
                None if serves => return,
                Some(next) if asked != Some(next) && machine::configure(next) => asked = Some(next),
                _ => {}
            }
        }
        if proc::now().since(start) > AGREED_WITHIN_US {
            refuse(
                "the nodes have not agreed on the change yet",
                &crate::cluster::status_reason(),
                "See mtm.status(). Run the same again when all nodes are online.",
            );
        }
        proc::wait(None, Some(LOOK_US));
        proc::check_interrupts();
    }
}

/// Waits for something on this node; an ERROR with this hint if it does not happen.
pub fn await_that(what: &str, hint: &str, mut is_so: impl FnMut() -> bool) {
    let start = proc::now();
    while !is_so() {
        if proc::now().since(start) > FOLLOWED_WITHIN_US {
            refuse(format!("gave up waiting until {what}"), "", hint);
        }
        proc::wait(None, Some(LOOK_US));
        proc::check_interrupts();
    }
}

const KEYWORDS: [(&str, &str); 2] =
    [("application_name", crate::cluster::ADMIN), ("client_encoding", "UTF8")];
const SETTINGS: &str = "SET client_min_messages = error; SET search_path = pg_catalog, pg_temp";

/// Connects to a node as its administrator.
///
/// # Errors
/// As [`connect`], and when another server answers.
pub fn connect_to_node(node: NodeId, conninfo: &str) -> Result<Conn, ConnError> {
    let mut conn = node_sessions::connect(node, conninfo, &KEYWORDS, guc::connect_timeout())?;
    conn.query(&format!("{SETTINGS}; {REQUIRE_EXTENSION}"), &[])?;
    crate::addresses::verify(&mut conn, node)?;
    Ok(conn)
}

/// The same to any server with the extension.
///
/// # Errors
/// When there is no connection, or the database lacks the extension.
pub fn connect(conninfo: &str) -> Result<Conn, ConnError> {
    let mut conn = connect_to_server(conninfo, &[])?;
    conn.query(REQUIRE_EXTENSION, &[])?;
    Ok(conn)
}

/// The same to any server: what is in its schema `mtm` may be anybody's.
///
/// # Errors
/// When there is no connection.
pub fn connect_to_server(conninfo: &str, extra: &[(&str, &str)]) -> Result<Conn, ConnError> {
    let mut conn = Conn::connect(conninfo, &[&KEYWORDS, extra].concat(), guc::connect_timeout())?;
    if extra.is_empty() {
        conn.query(SETTINGS, &[])?;
    }
    Ok(conn)
}

/// What is said of a node that is none.
pub fn unknown(node: NodeId) -> String {
    format!("there is no node {node} in this cluster")
}
