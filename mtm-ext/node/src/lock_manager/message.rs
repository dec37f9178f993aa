//! What nodes say to each other about row locks, and its bytes.

use super::{Purpose, Request, Row, Rows, Search, Span, Strength, Ticket};
use mtm_core::Gid;
use mtm_core::wire::{DecodeError, DecodeErrorKind, Reader, Writer};

/// A message about row locks. It may be lost, doubled, delayed and reordered.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum LockMessage {
    /// Is one of the receiver's transactions in the way?
    Ask(Request),
    /// None is.
    Granted {
        /// Of the request.
        ticket: Ticket,
        /// The receiver need not ask to lock other rows of the table so, or more weakly, until it is asked for one
        /// in a way that excludes that.
        table: Option<Strength>,
        /// The stripes of the table's keys in which the receiver may take optimistic locks, until it is asked for a row there.
        stripes: u64,
    },
    /// None is, and the transaction that has asked for a batch need not ask for other rows of the table so.
    Lent {
        /// Of the request.
        ticket: Ticket,
        /// It must for these, and for those that the sender asks for.
        except: Rows,
    },
    /// One is, and there will be another answer when it has ended. With how it has the row, unless it only waits
    /// for it.
    Busy(Ticket, Option<Strength>),
    /// Who searches waits for whoever keeps this request waiting.
    Chase(Search, Request),
    /// It waits for whoever keeps the receiver from applying this transaction.
    ChaseApply(Search, Gid),
    /// It waits for the sessions that the sender's process with this pid has on the receiver.
    ChaseSessions(Search, i32),
    /// It waits for those whom the proxy of this locker waits for.
    ChaseUsers(Search, Ticket),
    /// It waits for a proxy of this locker.
    ChaseLocker(Search, Ticket),
    /// The transaction of this locker has ended: a proxy that is still there has not heard of it.
    Gone(Ticket),
    /// One of those whom this locker waits for has this request for a table, and is not to wait for it.
    StepBack(Ticket, Request),
    /// A statement wants the right of way in this table, for a moment or one more.
    Overtaken(Ticket, u64),
    /// It needs that no longer.
    Served(Ticket),
}

impl Ticket {
    /// Appends its bytes.
    pub fn encode(&self, w: &mut Writer<'_>) {
        w.u64(self.clock);
        w.u8(self.node.get());
        w.u32(self.place);
    }

    /// Reads one.
    ///
    /// # Errors
    /// When the bytes are none.
    pub fn decode(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { clock: r.u64()?, node: r.node()?, place: r.u32()? })
    }
}

impl Strength {
    fn encode(strength: Option<Self>, w: &mut Writer<'_>) {
        w.u8(strength.map_or(0, |strength| strength as u8 + 1));
    }

    fn decode(r: &mut Reader<'_>) -> Result<Option<Self>, DecodeError> {
        let unknown = r.error(DecodeErrorKind::Unknown("strength of a lock"));
        r.u8()?.checked_sub(1).map(|number| Self::from_number(number).ok_or(unknown)).transpose()
    }
}

impl Request {
    fn encode(&self, w: &mut Writer<'_>) {
        self.ticket.encode(w);
        w.u64(self.row.table);
        w.u64(self.row.key);
        w.u64(self.row.span.first.cast_unsigned());
        w.u64(self.row.span.last.cast_unsigned());
        w.u8(self.strength as u8);
        w.u8(self.purpose as u8);
        Strength::encode(self.has, w);
        w.u8(u8::from(self.is_batch)
            | u8::from(self.has_spans) << 1
            | u8::from(self.goes_first) << 2);
    }

    fn decode(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let ticket = Ticket::decode(r)?;
        let (table, key) = (r.u64()?, r.u64()?);
        let span = Span { first: r.u64()?.cast_signed(), last: r.u64()?.cast_signed() };
        let row = Row { table, key, span };
        let unknown = r.error(DecodeErrorKind::Unknown("strength of a lock"));
        let strength = Strength::from_number(r.u8()?).ok_or(unknown)?;
        let unknown = r.error(DecodeErrorKind::Unknown("purpose of a lock"));
        let purposes = [Purpose::Check, Purpose::Hold, Purpose::Change];
        let purpose = *purposes.get(usize::from(r.u8()?)).ok_or(unknown)?;
        let has = Strength::decode(r)?;
        let unknown = r.error(DecodeErrorKind::Unknown("kind of a request"));
        let flags = Some(r.u8()?).filter(|flags| *flags < 8).ok_or(unknown)?;
        let (is_batch, has_spans, goes_first) = (flags & 1 != 0, flags & 2 != 0, flags & 4 != 0);
        Ok(Self { ticket, row, strength, purpose, has, has_spans, is_batch, goes_first })
    }
}

impl Search {
    pub(crate) fn encode(&self, w: &mut Writer<'_>) {
        self.victim.encode(w);
        w.u8(self.number);
        w.u8(self.hops);
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { victim: Ticket::decode(r)?, number: r.u8()?, hops: r.u8()? })
    }
}

impl LockMessage {
    /// The search for a deadlock that it carries.
    pub const fn search(&self) -> Option<Search> {
        match *self {
            Self::Chase(search, _)
            | Self::ChaseApply(search, _)
            | Self::ChaseSessions(search, _)
            | Self::ChaseUsers(search, _)
            | Self::ChaseLocker(search, _) => Some(search),
            _ => None,
        }
    }

    /// Appends the message's bytes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut w = Writer::new(out);
        match self {
            Self::Ask(request) => {
                w.u8(b'a');
                request.encode(&mut w);
            }
            Self::Granted { ticket, table, stripes } => {
                w.u8(b'g');
                ticket.encode(&mut w);
                Strength::encode(*table, &mut w);
                w.u64(*stripes);
            }
            Self::Lent { ticket, except } => {
                w.u8(b'n');
                ticket.encode(&mut w);
                except.encode(&mut w);
            }
            Self::Busy(ticket, held) => {
                w.u8(b'b');
                ticket.encode(&mut w);
                Strength::encode(*held, &mut w);
            }
            Self::Chase(search, request) => {
                w.u8(b'c');
                search.encode(&mut w);
                request.encode(&mut w);
            }
            Self::ChaseApply(search, gid) => {
                w.u8(b'v');
                search.encode(&mut w);
                gid.encode(&mut w);
            }
            Self::ChaseSessions(search, client) => {
                w.u8(b'e');
                search.encode(&mut w);
                w.u32(client.cast_unsigned());
            }
            Self::ChaseUsers(search, locker) => {
                w.u8(b'u');
                search.encode(&mut w);
                locker.encode(&mut w);
            }
            Self::ChaseLocker(search, locker) => {
                w.u8(b'l');
                search.encode(&mut w);
                locker.encode(&mut w);
            }
            Self::Gone(locker) => {
                w.u8(b'o');
                locker.encode(&mut w);
            }
            Self::StepBack(locker, request) => {
                w.u8(b'y');
                locker.encode(&mut w);
                request.encode(&mut w);
            }
            Self::Overtaken(ticket, table) => {
                w.u8(b'r');
                ticket.encode(&mut w);
                w.u64(*table);
            }
            Self::Served(ticket) => {
                w.u8(b'w');
                ticket.encode(&mut w);
            }
        }
    }

    /// Reads one message that fills `bytes`.
    ///
    /// # Errors
    /// When the bytes are not exactly one message.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        let unknown = r.error(DecodeErrorKind::Unknown("message about locks"));
        let message = match r.u8()? {
            b'a' => Self::Ask(Request::decode(&mut r)?),
            b'g' => Self::Granted {
                ticket: Ticket::decode(&mut r)?,
                table: Strength::decode(&mut r)?,
                stripes: r.u64()?,
            },
            b'n' => Self::Lent { ticket: Ticket::decode(&mut r)?, except: Rows::decode(&mut r)? },
            b'b' => Self::Busy(Ticket::decode(&mut r)?, Strength::decode(&mut r)?),
            b'c' => Self::Chase(Search::decode(&mut r)?, Request::decode(&mut r)?),
            b'v' => Self::ChaseApply(Search::decode(&mut r)?, Gid::decode(&mut r)?),
            b'e' => Self::ChaseSessions(Search::decode(&mut r)?, r.u32()?.cast_signed()),
            b'u' => Self::ChaseUsers(Search::decode(&mut r)?, Ticket::decode(&mut r)?),
            b'l' => Self::ChaseLocker(Search::decode(&mut r)?, Ticket::decode(&mut r)?),
            b'o' => Self::Gone(Ticket::decode(&mut r)?),
            b'y' => Self::StepBack(Ticket::decode(&mut r)?, Request::decode(&mut r)?),
            b'r' => Self::Overtaken(Ticket::decode(&mut r)?, r.u64()?),
            b'w' => Self::Served(Ticket::decode(&mut r)?),
            _ => return Err(unknown),
        };
        r.finish()?;
        Ok(message)
    }
}
