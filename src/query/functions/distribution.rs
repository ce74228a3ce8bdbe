//! Order statistics and frequencies of a window, from the unsorted parts that the cores have collected.
//!
//! Values are [order keys](tidemark_engine::scan::order_key). Time is linear in the number of entries, and
//! the query yields between parts.

use std::hash::BuildHasher;
use std::ops::Range;

use hashbrown::{DefaultHashBuilder, HashMap};
use tidemark_engine::scan::summary::ValueCounts;

use crate::context::QueryContext;
use crate::error::Result;

/// The most entries that are processed without yielding. A map of this size also fits in the L2 cache.
const STEP_ENTRIES: usize = 8192;
/// Each round of a selection resolves this many bits of the key.
const BUCKET_BITS: u32 = 11;
/// Estimated cost of one pass over an entry, in nanoseconds.
const ENTRY_NS: u64 = 4;

pub(crate) fn total(parts: &[ValueCounts]) -> u64 {
    parts.iter().map(ValueCounts::total).fold(0, u64::saturating_add)
}

fn entries(parts: &[ValueCounts]) -> usize {
    parts.iter().map(ValueCounts::entries).sum()
}

/// Calls `visit` with each key and its count.
async fn for_each(
    parts: &[ValueCounts],
    context: &QueryContext,
    mut visit: impl FnMut(u64, u64),
) -> Result<()> {
    for part in parts {
        for singles in part.singles.chunks(STEP_ENTRIES) {
            singles.iter().for_each(|key| visit(*key, 1));
            context.consume_cpu_budget(ENTRY_NS * singles.len() as u64).await?;
        }
        for counted in part.counted.chunks(STEP_ENTRIES) {
            counted.iter().for_each(|(key, count)| visit(*key, *count));
            context.consume_cpu_budget(ENTRY_NS * counted.len() as u64).await?;
        }
    }
    Ok(())
}

#[inline]
fn add(to: &mut ValueCounts, key: u64, count: u64) {
    if count == 1 { to.singles.push(key) } else { to.counted.push((key, count)) }
}

pub(crate) async fn contains(parts: &[ValueCounts], wanted: u64, context: &QueryContext) -> Result<bool> {
    let mut is_found = false;
    for_each(parts, context, |key, _| is_found |= key == wanted).await?;
    Ok(is_found)
}

/// Returns the keys at two positions in sorted order, which must be equal or adjacent, and less than the
/// total.
pub(crate) async fn select(
    parts: &[ValueCounts],
    positions: [u64; 2],
    context: &QueryContext,
) -> Result<[u64; 2]> {
    let (mut parts, mut positions) = (parts, positions);
    let mut narrowed;
    // Count the keys in equal ranges, and keep only the range that has the positions.
    while entries(parts) > STEP_ENTRIES {
        let (mut min, mut max) = (u64::MAX, 0);
        for part in parts {
            let bounds = part.bounds();
            (min, max) = (min.min(bounds.0), max.max(bounds.1));
            context.consume_cpu_budget(part.entries() as u64).await?;
        }
        let shift = (max - min).bit_width().saturating_sub(BUCKET_BITS);
        let bucket = move |key: u64| ((key - min) >> shift) as usize;
        let mut counts = vec![0u64; 1 << BUCKET_BITS];
        for_each(parts, context, |key, count| {
            counts[bucket(key)] = counts[bucket(key)].saturating_add(count)
        })
        .await?;
        let [(low, before), (high, _)] = positions.map(|position| locate(counts.iter().copied(), position));
        if low != high || shift == 0 {
            let mut keys = [0, u64::MAX];
            let visit = |key, _| {
                keys[0] = keys[0].max(if bucket(key) == low { key } else { 0 });
                keys[1] = keys[1].min(if bucket(key) == high { key } else { u64::MAX });
            };
            return for_each(parts, context, visit).await.map(|()| keys);
        }
        let mut kept = Vec::with_capacity(parts.len());
        for part in parts {
            kept.push(filtered(part, |key| bucket(key) == low));
            context.consume_cpu_budget(ENTRY_NS * part.entries() as u64).await?;
        }
        narrowed = kept;
        (parts, positions) = (&narrowed, positions.map(|position| position.saturating_sub(before)));
    }
    context.consume_cpu_budget(ENTRY_NS * entries(parts) as u64).await?;
    Ok(select_at_once(parts, positions))
}

fn filtered(part: &ValueCounts, keep: impl Fn(u64) -> bool) -> ValueCounts {
    let singles = part.singles.iter().copied().filter(|key| keep(*key)).collect();
    ValueCounts { singles, counted: part.counted.iter().copied().filter(|(key, _)| keep(*key)).collect() }
}

/// Returns the index of the count that covers `position`, and the sum of the counts before it.
fn locate(counts: impl Iterator<Item = u64>, position: u64) -> (usize, u64) {
    let mut before = 0;
    let passed = counts.take_while(|count| {
        let is_passed = *count <= position - before;
        before += if is_passed { *count } else { 0 };
        is_passed
    });
    (passed.count(), before)
}

fn select_at_once(parts: &[ValueCounts], positions: [u64; 2]) -> [u64; 2] {
    if parts.iter().all(|part| part.counted.is_empty()) {
        let mut keys = Vec::with_capacity(entries(parts));
        parts.iter().for_each(|part| keys.extend_from_slice(&part.singles));
        return select_in_place(&mut keys, positions);
    }
    let mut counted = Vec::with_capacity(entries(parts));
    for part in parts {
        counted.extend(part.singles.iter().map(|key| (*key, 1)).chain(part.counted.iter().copied()));
    }
    counted.sort_unstable_by_key(|(key, _)| *key);
    positions.map(|position| counted[locate(counted.iter().map(|(_, count)| *count), position).0].0)
}

/// Works like [`select`], for a list of keys.
pub(crate) fn select_in_place(keys: &mut [u64], [low, high]: [u64; 2]) -> [u64; 2] {
    let (smaller, &mut key, _) = keys.select_nth_unstable(high as usize);
    [if low == high { key } else { smaller.iter().copied().max().unwrap_or(key) }, key]
}

/// Statistics of the distinct values of a window.
#[derive(Default)]
pub(crate) struct Frequencies {
    pub distinct: u64,
    /// The highest count, the number of values that have it, and the smallest and largest of them.
    count_max: u64,
    values_at_max: u64,
    smallest_at_max: u64,
    largest_at_max: u64,
}

impl Frequencies {
    pub(crate) async fn of(parts: &[ValueCounts], context: &QueryContext) -> Result<Self> {
        let (mut frequencies, entries) = (Self::default(), entries(parts));
        // A core has usually counted the values of a short series.
        if let [ValueCounts { singles, counted }] = parts
            && singles.is_empty()
            && entries <= STEP_ENTRIES
            && counted.is_sorted_by(|a, b| a.0 < b.0)
        {
            counted.iter().for_each(|(key, count)| frequencies.add(*key, *count));
            return context.consume_cpu_budget(ENTRY_NS * entries as u64).await.map(|()| frequencies);
        }
        let mut counts = HashMap::with_capacity(entries.min(2 * STEP_ENTRIES));
        if entries <= STEP_ENTRIES {
            return frequencies.add_parts(parts, &mut counts, context).await.map(|()| frequencies);
        }
        // Partition the values by their hash, because growing one large map would stall the core.
        let partition_count = entries.div_ceil(STEP_ENTRIES).next_power_of_two();
        let capacity = entries / partition_count * 9 / 8;
        let partition = |_| ValueCounts { singles: Vec::with_capacity(capacity), counted: Vec::new() };
        let mut partitions: Vec<ValueCounts> = (0..partition_count).map(partition).collect();
        let hasher = DefaultHashBuilder::default();
        let index = |key: u64| hasher.hash_one(key) as usize & (partition_count - 1);
        for_each(parts, context, |key, count| add(&mut partitions[index(key)], key, count)).await?;
        for partition in partitions {
            frequencies.add_parts(&[partition], &mut counts, context).await?;
        }
        Ok(frequencies)
    }

    /// Adds parts that hold all occurrences of their values. `counts` is an empty map for reuse.
    async fn add_parts(
        &mut self,
        parts: &[ValueCounts],
        counts: &mut HashMap<u64, u64>,
        context: &QueryContext,
    ) -> Result<()> {
        let count = |key, count| {
            let total: &mut u64 = counts.entry(key).or_default();
            *total = total.saturating_add(count);
        };
        for_each(parts, context, count).await?;
        counts.drain().for_each(|(key, count)| self.add(key, count));
        Ok(())
    }

    /// Adds a value that has not been added before.
    #[inline]
    pub(crate) fn add(&mut self, key: u64, count: u64) {
        self.distinct += 1;
        if count > self.count_max {
            (self.count_max, self.values_at_max, self.smallest_at_max) = (count, 1, key);
            self.largest_at_max = key;
        } else if count == self.count_max {
            self.values_at_max += 1;
            self.smallest_at_max = self.smallest_at_max.min(key);
            self.largest_at_max = self.largest_at_max.max(key);
        }
    }

    /// Returns the sorted positions from the first to the last occurrence of any most frequent value.
    pub(crate) async fn mode_positions(
        &self,
        parts: &[ValueCounts],
        context: &QueryContext,
    ) -> Result<Range<usize>> {
        let mut positions = 0..0;
        let count = |key, count| {
            positions.start += if key < self.smallest_at_max { count as usize } else { 0 };
            positions.end += if key <= self.largest_at_max { count as usize } else { 0 };
        };
        for_each(parts, context, count).await.map(|()| positions)
    }

    /// Returns the result of `mode`, or `None` if InfluxDB's choice depends on the order of the rows.
    pub(crate) fn mode(&self) -> Option<u64> {
        (self.values_at_max == 1 || self.count_max == 1).then_some(self.smallest_at_max)
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;
    use crate::Limits;

    fn check(key: impl Fn(u64) -> u64) {
        let context = QueryContext::new(Limits::default());
        let (mut parts, mut sorted) = (vec![ValueCounts::default(); 7], Vec::new());
        for at in 0..30_000 {
            let count = if at % 10 == 0 { 3 } else { 1 };
            add(&mut parts[at as usize % 7], key(at), count);
            sorted.extend((0..count).map(|_| key(at)));
        }
        sorted.sort_unstable();
        for positions in
            [[0, 0], [0, 1], [17_999, 18_000], [20_999, 21_000], [30_001, 30_001], [35_998, 35_999]]
        {
            let selected = block_on(select(&parts, positions, &context)).expect("selection failed");
            assert_eq!(selected, positions.map(|position| sorted[position as usize]), "{positions:?}");
        }
        let frequencies = block_on(Frequencies::of(&parts, &context)).expect("counting failed");
        let counts: Vec<u64> = sorted.chunk_by(|a, b| a == b).map(|run| run.len() as u64).collect();
        assert_eq!(
            (frequencies.distinct, Some(&frequencies.count_max)),
            (counts.len() as u64, counts.iter().max())
        );
    }

    #[test]
    fn large_windows_give_the_results_of_a_sort() {
        check(|_| 7);
        check(|at| at % 2 * u64::MAX);
        check(|at| at.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        check(|at| if at == 5 { u64::MAX } else { at * at % 9_001 });
    }
}
