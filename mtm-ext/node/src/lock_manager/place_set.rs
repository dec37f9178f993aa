//! The places that are in use. Each request of another node is compared with these, and a server may have thousands of
//! others, each on a page of its own.

/// PostgreSQL has no more processes.
const MOST_PLACES: usize = 1 << 18;

/// A set of places.
#[derive(Clone, Copy, Debug)]
pub(super) struct PlaceSet {
    words: [u64; MOST_PLACES / 64],
    /// So many of them have ever had a member.
    used: usize,
}

impl PlaceSet {
    pub(super) const EMPTY: Self = Self { words: [0; MOST_PLACES / 64], used: 0 };

    pub(super) fn insert(&mut self, at: usize) {
        self.words[at / 64] |= 1 << (at % 64);
        self.used = self.used.max(at / 64 + 1);
    }

    pub(super) const fn remove(&mut self, at: usize) {
        self.words[at / 64] &= !(1 << (at % 64));
    }

    /// In ascending order.
    pub(super) fn iter(&self) -> impl Iterator<Item = usize> {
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
            }
            prop_assert!(set.iter().eq(model));
        }
    }
}
