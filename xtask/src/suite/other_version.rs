//! Servers of another major version. Processes of their own start and end them: one process works with one version.

use super::arena::Arena;
use crate::cluster::{Cluster, Kind};
use crate::host::this_program;
use crate::server::succeed;
use anyhow::Result;
use std::path::PathBuf;
use std::process::Command;

/// They end with this.
#[derive(Debug)]
pub(super) struct OtherVersion {
    major: u32,
    dir: PathBuf,
}

impl OtherVersion {
    /// Starts a cluster of three, or an ordinary server.
    pub(super) fn start(a: &Arena, name: &str, major: u32, kind: Kind) -> Result<Self> {
        let other = Self { major, dir: a.cluster.dir.with_extension(name) };
        if other.dir.exists() {
            other.run(&["down", "--destroy"])?;
        }
        let port = a.cluster.free_ports(3)?.to_string();
        let mut up =
            vec!["up", "--port", &port, "--profile", a.profile.word(), "--set", "fsync=off"];
        up.extend((kind == Kind::Plain).then_some("--plain"));
        other.run(&up)?;
        Ok(other)
    }

    /// Its servers, to be asked only.
    pub(super) fn cluster(&self) -> Result<Cluster> {
        Cluster::read(&self.dir)
    }

    fn run(&self, verb: &[&str]) -> Result<()> {
        let mut command = Command::new(this_program()?);
        command
            .args(["--pg", &self.major.to_string(), "cluster", "--dir"])
            .arg(&self.dir)
            .args(verb);
        succeed(command, "servers of another version")
    }
}

impl Drop for OtherVersion {
    fn drop(&mut self) {
        let _ = self.run(&["down", "--destroy"]);
    }
}
