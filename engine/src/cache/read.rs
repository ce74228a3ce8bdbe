//! Reads the cached rows of a series, either in one call or incrementally. An incremental read runs in
//! *steps*, each short enough that the caller can yield to other tasks in between.
//!
//! The cache stores a series' rows in a linked list of *chunks*. The first chunks are *short*. Later, *long*
//! chunks have a header with their *span* (minimum and maximum timestamp), so reads can skip them.
//!
//! A row's *row layout* is its measurement plus the ordered list of its fields. Its *version* is the (HLC
//! timestamp, node ID) of the write. If the cache tracks versions, then of two rows with the same timestamp,
//! the one with the higher version wins.

use super::encoding::{le_i64, le_u32, read_span};
use super::late::ReorderBuffer;
use super::out_of_order::{OutOfOrderRows, RowLocation};
use super::transposed::{InputOrder, RowBuffer, Transposer};
use super::{
    CHUNK_HEADER_BYTES, Cache, LONG_CHUNK_FLAG, LONG_HEADER_BYTES, PAGE_BITS, PAGE_BYTES, READ_AHEAD_BYTES,
    RowList,
};
use crate::index::active::{ActiveIndex, RowLayoutPosition, SeriesIndex};
use crate::model::varint::{take_varints, unzigzag};
use crate::model::{Rows, TimeRange, Version};
use crate::prefetch::prefetch;

/// Initial row capacity when a read covers only part of the cache's time range.
const PARTIAL_READ_CAPACITY: usize = 256;

/// Minimum row count used to compute `limit_end_time`, because queries often need more than one.
const FIRST_ROWS_MIN: usize = 16;
/// `limit_end_time` returns a cutoff only if the series has this many times more rows than are requested.
const CUTOFF_THRESHOLD_FACTOR: usize = 4;

/// Rows decoded between chances to yield. Takes about 50 µs with ten fields.
const READ_ROWS_PER_STEP: usize = 1_000;

/// Number of out-of-order rows whose timestamps and locations are collected per step, in preparation for
/// sorting. Takes about 50 µs.
const LOCATE_ROWS_PER_STEP: usize = 5_000;

/// Estimated nanoseconds to decode one value into its column.
const DECODE_NS_PER_VALUE: u64 = 6;

/// Estimated nanoseconds to locate one out-of-order row.
const LOCATE_NS_PER_ROW: u64 = 15;

/// Estimated nanoseconds per value to move a decoded row into order and deduplicate it.
const REORDER_NS_PER_VALUE: u64 = 10;

/// Maximum number of out-of-order rows to read in one pass through a `ReorderBuffer`.
const REORDER_ROWS_MAX: usize = READ_ROWS_PER_STEP;

/// Maximum number of out-of-order rows to read and sort without yielding. Takes about 0.5 ms with ten fields.
const BLOCKING_SORT_ROWS_MAX: usize = 2_048;

/// The time range and fields to read from a series. `None` selects all times or all fields.
#[derive(Debug, Clone, Copy)]
pub struct ReadSelection<'a> {
    pub time: Option<TimeRange>,
    pub fields: Option<&'a [Vec<u8>]>,
    /// Requests version columns if the cache tracks versions. They may be returned even if this is false.
    pub with_versions: bool,
}

impl<'a> ReadSelection<'a> {
    pub const ALL: ReadSelection<'static> = ReadSelection { time: None, fields: None, with_versions: false };

    /// Selects the rows within `time`, without requesting versions.
    pub(crate) fn new(time: TimeRange, fields: Option<&'a [Vec<u8>]>) -> Self {
        Self { time: Some(time), fields, with_versions: false }
    }

    fn contains(&self, time: i64) -> bool {
        self.time.is_none_or(|span| span.contains(time))
    }
}

/// The state of an incremental read of a row list. Rows deleted after the read began are still returned.
#[derive(Debug, Clone, Copy)]
pub struct RowCursor {
    /// A copy of the header of the series' row list from when the read began.
    list: RowList,
    /// The next chunk, if there is one.
    next_chunk: Option<u32>,
    delta_state: DeltaState,
    /// Whether all rows are located and sorted before their values are decoded.
    sorts_first: bool,
    /// Set once a duplicate timestamp is found. Versions are slow to read and are only needed in that case.
    needs_versions: bool,
    /// When `sorts_first` is set, the number of rows located and how many of those are not yet decoded.
    located_rows: u32,
    unread_rows: u32,
    /// Estimated CPU time spent so far on sorting and deduplication.
    sorting_ns: u64,
    /// Estimated CPU time spent so far on decoding values.
    reading_ns: u64,
    /// The total time that `take_spent_ns` has already returned.
    reported_ns: u64,
}

impl RowCursor {
    /// Returns whether all rows have been read. They are then sorted by timestamp and deduplicated.
    pub fn is_at_end(&self) -> bool {
        self.next_chunk.is_none() && self.unread_rows == 0
    }

    /// Returns the estimated nanoseconds of work done since the previous call.
    pub(crate) fn take_spent_ns(&mut self) -> u64 {
        let spent = self.reading_ns + self.reorder_ns();
        spent - std::mem::replace(&mut self.reported_ns, spent)
    }

    /// Returns the estimated extra nanoseconds spent locating, sorting and deduplicating out-of-order rows.
    pub(crate) fn reorder_ns(&self) -> u64 {
        LOCATE_NS_PER_ROW * u64::from(self.located_rows) + self.sorting_ns
    }
}

/// State of the delta-of-delta timestamp decoder.
#[derive(Debug, Clone, Copy)]
struct DeltaState {
    time: i64,
    delta: i64,
    is_first_row: bool,
}

/// The decoded header of a long chunk.
pub(super) struct LongHeader {
    /// Address of the previous chunk, or 0 if there is none.
    pub previous_chunk: u32,
    /// Maximum timestamp in all earlier chunks.
    pub time_max_before: i64,
    /// Minimum and maximum timestamp, if the chunk is full.
    pub span: Option<(i64, i64)>,
}

/// A view of one chunk of a row list.
struct Chunk<'a> {
    rows: &'a [u8],
    next: Option<u32>,
    is_long: bool,
    /// Minimum and maximum timestamp, if this is a full long chunk.
    span: Option<(i64, i64)>,
}

impl Chunk<'_> {
    /// Returns whether the chunk may contain rows within `time`.
    fn may_overlap(&self, time: TimeRange) -> bool {
        self.span.is_none_or(|(min, max)| min < time.end && max >= time.start)
    }
}

impl Cache {
    /// Returns the selected rows of a series, sorted by timestamp and deduplicated, or `None` if there are
    /// none. Rows that have none of the selected fields are included.
    pub fn read(
        &self,
        index: &ActiveIndex,
        position: SeriesIndex,
        selection: ReadSelection<'_>,
    ) -> Option<Rows> {
        let count = self.row_count(position);
        if count == 0 {
            return None;
        }
        let (list, time) = (self.lists[position], selection.time.unwrap_or(TimeRange::ALL));
        let rows = Transposer::new(index.layouts(), selection.fields, self.read_capacity(count, time));
        let (mut rows, mut matching_rows) = (rows.with_versions(self.versions_for_read(selection, false)), 0);
        // Filter by time first, because decoding the values is most of the cost.
        self.for_each_row(list, Some(time), |layout, timestamp, values| {
            if time.contains(timestamp) {
                rows.push(layout, timestamp, values);
                matching_rows += 1;
            }
        });
        let mut rows = rows.finish();
        if list.is_out_of_order() {
            rows.sort_and_deduplicate();
            if rows.len() < matching_rows && self.tracks_versions && !selection.with_versions {
                return self.read(index, position, ReadSelection { with_versions: true, ..selection });
            }
        }
        (!rows.is_empty()).then_some(rows)
    }

    /// Returns the table that maps the number of the write batch that added a row to the row's version, or
    /// `None` if this read does not need versions.
    fn versions_for_read(&self, selection: ReadSelection<'_>, needs_versions: bool) -> Option<&[Version]> {
        let is_needed = self.tracks_versions && (selection.with_versions || needs_versions);
        is_needed.then_some(self.batch_versions.as_slice())
    }

    /// Returns a cursor at the first row, with `needs_versions` set so that the repeated read includes
    /// versions. Preserves the cost counters.
    fn restart_cursor(&self, cursor: &RowCursor) -> RowCursor {
        let RowCursor { sorting_ns, reading_ns, reported_ns, .. } = *cursor;
        RowCursor { needs_versions: true, sorting_ns, reading_ns, reported_ns, ..self.cursor(cursor.list) }
    }

    /// Returns the row capacity to reserve when reading `time` from a list of `count` rows.
    fn read_capacity(&self, count: usize, time: TimeRange) -> usize {
        let span = self.time_range();
        let covers_all_rows = time.start <= span.start && span.end <= time.end;
        if covers_all_rows { count } else { count.min(PARTIAL_READ_CAPACITY) }
    }

    /// Returns a timestamp such that at least `rows` rows within `time` are at or before it. A query with a
    /// `LIMIT` can stop reading there. Returns `None` if too few rows match, or if the series is short enough
    /// to read in full.
    pub(crate) fn limit_end_time(&self, position: SeriesIndex, time: TimeRange, rows: usize) -> Option<i64> {
        let rows = rows.max(FIRST_ROWS_MIN);
        if self.row_count(position) / CUTOFF_THRESHOLD_FACTOR <= rows {
            return None;
        }
        let (mut cursor, mut count, mut cutoff) = (self.cursor(self.lists[position]), 0, i64::MIN);
        while count < rows
            && self.read_chunk(&mut cursor, Some(time), |_, timestamp, _| {
                if count < rows && time.contains(timestamp) {
                    count += 1;
                    cutoff = cutoff.max(timestamp);
                }
            })
        {}
        (count == rows).then_some(cutoff)
    }

    /// Returns whether a series is out of order and too long to sort in a single [`read`](Self::read).
    pub(crate) fn needs_incremental_sort(&self, position: SeriesIndex) -> bool {
        let list = self.lists.get(position);
        list.is_some_and(|list| list.is_out_of_order() && list.rows() > BLOCKING_SORT_ROWS_MAX)
    }

    /// Prefetches the header of a series' row list.
    #[inline]
    pub(crate) fn prefetch_list(&self, position: SeriesIndex) {
        self.lists.prefetch(position);
    }

    /// Prefetches the first and last chunks of a series. Call [`prefetch_list`](Self::prefetch_list) first.
    #[inline]
    pub(crate) fn prefetch_rows(&self, position: SeriesIndex) {
        let Some(list) = self.lists.get(position) else { return };
        for address in [list.head, list.tail, list.tail + 64] {
            if let Some(page) = self.pages.get((address >> PAGE_BITS) as usize) {
                prefetch(page, address as usize & (PAGE_BYTES - 1));
            }
        }
    }

    /// Starts an incremental read into `buffer`, replacing its contents. Returns `None` if the series has no
    /// rows.
    pub fn begin_reading(
        &self,
        index: &ActiveIndex,
        position: SeriesIndex,
        selection: ReadSelection<'_>,
        buffer: &mut RowBuffer,
    ) -> Option<RowCursor> {
        let count = self.row_count(position);
        if count == 0 {
            return None;
        }
        let capacity = selection.time.map_or(count, |time| self.read_capacity(count, time));
        buffer.begin(capacity);
        let mut cursor = self.cursor(self.lists[position]);
        if cursor.list.is_out_of_order() && count <= REORDER_ROWS_MAX {
            if self.try_read_nearly_sorted(index, &mut cursor, selection, buffer) {
                return Some(cursor);
            }
            cursor = RowCursor { needs_versions: cursor.needs_versions, ..self.cursor(cursor.list) };
            buffer.begin(capacity);
        }
        self.read_step(index, &mut cursor, selection, buffer);
        Some(cursor)
    }

    /// Performs one bounded step of an incremental read.
    ///
    /// Rows that arrived late are moved into timestamp order within the buffer. The read restarts if that
    /// would move too many rows, or if it finds the first overwrite and needs versions to resolve it.
    pub fn read_step(
        &self,
        index: &ActiveIndex,
        cursor: &mut RowCursor,
        selection: ReadSelection<'_>,
        buffer: &mut RowBuffer,
    ) {
        if cursor.sorts_first {
            return self.read_out_of_order_step(index, cursor, selection, buffer);
        }
        let is_ordered = !cursor.list.is_out_of_order();
        let order = if is_ordered { InputOrder::ByTime } else { InputOrder::Unsorted };
        let batch_versions = self.versions_for_read(selection, cursor.needs_versions);
        let mut rows = buffer.resume(index.layouts(), selection.fields, order).with_versions(batch_versions);
        // Count input rows, because duplicates take time even though they add no output rows.
        let (rows_before, mut count) = (rows.len(), 0);
        while count < READ_ROWS_PER_STEP
            && self.read_chunk(cursor, selection.time, |layout, time, values| {
                if selection.contains(time) {
                    rows.push(layout, time, values);
                    count += 1;
                }
            })
        {}
        let values = (count * (rows.layout_field_count() + 1)) as u64;
        cursor.reading_ns += DECODE_NS_PER_VALUE * values;
        let no_rows_dropped = buffer.finish_step(rows);
        if is_ordered {
            return;
        }
        cursor.sorting_ns += REORDER_NS_PER_VALUE * values;
        let first_moved_row = if no_rows_dropped { buffer.rows.sort_appended(rows_before) } else { None };
        let Some(first) = first_moved_row else {
            *cursor = RowCursor { sorts_first: true, ..self.restart_cursor(cursor) };
            return buffer.restart_out_of_order(cursor.list.rows());
        };
        buffer.rows.deduplicate_from(first.saturating_sub(1));
        if buffer.rows.len() < rows_before + count && self.tracks_versions && batch_versions.is_none() {
            *cursor = self.restart_cursor(cursor);
            buffer.restart();
        }
    }

    /// Tries to read all rows in one pass through a `ReorderBuffer`. Returns false, leaving partial and
    /// unsorted output, if a row is too late or an overwrite must be resolved by version.
    fn try_read_nearly_sorted(
        &self,
        index: &ActiveIndex,
        cursor: &mut RowCursor,
        selection: ReadSelection<'_>,
        buffer: &mut RowBuffer,
    ) -> bool {
        let batch_versions = self.versions_for_read(selection, cursor.needs_versions);
        let mut rows = buffer
            .resume(index.layouts(), selection.fields, InputOrder::ByTime)
            .with_versions(batch_versions);
        let (mut reorder, mut is_sorted) = (ReorderBuffer::new(), true);
        while is_sorted
            && self.read_chunk(cursor, selection.time, |layout, time, values| {
                if selection.contains(time) {
                    is_sorted &= reorder.push((time, layout, values), |(time, layout, values)| {
                        rows.push(layout, time, values);
                    });
                }
            })
        {}
        reorder.finish(|(time, layout, values)| rows.push(layout, time, values));
        cursor.reading_ns +=
            DECODE_NS_PER_VALUE * (cursor.list.rows() * (rows.layout_field_count() + 1)) as u64;
        cursor.needs_versions = self.tracks_versions && rows.has_merged();
        buffer.finish_step(rows);
        is_sorted && !cursor.needs_versions
    }

    /// Implements [`read_step`](Self::read_step) for rows in arbitrary order. Locates and sorts all rows
    /// before decoding them, because reordering decoded columns would cost several times as much.
    fn read_out_of_order_step(
        &self,
        index: &ActiveIndex,
        cursor: &mut RowCursor,
        selection: ReadSelection<'_>,
        buffer: &mut RowBuffer,
    ) {
        if cursor.next_chunk.is_some() {
            let until = cursor.located_rows as usize + LOCATE_ROWS_PER_STEP;
            while cursor.next_chunk.is_some() && (cursor.located_rows as usize) < until {
                self.locate_chunk_rows(cursor, selection, &mut buffer.out_of_order);
            }
            if cursor.next_chunk.is_some() {
                return;
            }
            cursor.unread_rows = cursor.located_rows;
        }
        if !buffer.out_of_order.is_sorted() {
            cursor.sorting_ns += buffer.out_of_order.sort_step();
            if !buffer.out_of_order.is_sorted() {
                return;
            }
        }
        let batch_versions = self.versions_for_read(selection, cursor.needs_versions);
        let mut rows = buffer
            .resume(index.layouts(), selection.fields, InputOrder::ByTime)
            .with_versions(batch_versions);
        let from = (cursor.located_rows - cursor.unread_rows) as usize;
        let step = (cursor.unread_rows as usize).min(READ_ROWS_PER_STEP);
        for (time, location) in buffer.out_of_order.sorted_range(from..from + step) {
            let values = &self.chunk(location.chunk)[location.start as usize..][..location.length as usize];
            rows.push(location.layout, time, values);
        }
        cursor.unread_rows -= step as u32;
        cursor.reading_ns += DECODE_NS_PER_VALUE * (step * (rows.layout_field_count() + 1)) as u64;
        buffer.finish_step(rows);
    }

    /// Records the locations of the rows in the cursor's next chunk.
    fn locate_chunk_rows(
        &self,
        cursor: &mut RowCursor,
        selection: ReadSelection<'_>,
        out_of_order: &mut OutOfOrderRows,
    ) {
        let Some(address) = cursor.next_chunk else { return };
        let chunk = self.chunk_view(&cursor.list, address);
        cursor.next_chunk = chunk.next;
        if chunk.is_long {
            cursor.delta_state = self.initial_delta_state();
        }
        let header_len = if chunk.is_long { LONG_HEADER_BYTES } else { CHUNK_HEADER_BYTES };
        let end = header_len + chunk.rows.len();
        let mut rows =
            if selection.time.is_none_or(|time| chunk.may_overlap(time)) { chunk.rows } else { &[] };
        while !rows.is_empty() {
            let (layout, time, values) = next_row(&mut rows, &mut cursor.delta_state);
            if !selection.contains(time) {
                continue;
            }
            let start = (end - rows.len() - values.len()) as u32;
            out_of_order
                .push(time, RowLocation { layout, chunk: address, start, length: values.len() as u32 });
            cursor.located_rows += 1;
        }
    }

    /// Calls `row` for each row of a list in arrival order. Rows outside `time`, if given, may be skipped.
    #[inline]
    pub(super) fn for_each_row<'a>(
        &'a self,
        list: RowList,
        time: Option<TimeRange>,
        mut row: impl FnMut(RowLayoutPosition, i64, &'a [u8]),
    ) {
        let mut cursor = self.cursor(list);
        while self.read_chunk(&mut cursor, time, &mut row) {}
    }

    /// Reads from the cursor's chunk through the chunk at address `last`. Rows outside `time` may be skipped.
    pub(super) fn read_through<'a>(
        &'a self,
        mut cursor: RowCursor,
        last: u32,
        time: TimeRange,
        mut row: impl FnMut(RowLayoutPosition, i64, &'a [u8]),
    ) {
        loop {
            let at = cursor.next_chunk;
            if !self.read_chunk(&mut cursor, Some(time), &mut row) || at == Some(last) {
                return;
            }
        }
    }

    /// Returns a cursor at a long chunk and the chunk's header, or `None` for a short chunk.
    pub(super) fn long_chunk(&self, list: RowList, address: u32) -> Option<(RowCursor, LongHeader)> {
        let bytes = self.chunk(address);
        if le_u32(bytes, 4) & LONG_CHUNK_FLAG == 0 {
            return None;
        }
        let cursor = RowCursor { next_chunk: Some(address), ..self.cursor(list) };
        let span = (address != list.tail).then(|| read_span(bytes));
        Some((
            cursor,
            LongHeader { previous_chunk: le_u32(bytes, 8), time_max_before: le_i64(bytes, 16), span },
        ))
    }

    /// Returns the row layout and values of the most recently appended row.
    pub(super) fn last_row(&self, list: &RowList) -> (RowLayoutPosition, &[u8]) {
        let mut row = &self.chunk(list.tail)[list.last_row as usize..list.tail_used as usize];
        let (layout, _, values) = next_row(&mut row, &mut self.initial_delta_state());
        (layout, values)
    }

    /// Returns the maximum timestamp of a list, or `i64::MIN` if it is empty. `tail` is the list's
    /// [`tail_span`](Self::tail_span).
    pub(super) fn list_time_max(&self, list: &RowList, tail: Option<(i64, i64)>) -> i64 {
        if !list.is_out_of_order() {
            return if list.rows() == 0 { i64::MIN } else { list.last_time };
        }
        match (tail, self.long_chunk(*list, list.tail)) {
            (Some((_, max)), Some((_, header))) => max.max(header.time_max_before),
            _ => {
                let mut time_max = i64::MIN;
                self.for_each_row(*list, None, |_, time, _| time_max = time_max.max(time));
                time_max
            }
        }
    }

    pub(super) fn cursor(&self, list: RowList) -> RowCursor {
        let address = (list.rows() > 0).then_some(list.head);
        RowCursor {
            list,
            next_chunk: address,
            delta_state: self.initial_delta_state(),
            sorts_first: false,
            needs_versions: false,
            located_rows: 0,
            unread_rows: 0,
            sorting_ns: 0,
            reading_ns: 0,
            reported_ns: 0,
        }
    }

    fn initial_delta_state(&self) -> DeltaState {
        DeltaState { time: self.base_time, delta: 0, is_first_row: true }
    }

    /// Reads the next chunk, or skips it if it is outside `time`. Returns false if no chunk that could match
    /// remains.
    #[inline]
    pub(super) fn read_chunk<'a>(
        &'a self,
        cursor: &mut RowCursor,
        time: Option<TimeRange>,
        row: impl FnMut(RowLayoutPosition, i64, &'a [u8]),
    ) -> bool {
        let Some(address) = cursor.next_chunk else { return false };
        let chunk = self.chunk_view(&cursor.list, address);
        if let (Some(time), Some((min, _))) = (time, chunk.span)
            && min >= time.end
            && !cursor.list.is_out_of_order()
        {
            cursor.next_chunk = None;
            return false;
        }
        cursor.next_chunk = chunk.next;
        if chunk.is_long {
            cursor.delta_state = self.initial_delta_state();
        }
        if time.is_none_or(|time| chunk.may_overlap(time)) {
            decode_rows(chunk.rows, &mut cursor.delta_state, row);
        }
        true
    }

    fn chunk_view(&self, list: &RowList, address: u32) -> Chunk<'_> {
        let bytes = self.chunk(address);
        let used = le_u32(bytes, 4);
        let is_long = used & LONG_CHUNK_FLAG != 0;
        let is_tail = address == list.tail;
        let end = if is_tail { list.tail_used } else { used & !LONG_CHUNK_FLAG } as usize;
        let start = if is_long { LONG_HEADER_BYTES } else { CHUNK_HEADER_BYTES };
        Chunk {
            rows: &bytes[start..end],
            next: (!is_tail).then(|| le_u32(bytes, 0)),
            is_long,
            span: (is_long && !is_tail).then(|| read_span(bytes)),
        }
    }

    /// Returns the minimum and maximum timestamp in the list's tail chunk, or `None` if the tail is a short
    /// chunk.
    pub(super) fn tail_span(&self, list: &RowList) -> Option<(i64, i64)> {
        if !list.has_long_tail() {
            return None;
        }
        let mut rows = self.chunk_view(list, list.tail).rows;
        let first = next_row(&mut rows, &mut self.initial_delta_state()).1;
        let (min, max) = read_span(self.chunk(list.tail));
        Some((min.min(first), max.max(list.last_time)))
    }
}

#[inline]
fn decode_rows<'a>(
    mut rows: &'a [u8],
    state: &mut DeltaState,
    mut row: impl FnMut(RowLayoutPosition, i64, &'a [u8]),
) {
    while !rows.is_empty() {
        prefetch(rows, READ_AHEAD_BYTES);
        let (layout, time, values) = next_row(&mut rows, state);
        row(layout, time, values);
    }
}

#[inline]
fn next_row<'a>(rows: &mut &'a [u8], state: &mut DeltaState) -> (RowLayoutPosition, i64, &'a [u8]) {
    let [layout, delta_of_delta, length] = take_varints(rows).expect("BUG: truncated row in the cache");
    state.delta = state.delta.wrapping_add(unzigzag(delta_of_delta));
    state.time = state.time.wrapping_add(state.delta);
    if state.is_first_row {
        state.delta = 0;
        state.is_first_row = false;
    }
    let (values, rest) = rows.split_at(length as usize);
    *rows = rest;
    ((layout - 1) as RowLayoutPosition, state.time, values)
}
