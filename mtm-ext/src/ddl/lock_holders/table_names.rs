//! Tables and locks as one node names them to another.

use mtm_core::wire::{DecodeError, Reader, Writer};
use mtm_node::lock_manager::{Locker, Ticket};

/// A table and the lock that a statement takes on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) schema: Vec<u8>,
    pub(super) name: Vec<u8>,
    pub(super) mode: u8,
}

/// What a LOCK TABLE says besides, since protocol 3.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Locking {
    pub(super) locker: Locker,
    /// Not with NOWAIT.
    pub(super) waits: bool,
}

pub(super) fn encode(places: &[Place], locking: Option<Locking>) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut w = Writer::new(&mut bytes);
    w.u32(places.len() as u32);
    for place in places {
        w.u8(place.mode);
        w.bytes(&place.schema);
        w.bytes(&place.name);
    }
    if let Some(Locking { locker, waits }) = locking {
        locker.gate.encode(&mut w);
        w.u8(u8::from(locker.steps_back));
        w.u8(u8::from(waits));
    }
    bytes
}

pub(super) fn decode(bytes: &[u8]) -> Result<(Vec<Place>, Option<Locking>), DecodeError> {
    let mut r = Reader::new(bytes);
    let mut places = Vec::new();
    for _ in 0..r.u32()? {
        let mode = r.u8()?;
        let (schema, name) = (r.bytes()?.to_vec(), r.bytes()?.to_vec());
        places.push(Place { schema, name, mode });
    }
    let mut locking = None;
    if r.remaining() > 0 {
        let locker = Locker { gate: Ticket::decode(&mut r)?, steps_back: r.u8()? != 0 };
        locking = Some(Locking { locker, waits: r.u8()? != 0 });
    }
    r.finish()?;
    Ok((places, locking))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_round_trip() {
        let place =
            |name: &[u8], mode| Place { schema: b"public".to_vec(), name: name.into(), mode };
        for places in [vec![], vec![place(b"a b", 8), place(b"", 5)]] {
            let bytes = encode(&places, None);
            assert_eq!(decode(&bytes), Ok((places, None)));
            assert!(decode(&bytes[..bytes.len() - 1]).is_err());
        }
    }
}
