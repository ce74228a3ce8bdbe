//! Briefly buffers a shard's most recent batches to restore their time order. Cores parse requests
//! concurrently, so a request can overtake an earlier one.
//!
//! Rows that enter the cache in time order are cheaper to store, read and compact. In a measurement with two
//! cores that each parsed half of the requests, one batch in six arrived late, which cost 5% of the CPU time.
//!
//! Buffering is invisible to readers because every read flushes the buffer first. A batch is therefore
//! buffered only if inserting it has no effect other than adding all of its rows: it must have no new series
//! or row layouts, and it must fit in the cache.
//!
//! A *row layout* is a measurement and the ordered list of fields that a row has.

use std::cell::RefCell;
use std::rc::Rc;

use super::CacheView;
use crate::cache::{BatchPositions, Cache, InsertCounts};
use crate::data::Batch;

/// Capacity in batches. A late batch can be moved ahead of at most this many others.
const BUFFERED_BATCHES_MAX: usize = 4;

/// Larger batches are not buffered. A reader waits for the flush, which should take no longer than one large
/// write.
const BUFFERED_BATCH_BYTES_MAX: usize = 1 << 20;

/// The number of batches that bypass the buffer after a read has flushed it, so that frequent queries rarely
/// wait for a flush.
const BYPASS_BATCHES: u32 = 64;

/// A batch with the index positions of its series and row layouts.
pub(super) struct ResolvedBatch {
    pub batch: Batch,
    pub positions: BatchPositions,
}

/// Buffered batches, in the order in which they will enter the cache.
#[derive(Default)]
pub(super) struct ReorderBuffer {
    batches: Vec<ResolvedBatch>,
    /// The number of upcoming batches that bypass the buffer.
    bypass_remaining: u32,
}

impl ReorderBuffer {
    /// Returns the total size of the buffered batches.
    pub(crate) fn bytes(&self) -> u64 {
        self.batches.iter().map(|buffered| buffered.batch.memory_bytes() as u64).sum()
    }

    /// Returns the maximum buffered timestamp, or `i64::MIN` if the buffer is empty.
    pub(crate) fn time_max(&self) -> i64 {
        self.batches.iter().map(|buffered| buffered.batch.times().1).max().unwrap_or(i64::MIN)
    }

    /// Returns whether the batch may be acknowledged now and inserted into the cache later. Counts down
    /// `bypass_remaining` if that is nonzero.
    pub(crate) fn try_admit(&mut self, resolved: &ResolvedBatch, caches: &CacheView) -> bool {
        if self.bypass_remaining > 0 {
            self.bypass_remaining -= 1;
            return false;
        }
        let batches = || self.batches.iter().chain([resolved]).map(|resolved| &resolved.batch);
        let has_capacity = |cache: &Rc<RefCell<Cache>>| cache.borrow().has_capacity_for(batches());
        let (first, last) = resolved.batch.times();
        // A batch with a single timestamp has about one row per series, so reordering it gains little.
        first < last
            && resolved.batch.memory_bytes() <= BUFFERED_BATCH_BYTES_MAX
            && has_capacity(&caches.hot)
            && caches.sealed.as_ref().is_none_or(has_capacity)
            && caches.hot.borrow().has_all_series_and_layouts(&resolved.positions)
    }

    /// Adds an accepted batch. If the buffer then exceeds its capacity, removes and returns the first batch.
    pub(crate) fn add(&mut self, resolved: ResolvedBatch) -> Option<ResolvedBatch> {
        let overtaken =
            self.batches.iter().rev().take_while(|buffered| resolved.can_precede(buffered)).count();
        self.batches.insert(self.batches.len() - overtaken, resolved);
        (self.batches.len() > BUFFERED_BATCHES_MAX).then(|| self.batches.remove(0))
    }

    /// Removes and returns all batches.
    pub fn take(&mut self) -> Vec<ResolvedBatch> {
        std::mem::take(&mut self.batches)
    }

    /// Records a read. If the read forces a flush, the next batches bypass the buffer.
    pub(crate) fn record_read(&mut self) {
        if !self.batches.is_empty() {
            self.bypass_remaining = BYPASS_BATCHES;
        }
    }
}

impl ResolvedBatch {
    /// Returns the counts that inserting the whole batch will produce.
    pub(crate) fn insert_counts(&self) -> InsertCounts {
        self.positions.insert_counts(&self.batch)
    }

    /// Returns whether this batch may be inserted before `buffered`, which arrived earlier.
    ///
    /// For the same series and timestamp, the last write must win. Every row must therefore be older than the
    /// first timestamp of `buffered`, or have that timestamp but belong to a different series.
    fn can_precede(&self, buffered: &Self) -> bool {
        let ((_, last), (first, _)) = (self.batch.times(), buffered.batch.times());
        last < first || last == first && !self.shares_series_with(buffered, first)
    }

    fn shares_series_with(&self, other: &Self, time: i64) -> bool {
        // Series positions are dense, so a bitmap costs about a tenth as much as a set.
        let mut other_series: Vec<u64> = Vec::new();
        for series in other.series_at(time) {
            let word = series / 64;
            other_series.resize(other_series.len().max(word + 1), 0);
            other_series[word] |= 1 << (series % 64);
        }
        let is_in_other =
            |series: usize| other_series.get(series / 64).is_some_and(|word| word >> (series % 64) & 1 == 1);
        self.series_at(time).any(is_in_other)
    }

    fn series_at(&self, time: i64) -> impl Iterator<Item = usize> {
        let rows = self.batch.rows().filter(move |row| row.timestamp == time);
        rows.map(|row| self.positions.series_position(row.series) as usize)
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use futures_lite::future::block_on;
    use proptest::prelude::*;
    use tidemark_model::point::put_value;
    use tidemark_model::{FieldType, SeriesKey, Value};

    use super::super::Shard;
    use crate::cache::ReadSelection;
    use crate::data::{Batch, BatchBuilder, ShardGroupId, ShardId, ShardRef};
    use crate::disk::sim::SimDisk;
    use crate::task::YieldBudget;

    fn shard() -> Shard<SimDisk> {
        Shard::new(ShardRef { shard: ShardId(1), group: ShardGroupId(1) })
    }

    /// Builds a batch from (series, time, value) rows.
    fn batch(rows: impl IntoIterator<Item = (u8, i64, i64)>) -> Batch {
        let mut builder = BatchBuilder::new();
        let mut series = [None; 4];
        let layout = builder.add_layout(b"m", [(FieldType::Integer, &b"f"[..])].into_iter());
        for (tag, time, value) in rows {
            let series = *series[usize::from(tag)].get_or_insert_with(|| {
                let key = SeriesKey::build(b"m", &[(b"t", &[b'a' + tag])]);
                builder.add_series(key.hash(), &key.0)
            });
            let mut values = Vec::new();
            put_value(&mut values, &Value::Integer(value));
            builder.add_row(series, layout, time, &values);
        }
        builder.finish(1, 1)
    }

    #[test]
    fn late_batches_enter_the_cache_in_time_order() {
        const ROWS: i64 = 1_000;
        let shard = shard();
        let write = |nth: i64| {
            let rows = (nth * ROWS..(nth + 1) * ROWS).map(|time| (0, time, time));
            shard.insert_in_order(batch(rows), 0, 1).0.rows as i64
        };
        // Buffering starts only after the first late batch.
        assert_eq!(write(1) + write(0), 2 * ROWS);
        shard.seal(None);
        assert_eq!([2, 3, 5, 4, 9, 8, 7, 6].map(write), [ROWS; 8]);
        let cache = shard.cache();
        assert!(!cache.hot.borrow().is_out_of_order(0));
        assert_eq!(cache.row_count(0) as i64, 10 * ROWS);
    }

    #[test]
    fn buffered_batches_count_as_memory_and_are_readable() {
        let shard = shard();
        for time in [20, 10, 30, 50] {
            shard.insert_in_order(batch([(0, time, 1), (0, time + 1, 2)]), 0, 1);
        }
        let before = shard.cache.borrow().size();
        assert_eq!((before.rows, shard.cache_size().rows), (2, 2));
        assert!(shard.cache_size().row_bytes > before.row_bytes);
        assert_eq!(shard.cache().row_count(0), 8);
        assert_eq!(shard.cache_size(), shard.cache.borrow().size());
    }

    #[test]
    fn single_timestamp_batches_are_not_late_or_buffered() {
        let shard = shard();
        let write = |rows: &[(u8, i64, i64)]| {
            shard.insert_in_order(batch(rows.iter().copied()), 0, 1);
            shard.cache.borrow().size().rows
        };
        assert_eq!((write(&[(0, 5, 1)]), write(&[(1, 5, 1)]), shard.late_history.get()), (1, 2, 0));
        // After a late batch, batches with several timestamps are buffered.
        assert_eq!((write(&[(0, 4, 1)]), write(&[(0, 6, 1)]), write(&[(0, 7, 1), (0, 8, 1)])), (3, 4, 4));
    }

    #[derive(Debug, Clone)]
    enum Step {
        /// Writes a batch whose timestamps are close together.
        Write(Vec<(u8, i64, i64)>),
        Read,
        Seal,
    }

    fn step() -> impl Strategy<Value = Step> {
        let row = (0..4u8, 0..4i64, any::<i64>());
        let rows = (0..40i64, prop::collection::vec(row, 1..9));
        prop_oneof![
            9 => rows.prop_map(|(base, rows)| {
                let rows = rows.into_iter().map(|(series, time, value)| (series, 3 * base + time, value));
                Step::Write(rows.collect())
            }),
            1 => Just(Step::Read),
            1 => Just(Step::Seal),
        ]
    }

    proptest! {
        #[test]
        fn reordering_does_not_change_read_results(steps in prop::collection::vec(step(), 0..40)) {
            let (unbuffered, buffered) = (shard(), shard());
            for step in steps {
                match step {
                    Step::Write(rows) => {
                        let rows = batch(rows);
                        let expected = unbuffered.insert(&rows, 0, 1);
                        prop_assert_eq!(buffered.insert_in_order(rows, 0, 1), expected);
                    }
                    Step::Read => drop(buffered.cache()),
                    Step::Seal => [&unbuffered, &buffered].into_iter().for_each(|shard| shard.seal(None)),
                }
            }
            let (unbuffered, buffered) = (unbuffered.cache(), buffered.cache());
            for position in 0..4 {
                let read = |cache: &super::super::CacheView| {
                    block_on(cache.read(position, ReadSelection::ALL, &YieldBudget::new()))
                };
                prop_assert!(read(&buffered) == read(&unbuffered), "series {position}");
            }
        }
    }
}
