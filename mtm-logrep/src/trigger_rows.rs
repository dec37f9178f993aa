//! Rows travel from here to the next [`crate::ddl::Message::End`], although the statement around them has said
//! [`crate::ddl::Rows::None`]: an event trigger writes them while an extension is installed. See
//! [`crate::early::Early::heed`].
//!
//! Payload of a transactional logical message with [`crate::ddl::PREFIX`]. Only its own node reads it:
//!
//! ```text
//! version u8 = 3 | kind 19 u8
//! ```

/// The bytes of the message.
pub const MESSAGE: [u8; 2] = [3, 19];

#[cfg(test)]
mod tests {
    use super::MESSAGE;
    use crate::ddl::peek;

    #[test]
    fn it_is_not_handed_on() {
        assert_eq!(peek(&MESSAGE), Ok((None, false)));
        assert!(peek(&[3, 19, 0]).is_err());
    }
}
