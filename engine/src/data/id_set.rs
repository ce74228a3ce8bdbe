//! A set of IDs, stored as ranges.
//!
//! IDs are allocated in sequence. The set of all dropped shards therefore has a gap only where a shard is
//! live, and does not grow with the number of drops.

use std::collections::BTreeMap;
use std::marker::PhantomData;

#[derive(Debug, Default)]
pub(crate) struct IdSet<T> {
    /// The first and last ID of each range. No two ranges touch.
    ranges: BTreeMap<u64, u64>,
    kind: PhantomData<T>,
}

impl<T: Copy + Into<u64>> IdSet<T> {
    pub(crate) fn contains(&self, id: &T) -> bool {
        !self.ranges.is_empty() && self.range_of((*id).into()).is_some()
    }

    pub(crate) fn insert(&mut self, id: T) {
        if self.contains(&id) {
            return;
        }
        let id: u64 = id.into();
        let before = id.checked_sub(1).and_then(|previous| self.range_of(previous));
        let last = id.checked_add(1).and_then(|next| self.ranges.remove(&next));
        self.ranges.insert(before.map_or(id, |(first, _)| first), last.unwrap_or(id));
    }

    pub(crate) fn remove(&mut self, id: &T) {
        let id: u64 = (*id).into();
        let Some((first, last)) = self.range_of(id) else { return };
        self.ranges.remove(&first);
        if first < id {
            self.ranges.insert(first, id - 1);
        }
        if id < last {
            self.ranges.insert(id + 1, last);
        }
    }

    fn range_of(&self, id: u64) -> Option<(u64, u64)> {
        let (first, last) = self.ranges.range(..=id).next_back()?;
        (id <= *last).then_some((*first, *last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_merged_and_split() {
        let mut set = IdSet::<u64>::default();
        [0, 2, 3, u64::MAX, 1, 2].into_iter().for_each(|id| set.insert(id));
        assert_eq!(set.ranges, BTreeMap::from([(0, 3), (u64::MAX, u64::MAX)]));
        [1, 7, u64::MAX].iter().for_each(|id| set.remove(id));
        assert_eq!([0, 1, 2, 3, 4].map(|id| set.contains(&id)), [true, false, true, true, false]);
    }
}
