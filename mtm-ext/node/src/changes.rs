//! Nodes that come and go: the number of a new one, and whether one can be done without
//! (specs/adr/0112, specs/adr/0120).

use mtm_core::{GenNum, MAX_NODES, NodeId, NodeSet};
use mtm_generations::Generation;

/// Numbers of nodes, and into how many classes the values of sequences are divided.
///
/// A node hands out the values of its class, `number` of `stride` ([`mtm_core::sequence`]). How far a
/// node that is gone has come nobody knows for sure, unless it had told the others ([`crate::told`]): only then
/// may another one get its class.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Numbers {
    /// The number of classes.
    pub stride: u8,
    /// Numbers that no new node may get by [`Self::next`].
    pub used: NodeSet,
    /// Numbers of those that tell how far their sequences are, or did to the end.
    pub told: NodeSet,
}

impl Numbers {
    /// The lowest number for a new node beside those that are `present`, and the numbers as they are
    /// from then on; `None` when there is none left.
    ///
    /// More classes are made by dividing each: the new stride is a multiple of the old one. Nodes
    /// may change to it one after the other, as each stays within its class. The new ones have parts
    /// of the old classes, so they must begin behind what the owners of those have used; where the
    /// owner is gone its parts stay unused.
    pub fn next(&self, present: NodeSet) -> Option<(NodeId, Self)> {
        let free = |numbers: &Self| {
            let taken = numbers.used.union(present);
            (1..=numbers.stride.min(MAX_NODES))
                .filter_map(NodeId::new)
                .find(|n| !taken.contains(*n))
        };
        if let Some(number) = free(self) {
            return Some((number, *self));
        }
        if self.stride >= MAX_NODES {
            return None;
        }
        let wide = MAX_NODES.div_ceil(self.stride) * self.stride;
        let owner = |number: u8| NodeId::new((number - 1) % self.stride + 1);
        let orphans = (self.stride + 1..=MAX_NODES)
            .filter(|number| owner(*number).is_some_and(|owner| self.used.contains(owner)))
            .filter_map(NodeId::new)
            .collect::<NodeSet>();
        let wide = Self { stride: wide, used: self.used.union(orphans), ..*self };
        free(&wide).map(|number| (number, wide))
    }

    /// Numbers of nodes that are gone, which others may get once nobody has anything left of those
    /// (specs/adr/0122). For when there is no [`Self::next`] one.
    pub fn gone(&self, present: NodeSet) -> NodeSet {
        self.used.intersection(self.told).difference(present)
    }

    /// Whether there is a number for one more node, or will be soon.
    pub fn has_one_more(&self, present: NodeSet) -> bool {
        self.next(present).is_some() || !self.gone(present).is_empty()
    }

    /// Whether whoever is lost of those that are `present` leaves its number to the next one.
    pub fn come_back(&self, present: NodeSet) -> bool {
        present.is_subset(self.told)
    }

    /// The numbers once this node is taken out.
    #[must_use]
    pub fn without(&self, gone: NodeId) -> Self {
        Self { used: self.used.with(gone), ..*self }
    }

    /// How many of those that are `present`, or of those who come for them, can still be replaced if no number
    /// comes back, and the first one to be lost is the one that costs the most numbers.
    pub fn replacements(&self, present: NodeSet) -> usize {
        let after = |lost: NodeId| {
            let (mut numbers, rest, mut replaced) = (self.without(lost), present.without(lost), 0);
            while let Some((new, next)) = numbers.next(rest) {
                numbers = next.without(new);
                replaced += 1;
            }
            replaced
        };
        present.iter().map(after).min().unwrap_or(0)
    }
}

/// Whether a node that is ONLINE in generation `online_in` has finished everything up to `birth`, and so may read
/// the log of one that was born then. `held` is the oldest generation of which it has something prepared.
pub fn has_finished(birth: GenNum, online_in: GenNum, held: Option<GenNum>) -> bool {
    online_in >= birth && held.is_none_or(|held| held > birth)
}

/// The nodes that a later generation may have, if these members are known to be `online` in this one. Votes do not keep a
/// configuration: until all members have come to the one that drops a node, others can elect one of before, with that node.
pub fn still_counted(generation: &Generation, online: NodeSet) -> NodeSet {
    let configured = &generation.configured;
    let is_settled = online == generation.members && online.is_majority_of(configured.nodes);
    if is_settled { configured.nodes } else { configured.nodes.union(configured.previous) }
}

/// Whether the cluster has a way back without `node`, whatever happens next: of those who remain
/// each must be able to recover from each, directly or through others who recover first. `reads`
/// tells whether the first one can recover from the log of the second; a node that is not there
/// yet reads nobody's.
pub fn can_do_without(
    node: NodeId,
    configured: NodeSet,
    reads: impl Fn(NodeId, NodeId) -> bool,
) -> bool {
    let remain = configured.without(node);
    remain.iter().all(|one| {
        let mut helped_by = NodeSet::only(one);
        loop {
            let through = |log: &NodeId| helped_by.iter().any(|reader| reads(reader, *log));
            let more = helped_by.union(remain.iter().filter(through).collect());
            if more == helped_by {
                return helped_by == remain;
            }
            helped_by = more;
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use mtm_core::sequence::{Definition, Share};

    fn n(number: u8) -> NodeId {
        NodeId::new(number).unwrap()
    }

    fn set(numbers: &[u8]) -> NodeSet {
        numbers.iter().map(|number| n(*number)).collect()
    }

    /// Of nodes that tell nobody how far they are.
    fn numbers(stride: u8, used: NodeSet) -> Numbers {
        Numbers { stride, used, told: NodeSet::EMPTY }
    }

    const ALL: Definition =
        Definition { start: 1, increment: 1, min: 1, max: i64::MAX, cycle: false };

    #[test]
    fn a_new_node_gets_a_class_of_its_own() {
        for old in 2..MAX_NODES {
            let first = numbers(old, NodeSet::EMPTY);
            let present = NodeSet::first(old);
            let (new, wide) = first.next(present).unwrap();
            assert_eq!(new, n(old + 1));
            for value in 1..500 {
                for node in present {
                    let before = ALL.owns(Share::new(node, old).unwrap(), value);
                    let after = ALL.owns(Share::new(node, wide.stride).unwrap(), value);
                    assert!(before || !after, "node {node} of {old} gets {value}");
                }
            }
        }
    }

    #[test]
    fn what_a_dead_node_may_have_used_comes_from_nobody_else() {
        let mut numbers = numbers(3, set(&[3]));
        let mut present = set(&[1, 2]);
        let dead = Share::new(n(3), 3).unwrap();
        let mut replaced = 0;
        while let Some((new, next)) = numbers.next(present) {
            let share = Share::new(new, next.stride).unwrap();
            assert!((1..500).all(|value| !ALL.owns(share, value) || !ALL.owns(dead, value)));
            assert!(!numbers.used.contains(new));
            numbers = next;
            numbers.used.insert(new);
            present = set(&[1, 2]);
            replaced += 1;
        }
        assert_eq!(replaced, 9, "4, 5, 7, 8, 10, 11, 13, 14 and 16");
    }

    #[test]
    fn numbers_run_out_and_that_is_known_before() {
        let left = |stride, used, present| numbers(stride, used).replacements(present);
        let three = NodeSet::first(3);
        assert_eq!(left(3, NodeSet::EMPTY, three), 8, "when node 1 is the first to go");
        assert_eq!(left(16, NodeSet::EMPTY, NodeSet::first(16)), 0);
        let mut numbers = numbers(3, NodeSet::EMPTY);
        let (mut present, mut gone) = (three, n(1));
        for still in (0..8).rev() {
            let (new, next) = numbers.without(gone).next(present.without(gone)).unwrap();
            (numbers, present, gone) = (next, present.without(gone).with(new), new);
            assert_eq!(numbers.replacements(present), still);
        }
        assert_eq!(numbers.without(gone).next(present.without(gone)), None);
    }

    /// The first one was lost before anybody told anything.
    #[test]
    fn numbers_come_back() {
        let (mut all, mut present) = (numbers(3, set(&[3])), set(&[1, 2]));
        let mut lost = n(3);
        for _ in 0..200 {
            assert!(all.has_one_more(present) && !all.gone(present).contains(n(3)));
            let (new, next) = match all.next(present) {
                Some(next) => next,
                None => (all.gone(present).lowest().unwrap(), all),
            };
            assert!(!present.contains(new) && new != n(3));
            all = next;
            present.insert(new);
            all.told = all.told.union(present);
            assert!(all.come_back(present));
            lost = present.iter().find(|node| *node > lost).or_else(|| present.lowest()).unwrap();
            (all, present) = (all.without(lost), present.without(lost));
        }
    }

    #[test]
    fn a_dropped_node_counts_until_all_members_know() {
        let configured = mtm_generations::Configuration::initial(set(&[1, 2, 3]));
        let configured = configured.dropping(n(3)).unwrap();
        let dropping = Generation { num: GenNum(5), members: set(&[1, 2]), configured };
        assert_eq!(still_counted(&dropping, set(&[1])), set(&[1, 2, 3]));
        assert_eq!(still_counted(&dropping, set(&[1, 2])), set(&[1, 2]));
        let later = Generation { configured: configured.settled(), ..dropping };
        assert_eq!(still_counted(&later, NodeSet::EMPTY), set(&[1, 2]));
    }

    #[test]
    fn nobody_is_dropped_who_alone_connects_the_others() {
        // Clones of node 3, and old nodes that know no clone.
        let all = NodeSet::first(5);
        let old = set(&[1, 2, 3]);
        let apart = |reader: NodeId, log: NodeId| reader.get() >= 3 || old.contains(log);
        assert!(!can_do_without(n(3), all, apart));
        // One old node that knows the clones is enough, and is needed then.
        let joined = |reader: NodeId, log: NodeId| reader.get() >= 2 || old.contains(log);
        assert!(can_do_without(n(3), all, joined));
        assert!(!can_do_without(n(2), all.without(n(3)), joined));
    }

    #[test]
    fn nobody_is_dropped_before_the_last_one_that_was_added_is_there() {
        let born = |reader: NodeId, _: NodeId| reader != n(5);
        assert!(!can_do_without(n(3), NodeSet::first(5), born));
        assert!(can_do_without(n(5), NodeSet::first(5), born));
    }
}
