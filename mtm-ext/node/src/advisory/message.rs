//! What nodes say to each other about advisory locks, and its bytes.

use super::{Key, Mode, Request};
use crate::lock_manager::{Search, Ticket};
use mtm_core::GenNum;
use mtm_core::wire::{DecodeError, DecodeErrorKind, Reader, Writer};

/// A message about advisory locks. It may be lost, doubled, delayed and reordered.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum AdvisoryMessage {
    /// May a session of the sender have this, in this generation?
    Ask(Request, GenNum),
    /// For all that the receiver's sessions have and want, yes.
    Granted(Ticket, GenNum),
    /// A session here has it, or asked before.
    Busy(Ticket, GenNum),
    /// Sessions here have released locks: ask again.
    Freed,
    /// Who searches for a deadlock waits for whoever keeps this request waiting.
    Chase(Search, Request),
}

impl Request {
    fn encode(&self, w: &mut Writer<'_>) {
        self.ticket.encode(w);
        w.u32(self.key.high);
        w.u32(self.key.low);
        let bits = [self.key.pair, self.mode == Mode::Exclusive, self.shares, self.goes_first];
        w.u8(bits.iter().rev().fold(0, |all, bit| all << 1 | u8::from(*bit)));
    }

    fn decode(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let ticket = Ticket::decode(r)?;
        let (high, low) = (r.u32()?, r.u32()?);
        let unknown = r.error(DecodeErrorKind::Unknown("advisory lock"));
        let bits = r.u8()?;
        if bits > 0b1111 {
            return Err(unknown);
        }
        let mode = if bits & 0b10 == 0 { Mode::Shared } else { Mode::Exclusive };
        let key = Key { high, low, pair: bits & 1 != 0 };
        Ok(Self { ticket, key, mode, shares: bits & 0b100 != 0, goes_first: bits & 0b1000 != 0 })
    }
}

impl AdvisoryMessage {
    /// Appends the message's bytes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut w = Writer::new(out);
        match self {
            Self::Ask(request, generation) => {
                w.u8(b'a');
                request.encode(&mut w);
                w.u64(generation.0);
            }
            Self::Granted(ticket, generation) | Self::Busy(ticket, generation) => {
                w.u8(if matches!(self, Self::Granted(..)) { b'g' } else { b'b' });
                ticket.encode(&mut w);
                w.u64(generation.0);
            }
            Self::Freed => w.u8(b'f'),
            Self::Chase(search, request) => {
                w.u8(b'c');
                search.encode(&mut w);
                request.encode(&mut w);
            }
        }
    }

    /// Reads one message that fills `bytes`.
    ///
    /// # Errors
    /// When the bytes are not exactly one message.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        let unknown = r.error(DecodeErrorKind::Unknown("message about advisory locks"));
        let message = match r.u8()? {
            b'a' => Self::Ask(Request::decode(&mut r)?, GenNum(r.u64()?)),
            b'g' => Self::Granted(Ticket::decode(&mut r)?, GenNum(r.u64()?)),
            b'b' => Self::Busy(Ticket::decode(&mut r)?, GenNum(r.u64()?)),
            b'f' => Self::Freed,
            b'c' => Self::Chase(Search::decode(&mut r)?, Request::decode(&mut r)?),
            _ => return Err(unknown),
        };
        r.finish()?;
        Ok(message)
    }
}
