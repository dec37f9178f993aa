//! Finding and signalling the processes of one server.
//!
//! A server's processes are known by their working directory, which is its data directory: that
//! finds children whose postmaster is already dead, and it can never hit somebody else's process.

use anyhow::Result;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::path::Path;
use std::time::Duration;

/// Scheduling state of a process as `/proc` shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// Running or sleeping.
    Alive,
    /// Stopped by a signal.
    Frozen,
}

/// The live processes (zombies do not count) working in `data`.
#[must_use]
pub fn of_server(data: &Path) -> Vec<i32> {
    let Ok(entries) = std::fs::read_dir("/proc") else {
        return Vec::new();
    };
    let mut found: Vec<i32> = entries
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|pid: &i32| {
            let here = std::fs::read_link(format!("/proc/{pid}/cwd"));
            here.is_ok_and(|cwd| cwd == data) && state(*pid).is_some() && is_postgres(*pid)
        })
        .collect();
    found.sort_unstable();
    found
}

fn is_postgres(pid: i32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/comm"))
        .is_ok_and(|name| name.starts_with("postgres"))
}

/// The state of `pid`, or nothing if it is gone or only a zombie.
#[must_use]
pub fn state(pid: i32) -> Option<State> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let letter = stat.rsplit_once(") ")?.1.chars().next()?;
    match letter {
        'Z' | 'X' => None,
        'T' | 't' => Some(State::Frozen),
        _ => Some(State::Alive),
    }
}

/// Clock ticks that `pid` has spent in its own code and in the kernel.
#[must_use]
pub fn ticks(pid: i32) -> Option<(u64, u64)> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = stat.rsplit_once(") ")?.1.split(' ').skip(11);
    Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

/// All clock ticks of `pid`, and of its children that have ended.
#[must_use]
pub fn all_ticks(pid: i32) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let fields = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(4);
    fields.map(|field| field.parse::<u64>().ok()).sum()
}

/// What a process has done so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Work {
    /// Nanoseconds on a processor.
    pub cpu_ns: u64,
    /// How often it left one, by itself or not.
    pub switches: u64,
}

/// What `pid` has done so far, or nothing if it is gone.
#[must_use]
pub fn work(pid: i32) -> Option<Work> {
    let read = |file: &str| std::fs::read_to_string(format!("/proc/{pid}/{file}")).ok();
    let cpu_ns = read("schedstat")?.split(' ').next()?.parse().ok()?;
    let status = read("status")?;
    let counts = status.lines().filter_map(|line| line.split_once("ctxt_switches:"));
    let switches = counts.filter_map(|(_, count)| count.trim().parse::<u64>().ok()).sum();
    Some(Work { cpu_ns, switches })
}

/// A number that stays the same as long as `pid` sleeps without waking; nothing if it does not sleep.
#[must_use]
pub fn sleep_number(pid: i32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    field("State:").filter(|state| state.starts_with('S'))?;
    field("voluntary_ctxt_switches:")?.parse().ok()
}

/// What `pid` says of itself in a list of processes; nothing if it is gone.
#[must_use]
pub fn title(pid: i32) -> String {
    let title = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&title).replace('\0', " ").trim_end().to_owned()
}

/// Sends `signal` to every process of the server, again until none is left out: a postmaster that
/// has not got the signal yet may fork meanwhile.
pub fn signal_all(data: &Path, signal: Signal) -> Vec<i32> {
    let mut done = Vec::new();
    loop {
        let new: Vec<i32> = of_server(data).into_iter().filter(|pid| !done.contains(pid)).collect();
        if new.is_empty() {
            return done;
        }
        for pid in new {
            // A process that went away meanwhile needs no signal.
            let _ = kill(Pid::from_raw(pid), signal);
            done.push(pid);
        }
    }
}

/// Waits until `pids` are gone: not only dead, but collected by their parent. A dead process that
/// has not been collected still has its number, and a new postmaster takes it for a live one.
///
/// # Errors
/// When one is still alive after `limit`; dead ones that nobody collects are left behind.
pub fn wait_gone(pids: &[i32], limit: Duration) -> Result<()> {
    let there = |pid: &i32| Path::new(&format!("/proc/{pid}")).exists();
    let waited = crate::wait::until("all processes of the server are gone", limit, || {
        Ok((!pids.iter().any(there)).then_some(()))
    });
    if pids.iter().any(|pid| state(*pid).is_some()) { waited } else { Ok(()) }
}

/// Resident memory of a process that no other one shares and no file backs, in bytes.
#[must_use]
pub fn own_memory(pid: i32) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? * 1024)
}

/// Resident private memory of all processes of the server, in bytes.
#[must_use]
pub fn private_memory(data: &Path) -> u64 {
    of_server(data)
        .into_iter()
        .filter_map(|pid| std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok())
        .map(|text| {
            let kilobytes =
                |line: &str| line.split_whitespace().nth(1).and_then(|n| n.parse::<u64>().ok());
            text.lines()
                .filter(|line| line.starts_with("Private_"))
                .filter_map(kilobytes)
                .sum::<u64>()
                * 1024
        })
        .sum()
}
