//! Reads the cached rows of a series, either in one call or incrementally.

use super::late::Late;
use super::out_of_order::{Place, Scattered};
use super::transposed::{Order, ReusedRows, Transposed};
use super::{
    CHUNK_HEADER_BYTES, Cache, LONG, LONG_HEADER_BYTES, PAGE_BITS, PAGE_BYTES, RowList, le_i64, le_u32,
    span_of,
};
use crate::index::active::{ActiveIndex, SeriesPosition, ShapePosition};
use crate::model::varint::{take_varints, unzigzag};
use crate::model::{Rows, TimeRange, Version};
use crate::prefetch::prefetch;

/// Initial row capacity when a read covers only part of the cache's time range.
const ROWS_OF_A_PART: usize = 256;

/// A read of a series' first rows covers at least `FIRST_ROWS_MIN` rows, because queries often need more than
/// one. It is only worthwhile if the series has `FIRST_FACTOR` times as many.
const FIRST_ROWS_MIN: usize = 16;
const FIRST_FACTOR: usize = 4;

/// Rows decoded between chances to yield. Takes about 50 µs with ten fields.
const ROWS_OF_A_STEP: usize = 1_000;

/// Out-of-order rows located per step. Takes about 50 µs.
const ROWS_FOUND_IN_A_STEP: usize = 5_000;

/// Estimated nanoseconds to decode one value into its column.
const READ_NS: u64 = 6;

/// Estimated nanoseconds to locate one out-of-order row.
const FOUND_NS: u64 = 15;

/// Estimated nanoseconds per value to move a decoded row into order and deduplicate it.
const MOVED_NS: u64 = 10;

/// Maximum number of out-of-order rows to read in one pass through a `ReorderBuffer`.
const LATE_AT_ONCE_MAX: usize = ROWS_OF_A_STEP;

/// Maximum number of out-of-order rows to read and sort without yielding. Takes about 0.5 ms with ten fields.
const ORDERED_AT_ONCE_MAX: usize = 2_048;

/// The time range and fields to read from a series. `None` selects all times or all fields.
#[derive(Debug, Clone, Copy)]
pub struct Part<'a> {
    pub time: Option<TimeRange>,
    pub wanted: Option<&'a [Vec<u8>]>,
    /// Requests version columns if the cache tracks versions. They may be returned even if this is false.
    pub with_versions: bool,
}

impl<'a> Part<'a> {
    pub const ALL: Part<'static> = Part { time: None, wanted: None, with_versions: false };

    /// Selects the rows within `time`, without requesting versions.
    pub fn of(time: TimeRange, wanted: Option<&'a [Vec<u8>]>) -> Self {
        Self { time: Some(time), wanted, with_versions: false }
    }

    fn has(&self, time: i64) -> bool {
        self.time.is_none_or(|span| span.contains(time))
    }
}

/// The state of an incremental read of a row list. Rows deleted after the read began are still returned.
#[derive(Debug, Clone, Copy)]
pub struct Walk {
    list: RowList,
    /// The next chunk, if there is one.
    address: Option<u32>,
    state: RowState,
    /// Whether all rows are located and sorted before their values are decoded.
    is_scattered: bool,
    /// Whether timestamps may repeat. Versions are slow to read and are only needed in that case.
    has_overwrites: bool,
    /// When `sorts_first` is set, the number of rows located and how many of those are not yet decoded.
    found: u32,
    unread: u32,
    ordering_ns: u64,
    reading_ns: u64,
    told_ns: u64,
}

impl Walk {
    /// Returns whether all rows have been read. They are then sorted by timestamp and deduplicated.
    pub fn is_at_end(&self) -> bool {
        self.address.is_none() && self.unread == 0
    }

    /// Returns the estimated nanoseconds of work done since the previous call.
    pub fn take_spent_ns(&mut self) -> u64 {
        let spent = self.reading_ns + self.found_ns();
        spent - std::mem::replace(&mut self.told_ns, spent)
    }

    /// Returns the estimated extra nanoseconds spent locating, sorting and deduplicating out-of-order rows.
    pub fn found_ns(&self) -> u64 {
        FOUND_NS * u64::from(self.found) + self.ordering_ns
    }
}

/// State of the delta-of-delta timestamp decoder.
#[derive(Debug, Clone, Copy)]
struct RowState {
    time: i64,
    step: i64,
    starts_anew: bool,
}

/// The decoded header of a long chunk.
pub(super) struct LongHead {
    pub before: u32,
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
    fn may_hold(&self, time: TimeRange) -> bool {
        self.span.is_none_or(|(min, max)| min < time.end && max >= time.start)
    }
}

impl Cache {
    /// Returns the selected rows of a series, sorted by timestamp and deduplicated, or `None` if there are
    /// none. Rows that have none of the selected fields are included.
    pub fn read(&self, index: &ActiveIndex, position: SeriesPosition, part: Part<'_>) -> Option<Rows> {
        let count = self.row_count(position);
        if count == 0 {
            return None;
        }
        let (list, time) = (self.lists[position], part.time.unwrap_or(TimeRange::ALL));
        let rows = Transposed::new(index.shapes(), part.wanted, self.room_for(count, time));
        let (mut rows, mut found) = (rows.with_versions(self.numbered(part, false)), 0);
        // Filter by time first, because decoding the values is most of the cost.
        self.each_row(list, Some(time), |shape, timestamp, values| {
            if time.contains(timestamp) {
                rows.push(shape, timestamp, values);
                found += 1;
            }
        });
        let mut rows = rows.finish();
        if list.is_out_of_order() {
            rows.bring_to_order();
            if rows.len() < found && self.keeps_versions && !part.with_versions {
                return self.read(index, position, Part { with_versions: true, ..part });
            }
        }
        (!rows.is_empty()).then_some(rows)
    }

    /// Returns the batch versions, indexed by batch number, if this read needs versions.
    fn numbered(&self, part: Part<'_>, has_overwrites: bool) -> Option<&[Version]> {
        let is_needed = self.keeps_versions && (part.with_versions || has_overwrites);
        is_needed.then_some(self.numbered.as_slice())
    }

    /// Returns a cursor at the first row that expects overwrites. Keeps the work counters.
    fn walk_anew(&self, walk: &Walk) -> Walk {
        let Walk { ordering_ns, reading_ns, told_ns, .. } = *walk;
        Walk { has_overwrites: true, ordering_ns, reading_ns, told_ns, ..self.walk(walk.list) }
    }

    /// Returns the row capacity to reserve when reading `time` from a list of `count` rows.
    fn room_for(&self, count: usize, time: TimeRange) -> usize {
        let span = self.time_range();
        let is_all = time.start <= span.start && span.end <= time.end;
        if is_all { count } else { count.min(ROWS_OF_A_PART) }
    }

    /// Returns a timestamp such that at least `rows` rows within `time` are at or before it, so that the
    /// caller can read only those. Returns `None` if the series is too short for that to pay off.
    pub fn time_of_first(&self, position: SeriesPosition, time: TimeRange, rows: usize) -> Option<i64> {
        let rows = rows.max(FIRST_ROWS_MIN);
        if self.row_count(position) / FIRST_FACTOR <= rows {
            return None;
        }
        let (mut walk, mut count, mut until) = (self.walk(self.lists[position]), 0, i64::MIN);
        while count < rows
            && self.walk_chunk(&mut walk, Some(time), |_, timestamp, _| {
                if count < rows && time.contains(timestamp) {
                    count += 1;
                    until = until.max(timestamp);
                }
            })
        {}
        (count == rows).then_some(until)
    }

    /// Returns whether a series is out of order and too long to sort in a single [`read`](Self::read).
    pub fn is_long_to_order(&self, position: SeriesPosition) -> bool {
        let list = self.lists.get(position);
        list.is_some_and(|list| list.is_out_of_order() && list.rows() > ORDERED_AT_ONCE_MAX)
    }

    /// Prefetches the list entry of a series.
    #[inline]
    pub fn prefetch_list(&self, position: SeriesPosition) {
        self.lists.prefetch(position);
    }

    /// Prefetches the first and last chunks of a series. Call [`prefetch_list`](Self::prefetch_list) first.
    #[inline]
    pub fn prefetch_rows(&self, position: SeriesPosition) {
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
        position: SeriesPosition,
        part: Part<'_>,
        reused: &mut ReusedRows,
    ) -> Option<Walk> {
        let count = self.row_count(position);
        if count == 0 {
            return None;
        }
        let room = part.time.map_or(count, |time| self.room_for(count, time));
        reused.begin(room);
        let mut walk = self.walk(self.lists[position]);
        if walk.list.is_out_of_order() && count <= LATE_AT_ONCE_MAX {
            if self.read_late(index, &mut walk, part, reused) {
                return Some(walk);
            }
            walk = Walk { has_overwrites: walk.has_overwrites, ..self.walk(walk.list) };
            reused.begin(room);
        }
        self.read_on(index, &mut walk, part, reused);
        Some(walk)
    }

    /// Performs one bounded step of an incremental read.
    ///
    /// Late runs are moved into order in place. The read restarts if that would move too many rows, or if it
    /// finds the first overwrite and needs versions to resolve it.
    pub fn read_on(&self, index: &ActiveIndex, walk: &mut Walk, part: Part<'_>, reused: &mut ReusedRows) {
        if walk.is_scattered {
            return self.read_scattered(index, walk, part, reused);
        }
        let is_ordered = !walk.list.is_out_of_order();
        let order = if is_ordered { Order::ByTime } else { Order::Any };
        let numbered = self.numbered(part, walk.has_overwrites);
        let mut rows = reused.go_on(index.shapes(), part.wanted, order).with_versions(numbered);
        // Count input rows, because duplicates take time even though they add no output rows.
        let (before, mut count) = (rows.len(), 0);
        while count < ROWS_OF_A_STEP
            && self.walk_chunk(walk, part.time, |shape, time, values| {
                if part.has(time) {
                    rows.push(shape, time, values);
                    count += 1;
                }
            })
        {}
        let values = (count * (rows.width() + 1)) as u64;
        walk.reading_ns += READ_NS * values;
        let are_taken = reused.take_back(rows);
        if is_ordered {
            return;
        }
        walk.ordering_ns += MOVED_NS * values;
        let moved = if are_taken { reused.rows.bring_in(before) } else { None };
        let Some(first) = moved else {
            *walk = Walk { is_scattered: true, ..self.walk_anew(walk) };
            return reused.begin_scattered(walk.list.rows());
        };
        reused.rows.merge_from(first.saturating_sub(1));
        if reused.rows.len() < before + count && self.keeps_versions && numbered.is_none() {
            *walk = self.walk_anew(walk);
            reused.begin_anew();
        }
    }

    /// Tries to read all rows in one pass through a `ReorderBuffer`. Returns false, leaving partial and
    /// unsorted output, if a row is too late or an overwrite must be resolved by version.
    fn read_late(
        &self,
        index: &ActiveIndex,
        walk: &mut Walk,
        part: Part<'_>,
        reused: &mut ReusedRows,
    ) -> bool {
        let numbered = self.numbered(part, walk.has_overwrites);
        let mut rows = reused.go_on(index.shapes(), part.wanted, Order::ByTime).with_versions(numbered);
        let (mut late, mut is_whole) = (Late::new(), true);
        while is_whole
            && self.walk_chunk(walk, part.time, |shape, time, values| {
                if part.has(time) {
                    is_whole &= late.pass((time, shape, values), |(time, shape, values)| {
                        rows.push(shape, time, values);
                    });
                }
            })
        {}
        late.finish(|(time, shape, values)| rows.push(shape, time, values));
        walk.reading_ns += READ_NS * (walk.list.rows() * (rows.width() + 1)) as u64;
        walk.has_overwrites = self.keeps_versions && rows.has_merged();
        reused.take_back(rows);
        is_whole && !walk.has_overwrites
    }

    /// Implements [`read_step`](Self::read_step) for rows in arbitrary order. Locates and sorts all rows
    /// before decoding them, because reordering decoded columns would cost several times as much.
    fn read_scattered(&self, index: &ActiveIndex, walk: &mut Walk, part: Part<'_>, reused: &mut ReusedRows) {
        if walk.address.is_some() {
            let until = walk.found as usize + ROWS_FOUND_IN_A_STEP;
            while walk.address.is_some() && (walk.found as usize) < until {
                self.find_in_chunk(walk, part, &mut reused.scattered);
            }
            if walk.address.is_some() {
                return;
            }
            walk.unread = walk.found;
        }
        if !reused.scattered.is_in_order() {
            walk.ordering_ns += reused.scattered.order_on();
            if !reused.scattered.is_in_order() {
                return;
            }
        }
        let numbered = self.numbered(part, walk.has_overwrites);
        let mut rows = reused.go_on(index.shapes(), part.wanted, Order::ByTime).with_versions(numbered);
        let from = (walk.found - walk.unread) as usize;
        let step = (walk.unread as usize).min(ROWS_OF_A_STEP);
        for (time, place) in reused.scattered.part(from..from + step) {
            let values = &self.chunk(place.chunk)[place.start as usize..][..place.length as usize];
            rows.push(place.shape, time, values);
        }
        walk.unread -= step as u32;
        walk.reading_ns += READ_NS * (step * (rows.width() + 1)) as u64;
        reused.take_back(rows);
    }

    /// Records the locations of the rows in the cursor's next chunk.
    fn find_in_chunk(&self, walk: &mut Walk, part: Part<'_>, scattered: &mut Scattered) {
        let Some(address) = walk.address else { return };
        let chunk = self.chunk_of(&walk.list, address);
        walk.address = chunk.next;
        if chunk.is_long {
            walk.state = self.first_state();
        }
        let head = if chunk.is_long { LONG_HEADER_BYTES } else { CHUNK_HEADER_BYTES };
        let end = head + chunk.rows.len();
        let mut rows = if part.time.is_none_or(|time| chunk.may_hold(time)) { chunk.rows } else { &[] };
        while !rows.is_empty() {
            let (shape, time, values) = next_row(&mut rows, &mut walk.state);
            if !part.has(time) {
                continue;
            }
            let start = (end - rows.len() - values.len()) as u32;
            scattered.push(time, Place { shape, chunk: address, start, length: values.len() as u32 });
            walk.found += 1;
        }
    }

    /// Calls `row` for each row of a list in arrival order. Rows outside `time`, if given, may be skipped.
    #[inline]
    pub(super) fn each_row<'a>(
        &'a self,
        list: RowList,
        time: Option<TimeRange>,
        mut row: impl FnMut(ShapePosition, i64, &'a [u8]),
    ) {
        let mut walk = self.walk(list);
        while self.walk_chunk(&mut walk, time, &mut row) {}
    }

    /// Reads from the cursor's chunk through the chunk at address `last`. Rows outside `time` may be skipped.
    pub(super) fn walk_up_to<'a>(
        &'a self,
        mut walk: Walk,
        last: u32,
        time: TimeRange,
        mut row: impl FnMut(ShapePosition, i64, &'a [u8]),
    ) {
        loop {
            let at = walk.address;
            if !self.walk_chunk(&mut walk, Some(time), &mut row) || at == Some(last) {
                return;
            }
        }
    }

    /// Returns a cursor at a long chunk and the chunk's header, or `None` for a short chunk.
    pub(super) fn long_chunk(&self, list: RowList, address: u32) -> Option<(Walk, LongHead)> {
        let bytes = self.chunk(address);
        if le_u32(bytes, 4) & LONG == 0 {
            return None;
        }
        let walk = Walk { address: Some(address), ..self.walk(list) };
        let span = (address != list.tail).then(|| span_of(bytes));
        Some((walk, LongHead { before: le_u32(bytes, 8), time_max_before: le_i64(bytes, 16), span }))
    }

    /// Returns the shape and values of the most recently appended row.
    pub(super) fn last_row(&self, list: &RowList) -> (ShapePosition, &[u8]) {
        let mut row = &self.chunk(list.tail)[list.last_row as usize..list.tail_used as usize];
        let (shape, _, values) = next_row(&mut row, &mut self.first_state());
        (shape, values)
    }

    /// Returns the maximum timestamp of a list, or `i64::MIN` if it is empty. `tail` is the list's
    /// [`tail_span`](Self::tail_span).
    pub(super) fn time_max_of(&self, list: &RowList, tail: Option<(i64, i64)>) -> i64 {
        if !list.is_out_of_order() {
            return if list.rows() == 0 { i64::MIN } else { list.last_time };
        }
        match (tail, self.long_chunk(*list, list.tail)) {
            (Some((_, max)), Some((_, head))) => max.max(head.time_max_before),
            _ => {
                let mut time_max = i64::MIN;
                self.each_row(*list, None, |_, time, _| time_max = time_max.max(time));
                time_max
            }
        }
    }

    pub(super) fn walk(&self, list: RowList) -> Walk {
        let address = (list.rows() > 0).then_some(list.head);
        Walk {
            list,
            address,
            state: self.first_state(),
            is_scattered: false,
            has_overwrites: false,
            found: 0,
            unread: 0,
            ordering_ns: 0,
            reading_ns: 0,
            told_ns: 0,
        }
    }

    fn first_state(&self) -> RowState {
        RowState { time: self.base_time, step: 0, starts_anew: true }
    }

    /// Reads the next chunk, or skips it if it is outside `time`. Returns false if no chunk that could match
    /// remains.
    #[inline]
    pub(super) fn walk_chunk<'a>(
        &'a self,
        walk: &mut Walk,
        time: Option<TimeRange>,
        row: impl FnMut(ShapePosition, i64, &'a [u8]),
    ) -> bool {
        let Some(address) = walk.address else { return false };
        let chunk = self.chunk_of(&walk.list, address);
        if let (Some(time), Some((min, _))) = (time, chunk.span)
            && min >= time.end
            && !walk.list.is_out_of_order()
        {
            walk.address = None;
            return false;
        }
        walk.address = chunk.next;
        if chunk.is_long {
            walk.state = self.first_state();
        }
        if time.is_none_or(|time| chunk.may_hold(time)) {
            rows_of(chunk.rows, &mut walk.state, row);
        }
        true
    }

    fn chunk_of(&self, list: &RowList, address: u32) -> Chunk<'_> {
        let bytes = self.chunk(address);
        let used = le_u32(bytes, 4);
        let is_long = used & LONG != 0;
        let is_tail = address == list.tail;
        let end = if is_tail { list.tail_used } else { used & !LONG } as usize;
        let start = if is_long { LONG_HEADER_BYTES } else { CHUNK_HEADER_BYTES };
        Chunk {
            rows: &bytes[start..end],
            next: (!is_tail).then(|| le_u32(bytes, 0)),
            is_long,
            span: (is_long && !is_tail).then(|| span_of(bytes)),
        }
    }

    /// Returns the minimum and maximum timestamp in the list's tail chunk, or `None` if the tail is a short
    /// chunk.
    pub(super) fn tail_span(&self, list: &RowList) -> Option<(i64, i64)> {
        if !list.has_long_tail() {
            return None;
        }
        let mut rows = self.chunk_of(list, list.tail).rows;
        let first = next_row(&mut rows, &mut self.first_state()).1;
        let (min, max) = span_of(self.chunk(list.tail));
        Some((min.min(first), max.max(list.last_time)))
    }
}

#[inline]
fn rows_of<'a>(mut rows: &'a [u8], state: &mut RowState, mut row: impl FnMut(ShapePosition, i64, &'a [u8])) {
    while !rows.is_empty() {
        let (shape, time, values) = next_row(&mut rows, state);
        row(shape, time, values);
    }
}

#[inline]
fn next_row<'a>(rows: &mut &'a [u8], state: &mut RowState) -> (ShapePosition, i64, &'a [u8]) {
    let [shape, delta_of_delta, length] = take_varints(rows).expect("BUG: truncated row in the cache");
    state.step = state.step.wrapping_add(unzigzag(delta_of_delta));
    state.time = state.time.wrapping_add(state.step);
    if state.starts_anew {
        state.step = 0;
        state.starts_anew = false;
    }
    let (values, rest) = rows.split_at(length as usize);
    *rows = rest;
    ((shape - 1) as ShapePosition, state.time, values)
}
