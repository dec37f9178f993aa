//! Relations that a statement has dropped, emptied or named, where other nodes must know that before they go on.
//!
//! Payload of a transactional logical message with [`crate::ddl::PREFIX`]:
//!
//! ```text
//! version u8 = 3 | kind u8, see Fate | number u32 | (schema | name)*
//! ```
//! Nodes that know older versions only refuse it.

use crate::list;
use mtm_core::wire::DecodeError;

/// What has become of the relations: the kind of the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[repr(u8)]
pub enum Fate {
    /// They were other roles'. Rows that follow may be meant for new ones of the same names.
    Dropped = 12,
    /// The TRUNCATE that follows empties them, or a subscription's has. It names only those whose rows travel.
    Truncated = 13,
    /// They have got these names. Rows that follow are not meant for older ones of the same names.
    Named = 16,
}

impl Fate {
    const ALL: [Self; 3] = [Self::Dropped, Self::Truncated, Self::Named];

    const fn head(self) -> [u8; 2] {
        [3, self as u8]
    }
}

/// One of them. Text is in the encoding of the database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Relation {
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
pub fn encode(fate: Fate, relations: &[Relation]) -> Vec<u8> {
    list::encode(fate.head(), relations, |w, relation| {
        w.bytes(&relation.schema);
        w.bytes(&relation.name);
    })
}

/// Which of these messages the bytes claim to be, if any.
#[must_use]
pub fn fate(bytes: &[u8]) -> Option<Fate> {
    Fate::ALL.into_iter().find(|fate| bytes.starts_with(&fate.head()))
}

/// Reads the bytes of a message.
///
/// # Errors
/// When they are not exactly one message of our version and this kind.
pub fn decode(fate: Fate, bytes: &[u8]) -> Result<Vec<Relation>, DecodeError> {
    list::decode(fate.head(), bytes, |r| {
        Ok(Relation { schema: r.bytes()?.to_vec(), name: r.bytes()?.to_vec() })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn relation() -> impl Strategy<Value = Relation> {
        (vec(any::<u8>(), 0..9), vec(any::<u8>(), 0..9))
            .prop_map(|(schema, name)| Relation { schema, name })
    }

    #[test]
    fn relations_round_trip_and_damage_is_noticed() {
        for one in Fate::ALL {
            let is_one = |bytes: &[u8]| fate(bytes) == Some(one);
            list::tests::check(
                relation(),
                is_one,
                |all| encode(one, all),
                |bytes| decode(one, bytes),
            );
        }
    }
}
