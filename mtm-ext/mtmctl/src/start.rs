//! `mtmctl start`: the first process of a container, which becomes a node by itself.
//!
//! It looks what it has and asks the others, does what [`rule`] says, and looks again, until there is a
//! node to start. Whatever step it is killed in, the next start goes on from what is in the volume.

mod others;
mod place;
mod prepare;
mod rule;
mod running;
mod scripts;
mod serving;
mod settings;
mod volume;

use crate::notes::Notes;
use crate::server;
use anyhow::{Context, Result};
use place::Place;
use rule::{Answers, Own, Step};
use running::{Ends, Programs};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;
use volume::Volume;

/// Between two rounds of questions.
const PAUSE: Duration = Duration::from_secs(1);
/// After a node could not join, which is so as long as another one is joining.
const AGAIN: Duration = Duration::from_secs(5);
/// A copy reads a whole database. After each one that has failed the pause is twice as long, so many times.
const DOUBLED: u32 = 6;

/// Options of `mtmctl start`.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Settings of the server: -c name=value or --name=value; or a command to run instead
    #[arg(value_name = "SETTING", trailing_var_arg = true, allow_hyphen_values = true)]
    settings: Vec<String>,
}

/// Runs until the container is stopped.
pub(crate) fn run(options: &Options) -> Result<()> {
    if let Some((program, arguments)) = settings::command(&options.settings) {
        let error = Command::new(program).args(arguments).exec();
        return Err(error).with_context(|| format!("could not run {program}"));
    }
    server::refuse_root()?;
    let ends = Ends::listen()?;
    let place = Place::read()?;
    let volume = Volume::take(&place)?;
    let directory = server::programs(None)?;
    let config = settings::write(&place, &directory, &options.settings)?;
    let programs = Programs { directory, config };
    let (mut before, mut said, mut failed) = (Answers::new(), String::new(), 0);
    // Lets others ask this node while it has nothing.
    let mut empty = None;
    loop {
        let own = volume.own()?;
        if own != (Own::Empty { prepared: true }) {
            empty = None;
        } else if empty.is_none() {
            empty = Some(prepare::start(&place, &programs)?);
        }
        let now = if own.asks() {
            let itself = empty.as_ref().map(|empty| empty.identity.as_str());
            others::ask(&place, &programs.directory, itself)
        } else {
            Answers::new()
        };
        let step = rule::next(own, &place.names, &before, &now);
        before = Answers::new();
        match step {
            Step::Serve => {
                if let Some(host) = volume.host()? {
                    place.names.refuse_volume_of(&host)?;
                    programs.refuse_plain_server(&place.data)?;
                }
                drop(empty);
                return serving::run(&place, &volume, &programs, &ends);
            }
            Step::Prepare => prepare::prepare(&place, &volume, &programs)?,
            Step::Create => prepare::create(&place, &volume, &programs)?,
            Step::Anew => {
                controlled(&place, &programs).clear()?;
                Notes::remove(&place.data)?;
            }
            Step::Join { from, replace } => {
                drop(empty.take());
                let joined = join(&place, &programs, &ends, &from, replace.as_deref())?;
                // Who was refused a number still has the empty server.
                let is_refused =
                    Notes::read(&place.data)?.is_some_and(|notes| notes.node.is_none());
                if is_refused && own == (Own::Empty { prepared: true }) {
                    Notes::remove(&place.data)?;
                }
                let is_lost = !joined && volume.own()? == Own::Empty { prepared: false };
                failed = DOUBLED.min(failed + u32::from(is_lost));
                if !joined && ends.within(AGAIN * (1 << failed)) {
                    return Ok(());
                }
            }
            Step::Wait(why) => {
                if why != said {
                    println!("Waiting for {why}");
                    said = why;
                }
                before = now;
                if ends.within(PAUSE) {
                    return Ok(());
                }
            }
        }
        if let Some(empty) = &mut empty {
            empty.server.refuse_end()?;
        }
        if ends.within(Duration::ZERO) {
            return Ok(());
        }
    }
}

/// The server as `mtmctl join` sees it.
fn controlled(place: &Place, programs: &Programs) -> server::Server {
    server::Server::new(&programs.directory, &place.data, Some(programs.config.clone()))
}

/// Runs `mtmctl join`; whether this is a node now. Its server is stopped again: from its next start on its
/// log is the container's.
fn join(
    place: &Place,
    programs: &Programs,
    ends: &Ends,
    from: &str,
    replace: Option<&str>,
) -> Result<bool> {
    println!("Joining the cluster of {from}");
    let mut command = running::own("join")?;
    command.args(["--overwrite", "--no-compare", "--data-dir"]).arg(&place.data);
    command.arg("--config").arg(&programs.config).arg("--programs").arg(&programs.directory);
    command.args(["--from", &place.conninfo(from)]);
    command.args(["--conninfo", &place.conninfo(&place.names.own)]);
    if let Some(lost) = replace {
        command.args(["--replace", lost]);
    }
    let mut joining = command.stdin(Stdio::null()).spawn().context("could not run mtmctl join")?;
    let status = ends.wait(&mut joining)?;
    // Also after an error: this may be a node already, whose server starts next.
    let server = controlled(place, programs);
    server.stop()?;
    if let Ok(mut log) = std::fs::File::open(server.log()) {
        println!("What the server has said while it was joining:");
        std::io::copy(&mut log, &mut std::io::stdout())?;
        std::fs::remove_file(server.log())?;
    }
    Ok(status.is_some_and(|status| status.success()))
}
