//! Messages that travel among schema changes and are none.
//!
//! Ordinary transactions carry them. So whoever treats schema changes with care, by giving them a process of their own or
//! by replaying them alone, asks here first.

use crate::ddl::Message;
use crate::relations::{self, Fate};
use crate::sequences::{self, Holders};
use crate::{replica_mode, settings, subscriptions};

/// What such a message says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Plain {
    /// How the rows that follow were written: with which [`settings`], or in [`replica_mode`].
    Context,
    /// How far a subscription has come. The farthest one counts, whenever it comes.
    Progress,
    /// Which tables a TRUNCATE among the rows empties.
    Truncated,
    /// How far a sequence has come, as most inserts say. These may be applied in any order.
    Floor {
        /// Who may move it, if the sender says so.
        holders: Option<Holders>,
        /// Its schema.
        schema: Vec<u8>,
        /// Its name.
        name: Vec<u8>,
        /// The farthest value that was taken.
        last: i64,
    },
}

impl Plain {
    /// `None` if these bytes may change a schema, or cannot be read.
    pub fn of(bytes: &[u8]) -> Option<Self> {
        if settings::is_settings(bytes) || replica_mode::decode(bytes).is_some() {
            return Some(Self::Context);
        }
        if subscriptions::is_progress(bytes) {
            return Some(Self::Progress);
        }
        if relations::fate(bytes) == Some(Fate::Truncated) {
            return Some(Self::Truncated);
        }
        match sequences::decode(bytes) {
            Ok((holders, Message::Floor { schema, name, last, strict: false })) => {
                Some(Self::Floor { holders, schema, name, last })
            }
            _ => None,
        }
    }
}
