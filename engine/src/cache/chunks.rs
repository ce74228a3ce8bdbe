//! Walks the chunks of a series to find its rows within a time range. Only headers are decoded. The
//! [parent module](super) draws their layout.
//!
//! Stored rows never change or move, so a cursor returns the rows that existed when it was created, whatever
//! is inserted or deleted later.

use tidemark_model::TimeRange;

use super::encoding::{expect_row_header, is_chunk_sorted, le_i64, le_u32, read_span};
use super::{
    CHUNK_HEADER_BYTES, Cache, LONG_CHUNK_FLAG, LONG_HEADER_BYTES, PAGE_BITS, PAGE_BYTES, READ_AHEAD_BYTES,
    RowList,
};
use crate::index::active::{RowLayoutPosition, SeriesIndex};
use crate::prefetch::prefetch;

/// Estimated nanoseconds to reach a chunk, which usually misses the CPU cache, and to pass one row.
const CHUNK_NS: u64 = 50;
const ROW_NS: u64 = 5;

const CPU_CACHE_LINE_BYTES: usize = 64;

/// Where the values of a row are stored.
#[derive(Debug, Clone, Copy)]
pub(super) struct RowLocation {
    pub layout: RowLayoutPosition,
    /// Index of the row's generation among those that are being read.
    pub generation: u16,
    pub page: u16,
    /// The range of the values and the batch number within the page. Decoding advances `start`.
    pub start: u32,
    pub end: u32,
}

/// A position in a row list. The default is at the end.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ListCursor {
    pub(super) list: RowList,
    /// Address of the next chunk, or 0 at the end.
    pub(super) next: u32,
    motion: Motion,
    /// The minimum and maximum timestamp to return.
    bounds: (i64, i64),
    /// A copy of the generation's base time, which changes if all rows are deleted.
    base_time: i64,
    /// The last timestamp and delta of the previous chunk, on which a short chunk depends.
    previous: (i64, i64),
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Motion {
    #[default]
    Forward,
    /// Looking for the first chunk that may have rows within the bounds.
    Backward,
    /// Only the last row is within the bounds.
    LastRow,
}

impl ListCursor {
    pub(crate) fn is_at_end(&self) -> bool {
        self.next == 0
    }
}

impl Cache {
    /// Returns a cursor over the rows of a series within `time`, or over all its rows.
    #[inline]
    pub(crate) fn cursor(&self, position: SeriesIndex, time: Option<TimeRange>) -> ListCursor {
        let (min, max) = match time {
            None => (i64::MIN, i64::MAX),
            Some(time) if !time.is_empty() && time.overlaps(&self.time_range()) => (time.start, time.end - 1),
            Some(_) => return ListCursor::default(),
        };
        let Some(&list) = self.lists.get(position) else { return ListCursor::default() };
        let (next, motion) = if min >= list.last_time && self.is_last_row_newest(&list) {
            (if min == list.last_time { list.tail } else { 0 }, Motion::LastRow)
        } else if list.has_long_tail() && min > self.time_min.midpoint(self.time_min.midpoint(list.last_time))
        {
            // The first chunks are small, so the tail is closer for all but the first quarter of the time.
            (list.tail, Motion::Backward)
        } else {
            (list.head, Motion::Forward)
        };
        ListCursor { motion, ..self.cursor_at(list, next, (min, max)) }
    }

    /// Returns a cursor at the chunk `next`, which must be the head or a long chunk.
    #[inline]
    pub(super) fn cursor_at(&self, list: RowList, next: u32, bounds: (i64, i64)) -> ListCursor {
        ListCursor { list, next, bounds, base_time: self.base_time, ..ListCursor::default() }
    }

    /// Returns whether the last row of a list is known to have a higher timestamp than all the others.
    #[inline]
    pub(super) fn is_last_row_newest(&self, list: &RowList) -> bool {
        !list.is_out_of_order()
            || self.earlier_chunks(list.tail).is_some_and(|(_, time_max)| {
                list.last_time > time_max.max(read_span(self.chunk(list.tail)).1)
            })
    }

    /// For a long chunk, returns the address of the previous chunk (or 0) and the maximum timestamp of all
    /// earlier chunks. Returns `None` for a short chunk.
    #[inline]
    pub(super) fn earlier_chunks(&self, address: u32) -> Option<(u32, i64)> {
        let chunk = self.chunk(address);
        (le_u32(chunk, 4) & LONG_CHUNK_FLAG != 0).then(|| (le_u32(chunk, 8), le_i64(chunk, 16)))
    }

    /// Moves the cursor by one chunk, and calls `visit` for the rows within its bounds in arrival order.
    /// Returns the estimated cost in nanoseconds. The cursor must not be at the end.
    #[inline]
    pub(super) fn visit_chunk(
        &self,
        cursor: &mut ListCursor,
        mut visit: impl FnMut(i64, RowLocation),
    ) -> u64 {
        let (address, list, (min, max)) = (cursor.next, &cursor.list, cursor.bounds);
        if cursor.motion == Motion::Backward {
            // These rows are read once the cursor turns around.
            let bytes = if address == list.tail { list.tail_used as usize } else { READ_AHEAD_BYTES };
            self.prefetch_chunk(address, bytes);
            (cursor.next, cursor.motion) = match self.earlier_chunks(address) {
                Some((previous @ 1.., time_max)) if time_max >= min => (previous, Motion::Backward),
                Some(_) => (address, Motion::Forward),
                None => (list.head, Motion::Forward),
            };
            return CHUNK_NS;
        }
        let (page, offset) = ((address >> PAGE_BITS) as u16, address as usize & (PAGE_BYTES - 1));
        let bytes = self.pages[usize::from(page)].as_slice();
        let row_at = |at: usize| {
            let (layout, delta_of_delta, start, end) = expect_row_header(bytes, at);
            (
                delta_of_delta,
                RowLocation { layout, generation: 0, page, start: start as u32, end: end as u32 },
            )
        };
        if cursor.motion == Motion::LastRow {
            visit(list.last_time, row_at(offset + list.last_row as usize).1);
            cursor.next = 0;
            return CHUNK_NS;
        }
        let (chunk, is_tail) = (&bytes[offset..], address == list.tail);
        let is_long = le_u32(chunk, 4) & LONG_CHUNK_FLAG != 0;
        let used = if is_tail { list.tail_used } else { le_u32(chunk, 4) & !LONG_CHUNK_FLAG } as usize;
        cursor.next = if is_tail { 0 } else { le_u32(chunk, 0) };
        if is_long && !is_tail {
            let (first, last) = read_span(chunk);
            if last >= max && !list.is_out_of_order() {
                cursor.next = 0;
            }
            if first > max || last < min {
                return CHUNK_NS;
            }
        }
        self.prefetch_chunk(cursor.next, 2 * used);
        let is_sorted = !list.is_out_of_order() || is_long && is_chunk_sorted(chunk);
        let mut at = offset + if is_long { LONG_HEADER_BYTES } else { CHUNK_HEADER_BYTES };
        let (mut time, mut delta) = cursor.previous;
        if is_long || address == list.head {
            // The first row stores its distance from the base time, and leaves a delta of zero.
            let distance = row_at(at).0;
            (time, delta) = (cursor.base_time.wrapping_add(distance), distance.wrapping_neg());
        }
        let mut cost_ns = CHUNK_NS;
        while at < offset + used {
            prefetch(bytes, at + READ_AHEAD_BYTES);
            let (layout, delta_of_delta, start, end) = expect_row_header(bytes, at);
            delta = delta.wrapping_add(delta_of_delta);
            time = time.wrapping_add(delta);
            (at, cost_ns) = (end, cost_ns + ROW_NS);
            if time > max {
                if is_sorted {
                    break;
                }
            } else if time >= min {
                visit(
                    time,
                    RowLocation { layout, generation: 0, page, start: start as u32, end: end as u32 },
                );
            }
        }
        if time >= max && !list.is_out_of_order() {
            cursor.next = 0;
        }
        cursor.previous = (time, delta);
        cost_ns
    }

    /// Calls `row` with the row layout, timestamp and values of each row of a list, in arrival order.
    pub(super) fn for_each_row(&self, list: RowList, mut row: impl FnMut(RowLayoutPosition, i64, &[u8])) {
        let mut cursor = self.cursor_at(list, list.head, (i64::MIN, i64::MAX));
        while !cursor.is_at_end() {
            self.visit_chunk(&mut cursor, |time, location| row(location.layout, time, self.values(location)));
        }
    }

    pub(super) fn values(&self, row: RowLocation) -> &[u8] {
        &self.pages[usize::from(row.page)][row.start as usize..row.end as usize]
    }

    /// Returns the maximum timestamp of a list, or `i64::MIN` if it is empty. `tail` is the list's
    /// [`tail_span`](Self::tail_span).
    pub(super) fn list_time_max(&self, list: &RowList, tail: Option<(i64, i64)>) -> i64 {
        if !list.is_out_of_order() {
            return if list.rows() == 0 { i64::MIN } else { list.last_time };
        }
        if let Some(((_, max), (_, earlier_max))) = tail.zip(self.earlier_chunks(list.tail)) {
            return max.max(earlier_max);
        }
        let mut time_max = i64::MIN;
        self.for_each_row(*list, |_, time, _| time_max = time_max.max(time));
        time_max
    }

    /// Returns the minimum and maximum timestamp in the list's tail chunk, or `None` if that is short.
    pub(super) fn tail_span(&self, list: &RowList) -> Option<(i64, i64)> {
        let chunk = list.has_long_tail().then(|| self.chunk(list.tail))?;
        let first = self.base_time.wrapping_add(expect_row_header(chunk, LONG_HEADER_BYTES).1);
        let (min, max) = read_span(chunk);
        Some((min.min(first), max.max(list.last_time)))
    }

    /// Prefetches the header of a series' row list.
    #[inline]
    pub(crate) fn prefetch_list(&self, position: SeriesIndex) {
        self.lists.prefetch(position);
    }

    /// Prefetches the places where a read can start. Call [`prefetch_list`](Self::prefetch_list) first.
    #[inline]
    pub(crate) fn prefetch_rows(&self, position: SeriesIndex) {
        let Some(list) = self.lists.get(position) else { return };
        for address in [list.head, list.tail, list.tail.wrapping_add(list.last_row)] {
            self.prefetch_chunk(address, 2 * CPU_CACHE_LINE_BYTES);
        }
    }

    #[inline]
    fn prefetch_chunk(&self, address: u32, bytes: usize) {
        let Some(page) = self.pages.get((address >> PAGE_BITS) as usize).filter(|_| address != 0) else {
            return;
        };
        for line in 0..bytes.min(READ_AHEAD_BYTES).div_ceil(CPU_CACHE_LINE_BYTES) {
            prefetch(page, (address as usize & (PAGE_BYTES - 1)) + line * CPU_CACHE_LINE_BYTES);
        }
    }
}
