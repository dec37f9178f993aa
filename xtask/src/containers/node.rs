//! A container that is a node. Its volume, its socket and its log are in directories of the test.

use super::network::Network;
use crate::server::{said_by, succeed};
use crate::session::Session;
use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Gid, Pid, Uid, chown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The account in the image.
const ACCOUNT: u32 = 999;
/// Only the first one runs it.
const AT_FIRST: &str = "CREATE TABLE written(id int PRIMARY KEY, node int)";
/// What the nodes of a cluster of three are told.
const TOLD: [&str; 3] =
    ["MTM_NODES=node1 node2 node3", "POSTGRES_PASSWORD=it's secret", "POSTGRES_DB=mydb"];
/// On a busy machine nodes would take each other for lost.
const PATIENT: &str = "--multimaster.heartbeat_recv_timeout=5s";

#[derive(Debug)]
pub(super) struct Node {
    pub(super) id: usize,
    home: PathBuf,
    options: Vec<String>,
}

impl Node {
    pub(super) fn new(id: usize, home: &Path, network: &Network) -> Self {
        Self { id, home: home.join(id.to_string()), options: network.options(id) }
    }

    fn name(&self) -> String {
        format!("mtm-container{}", self.id)
    }

    /// A directory of its account's: `volume`, `tmp` or `scripts`.
    pub(super) fn directory(&self, part: &str) -> Result<PathBuf> {
        let place = self.home.join(part);
        std::fs::create_dir_all(&place)
            .with_context(|| format!("cannot create {}", place.display()))?;
        chown(&place, Some(Uid::from_raw(ACCOUNT)), Some(Gid::from_raw(ACCOUNT)))?;
        Ok(place)
    }

    /// Starts it for a cluster that begins with three; its volume stays if there is one.
    pub(super) fn start(&self, image: &str) -> Result<()> {
        std::fs::write(self.directory("scripts")?.join("1.sql"), AT_FIRST)?;
        self.start_with(image, &TOLD, &["-c", "max_connections=50", PATIENT])
    }

    /// Starts it with these variables and arguments.
    pub(super) fn start_with(&self, image: &str, told: &[&str], arguments: &[&str]) -> Result<()> {
        self.kill();
        let mut command = run();
        command.args(["--detach", "--shm-size", "256m", "--name", &self.name()]);
        command.arg(format!("--hostname=node{}", self.id)).args(&self.options);
        command.arg(format!("--log-opt=path={}", self.home.join("log").display()));
        command.arg("--pidfile").arg(self.home.join("pid"));
        let volumes = [
            ("volume", "/var/lib/postgresql"),
            ("tmp", "/tmp"),
            ("scripts", "/docker-entrypoint-initdb.d"),
        ];
        for (part, place) in volumes {
            command.arg("-v").arg(format!("{}:{place}", self.directory(part)?.display()));
        }
        command.args(told.iter().flat_map(|variable| ["-e", variable]));
        command.arg(image).args(arguments);
        succeed(command, "podman run")
    }

    /// As an orchestrator does it. Returns its exit status.
    pub(super) fn stop(&self, within: Duration) -> Result<String> {
        podman(&["stop", "--time", &within.as_secs().to_string(), &self.name()])?;
        Ok(podman(&["inspect", "--format={{.State.ExitCode}}", &self.name()])?.trim().to_owned())
    }

    /// Kills it while it runs, sooner than podman would.
    pub(super) fn strike(&self) -> Result<()> {
        let first = std::fs::read_to_string(self.home.join("pid"))?.trim().parse()?;
        Ok(kill(Pid::from_raw(first), Signal::SIGKILL)?)
    }

    /// Kills it at whatever it does, if it runs, and removes the container.
    fn kill(&self) {
        let name = self.name();
        // Without this the next one would stop it politely.
        let _ = podman(&["kill", &name]);
        let _ = podman(&["rm", "-f", &name]);
        let _ = std::fs::rename(self.home.join("log"), self.home.join("log.before"));
    }

    /// The same, and its volume is lost.
    pub(super) fn remove(&self) -> Result<()> {
        if !self.home.exists() {
            return Ok(());
        }
        self.kill();
        Ok(std::fs::remove_dir_all(&self.home)?)
    }

    /// What it has said since it started.
    pub(super) fn log(&self) -> String {
        let log = std::fs::read(self.home.join("log")).unwrap_or_default();
        String::from_utf8_lossy_owned(log)
    }

    /// The end of that, for people.
    pub(super) fn said_last(&self) -> String {
        let log = self.log();
        let lines: Vec<_> = log.lines().collect();
        format!("node{}:\n{}", self.id, lines[lines.len().saturating_sub(60)..].join("\n"))
    }

    /// Copies all that it has said, in this start and the one before, into a directory.
    pub(super) fn save_logs(&self, place: &Path) -> Result<()> {
        std::fs::create_dir_all(place)?;
        for name in ["log", "log.before"].into_iter().filter(|name| self.home.join(name).exists()) {
            std::fs::copy(self.home.join(name), place.join(format!("node{}.{name}", self.id)))?;
        }
        Ok(())
    }

    /// Where its socket is.
    pub(super) fn host(&self) -> String {
        self.home.join("tmp").display().to_string()
    }

    /// How its clients connect.
    pub(super) fn way(&self) -> String {
        format!("host={} user=postgres dbname=mydb", self.host())
    }

    /// The first column of the first row.
    pub(super) fn ask(&self, sql: &str) -> Result<String> {
        Ok(Session::open(&self.way())?.one(sql)?)
    }

    /// What a command says in the container.
    pub(super) fn inside(&self, command: &[&str]) -> Result<String> {
        podman(&[&["exec", &self.name()], command].concat())
    }
}

/// What a container says that runs a command instead of a node.
pub(super) fn once(image: &str, arguments: &[&str]) -> Result<String> {
    let mut command = run();
    command.args(["--rm", "--network=none", image]).args(arguments);
    said_by(command, "podman run")
}

/// What is the same for all containers. The limits are those that any machine allows.
fn run() -> Command {
    let mut command = Command::new("podman");
    command.args(["--runtime", "runc", "run", "--pull=never", "--log-driver=k8s-file"]);
    command.args(["--read-only", "--read-only-tmpfs=false"]);
    command.args(["--cap-drop=all", "--security-opt=no-new-privileges"]);
    command.args(["--ulimit=nofile=1024:1024", "--ulimit=nproc=1000:1000"]);
    command
}

pub(super) fn podman(arguments: &[&str]) -> Result<String> {
    let mut command = Command::new("podman");
    command.args(["--runtime", "runc"]).args(arguments);
    said_by(command, "podman")
}
