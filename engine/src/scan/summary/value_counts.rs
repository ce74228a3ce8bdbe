//! Collects the values of a window, in no particular order. Values that repeat are counted, and others are
//! listed, because counting them would cost time and save nothing.

use std::ops::Range;

use hashbrown::HashMap;

use crate::data::Column;
use crate::scan::order_key;

/// The least number of new values that are counted at once, while more may follow.
const BATCH_VALUES: usize = 1024;
/// A part is complete once it has this many distinct values. This bounds the work between yields.
const COUNTED_MAX: usize = 2048;
/// The number of values from which to judge whether counting pays.
const SAMPLE_VALUES: usize = 48;
/// 2^64 divided by the golden ratio.
const HASH_FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

/// A multiset of [`order_key`]s. A key may appear several times in either list.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ValueCounts {
    /// Each entry stands for one occurrence.
    pub singles: Vec<u64>,
    /// Keys with their numbers of occurrences.
    pub counted: Vec<(u64, u64)>,
}

impl ValueCounts {
    /// Returns the length of both lists.
    pub fn entries(&self) -> usize {
        self.singles.len() + self.counted.len()
    }

    /// Returns the number of occurrences of all keys.
    pub fn total(&self) -> u64 {
        self.counted.iter().fold(self.singles.len() as u64, |total, (_, count)| total.saturating_add(*count))
    }

    pub fn bytes(&self) -> usize {
        8 * self.singles.capacity() + 16 * self.counted.capacity()
    }

    /// Returns the smallest and the largest key, or `(u64::MAX, 0)` if there are none.
    pub fn bounds(&self) -> (u64, u64) {
        let widen = |(min, max): (u64, u64), (key, _): &(u64, u64)| (min.min(*key), max.max(*key));
        self.counted.iter().fold(order_key::bounds(&self.singles), widen)
    }

    /// Moves all keys to `counted`, with one entry each.
    pub fn count(&mut self) {
        if !self.count_in_array() {
            self.count_in_map();
        }
    }

    /// Counts the keys if many of them repeat, and returns whether it did.
    fn count_if_repetitive(&mut self) -> bool {
        let Some(sample) = self.singles.first_chunk::<SAMPLE_VALUES>() else { return false };
        // Collisions can only hide a repeat.
        let mut recent = [order_key::NAN; 128];
        let is_repeat = |key: &&u64| {
            let slot = key.wrapping_mul(HASH_FACTOR) >> 57;
            std::mem::replace(&mut recent[slot as usize], **key) == **key
        };
        let is_repetitive = sample.iter().filter(is_repeat).count() >= SAMPLE_VALUES / 16;
        if is_repetitive {
            self.count();
        }
        is_repetitive
    }

    /// Counts the keys if they lie in a narrow range, as small integers do. Returns whether they did.
    fn count_in_array(&mut self) -> bool {
        let (min, max) = self.bounds();
        let Some(range) = max.checked_sub(min).filter(|range| *range < 2 * self.entries() as u64) else {
            return false;
        };
        let mut counts = vec![0u64; range as usize + 1];
        self.singles.drain(..).for_each(|key| counts[(key - min) as usize] += 1);
        self.counted.drain(..).for_each(|(key, count)| counts[(key - min) as usize] += count);
        self.counted.reserve(counts.iter().filter(|count| **count > 0).count());
        self.counted.extend((min..=max).zip(counts).filter(|(_, count)| *count > 0));
        true
    }

    /// Counts the first key that falls into each slot of a small table, which is several times faster than a
    /// map. The few values of a histogram nearly all find one.
    fn count_in_slots(&mut self) {
        let (mut slots, singles, mut left) = ([(0u64, 0u64); 256], self.singles.as_mut_slice(), 0);
        for at in 0..singles.len() {
            let key = singles[at];
            // Round floats differ only in their high bits.
            let slot = &mut slots[((key ^ key >> 32).wrapping_mul(HASH_FACTOR) >> 56) as usize];
            if slot.0 == key {
                slot.1 += 1;
            } else if slot.1 == 0 {
                *slot = (key, 1);
            } else {
                singles[left] = key;
                left += 1;
            }
        }
        self.singles.truncate(left);
        self.counted.extend(slots.into_iter().filter(|(_, count)| *count > 0));
    }

    fn count_in_map(&mut self) {
        // With many values, collisions would make the slots slower.
        if self.singles.len() >= BATCH_VALUES && (1..=128).contains(&self.counted.len()) {
            self.count_in_slots();
        }
        let mut counts: HashMap<u64, u64> = HashMap::with_capacity(self.entries().min(COUNTED_MAX));
        self.singles.drain(..).for_each(|key| *counts.entry(key).or_default() += 1);
        self.counted.drain(..).for_each(|(key, count)| *counts.entry(key).or_default() += count);
        self.counted.extend(counts);
    }
}

/// The values of one window, in parts of bounded size.
#[derive(Default)]
pub(super) struct ValueCollector {
    open: ValueCounts,
    complete: Vec<ValueCounts>,
    complete_bytes: usize,
}

impl ValueCollector {
    pub(super) fn add(&mut self, column: &Column, rows: Range<usize>) {
        for start in rows.clone().step_by(BATCH_VALUES) {
            let open = &mut self.open;
            order_key::extend(&mut open.singles, column, start..rows.end.min(start + BATCH_VALUES));
            if open.singles.len() < BATCH_VALUES.max(4 * open.counted.len()) {
                continue;
            }
            let entries = open.entries();
            if !open.count_if_repetitive() || open.entries() > COUNTED_MAX.min(entries / 2) {
                self.close_part();
            }
        }
    }

    fn close_part(&mut self) {
        if self.open.singles.is_empty() {
            self.open.singles = Vec::new();
        }
        self.complete_bytes += self.open.bytes();
        self.complete.push(std::mem::take(&mut self.open));
    }

    pub(super) fn bytes(&self) -> usize {
        self.open.bytes() + self.complete_bytes
    }

    /// Returns the parts, none of which is empty.
    pub(super) fn finish(mut self) -> impl Iterator<Item = ValueCounts> {
        if self.open.count_if_repetitive() || self.open.singles.is_empty() {
            self.open.singles = Vec::new();
        }
        self.complete.into_iter().chain([self.open]).filter(|part| part.entries() > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::ColumnData;

    /// Checks that no value is lost, and returns the number of entries that hold them.
    fn entries(mut values: Vec<u64>) -> usize {
        let column = Column { data: ColumnData::Unsigned(values.clone()), present: None };
        let mut collector = ValueCollector::default();
        (0..values.len()).step_by(500).for_each(|start| collector.add(&column, start..start + 500));
        let (mut entries, mut collected) = (0, Vec::new());
        for part in collector.finish() {
            entries += part.entries();
            collected.extend(part.singles);
            collected.extend(part.counted.iter().flat_map(|(key, count)| (0..*count).map(|_| *key)));
        }
        values.sort_unstable();
        collected.sort_unstable();
        assert_eq!(collected, values);
        entries
    }

    #[test]
    fn repeated_values_are_counted_and_others_are_listed() {
        assert_eq!(entries((0..20_000).map(|at| u64::MAX - at % 20).collect()), 20);
        assert_eq!(entries((0..20_000).map(|at| (at % 20) << 40).collect()), 20);
        assert_eq!(entries((0..20_000).map(|at| at * 977).collect()), 20_000);
        assert_eq!(entries((0..20_000).map(|at| at / 4).collect()), 5_000);
    }
}
