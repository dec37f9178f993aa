//! `HAProxy` before the instances that run on Node.js, whose driver takes no list of hosts.

use super::stage::{INSTANCES, Stage};
use anyhow::Result;
use std::fmt::Write;
use std::process::Command;

/// A port for each instance. It leads to the instance's own node while that takes logins, else to the next.
pub(super) struct Balancer([u16; 3]);

impl Balancer {
    pub(super) fn start(stage: &mut Stage<'_>) -> Result<Self> {
        let ports = stage.ports()?;
        let mut text = include_str!("haproxy.cfg").to_owned();
        for (instance, port) in INSTANCES.into_iter().zip(ports) {
            writeln!(text, "\nlisten instance{instance}\n    bind 127.0.0.1:{port}")?;
            for (place, server) in stage.servers_of(instance).into_iter().enumerate() {
                let backup = if place == 0 { "" } else { " backup" };
                writeln!(text, "    server node{} 127.0.0.1:{}{backup}", server.id, server.port)?;
            }
        }
        stage.write("haproxy.cfg", &text)?;
        let mut haproxy = stage.command("/usr/sbin/haproxy");
        haproxy.args(["-db", "-f", "haproxy.cfg"]);
        stage.processes.start("haproxy", haproxy)?;
        stage.wait_for_port(ports[0])?;
        Ok(Self(ports))
    }

    pub(super) const fn port(&self, instance: usize) -> u16 {
        self.0[instance - 1]
    }

    /// Node.js as a part of an instance.
    pub(super) fn node(&self, stage: &Stage<'_>, instance: usize) -> Command {
        let mut command = stage.instance(instance, "node");
        command.env("PGHOST", "127.0.0.1").env("PGPORT", self.port(instance).to_string());
        command
    }
}
