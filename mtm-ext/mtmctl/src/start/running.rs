//! What runs in the container beside this program, and the signal that ends it.

use super::place::Place;
use super::settings::OURS;
use crate::sql::Node;
use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid, waitpid};
use nix::unistd::Pid;
use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

const LOOK: Duration = Duration::from_millis(100);
/// How long a new server may take until it answers.
const READY_WITHIN: Duration = Duration::from_secs(60);

/// Whether somebody wants this container to stop.
#[derive(Debug)]
pub(crate) struct Ends {
    signals: Receiver<()>,
    came: Cell<bool>,
}

impl Ends {
    /// Listens from now on. No other thread may run yet: a signal would end it.
    pub(crate) fn listen() -> Result<Self> {
        let mut set = SigSet::empty();
        for signal in [Signal::SIGTERM, Signal::SIGINT, Signal::SIGQUIT] {
            set.add(signal);
        }
        set.thread_block().context("could not wait for signals")?;
        let (sends, signals) = channel();
        std::thread::spawn(move || while set.wait().is_ok() && sends.send(()).is_ok() {});
        Ok(Self { signals, came: Cell::new(false) })
    }

    /// Waits so long, or until somebody wants it.
    pub(crate) fn within(&self, time: Duration) -> bool {
        if !self.came.get() {
            let came = self.signals.recv_timeout(time);
            self.came.set(came != Err(RecvTimeoutError::Timeout));
        }
        self.came.get()
    }

    /// Waits for a program. `None` if it was ended because somebody wants this container to stop.
    pub(crate) fn wait(&self, program: &mut Child) -> Result<Option<ExitStatus>> {
        loop {
            if let Some(status) = program.try_wait()? {
                return Ok(Some(status));
            }
            if self.within(LOOK) {
                program.kill()?;
                program.wait()?;
                return Ok(None);
            }
        }
    }
}

/// A server whose log is that of the container. It is shut down with this, and needs no recovery afterwards.
#[derive(Debug)]
pub(crate) struct Server(Child);

/// How a server is started.
#[derive(Debug)]
pub(crate) struct Programs {
    /// Where they are.
    pub(crate) directory: PathBuf,
    /// The file with the server's settings.
    pub(crate) config: PathBuf,
}

impl Programs {
    /// `postgres` with this data directory.
    fn server(&self, data: &Path) -> Command {
        let mut command = Command::new(self.directory.join("postgres"));
        command.arg("-D").arg(data);
        command.arg("-c").arg(format!("config_file={}", self.config.display()));
        command.stdin(Stdio::null());
        crate::server::withhold_passwords(&mut command);
        command
    }

    /// Refuses to start a node without the library, whichever file says so: clients would write what no other
    /// node gets.
    pub(crate) fn refuse_plain_server(&self, data: &Path) -> Result<()> {
        let name = "shared_preload_libraries";
        let mut command = self.server(data);
        // Errors go to the container's log.
        let said = command.args(["-C", name]).stderr(Stdio::inherit()).output();
        let said = said.context("could not run postgres")?.stdout;
        let list = String::from_utf8_lossy(&said);
        ensure!(
            list.contains(OURS),
            "{name} is \"{}\", must list {OURS}: this is a node of a cluster",
            list.trim()
        );
        Ok(())
    }
}

impl Server {
    /// `more` goes before all other settings.
    pub(crate) fn start(programs: &Programs, data: &Path, more: &[(&str, &str)]) -> Result<Self> {
        let mut command = programs.server(data);
        for (name, value) in more {
            command.arg("-c").arg(format!("{name}={value}"));
        }
        Ok(Self(command.spawn().context("could not start the server")?))
    }

    /// An error if it has ended by itself.
    pub(crate) fn refuse_end(&mut self) -> Result<()> {
        match self.0.try_wait()? {
            Some(status) => bail!("the server has ended ({status}); its log says why"),
            None => Ok(()),
        }
    }

    /// Waits until a new server answers.
    pub(crate) fn answers(&mut self, node: &Node) -> Result<()> {
        let begun = Instant::now();
        while let Err(error) = node.one("SELECT 1", &[]) {
            self.refuse_end()?;
            ensure!(begun.elapsed() < READY_WITHIN, "the server does not answer: {error:#}");
            std::thread::sleep(LOOK);
        }
        Ok(())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let (Ok(None), Ok(id)) = (self.0.try_wait(), i32::try_from(self.0.id())) {
            // SIGINT ends its sessions, and then the server as soon as everything is on the disk.
            let _ = kill(Pid::from_raw(id), Signal::SIGINT);
        }
        let _ = self.0.wait();
    }
}

/// `mtmctl serve` for this node; it ends with this.
#[derive(Debug)]
pub(crate) struct Web(Child);

impl Web {
    pub(crate) fn start(place: &Place, programs: &Programs) -> Result<Self> {
        let mut command = own("serve")?;
        command.arg("--programs").arg(&programs.directory).args(["--listen", &place.listen]);
        command.arg(place.local(&place.database)).stdin(Stdio::null());
        Ok(Self(command.spawn().context("could not run mtmctl serve")?))
    }

    pub(crate) fn has_ended(&mut self) -> bool {
        !matches!(self.0.try_wait(), Ok(None))
    }
}

impl Drop for Web {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The first process of a container inherits those that have lost their parents, such as the server that `pg_ctl`
/// has started. They stay in the list of processes until it has asked how they ended.
pub(crate) fn bury_orphans(server: &Server, web: &Web) {
    let only_look = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    while let Ok(Some(ended)) = waitid(Id::All, only_look).map(|status| status.pid()) {
        let is_own = [server.0.id(), web.0.id()].contains(&ended.as_raw().cast_unsigned());
        if is_own || waitpid(ended, None).is_err() {
            return;
        }
    }
}

/// Another verb of this program.
pub(crate) fn own(verb: &str) -> Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg(verb);
    Ok(command)
}
