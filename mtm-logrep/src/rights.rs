//! Rights on schemas with which a statement was given. Who gave it may have lost one on another node by the time that
//! node replays what others have committed, since changes of rights and of schemas do not wait for each other.
//!
//! Payload of a transactional logical message with [`crate::ddl::PREFIX`], before the statement:
//!
//! ```text
//! version u8 = 3 | kind 8 u8 | number u32 | (schema | owner | may create u8)*
//! ```
//! Nodes that know older versions only refuse it.

use crate::list;
use mtm_core::wire::{DecodeError, DecodeErrorKind};

/// Version and kind.
const HEAD: [u8; 2] = [3, 8];

/// A schema that the statement's user could use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Right {
    /// Its name, in the encoding of the database.
    pub schema: Vec<u8>,
    /// Its owner's. Another node may have another role's schema under that name.
    pub owner: Vec<u8>,
    /// Whether he could create something in it, too.
    pub creates: bool,
}

/// The bytes of the message.
///
/// # Panics
/// With more than 4,294,967,295 schemas.
#[must_use]
pub fn encode(rights: &[Right]) -> Vec<u8> {
    list::encode(HEAD, rights, |w, right| {
        w.bytes(&right.schema);
        w.bytes(&right.owner);
        w.u8(u8::from(right.creates));
    })
}

/// Whether these bytes claim to be such a message.
#[must_use]
pub fn is_rights(bytes: &[u8]) -> bool {
    bytes.starts_with(&HEAD)
}

/// Reads the bytes of a message.
///
/// # Errors
/// When they are not exactly one message of our version.
pub fn decode(bytes: &[u8]) -> Result<Vec<Right>, DecodeError> {
    list::decode(HEAD, bytes, |r| {
        let (schema, owner) = (r.bytes()?.to_vec(), r.bytes()?.to_vec());
        let unknown = r.error(DecodeErrorKind::Range("boolean"));
        match r.u8()? {
            creates @ 0..=1 => Ok(Right { schema, owner, creates: creates == 1 }),
            _ => Err(unknown),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn right() -> impl Strategy<Value = Right> {
        (vec(any::<u8>(), 0..9), vec(any::<u8>(), 0..9), any::<bool>())
            .prop_map(|(schema, owner, creates)| Right { schema, owner, creates })
    }

    #[test]
    fn rights_round_trip_and_damage_is_noticed() {
        list::tests::check(right(), is_rights, encode, decode);
    }
}
