//! A group of servers in one directory: a multimaster cluster, or a baseline to compare with.
//!
//! ```text
//! D/cluster.json          what was started, with ports, process ids and settings
//! D/tree/                 the extension as the servers load it
//! D/node1/data            data directory
//! D/node1/postgres.log    the server's log
//! D/s/                    Unix sockets
//! ```

use crate::artefacts::{self, Profile};
use crate::host::{give_to_server, is_aged};
use crate::server::{DATABASE, Life, Server, free_ports};
use crate::session::Session;
use crate::wait::{step, until};
use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::thread::ScopedJoinHandle;
use std::time::Duration;

const STATE_FILE: &str = "cluster.json";
/// Where free ports are looked for when nothing is said.
const FIRST_PORT: u16 = 21001;
/// How long a new cluster may take until every node is online.
const ONLINE_WITHIN: Duration = Duration::from_secs(60);

/// What the servers are to each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// Nodes of a multimaster cluster.
    Multimaster,
    /// One ordinary server.
    Plain,
    /// A primary and synchronous standbys at `remote_apply`.
    Streaming,
}

/// What to start.
#[derive(Debug, Clone)]
pub struct Order {
    /// What the servers are to each other.
    pub kind: Kind,
    /// How many servers.
    pub nodes: usize,
    /// Where.
    pub dir: PathBuf,
    /// The first port, if it matters.
    pub port: Option<u16>,
    /// Settings on top of ours.
    pub set: Vec<(String, String)>,
    /// How to compile the extension.
    pub profile: Profile,
}

/// Servers, as written to the state file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Cluster {
    /// What the servers are to each other.
    pub kind: Kind,
    /// The directory everything is in.
    pub dir: PathBuf,
    /// The servers' version.
    pub version: String,
    /// Settings that were asked for.
    pub settings: Vec<(String, String)>,
    /// The servers, in order of their numbers.
    pub nodes: Vec<Server>,
    /// Whether all of them were made and are what they should be to each other.
    pub complete: bool,
}

impl Cluster {
    /// Creates the servers, starts them and makes them what they are to be to each other.
    ///
    /// # Errors
    /// When the directory is in use, a port is taken, or anything on the way fails.
    pub fn create(order: &Order) -> Result<Self> {
        let library = match order.kind {
            Kind::Multimaster => Some(artefacts::build(order.profile)?),
            Kind::Plain | Kind::Streaming => {
                crate::packages::ensure()?;
                None
            }
        };
        Self::create_with(order, &crate::host::repository(), library.as_deref())
    }

    /// A new cluster of as many nodes beside this one, with the same library and further settings.
    /// What an earlier one has left there is removed.
    ///
    /// # Errors
    /// As [`Self::create`].
    pub fn another(&self, name: &str, set: &[(&str, &str)]) -> Result<Self> {
        self.beside(name, self.kind, self.nodes.len(), set)
    }

    /// The same with servers of another kind, or another number of them.
    ///
    /// # Errors
    /// As [`Self::create`].
    pub fn beside(
        &self,
        name: &str,
        kind: Kind,
        nodes: usize,
        set: &[(&str, &str)],
    ) -> Result<Self> {
        self.like_this(&self.order(name, kind, nodes, set)?)
    }

    /// The same with everything as ordered but the library.
    ///
    /// # Errors
    /// As [`Self::create`].
    pub fn like_this(&self, order: &Order) -> Result<Self> {
        let library = artefacts::staged(&self.dir.join("tree"));
        Self::create_with(order, &crate::host::repository(), Some(&library))
    }

    /// The same as [`Self::another`] with a library that was built from other `sources`.
    ///
    /// # Errors
    /// As [`Self::create`].
    pub fn of_release(&self, name: &str, sources: &Path, library: &Path) -> Result<Self> {
        let order = self.order(name, self.kind, self.nodes.len(), &[])?;
        Self::create_with(&order, sources, Some(library))
    }

    /// The same as [`Self::another`] of databases with this encoding, in each of which `before` has run.
    ///
    /// # Errors
    /// As [`Self::create`].
    pub fn encoded(&self, encoding: &str, before: &str) -> Result<Self> {
        let options = format!("TEMPLATE template0 ENCODING '{encoding}' LOCALE 'C'");
        self.another_of(encoding, |new| {
            new.create_equal(&options, is_aged())?;
            new.each(|server| Ok(server.connect()?.run(before).map(drop)?))
        })
    }

    /// The same as [`Self::another`] of [aged](crate::aging) servers.
    ///
    /// # Errors
    /// As [`Self::create`].
    pub fn aged(&self) -> Result<Self> {
        self.another_of("aged", |new| new.create_equal("", true))
    }

    fn another_of(&self, name: &str, servers: impl FnOnce(&Self) -> Result<()>) -> Result<Self> {
        let order = self.order(name, self.kind, self.nodes.len(), &[("fsync", "off")])?;
        let library = artefacts::staged(&self.dir.join("tree"));
        Self::create_by(&order, |new| {
            artefacts::stage_from(&crate::host::repository(), &library, &new.dir.join("tree"))?;
            servers(new)?;
            new.unite()
        })
    }

    fn order(&self, name: &str, kind: Kind, nodes: usize, set: &[(&str, &str)]) -> Result<Order> {
        let dir = self.dir.with_extension(name);
        Self::clear(&dir)?;
        let more = set.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let set = self.settings.iter().cloned().chain(more).collect();
        let port = Some(self.free_ports(nodes)?);
        Ok(Order { kind, nodes, dir, port, set, profile: Profile::Dev })
    }

    /// So many free ports in a row, behind those of the nodes.
    ///
    /// # Errors
    /// When there are none.
    pub fn free_ports(&self, count: usize) -> Result<u16> {
        let behind = self.nodes.iter().map(|node| node.port + 1).max().unwrap_or(FIRST_PORT);
        free_ports(behind, count, false)
    }

    fn create_with(order: &Order, sources: &Path, library: Option<&Path>) -> Result<Self> {
        Self::create_by(order, |cluster| cluster.make(sources, library))
    }

    fn create_by(order: &Order, make: impl FnOnce(&mut Self) -> Result<()>) -> Result<Self> {
        let mut cluster = Self::lay_out(order)?;
        cluster.save()?;
        if let Err(error) = make(&mut cluster) {
            // Nothing half made keeps running; its files stay to be looked at.
            for server in &cluster.nodes {
                server.kill()?;
            }
            return Err(error);
        }
        cluster.complete = true;
        cluster.save()?;
        Ok(cluster)
    }

    fn make(&mut self, sources: &Path, library: Option<&Path>) -> Result<()> {
        if let Some(library) = library {
            artefacts::stage_from(sources, library, &self.dir.join("tree"))?;
        }
        match self.kind {
            Kind::Streaming => self.create_streaming(),
            Kind::Plain => self.create_equal("", is_aged()),
            Kind::Multimaster => {
                self.create_equal("", is_aged())?;
                self.unite()
            }
        }
    }

    /// New servers in the places of these. Each one's log stays beside the new one, as `NAME.log`.
    ///
    /// # Errors
    /// As [`Self::create`].
    pub fn renew(&mut self, name: &str) -> Result<()> {
        self.each(|server| {
            server.discard()?;
            let log =
                std::fs::rename(&server.log, server.log.with_file_name(format!("{name}.log")));
            // An attempt that has failed may have left none.
            [log, std::fs::remove_dir_all(&server.data)]
                .into_iter()
                .filter(|done| !done.as_ref().is_err_and(|why| why.kind() == ErrorKind::NotFound))
                .collect::<Result<(), _>>()
                .with_context(|| format!("cannot clear away node {}", server.id))
        })?;
        self.make(&crate::host::repository(), None)?;
        self.save()
    }

    fn lay_out(order: &Order) -> Result<Self> {
        if order.nodes == 0 || order.nodes > 16 {
            bail!("a cluster has 1 to 16 nodes, not {}", order.nodes);
        }
        let dir = std::path::absolute(&order.dir)?;
        if dir.join(STATE_FILE).exists() {
            bail!("there is already a cluster in {}", dir.display());
        }
        if std::fs::read_dir(&dir).is_ok_and(|mut entries| entries.next().is_some()) {
            bail!("{} is not empty and holds no cluster", dir.display());
        }
        let port = free_ports(order.port.unwrap_or(FIRST_PORT), order.nodes, order.port.is_some())?;
        std::fs::create_dir_all(dir.join("s"))
            .with_context(|| format!("cannot create {}", dir.display()))?;
        let dir = dir.canonicalize()?;
        give_to_server(&dir.join("s"))?;
        let mut nodes = Vec::new();
        for (id, port) in (1..=order.nodes).zip(port..) {
            nodes.push(Server::new(id, &dir.join(format!("node{id}")), port));
        }
        let version = crate::host::server_version()?;
        Ok(Self {
            kind: order.kind,
            dir,
            version,
            settings: order.set.clone(),
            nodes,
            complete: false,
        })
    }

    /// Reads the cluster in `dir`.
    ///
    /// # Errors
    /// When there is none.
    pub fn load(dir: &Path) -> Result<Self> {
        let cluster = Self::read(dir)?;
        let version = cluster.version.split('.').next().and_then(|major| major.parse().ok());
        crate::host::choose(version.unwrap_or(crate::host::USUAL))
            .with_context(|| format!("the cluster in {}", dir.display()))?;
        Ok(cluster)
    }

    /// The same without its major version becoming that of this program.
    ///
    /// # Errors
    /// When there is none.
    pub fn read(dir: &Path) -> Result<Self> {
        let file = dir.join(STATE_FILE);
        let text = std::fs::read_to_string(&file).with_context(|| {
            format!("no cluster in {} (start one with `cargo xtask cluster up`)", dir.display())
        })?;
        serde_json::from_str(&text).with_context(|| format!("{} cannot be read", file.display()))
    }

    /// This cluster and those that were made [beside](Self::beside) it.
    #[must_use]
    pub fn with_those_beside(&self) -> Vec<Self> {
        let entries = self.dir.parent().and_then(|parent| std::fs::read_dir(parent).ok());
        let dirs = entries.into_iter().flatten().flatten().map(|entry| entry.path());
        let ours = dirs.filter(|dir| *dir == self.dir || dir.with_extension("") == self.dir);
        ours.filter_map(|dir| Self::read(&dir).ok()).collect()
    }

    /// Writes the state file with the process ids of now.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn save(&mut self) -> Result<()> {
        for node in &mut self.nodes {
            node.pid = node.postmaster();
        }
        let file = self.dir.join(STATE_FILE);
        let new = self.dir.join("cluster.json.new");
        std::fs::write(&new, serde_json::to_string_pretty(self)? + "\n")
            .and_then(|()| std::fs::rename(&new, &file))
            .with_context(|| format!("cannot write {}", file.display()))
    }

    /// Node `id`.
    ///
    /// # Errors
    /// When there is none.
    pub fn node(&self, id: usize) -> Result<&Server> {
        let last = self.nodes.len();
        self.nodes
            .iter()
            .find(|node| node.id == id)
            .with_context(|| format!("no node {id}; there are 1 to {last}"))
    }

    /// A new session on node `id`.
    ///
    /// # Errors
    /// When it cannot be opened.
    pub fn session(&self, id: usize) -> Result<Session> {
        self.node(id)?.connect().with_context(|| format!("connecting to node {id}"))
    }

    /// Directory of the Unix sockets: below the cluster's own unless that makes the socket's name
    /// longer than the kernel allows.
    fn socket_directory(&self) -> PathBuf {
        let own = self.dir.join("s");
        if own.as_os_str().len() > 85 { PathBuf::from("/tmp") } else { own }
    }

    fn common_settings(&self) -> Vec<(String, String)> {
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        vec![
            pair("listen_addresses", "127.0.0.1"),
            pair("unix_socket_directories", &self.socket_directory().display().to_string()),
            pair("max_connections", "100"),
            pair("log_line_prefix", "%m [%p] %q%a "),
            pair("timezone", "UTC"),
            pair("log_timezone", "UTC"),
        ]
    }

    /// Settings of a node of the cluster, as the manual gives them.
    ///
    /// # Errors
    /// When the server's program cannot be run.
    pub fn node_settings(&self, server: &Server) -> Result<Vec<(String, String)>> {
        let mut settings = self.common_settings();
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        if self.kind == Kind::Multimaster {
            let workers = (self.nodes.len() * 101).max(250);
            settings.extend(artefacts::settings(&self.dir.join("tree"))?);
            settings.extend([
                pair("shared_preload_libraries", "multimaster"),
                pair("wal_level", "logical"),
                pair("max_prepared_transactions", &(self.nodes.len() * 100).to_string()),
                pair("max_wal_senders", "16"),
                pair("max_replication_slots", "32"),
                pair("max_worker_processes", &workers.to_string()),
                pair("wal_sender_timeout", "0"),
            ]);
            // Servers before 15.19 and its like do not have this one.
            if let Some(list) = server.configured("output_plugin_libraries")? {
                settings.push(pair("output_plugin_libraries", &format!("{list}, multimaster")));
            }
        }
        settings.push(pair("port", &server.port.to_string()));
        settings.extend(self.settings.clone());
        Ok(settings)
    }

    /// Nodes that do not know each other yet.
    fn create_equal(&self, database_options: &str, is_aged: bool) -> Result<()> {
        step(&format!("initdb for {} server(s)", self.nodes.len()), || {
            self.each(|server| {
                crate::initdb_cache::initdb(server)?;
                if is_aged {
                    crate::aging::age(server)?;
                }
                server.configure(&self.node_settings(server)?)
            })
        })?;
        step("starting", || {
            self.each(|server| {
                server.start()?;
                create_database_with(server, database_options)
            })
        })
    }

    fn create_streaming(&self) -> Result<()> {
        let (primary, standbys) = self.nodes.split_first().context("a cluster has nodes")?;
        step("primary", || {
            primary.initdb()?;
            primary.configure(&self.node_settings(primary)?)?;
            primary.start()?;
            create_database(primary)
        })?;
        step(&format!("{} synchronous standbys", standbys.len()), || {
            for server in standbys {
                server.clone_from(primary, &format!("standby{}", server.id))?;
                server.configure(&[("port".to_owned(), server.port.to_string())])?;
                server.start()?;
            }
            let session = primary.connect()?;
            let names = format!("{} (*)", standbys.len());
            session.run(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'"))?;
            session.run("ALTER SYSTEM SET synchronous_commit = 'remote_apply'")?;
            session.run("SELECT pg_reload_conf()")?;
            let count =
                "SELECT count(*) FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum')";
            until("all standbys are synchronous", ONLINE_WITHIN, || {
                Ok((session.one(count)? == standbys.len().to_string()).then_some(()))
            })
        })
    }

    /// Makes a multimaster cluster of the nodes and waits until all are online.
    ///
    /// # Errors
    /// With the end of the logs.
    pub fn unite(&self) -> Result<()> {
        step("mtm.init_cluster()", || {
            let (first, peers) = self.nodes.split_first().context("a cluster has nodes")?;
            let session = first.connect()?;
            session
                .run(
                    "SET client_min_messages = warning; CREATE EXTENSION IF NOT EXISTS multimaster",
                )
                .context("CREATE EXTENSION multimaster")?;
            let peers: Vec<String> =
                peers.iter().map(|peer| format!("'{}'", peer.conninfo())).collect();
            let call = format!(
                "SELECT mtm.init_cluster('{}', ARRAY[{}]::text[])",
                first.conninfo(),
                peers.join(", ")
            );
            session.run(&call).context("mtm.init_cluster()")?;
            Ok(())
        })
        .map_err(|error| self.with_logs(error))?;
        self.wait_online()
    }

    /// Waits until every node is online together with all others.
    ///
    /// # Errors
    /// With the end of the logs.
    pub fn wait_online(&self) -> Result<()> {
        if self.kind != Kind::Multimaster {
            return Ok(());
        }
        step("every node is online", || {
            until("every node is online", ONLINE_WITHIN, || self.all_online().map(Some))
        })
        .map_err(|error| self.with_logs(error))
    }

    /// That every node is online in one generation that has all of them as members. Nodes that
    /// are online one by one may be so in different generations: a restart can begin two, and
    /// who goes from the first into the second is in recovery for a moment.
    ///
    /// # Errors
    /// What is not so.
    pub fn all_online(&self) -> Result<()> {
        let words = "SELECT CASE WHEN status = 'online' AND gen_members_online = gen_configured
                            THEN 'online in generation ' || gen_num
                            ELSE concat(status, ' in generation ', gen_num, ' of ',
                                        gen_members::text, ': ', reason) END
                       FROM mtm.status()";
        let ask = |node: &Server| node.connect_as(DATABASE, "mtm_admin")?.one(words);
        let say = |node: &Server| ask(node).unwrap_or_else(|e| e.to_string());
        let all: Vec<String> = self.nodes.iter().map(say).collect();
        let together = all[0].starts_with("online in") && all.iter().all(|one| *one == all[0]);
        ensure!(together, "the nodes say: {}", all.join("; "));
        Ok(())
    }

    fn with_logs(&self, error: anyhow::Error) -> anyhow::Error {
        let logs: String = self
            .nodes
            .iter()
            .map(|node| {
                format!(
                    "\nnode {}, the end of {}:\n{}",
                    node.id,
                    node.log.display(),
                    node.log_tail(12)
                )
            })
            .collect();
        anyhow::anyhow!("{error:#}{logs}")
    }

    /// One word about a node: what `mtm.status()` says, or why it cannot be asked.
    #[must_use]
    pub fn status(&self, server: &Server) -> String {
        match server.life() {
            Life::Stopped => return "stopped".into(),
            Life::Frozen => return "frozen".into(),
            Life::Running => {}
        }
        let question = match self.kind {
            Kind::Multimaster => "SELECT status FROM mtm.status()",
            Kind::Plain | Kind::Streaming => {
                "SELECT CASE WHEN pg_is_in_recovery() THEN 'standby' ELSE 'running' END"
            }
        };
        let session = server.connect_as(DATABASE, "mtm_admin");
        match session.and_then(|session| session.one(question)) {
            Ok(status) => status,
            Err(error) => format!("unknown ({error})"),
        }
    }

    /// The line that tells people and programs how to reach a node.
    #[must_use]
    pub fn line(&self, server: &Server) -> String {
        format!("node {} {} status={}", server.id, server.conninfo(), self.status(server))
    }

    /// Builds again, replaces the staged files and starts what is stopped.
    ///
    /// # Errors
    /// When a node does not start or does not come online.
    pub fn start_all(&mut self, profile: Profile) -> Result<()> {
        if self.kind == Kind::Multimaster {
            artefacts::stage(&artefacts::build(profile)?, &self.dir.join("tree"))?;
        }
        step("starting", || self.each(Server::start))?;
        self.save()?;
        self.wait_online()
    }

    /// Stops every server; those that do not stop in time are killed.
    ///
    /// # Errors
    /// When a server cannot even be killed.
    pub fn stop_all(&mut self) -> Result<()> {
        self.each(|server| {
            if let Err(error) = server.stop() {
                eprintln!("{error:#}\nkilling node {}", server.id);
                server.kill()?;
            }
            Ok(())
        })?;
        self.save()
    }

    /// Stops every server and removes the directory.
    ///
    /// # Errors
    /// When that fails.
    pub fn destroy(mut self) -> Result<()> {
        self.each(Server::discard)?;
        self.save()?;
        std::fs::remove_dir_all(&self.dir)
            .with_context(|| format!("cannot remove {}", self.dir.display()))
    }

    /// Removes what an earlier run left in `dir`, if anything.
    ///
    /// # Errors
    /// When `dir` holds something else.
    pub fn clear(dir: &Path) -> Result<()> {
        if dir.join(STATE_FILE).exists() { Self::load(dir)?.destroy() } else { Ok(()) }
    }

    /// Does `work` for every server at the same time.
    ///
    /// # Errors
    /// The first error.
    pub fn each(&self, work: impl Fn(&Server) -> Result<()> + Sync) -> Result<()> {
        self.map(work).map(drop)
    }

    /// The same with a result of each, in the order of the nodes.
    ///
    /// # Errors
    /// The first error.
    pub fn map<T: Send>(&self, work: impl Fn(&Server) -> Result<T> + Sync) -> Result<Vec<T>> {
        let work = &work;
        std::thread::scope(|scope| {
            let threads: Vec<_> =
                self.nodes.iter().map(|server| scope.spawn(move || work(server))).collect();
            let results = threads.into_iter().map(ScopedJoinHandle::join);
            results.map(|result| result.unwrap_or_else(|panic| resume_unwind(panic))).collect()
        })
    }
}

/// Creates the database that is to be replicated.
///
/// # Errors
/// The server's refusal.
pub fn create_database(server: &Server) -> Result<()> {
    create_database_with(server, "")
}

fn create_database_with(server: &Server, options: &str) -> Result<()> {
    let conninfo = format!("{} dbname=postgres application_name=xtask", server.conninfo());
    let session = Session::open_within(&conninfo, ONLINE_WITHIN)?;
    session.run(&format!("CREATE DATABASE {DATABASE} {options}"))?;
    // The user is named like the extension's schema; its tables belong into public all the same.
    session.run(&format!("ALTER DATABASE {DATABASE} SET search_path = public"))?;
    Ok(())
}
