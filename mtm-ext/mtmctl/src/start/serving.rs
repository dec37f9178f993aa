//! A node that has its data: its server runs until somebody wants the container to stop, and clients leave it
//! before that.

use super::place::Place;
use super::running::{Ends, Programs, Server, Web, bury_orphans, own};
use super::volume::Volume;
use crate::notes::Notes;
use crate::server;
use crate::sql::Node;
use anyhow::{Result, bail};
use std::process::Stdio;
use std::time::{Duration, Instant};

const LOOK: Duration = Duration::from_secs(1);

/// Runs the server.
pub(crate) fn run(place: &Place, volume: &Volume, programs: &Programs, ends: &Ends) -> Result<()> {
    let mut has_notes = Notes::read(&place.data)?.is_some();
    // Beside notes only the mark tells a restored database from a copy.
    if !has_notes {
        volume.unmark()?;
    }
    let mut server = Server::start(programs, &place.data, &[])?;
    let mut web = Web::start(place, programs)?;
    while !ends.within(LOOK) {
        server.refuse_end()?;
        if web.has_ended() {
            web = Web::start(place, programs)?;
        }
        bury_orphans(&server, &web);
        if has_notes {
            has_notes = forget_joining(place, programs).and_then(|()| volume.unmark()).is_err();
        }
    }
    println!("Leading clients away");
    if let Err(error) = drain(place, programs) {
        println!("Clients were not led away: {error:#}");
    }
    // First the server: until it is down, balancers hear that it takes nobody.
    drop(server);
    drop(web);
    Ok(())
}

/// `mtmctl join` was interrupted when this was a node already.
fn forget_joining(place: &Place, programs: &Programs) -> Result<()> {
    let config = Some(programs.config.clone());
    let node = Node::new(&programs.directory, &place.local(&place.database));
    server::Server::new(&programs.directory, &place.data, config).forget_recovery(&node)?;
    Notes::remove(&place.data)
}

/// Gives load balancers a sixth of the time to notice, and clients a third of it to end what they do. The rest
/// is for the server.
fn drain(place: &Place, programs: &Programs) -> Result<()> {
    let (notice, timeout) = (place.stop / 6, place.stop / 3);
    let conninfo = place.local(&place.database);
    let node = Node::new(&programs.directory, &format!("{conninfo} connect_timeout=3"));
    let id = node.with_extension().one("SELECT my_node_id FROM mtm.status()", &[])?;
    if id.is_empty() {
        return Ok(());
    }
    let mut command = own("drain")?;
    command.arg("--programs").arg(&programs.directory);
    command.args(["--notice", &notice.to_string(), "--timeout", &timeout.to_string()]);
    let mut draining = command.args([&id, &conninfo]).stdin(Stdio::null()).spawn()?;
    // A node that does not answer must not keep it any longer.
    let until = Instant::now() + Duration::from_secs(notice + timeout + 1);
    while draining.try_wait()?.is_none() {
        if Instant::now() > until {
            draining.kill()?;
            draining.wait()?;
            bail!("the node does not answer");
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}
