//! Finds the newest rows of a series without decoding the rest, for queries such as `last()`.
//!
//! Chunks are searched backward from the tail until no earlier chunk can contain a newer row.

use std::cmp::Reverse;

use super::read::Walk;
use super::transposed::Transposed;
use super::{Cache, RowList};
use crate::index::active::{ActiveIndex, SeriesPosition, ShapePosition};
use crate::model::{Rows, TimeRange};

/// The search returns `NEWEST_ROWS` rows, and only runs if the series has more than `NEWEST_FACTOR` times as
/// many.
const NEWEST_ROWS: usize = 4;
const NEWEST_FACTOR: usize = 4;
/// Maximum number of chunks to decode. Needing more suggests that rows arrived newest first, in which case
/// the caller reads the whole series.
const CHUNKS_MAX: usize = 16;
/// Maximum number of chunks to skip because all their rows are older than the current candidates.
const PASSED_MAX: usize = 512;

/// Maximum number of chunks to visit when only one row is requested.
const CHUNKS_MAX_OF_ONE: usize = 8;

/// The newest rows of a series and a summary of the others.
#[derive(Debug)]
pub struct Newest {
    /// Sorted by timestamp and deduplicated.
    pub rows: Rows,
    pub older: Older,
    /// Number of rows decoded during the search.
    pub looked_at: usize,
}

/// A summary of the rows that are older than those in [`NewestRows`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Older {
    /// Inclusive bounds on the timestamps.
    pub time_min: i64,
    pub time_max: i64,
    /// Upper bound on the row count, including duplicate timestamps.
    pub rows: usize,
}

/// The state of the backward search in one generation.
struct Looked<'a> {
    cache: &'a Cache,
    generation: usize,
    list: RowList,
    /// A cursor and end address for each run of chunks decoded so far, last chunk first.
    walks: Vec<(Walk, u32)>,
    /// The next chunk to visit, if any, and the maximum timestamp in that chunk and all earlier ones.
    before: Option<(u32, i64)>,
}

/// Returns the newest rows within `time` across `caches` (oldest generation first), with the fields in
/// `wanted`. `rows` is the number of rows that the query needs, if known.
///
/// Returns `None` if the caller should read the whole series instead.
pub fn newest(
    caches: &[&Cache],
    index: &ActiveIndex,
    position: SeriesPosition,
    time: TimeRange,
    wanted: &[Vec<u8>],
    rows: usize,
) -> Option<Newest> {
    let count: usize = caches.iter().map(|cache| cache.row_count(position)).sum();
    if count <= NEWEST_FACTOR * NEWEST_ROWS {
        return None;
    }
    if rows == 1
        && let Some(last) = last(caches, index, position, time, wanted)
    {
        return Some(last);
    }
    let mut seen = Seen::default();
    let mut all: Vec<Looked<'_>> =
        caches.iter().enumerate().map(|(at, cache)| Looked::new(cache, at, position)).collect();
    // Continue in the generation that may contain the newest unvisited row.
    while let Some((at, time_max)) = all
        .iter()
        .enumerate()
        .filter_map(|(at, looked)| Some((at, looked.before?.1)))
        .max_by_key(|(_, time_max)| *time_max)
    {
        if time_max < time.start || seen.newest_from().is_some_and(|from| from > time_max) {
            break;
        }
        let walks: usize = all.iter().map(|looked| looked.walks.len()).sum();
        if walks >= CHUNKS_MAX || seen.passed >= PASSED_MAX {
            return None;
        }
        all[at].go_back(time, &mut seen);
    }
    let newest_from = seen.newest_from()?;
    let older = older(&all, &seen, time, newest_from, count - NEWEST_ROWS)?;
    let mut rows = Transposed::new(index.shapes(), Some(wanted), NEWEST_ROWS);
    if seen.span.is_some_and(|(_, max)| max == newest_from) {
        let within = TimeRange::new(newest_from, time.end);
        all.iter().for_each(|looked| looked.read(within, &mut rows));
    } else {
        seen.newest.sort_unstable_by_key(|row| row.arrival);
        seen.newest.iter().for_each(|row| rows.push(row.shape, row.time, row.values));
    }
    let has_merged = rows.has_merged();
    let mut rows = rows.finish();
    let count = rows.len();
    rows.bring_to_order();
    // With versions, the last row to arrive for a timestamp is not necessarily the winner.
    let is_sure =
        !has_merged && rows.len() == count || caches.iter().all(|cache| cache.versions_kept().is_none());
    is_sure.then_some(Newest { rows, older, looked_at: seen.count })
}

/// Returns the single newest row if it is near the tail and no other row has the same timestamp.
fn last(
    caches: &[&Cache],
    index: &ActiveIndex,
    position: SeriesPosition,
    time: TimeRange,
    wanted: &[Vec<u8>],
) -> Option<Newest> {
    let (mut count, mut looked_at) = (0, 0);
    let mut newest: Option<Row<'_>> = None;
    for &cache in caches {
        let list = cache.lists.get(position).copied().unwrap_or_default();
        if list.rows() == 0 {
            continue;
        }
        count += list.rows();
        let row = newest_of(cache, &list, &mut looked_at)?;
        newest = match newest {
            Some(other) if other.time == row.time => return None,
            Some(other) if other.time > row.time => Some(other),
            _ => Some(row),
        };
    }
    let newest = newest.filter(|row| time.contains(row.time))?;
    let time_min = caches.iter().filter(|cache| cache.rows > 0).map(|cache| cache.time_min).min()?;
    let older = Older { time_min: time_min.max(time.start), time_max: newest.time - 1, rows: count - 1 };
    if older.time_min > older.time_max {
        return None;
    }
    let mut rows = Transposed::new(index.shapes(), Some(wanted), 1);
    rows.push(newest.shape, newest.time, newest.values);
    Some(Newest { rows: rows.finish(), older, looked_at })
}

/// Returns the newest row of a list. This is the last row unless rows arrived out of order, in which case the
/// last few chunks are searched. Returns `None` if the search limit is reached or the newest timestamp is not
/// unique.
fn newest_of<'a>(cache: &'a Cache, list: &RowList, looked_at: &mut usize) -> Option<Row<'a>> {
    if !list.is_out_of_order() {
        *looked_at += 1;
        let (shape, values) = cache.last_row(list);
        return Some(Row { time: list.last_time, shape, values, ..Row::default() });
    }
    let (mut newest, mut is_alone) = (None::<Row<'_>>, true);
    let mut address = list.tail;
    for _ in 0..CHUNKS_MAX_OF_ONE {
        let (walk, span, before) = match cache.long_chunk(*list, address) {
            None => (cache.walk(*list), None, None),
            Some((walk, head)) => {
                (walk, head.span, (head.before != 0).then_some((head.before, head.time_max_before)))
            }
        };
        if span.is_none_or(|(_, max)| newest.is_none_or(|found| found.time <= max)) {
            cache.walk_up_to(walk, address, TimeRange::ALL, |shape, time, values| {
                *looked_at += 1;
                match &newest {
                    Some(found) if found.time > time => {}
                    Some(found) if found.time == time => is_alone = false,
                    _ => (newest, is_alone) = (Some(Row { time, shape, values, ..Row::default() }), true),
                }
            });
        }
        address = match before {
            Some((address, time_max)) if newest.is_none_or(|found| found.time <= time_max) => address,
            _ => return newest.filter(|_| is_alone),
        };
    }
    None
}

/// A cached row with its values still encoded.
#[derive(Default, Clone, Copy)]
struct Row<'a> {
    time: i64,
    /// Sort key that gives the arrival order.
    arrival: (usize, Reverse<usize>, usize),
    shape: ShapePosition,
    values: &'a [u8],
}

/// Accumulates the newest rows found so far.
#[derive(Default)]
struct Seen<'a> {
    count: usize,
    /// Number of chunks skipped.
    passed: usize,
    /// The newest rows, in ascending timestamp order.
    newest: [Row<'a>; NEWEST_ROWS],
    /// Minimum and maximum timestamp of all other rows.
    span: Option<(i64, i64)>,
}

impl<'a> Seen<'a> {
    fn add(&mut self, row: Row<'a>) {
        let (newest, is_full) = (&mut self.newest, self.count >= NEWEST_ROWS);
        self.count += 1;
        let mut left = row;
        if !is_full || row.time > newest[0].time {
            left = std::mem::replace(&mut newest[0], row);
            let mut at = 0;
            // Unused slots stay at the front.
            let first = NEWEST_ROWS.saturating_sub(self.count);
            while at + 1 < NEWEST_ROWS && (at < first || newest[at].time > newest[at + 1].time) {
                newest.swap(at, at + 1);
                at += 1;
            }
        }
        if is_full {
            self.add_span((left.time, left.time));
        }
    }

    fn add_span(&mut self, span: (i64, i64)) {
        let (min, max) = self.span.unwrap_or(span);
        self.span = Some((min.min(span.0), max.max(span.1)));
    }

    /// Returns the timestamp of the oldest candidate, once all slots are filled.
    fn newest_from(&self) -> Option<i64> {
        (self.count >= NEWEST_ROWS).then_some(self.newest[0].time)
    }
}

/// Summarizes the rows before `newest_from`. All rows at or after that timestamp are returned to the caller,
/// even if there are more than `NEWEST_ROWS`.
fn older(
    all: &[Looked<'_>],
    seen: &Seen<'_>,
    time: TimeRange,
    newest_from: i64,
    rows: usize,
) -> Option<Older> {
    let behind = all.iter().filter_map(|looked| Some((looked.cache.time_min, looked.before?.1)));
    let behind = behind.filter(|span| span.1 >= time.start);
    let behind = behind.map(|(min, max)| (min.max(time.start), max.min(time.end - 1)));
    let seen = seen.span.filter(|(min, _)| *min < newest_from);
    let (time_min, time_max) =
        behind.chain(seen).reduce(|acc, span| (acc.0.min(span.0), acc.1.max(span.1)))?;
    let time_max = time_max.min(newest_from - 1);
    (time_min <= time_max).then_some(Older { time_min, time_max, rows })
}

impl<'a> Looked<'a> {
    fn new(cache: &'a Cache, generation: usize, position: SeriesPosition) -> Self {
        let list = cache.lists.get(position).copied().unwrap_or_default();
        let before = (list.rows() > 0).then_some((list.tail, cache.time_max));
        Self { cache, generation, list, walks: Vec::new(), before }
    }

    fn go_back(&mut self, time: TimeRange, seen: &mut Seen<'a>) {
        if let Some((address, _)) = self.before {
            self.look_into(address, time, seen);
        }
    }

    /// Decodes or skips the chunk at `address`. Short chunks have no back pointer, so they are decoded
    /// together from the head of the list.
    fn look_into(&mut self, address: u32, time: TimeRange, seen: &mut Seen<'a>) {
        let (cache, list) = (self.cache, self.list);
        let walk = match cache.long_chunk(list, address) {
            None => {
                self.before = None;
                cache.walk(list)
            }
            Some((walk, head)) => {
                self.before = (head.before != 0).then_some((head.before, head.time_max_before));
                if let (Some((min, max)), Some(from)) = (head.span, seen.newest_from())
                    && max < from
                {
                    seen.passed += 1;
                    if max >= time.start {
                        seen.add_span((min.max(time.start), max));
                    }
                    return;
                }
                walk
            }
        };
        self.walks.push((walk, address));
        let (generation, back, mut at) = (self.generation, Reverse(self.walks.len()), 0);
        cache.walk_up_to(walk, address, time, |shape, timestamp, values| {
            if time.contains(timestamp) {
                seen.add(Row { time: timestamp, arrival: (generation, back, at), shape, values });
                at += 1;
            }
        });
    }

    /// Pushes the rows of all decoded chunks to `rows`, in arrival order.
    fn read(&self, within: TimeRange, rows: &mut Transposed<'_>) {
        for (walk, address) in self.walks.iter().rev() {
            self.cache.walk_up_to(*walk, *address, within, |shape, timestamp, values| {
                if within.contains(timestamp) {
                    rows.push(shape, timestamp, values);
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::batch::put_value;
    use crate::model::{BatchBuilder, FieldType, SeriesKey, Value};

    fn cache_of(times: impl Iterator<Item = i64>) -> (Cache, ActiveIndex) {
        let (mut cache, mut index, mut builder) = (Cache::new(), ActiveIndex::new(), BatchBuilder::new());
        let key = SeriesKey::build(b"m", &[]);
        let series = builder.add_series(key.hash(), &key.0);
        let shape = builder.add_shape(b"m", [(FieldType::Integer, &b"f"[..])].into_iter());
        for time in times {
            let mut values = Vec::new();
            put_value(&mut values, &Value::Integer(time));
            builder.add_row(series, shape, time, &values);
        }
        cache.insert(&mut index, &builder.finish(1, 1));
        (cache, index)
    }

    fn newest_times(times: impl Iterator<Item = i64>, rows: usize) -> Option<(Vec<i64>, Older)> {
        let (cache, index) = cache_of(times);
        let newest = newest(&[&cache], &index, 0, TimeRange::ALL, &[b"f".to_vec()], rows)?;
        let values: Vec<Option<Value>> =
            (0..newest.rows.len()).map(|row| newest.rows.columns[0].get(row)).collect();
        let times = newest.rows.times.clone();
        assert_eq!(values, times.iter().map(|time| Some(Value::Integer(*time))).collect::<Vec<_>>());
        Some((times, newest.older))
    }

    #[test]
    fn the_newest_rows_are_found_far_behind_many_that_came_later() {
        let late = (0..100_000).chain([500_000, 500_001, 500_002, 500_003, 500_004]).chain(100_000..250_000);
        let (times, older) = newest_times(late, usize::MAX).expect("found");
        assert_eq!(times, [500_001, 500_002, 500_003, 500_004]);
        assert_eq!((older.time_min, older.time_max), (0, 500_000));
    }

    #[test]
    fn of_many_rows_of_the_newest_time_every_field_has_its_last_value() {
        let (mut cache, mut index, mut builder) = (Cache::new(), ActiveIndex::new(), BatchBuilder::new());
        let key = SeriesKey::build(b"m", &[]);
        let series = builder.add_series(key.hash(), &key.0);
        let shapes =
            [b"f", b"g"].map(|name| builder.add_shape(b"m", [(FieldType::Integer, &name[..])].into_iter()));
        for number in 0..48 {
            let mut values = Vec::new();
            put_value(&mut values, &Value::Integer(number));
            let time = if number < 40 { number } else { 99 };
            builder.add_row(series, shapes[number as usize % 2], time, &values);
        }
        cache.insert(&mut index, &builder.finish(1, 1));
        let fields = [b"f".to_vec(), b"g".to_vec()];
        for rows in [1, usize::MAX] {
            let newest = newest(&[&cache], &index, 0, TimeRange::ALL, &fields, rows).expect("found").rows;
            assert_eq!(newest.times, [99]);
            let value = |name: &[u8]| {
                let at = newest.fields.iter().position(|field| field.name == name)?;
                newest.columns[at].get(0)
            };
            assert_eq!((value(b"f"), value(b"g")), (Some(Value::Integer(46)), Some(Value::Integer(47))));
        }
    }

    #[test]
    fn rows_that_came_newest_first_are_not_looked_through() {
        assert_eq!(newest_times((0..200_000).rev(), usize::MAX), None);
    }

    #[test]
    fn one_row_is_told_apart_alone_where_it_came_last_or_shortly_before() {
        let alone = Older { time_min: 0, time_max: 998, rows: 999 };
        assert_eq!(newest_times(0..1_000, 1), Some((vec![999], alone)));
        let late = Older { rows: 1_000, ..alone };
        assert_eq!(newest_times((0..1_000).chain([5]), 1), Some((vec![999], late)));
        let short = Older { time_max: 18, rows: 20, ..alone };
        assert_eq!(newest_times((0..20).chain([5]), 1), Some((vec![19], short)), "all chunks are short");
        let before = Older { rows: 2_600 - 1, ..alone };
        let late = || (0..1_000).chain(100..900).chain(100..900);
        assert_eq!(
            newest_times(late(), 1),
            Some((vec![999], before)),
            "newest row is a few chunks before the tail"
        );
        let others = |times: &mut dyn Iterator<Item = i64>| newest_times(times, 1).expect("found").0;
        let far = (0..10).flat_map(|_| 100..900);
        assert_eq!(
            others(&mut (0..1_000).chain(far)),
            [996, 997, 998, 999],
            "newest row is far from the tail"
        );
        assert_eq!(others(&mut (0..1_000).chain([999])), [997, 998, 999], "duplicate timestamp");
        assert_eq!(others(&mut late().chain([999])), [997, 998, 999], "duplicate timestamp in another chunk");
    }

    #[test]
    fn of_two_generations_the_newer_row_is_told_apart_and_rows_of_one_time_are_not() {
        let newest_of_both = |times: [&[i64]; 2]| {
            let (mut index, key) = (ActiveIndex::new(), SeriesKey::build(b"m", &[]));
            let caches = times.map(|times| {
                let (mut cache, mut builder) = (Cache::new(), BatchBuilder::new());
                let series = builder.add_series(key.hash(), &key.0);
                let shape = builder.add_shape(b"m", [(FieldType::Integer, &b"f"[..])].into_iter());
                for time in times {
                    let mut values = Vec::new();
                    put_value(&mut values, &Value::Integer(*time));
                    builder.add_row(series, shape, *time, &values);
                }
                cache.insert(&mut index, &builder.finish(1, 1));
                cache
            });
            let caches: Vec<&Cache> = caches.iter().collect();
            newest(&caches, &index, 0, TimeRange::ALL, &[b"f".to_vec()], 1).map(|newest| newest.rows.times)
        };
        let (early, late): (Vec<i64>, Vec<i64>) = ((0..50).collect(), (50..100).chain([60]).collect());
        assert_eq!(newest_of_both([&early, &late]), Some(vec![99]));
        assert_eq!(newest_of_both([&late, &early]), Some(vec![99]), "the older generation has the newer row");
        assert_eq!(newest_of_both([&late, &late]).map(|times| times.len() > 1), Some(true));
    }
}
