//! Where an application runs: a directory beside the nodes' own, a role, ports and processes.

use super::journal::Journal;
use super::processes::{self, Processes};
use crate::cluster::Cluster;
use crate::server::{DATABASE, Server, free_ports, succeed};
use anyhow::{Result, anyhow};
use std::ffi::OsStr;
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

pub(super) const INSTANCES: [usize; 3] = [1, 2, 3];
/// Applications are no superusers.
pub(super) const ROLE: &str = "application";
/// Large applications take minutes on a small machine.
pub(super) const STARTING: Duration = Duration::from_secs(600);

pub(super) struct Stage<'a> {
    pub(super) cluster: &'a Cluster,
    /// Every process works here.
    pub(super) dir: PathBuf,
    /// What was installed.
    pub(super) packages: PathBuf,
    pub(super) processes: Processes,
    next_port: u16,
}

impl<'a> Stage<'a> {
    pub(super) fn new(cluster: &'a Cluster, packages: PathBuf) -> Result<Self> {
        cluster.session(1)?.run(&format!(
            "CREATE ROLE {ROLE} LOGIN;
             GRANT CREATE ON DATABASE {DATABASE} TO {ROLE};
             GRANT CREATE ON SCHEMA public TO {ROLE}"
        ))?;
        let dir = cluster.dir.join("application");
        std::fs::create_dir(&dir)?;
        // Node.js looks for packages beside the script.
        std::os::unix::fs::symlink(packages.join("node_modules"), dir.join("node_modules"))?;
        let (processes, next_port) = (Processes::new(&dir), cluster.free_ports(1)?);
        let stage = Self { cluster, dir, packages, processes, next_port };
        stage.write("journal", "")?;
        stage.write("journal.mjs", include_str!("journal.mjs"))?;
        stage.write("web.mjs", include_str!("web.mjs"))?;
        Ok(stage)
    }

    pub(super) fn write(&self, name: &str, text: &str) -> Result<()> {
        Ok(std::fs::write(self.dir.join(name), text)?)
    }

    pub(super) fn journal(&self) -> PathBuf {
        self.dir.join("journal")
    }

    /// Loads look for this file.
    pub(super) fn end_load(&self) -> Result<()> {
        self.write("end", "")
    }

    /// Free ports that were not handed out before.
    pub(super) fn ports<const N: usize>(&mut self) -> Result<[u16; N]> {
        self.next_port = free_ports(self.next_port, N, false)?;
        Ok(std::array::from_fn(|_| {
            self.next_port += 1;
            self.next_port - 1
        }))
    }

    /// Its own one first.
    pub(super) fn servers_of(&self, instance: usize) -> Vec<&'a Server> {
        let all = &self.cluster.nodes;
        all.iter().cycle().skip(instance - 1).take(all.len()).collect()
    }

    /// A program that sees nothing of the user's settings, such as his databases or proxies.
    pub(super) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = processes::command(program);
        let mut path = self.packages.join("bin:").into_os_string();
        path.extend(std::env::var_os("PATH"));
        command.current_dir(&self.dir).env_clear().env("PATH", path).env("HOME", &self.dir);
        command.envs([("LANG", "C.UTF-8"), ("TZ", "UTC"), ("DO_NOT_TRACK", "1")]);
        command
    }

    /// The same as a part of an instance, with libpq's list of hosts.
    pub(super) fn instance(&self, instance: usize, program: impl AsRef<OsStr>) -> Command {
        let servers = self.servers_of(instance);
        let mut command = self.command(program);
        command.env("INSTANCE", instance.to_string());
        command.env("PGAPPNAME", format!("instance{instance}"));
        command.env("PGHOST", vec!["127.0.0.1"; servers.len()].join(","));
        command.env("PGPORT", list(servers.iter().map(|server| server.port)));
        command.envs([("PGUSER", ROLE), ("PGDATABASE", DATABASE)]);
        command
    }

    /// Runs a program to its end as the first instance.
    pub(super) fn prepare(&self, program: &str, arguments: &[&str]) -> Result<()> {
        let mut command = self.instance(1, program);
        command.args(arguments);
        succeed(command, program)
    }

    /// Starts a script that sends requests to the instances at these ports, once they listen.
    pub(super) fn start_web_load(&mut self, script: &str, ports: [u16; 3]) -> Result<()> {
        ports.into_iter().try_for_each(|port| self.wait_for_port(port))?;
        self.write("load.mjs", script)?;
        let mut load = self.command("node");
        load.arg("load.mjs").env("WEB_PORTS", list(ports));
        self.processes.start("load", load)?;
        self.wait_ready(INSTANCES.len())
    }

    pub(super) fn wait_for_port(&mut self, port: u16) -> Result<()> {
        self.until(&format!("port {port} is open"), STARTING, |_| {
            Ok(TcpStream::connect(("127.0.0.1", port)).ok().map(drop))
        })
    }

    /// Waits until so many instances have said so.
    pub(super) fn wait_ready(&mut self, instances: usize) -> Result<()> {
        self.until(&format!("{instances} instances are ready"), STARTING, |stage| {
            let ready = Journal::read(&stage.journal())?.count("ready");
            Ok((ready >= instances).then_some(()))
        })
    }

    /// As [`crate::wait::until`], while the processes are watched.
    pub(super) fn until<T>(
        &mut self,
        what: &str,
        limit: Duration,
        mut probe: impl FnMut(&Self) -> Result<Option<T>>,
    ) -> Result<T> {
        let start = Instant::now();
        loop {
            self.processes.watch(Duration::from_secs(1))?;
            let error = match probe(self) {
                Ok(Some(value)) => return Ok(value),
                Ok(None) => anyhow!("see the logs in {}", self.dir.display()),
                Err(error) => error,
            };
            if start.elapsed() > limit {
                return Err(error.context(format!("not within {} s: {what}", limit.as_secs())));
            }
        }
    }

    /// One value from the application's tables.
    pub(super) fn ask(&self, query: &str) -> Result<String> {
        Ok(self.cluster.session(1)?.one(query)?)
    }

    /// Waits until a query that counts something says 0.
    pub(super) fn until_none(&mut self, what: &str, limit: Duration, query: &str) -> Result<()> {
        self.until(&format!("no {what}"), limit, |stage| match stage.ask(query)?.as_str() {
            "0" => Ok(Some(())),
            count => Err(anyhow!("there are {count}")),
        })
    }
}

fn list(ports: impl IntoIterator<Item = u16>) -> String {
    ports.into_iter().map(|port| port.to_string()).collect::<Vec<_>>().join(",")
}
