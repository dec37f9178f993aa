//! What the stream brings: transactions to be delivered, and places in the peer's log.

use super::Receiver;
use crate::pg::bgworker::Caught;
use crate::pg::conn::ConnError;
use crate::pg::proc;
use crate::worker::spill::{EarlyIncoming, Incoming, Task};
use crate::{dmq, health, machine};
use mtm_core::{Gid, Instant, Lsn};
use mtm_logrep::stream::{Keepalive, Packet, StreamMessage};
use mtm_node::{Effect, Input};
use std::io;

impl Receiver {
    pub(super) fn take(&mut self, data: &[u8]) -> Result<(), ConnError> {
        let broken = || ConnError::Connection("malformed replication message".to_owned());
        match data.first() {
            Some(b'w') if data.len() >= 25 => {
                self.asked = None;
                for message in Packet::new(&data[25..]) {
                    self.take_message(message.map_err(|_| broken())?)?;
                }
                Ok(())
            }
            Some(b'k') => {
                let keepalive = Keepalive::decode(&data[1..]).map_err(|_| broken())?;
                if self.incoming.is_none()
                    && let Some(marked) = keepalive.marked()
                {
                    self.position.reached(marked);
                }
                if keepalive.wants_answer {
                    self.next_feedback = Instant(0);
                    self.asked.get_or_insert_with(proc::now);
                }
                Ok(())
            }
            _ => Err(broken()),
        }
    }

    fn take_message(&mut self, message: StreamMessage<'_>) -> Result<(), ConnError> {
        match message {
            StreamMessage::Piece { gid, lsn, first, last, payload } => {
                if first {
                    self.incoming = Some(Incoming::new(gid));
                }
                let Some(incoming) = self.incoming.as_mut().filter(|i| i.gid == gid) else {
                    return Ok(());
                };
                incoming.push(payload);
                if last && let Some(incoming) = self.incoming.take() {
                    self.deliver_or_refuse(gid, lsn, incoming.finish())?;
                }
            }
            StreamMessage::Unavailable { lsn, .. } => {
                self.incoming = None;
                self.position.reached(lsn);
            }
            StreamMessage::Unshippable { gid, lsn, why } => {
                self.incoming = None;
                self.refuse(gid, lsn, *b"55000", why)?;
            }
            StreamMessage::CommitMark { gid, lsn } => {
                self.position.committed(lsn, gid);
            }
            StreamMessage::Place { lsn } => self.position.reached(lsn),
            StreamMessage::ParallelSafe { num, .. } => self.position.parallel_safe(num),
            StreamMessage::Early { xid, payload } => {
                let origin = self.origin;
                let early = self.early.entry(xid).or_insert_with(|| EarlyIncoming::new(origin));
                early.push(payload);
            }
            StreamMessage::EarlyAbort { xid } => drop(self.early.remove(&xid)),
            StreamMessage::EarlyDone { gid, xid, lsn, pieces, children } => {
                let early = self.early.remove(&xid);
                if early.as_ref().map_or(0, EarlyIncoming::pieces) != pieces {
                    return Err(ConnError::Connection(format!("pieces of {gid} are missing")));
                }
                let task = match early {
                    Some(early) => early.finish(gid, xid, children),
                    None => Ok(Task::inline(gid, &[])),
                };
                self.deliver_or_refuse(gid, lsn, task)?;
            }
            _ => return Err(ConnError::Connection("an unexpected message came".to_owned())),
        }
        Ok(())
    }

    fn deliver_or_refuse(
        &mut self,
        gid: Gid,
        lsn: Lsn,
        task: io::Result<Task>,
    ) -> Result<(), ConnError> {
        match task {
            Ok(task) => {
                self.deliver(task, lsn);
                Ok(())
            }
            Err(error) => {
                let sqlstate = match error.kind() {
                    io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => b"53100",
                    // No fault of this node's.
                    io::ErrorKind::InvalidData => b"54000",
                    _ => b"58030",
                };
                let why =
                    format!("could not keep a large transaction in a temporary file: {error}");
                pgrx::log!("multimaster: refusing transaction {gid}: {why}");
                self.refuse(gid, lsn, *sqlstate, &why)
            }
        }
    }

    fn deliver(&mut self, task: Task, lsn: Lsn) {
        self.position.reached(lsn);
        self.deliver_to_machine(task);
    }

    fn deliver_to_machine(&mut self, task: Task) {
        match machine::feed(Input::Delivered(task.gid)).first() {
            Some(Effect::Apply(_)) => self.waiting.push_back(task),
            Some(Effect::Hold(_)) => self.held = Some(task),
            _ => task.discard(),
        }
    }

    /// What came too early is delivered again, before anything else is read.
    pub(super) fn deliver_held(&mut self) {
        if let Some(task) = self.held.take() {
            self.deliver_to_machine(task);
        }
    }

    fn refuse(
        &mut self,
        gid: Gid,
        lsn: Lsn,
        sqlstate: [u8; 5],
        why: &str,
    ) -> Result<(), ConnError> {
        let effects = machine::feed(Input::Delivered(gid));
        if effects.contains(&Effect::Hold(gid)) {
            // Its generation has not begun here: it is to come again.
            return Err(ConnError::Connection(format!("{gid} came too early to be refused")));
        }
        self.position.reached(lsn);
        let caught = Caught { sqlstate, message: why.to_owned(), detail: String::new() };
        health::refused(&caught, false);
        if effects.contains(&Effect::Apply(gid)) {
            dmq::give_reason(gid, caught);
            machine::feed(Input::ApplyFailed(gid));
        }
        Ok(())
    }
}
