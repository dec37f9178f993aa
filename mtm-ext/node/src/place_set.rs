//! The places of processes that are in use for something. Each request and each commit is compared with these, and a server
//! may have thousands of others.

/// PostgreSQL has no more processes.
const MOST_PLACES: usize = 1 << 18;

/// A set of places.
#[derive(Clone, Copy, Debug)]
pub struct PlaceSet {
    words: [u64; MOST_PLACES / 64],
    /// So many of them have ever had a member.
    used: usize,
    members: usize,
}

impl PlaceSet {
    /// It has no member.
    pub const EMPTY: Self = Self { words: [0; MOST_PLACES / 64], used: 0, members: 0 };

    /// Makes a place a member.
    pub fn insert(&mut self, at: usize) {
        self.members += usize::from(!self.contains(at));
        self.words[at / 64] |= 1 << (at % 64);
        self.used = self.used.max(at / 64 + 1);
    }

    /// Takes it out, if it is one.
    pub fn remove(&mut self, at: usize) {
        self.members -= usize::from(self.contains(at));
        self.words[at / 64] &= !(1 << (at % 64));
    }

    const fn contains(&self, at: usize) -> bool {
        self.words[at / 64] & 1 << (at % 64) != 0
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.members == 0
    }

    /// Its members in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = usize> {
        self.words[..self.used].iter().enumerate().flat_map(|(number, word)| {
            let some = |bits: u64| (bits != 0).then_some(bits);
            let rests = core::iter::successors(some(*word), move |bits| some(bits & (bits - 1)));
            rests.map(move |bits| number * 64 + bits.trailing_zeros() as usize)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn it_is_a_set(
            steps in proptest::collection::vec((any::<bool>(), prop_oneof![0..130usize, 0..MOST_PLACES]), 0..200)
        ) {
            let (mut set, mut model) = (PlaceSet::EMPTY, BTreeSet::new());
            for (inserts, at) in steps {
                if inserts {
                    set.insert(at);
                    model.insert(at);
                } else {
                    set.remove(at);
                    model.remove(&at);
                }
                prop_assert_eq!(set.is_empty(), model.is_empty());
            }
            prop_assert!(set.iter().eq(model));
        }
    }
}
