//! A sorted set that is optimized for few members.

use std::collections::BTreeSet;

/// Maximum number of members in the list. A larger set uses a tree.
const FEW_MAX: usize = 24;

/// A sorted set of distinct values.
///
/// A `BTreeSet` allocates and frees memory each time its only member is replaced. In a role with one
/// framework this happens with every offer. A short list avoids it.
#[derive(Clone, Debug)]
pub(crate) struct SortedSet<T> {
    /// Sorted members. Empty while the members are in `many`.
    few: Vec<T>,
    many: BTreeSet<T>,
}

impl<T: Ord> SortedSet<T> {
    pub(crate) fn insert(&mut self, value: T) {
        if !self.many.is_empty() {
            self.many.insert(value);
        } else if let Err(index) = self.few.binary_search(&value) {
            self.few.insert(index, value);
            if self.few.len() > FEW_MAX {
                self.many.extend(self.few.drain(..));
            }
        }
    }

    pub(crate) fn remove(&mut self, value: &T) {
        if !self.many.is_empty() {
            self.many.remove(value);
        } else if let Ok(index) = self.few.binary_search(value) {
            self.few.remove(index);
        }
    }

    /// The members in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.few.iter().chain(&self.many)
    }
}

impl<T> Default for SortedSet<T> {
    fn default() -> Self {
        Self { few: Vec::new(), many: BTreeSet::new() }
    }
}

impl<T: Ord> FromIterator<T> for SortedSet<T> {
    fn from_iter<I: IntoIterator<Item = T>>(values: I) -> Self {
        let mut set = Self::default();
        for value in values {
            set.insert(value);
        }
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hash::mix;

    #[test]
    fn the_set_stays_sorted_at_any_size() {
        let mut order = SortedSet::default();
        let mut expect = BTreeSet::new();
        for round in 0..5_000_u64 {
            // The set grows for a while, then shrinks to nothing, and repeats.
            let value = mix(round) % 60;
            let grows = (round / 500) % 2 == 0;
            if grows == (mix(round ^ 1) % 10 < 8) {
                order.insert(value);
                expect.insert(value);
            } else {
                order.remove(&value);
                expect.remove(&value);
            }
            assert!(order.iter().eq(&expect), "round {round}");
        }
    }
}
