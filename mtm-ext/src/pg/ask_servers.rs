//! The same question to several servers at once: all are asked before any answer is waited for.

use super::conn::{Answer, Conn, ConnError, Rows};
use super::proc::{self, Interest};

/// How often to look whether those who are asked are still there, in microseconds.
const LOOK_US: u64 = 250_000;

impl Conn {
    /// Waits for the rows of the last statement that returned any, after [`Self::send`]. Meanwhile `look` is called again and
    /// again; an ERROR there ends it.
    ///
    /// # Errors
    /// When the connection breaks or the server refuses.
    pub fn hear(&mut self, mut look: impl FnMut()) -> Result<Rows, ConnError> {
        let (mut rows, mut failure) = (Rows::new(), None);
        loop {
            let sent = match self.answer()? {
                Answer::Part(None) => return failure.map_or(Ok(rows), Err),
                Answer::Part(Some(result)) => {
                    match result.is_good() {
                        Ok(()) => rows = result.rows(),
                        Err(error) => failure = failure.or(Some(error)),
                    }
                    continue;
                }
                Answer::Waits { sent } => sent,
            };
            let interest = Interest { fd: self.fd(), read: true, write: !sent };
            let woken = proc::wait(Some(interest), Some(LOOK_US));
            proc::check_interrupts();
            if !woken.socket && !woken.latch {
                look();
            }
            // A session that ends has said why.
            self.consume().map_err(|broken| failure.take().unwrap_or(broken))?;
        }
    }
}
