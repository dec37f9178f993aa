//! The cluster's configuration as this node keeps it: one small text file in the data directory,
//! checksummed and replaced atomically. A torn or foreign file is an error, never a guess.
//!
//! | first line | since | new |
//! |---|---|---|
//! | `multimaster 1` | 1.0 | |
//! | `multimaster 2` | 1.5 | `stride`, `used`, `stranger`, `joining`: once a node was added or dropped |
//! | `multimaster 3` | 1.6 | `told`, `holder`: once all nodes know protocol 3 and numbers can come back |

use crate::pg::{shmem, sqlrun};
use crate::report;
use crate::requirements::{self, Settings};
use core::sync::atomic::Ordering;
use mtm_core::{GenNum, Lsn, MAX_NODES, NodeId, NodeSet};
use mtm_node::changes::Numbers;
use std::fs;
use std::io::{self, Write};
use std::path::PathBuf;

/// The file's name in the data directory.
pub const FILE: &str = "multimaster.conf.state";
/// The same before the node takes part.
pub const PENDING: &str = "multimaster.conf.state.new";
/// The same of the node from which this data directory was copied.
pub const COPIED: &str = "multimaster.conf.state.copied";
/// What PostgreSQL finds at the first start from a base backup.
const BACKUP_LABEL: &str = "backup_label";
/// What makes a server a standby of another one.
const STANDBY_SIGNAL: &str = "standby.signal";
/// The next one while it is written.
const CHANGED: &str = "multimaster.conf.state.change";
const HEAD: &str = "multimaster 1";
/// The same with [`Changes`]: written once nodes come and go. All are read.
const HEAD_2: &str = "multimaster 2";
/// The same with what lets numbers come back.
const HEAD_3: &str = "multimaster 3";

/// A node's view of its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Drawn at random when the cluster was made.
    pub cluster_id: u64,
    /// This node.
    pub me: NodeId,
    /// OID of the replicated database on this node.
    pub database: u32,
    /// Every node and how to connect to it.
    pub nodes: Vec<(NodeId, String)>,
    /// What has changed since the cluster was made.
    pub changes: Changes,
}

/// What a cluster must remember once nodes come and go.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Into how many classes the values of sequences are divided; 0 if as many as the highest
    /// number of a node.
    pub stride: u8,
    /// Numbers that no new node may get, unless they come back ([`Numbers::gone`]).
    pub used: NodeSet,
    /// Numbers of those whose sequences are never far ahead of the others' ([`mtm_node::told`]).
    pub told: NodeSet,
    /// Numbers that were given again, and a name for the node that has each of them now.
    pub holders: Vec<(NodeId, u64)>,
    /// Nodes that are expected: they may be among the cluster's already.
    pub joining: Vec<Joining>,
    /// Nodes whose log does not say enough for this node to recover from it, and until when
    /// (specs/adr/0112).
    pub strangers: Vec<(NodeId, GenNum)>,
}

/// No backup is recent enough for a node whose number came back, until slots and sequences are ready for it.
pub const UNFINISHED: Lsn = Lsn(u64::MAX);

/// A node that is being added.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joining {
    /// Its number.
    pub node: NodeId,
    /// Where this node's log ended when that began: a base backup must be later.
    pub since: Lsn,
    /// How to connect to it.
    pub conninfo: String,
}

impl Config {
    fn body(&self) -> String {
        let Changes { stride, used, told, holders, joining, strangers } = &self.changes;
        let come_back = !told.is_empty() || !holders.is_empty();
        let changed = self.changes != Changes::default();
        let head = match (come_back, changed) {
            (true, _) => HEAD_3,
            (false, true) => HEAD_2,
            (false, false) => HEAD,
        };
        let identity = identity_lines(self.cluster_id, self.me);
        let mut text = format!("{head}\n{identity}database {}\n", self.database);
        if changed {
            text.push_str(&format!("stride {stride}\nused {}\n", used.bits()));
        }
        if come_back {
            text.push_str(&format!("told {}\n", told.bits()));
        }
        for (node, holder) in holders {
            text.push_str(&format!("holder {node} {holder}\n"));
        }
        for (node, until) in strangers {
            text.push_str(&format!("stranger {node} {until}\n"));
        }
        for Joining { node, since, conninfo } in joining {
            text.push_str(&format!("joining {node} {} {}\n", since.0, one_line(conninfo)));
        }
        for (node, conninfo) in &self.nodes {
            text.push_str(&format!("node {node} {}\n", one_line(conninfo)));
        }
        text
    }

    fn parse(text: &str) -> Option<Self> {
        let (body, sum) = text.rsplit_once("checksum ")?;
        if sum.trim().parse() != Ok(checksum(body)) {
            return None;
        }
        let mut lines = body.lines();
        let head = lines.next()?;
        let mut number = |key: &str| lines.next()?.strip_prefix(key)?.trim().parse::<u64>().ok();
        let cluster_id = number("cluster ")?;
        let me = NodeId::new(number("me ")?.try_into().ok()?)?;
        let database = number("database ")?.try_into().ok()?;
        let mut changes = Changes::default();
        match head {
            HEAD => {}
            HEAD_2 | HEAD_3 => {
                changes.stride = number("stride ")?.try_into().ok()?;
                changes.used = NodeSet::from_bits(number("used ")?)?;
            }
            _ => return None,
        }
        if head == HEAD_3 {
            changes.told = NodeSet::from_bits(number("told ")?)?;
        }
        let mut nodes = Vec::new();
        for line in lines {
            let (key, rest) = line.split_once(' ')?;
            let (id, rest) = rest.split_once(' ')?;
            let node = NodeId::new(id.parse().ok()?)?;
            match key {
                "node" => nodes.push((node, rest.to_owned())),
                "holder" if head == HEAD_3 => changes.holders.push((node, rest.parse().ok()?)),
                "stranger" if head != HEAD => {
                    changes.strangers.push((node, GenNum(rest.parse().ok()?)));
                }
                "joining" if head != HEAD => {
                    let (since, conninfo) = rest.split_once(' ')?;
                    let since = Lsn(since.parse().ok()?);
                    changes.joining.push(Joining { node, since, conninfo: conninfo.to_owned() });
                }
                _ => return None,
            }
        }
        Some(Self { cluster_id, me, database, nodes, changes })
    }

    /// The nodes.
    pub fn set(&self) -> NodeSet {
        self.nodes.iter().map(|(node, _)| *node).collect()
    }

    /// Into how many classes the values of sequences are divided.
    pub fn stride(&self) -> u8 {
        match self.changes.stride {
            0 => self.set().iter().last().map_or(1, NodeId::get),
            stride => stride,
        }
    }

    /// The numbers of its nodes, and those that no new one may get.
    pub fn numbers(&self) -> Numbers {
        Numbers { stride: self.stride(), used: self.changes.used, told: self.changes.told }
    }

    /// A name for the node that has this number now; 0 if no other one had it before.
    pub fn holder(&self, node: NodeId) -> u64 {
        let named = self.changes.holders.iter().find(|(other, _)| *other == node);
        named.map_or(0, |(_, holder)| *holder)
    }

    /// The same once a node is taken out.
    pub fn without(mut self, gone: NodeId) -> Self {
        self.changes.stride = self.stride();
        self.changes.used.insert(gone);
        self.nodes.retain(|(node, _)| *node != gone);
        self
    }

    /// Makes the configuration durable, but not yet this node's: [`activate`] does that.
    ///
    /// # Errors
    /// When the data directory cannot be written.
    pub fn save_pending(&self) -> io::Result<()> {
        self.write(PENDING)
    }

    fn write(&self, name: &str) -> io::Result<()> {
        let body = self.body();
        let mut file = fs::File::create(path(name))?;
        writeln!(file, "{body}checksum {}", checksum(&body))?;
        file.sync_all()
    }

    /// Makes the configuration known to all processes of this server.
    pub fn publish(&self) {
        let header = shmem::header();
        for (node, conninfo) in &self.nodes {
            shmem::set_conninfo(*node, conninfo);
        }
        for node in NodeSet::first(MAX_NODES) {
            shmem::peer(node).holder.store(self.holder(node), Ordering::Release);
            // The next server with this number may have another one.
            if !header.configured_nodes().contains(node) {
                shmem::peer(node).referee.store(0, Ordering::Release);
            }
        }
        let Changes { joining, strangers, .. } = &self.changes;
        let joining = joining.iter().map(|joining| joining.node).collect::<NodeSet>();
        let strangers = strangers.iter().map(|(node, _)| *node).collect::<NodeSet>();
        header.joining.store(joining.bits(), Ordering::Relaxed);
        header.strangers.store(strangers.bits(), Ordering::Relaxed);
        header.stride.store(u32::from(self.stride()), Ordering::Relaxed);
        header.my_id.store(u32::from(self.me.get()), Ordering::Relaxed);
        header.database.store(self.database, Ordering::Relaxed);
        header.nodes.store(self.set().bits(), Ordering::Release);
        header.cluster_id.store(self.cluster_id, Ordering::Relaxed);
        header.configured.store(1, Ordering::Release);
    }
}

/// The second and third line of every format. Other nodes read them.
pub fn identity_lines(cluster: u64, node: NodeId) -> String {
    format!("cluster {cluster}\nme {node}\n")
}

fn one_line(conninfo: &str) -> String {
    conninfo.replace(['\n', '\r'], " ")
}

/// A number for a text, another one for another text in all likelihood.
pub fn checksum(body: &str) -> u64 {
    // FNV-1a: enough to tell a torn file from a whole one.
    body.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

fn path(file: &str) -> PathBuf {
    sqlrun::data_directory().join(file)
}

/// This node's configuration, if it has one.
///
/// # Errors
/// When it cannot be read or is damaged.
pub fn read() -> io::Result<Option<Config>> {
    read_file(FILE)
}

/// The configuration of the node from which this data directory was copied, as long as it is
/// neither a node itself nor a server of its own.
///
/// # Errors
/// When it cannot be read or is damaged.
pub fn copied() -> io::Result<Option<Config>> {
    read_file(COPIED)
}

/// Whether this was a node of the cluster and is none any more.
pub fn was_dropped(node: NodeId) -> bool {
    let known = |config: Config| config.changes.used.contains(node) && !config.set().contains(node);
    read().is_ok_and(|config| config.is_some_and(known))
}

/// Changes this node's configuration, durably, and tells all processes. Nothing happens if `change`
/// changes nothing.
///
/// # Errors
/// When there is none, or the data directory cannot be read or written.
pub fn change(change: impl FnOnce(&mut Config)) -> io::Result<()> {
    let directory = fs::File::open(sqlrun::data_directory())?;
    // One at a time; closing the file ends it.
    directory.lock()?;
    let missing = || io::Error::new(io::ErrorKind::NotFound, "this node belongs to no cluster");
    let old = read()?.ok_or_else(missing)?;
    let mut new = old.clone();
    change(&mut new);
    if new != old {
        new.write(CHANGED)?;
        fs::rename(path(CHANGED), path(FILE))?;
        directory.sync_all()?;
        new.publish();
    }
    Ok(())
}

/// Whether this server starts as a standby of a node.
pub fn is_standby_of_node() -> bool {
    path(STANDBY_SIGNAL).exists() && (exists() || path(COPIED).exists())
}

/// This node's configuration as [`follow`] takes it.
///
/// # Errors
/// When it cannot be read.
pub fn text() -> io::Result<String> {
    fs::read_to_string(path(FILE))
}

/// On a standby: keeps what the configuration of its node is now.
///
/// # Errors
/// When it is none, or the data directory cannot be written.
pub fn follow(text: &str) -> io::Result<()> {
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, "it is damaged");
    set_copied(&Config::parse(text).ok_or_else(damaged)?)
}

/// The same of one that has been read.
///
/// # Errors
/// When the data directory cannot be written.
pub fn set_copied(config: &Config) -> io::Result<()> {
    if copied()?.as_ref() != Some(config) {
        config.write(CHANGED)?;
        fs::rename(path(CHANGED), path(COPIED))?;
        fs::File::open(sqlrun::data_directory())?.sync_all()?;
    }
    Ok(())
}

/// Whether this data directory belongs to a cluster.
pub fn exists() -> bool {
    path(FILE).exists()
}

/// Whether a node, or one that is being added, is to go on from its slot here. Also in single-user mode.
pub fn keeps_log_for(node: NodeId) -> bool {
    let is_awaited = |one: &Joining| one.node == node && one.since != UNFINISHED;
    let needs = |config: Config| {
        config.set().contains(node) || config.changes.joining.iter().any(is_awaited)
    };
    read().map_or(true, |config| config.is_some_and(needs))
}

/// The configuration that waits for [`activate`], if there is one.
///
/// # Errors
/// When it cannot be read or is damaged.
pub fn pending() -> io::Result<Option<Config>> {
    read_file(PENDING)
}

fn read_file(name: &str) -> io::Result<Option<Config>> {
    match fs::read_to_string(path(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
        Ok(text) => match Config::parse(&text) {
            Some(config) => Ok(Some(config)),
            None => Err(io::Error::new(io::ErrorKind::InvalidData, "it is damaged")),
        },
    }
}

/// Makes the pending configuration this node's.
///
/// # Errors
/// When there is none, or the data directory cannot be written.
pub fn activate() -> io::Result<()> {
    let text = fs::read_to_string(path(PENDING))?;
    let config = Config::parse(&text)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "it is damaged"))?;
    fs::rename(path(PENDING), path(FILE))?;
    remove_origin()?;
    // A campaigner of an earlier cluster may have read its state to the end after that was left.
    end_machine();
    config.publish();
    // They call the server's own functions for advisory locks, notifications and the like.
    crate::pg::catalog::invalidate_plans();
    // Not earlier: a server that is neither a copy nor a node takes everybody's writes.
    shmem::header().copied.store(0, Ordering::Release);
    Ok(())
}

/// From here on this is no copy any more.
fn forget_origin() -> io::Result<()> {
    remove_origin()?;
    shmem::header().copied.store(0, Ordering::Release);
    Ok(())
}

fn remove_origin() -> io::Result<()> {
    match fs::remove_file(path(COPIED)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    fs::File::open(sqlrun::data_directory())?.sync_all()
}

/// A data directory that comes from a base backup is not the node from which it was taken: that one
/// has gone on since, and what it has promised is not known here.
fn set_copy_aside() -> io::Result<()> {
    if path(BACKUP_LABEL).exists() && exists() {
        fs::rename(path(FILE), path(COPIED))?;
        fs::File::open(sqlrun::data_directory())?.sync_all()?;
    }
    if let Some(origin) = copied()? {
        let header = shmem::header();
        header.standby.store(u32::from(path(STANDBY_SIGNAL).exists()), Ordering::Release);
        header.database.store(origin.database, Ordering::Relaxed);
        header.copied.store(u32::from(origin.me.get()), Ordering::Release);
        pgrx::log!(
            "multimaster: this server is a copy of node {}; it serves no clients before \
             mtm.join_node() makes it a node, or mtm.unconfigure_node() a server of its own",
            origin.me
        );
    }
    Ok(())
}

/// Takes the node out of its cluster: removes the configuration, pending or not, and tells all
/// processes.
///
/// # Errors
/// When a file cannot be removed.
pub fn remove() -> io::Result<()> {
    for file in [PENDING, FILE] {
        match fs::remove_file(path(file)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    forget_origin()?;
    let header = shmem::header();
    header.configured.store(0, Ordering::Release);
    header.draining.store(0, Ordering::Release);
    header.refereed_out.store(0, Ordering::Release);
    header.clean_referee.store(0, Ordering::Release);
    end_machine();
    header.left_out.store(0, Ordering::Release);
    header.nodes.store(0, Ordering::Relaxed);
    header.my_id.store(0, Ordering::Relaxed);
    header.cluster_id.store(0, Ordering::Relaxed);
    Ok(())
}

fn end_machine() {
    shmem::header().started.store(0, Ordering::Release);
    shmem::node(shmem::NodeState::end);
}

/// Reads the configuration at server start and publishes it.
pub fn load() {
    if let Err(error) = set_copy_aside() {
        pgrx::ereport!(
            ERROR,
            pgrx::PgSqlErrorCode::ERRCODE_IO_ERROR,
            format!("could not set \"{FILE}\" of a base backup aside: {error}")
        );
    }
    match fs::read_to_string(path(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => {
            pgrx::ereport!(
                ERROR,
                pgrx::PgSqlErrorCode::ERRCODE_IO_ERROR,
                format!("could not read \"{FILE}\": {error}")
            );
        }
        Ok(text) => match Config::parse(&text) {
            Some(config) => {
                config.publish();
                crate::durable::compare_stop();
                warn_about_settings(config.nodes.len());
            }
            None => {
                pgrx::ereport!(
                    ERROR,
                    pgrx::PgSqlErrorCode::ERRCODE_DATA_CORRUPTED,
                    format!("\"{FILE}\" is damaged or of another version"),
                    "Restore the file from a backup of this data directory."
                );
            }
        },
    }
}

/// Settings that may have been changed since the cluster of so many nodes was made, and fall short now.
pub fn shortfalls(nodes: usize) -> Vec<requirements::Problem> {
    let number = |name| sqlrun::setting(name).parse().unwrap_or(0);
    let settings = Settings {
        wal_level: sqlrun::setting(c"wal_level"),
        max_connections: number(c"max_connections"),
        max_prepared_transactions: number(c"max_prepared_transactions"),
        max_worker_processes: number(c"max_worker_processes"),
        max_wal_senders: number(c"max_wal_senders"),
        max_replication_slots: number(c"max_replication_slots"),
        other_slots: 0,
        max_workers: number(c"multimaster.max_workers"),
        preload: sqlrun::setting(c"shared_preload_libraries"),
        output_plugin_libraries: sqlrun::setting_if_known(c"output_plugin_libraries"),
    };
    let n = i64::try_from(nodes).unwrap_or(i64::MAX);
    let peers = (n - 1) * settings.max_connections;
    requirements::shortfalls(&settings, n, peers)
}

/// A server that can still start says what will fail.
fn warn_about_settings(nodes: usize) {
    let short = shortfalls(nodes);
    if !short.is_empty() {
        let lines: Vec<_> = short.iter().map(requirements::Problem::text).collect();
        report::warning(
            "settings of this node fall short of what its cluster needs",
            &lines.join("\n"),
            "Change them in postgresql.conf and restart the server.",
        );
    }
}
