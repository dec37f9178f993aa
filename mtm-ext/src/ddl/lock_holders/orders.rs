//! What a locker tells its proxies, and what they answer. Since protocol 3.

use super::table_names::Place;
use mtm_core::Gid;
use mtm_core::wire::{DecodeError, DecodeErrorKind, Reader, Writer};
use mtm_node::lock_manager::{Locker, Ticket};

/// So many tables go in one order: a proxy takes messages of 64 kB.
pub(super) const MOST_TABLES: usize = 256;

/// From a locker to its proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Order {
    /// Lock tables. It is answered; the next order ends the wait.
    Lock(Lock),
    /// The statement has ended: no lock is tentative any more.
    Firm,
    /// Release the locks from this number on. It is answered.
    Release(u64),
    /// The locker commits under this name.
    Commits(Gid),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Lock {
    pub(super) locker: Locker,
    /// Later statements have higher ones.
    pub(super) number: u64,
    /// Not with NOWAIT.
    pub(super) waits: bool,
    /// Its `lock_timeout` could end the wait for a transaction that was acknowledged before.
    pub(super) is_impatient: bool,
    pub(super) places: Vec<(Place, Kind)>,
}

/// What a proxy is to find at a place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A table whose users it only waits for.
    Users,
    Table,
    /// Another object, by its catalog and the key of its name.
    Object(u32, u64),
}

impl Kind {
    fn encode(self, w: &mut Writer<'_>) {
        match self {
            Self::Users => w.u8(0),
            Self::Table => w.u8(1),
            Self::Object(class, key) => {
                w.u8(2);
                w.u32(class);
                w.u64(key);
            }
        }
    }

    fn decode(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let unknown = r.error(DecodeErrorKind::Unknown("kind of a lock"));
        match r.u8()? {
            0 => Ok(Self::Users),
            1 => Ok(Self::Table),
            2 => Ok(Self::Object(r.u32()?, r.u64()?)),
            _ => Err(unknown),
        }
    }
}

/// From a proxy to its locker, in one byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Answer {
    Done = b'd',
    /// Somebody has a table, and is not waited for any more.
    Busy = b'b',
    /// The server there has found a deadlock.
    Deadlock = b'x',
    /// Somebody has a table, and is waited for. One of the others follows.
    Waits = b'w',
}

impl Answer {
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        [Self::Done, Self::Busy, Self::Deadlock, Self::Waits]
            .into_iter()
            .find(|one| bytes == [*one as u8])
    }
}

impl Order {
    pub(super) const fn is_answered(&self) -> bool {
        matches!(self, Self::Lock(_) | Self::Release(_))
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut w = Writer::new(&mut bytes);
        match self {
            Self::Lock(Lock { locker, number, waits, is_impatient, places }) => {
                w.u8(b'l');
                locker.ticket.encode(&mut w);
                w.u8(u8::from(locker.steps_back));
                w.u8(u8::from(locker.goes_first));
                w.u64(*number);
                w.u8(u8::from(*waits));
                w.u8(u8::from(*is_impatient));
                w.u32(places.len() as u32);
                for (place, kind) in places {
                    place.encode(&mut w);
                    kind.encode(&mut w);
                }
            }
            Self::Firm => w.u8(b'f'),
            Self::Release(number) => {
                w.u8(b'r');
                w.u64(*number);
            }
            Self::Commits(gid) => {
                w.u8(b'c');
                gid.encode(&mut w);
            }
        }
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        let unknown = r.error(DecodeErrorKind::Unknown("order for a proxy"));
        let order = match r.u8()? {
            b'l' => {
                let locker = Locker {
                    ticket: Ticket::decode(&mut r)?,
                    steps_back: r.u8()? != 0,
                    goes_first: r.u8()? != 0,
                };
                let (number, waits, is_impatient) = (r.u64()?, r.u8()? != 0, r.u8()? != 0);
                let mut places = Vec::new();
                for _ in 0..r.u32()? {
                    places.push((Place::decode(&mut r)?, Kind::decode(&mut r)?));
                }
                Self::Lock(Lock { locker, number, waits, is_impatient, places })
            }
            b'f' => Self::Firm,
            b'r' => Self::Release(r.u64()?),
            b'c' => Self::Commits(Gid::decode(&mut r)?),
            _ => return Err(unknown),
        };
        r.finish()?;
        Ok(order)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mtm_core::{GenNum, NodeId, Xid};

    #[test]
    fn orders_round_trip_and_damaged_ones_do_not_panic() {
        let node = NodeId::new(2).unwrap();
        let locker = Locker {
            ticket: Ticket { clock: 5, node, place: 9 },
            steps_back: true,
            goes_first: false,
        };
        let place = Place { schema: b"public".to_vec(), name: b"a b".to_vec(), mode: 8 };
        let places =
            [Kind::Users, Kind::Table, Kind::Object(1247, 9)].map(|kind| (place.clone(), kind));
        let lock =
            Lock { locker, number: 3, waits: false, is_impatient: true, places: places.into() };
        let gid = Gid { origin: node, xid: Xid(7), generation: GenNum(2) };
        for order in [Order::Lock(lock), Order::Firm, Order::Release(1), Order::Commits(gid)] {
            let bytes = order.encode();
            assert_eq!(Order::decode(&bytes), Ok(order));
            for at in 0..bytes.len() {
                assert!(Order::decode(&bytes[..at]).is_err());
                for byte in 0..=u8::MAX {
                    let _ = Order::decode(&[&bytes[..at], &[byte], &bytes[at + 1..]].concat());
                }
            }
        }
    }
}
