//! While this node recovers from the peer, everything that was committed there is replayed.

use super::workers::refuse_ended;
use super::{Receiver, recovers_from};
use crate::ddl;
use crate::pg::conn::{Conn, ConnError, CopyIn};
use crate::pg::waitset::Watch;
use crate::pg::{bgworker, proc, shmem};
use crate::worker::applier::InPlace;
use crate::worker::recovery::Replay;
use core::sync::atomic::Ordering;
use mtm_core::Instant;
use mtm_logrep::position::Position;
use mtm_logrep::stream::{Keepalive, StreamMessage};

impl Receiver {
    /// Replays everything the peer has committed, as long as this node recovers from it.
    pub(super) fn recover(&mut self) -> Option<ConnError> {
        // What waits belongs to a generation that is over.
        for task in self.held.take().into_iter().chain(self.waiting.drain(..)) {
            refuse_ended(task.gid, "the receiver of this transaction ended");
            task.discard();
        }
        // Nobody else may wait for one that waits for its peer.
        let mut conn = match self.connect(true) {
            Ok(conn) => conn,
            Err(error) => return Some(error),
        };
        let wanted = || recovers_from(self.origin);
        let mut replay = Replay::begin(self.origin, self.position.confirmed(), wanted)?;
        let result = self.replay(&mut conn, &mut replay);
        replay.complete();
        self.position = Position::new(replay.done());
        drop(replay);
        self.in_place = InPlace::new();
        result.err()
    }

    fn replay(&mut self, conn: &mut Conn, replay: &mut Replay) -> Result<(), ConnError> {
        // The ordinary stream before this one has passed over what is to be replayed.
        replay.report();
        shmem::peer(self.origin).replaying.store(1, Ordering::Release);
        while recovers_from(self.origin) && !bgworker::is_asked_to_end() && !self.is_renewed() {
            bgworker::handle_signals();
            conn.refill()?;
            while replay.has_room() {
                match conn.copy_data()? {
                    CopyIn::Data(data) => {
                        if let Some(whole) = self.joiner.take(data) {
                            self.take_for(replay, &whole)?;
                        }
                    }
                    CopyIn::WouldBlock => break,
                    CopyIn::End => {
                        return Err(ConnError::Connection("the peer ended the stream".to_owned()));
                    }
                }
            }
            let has_more = replay.work(self.workers.len());
            if ddl::has_session() {
                break;
            }
            self.position = Position::new(replay.done());
            self.collect_workers();
            self.is_streaming();
            self.feed_back(conn)?;
            let sent = conn.flush()?;
            let room = replay.has_room();
            let watch = (room || !sent).then(|| Watch::new(conn, room, !sent));
            if !(has_more || room && conn.has_unread()) && replay.may_wait() {
                self.wait_set.wait(watch.as_slice(), Some(20_000));
            }
        }
        Ok(())
    }

    fn take_for(&mut self, replay: &mut Replay, data: &[u8]) -> Result<(), ConnError> {
        let broken = || ConnError::Connection("malformed replication message".to_owned());
        match data.first() {
            Some(b'w') if data.len() >= 25 => {
                let message = StreamMessage::decode(&data[25..]).map_err(|_| broken())?;
                replay.take(message).map_err(|error| ConnError::Connection(error.to_string()))
            }
            Some(b'k') => {
                let keepalive = Keepalive::decode(&data[1..]).map_err(|_| broken())?;
                replay.reached(keepalive.end);
                if keepalive.wants_answer {
                    self.next_feedback = Instant(0);
                    self.asked.get_or_insert_with(proc::now);
                }
                Ok(())
            }
            _ => Err(broken()),
        }
    }
}
