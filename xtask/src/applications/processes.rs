//! The processes of an application: started, watched and ended.

use super::outage::{KILLED, now};
use crate::wait::until;
use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::ffi::OsStr;
use std::fs::File;
use std::ops::RangeInclusive;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// A process that goes on dying shows nothing new.
const MOST_DEATHS: usize = 10;
/// For an orderly end.
const ENDING: Duration = Duration::from_secs(10);

/// A command whose process ends with this program, however that ends.
pub(super) fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "TERM"]).arg(program).stdin(Stdio::null());
    // Its children are found by their group.
    command.process_group(0);
    command
}

/// A process that ends when it loses its connection, with one ordinary server too.
#[derive(Debug, Clone, Copy)]
pub(super) struct Frail {
    pub(super) instance: usize,
    /// So many milliseconds it may take from that error to its end.
    pub(super) lingers: u64,
}

/// The loss of a server.
struct Loss {
    window: RangeInclusive<u64>,
    /// Whether it is that of all instances.
    hits_all: bool,
}

impl Loss {
    fn explains(&self, frail: Frail, end: u64) -> bool {
        let is_in_time = (*self.window.start()..=self.window.end() + frail.lingers).contains(&end);
        is_in_time && (self.hits_all || frail.instance == KILLED)
    }
}

struct Process {
    name: String,
    command: Command,
    child: Child,
    frail: Option<Frail>,
}

impl Process {
    fn signal(&self, signal: Signal) {
        if let Ok(group) = i32::try_from(self.child.id()) {
            // A group that is gone needs no signal.
            let _ = killpg(Pid::from_raw(group), signal);
        }
    }
}

/// All of them. Each writes to a log of its name.
pub(super) struct Processes {
    dir: PathBuf,
    all: Vec<Process>,
    loss: Option<Loss>,
    excused: Vec<String>,
    deaths: Vec<String>,
}

impl Processes {
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.into(), all: vec![], loss: None, excused: vec![], deaths: vec![] }
    }

    pub(super) fn start(&mut self, name: &str, command: Command) -> Result<()> {
        self.spawn(name, command, None)
    }

    /// The same for one that does not survive the loss of its server.
    pub(super) fn start_frail(&mut self, name: &str, frail: Frail, command: Command) -> Result<()> {
        self.spawn(name, command, Some(frail))
    }

    fn spawn(&mut self, name: &str, mut command: Command, frail: Option<Frail>) -> Result<()> {
        let log = File::create(self.dir.join(format!("{name}.log")))?;
        command.stdout(log.try_clone()?).stderr(log);
        let child = command.spawn().with_context(|| format!("cannot start {name}"))?;
        self.all.push(Process { name: name.to_owned(), command, child, frail });
        Ok(())
    }

    pub(super) fn expect(&mut self, window: RangeInclusive<u64>, hits_all: bool) {
        self.loss = Some(Loss { window, hits_all });
    }

    /// Lets time pass. Who ends meanwhile is noted and started again, as a service manager would.
    pub(super) fn watch(&mut self, length: Duration) -> Result<()> {
        let start = Instant::now();
        while start.elapsed() < length {
            std::thread::sleep(Duration::from_millis(200));
            for process in &mut self.all {
                let Some(status) = process.child.try_wait()? else { continue };
                process.signal(Signal::SIGKILL);
                let (name, time) = (&process.name, now());
                let excuse = process.frail.zip(self.loss.as_ref());
                if excuse.is_some_and(|(frail, loss)| loss.explains(frail, time)) {
                    self.excused.push(name.clone());
                } else {
                    self.deaths.push(format!("{time} {name} ended ({status}), see {name}.log"));
                }
                process.child = process.command.spawn()?;
            }
            if self.deaths.len() >= MOST_DEATHS {
                bail!("{}", self.deaths.join("\n    "));
            }
        }
        Ok(())
    }

    /// Ends all, and says whether one has ended before.
    pub(super) fn end(&mut self) -> Result<String> {
        self.stop();
        ensure!(self.deaths.is_empty(), "{}", self.deaths.join("\n    "));
        if self.excused.is_empty() {
            return Ok(String::new());
        }
        let names = self.excused.join(", ");
        Ok(format!("but {names} at the kill, as with one server; started again"))
    }

    fn stop(&mut self) {
        // Airflow has children in groups of their own, which only it can end.
        self.all.iter().for_each(|process| process.signal(Signal::SIGTERM));
        for mut process in self.all.drain(..) {
            let _ = until("it has ended", ENDING, || Ok(process.child.try_wait()?));
            process.signal(Signal::SIGKILL);
            let _ = process.child.wait();
        }
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        self.stop();
    }
}
