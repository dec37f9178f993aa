//! Relations of other roles that a statement has dropped. Rows that follow may be meant for new ones of the same names,
//! so a node that still has one must not go on.
//!
//! Payload of a transactional logical message with [`crate::ddl::PREFIX`], behind the statement:
//!
//! ```text
//! version u8 = 3 | kind 12 u8 | number u32 | (schema | name)*
//! ```
//! Nodes that know older versions only refuse it.

use crate::list;
use mtm_core::wire::DecodeError;

/// Version and kind.
const HEAD: [u8; 2] = [3, 12];

/// A relation that is gone. Text is in the encoding of the database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dropped {
    /// Where it was.
    pub schema: Vec<u8>,
    /// What it was called.
    pub name: Vec<u8>,
}

/// The bytes of the message.
///
/// # Panics
/// With more than 4,294,967,295 relations.
#[must_use]
pub fn encode(relations: &[Dropped]) -> Vec<u8> {
    list::encode(HEAD, relations, |w, relation| {
        w.bytes(&relation.schema);
        w.bytes(&relation.name);
    })
}

/// Whether these bytes claim to be such a message.
#[must_use]
pub fn is_dropped(bytes: &[u8]) -> bool {
    bytes.starts_with(&HEAD)
}

/// Reads the bytes of a message.
///
/// # Errors
/// When they are not exactly one message of our version.
pub fn decode(bytes: &[u8]) -> Result<Vec<Dropped>, DecodeError> {
    list::decode(HEAD, bytes, |r| {
        Ok(Dropped { schema: r.bytes()?.to_vec(), name: r.bytes()?.to_vec() })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn relation() -> impl Strategy<Value = Dropped> {
        (vec(any::<u8>(), 0..9), vec(any::<u8>(), 0..9))
            .prop_map(|(schema, name)| Dropped { schema, name })
    }

    proptest! {
        #[test]
        fn relations_round_trip(relations in vec(relation(), 0..6)) {
            let bytes = encode(&relations);
            prop_assert!(is_dropped(&bytes));
            prop_assert!(crate::ddl::peek(&bytes).is_ok());
            prop_assert_eq!(decode(&bytes), Ok(relations));
        }

        #[test]
        fn a_cut_or_longer_message_is_an_error(relations in vec(relation(), 0..6), cut in 1usize..9) {
            let mut bytes = encode(&relations);
            let keep = bytes.len().saturating_sub(cut);
            prop_assert!(decode(&bytes[..keep]).is_err());
            bytes.push(0);
            prop_assert!(decode(&bytes).is_err());
        }

        #[test]
        fn arbitrary_bytes_never_panic(tail: Vec<u8>) {
            let bytes = [&HEAD, tail.as_slice()].concat();
            if let Ok(relations) = decode(&bytes) {
                prop_assert_eq!(encode(&relations), bytes);
            }
        }
    }
}
