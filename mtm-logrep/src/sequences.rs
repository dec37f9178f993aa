//! Who may set a sequence on the node that says where it stands. Another node may have another one of that name.
//!
//! Payload of a transactional logical message with [`crate::ddl::PREFIX`], in the place of the message that it holds:
//!
//! ```text
//! version u8 = 3 | kind 15 u8 | is a bound u8 | owner | number u32 | role* | message
//! ```
//! Nodes that know older versions only refuse it.

use crate::ddl::Message;
use mtm_core::wire::{DecodeError, DecodeErrorKind, Reader, Writer};

/// Version and kind.
const HEAD: [u8; 2] = [3, 15];

/// Names of roles, in the encoding of the database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holders {
    /// Whose the sequence is.
    pub owner: Vec<u8>,
    /// Who else has been granted `UPDATE`; an empty name is `PUBLIC`.
    pub setters: Vec<Vec<u8>>,
}

/// The bytes of a [`Message::Sequence`] or [`Message::Floor`] with these. A floor `is_bound` if its value was not
/// handed out.
///
/// # Panics
/// With more than 4,294,967,295 roles.
#[must_use]
pub fn encode(holders: &Holders, message: &Message, is_bound: bool) -> Vec<u8> {
    let mut out = HEAD.to_vec();
    let mut w = Writer::new(&mut out);
    w.u8(is_bound.into());
    w.bytes(&holders.owner);
    w.u32(u32::try_from(holders.setters.len()).expect("a row of a catalog names fewer"));
    for role in &holders.setters {
        w.bytes(role);
    }
    w.bytes(&message.encode());
    out
}

/// Whether these bytes claim to be such a message.
#[must_use]
pub fn has_holders(bytes: &[u8]) -> bool {
    bytes.starts_with(&HEAD)
}

/// Whether they claim to have a floor whose value was not handed out.
#[must_use]
pub fn is_bound(bytes: &[u8]) -> bool {
    has_holders(bytes) && bytes.get(HEAD.len()) == Some(&1)
}

/// Reads the bytes of such a message, or of any [`Message`] by itself.
///
/// # Errors
/// When they are not exactly one of these.
pub fn decode(bytes: &[u8]) -> Result<(Option<Holders>, Message), DecodeError> {
    let Some(body) = bytes.strip_prefix(&HEAD) else { return Ok((None, Message::decode(bytes)?)) };
    let mut r = Reader::new(body);
    crate::ddl::bool(&mut r)?;
    let mut holders = Holders { owner: r.bytes()?.to_vec(), setters: Vec::new() };
    for _ in 0..r.u32()? {
        holders.setters.push(r.bytes()?.to_vec());
    }
    let unknown = r.error(DecodeErrorKind::Unknown("message about a sequence"));
    let message = Message::decode(r.bytes()?)?;
    if !matches!(message, Message::Sequence { .. } | Message::Floor { .. }) {
        return Err(unknown);
    }
    r.finish()?;
    Ok((Some(holders), message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn holders_round_trip_and_damage_is_noticed(
            owner: Vec<u8>,
            setters in vec(any::<Vec<u8>>(), 0..4),
            last: i64,
            bound: bool,
            tail: Vec<u8>,
        ) {
            let holders = Holders { owner, setters };
            let message = Message::Floor { schema: b"a".into(), name: b"b".into(), last, strict: false };
            let bytes = encode(&holders, &message, bound);
            prop_assert_eq!(is_bound(&bytes), bound);
            prop_assert_eq!(crate::ddl::peek(&bytes), Ok((None, true)));
            prop_assert_eq!(decode(&message.encode()), Ok((None, message.clone())));
            prop_assert!(decode(&encode(&holders, &Message::Unchecked, bound)).is_err());
            prop_assert_eq!(decode(&bytes), Ok((Some(holders), message)));
            prop_assert!(decode(&[&bytes[..], &[0]].concat()).is_err());
            for cut in 0..bytes.len() {
                prop_assert!(decode(&bytes[..cut]).is_err());
                let _ = decode(&[&bytes[..cut], &tail].concat());
            }
        }
    }
}
