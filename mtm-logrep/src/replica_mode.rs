//! Whether the rows that follow were written with `session_replication_role = replica`: nobody is to check their foreign
//! keys or deferrable constraints. A transaction begins without it.
//!
//! Payload of a transactional logical message with [`crate::ddl::PREFIX`]. It changes no schema:
//!
//! ```text
//! version u8 = 3 | kind 18 u8 | 0 or 1 u8
//! ```
//! Nodes that know older versions only refuse it. For them there is [`crate::ddl::Message::Unchecked`].

/// The bytes of the message.
#[must_use]
pub const fn encode(is_replica: bool) -> [u8; 3] {
    [3, 18, is_replica as u8]
}

/// What these bytes say, if they are exactly such a message.
#[must_use]
pub fn decode(bytes: &[u8]) -> Option<bool> {
    [false, true].into_iter().find(|is_replica| bytes == encode(*is_replica))
}

#[cfg(test)]
mod tests {
    use super::decode;
    use crate::ddl::peek;

    #[test]
    fn there_are_two_messages() {
        for (bytes, said) in [([3, 18, 0], false), ([3, 18, 1], true)] {
            assert_eq!((decode(&bytes), peek(&bytes)), (Some(said), Ok((None, true))));
        }
        for bytes in [&[3, 18][..], &[3, 18, 2], &[3, 18, 1, 0]] {
            assert!(peek(bytes).is_err(), "{bytes:?}");
        }
    }
}
