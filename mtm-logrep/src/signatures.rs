//! Whose a table is and what its values consist of, said before rows that follow a schema change.
//!
//! It travels among the messages about schema changes:
//!
//! ```text
//! version u8 = 3 | kind 17 u8 | number u32 | (schema | name | owners | structure)*
//! ```
//! Nodes that know older versions only refuse it.

use crate::list;
use mtm_core::wire::DecodeError;

const HEAD: [u8; 2] = [3, 17];

/// That of one table. Text is in the encoding of the database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Signature {
    /// Where it is.
    pub schema: Vec<u8>,
    /// What it is called.
    pub name: Vec<u8>,
    /// Its own, and those of the domains within its rows. These bytes are only compared.
    pub owners: Vec<u8>,
    /// As [`crate::row::Relation::structure`].
    pub structure: Vec<u8>,
}

/// The bytes of the message.
///
/// # Panics
/// With more than 4,294,967,295 signatures.
#[must_use]
pub fn encode(signatures: &[Signature]) -> Vec<u8> {
    list::encode(HEAD, signatures, |w, Signature { schema, name, owners, structure }| {
        [schema, name, owners, structure].into_iter().for_each(|part| w.bytes(part));
    })
}

/// Whether the bytes claim to be such a message.
#[must_use]
pub fn is_signatures(bytes: &[u8]) -> bool {
    bytes.starts_with(&HEAD)
}

/// Reads the bytes of a message.
///
/// # Errors
/// When they are not exactly one message of our version and this kind.
pub fn decode(bytes: &[u8]) -> Result<Vec<Signature>, DecodeError> {
    list::decode(HEAD, bytes, |r| {
        let mut part = || r.bytes().map(<[u8]>::to_vec);
        Ok(Signature { schema: part()?, name: part()?, owners: part()?, structure: part()? })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn signatures_round_trip_and_damage_is_noticed() {
        let parts = proptest::array::uniform4(proptest::collection::vec(any::<u8>(), 0..9));
        let one = parts.prop_map(|[schema, name, owners, structure]| Signature {
            schema,
            name,
            owners,
            structure,
        });
        list::tests::check(one, is_signatures, encode, decode);
    }
}
