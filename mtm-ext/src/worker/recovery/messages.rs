//! What the stream brings.

use super::{Commit, Event, Replay};
use crate::worker::spill::{Incoming, Task};
use mtm_core::{GenNum, Gid, Lsn, Xid};
use mtm_logrep::stream::StreamMessage;
use std::io;

impl Replay {
    /// Takes a message of the stream.
    ///
    /// # Errors
    /// When rows cannot be kept.
    pub fn take(&mut self, message: StreamMessage<'_>) -> io::Result<()> {
        match message {
            StreamMessage::ReplayPiece { payload } => {
                let origin = self.donor;
                let nameless = Gid { origin, xid: Xid(0), generation: GenNum(0) };
                self.incoming.get_or_insert_with(|| Incoming::new(nameless)).push(payload);
            }
            StreamMessage::ReplayDiscard => self.incoming = None,
            StreamMessage::Replay { gid, lsn } => {
                let task = self.rows()?;
                let commit = Commit { gid, task: Some(task), touches: None };
                self.events.push_back((lsn, Event::Commit(commit)));
            }
            StreamMessage::ReplayPrepared { gid, lsn } => {
                self.incoming = None;
                let commit = Commit { gid, task: None, touches: None };
                self.events.push_back((lsn, Event::Commit(commit)));
            }
            StreamMessage::Held { gid, accepted_abort } => {
                let task = self.rows()?;
                self.held.insert(gid, task);
                self.listed.push((gid, accepted_abort));
            }
            StreamMessage::HeldElsewhere { gid, accepted_abort } => {
                self.listed.push((gid, accepted_abort));
            }
            // It was rolled back meanwhile, and so is certainly not committed: lacking it is right.
            StreamMessage::HeldGone { .. } => self.incoming = None,
            StreamMessage::Announced { gid, lsn } => {
                self.events.push_back((lsn, Event::Announced(gid)));
            }
            StreamMessage::ParallelSafe { num, lsn } => {
                let listed = core::mem::take(&mut self.listed);
                self.events.push_back((lsn, Event::Safe(num, listed)));
            }
            StreamMessage::Place { lsn } => self.reached(lsn),
            StreamMessage::Syncpoint { lsn, below } => {
                let stragglers = core::mem::take(&mut self.listed);
                let stragglers = stragglers.into_iter().map(|(gid, _)| gid).collect();
                self.events.push_back((lsn, Event::Forgotten(below, stragglers)));
            }
            _ => return Err(io::Error::other("the peer does not send what recovery needs")),
        }
        Ok(())
    }

    /// The peer has sent everything up to here.
    pub fn reached(&mut self, lsn: Lsn) {
        match self.events.back_mut() {
            _ if self.incoming.is_some() => {}
            None => self.lineup.pass(lsn),
            Some((last, Event::Place)) => *last = lsn.max(*last),
            Some(_) => self.events.push_back((lsn, Event::Place)),
        }
    }

    fn rows(&mut self) -> io::Result<Task> {
        let origin = self.donor;
        let nameless = Gid { origin, xid: Xid(0), generation: GenNum(0) };
        self.incoming.take().unwrap_or_else(|| Incoming::new(nameless)).finish()
    }
}
