//! Which rows a transaction changes, in a few words, and whether a query reads one of them (specs/adr/0123).
//!
//! Tables share 63 places, and keys a Bloom filter, so two may seem to meet that do not. Never the other way round.

use smallvec::SmallVec;

const KEY_WORDS: usize = 16;
/// 2^64 by the golden ratio: numbers that are near each other get different places.
const SPREAD: u64 = 0x9E37_79B9_7F4A_7C15;

/// The rows that a transaction has changed or locked.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Reach {
    /// Tables of which it may be any row.
    whole: u64,
    /// Tables of which it is only rows whose indexed values are all among the `keys`.
    by_key: u64,
    keys: [u64; KEY_WORDS],
    /// Tables of which it is the locks of rows.
    locks: u64,
}

/// A value in a column, counted from 1. Equal values must give the same number; `None` may be any value.
type Key = (i16, Option<u64>);

/// Each row has its table's number in this column. That tells tables apart which share a place.
const TABLE: i16 = 0;
/// So many places tables have. The last one is for what is no row: however many tables there are, they are not [`Reach::ALL`].
const PLACES: u64 = u64::BITS as u64 - 1;

/// The words and bits in the filter of a key in a [`Reach::table`].
fn places(table: u64, (column, value): Key) -> [(usize, u64); 2] {
    let column = u64::from(table.trailing_zeros()) << 16 | u64::from(column.cast_unsigned());
    let column = column << 1 | u64::from(value.is_some());
    let mixed = (value.unwrap_or(0) ^ column.wrapping_mul(SPREAD)).wrapping_mul(SPREAD);
    let mixed = (mixed ^ mixed >> 32).wrapping_mul(SPREAD);
    [mixed, mixed << 10].map(|bits| ((bits >> 54) as usize % KEY_WORDS, 1 << (bits >> 58)))
}

/// A number for a key that is no number.
#[must_use]
pub fn of_bytes(key: &[u8]) -> u64 {
    crc32fast::hash(key).into()
}

impl Reach {
    /// No row.
    pub const NONE: Self = Self { whole: 0, by_key: 0, keys: [0; KEY_WORDS], locks: 0 };
    /// All rows of all tables, and what is no row: the schema, large objects.
    pub const ALL: Self = Self { whole: u64::MAX, locks: u64::MAX, ..Self::NONE };

    /// The set with this table.
    #[must_use]
    pub const fn table(table: u32) -> u64 {
        1 << ((((table as u64).wrapping_mul(SPREAD) >> 32) * PLACES) >> 32)
    }

    /// The set with these.
    #[must_use]
    pub fn tables(of: impl IntoIterator<Item = impl Into<u32>>) -> u64 {
        of.into_iter().fold(0, |all, one| all | Self::table(one.into()))
    }

    /// All rows of a set of tables.
    #[must_use]
    pub const fn of_tables(whole: u64) -> Self {
        Self { whole, ..Self::NONE }
    }

    /// Adds all rows of one set of tables, and the locks of rows in another.
    #[must_use]
    pub const fn with(self, whole: u64, locks: u64) -> Self {
        Self { whole: self.whole | whole, locks: self.locks | locks, ..self }
    }

    /// Adds a version of a row, by all its values that a [`Condition`] can name. No condition finds a null.
    pub fn add_row(&mut self, table: u32, keys: impl IntoIterator<Item = Key>) {
        let keys = keys.into_iter().chain([(TABLE, Some(table.into()))]);
        let table = Self::table(table);
        self.by_key |= table;
        for (word, bit) in keys.flat_map(|key| places(table, key)) {
            self.keys[word] |= bit;
        }
    }

    /// Whether it has so many keys that it tells no rows of a table apart.
    #[must_use]
    pub fn has_all_keys(&self) -> bool {
        self.keys == [u64::MAX; KEY_WORDS]
    }

    fn may_fulfil(&self, table: u64, Condition { column, values }: &Condition) -> bool {
        let has =
            |key| places(table, key).into_iter().all(|(word, bit)| self.keys[word] & bit != 0);
        has((*column, None)) || values.iter().any(|value| has((*column, Some(*value))))
    }
}

/// A scan finds only rows that have one of these values in this column.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Condition {
    /// Counted from 1.
    pub column: i16,
    /// As in [`Reach::add_row`].
    pub values: SmallVec<u64, 2>,
}

/// The rows that a query reads. Whatever they are, it meets [`Reach::ALL`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Reads {
    /// Tables of which it may be any row.
    whole: u64,
    /// Tables of which it is the rows that fulfil all of some conditions.
    lookups: Vec<(u64, Vec<Condition>)>,
    /// Tables for whose locked rows it would not wait.
    locks: u64,
}

impl Reads {
    /// Only what is no row.
    pub const NO_ROWS: Self = Self::of_tables(0);
    /// Everything.
    pub const ALL: Self = Self::with_locks(u64::MAX);

    /// All rows of a set of tables.
    #[must_use]
    pub const fn of_tables(whole: u64) -> Self {
        Self { whole, lookups: Vec::new(), locks: 0 }
    }

    /// The same for who must not meet a lock there, either.
    #[must_use]
    pub const fn with_locks(whole: u64) -> Self {
        Self { whole, lookups: Vec::new(), locks: whole }
    }

    /// Adds the rows of a table that fulfil all these conditions.
    pub fn add_scan(&mut self, table: u32, mut conditions: Vec<Condition>) {
        if conditions.is_empty() {
            conditions.push(Condition { column: TABLE, values: [u64::from(table)].into() });
        }
        self.lookups.push((Reach::table(table), conditions));
    }

    /// Whether the query may find something else with this transaction than without.
    #[must_use]
    pub fn meet(&self, changed: &Reach) -> bool {
        changed.whole == u64::MAX
            || self.whole & (changed.whole | changed.by_key) != 0
            || self.locks & changed.locks != 0
            || self.lookups.iter().any(|(table, conditions)| {
                table & changed.whole != 0
                    || table & changed.by_key != 0
                        && conditions.iter().all(|one| changed.may_fulfil(*table, one))
            })
    }
}

#[cfg(test)]
mod tests {
    use super::{Condition, Reach, Reads};
    use prop::collection::vec;
    use proptest::prelude::*;

    /// Rows of table 7.
    fn changed<const N: usize>(rows: impl IntoIterator<Item = [u64; N]>) -> Reach {
        let mut reach = Reach::NONE;
        rows.into_iter().for_each(|row| reach.add_row(7, (1..).zip(row.map(Some))));
        reach
    }

    fn lookup(table: u32, conditions: &[(i16, Vec<u64>)]) -> Reads {
        let mut reads = Reads::NO_ROWS;
        let condition = |(column, values): (_, Vec<_>)| Condition { column, values: values.into() };
        reads.add_scan(table, conditions.iter().cloned().map(condition).collect());
        reads
    }

    #[test]
    fn only_different_keys_fill_it() {
        let of = |keys: u64| changed((0..100_000).map(|n| [n % keys]));
        assert!(of(10_000).has_all_keys() && !of(10).has_all_keys());
    }

    #[test]
    fn tables_that_share_a_place_are_told_apart() {
        let sharing = (8..64_000).filter(|table| Reach::table(*table) == Reach::table(7));
        let met = sharing.filter(|table| lookup(*table, &[]).meet(&changed([[1]])));
        assert!(met.count() < 3 && lookup(7, &[]).meet(&changed([[]])));
    }

    #[test]
    fn no_scan_is_one_too_many() {
        let mut reads = Reads::NO_ROWS;
        (7..100).rev().for_each(|table| reads.add_scan(table, Vec::new()));
        assert!(reads.meet(&changed([[1]])));
    }

    #[test]
    fn locks_keep_no_reader_waiting() {
        let [one, other] = [1, 2].map(Reach::table);
        let locker = Reach::NONE.with(0, one);
        assert!(Reads::with_locks(one).meet(&locker) && Reads::ALL.meet(&locker));
        assert!(!Reads::of_tables(one).meet(&locker) && !Reads::with_locks(other).meet(&locker));
    }

    #[test]
    fn who_reads_no_row_meets_only_schema_changes() {
        assert!(Reads::NO_ROWS.meet(&Reach::ALL));
        assert!(!Reads::NO_ROWS.meet(&Reach::of_tables(Reach::tables(16_384..20_000_u32))));
        assert!(!Reads::NO_ROWS.meet(&changed([[1]]).with(Reach::table(8), u64::MAX)));
    }

    proptest! {
        /// Tables are changed whole, or in a row with three values of which some may be unknown.
        #[test]
        fn no_common_row_is_missed(
            rows in vec((0..4_u32, prop::option::of(vec(prop::option::weighted(0.9, 0..4_u64), 3))), 0..4),
            table in 0..4_u32,
            conditions in vec((1..=3_i16, vec(0..4_u64, 0..3)), 0..3),
        ) {
            let (mut reach, mut is_read) = (Reach::NONE, false);
            for (of, row) in &rows {
                match row {
                    Some(row) => reach.add_row(*of, (1..).zip(row.iter().copied())),
                    None => reach = reach.with(Reach::table(*of), 0),
                }
                is_read |= *of == table && conditions.iter().all(|(column, values)| {
                    let value = row.as_ref().and_then(|row| row[*column as usize - 1]);
                    value.is_none_or(|value| values.contains(&value))
                });
            }
            prop_assert!(lookup(table, &conditions).meet(&reach) || !is_read);
            prop_assert_eq!(Reads::ALL.meet(&reach), !rows.is_empty());
        }
    }

    #[test]
    fn few_other_keys_meet() {
        let met = |reach: Reach| {
            (100..1100).filter(|key| lookup(7, &[(1, vec![*key])]).meet(&reach)).count()
        };
        assert!(met(changed([[1]])) < 3);
        assert!(met(changed((0..20).map(|n| [n, n + 100, n + 200]))) < 30);
        let mut two_tables = changed([[1]]);
        two_tables.add_row(8, [(1, Some(2))]);
        assert!(!lookup(8, &[(1, vec![1])]).meet(&two_tables));
        assert!(!lookup(7, &[(1, vec![1]), (2, vec![1])]).meet(&changed([[1, 2]])));
    }
}
