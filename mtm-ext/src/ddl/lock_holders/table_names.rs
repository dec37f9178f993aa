//! Tables and locks as one node names them to another.

use mtm_core::wire::{DecodeError, DecodeErrorKind, Reader, Writer};

/// A table and the lock that a statement takes on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) schema: Vec<u8>,
    pub(super) name: Vec<u8>,
    pub(super) mode: u8,
}

impl Place {
    pub(super) fn encode(&self, w: &mut Writer<'_>) {
        w.u8(self.mode);
        w.bytes(&self.schema);
        w.bytes(&self.name);
    }

    pub(super) fn decode(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let unknown = r.error(DecodeErrorKind::Unknown("mode of a lock"));
        let mode = Some(r.u8()?).filter(|mode| (1..=8).contains(mode)).ok_or(unknown)?;
        Ok(Self { mode, schema: r.bytes()?.to_vec(), name: r.bytes()?.to_vec() })
    }
}

pub(super) fn encode(places: &[Place]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut w = Writer::new(&mut bytes);
    w.u32(places.len() as u32);
    places.iter().for_each(|place| place.encode(&mut w));
    bytes
}

pub(super) fn decode(bytes: &[u8]) -> Result<Vec<Place>, DecodeError> {
    let mut r = Reader::new(bytes);
    let places = (0..r.u32()?).map(|_| Place::decode(&mut r)).collect::<Result<_, _>>()?;
    r.finish()?;
    Ok(places)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_round_trip() {
        let place =
            |name: &[u8], mode| Place { schema: b"public".to_vec(), name: name.into(), mode };
        for places in [vec![], vec![place(b"a b", 8), place(b"", 5)]] {
            let bytes = encode(&places);
            assert_eq!(decode(&bytes), Ok(places));
            assert!(decode(&bytes[..bytes.len() - 1]).is_err());
        }
    }
}
