//! What nodes of different releases say to each other.
//!
//! A release that changes messages, the stream or what is executed on other nodes gets a new number, and
//! knows all earlier ones. Each connection names the number of the server that opens it. A node writes
//! the newest one that all nodes of the cluster have named ([`Protocol::common`]), and keeps that on
//! disk: from then on there is no way back.
//!
//! | number | since | new |
//! |---|---|---|
//! | 1 | 1.0 | |
//! | 2 | 1.4 | row locks, names that the server chose, generated columns, waits for locks, steps of changes CONCURRENTLY, `ALTER EXTENSION multimaster UPDATE` |
//! | 3 | 1.6 | what schema statements have done, for comparison; others' relations that they have dropped; all tables that TRUNCATE empties; subscriptions' progress; rights on schemas with which they were given; what is finished beyond transactions that are not (specs/adr/0140); present members come first (specs/adr/0108); rows and advisory locks are asked for (specs/adr/0305, 0306); notifications (specs/adr/0307); numbers of nodes come back (specs/adr/0122); large objects (specs/adr/0308); readers wait for commits (specs/adr/0123); writers' custom settings for functions of indexes; rows that move to another partition; whose a transaction is; proxies lock tables (specs/adr/0315); decisions are told early (specs/adr/0009), and say whether anybody waits for the answer; transactions leave unflushed, and a restart skips their numbers (specs/adr/0010); every stream names ParallelSafe records; optimistic locks (specs/adr/0316); `SET ROLE` and `READ ONLY` of remote functions; who may set a sequence; signatures of tables, and the structure of their types; one name for all first superusers; which rows were written in replica mode; which referee a node has; row locks of what is replayed as prepared; aliases of constraints' triggers; unique indexes take duplicates until all nodes have built them (specs/adr/0310); `multimaster.unlogged_as_logged`; where `RESET` leads in remote functions and extensions' scripts; rows of event triggers that these scripts fire (specs/adr/0322); flow control (specs/adr/0132); how much log a new stream would decode again (specs/adr/0133) |

use core::fmt;

/// Queries of `mtmctl serve` begin with it: its sessions keep no server from stopping.
pub const WATCHER_MARK: &str = "/* mtmctl serve */ ";

/// A number of the table above.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Protocol(u32);

impl Protocol {
    /// Of the first release, which does not name it.
    pub const FIRST: Self = Self(1);
    /// The second one.
    pub const SECOND: Self = Self(2);
    /// The third one.
    pub const THIRD: Self = Self(3);
    /// The newest one that this build knows.
    pub const OURS: Self = Self::THIRD;

    /// From its number, as it is kept in memory.
    #[must_use]
    pub const fn from_number(number: u32) -> Option<Self> {
        if number == 0 { None } else { Some(Self(number)) }
    }

    /// Its number.
    #[must_use]
    pub const fn number(self) -> u32 {
        self.0
    }

    /// What a peer names; one that names nothing is of the first release.
    #[must_use]
    pub fn named(text: Option<&str>) -> Self {
        text.and_then(|text| Self::from_number(text.trim().parse().ok()?)).unwrap_or(Self::FIRST)
    }

    /// What to write from now on, where `written` was written before and all other nodes have named
    /// `peers`, `None` those that have named nothing since this server started.
    #[must_use]
    pub fn common(written: Self, peers: impl IntoIterator<Item = Option<Self>>) -> Self {
        let lowest = peers.into_iter().try_fold(Self::OURS, |lowest, peer| Some(lowest.min(peer?)));
        lowest.unwrap_or(written).max(written)
    }

    /// Whether a peer that names this can take part in a cluster that writes `written`.
    #[must_use]
    pub fn knows(self, written: Self) -> bool {
        self >= written
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn who_names_nothing_is_of_the_first_release() {
        for text in [None, Some(""), Some("0"), Some("x"), Some("-1"), Some("1")] {
            assert_eq!(Protocol::named(text), Protocol::FIRST, "{text:?}");
        }
        assert_eq!(Protocol::named(Some(&Protocol::OURS.to_string())), Protocol::OURS);
    }

    #[test]
    fn the_old_one_is_written_until_the_last_node_is_new() {
        let (old, new) = (Some(Protocol::FIRST), Some(Protocol::OURS));
        let common = |peers: [Option<Protocol>; 2]| Protocol::common(Protocol::FIRST, peers);
        assert_eq!(common([new, old]), Protocol::FIRST);
        // One that is away may come back as it was.
        assert_eq!(common([new, None]), Protocol::FIRST);
        assert_eq!(common([new, new]), Protocol::OURS);
        assert_eq!(common([new, Some(Protocol::SECOND)]), Protocol::SECOND);
        // A later release writes no more than this one knows.
        assert_eq!(common([Some(Protocol::OURS), Some(Protocol(99))]), Protocol::OURS);
    }

    proptest! {
        #[test]
        fn nobody_is_written_what_it_does_not_know(
            written in 1u32..=Protocol::OURS.number(), peers in proptest::collection::vec(proptest::option::of(1u32..9), 0..15)
        ) {
            let written = Protocol(written);
            let peers: Vec<Option<Protocol>> = peers.into_iter().map(|peer| peer.map(Protocol)).collect();
            let common = Protocol::common(written, peers.iter().copied());
            prop_assert!(common >= written && common <= Protocol::OURS);
            prop_assert!(common == written || peers.iter().all(|peer| peer.is_some_and(|p| p.knows(common))));
        }
    }
}
