//! Sorts the out-of-order rows of a series before their values are decoded. Only timestamps and row locations
//! are sorted; the values stay in the cache's chunks (the blocks of memory that hold a series' rows).

use std::ops::Range;

use crate::index::active::RowLayoutPosition;
use crate::model::IncrementalSort;

/// The row layout of a cached row (the ID of its measurement and field list) and the location of its values.
#[derive(Debug, Clone, Copy)]
pub(super) struct RowLocation {
    pub layout: RowLayoutPosition,
    /// Address of the chunk that holds the row.
    pub chunk: u32,
    /// Offset from the start of the chunk.
    pub start: u32,
    pub length: u32,
}

/// Maximum number of rows whose buffers are retained for the next series (7 MB).
const RETAINED_ROWS_MAX: usize = 1 << 18;

/// Row timestamps and locations in arrival order, and the permutation that sorts them.
#[derive(Debug, Default)]
pub(super) struct OutOfOrderRows {
    times: Vec<i64>,
    locations: Vec<RowLocation>,
    order: IncrementalSort,
}

impl OutOfOrderRows {
    /// Clears the rows and reserves capacity for `rows` new ones.
    pub(crate) fn begin(&mut self, rows: usize) {
        self.clear();
        self.times.reserve(rows);
        self.locations.reserve(rows);
    }

    pub(crate) fn clear(&mut self) {
        if self.times.len() > RETAINED_ROWS_MAX {
            *self = Self::default();
        }
        self.times.clear();
        self.locations.clear();
        self.order.clear();
    }

    /// Returns the memory in use, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<i64>() * self.times.capacity()
            + size_of::<RowLocation>() * self.locations.capacity()
            + self.order.bytes()
    }

    #[inline]
    pub(crate) fn push(&mut self, time: i64, location: RowLocation) {
        self.times.push(time);
        self.locations.push(location);
    }

    /// Performs a bounded amount of sorting and returns its estimated cost in nanoseconds. Call this after
    /// all rows have been pushed, until `is_sorted` returns true.
    pub(crate) fn sort_step(&mut self) -> u64 {
        self.order.step(&self.times)
    }

    pub(crate) fn is_sorted(&self) -> bool {
        self.order.is_complete(self.times.len())
    }

    /// Iterates over a range of the sorted rows. Rows with equal timestamps are in arrival order.
    pub(crate) fn sorted_range(&self, rows: Range<usize>) -> impl Iterator<Item = (i64, RowLocation)> {
        self.order.positions()[rows].iter().map(|&at| (self.times[at as usize], self.locations[at as usize]))
    }
}

#[cfg(test)]
mod tests {
    use crate::cache::{Cache, ReadSelection, RowBuffer};
    use crate::index::active::ActiveIndex;
    use crate::model::batch::put_value;
    use crate::model::{BatchBuilder, FieldType, Rows, SeriesKey, TimeRange, Value};

    /// Builds 20,000 rows in runs of ten. Every second run is up to 400 rows late, and every hundredth row is
    /// written twice.
    fn cache_with_late_runs() -> (ActiveIndex, Cache) {
        let mut runs: Vec<i64> = (0..2_000).collect();
        runs.sort_by_key(|run| if run % 2 == 0 { *run } else { run + run % 40 });
        build_cache(runs.into_iter().flat_map(|run| run * 10..run * 10 + 10))
    }

    /// Builds a series in which every row has field `a` and rows with even timestamps also have `b`.
    fn build_cache(times: impl Iterator<Item = i64>) -> (ActiveIndex, Cache) {
        let (mut index, mut cache) = (ActiveIndex::new(), Cache::new());
        let key = SeriesKey::build(b"m", &[]);
        for times in times.collect::<Vec<_>>().chunks(400) {
            let mut builder = BatchBuilder::new();
            let series = builder.add_series(key.hash(), &key.0);
            for &time in times {
                for repeat in 0..=i64::from(time % 100 == 7) {
                    let fields = [(FieldType::Integer, &b"a"[..]), (FieldType::Integer, b"b")];
                    let fields = &fields[..1 + usize::from(time % 2 == 0)];
                    let layout = builder.add_layout(b"m", fields.iter().copied());
                    let mut values = Vec::new();
                    fields.iter().for_each(|_| put_value(&mut values, &Value::Integer(2 * time + repeat)));
                    builder.add_row(series, layout, time, &values);
                }
            }
            cache.insert(&mut index, &builder.finish(1, 1));
        }
        (index, cache)
    }

    #[test]
    fn incremental_read_of_unsorted_rows_matches_full_read() {
        let (index, cache) = cache_with_late_runs();
        let position =
            index.find(SeriesKey::build(b"m", &[]).hash(), b"m").expect("series is not in the index");
        let expected = cache
            .read(&index, position, ReadSelection::new(TimeRange::new(0, i64::MAX), None))
            .expect("series has no rows");
        assert_eq!(expected.times, (0..20_000).collect::<Vec<_>>());
        assert_eq!(expected.columns[0].get(107), Some(Value::Integer(215)), "the later write should win");
        let mut buffer = RowBuffer::default();
        for _ in 0..2 {
            let mut cursor = cache
                .begin_reading(&index, position, ReadSelection::ALL, &mut buffer)
                .expect("series has no rows");
            let mut steps = 1;
            while !cursor.is_at_end() {
                cache.read_step(&index, &mut cursor, ReadSelection::ALL, &mut buffer);
                steps += 1;
            }
            assert!(steps > 20, "read took only {steps} steps");
            assert_eq!(*buffer, expected);
        }
    }

    #[test]
    fn slightly_late_runs_are_read_without_a_full_sort() {
        let run = |at: i64| 150 * at..150 * (at + 1);
        let (index, cache) =
            build_cache((0..40).flat_map(|at| [4 * at, 4 * at + 2, 4 * at + 3, 4 * at + 1]).flat_map(run));
        let position =
            index.find(SeriesKey::build(b"m", &[]).hash(), b"m").expect("series is not in the index");
        let expected = cache.read(&index, position, ReadSelection::ALL).expect("series has no rows");
        assert_eq!(expected.times, (0..24_000).collect::<Vec<_>>());
        let mut buffer = RowBuffer::default();
        let mut cursor = cache
            .begin_reading(&index, position, ReadSelection::ALL, &mut buffer)
            .expect("series has no rows");
        let mut steps = 1;
        assert!(!buffer.is_empty(), "the first step should produce rows");
        while !cursor.is_at_end() {
            cache.read_step(&index, &mut cursor, ReadSelection::ALL, &mut buffer);
            steps += 1;
        }
        assert!(steps > 10, "read took only {steps} steps");
        assert_eq!(*buffer, expected);
    }

    #[test]
    fn merging_duplicates_adds_to_the_estimated_cost() {
        let (index, cache) = build_cache((0..20_000).map(|_| 8));
        let position =
            index.find(SeriesKey::build(b"m", &[]).hash(), b"m").expect("series is not in the index");
        let mut buffer = RowBuffer::default();
        let mut cursor = cache
            .begin_reading(&index, position, ReadSelection::ALL, &mut buffer)
            .expect("series has no rows");
        while !cursor.is_at_end() {
            let before = cursor.reorder_ns();
            cache.read_step(&index, &mut cursor, ReadSelection::ALL, &mut buffer);
            assert!(cursor.reorder_ns() > before);
        }
        assert_eq!(buffer.len(), 1);
        assert!(cursor.reorder_ns() > 200_000, "estimated reorder cost is only {} ns", cursor.reorder_ns());
    }

    #[test]
    fn incremental_read_of_unsorted_rows_respects_time_range() {
        let (index, cache) = cache_with_late_runs();
        let position =
            index.find(SeriesKey::build(b"m", &[]).hash(), b"m").expect("series is not in the index");
        let mut buffer = RowBuffer::default();
        for (start, end) in [(0, 1), (104, 108), (5_000, 15_000), (19_999, 30_000), (20_000, 30_000)] {
            let span = TimeRange::new(start, end);
            let selection = ReadSelection::new(span, None);
            let mut cursor =
                cache.begin_reading(&index, position, selection, &mut buffer).expect("series has no rows");
            while !cursor.is_at_end() {
                cache.read_step(&index, &mut cursor, selection, &mut buffer);
            }
            let times: Vec<i64> = (start..end.min(20_000)).collect();
            assert_eq!(buffer.times, times);
            let newest = times.iter().map(|time| 2 * time + i64::from(time % 100 == 7));
            let read = (0..times.len()).map(|at| buffer.columns[0].get(at));
            assert!(
                read.eq(newest.map(|value| Some(Value::Integer(value)))),
                "wrong values in time range {start}..{end}"
            );
        }
    }

    /// Every timestamp repeats, and one repeats more often than the number of rows per step.
    #[test]
    fn random_rows_are_sorted_in_short_cancellable_steps() {
        let shuffled = (0..100_000).map(|row: i64| row * 7_919 % 40_009);
        let (index, cache) = build_cache(shuffled.chain((0..2_500).map(|_| 77)));
        let position =
            index.find(SeriesKey::build(b"m", &[]).hash(), b"m").expect("series is not in the index");
        let expected = cache.read(&index, position, ReadSelection::ALL).expect("series has no rows");
        assert_eq!(expected.len(), 40_009);
        let mut buffer = RowBuffer::default();
        let mut read = |steps_max: usize| -> (usize, Rows) {
            let mut cursor = cache
                .begin_reading(&index, position, ReadSelection::ALL, &mut buffer)
                .expect("series has no rows");
            let (mut steps, mut step_ns_max) = (1, cursor.reorder_ns());
            while !cursor.is_at_end() && steps < steps_max {
                let before = cursor.reorder_ns();
                cache.read_step(&index, &mut cursor, ReadSelection::ALL, &mut buffer);
                steps += 1;
                step_ns_max = step_ns_max.max(cursor.reorder_ns() - before);
            }
            assert!(step_ns_max < 400_000, "longest step took {step_ns_max} ns");
            (steps, Rows::clone(&buffer))
        };
        let (steps, rows) = read(usize::MAX);
        assert!(rows == expected);
        for steps in [5, steps / 3, steps / 2, steps - 1] {
            read(steps);
            assert!(read(usize::MAX).1 == expected, "after abandoning a read at step {steps}");
        }
    }
}
