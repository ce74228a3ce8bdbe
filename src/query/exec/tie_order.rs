//! Orders rows with equal timestamps (ties) as InfluxDB does.
//!
//! InfluxDB merges the series of a tag set (one group of GROUP BY tag values) with Go's `container/heap`, one
//! shard group at a time. A heap is not stable, so the order of ties depends on all earlier rows. This module
//! performs the same heap operations over the series of all cores.
//!
//! The heap needs a series' next row as soon as its current row is popped, however much later the next row
//! is. The cores therefore send rows ahead of time order (lookahead rows). A core's stream starts with the
//! first row of every series, and each later row is sorted by the timestamp of the previous row in its
//! series. About one row per series is buffered.
//!
//! Ties are further ordered by the auxiliary columns, up to the first that is not a string.
//!
//! Auxiliary columns are the fields and tags that are selected outside any function call, such as `host` in
//! `SELECT max(v), host`.

use std::cell::Cell;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::rc::Rc;

use hashbrown::HashMap;
use tidemark_engine::data::Column;
use tidemark_engine::scan::gather::{RowRef, gather};
use tidemark_engine::scan::request::ScanChunk;
use tidemark_model::TimeRange;

use super::go_heap;
use crate::rows;

/// Maximum number of series for which InfluxDB's order is reproduced. Beyond it, buffering a row per series
/// is not worth the cost, and ties are ordered by series key.
pub(crate) const TIED_SERIES_MAX: u64 = 1000;

/// An output chunk ends at this many rows or bytes.
const CHUNK_ROWS: usize = 1024;
const CHUNK_BYTES: u64 = 512 << 10;

/// The parameters that determine the order of ties.
#[derive(Debug, Clone, Default)]
pub(crate) struct TieOrder {
    /// Columns compared on equal timestamps. The comparison stops at the first value that is not a string.
    pub tie_columns: Vec<usize>,
    /// The number of leading `tie_columns` that are tags, and so the same in all rows of a series.
    pub tag_count: usize,
    /// The time ranges of the shard groups, in ascending order.
    pub shard_group_ranges: Vec<TimeRange>,
    pub descending: bool,
    /// True if only the first two rows are needed, from which InfluxDB picks `first` or `last`.
    pub is_first_last: bool,
}

#[derive(Debug)]
struct RowChunk {
    /// The index that `take_rows` last gave to this chunk.
    index: Cell<usize>,
    /// The average size of a row.
    row_bytes: u64,
    /// The value of `TieMerger::sweeps` when the chunk arrived.
    sweep: u64,
    times: Vec<i64>,
    columns: Vec<Column>,
}

impl RowChunk {
    fn new(times: Vec<i64>, columns: Vec<Column>, sweep: u64) -> Self {
        let row_bytes = columns.iter().map(rows::column_bytes).sum::<u64>() / times.len().max(1) as u64;
        Self { index: Cell::new(0), row_bytes, sweep, times, columns }
    }
}

/// A reference to one row of a chunk.
#[derive(Debug, Clone)]
struct Row {
    /// The timestamp, bitwise inverted for descending queries so that it always ascends.
    time: i64,
    /// The index of the row's series in `TieMerger::series`.
    series: usize,
    chunk: Rc<RowChunk>,
    at: usize,
}

/// Stands for a row in the heap, so that most comparisons need not look at the row.
#[derive(Clone, Copy)]
struct HeapEntry {
    time: i64,
    /// The position of the series in the order of the first [`HeapRows::ranked_columns`] tie columns.
    rank: u32,
    /// An index into [`HeapRows::rows`].
    slot: u32,
}

/// The current row of each series of a shard group.
#[derive(Default)]
struct HeapRows {
    rows: Vec<Row>,
    /// The number of leading tie columns that are tags which all of these series have.
    ranked_columns: usize,
}

impl HeapRows {
    /// Returns the heap's entries, in the order of `rows`.
    fn new(rows: Vec<Row>, order: &TieOrder) -> (Self, Vec<HeapEntry>) {
        let is_complete = |column: &&usize| rows.iter().all(|row| text(row, **column).is_some());
        let ranked_columns = order.tie_columns.iter().take(order.tag_count).take_while(is_complete).count();
        let tags =
            |row| order.tie_columns[..ranked_columns].iter().map(|column| text(row, *column)).collect();
        let tags: Vec<Vec<_>> = rows.iter().map(tags).collect();
        let mut slots: Vec<usize> = (0..rows.len()).collect();
        slots.sort_unstable_by_key(|slot| &tags[*slot]);
        let mut entries: Vec<_> =
            rows.iter().zip(0..).map(|(row, slot)| HeapEntry { time: row.time, rank: 0, slot }).collect();
        for (slots, rank) in slots.chunk_by(|a, b| tags[*a] == tags[*b]).zip(0u32..) {
            slots.iter().for_each(|slot| entries[*slot].rank = if order.descending { !rank } else { rank });
        }
        (Self { rows, ranked_columns }, entries)
    }

    /// Returns whether `a` sorts strictly before `b`, by time and then by the tie columns.
    #[inline]
    fn precedes(&self, order: &TieOrder, a: &HeapEntry, b: &HeapEntry) -> bool {
        let key = |entry: &HeapEntry| i128::from(entry.time) << 64 | i128::from(entry.rank);
        if self.ranked_columns == order.tie_columns.len() || key(a) != key(b) {
            return key(a) < key(b);
        }
        self.precedes_by_text(order, &self.rows[a.slot as usize], &self.rows[b.slot as usize])
    }

    #[inline(never)]
    fn precedes_by_text(&self, order: &TieOrder, a: &Row, b: &Row) -> bool {
        for &column in &order.tie_columns[self.ranked_columns..] {
            let (Some(a), Some(b)) = (text(a, column), text(b, column)) else { return false };
            match a.cmp(b) {
                Ordering::Equal => {}
                Ordering::Less => return !order.descending,
                Ordering::Greater => return order.descending,
            }
        }
        false
    }
}

/// The read position in a core's current chunk.
struct ChunkCursor {
    chunk: Rc<RowChunk>,
    /// The index of each row's series in `TieMerger::series`.
    series: Vec<usize>,
    at: usize,
}

struct Series {
    key: Vec<u8>,
    /// The index of the core's stream that delivers the series.
    stream: usize,
    /// The `Row::time` of the last row received, or `i64::MIN` before the first. The stream sorts the series'
    /// next row by this timestamp.
    last_received: i64,
    /// A received row that is not yet in `heap` or `later_shard_groups`.
    next: Option<Row>,
}

/// Merges the rows of one tag set.
#[derive(Default)]
pub(crate) struct TieMerger {
    order: TieOrder,
    series: Vec<Series>,
    /// Series indexes by stream and key. A series may appear in several streams, one per shard group.
    series_indexes: HashMap<(usize, Vec<u8>), usize>,
    /// One cursor per stream, or `None` if its chunk is exhausted.
    cursors: Vec<Option<ChunkCursor>>,
    /// Whether each stream has no more rows for this tag set.
    ended: Vec<bool>,
    /// The next row of each series in the current shard group.
    heap: Vec<HeapEntry>,
    heap_rows: HeapRows,
    /// The index of the shard group of the heap's rows, in the query's direction.
    shard_group: usize,
    /// The first rows of later shard groups, keyed by the group's index in the query's direction.
    later_shard_groups: BTreeMap<usize, Vec<Row>>,
    /// True once the first row of every series has been received.
    has_begun: bool,
    /// Merged rows that `take_rows` has not yet returned.
    output: Vec<Row>,
    output_bytes: u64,
    /// The number of calls to `sweep`, and the bytes received since the last one.
    sweeps: u64,
    unswept_bytes: u64,
}

/// The action that the caller must take next.
#[derive(Debug, PartialEq)]
pub(crate) enum MergeStep {
    /// Supply this stream's next chunk with [`TieMerger::push_chunk`], or call [`TieMerger::end_stream`].
    NeedsChunk(usize),
    /// Call [`TieMerger::take_rows`], because the output chunk is full or the merge is complete.
    RowsReady,
}

impl TieMerger {
    pub(crate) fn new(order: TieOrder, streams: usize) -> Self {
        let cursors = (0..streams).map(|_| None).collect();
        Self { order, cursors, ended: vec![false; streams], ..Self::default() }
    }

    #[inline]
    pub(crate) fn is_first_last(&self) -> bool {
        self.order.is_first_last
    }

    /// Supplies a stream's next chunk for this tag set.
    pub(crate) fn push_chunk(&mut self, stream: usize, chunk: ScanChunk) {
        let ScanChunk::Rows { times, columns, series, series_keys, .. } = chunk else { return };
        let mut indexes = Vec::with_capacity(series_keys.len());
        for key in series_keys.iter().map(<[u8]>::to_vec) {
            let index = self.series_indexes.entry((stream, key)).or_insert_with_key(|(_, key)| {
                self.series.push(Series { key: key.clone(), stream, last_received: i64::MIN, next: None });
                self.series.len() - 1
            });
            indexes.push(*index);
        }
        let series: Vec<usize> = series.iter().map(|at| indexes[*at as usize]).collect();
        if self.unswept_bytes >= CHUNK_BYTES * self.cursors.len() as u64 {
            self.sweep();
        }
        let chunk = Rc::new(RowChunk::new(times, columns, self.sweeps));
        self.unswept_bytes += (chunk.row_bytes + 8) * chunk.times.len() as u64;
        self.cursors[stream] = Some(ChunkCursor { chunk, series, at: 0 });
    }

    /// Copies the buffered rows out of mostly unused chunks that arrived before the previous sweep.
    /// Otherwise, each sparse or finished series could keep a whole chunk in memory.
    fn sweep(&mut self) {
        let next = self.series.iter_mut().filter_map(|series| series.next.as_mut());
        let later = self.later_shard_groups.values_mut().flatten();
        for Row { chunk, at, .. } in self.heap_rows.rows.iter_mut().chain(next).chain(later) {
            if chunk.sweep < self.sweeps && 2 * Rc::strong_count(chunk) < chunk.times.len() {
                let columns = gather(&[chunk.columns.as_slice()], &[(0, *at as u32)]);
                *chunk = Rc::new(RowChunk::new(vec![chunk.times[*at]], columns, self.sweeps));
                *at = 0;
            }
        }
        self.sweeps += 1;
        self.unswept_bytes = 0;
    }

    /// Records that the stream has no more rows for this tag set.
    pub(crate) fn end_stream(&mut self, stream: usize) {
        self.ended[stream] = true;
    }

    /// Merges until an input chunk is needed or the output chunk is full.
    pub(crate) fn step(&mut self) -> MergeStep {
        if !self.has_begun {
            for stream in 0..self.cursors.len() {
                if !self.receive(stream, i64::MIN) {
                    return MergeStep::NeedsChunk(stream);
                }
            }
            self.has_begun = true;
            if self.order.is_first_last {
                self.begin_shard_group();
                let first = go_heap::pop(&mut self.heap, &|a, b| self.heap_rows.precedes(&self.order, a, b));
                // The same series' next row has a different timestamp, so it cannot come between tied rows.
                let entries = first.iter().chain(self.heap.first());
                self.output.extend(entries.map(|entry| self.heap_rows.rows[entry.slot as usize].clone()));
            }
        }
        while !self.order.is_first_last && self.output.len() < CHUNK_ROWS && self.output_bytes < CHUNK_BYTES {
            if self.heap.is_empty() && !self.begin_shard_group() {
                break;
            }
            let entry = self.heap[0];
            let Row { time, series, .. } = self.heap_rows.rows[entry.slot as usize];
            // The series' next row must be known before this one is popped.
            let stream = self.series[series].stream;
            if !self.receive(stream, time) {
                return MergeStep::NeedsChunk(stream);
            }
            go_heap::pop(&mut self.heap, &|a, b| self.heap_rows.precedes(&self.order, a, b));
            let row = &mut self.heap_rows.rows[entry.slot as usize];
            self.output.push(row.clone());
            self.output_bytes += row.chunk.row_bytes;
            let Some(next) = self.series[series].next.take() else { continue };
            match shard_group_index(&self.order, &next) {
                group if group == self.shard_group => {
                    let entry = HeapEntry { time: next.time, ..entry };
                    *row = next;
                    go_heap::push(&mut self.heap, entry, &|a, b| self.heap_rows.precedes(&self.order, a, b));
                }
                group => self.later_shard_groups.entry(group).or_default().push(next),
            }
        }
        MergeStep::RowsReady
    }

    /// Takes the rows merged since the last call, or returns `None` if there are none.
    pub(crate) fn take_rows(&mut self) -> Option<(Vec<i64>, Vec<Column>)> {
        if self.output.is_empty() {
            return None;
        }
        self.output_bytes = 0;
        let mut chunks: Vec<&RowChunk> = Vec::new();
        let mut order: Vec<RowRef> = Vec::with_capacity(self.output.len());
        for Row { chunk, at, .. } in &self.output {
            if !chunks.get(chunk.index.get()).is_some_and(|other| std::ptr::eq(*other, &**chunk)) {
                chunk.index.set(chunks.len());
                chunks.push(chunk);
            }
            order.push((chunk.index.get() as u32, *at as u32));
        }
        let chunks: Vec<&[Column]> = chunks.iter().map(|chunk| chunk.columns.as_slice()).collect();
        let columns = gather(&chunks, &order);
        Some((self.output.drain(..).map(|row| row.chunk.times[row.at]).collect(), columns))
    }

    /// Consumes lookahead rows from the stream until it reaches a row whose predecessor in the same series is
    /// later than `time`. Afterwards, every row of this stream up to `time` has its successor buffered.
    /// Returns `false` if the stream's next chunk is needed first.
    fn receive(&mut self, stream: usize, time: i64) -> bool {
        loop {
            let Some(cursor) = &mut self.cursors[stream] else { return self.ended[stream] };
            while let Some(&index) = cursor.series.get(cursor.at) {
                let series = &mut self.series[index];
                if series.last_received > time {
                    return true;
                }
                let at = cursor.at;
                let row_time = cursor.chunk.times[at];
                let row_time = if self.order.descending { !row_time } else { row_time };
                let row = Row { time: row_time, series: index, chunk: cursor.chunk.clone(), at };
                cursor.at += 1;
                if std::mem::replace(&mut series.last_received, row_time) == i64::MIN {
                    let group = shard_group_index(&self.order, &row);
                    self.later_shard_groups.entry(group).or_default().push(row);
                } else {
                    series.next = Some(row);
                }
            }
            self.cursors[stream] = None;
        }
    }

    /// Builds the heap from the first rows of the next shard group. Returns `false` if there is none.
    fn begin_shard_group(&mut self) -> bool {
        let Some((group, mut rows)) = self.later_shard_groups.pop_first() else { return false };
        self.shard_group = group;
        rows.sort_by(|a, b| {
            let by_key = self.series[a.series].key.cmp(&self.series[b.series].key);
            if self.order.descending { by_key.reverse() } else { by_key }
        });
        (self.heap_rows, self.heap) = HeapRows::new(rows, &self.order);
        go_heap::init(&mut self.heap, &|a, b| self.heap_rows.precedes(&self.order, a, b));
        true
    }
}

/// Returns the index of a row's shard group in the query's direction.
#[inline]
fn shard_group_index(order: &TieOrder, row: &Row) -> usize {
    let time = row.chunk.times[row.at];
    let at = order.shard_group_ranges.partition_point(|range| range.end <= time);
    if order.descending { order.shard_group_ranges.len() - at } else { at }
}

#[inline]
fn text(row: &Row, column: usize) -> Option<&[u8]> {
    rows::text(row.chunk.columns.get(column)?, row.at)
}

#[cfg(test)]
mod tests {
    use tidemark_engine::scan::request::{Groups, ScanGroup};
    use tidemark_model::Value;

    use super::*;

    fn default_order(descending: bool) -> TieOrder {
        TieOrder {
            tie_columns: Vec::new(),
            tag_count: 0,
            shard_group_ranges: vec![TimeRange::ALL],
            descending,
            is_first_last: false,
        }
    }

    /// Merges `(key, times)` series from one core and returns the series key of each output row.
    fn merged(series: &[(&str, &[i64])], descending: bool) -> Vec<String> {
        merged_by(series, &[], default_order(descending))
    }

    /// Merges like [`merged`], with an extra string column for each entry of `texts`.
    fn merged_by(series: &[(&str, &[i64])], texts: &[&[Option<&str>]], order: TieOrder) -> Vec<String> {
        let descending = order.descending;
        let mut sent: Vec<(i64, usize, i64)> = Vec::new();
        for (index, (_, times)) in series.iter().enumerate() {
            let mut before = i64::MIN;
            for &time in *times {
                sent.push((before, index, time));
                before = if descending { !time } else { time };
            }
        }
        sent.sort_by_key(|(before, index, _)| (*before, *index));
        let mut numbers = Column::empty(tidemark_model::FieldType::Integer);
        sent.iter().for_each(|(_, index, _)| numbers.push(Some(&Value::Integer(*index as i64))));
        let mut columns = vec![numbers];
        for texts in texts {
            let mut column = Column::empty(tidemark_model::FieldType::String);
            let text = |index: usize| texts[index].map(|text| Value::String(text.into()));
            sent.iter().for_each(|(_, index, _)| column.push(text(*index).as_ref()));
            columns.push(column);
        }
        let mut ties = TieMerger::new(order, 1);
        let chunk = ScanChunk::Rows {
            groups: Groups::one(&ScanGroup { values: Vec::new() }, sent.len()),
            times: sent.iter().map(|row| row.2).collect(),
            columns,
            series: sent.iter().map(|row| row.1 as u32).collect(),
            series_keys: series.iter().map(|(key, _)| key.as_bytes().to_vec()).collect(),
        };
        assert_eq!(ties.step(), MergeStep::NeedsChunk(0));
        ties.push_chunk(0, chunk);
        let (mut all_times, mut output) = (Vec::new(), Vec::new());
        loop {
            while ties.step() == MergeStep::NeedsChunk(0) {
                ties.end_stream(0);
            }
            let Some((times, columns)) = ties.take_rows() else { break };
            assert!(times.len() <= CHUNK_ROWS, "chunk has too many rows: {}", times.len());
            all_times.extend(times);
            output.extend((0..columns[0].len()).map(|row| match columns[0].get(row) {
                Some(Value::Integer(index)) => series[index as usize].0.to_owned(),
                _ => String::new(),
            }));
        }
        assert!(all_times.windows(2).all(|pair| if descending {
            pair[0] >= pair[1]
        } else {
            pair[0] <= pair[1]
        }));
        assert_eq!(all_times.len(), series.iter().map(|entry| entry.1.len()).sum::<usize>());
        output
    }

    /// Returns each series with only the timestamps that satisfy `predicate`.
    fn filter_times<'a>(
        series: &[(&'a str, Vec<i64>)],
        predicate: impl Fn(i64) -> bool,
    ) -> Vec<(&'a str, Vec<i64>)> {
        let times = |times: &Vec<i64>| times.iter().copied().filter(|time| predicate(*time)).collect();
        series.iter().map(|(key, series_times)| (*key, times(series_times))).collect()
    }

    fn order_of(series: &[(&str, Vec<i64>)], order: TieOrder) -> String {
        let series: Vec<(&str, &[i64])> =
            series.iter().map(|(key, times)| (*key, times.as_slice())).collect();
        merged_by(&series, &[], order).concat()
    }

    #[test]
    fn each_shard_group_has_its_own_heap() {
        for descending in [false, true] {
            let times = |times: &[i64]| match descending {
                false => times.to_vec(),
                true => times.iter().rev().copied().collect(),
            };
            // The second group begins at 10, where some series have a row.
            let series = [
                ("a", times(&[1, 2, 9, 10, 11, 12])),
                ("b", times(&[2, 9, 10, 12])),
                ("c", times(&[1, 2, 9, 11, 12])),
                ("d", times(&[2, 10, 11, 12])),
                ("e", times(&[11, 12])),
            ];
            let shard_group_ranges = vec![TimeRange::new(0, 10), TimeRange::new(10, 20)];
            let two_groups = order_of(&series, TieOrder { shard_group_ranges, ..default_order(descending) });
            let single_group = |predicate: &dyn Fn(i64) -> bool| {
                order_of(&filter_times(&series, predicate), default_order(descending))
            };
            let (early, late) = (single_group(&|time| time < 10), single_group(&|time| time >= 10));
            let expected = if descending { format!("{late}{early}") } else { format!("{early}{late}") };
            assert_eq!(two_groups, expected);
            assert_ne!(
                two_groups,
                order_of(&series, default_order(descending)),
                "the test data must distinguish one heap from two"
            );
        }
    }

    #[test]
    fn string_columns_break_ties_until_the_first_null() {
        let series: [(&str, &[i64]); 4] = [("a", &[1]), ("b", &[1]), ("c", &[1]), ("d", &[1])];
        let by = |texts: &[&[Option<&str>]], descending| {
            let columns = (1..=texts.len()).collect();
            merged_by(&series, texts, TieOrder { tie_columns: columns, ..default_order(descending) }).concat()
        };
        let (falling, same) = ([Some("4"), Some("3"), Some("2"), Some("1")], [Some("x"); 4]);
        assert_eq!(by(&[&falling], false), "dcba");
        assert_eq!(by(&[&falling], true), "abcd");
        assert_eq!(by(&[&same, &falling], false), "dcba", "the next column breaks the tie");
        let heap_order = by(&[], false);
        assert_eq!(by(&[&[None; 4], &falling], false), heap_order);
        assert_ne!(heap_order, "dcba");
    }

    #[test]
    fn large_output_is_split_into_chunks() {
        let times: Vec<i64> = (0..1_500).collect();
        let order = merged(&[("a", &times), ("b", &times)], false).concat();
        assert_eq!(order.matches('a').count(), 1_500);
    }

    /// Recorded from influxd 1.6.7.
    #[test]
    fn tie_order_matches_influxdb() {
        let ascending_times: &[i64] = &[1, 2, 3];
        let aligned =
            [("a", ascending_times), ("b", ascending_times), ("c", ascending_times), ("d", ascending_times)];
        assert_eq!(merged(&aligned, false).concat(), "adbcbcadadcb");
        let descending_times: &[i64] = &[3, 2, 1];
        let aligned = [
            ("a", descending_times),
            ("b", descending_times),
            ("c", descending_times),
            ("d", descending_times),
        ];
        assert_eq!(merged(&aligned, true).concat(), "dacbcbdadabc");
        let mixed: [(&str, &[i64]); 4] =
            [("a", &[1, 2, 5]), ("b", &[2, 3, 5]), ("c", &[1, 2, 3, 5]), ("d", &[2, 5])];
        assert_eq!(merged(&mixed, false).concat(), "acacbdbcbcad");
    }
}
