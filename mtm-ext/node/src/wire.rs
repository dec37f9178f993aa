//! Everything that two nodes say to each other, and its bytes.
//!
//! One byte that names the channel, then the message of that channel. A message travels at most
//! once, in no order with others: whoever waits for an answer asks again.
//!
//! | first byte | channel | then |
//! |---|---|---|
//! | `G` | generations | `mtm_generations::Message` |
//! | `P` | transactions | [`PeerMessage`] |
//! | `R` | a refusal with its texts | the gid, SQLSTATE (5 bytes), message, detail |
//! | `L` | a sign of life with the end of the sender's flushed log | 8 bytes, then 8 of its clock |
//! | `H` | the answer to it | the 8 bytes of the clock |
//! | `K` | row locks (from protocol 3 on) | [`LockMessage`] |
//! | `A` | advisory locks (from protocol 3 on) | [`AdvisoryMessage`] |
//! | `Q` | to a transaction's origin: whose is it? (from protocol 3 on) | the gid |
//! | `N` | the answer to that | the gid, the application's name |
//! | `U` | a commit whose client waits for no other node (from protocol 3 on) | the gid |
//! | `F` | which referee the sender has (from protocol 3 on) | 8 bytes |
//! | `D` | the sender catches up: delay commits (from protocol 3 on) | microseconds (8 bytes) |
//! | `W` | to a transaction's origin: it waits for a lock here | the gid, microseconds (8 bytes) |

use crate::advisory::AdvisoryMessage;
use crate::lock_manager::LockMessage;
use crate::message::{MAX_TEXT, Refusal};
use crate::peer_message::PeerMessage;
use mtm_core::wire::{DecodeError, DecodeErrorKind, Reader, Writer};
use mtm_core::{GenNum, Gid, Instant, Lsn};
use mtm_generations as generations;

const GENERATION: u8 = b'G';
const PEER: u8 = b'P';
const REFUSED: u8 = b'R';
const ALIVE: u8 = b'L';
const HEARD: u8 = b'H';
const LOCK_WAIT: u8 = b'W';
const ROW_LOCK: u8 = b'K';
const ADVISORY: u8 = b'A';
const UNAWAITED: u8 = b'U';
const WHOSE: u8 = b'Q';
const APPLICATION: u8 = b'N';
const REFEREE: u8 = b'F';
const DELAY: u8 = b'D';
const PINNED: u8 = b'B';

/// A message from one node to another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wire<'a> {
    /// About generations.
    Generation(generations::Message),
    /// About a transaction.
    Peer(PeerMessage),
    /// Means [`PeerMessage::Refused`], and says why.
    Refused(Gid, Refusal<'a>),
    /// Means [`PeerMessage::Decided`] with commit, and that nobody waits for the answer.
    Unawaited(Gid),
    /// A sign of life: the end of the sender's flushed log, and its own clock.
    Alive(Lsn, Instant),
    /// The answer to the sign of life that was sent then, and for how long the receiver may rely on
    /// the sender, which is in this generation ([`crate::Effect::Lend`]).
    Heard(Instant, u64, GenNum),
    /// To the origin of this transaction: applying it waits for a lock, for so many microseconds now.
    /// How long that may be is the origin's business, whose session has a `lock_timeout`.
    LockWait(Gid, u64),
    /// About row locks that hold on all nodes.
    RowLock(LockMessage),
    /// About advisory locks that hold on all nodes.
    Advisory(AdvisoryMessage),
    /// To the origin of this transaction, against which another one has lost: that one's client is told whose it is.
    Whose(Gid),
    /// The answer: its session's `application_name`; empty if that is not known.
    Application(Gid, &'a str),
    /// A number that names the sender's referee; 0 if it knows none.
    Referee(u64),
    /// The sender catches up only if commits are delayed by so many microseconds ([`crate::flow_control`]).
    Delay(u64),
    /// A new stream from the sender would decode so many bytes of its log again ([`crate::inclusion`]).
    Pinned(u64),
}

impl<'a> Wire<'a> {
    /// Appends the message's bytes. Longer texts than [`MAX_TEXT`] are cut.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Generation(message) => {
                out.push(GENERATION);
                message.encode(out);
            }
            Self::Peer(message) => {
                out.push(PEER);
                message.encode(out);
            }
            Self::Refused(gid, refusal) => {
                let mut w = Writer::new(out);
                w.u8(REFUSED);
                gid.encode(&mut w);
                refusal.encode(&mut w);
            }
            Self::Alive(lsn, at) => {
                let mut w = Writer::new(out);
                w.u8(ALIVE);
                w.u64(lsn.0);
                w.u64(at.0);
            }
            Self::Heard(at, for_us, num) => {
                let mut w = Writer::new(out);
                w.u8(HEARD);
                w.u64(at.0);
                w.u64(*for_us);
                w.u64(num.0);
            }
            Self::LockWait(gid, us) => {
                let mut w = Writer::new(out);
                w.u8(LOCK_WAIT);
                gid.encode(&mut w);
                w.u64(*us);
            }
            Self::RowLock(message) => {
                out.push(ROW_LOCK);
                message.encode(out);
            }
            Self::Advisory(message) => {
                out.push(ADVISORY);
                message.encode(out);
            }
            Self::Unawaited(gid) => {
                out.push(UNAWAITED);
                gid.encode(&mut Writer::new(out));
            }
            Self::Referee(name) => {
                out.push(REFEREE);
                Writer::new(out).u64(*name);
            }
            Self::Delay(us) => {
                out.push(DELAY);
                Writer::new(out).u64(*us);
            }
            Self::Pinned(bytes) => {
                out.push(PINNED);
                Writer::new(out).u64(*bytes);
            }
            Self::Whose(gid) => {
                out.push(WHOSE);
                gid.encode(&mut Writer::new(out));
            }
            Self::Application(gid, name) => {
                let mut w = Writer::new(out);
                w.u8(APPLICATION);
                gid.encode(&mut w);
                w.str(cut(name));
            }
        }
    }

    /// Reads one message that fills `bytes`.
    ///
    /// # Errors
    /// When the bytes are not exactly one message.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        let unknown = r.error(DecodeErrorKind::Unknown("channel"));
        let channel = r.u8()?;
        let rest = r.take(r.remaining())?;
        Ok(match channel {
            GENERATION => Self::Generation(generations::Message::decode(rest)?),
            PEER => Self::Peer(PeerMessage::decode(rest)?),
            REFUSED => {
                let mut r = Reader::new(rest);
                let gid = Gid::decode(&mut r)?;
                let refusal = Refusal::decode(&mut r)?;
                r.finish()?;
                Self::Refused(gid, refusal)
            }
            ALIVE => {
                let mut r = Reader::new(rest);
                let (lsn, at) = (Lsn(r.u64()?), Instant(r.u64()?));
                r.finish()?;
                Self::Alive(lsn, at)
            }
            HEARD => {
                let mut r = Reader::new(rest);
                let (at, for_us, num) = (Instant(r.u64()?), r.u64()?, GenNum(r.u64()?));
                r.finish()?;
                Self::Heard(at, for_us, num)
            }
            LOCK_WAIT => {
                let mut r = Reader::new(rest);
                let (gid, us) = (Gid::decode(&mut r)?, r.u64()?);
                r.finish()?;
                Self::LockWait(gid, us)
            }
            REFEREE | DELAY | PINNED => {
                let mut r = Reader::new(rest);
                let number = r.u64()?;
                r.finish()?;
                match channel {
                    REFEREE => Self::Referee(number),
                    DELAY => Self::Delay(number),
                    _ => Self::Pinned(number),
                }
            }
            ROW_LOCK => Self::RowLock(LockMessage::decode(rest)?),
            ADVISORY => Self::Advisory(AdvisoryMessage::decode(rest)?),
            UNAWAITED | WHOSE | APPLICATION => {
                let mut r = Reader::new(rest);
                let gid = Gid::decode(&mut r)?;
                let message = match channel {
                    UNAWAITED => Self::Unawaited(gid),
                    WHOSE => Self::Whose(gid),
                    _ => Self::Application(gid, short(&mut r)?),
                };
                r.finish()?;
                message
            }
            _ => return Err(unknown),
        })
    }
}

impl<'a> Refusal<'a> {
    pub(crate) fn encode(&self, w: &mut Writer<'_>) {
        w.raw(&self.sqlstate);
        w.str(cut(self.message));
        w.str(cut(self.detail));
    }

    pub(crate) fn decode(r: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let mut sqlstate = [0; 5];
        sqlstate.copy_from_slice(r.take(5)?);
        Ok(Self { sqlstate, message: short(r)?, detail: short(r)? })
    }
}

/// A text no longer than this node would send.
fn short<'a>(r: &mut Reader<'a>) -> Result<&'a str, DecodeError> {
    let long = r.error(DecodeErrorKind::Range("text of a refusal"));
    let text = r.str()?;
    if text.len() > MAX_TEXT { Err(long) } else { Ok(text) }
}

/// The longest prefix of `text` within `MAX_TEXT` bytes that ends at a character.
fn cut(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_TEXT)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::advisory::{self, Key, Mode};
    use crate::lock_manager::{Request, Row, Search, Strength, Ticket};
    use mtm_core::{GenNum, NodeId, NodeSet, Xid};
    use mtm_generations::{Elected, Generation};
    use proptest::prelude::*;

    #[derive(Clone, Debug)]
    struct Parts {
        gid: Gid,
        set: NodeSet,
        num: GenNum,
        texts: (String, String),
        which: u8,
    }

    fn any_parts() -> impl Strategy<Value = Parts> {
        let texts = ("\\PC{0,200}", "\\PC{0,300}");
        (1u8..=16, any::<(u64, u64, u64)>(), 0u64..1 << 16, texts, 0u8..19).prop_map(
            |(node, (x, g, num), set, texts, which)| {
                let origin = NodeId::new(node).unwrap();
                let gid = Gid { origin, xid: Xid(x), generation: GenNum(g) };
                let set = NodeSet::from_bits(set).unwrap();
                Parts { gid, set, num: GenNum(num), texts, which }
            },
        )
    }

    fn wire(parts: &Parts) -> Wire<'_> {
        let Parts { gid, set, num, .. } = *parts;
        let initial = Elected::initial(NodeSet::first(5));
        let generation = Generation { num, members: set, ..initial.generation };
        let current = Elected { generation, donors: set };
        let refusal =
            Refusal { sqlstate: *b"40P01", message: &parts.texts.0, detail: &parts.texts.1 };
        let g = generations::Message::Elected(current);
        match parts.which {
            0 => Wire::Generation(g),
            1 => Wire::Generation(generations::Message::VoteRequest(generation)),
            2 => Wire::Generation(generations::Message::Vote { num, last_online_in: num }),
            3 => Wire::Generation(generations::Message::VoteRefused { num, last_vote: num }),
            4 => Wire::Generation(generations::Message::Status {
                hears: set,
                current,
                last_vote: num,
                last_online_in: num,
            }),
            5 => Wire::Peer(PeerMessage::Prepared(gid)),
            6 => Wire::Peer(PeerMessage::AskReport(gid, num)),
            7 => Wire::Peer(PeerMessage::Refused(gid)),
            8 => Wire::Refused(gid, refusal),
            9 if num.0 % 3 == 0 => Wire::Whose(gid),
            9 if num.0 % 3 == 1 => Wire::Unawaited(gid),
            9 => Wire::Application(gid, &parts.texts.0),
            10 if num.0 % 4 == 0 => Wire::Referee(gid.xid.0),
            10 if num.0 % 4 == 1 => Wire::Delay(gid.xid.0),
            10 if num.0 % 4 == 2 => Wire::Pinned(gid.xid.0),
            10 => Wire::Alive(Lsn(gid.xid.0), Instant(num.0)),
            11 => Wire::Generation(generations::Message::Released(num)),
            12 => Wire::LockWait(gid, num.0),
            13..16 => Wire::RowLock(row_lock(parts)),
            16 | 17 => Wire::Advisory(advisory(parts)),
            _ => Wire::Heard(Instant(gid.xid.0), num.0, num),
        }
    }

    fn row_lock(parts: &Parts) -> LockMessage {
        let Gid { origin, xid, generation } = parts.gid;
        let ticket = Ticket { clock: xid.0, node: origin, place: generation.0 as u32 };
        let span = crate::lock_manager::Span { first: -1, last: xid.0.cast_signed() };
        let row = Row { table: generation.0, key: xid.0, span };
        let has = (xid.0 % 3 == 0).then_some(Strength::KeyShare);
        use crate::lock_manager::Purpose::{Change, Check, Hold};
        let purpose = [Check, Hold, Change][generation.0 as usize % 3];
        let request = Request {
            ticket,
            row,
            strength: Strength::NoKeyUpdate,
            purpose,
            has,
            has_spans: xid.0 % 11 < 5,
            is_batch: xid.0 % 7 < 3,
            goes_first: xid.0 % 13 < 6,
        };
        let search = Search { victim: ticket, number: parts.which, hops: 7 };
        match (parts.which, xid.0 % 2) {
            (13, 0) => LockMessage::Ask(request),
            (13, _) if xid.0 % 5 == 0 => LockMessage::Gone(ticket),
            (13, _) if xid.0 % 5 == 1 => LockMessage::StepBack(ticket, request),
            (13, _) if xid.0 % 10 == 2 => LockMessage::Overtaken(ticket, xid.0),
            (13, _) if xid.0 % 10 == 7 => LockMessage::Served(ticket),
            (13, _) => LockMessage::Busy(ticket, has),
            (14, 0) => {
                let mut except = crate::lock_manager::Rows::NONE;
                except.insert(row);
                LockMessage::Lent { ticket, except }
            }
            (14, _) => LockMessage::Granted {
                ticket,
                table: Strength::from_number(xid.0 as u8 % 5),
                stripes: xid.0,
            },
            (_, 0) => LockMessage::Chase(search, request),
            _ if xid.0 % 4 == 0 => LockMessage::ChaseSessions(search, xid.0 as i32),
            _ if xid.0 % 4 == 2 => LockMessage::ChaseLocker(search, ticket),
            _ if xid.0 % 4 == 1 => LockMessage::ChaseUsers(search, ticket),
            _ => LockMessage::ChaseApply(search, parts.gid),
        }
    }

    fn advisory(parts: &Parts) -> AdvisoryMessage {
        let Gid { origin, xid, generation } = parts.gid;
        let ticket = Ticket { clock: xid.0, node: origin, place: generation.0 as u32 };
        let key = Key { high: xid.0 as u32, low: generation.0 as u32, pair: xid.0 % 2 == 0 };
        let mode = if xid.0 % 3 == 0 { Mode::Shared } else { Mode::Exclusive };
        let (shares, goes_first) = (generation.0 % 2 == 0, generation.0 % 3 == 0);
        let request = advisory::Request { ticket, key, mode, shares, goes_first };
        match parts.num.0 % 5 {
            0 => AdvisoryMessage::Ask(request, generation),
            1 => AdvisoryMessage::Granted(ticket, generation),
            2 => AdvisoryMessage::Busy(ticket, generation),
            3 => AdvisoryMessage::Freed,
            _ => AdvisoryMessage::Chase(Search { victim: ticket, number: 3, hops: 7 }, request),
        }
    }

    fn bytes(message: &Wire<'_>) -> Vec<u8> {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        bytes
    }

    proptest! {
        #[test]
        fn messages_round_trip_and_cut_ones_are_errors(parts in any_parts()) {
            let message = wire(&parts);
            let mut sent = bytes(&message);
            let long = parts.texts.0.len().max(parts.texts.1.len()) > MAX_TEXT;
            if !long {
                prop_assert_eq!(Wire::decode(&sent), Ok(message));
            }
            prop_assert_eq!(bytes(&Wire::decode(&sent).unwrap()), sent.clone());
            for end in 0..sent.len() {
                prop_assert!(Wire::decode(&sent[..end]).is_err());
            }
            sent.push(0);
            prop_assert!(Wire::decode(&sent).is_err());
        }

        #[test]
        fn what_reads_encodes_to_the_same_bytes(bytes: Vec<u8>, channel in "[GPRLHWKAQNUFD]") {
            let sent = [channel.as_bytes(), &bytes].concat();
            for sent in [sent, bytes] {
                if let Ok(message) = Wire::decode(&sent) {
                    prop_assert_eq!(self::bytes(&message), sent);
                }
            }
        }

        #[test]
        fn long_texts_are_cut_at_a_character(text in "\\PC{0,600}") {
            let kept = cut(&text);
            prop_assert!(kept.len() <= MAX_TEXT && text.starts_with(kept));
            prop_assert!(kept == text || kept.len() > MAX_TEXT - 4);
        }
    }

    #[test]
    fn each_channel_has_its_own_byte() {
        let origin = NodeId::new(1).unwrap();
        let gid = Gid { origin, xid: Xid(7), generation: GenNum(2) };
        let refusal = Refusal { sqlstate: *b"40001", message: "m", detail: "" };
        let first = |message: Wire<'_>| bytes(&message)[0];
        let ticket = Ticket { clock: 1, node: origin, place: 2 };
        let vote = generations::Message::VoteRefused { num: GenNum(1), last_vote: GenNum(1) };
        let all = [
            first(Wire::Generation(vote)),
            first(Wire::Peer(PeerMessage::Prepared(gid))),
            first(Wire::Refused(gid, refusal)),
            first(Wire::Alive(Lsn(7), Instant(1))),
            first(Wire::Heard(Instant(1), 2, GenNum(3))),
            first(Wire::LockWait(gid, 4)),
            first(Wire::RowLock(LockMessage::Busy(ticket, None))),
            first(Wire::Advisory(AdvisoryMessage::Freed)),
            first(Wire::Whose(gid)),
            first(Wire::Application(gid, "psql")),
            first(Wire::Unawaited(gid)),
            first(Wire::Referee(5)),
            first(Wire::Delay(6)),
            first(Wire::Pinned(7)),
        ];
        assert_eq!(all, *b"GPRLHWKAQNUFDB");
        assert!(Wire::decode(b"").is_err() && Wire::decode(b"x").is_err());
    }

    #[test]
    fn too_long_texts_are_refused() {
        let origin = NodeId::new(1).unwrap();
        let gid = Gid { origin, xid: Xid(7), generation: GenNum(2) };
        let mut sent = vec![REFUSED];
        let mut w = Writer::new(&mut sent);
        gid.encode(&mut w);
        w.raw(b"40001");
        w.str(&"x".repeat(MAX_TEXT + 1));
        w.str("");
        assert!(Wire::decode(&sent).is_err());
    }
}
