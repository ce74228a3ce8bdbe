//! Sorts the out-of-order rows of a series by reference, before their values are decoded.

use std::ops::Range;

use crate::index::active::ShapePosition;
use crate::model::TimeOrder;

/// The shape of a cached row and the location of its values.
#[derive(Debug, Clone, Copy)]
pub(super) struct Place {
    pub shape: ShapePosition,
    pub chunk: u32,
    /// Offset from the start of the chunk.
    pub start: u32,
    pub length: u32,
}

/// Maximum number of rows whose buffers are retained for the next series (7 MB).
const ROWS_KEPT: usize = 1 << 18;

/// Row timestamps and locations in arrival order, and the permutation that sorts them.
#[derive(Debug, Default)]
pub(super) struct Scattered {
    times: Vec<i64>,
    places: Vec<Place>,
    order: TimeOrder,
}

impl Scattered {
    /// Clears the rows and reserves capacity for `rows` new ones.
    pub fn begin(&mut self, rows: usize) {
        self.clear();
        self.times.reserve(rows);
        self.places.reserve(rows);
    }

    pub fn clear(&mut self) {
        if self.times.len() > ROWS_KEPT {
            *self = Self::default();
        }
        self.times.clear();
        self.places.clear();
        self.order.clear();
    }

    /// Returns the memory in use, in bytes.
    pub fn bytes(&self) -> usize {
        size_of::<i64>() * self.times.capacity()
            + size_of::<Place>() * self.places.capacity()
            + self.order.bytes()
    }

    #[inline]
    pub fn push(&mut self, time: i64, place: Place) {
        self.times.push(time);
        self.places.push(place);
    }

    /// Performs one step of the sort and returns its estimated cost in nanoseconds. All rows must have been
    /// pushed.
    pub fn order_on(&mut self) -> u64 {
        self.order.step(&self.times)
    }

    pub fn is_in_order(&self) -> bool {
        self.order.is_whole(self.times.len())
    }

    /// Iterates over a range of the sorted rows. Rows with equal timestamps are in arrival order.
    pub fn part(&self, rows: Range<usize>) -> impl Iterator<Item = (i64, Place)> {
        self.order.positions()[rows].iter().map(|&at| (self.times[at as usize], self.places[at as usize]))
    }
}

#[cfg(test)]
mod tests {
    use crate::cache::{Cache, Part, ReusedRows};
    use crate::index::active::ActiveIndex;
    use crate::model::batch::put_value;
    use crate::model::{BatchBuilder, FieldType, Rows, SeriesKey, TimeRange, Value};

    /// Builds 20,000 rows in runs of ten. Every second run is up to 400 rows late, and every hundredth row is
    /// written twice.
    fn cache() -> (ActiveIndex, Cache) {
        let mut pieces: Vec<i64> = (0..2_000).collect();
        pieces.sort_by_key(|piece| if piece % 2 == 0 { *piece } else { piece + piece % 40 });
        cache_of(pieces.into_iter().flat_map(|piece| piece * 10..piece * 10 + 10))
    }

    /// Builds a series in which every row has field `a` and rows with even timestamps also have `b`.
    fn cache_of(times: impl Iterator<Item = i64>) -> (ActiveIndex, Cache) {
        let (mut index, mut cache) = (ActiveIndex::new(), Cache::new());
        let key = SeriesKey::build(b"m", &[]);
        for times in times.collect::<Vec<_>>().chunks(400) {
            let mut builder = BatchBuilder::new();
            let series = builder.add_series(key.hash(), &key.0);
            for &time in times {
                for again in 0..=i64::from(time % 100 == 7) {
                    let fields = [(FieldType::Integer, &b"a"[..]), (FieldType::Integer, b"b")];
                    let fields = &fields[..1 + usize::from(time % 2 == 0)];
                    let shape = builder.add_shape(b"m", fields.iter().copied());
                    let mut values = Vec::new();
                    fields.iter().for_each(|_| put_value(&mut values, &Value::Integer(2 * time + again)));
                    builder.add_row(series, shape, time, &values);
                }
            }
            cache.insert(&mut index, &builder.finish(1, 1));
        }
        (index, cache)
    }

    #[test]
    fn rows_out_of_order_that_are_read_in_steps_equal_those_read_at_once() {
        let (index, cache) = cache();
        let position = index.find(SeriesKey::build(b"m", &[]).hash(), b"m").expect("series is indexed");
        let all = cache
            .read(&index, position, Part::of(TimeRange::new(0, i64::MAX), None))
            .expect("there are rows");
        assert_eq!(all.times, (0..20_000).collect::<Vec<_>>());
        assert_eq!(all.columns[0].get(107), Some(Value::Integer(215)), "the later write should win");
        let mut reused = ReusedRows::default();
        for _ in 0..2 {
            let mut walk =
                cache.begin_reading(&index, position, Part::ALL, &mut reused).expect("there are rows");
            let mut steps = 1;
            while !walk.is_at_end() {
                cache.read_on(&index, &mut walk, Part::ALL, &mut reused);
                steps += 1;
            }
            assert!(steps > 20, "read took only {steps} steps");
            assert_eq!(*reused, all);
        }
    }

    #[test]
    fn runs_that_came_a_little_late_are_read_without_finding_the_order_of_all() {
        let run = |at: i64| 150 * at..150 * (at + 1);
        let (index, cache) =
            cache_of((0..40).flat_map(|at| [4 * at, 4 * at + 2, 4 * at + 3, 4 * at + 1]).flat_map(run));
        let position = index.find(SeriesKey::build(b"m", &[]).hash(), b"m").expect("series is indexed");
        let all = cache.read(&index, position, Part::ALL).expect("there are rows");
        assert_eq!(all.times, (0..24_000).collect::<Vec<_>>());
        let mut reused = ReusedRows::default();
        let mut walk = cache.begin_reading(&index, position, Part::ALL, &mut reused).expect("there are rows");
        let mut steps = 1;
        assert!(!reused.is_empty(), "the first step should produce rows");
        while !walk.is_at_end() {
            cache.read_on(&index, &mut walk, Part::ALL, &mut reused);
            steps += 1;
        }
        assert!(steps > 10, "read took only {steps} steps");
        assert_eq!(*reused, all);
    }

    #[test]
    fn rows_of_one_time_count_as_work_though_one_is_left_of_them() {
        let (index, cache) = cache_of((0..20_000).map(|_| 8));
        let position = index.find(SeriesKey::build(b"m", &[]).hash(), b"m").expect("series is indexed");
        let mut reused = ReusedRows::default();
        let mut walk = cache.begin_reading(&index, position, Part::ALL, &mut reused).expect("there are rows");
        while !walk.is_at_end() {
            let before = walk.found_ns();
            cache.read_on(&index, &mut walk, Part::ALL, &mut reused);
            assert!(walk.found_ns() > before);
        }
        assert_eq!(reused.len(), 1);
        assert!(walk.found_ns() > 200_000, "{} ns", walk.found_ns());
    }

    #[test]
    fn of_rows_out_of_order_those_within_a_span_are_read_in_steps() {
        let (index, cache) = cache();
        let position = index.find(SeriesKey::build(b"m", &[]).hash(), b"m").expect("series is indexed");
        let mut reused = ReusedRows::default();
        for (start, end) in [(0, 1), (104, 108), (5_000, 15_000), (19_999, 30_000), (20_000, 30_000)] {
            let span = TimeRange::new(start, end);
            let part = Part::of(span, None);
            let mut walk = cache.begin_reading(&index, position, part, &mut reused).expect("there are rows");
            while !walk.is_at_end() {
                cache.read_on(&index, &mut walk, part, &mut reused);
            }
            let times: Vec<i64> = (start..end.min(20_000)).collect();
            assert_eq!(reused.times, times);
            let newest = times.iter().map(|time| 2 * time + i64::from(time % 100 == 7));
            let read = (0..times.len()).map(|at| reused.columns[0].get(at));
            assert!(read.eq(newest.map(|value| Some(Value::Integer(value)))), "{start} to {end}");
        }
    }

    /// Every timestamp repeats, and one repeats more often than the number of rows per step.
    #[test]
    fn many_rows_anywhere_are_ordered_and_merged_in_short_steps_and_half_way_may_be_given_up() {
        let anywhere = (0..100_000).map(|row: i64| row * 7_919 % 40_009);
        let (index, cache) = cache_of(anywhere.chain((0..2_500).map(|_| 77)));
        let position = index.find(SeriesKey::build(b"m", &[]).hash(), b"m").expect("series is indexed");
        let all = cache.read(&index, position, Part::ALL).expect("there are rows");
        assert_eq!(all.len(), 40_009);
        let mut reused = ReusedRows::default();
        let mut read = |steps_max: usize| -> (usize, Rows) {
            let mut walk =
                cache.begin_reading(&index, position, Part::ALL, &mut reused).expect("there are rows");
            let (mut steps, mut step_ns_max) = (1, walk.found_ns());
            while !walk.is_at_end() && steps < steps_max {
                let before = walk.found_ns();
                cache.read_on(&index, &mut walk, Part::ALL, &mut reused);
                steps += 1;
                step_ns_max = step_ns_max.max(walk.found_ns() - before);
            }
            assert!(step_ns_max < 400_000, "a step of {step_ns_max} ns");
            (steps, Rows::clone(&reused))
        };
        let (steps, rows) = read(usize::MAX);
        assert!(rows == all);
        for steps in [5, steps / 3, steps / 2, steps - 1] {
            read(steps);
            assert!(read(usize::MAX).1 == all, "after abandoning a read at step {steps}");
        }
    }
}
