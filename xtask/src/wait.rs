//! Waiting with a deadline, and showing that something is going on.

use anyhow::{Result, bail};
use std::io::{IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Whether steps are shown only when they are done.
static WHOLE: AtomicBool = AtomicBool::new(false);

/// From now on several jobs run at the same time: their steps are shown when they are done, each on a
/// line of its own.
pub fn say_whole_steps() {
    WHOLE.store(true, Ordering::Relaxed);
}

const SHORTEST_PAUSE: Duration = Duration::from_millis(20);

/// Asks `probe` until it answers with a value. It is asked less often the longer it takes, or has said nothing: it would
/// take the processors from what it waits for.
///
/// # Errors
/// After `limit`, with what `probe` said last.
pub fn until<T>(
    what: &str,
    limit: Duration,
    probe: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    poll(what, limit, Duration::from_millis(300), probe)
}

/// The same for who must catch a moment, or measures when it comes.
///
/// # Errors
/// As [`until`].
pub fn promptly<T>(
    what: &str,
    limit: Duration,
    probe: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    poll(what, limit, SHORTEST_PAUSE, probe)
}

fn poll<T>(
    what: &str,
    limit: Duration,
    longest_pause: Duration,
    mut probe: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        let asked = Instant::now();
        let answer = probe();
        if let Ok(Some(value)) = answer {
            return Ok(value);
        }
        let waited = start.elapsed();
        if waited > limit {
            match answer {
                Err(error) => {
                    return Err(
                        error.context(format!("not within {:.0} s: {what}", limit.as_secs_f64()))
                    );
                }
                Ok(_) => bail!("not within {:.0} s: {what}", limit.as_secs_f64()),
            }
        }
        let pause = (asked.elapsed() * 3).clamp(waited / 10, waited / 5);
        std::thread::sleep(pause.clamp(SHORTEST_PAUSE, longest_pause));
    }
}

/// Does one step of a longer job and says on standard error how long it took.
///
/// # Errors
/// What `job` says.
pub fn step<T>(what: &str, job: impl FnOnce() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    let mut out = std::io::stderr();
    let live = out.is_terminal() && !WHOLE.load(Ordering::Relaxed);
    let mark = |out: &mut std::io::Stderr, text: String| {
        let _ = write!(out, "{text}");
        let _ = out.flush();
    };
    if live {
        mark(&mut out, format!("  .. {what}"));
    }
    let result = job();
    let word = if result.is_ok() { "ok" } else { "!!" };
    let lead = if live { "\r" } else { "" };
    mark(&mut out, format!("{lead}  {word} {what} ({:.1} s)\n", start.elapsed().as_secs_f64()));
    result
}
