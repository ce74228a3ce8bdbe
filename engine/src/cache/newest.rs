//! Finds the newest rows of a series without decoding the rest, for queries such as `last()`.
//!
//! A *generation* holds the rows that a shard cached between two snapshots. It stores a series' rows in a
//! linked list of *chunks*, which are searched backward from the tail until no earlier chunk can contain a
//! newer row. The first chunks of a list are *short*. Later, *long* chunks have a header with a pointer to
//! the previous chunk and their *span* (minimum and maximum timestamp).

use std::cmp::Reverse;

use super::read::RowCursor;
use super::transposed::Transposer;
use super::{Cache, RowList};
use crate::index::active::{ActiveIndex, RowLayoutPosition, SeriesIndex};
use crate::model::{Rows, TimeRange};

/// Number of rows that the search returns.
const NEWEST_ROWS: usize = 4;
/// The search runs only if the series has more than this many times `NEWEST_ROWS` rows.
const SEARCH_THRESHOLD_FACTOR: usize = 4;
/// Maximum number of chunks to decode. Needing more suggests that rows arrived newest first, in which case
/// the caller reads the whole series.
const CHUNKS_MAX: usize = 16;
/// Maximum number of chunks to skip because all their rows are older than the current candidates.
const SKIPPED_CHUNKS_MAX: usize = 512;

/// Maximum number of chunks to visit when only one row is requested.
const SINGLE_ROW_CHUNKS_MAX: usize = 8;

/// The newest rows of a series and a summary of the others.
#[derive(Debug)]
pub(crate) struct NewestRows {
    /// Sorted by timestamp and deduplicated.
    pub rows: Rows,
    pub older: OlderRows,
    /// Number of rows decoded during the search.
    pub rows_scanned: usize,
}

/// A summary of the rows that are older than those in [`NewestRows`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OlderRows {
    /// Inclusive bounds on the timestamps.
    pub time_min: i64,
    pub time_max: i64,
    /// Upper bound on the row count, including duplicate timestamps.
    pub rows: usize,
}

/// The state of the backward search in one generation.
struct GenerationSearch<'a> {
    cache: &'a Cache,
    /// Index of this generation among those searched, oldest first.
    generation: usize,
    list: RowList,
    /// One entry per decoded chunk, last chunk first: a cursor at its start and the address of the chunk to
    /// stop after. All short chunks share one entry.
    cursors: Vec<(RowCursor, u32)>,
    /// The next chunk to visit, if any, and the maximum timestamp in that chunk and all earlier ones.
    next_chunk: Option<(u32, i64)>,
}

/// Returns the newest rows within `time` across `caches` (oldest generation first), with only the
/// `requested_fields`. `rows` is the number of rows that the query needs. If it is 1, a faster search is
/// tried first; other values make no difference.
///
/// Returns `None` if the caller should read the whole series instead.
pub(crate) fn newest(
    caches: &[&Cache],
    index: &ActiveIndex,
    position: SeriesIndex,
    time: TimeRange,
    requested_fields: &[Vec<u8>],
    rows_needed: usize,
) -> Option<NewestRows> {
    let count: usize = caches.iter().map(|cache| cache.row_count(position)).sum();
    if count <= SEARCH_THRESHOLD_FACTOR * NEWEST_ROWS {
        return None;
    }
    if rows_needed == 1
        && let Some(last) = single_newest(caches, index, position, time, requested_fields)
    {
        return Some(last);
    }
    let mut candidates = Candidates::default();
    let mut searches: Vec<GenerationSearch<'_>> =
        caches.iter().enumerate().map(|(at, cache)| GenerationSearch::new(cache, at, position)).collect();
    // Continue in the generation that may contain the newest unvisited row.
    while let Some((at, time_max)) = searches
        .iter()
        .enumerate()
        .filter_map(|(at, search)| Some((at, search.next_chunk?.1)))
        .max_by_key(|(_, time_max)| *time_max)
    {
        if time_max < time.start || candidates.oldest_candidate_time().is_some_and(|from| from > time_max) {
            break;
        }
        let cursors: usize = searches.iter().map(|search| search.cursors.len()).sum();
        if cursors >= CHUNKS_MAX || candidates.skipped_chunks >= SKIPPED_CHUNKS_MAX {
            return None;
        }
        searches[at].visit_next_chunk(time, &mut candidates);
    }
    let oldest_candidate_time = candidates.oldest_candidate_time()?;
    let older = summarize_older(&searches, &candidates, time, oldest_candidate_time, count - NEWEST_ROWS)?;
    let mut rows_needed = Transposer::new(index.layouts(), Some(requested_fields), NEWEST_ROWS);
    if candidates.older_span.is_some_and(|(_, max)| max == oldest_candidate_time) {
        let within = TimeRange::new(oldest_candidate_time, time.end);
        searches.iter().for_each(|search| search.read(within, &mut rows_needed));
    } else {
        candidates.newest.sort_unstable_by_key(|row| row.arrival);
        candidates.newest.iter().for_each(|row| rows_needed.push(row.layout, row.time, row.values));
    }
    let has_merged = rows_needed.has_merged();
    let mut rows_needed = rows_needed.finish();
    let count = rows_needed.len();
    rows_needed.sort_and_deduplicate();
    // If versions are tracked, the highest version wins a duplicate timestamp, not the last row to arrive.
    // This search ignores versions, so it gives up on duplicates.
    let is_reliable = !has_merged && rows_needed.len() == count
        || caches.iter().all(|cache| cache.tracked_version_range().is_none());
    is_reliable.then_some(NewestRows { rows: rows_needed, older, rows_scanned: candidates.rows_added })
}

/// Returns the single newest row if it is near the tail and no other row has the same timestamp.
fn single_newest(
    caches: &[&Cache],
    index: &ActiveIndex,
    position: SeriesIndex,
    time: TimeRange,
    requested_fields: &[Vec<u8>],
) -> Option<NewestRows> {
    let (mut count, mut rows_scanned) = (0, 0);
    let mut newest: Option<Row<'_>> = None;
    for &cache in caches {
        let list = cache.lists.get(position).copied().unwrap_or_default();
        if list.rows() == 0 {
            continue;
        }
        count += list.rows();
        let row = newest_in_list(cache, &list, &mut rows_scanned)?;
        newest = match newest {
            Some(other) if other.time == row.time => return None,
            Some(other) if other.time > row.time => Some(other),
            _ => Some(row),
        };
    }
    let newest = newest.filter(|row| time.contains(row.time))?;
    let time_min = caches.iter().filter(|cache| cache.row_count > 0).map(|cache| cache.time_min).min()?;
    let older = OlderRows { time_min: time_min.max(time.start), time_max: newest.time - 1, rows: count - 1 };
    if older.time_min > older.time_max {
        return None;
    }
    let mut rows = Transposer::new(index.layouts(), Some(requested_fields), 1);
    rows.push(newest.layout, newest.time, newest.values);
    Some(NewestRows { rows: rows.finish(), older, rows_scanned })
}

/// Returns the newest row of a list. This is the last row unless rows arrived out of order, in which case the
/// last few chunks are searched. Returns `None` if the search limit is reached or the newest timestamp is not
/// unique.
fn newest_in_list<'a>(cache: &'a Cache, list: &RowList, rows_scanned: &mut usize) -> Option<Row<'a>> {
    if !list.is_out_of_order() {
        *rows_scanned += 1;
        let (layout, values) = cache.last_row(list);
        return Some(Row { time: list.last_time, layout, values, ..Row::default() });
    }
    let (mut newest, mut is_unique) = (None::<Row<'_>>, true);
    let mut address = list.tail;
    for _ in 0..SINGLE_ROW_CHUNKS_MAX {
        let (cursor, span, previous_chunk) = match cache.long_chunk(*list, address) {
            None => (cache.cursor(*list), None, None),
            Some((cursor, header)) => (
                cursor,
                header.span,
                (header.previous_chunk != 0).then_some((header.previous_chunk, header.time_max_before)),
            ),
        };
        if span.is_none_or(|(_, max)| newest.is_none_or(|candidate| candidate.time <= max)) {
            cache.read_through(cursor, address, TimeRange::ALL, |layout, time, values| {
                *rows_scanned += 1;
                match &newest {
                    Some(candidate) if candidate.time > time => {}
                    Some(candidate) if candidate.time == time => is_unique = false,
                    _ => (newest, is_unique) = (Some(Row { time, layout, values, ..Row::default() }), true),
                }
            });
        }
        address = match previous_chunk {
            Some((address, time_max)) if newest.is_none_or(|candidate| candidate.time <= time_max) => address,
            _ => return newest.filter(|_| is_unique),
        };
    }
    None
}

/// A cached row with its values still encoded.
#[derive(Default, Clone, Copy)]
struct Row<'a> {
    time: i64,
    /// Sort key that gives the arrival order: generation, chunk, then row within the chunk. The chunk number
    /// is reversed because chunks are visited last to first.
    arrival: (usize, Reverse<usize>, usize),
    layout: RowLayoutPosition,
    values: &'a [u8],
}

/// Accumulates the newest rows found so far.
#[derive(Default)]
struct Candidates<'a> {
    /// Number of rows passed to `add`, including those that were not retained.
    rows_added: usize,
    /// Number of chunks that were not decoded because all their rows are older than the candidates.
    skipped_chunks: usize,
    /// The newest rows, in ascending timestamp order.
    newest: [Row<'a>; NEWEST_ROWS],
    /// Minimum and maximum timestamp of all other rows.
    older_span: Option<(i64, i64)>,
}

impl<'a> Candidates<'a> {
    fn add(&mut self, row: Row<'a>) {
        let (newest, is_full) = (&mut self.newest, self.rows_added >= NEWEST_ROWS);
        self.rows_added += 1;
        let mut evicted = row;
        if !is_full || row.time > newest[0].time {
            evicted = std::mem::replace(&mut newest[0], row);
            let mut at = 0;
            // Unused slots stay at the front.
            let first = NEWEST_ROWS.saturating_sub(self.rows_added);
            while at + 1 < NEWEST_ROWS && (at < first || newest[at].time > newest[at + 1].time) {
                newest.swap(at, at + 1);
                at += 1;
            }
        }
        if is_full {
            self.add_span((evicted.time, evicted.time));
        }
    }

    fn add_span(&mut self, span: (i64, i64)) {
        let (min, max) = self.older_span.unwrap_or(span);
        self.older_span = Some((min.min(span.0), max.max(span.1)));
    }

    /// Returns the timestamp of the oldest candidate, or `None` until there are `NEWEST_ROWS` candidates.
    fn oldest_candidate_time(&self) -> Option<i64> {
        (self.rows_added >= NEWEST_ROWS).then_some(self.newest[0].time)
    }
}

/// Summarizes the rows before `oldest_candidate_time`. All rows at or after that timestamp are returned to
/// the caller, even if there are more than `NEWEST_ROWS`.
fn summarize_older(
    searches: &[GenerationSearch<'_>],
    candidates: &Candidates<'_>,
    time: TimeRange,
    oldest_candidate_time: i64,
    rows: usize,
) -> Option<OlderRows> {
    let unvisited = searches.iter().filter_map(|search| Some((search.cache.time_min, search.next_chunk?.1)));
    let unvisited = unvisited.filter(|span| span.1 >= time.start);
    let unvisited = unvisited.map(|(min, max)| (min.max(time.start), max.min(time.end - 1)));
    let candidates = candidates.older_span.filter(|(min, _)| *min < oldest_candidate_time);
    let (time_min, time_max) =
        unvisited.chain(candidates).reduce(|acc, span| (acc.0.min(span.0), acc.1.max(span.1)))?;
    let time_max = time_max.min(oldest_candidate_time - 1);
    (time_min <= time_max).then_some(OlderRows { time_min, time_max, rows })
}

impl<'a> GenerationSearch<'a> {
    fn new(cache: &'a Cache, generation: usize, position: SeriesIndex) -> Self {
        let list = cache.lists.get(position).copied().unwrap_or_default();
        let next_chunk = (list.rows() > 0).then_some((list.tail, cache.time_max));
        Self { cache, generation, list, cursors: Vec::new(), next_chunk }
    }

    /// Decodes or skips the next chunk. Short chunks have no back pointer, so they are decoded together from
    /// the head of the list.
    fn visit_next_chunk(&mut self, time: TimeRange, candidates: &mut Candidates<'a>) {
        let Some((address, _)) = self.next_chunk else { return };
        let (cache, list) = (self.cache, self.list);
        let cursor = match cache.long_chunk(list, address) {
            None => {
                self.next_chunk = None;
                cache.cursor(list)
            }
            Some((cursor, header)) => {
                self.next_chunk =
                    (header.previous_chunk != 0).then_some((header.previous_chunk, header.time_max_before));
                if let (Some((min, max)), Some(from)) = (header.span, candidates.oldest_candidate_time())
                    && max < from
                {
                    candidates.skipped_chunks += 1;
                    if max >= time.start {
                        candidates.add_span((min.max(time.start), max));
                    }
                    return;
                }
                cursor
            }
        };
        self.cursors.push((cursor, address));
        let (generation, chunk_order, mut at) = (self.generation, Reverse(self.cursors.len()), 0);
        cache.read_through(cursor, address, time, |layout, timestamp, values| {
            if time.contains(timestamp) {
                candidates.add(Row {
                    time: timestamp,
                    arrival: (generation, chunk_order, at),
                    layout,
                    values,
                });
                at += 1;
            }
        });
    }

    /// Pushes the rows of all decoded chunks to `rows`, in arrival order.
    fn read(&self, within: TimeRange, rows: &mut Transposer<'_>) {
        for (cursor, address) in self.cursors.iter().rev() {
            self.cache.read_through(*cursor, *address, within, |layout, timestamp, values| {
                if within.contains(timestamp) {
                    rows.push(layout, timestamp, values);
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

    fn build_cache(times: impl Iterator<Item = i64>) -> (Cache, ActiveIndex) {
        let (mut cache, mut index, mut builder) = (Cache::new(), ActiveIndex::new(), BatchBuilder::new());
        let key = SeriesKey::build(b"m", &[]);
        let series = builder.add_series(key.hash(), &key.0);
        let layout = builder.add_layout(b"m", [(FieldType::Integer, &b"f"[..])].into_iter());
        for time in times {
            let mut values = Vec::new();
            put_value(&mut values, &Value::Integer(time));
            builder.add_row(series, layout, time, &values);
        }
        cache.insert(&mut index, &builder.finish(1, 1));
        (cache, index)
    }

    fn newest_times(times: impl Iterator<Item = i64>, rows: usize) -> Option<(Vec<i64>, OlderRows)> {
        let (cache, index) = build_cache(times);
        let newest = newest(&[&cache], &index, 0, TimeRange::ALL, &[b"f".to_vec()], rows)?;
        let values: Vec<Option<Value>> =
            (0..newest.rows.len()).map(|row| newest.rows.columns[0].get(row)).collect();
        let times = newest.rows.times.clone();
        assert_eq!(values, times.iter().map(|time| Some(Value::Integer(*time))).collect::<Vec<_>>());
        Some((times, newest.older))
    }

    #[test]
    fn newest_rows_are_found_despite_many_later_arrivals() {
        let late = (0..100_000).chain([500_000, 500_001, 500_002, 500_003, 500_004]).chain(100_000..250_000);
        let (times, older) = newest_times(late, usize::MAX).expect("search returned no rows");
        assert_eq!(times, [500_001, 500_002, 500_003, 500_004]);
        assert_eq!((older.time_min, older.time_max), (0, 500_000));
    }

    #[test]
    fn duplicate_newest_timestamp_keeps_last_value_per_field() {
        let (mut cache, mut index, mut builder) = (Cache::new(), ActiveIndex::new(), BatchBuilder::new());
        let key = SeriesKey::build(b"m", &[]);
        let series = builder.add_series(key.hash(), &key.0);
        let layouts =
            [b"f", b"g"].map(|name| builder.add_layout(b"m", [(FieldType::Integer, &name[..])].into_iter()));
        for number in 0..48 {
            let mut values = Vec::new();
            put_value(&mut values, &Value::Integer(number));
            let time = if number < 40 { number } else { 99 };
            builder.add_row(series, layouts[number as usize % 2], time, &values);
        }
        cache.insert(&mut index, &builder.finish(1, 1));
        let fields = [b"f".to_vec(), b"g".to_vec()];
        for rows in [1, usize::MAX] {
            let newest = newest(&[&cache], &index, 0, TimeRange::ALL, &fields, rows)
                .expect("search returned no rows")
                .rows;
            assert_eq!(newest.times, [99]);
            let value = |name: &[u8]| {
                let at = newest.fields.iter().position(|field| field.name == name)?;
                newest.columns[at].get(0)
            };
            assert_eq!((value(b"f"), value(b"g")), (Some(Value::Integer(46)), Some(Value::Integer(47))));
        }
    }

    #[test]
    fn search_is_abandoned_for_descending_timestamps() {
        assert_eq!(newest_times((0..200_000).rev(), usize::MAX), None);
    }

    #[test]
    fn single_newest_row_is_found_near_the_tail() {
        let in_order = OlderRows { time_min: 0, time_max: 998, rows: 999 };
        assert_eq!(newest_times(0..1_000, 1), Some((vec![999], in_order)));
        let late = OlderRows { rows: 1_000, ..in_order };
        assert_eq!(newest_times((0..1_000).chain([5]), 1), Some((vec![999], late)));
        let short_chunks = OlderRows { time_max: 18, rows: 20, ..in_order };
        assert_eq!(
            newest_times((0..20).chain([5]), 1),
            Some((vec![19], short_chunks)),
            "all chunks are short"
        );
        let before_tail = OlderRows { rows: 2_600 - 1, ..in_order };
        let late = || (0..1_000).chain(100..900).chain(100..900);
        assert_eq!(
            newest_times(late(), 1),
            Some((vec![999], before_tail)),
            "newest row is a few chunks before the tail"
        );
        let returned_times =
            |times: &mut dyn Iterator<Item = i64>| newest_times(times, 1).expect("search returned no rows").0;
        let late_rows = (0..10).flat_map(|_| 100..900);
        assert_eq!(
            returned_times(&mut (0..1_000).chain(late_rows)),
            [996, 997, 998, 999],
            "newest row is far from the tail"
        );
        assert_eq!(returned_times(&mut (0..1_000).chain([999])), [997, 998, 999], "duplicate timestamp");
        assert_eq!(
            returned_times(&mut late().chain([999])),
            [997, 998, 999],
            "duplicate timestamp in another chunk"
        );
    }

    #[test]
    fn single_row_search_spans_generations_unless_tied() {
        let newest_of_both = |times: [&[i64]; 2]| {
            let (mut index, key) = (ActiveIndex::new(), SeriesKey::build(b"m", &[]));
            let caches = times.map(|times| {
                let (mut cache, mut builder) = (Cache::new(), BatchBuilder::new());
                let series = builder.add_series(key.hash(), &key.0);
                let layout = builder.add_layout(b"m", [(FieldType::Integer, &b"f"[..])].into_iter());
                for time in times {
                    let mut values = Vec::new();
                    put_value(&mut values, &Value::Integer(*time));
                    builder.add_row(series, layout, *time, &values);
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
