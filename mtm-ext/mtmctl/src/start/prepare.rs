//! A new server, and what makes the first one a cluster.

use super::others::{NAME, NAMES, SERVER};
use super::place::{HIDDEN, Place, ROLE};
use super::running::{Programs, Server};
use super::scripts;
use super::volume::{Mark, Volume};
use crate::server;
use crate::sql::Node;
use anyhow::{Context, Result, ensure};
use std::process::Command;

/// Who may connect to a node. Nodes copy it from the first one.
const ALL: &str = "local all all trust\n\
     local replication all trust\n\
     host all,replication multimaster all scram-sha-256\n\
     host all all all scram-sha-256\n";
/// Who may connect to a server that belongs to no cluster yet: what clients wrote there would be lost.
const NODES: &str = "local all all trust\n\
     host all,replication multimaster all scram-sha-256\n";
const HIDES: (&str, &str) = ("unix_socket_directories", HIDDEN);

/// Makes an empty server, which others can ask when it is started with [`start`].
pub(crate) fn prepare(place: &Place, volume: &Volume, programs: &Programs) -> Result<()> {
    println!("Making a server in \"{}\"", place.data.display());
    volume.mark(Mark::Begun)?;
    let config = Some(programs.config.clone());
    let controlled = server::Server::new(&programs.directory, &place.data, config);
    controlled.clear()?;
    // A mark names the server that is there: none now, the new one after initdb.
    volume.mark(Mark::Begun)?;
    // A shell reads the words that were given, as in the official image: they may have quotes.
    let mut initdb = Command::new("sh");
    initdb.arg("-c").arg(format!("exec \"$0\" \"$@\" {}", place.initdb));
    initdb.arg(programs.directory.join("initdb"));
    initdb.arg("-D").arg(&place.data).args(["--username", &place.user, "--encoding=UTF8"]);
    initdb.args(["--locale=C.UTF-8", "--auth-local=trust", "--auth-host=scram-sha-256"]);
    let status = initdb.status();
    if controlled.is_empty()? { volume.unmark() } else { volume.mark(Mark::Begun) }?;
    ensure!(status.context("could not run initdb")?.success(), "initdb has failed");
    std::fs::write(place.data.join("pg_hba.conf"), ALL)?;

    // Nobody else reaches it before it has its passwords.
    let mut server = Server::start(programs, &place.data, &[("listen_addresses", ""), HIDES])?;
    let node = Node::new(&programs.directory, &place.hidden("postgres"));
    server.answers(&node)?;
    let own = [("user", place.user.as_str()), ("password", place.password.as_str())];
    node.ask("ALTER ROLE :\"user\" PASSWORD :'password'", &own)?;
    let nodes = [("role", ROLE), ("password", place.secret.as_str())];
    node.ask("CREATE ROLE :\"role\" SUPERUSER LOGIN PASSWORD :'password'", &nodes)?;
    if place.database != "postgres" {
        node.ask("CREATE DATABASE :\"database\"", &[("database", &place.database)])?;
    }
    drop(server);
    volume.mark(Mark::Ready)
}

/// An empty server that runs, for other nodes only.
#[derive(Debug)]
pub(crate) struct Empty {
    pub(crate) server: Server,
    /// What it says to [`SERVER`].
    pub(crate) identity: String,
}

/// Starts it.
pub(crate) fn start(place: &Place, programs: &Programs) -> Result<Empty> {
    let rights = place.beside("hba");
    std::fs::write(&rights, NODES)
        .with_context(|| format!("could not write \"{}\"", rights.display()))?;
    let (rights, told) = (rights.display().to_string(), place.names.told());
    let own = place.names.own.as_str();
    let more = [HIDES, ("hba_file", rights.as_str()), (NAME, own), (NAMES, told.as_str())];
    let mut server = Server::start(programs, &place.data, &more)?;
    let node = Node::new(&programs.directory, &place.hidden("postgres"));
    server.answers(&node)?;
    Ok(Empty { identity: node.one(SERVER, &[])?, server })
}

/// Makes a cluster of the server, which runs. If that is interrupted, it begins anew with another server: a
/// script may have come half way.
pub(crate) fn create(place: &Place, volume: &Volume, programs: &Programs) -> Result<()> {
    println!("Making the cluster, as all other nodes are empty");
    volume.mark(Mark::Begun)?;
    let node = Node::new(&programs.directory, &place.hidden(&place.database));
    // `mtm.init_cluster` does it when the cluster is there already: this may be killed in between.
    let grow = "ALTER DATABASE :\"database\" SET multimaster.monotonic_sequences = on";
    node.ask(grow, &[("database", &place.database)])?;
    scripts::run(place, &programs.directory)?;
    node.ask("CREATE EXTENSION IF NOT EXISTS multimaster", &[])?;
    let own = place.conninfo(&place.names.own);
    node.ask("SELECT mtm.init_cluster(:'own', '{}')", &[("own", &own)])?;
    Ok(())
}
