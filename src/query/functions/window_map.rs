//! A map from the start of a window to a value, for series that each visit about the same windows in order.

use std::collections::{BTreeMap, VecDeque};

/// Growing the list copies it without yielding.
const LISTED_MAX: usize = 16 << 10;

/// Keys are inverted if the query descends, so that they always ascend. No key is in both collections.
pub(super) struct WindowMap<T> {
    ascending: bool,
    /// The windows that were added in order.
    listed: VecDeque<(i64, T)>,
    /// The index in `listed` after the most recently used one.
    next: usize,
    scattered: BTreeMap<i64, T>,
}

impl<T: Default> WindowMap<T> {
    pub(super) fn new(ascending: bool) -> Self {
        Self { ascending, listed: VecDeque::new(), next: 0, scattered: BTreeMap::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.listed.len() + self.scattered.len()
    }

    #[inline]
    pub(super) fn get_or_default(&mut self, start: i64) -> &mut T {
        let key = self.directed(start);
        if self.listed.get(self.next).is_none_or(|(next, _)| *next != key) {
            if self.listed.len() < LISTED_MAX && self.listed.back().is_none_or(|(last, _)| *last < key) {
                self.next = self.listed.len();
                self.listed.push_back((key, T::default()));
            } else if let Ok(at) = self.listed.binary_search_by_key(&key, |(key, _)| *key) {
                self.next = at;
            } else {
                return self.scattered.entry(key).or_default();
            }
        }
        self.next += 1;
        &mut self.listed[self.next - 1].1
    }

    /// Returns the windows in the query's direction.
    pub(super) fn into_sorted(mut self) -> impl Iterator<Item = (i64, T)> {
        std::iter::from_fn(move || {
            let (key, value) = match (self.listed.front(), self.scattered.first_key_value()) {
                (Some((listed, _)), Some((scattered, _))) if scattered < listed => self.scattered.pop_first(),
                _ => self.listed.pop_front().or_else(|| self.scattered.pop_first()),
            }?;
            Some((self.directed(key), value))
        })
    }

    fn directed(&self, time: i64) -> i64 {
        if self.ascending { time } else { !time }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(starts: &[i64]) {
        for (ascending, sign) in [(true, 1), (false, -1)] {
            let (mut map, mut expected) = (WindowMap::<u32>::new(ascending), BTreeMap::<i64, u32>::new());
            for start in starts {
                *map.get_or_default(sign * start) += 1;
                *expected.entry(*start).or_default() += 1;
            }
            assert_eq!(map.len(), expected.len());
            assert!(map.into_sorted().eq(expected.into_iter().map(|(start, count)| (sign * start, count))));
        }
    }

    #[test]
    fn windows_in_any_order_are_found_again_and_sorted() {
        check(&[]);
        check(&[1, 2, 3, 1, 2, 3, 3]);
        check(&[4, 6, 8, -1, 4, 5, 6, 7, 9, 5, 9, -1]);
        check(&Vec::from_iter(0..LISTED_MAX as i64 + 3).repeat(2));
    }
}
