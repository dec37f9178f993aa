//! Matrix Synapse: the main process and two workers. Each of the three stores events and serves one user.
//!
//! It orders events by a sequence, and a client is never sent an event with a lower number than it has seen.

use super::installed::Packages;
use super::outage::Outage;
use super::stage::{INSTANCES, Stage};
use super::trial::Application;
use anyhow::{Result, ensure};
use serde_json::json;

pub(super) const APPLICATION: Application = Application {
    name: "synapse",
    packages: Packages::Pip(include_str!("requirements.txt")),
    start,
    finish,
};

const NAMES: [&str; 3] = ["master", "worker2", "worker3"];

fn start(stage: &mut Stage<'_>) -> Result<()> {
    let ([redis], web, inner) = (stage.ports()?, stage.ports::<3>()?, stage.ports::<3>()?);
    let mut server = stage.command("redis-server");
    server.args(["--bind", "127.0.0.1", "--save", "", "--port", &redis.to_string()]);
    stage.processes.start("redis", server)?;

    let address = |port: u16| json!({"host": "127.0.0.1", "port": port});
    let shared = json!({
        "redis": {"enabled": true, "host": "127.0.0.1", "port": redis},
        "instance_map":
            {"main": address(inner[0]), NAMES[1]: address(inner[1]), NAMES[2]: address(inner[2])},
        "stream_writers": {"events": NAMES},
    });
    stage.write("homeserver.yaml", include_str!("homeserver.yaml"))?;
    stage.write("shared.yaml", &shared.to_string())?;
    let common = ["-c", "homeserver.yaml", "-c", "shared.yaml"];
    stage.prepare("synapse_homeserver", &[&common[..], &["--generate-keys"]].concat())?;

    for (at, instance) in INSTANCES.into_iter().enumerate() {
        let listeners = [listener(web[at], "client"), listener(inner[at], "replication")];
        let (program, own) = if at == 0 {
            ("synapse_homeserver", json!({"listeners": listeners}))
        } else {
            let app = "synapse.app.generic_worker";
            let own =
                json!({"worker_app": app, "worker_name": NAMES[at], "worker_listeners": listeners});
            ("synapse_worker", own)
        };
        let file = format!("{}.yaml", NAMES[at]);
        stage.write(&file, &own.to_string())?;
        let mut command = stage.instance(instance, program);
        command.args(common).args(["-c", &file]);
        stage.processes.start(NAMES[at], command)?;
        // The main process makes the schema, and workers do not start without it.
        stage.wait_for_port(web[0])?;
    }
    stage.start_web_load(include_str!("load.mjs"), web)
}

fn listener(port: u16, resource: &str) -> serde_json::Value {
    json!({
        "type": "http", "bind_addresses": ["127.0.0.1"], "port": port,
        "resources": [{"names": [resource]}],
    })
}

/// Synapse gives each room to one of the writers; with a single writer the sequence would not matter.
fn finish(stage: &mut Stage<'_>, _: &Outage) -> Result<String> {
    let messages = "FROM events WHERE type = 'm.room.message'";
    let writers = stage.ask(&format!("SELECT count(DISTINCT instance_name) {messages}"))?;
    ensure!(writers == "3", "messages were stored by {writers} processes");
    Ok(format!("{} messages from 3 writers", stage.ask(&format!("SELECT count(*) {messages}"))?))
}
