//! `cargo xtask test containers`: containers without rights and with a read-only root become one cluster,
//! whatever is done to them, and their clients lose nothing that was acknowledged.
//!
//! They run on podman, without a daemon, a registry or a network of the machine's own.

mod begins;
mod habits;
mod lives;
mod load;
mod network;
mod node;

use crate::artefacts::Profile;
use crate::host::{default_directory, is_root, repository};
use crate::image::{NAME, tag};
use crate::server::succeed;
use crate::suite::Tally;
use crate::wait::until;
use anyhow::{Context, Result, ensure};
use network::Network;
use node::{Node, podman};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

/// A new cluster, or a node that comes back.
const ONLINE_WITHIN: Duration = Duration::from_secs(180);
/// What orchestrators give a container by default.
const STOPPED_WITHIN: Duration = Duration::from_secs(30);
/// The tags of the test's images end like this: an image that somebody uses stays as it is.
const TAGS: [&str; 2] = ["test", "test-newer"];

/// A check gets five nodes that have never run.
type Check = fn(&[Node]) -> Result<()>;

const CHECKS: [(&str, Check); 5] = [
    ("HAProxy reads its file", haproxy),
    ("the habits are those of the official image", habits::check),
    ("a lost volume comes back and an update goes on under load", lives::loss_and_update),
    ("three nodes become five, and three again", lives::more_and_fewer),
    ("nodes that start at the same moment become one cluster, killed or not", begins::check),
];

/// Runs the checks whose names contain one of the words, or all, on the image that is `given` or a
/// new one. Nothing if that needs root.
///
/// # Errors
/// When there is no image, or podman cannot run it here.
pub fn run(
    profile: Profile,
    given: Option<&str>,
    words: &[String],
    dir: Option<&Path>,
) -> Result<Option<Tally>> {
    if !is_root() {
        println!("Not tried: only root can make networks for containers.");
        return Ok(None);
    }
    let is_wanted = |name: &str| words.is_empty() || words.iter().any(|word| name.contains(word));
    ensure!(CHECKS.iter().any(|(name, _)| is_wanted(name)), "no check has such a name");
    crate::packages::ensure_for_containers()?;
    let home = match dir {
        Some(dir) => std::path::absolute(dir)?,
        None => default_directory("containers")?,
    };
    match given {
        Some(given) => drop(podman(&["tag", given, &image(), &newer()])?),
        None => load_images(profile, &home)?,
    }
    node::once(&image(), &["true"])
        .context("podman is installed, but cannot run containers here")?;
    let network = Network::new()?;
    let nodes = [1, 2, 3, 4, 5].map(|id| Node::new(id, &home.join("nodes"), &network));
    let mut tally = Tally::default();
    // What an interrupted test has left.
    nodes.iter().try_for_each(Node::remove)?;
    for (name, check) in CHECKS.into_iter().filter(|(name, _)| is_wanted(name)) {
        let began = Instant::now();
        if let Err(error) = check(&nodes) {
            let said: Vec<_> = nodes.iter().map(Node::said_last).collect();
            println!("  {name}: FAILED\n{error:#}\n{}", said.join("\n"));
            // What a client has seen may be minutes old.
            let logs = home.join("logs").join(name.replace(' ', "-"));
            let _ = std::fs::remove_dir_all(&logs);
            nodes.iter().try_for_each(|node| node.save_logs(&logs))?;
            println!("  whole logs are in {}", logs.display());
            tally.fail(format!("{name}: {error:#}"));
        } else {
            println!("  {name}: ok ({} s)", began.elapsed().as_secs());
            tally.passed += 1;
        }
        nodes.iter().try_for_each(Node::remove)?;
    }
    podman(&["rmi", &image(), &newer()])?;
    println!("  not tried here: compose.yaml and kubernetes.yaml");
    Ok(Some(tally))
}

fn haproxy(_: &[Node]) -> Result<()> {
    crate::packages::ensure_for_balancing()?;
    let mut haproxy = Command::new("haproxy");
    haproxy.arg("-c").arg("-f").arg(repository().join("mtm-ext/containers/haproxy.cfg"));
    succeed(haproxy, "haproxy")
}

fn image() -> String {
    format!("{NAME}:{}-{}", tag(), TAGS[0])
}

/// Another image with the same contents. How releases work together, the checks of updates show.
fn newer() -> String {
    format!("{NAME}:{}-{}", tag(), TAGS[1])
}

fn load_images(profile: Profile, home: &Path) -> Result<()> {
    let package = crate::deb::make(profile, &home.join("package"))?.deb;
    let layer = crate::image::layer(&package, &home.join("image"))?;
    let file = home.join("image.tar");
    for end in TAGS {
        layer.pack(
            &format!("{}-{end}", tag()),
            &format!("{}.{end}", crate::release::name()),
            &file,
        )?;
        podman(&["load", "-i", &file.display().to_string()])?;
    }
    std::fs::remove_file(file)?;
    layer.remove()
}

/// Waits until a container has said this.
fn says(node: &Node, words: &str) -> Result<()> {
    until(&format!("node{} says \"{words}\"", node.id), ONLINE_WITHIN, || {
        Ok(node.log().contains(words).then_some(()))
    })
}

/// Each of them has all of them and nobody else in its cluster, and all come from the same first server.
fn is_one_cluster(nodes: &[Node]) -> Result<()> {
    let seen = format!(
        "SELECT mtm.accepts_clients() AND count(*) = {} AND bool_and(enabled) FROM mtm.nodes()",
        nodes.len()
    );
    // The server with which a node has joined is not the one that stays.
    nodes.iter().try_for_each(|node| says(node, "Answering on"))?;
    let mut origins = Vec::new();
    for node in nodes {
        origins.push(until(
            &format!("node{} sees all nodes online", node.id),
            ONLINE_WITHIN,
            || {
                std::thread::sleep(Duration::from_millis(100));
                let origin = || node.ask("SELECT system_identifier FROM pg_control_system()");
                (node.ask(&seen)? == "t").then(origin).transpose()
            },
        )?);
    }
    origins.dedup();
    ensure!(origins.len() == 1, "there is more than one cluster: {origins:?}");
    Ok(())
}

/// Does the same to all of them at the same moment.
fn at_once(nodes: &[Node], job: impl Fn(&Node) -> Result<()> + Sync) -> Result<()> {
    std::thread::scope(|scope| {
        let jobs: Vec<_> = nodes.iter().map(|node| scope.spawn(|| job(node))).collect();
        jobs.into_iter().try_for_each(|job| job.join().expect("it does not panic"))
    })
}

/// SIGTERM ends it in time, and without an error.
fn stop(node: &Node) -> Result<()> {
    let status = node.stop(STOPPED_WITHIN)?;
    ensure!(status == "0", "node{} has ended with status {status}", node.id);
    Ok(())
}

/// Its server has started from one that was shut down.
fn has_not_recovered(node: &Node) -> Result<()> {
    let is_clean = node.log().contains("database system was shut down at");
    ensure!(is_clean, "node{} had to recover after a polite stop", node.id);
    Ok(())
}
