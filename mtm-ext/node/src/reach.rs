//! Which rows a transaction changes, or a statement reads, in a few words (specs/adr/0123).
//!
//! Tables share 64 places, and keys 1024, so two may seem to meet that do not. Never the other way round.

const KEY_WORDS: usize = 16;

/// Rows of tables.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Reach {
    /// Tables of which it may be any row.
    whole: u64,
    /// Tables of which it is only rows with one of the `keys`.
    by_key: u64,
    keys: [u64; KEY_WORDS],
    /// Tables of which it is the locks of rows.
    locks: u64,
}

/// The place of a number in a set: its word among the keys, and its bit.
const fn place(number: u64) -> (usize, u64) {
    let mixed = number.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    ((mixed >> 54) as usize % KEY_WORDS, 1 << (mixed >> 58))
}

/// A number for a key that is no number.
#[must_use]
pub fn of_bytes(key: &[u8]) -> u64 {
    crc32fast::hash(key).into()
}

impl Reach {
    /// No row.
    pub const NONE: Self = Self { whole: 0, by_key: 0, keys: [0; KEY_WORDS], locks: 0 };
    /// All rows of all tables.
    pub const ALL: Self = Self { whole: u64::MAX, locks: u64::MAX, ..Self::NONE };

    /// The set with this table.
    #[must_use]
    pub const fn table(table: u32) -> u64 {
        place(table as u64).1
    }

    /// All rows of a set of tables.
    #[must_use]
    pub const fn of_tables(whole: u64) -> Self {
        Self { whole, ..Self::NONE }
    }

    /// The rows of a table whose key gives this number. Equal keys must give the same.
    #[must_use]
    pub const fn of_key(table: u32, key: u64) -> Self {
        let (mut keys, (word, bit)) = ([0; KEY_WORDS], place(key));
        keys[word] = bit;
        Self { by_key: Self::table(table), keys, ..Self::NONE }
    }

    /// The locks of rows in a set of tables: a transaction has some, or a statement would not wait for them.
    #[must_use]
    pub const fn of_locks(locks: u64) -> Self {
        Self { locks, ..Self::NONE }
    }

    /// The rows of both.
    #[must_use]
    pub fn with(self, other: Self) -> Self {
        Self {
            whole: self.whole | other.whole,
            by_key: self.by_key | other.by_key,
            keys: core::array::from_fn(|word| self.keys[word] | other.keys[word]),
            locks: self.locks | other.locks,
        }
    }

    /// Whether it has so many keys that it tells no rows of a table apart.
    #[must_use]
    pub fn has_all_keys(&self) -> bool {
        self.keys == [u64::MAX; KEY_WORDS]
    }

    /// Whether there may be a row that is in both.
    #[must_use]
    pub fn meets(self, other: Self) -> bool {
        self.whole & (other.whole | other.by_key) != 0
            || self.by_key & other.whole != 0
            || self.locks & other.locks != 0
            || self.by_key & other.by_key != 0
                && self.keys.iter().zip(other.keys).any(|(mine, theirs)| mine & theirs != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::Reach;

    #[test]
    fn only_different_keys_fill_it() {
        let of = |keys: u64| {
            (0..100_000).map(|n| Reach::of_key(1, n % keys)).fold(Reach::NONE, Reach::with)
        };
        assert!(of(10_000).has_all_keys() && !of(10).has_all_keys());
    }

    #[test]
    fn locks_keep_no_reader_waiting() {
        let [one, other] = [1, 2].map(Reach::table);
        let locker = Reach::NONE.with(Reach::of_locks(one));
        assert!(locker.meets(Reach::of_locks(one)) && locker.meets(Reach::ALL));
        assert!(!locker.meets(Reach::of_tables(one).with(Reach::of_locks(other))));
    }
    use proptest::prelude::*;

    /// Tables, each whole or with a key.
    type Rows = Vec<(u32, Option<u64>)>;

    fn rows() -> impl Strategy<Value = Rows> {
        prop::collection::vec((0..200_u32, prop::option::of(0..4_u64)), 0..20)
    }

    fn reach(rows: &Rows) -> Reach {
        rows.iter().fold(Reach::NONE, |all, (table, key)| {
            all.with(
                key.map_or(Reach::of_tables(Reach::table(*table)), |key| {
                    Reach::of_key(*table, key)
                }),
            )
        })
    }

    proptest! {
        #[test]
        fn no_common_row_is_missed(changed in rows(), read in rows()) {
            let is_read = |(table, key): &(u32, Option<u64>)| {
                read.iter().any(|(other, its)| other == table && (key.is_none() || its.is_none() || key == its))
            };
            prop_assert!(reach(&changed).meets(reach(&read)) || !changed.iter().any(is_read));
            prop_assert_eq!(reach(&changed).meets(Reach::ALL), !changed.is_empty());
        }
    }

    #[test]
    fn few_other_keys_meet() {
        let met = (2..1000).filter(|key| Reach::of_key(7, 1).meets(Reach::of_key(7, *key))).count();
        assert!(met < 3, "{met}");
        assert!(!Reach::of_key(7, 1).meets(Reach::of_key(8, 1)));
    }
}
