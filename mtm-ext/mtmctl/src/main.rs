//! `mtmctl`: what people who run a multimaster cluster do on its machines, in one command each.
//!
//! It talks SQL to nodes and runs PostgreSQL's own programs. Whatever it does can be done by hand:
//! docs/operations.md.

mod addresses;
mod arguments;
mod check;
mod drain;
mod join;
mod moving;
mod node;
mod notes;
mod page;
mod progress;
mod seen;
mod serve;
mod server;
mod sql;
mod start;
mod status;

use clap::Parser;
use std::process::ExitCode;

/// Run multimaster clusters of PostgreSQL servers.
#[derive(Debug, Parser)]
#[command(name = "mtmctl", version = mtm_node::release::name())]
enum Command {
    /// Make a new node of the cluster on this machine, or a lost one anew
    Join(join::Options),
    /// Bring a database into a cluster, to another one or out of it, while it is used
    Move(moving::Options),
    /// Say which settings servers need to be nodes, and try their connections
    Check(check::Options),
    /// Let clients leave a node before it is stopped
    Drain(drain::Options),
    /// Lead clients to a node again
    Resume(drain::Node),
    /// Answer load balancers, monitoring and browsers over HTTP
    Serve(serve::Options),
    /// Be the first process of a container: make the cluster, join it or come back, and run the server
    Start(start::Options),
    /// Show whether the cluster is well, and what to do if it is not
    Status(node::Place),
}

fn main() -> ExitCode {
    // `mtmctl start` waits for signals, and what it starts has them blocked at first.
    let _ = nix::sys::signal::SigSet::all().thread_unblock();
    let command = match Command::try_parse_from(arguments::given()) {
        Ok(command) => command,
        Err(error) => {
            let _ = error.print();
            // 2 says that a cluster is in a critical state.
            return if error.use_stderr() {
                ExitCode::from(status::UNKNOWN)
            } else {
                ExitCode::SUCCESS
            };
        }
    };
    let result = match command {
        Command::Join(options) => join::run(&options),
        Command::Move(options) => moving::run(&options),
        Command::Check(options) => check::run(&options),
        Command::Drain(options) => drain::run(&options),
        Command::Resume(options) => drain::resume(&options),
        Command::Serve(options) => serve::run(&options),
        Command::Start(options) => start::run(&options),
        Command::Status(place) => return status::run(&place),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("mtmctl: error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
