//! Merges all series of a tag set by time and series key, and starts reading each one when the merge reaches
//! its first row. If their blocks do not all fit in the budget, each series buffers part of its block and
//! reads the block again later.
//!
//! In *lookahead mode*, each row is sorted by the timestamp of the previous row of its series instead of its
//! own; see [`super::request::ScanOutput::Rows`]. [`super::rows`] defines the other terms.

use std::rc::Rc;

use super::budget::Budget;
use super::gather::RowRef;
use super::merge_queue::MergeQueue;
use super::projection::OutputRows;
use super::request::{Groups, ScanChunk, ScanGroup};
use super::rows::{CHUNK_ROWS, ReadContext, SeriesReader, VALUE_NS, chunk_rows, directed_time, gather_rows};
use super::source::MatchedSeries;
use crate::disk::Disk;
use crate::error::Result;
use crate::model::Rows;

/// Minimum number of rows that a merge buffers per series when memory is short. Each refill reads the block
/// again, but multiple passes would read it at least as often.
const BUFFERED_ROWS_MIN: u64 = 4;

/// A k-way merge of all series of a tag set. See the module documentation.
pub(crate) struct SeriesMerger {
    series: Vec<MergeInput>,
    /// (directed time, series index) of each series' next row. In lookahead mode, the time is that of the
    /// series' previous row.
    queue: MergeQueue<(i64, u32)>,
    lookahead: bool,
    /// The number of rows still needed. In lookahead mode, the first row of each series does not count.
    rows_left: u64,
    /// In lookahead mode, set when the limit is reached. The merge ends at the first `queue` entry with a
    /// later time.
    cutoff: Option<i64>,
    /// The number of rows to buffer per series, or `None` until [`Self::rows_max`] has computed it.
    rows_max: Option<usize>,
    /// The most rows that the limit can need of one series.
    rows_hint: usize,
    /// Counts what the cursors of several series hold before their rows are buffered.
    cursors: Option<Budget>,
}

struct MergeInput {
    reader: SeriesReader,
    /// Buffered rows. Those from index `at` onward have not been returned yet.
    chunk: Option<Rc<OutputRows>>,
    at: usize,
    /// The average size of a row of `chunk`. It includes the key, from which tag columns are built later.
    row_bytes: usize,
    reserved_bytes: u64,
    cursor_bytes: u64,
    /// The indexes that the series' key and `chunk` had when they were last added to a [`PendingChunk`].
    key_index: usize,
    chunk_index: usize,
}

impl MergeInput {
    fn charge_cursor(&mut self, cursors: Option<&Budget>) -> Result<()> {
        let (Some(budget), cursor) = (cursors, &mut self.reader.cursor) else { return Ok(()) };
        let mut bytes = cursor.bytes();
        if bytes > self.cursor_bytes && !budget.can_spare(bytes - self.cursor_bytes) {
            cursor.drop_copies();
            bytes = cursor.bytes();
        }
        budget.resize(&mut self.cursor_bytes, bytes)
    }
}

/// The rows that have been chosen for the next chunk.
#[derive(Default)]
struct PendingChunk {
    order: Vec<RowRef>,
    chunks: Vec<Rc<OutputRows>>,
    /// For each row, an index into `keys`.
    series: Vec<u32>,
    keys: Vec<Rc<Vec<u8>>>,
}

impl PendingChunk {
    fn finish(mut self, group: &ScanGroup) -> ScanChunk {
        let OutputRows { times, columns } = match self.chunks.as_slice() {
            [whole] if whole.len() == self.order.len() => Rc::unwrap_or_clone(self.chunks.remove(0)),
            chunks => gather_rows(chunks, &self.order),
        };
        let series_keys = self.keys.iter().map(|key| key.as_slice()).collect();
        let groups = Groups::one(group, times.len());
        ScanChunk::Rows { groups, times, columns, series: self.series, series_keys }
    }
}

/// Returns the index of `item` in `items`. Adds it unless it is at `last_index`, which is then updated.
#[inline]
fn get_or_add<T>(items: &mut Vec<Rc<T>>, item: &Rc<T>, last_index: &mut usize) -> u32 {
    if !items.get(*last_index).is_some_and(|other| Rc::ptr_eq(other, item)) {
        *last_index = items.len();
        items.push(item.clone());
    }
    *last_index as u32
}

/// Memory used by each series in a merge before any rows are read.
const SERIES_BYTES: u64 = 400;

impl SeriesMerger {
    /// Creates a merge of all series of the tag set, which must be in key order. A `limit` of 0 means all
    /// rows.
    pub(crate) async fn new<D: Disk>(
        context: &ReadContext<'_, D>,
        series: Vec<MatchedSeries>,
        limit: u64,
        lookahead: bool,
    ) -> Result<Self> {
        // In lookahead mode, the first row of a series does not count toward the limit. The exception avoids
        // reading a block for a single row.
        let rows_hint = match limit {
            0 => usize::MAX,
            1 if lookahead => 1,
            limit => usize::try_from(limit).map_or(usize::MAX, |limit| limit.saturating_add(1)),
        };
        let mut merge = Self {
            series: Vec::with_capacity(series.len()),
            queue: MergeQueue::default(),
            lookahead,
            rows_left: if limit == 0 { u64::MAX } else { limit },
            cutoff: None,
            rows_max: None,
            rows_hint,
            cursors: if series.len() > 1 { context.budget.sibling() } else { None },
        };
        for series in series {
            let Some(mut reader) = SeriesReader::open(context, series, rows_hint) else { continue };
            if let Err(error) = context.budget.reserve(SERIES_BYTES) {
                merge.finish(context.budget);
                return Err(error);
            }
            match reader.bound(context).await? {
                None => context.budget.release(SERIES_BYTES),
                Some(bound) => {
                    let sort_time = if lookahead { i64::MIN } else { bound };
                    merge.queue.push((sort_time, merge.series.len() as u32));
                    let mut input = MergeInput {
                        reader,
                        chunk: None,
                        at: 0,
                        row_bytes: 0,
                        reserved_bytes: 0,
                        cursor_bytes: 0,
                        key_index: 0,
                        chunk_index: 0,
                    };
                    let charged = input.charge_cursor(merge.cursors.as_ref());
                    merge.series.push(input);
                    if let Err(error) = charged {
                        merge.finish(context.budget);
                        return Err(error);
                    }
                }
            }
        }
        Ok(merge)
    }

    /// Returns whether the merge is in lookahead mode. See [`super::request::ScanOutput::Rows`].
    pub(crate) fn is_lookahead(&self) -> bool {
        self.lookahead
    }

    /// Returns the next chunk of about [`CHUNK_ROWS`] rows, or fewer if they are long, or `None` at the end.
    pub(crate) async fn next<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        group: &ScanGroup,
    ) -> Result<Option<ScanChunk>> {
        let chunk_rows = chunk_rows(context.projection.outputs.len());
        let max_rows =
            if self.lookahead { chunk_rows } else { (chunk_rows as u64).min(self.rows_left) as usize };
        let mut pending = PendingChunk::default();
        // The blocks of a single series are passed on as they are, unless they are small.
        let min_rows = if self.series.len() == 1 { max_rows.div_ceil(4) } else { max_rows };
        let (mut bytes, bytes_max) = (0, context.budget.chunk_bytes());
        while pending.order.len() < min_rows {
            let Some((bound, series_index)) = self.queue.pop() else { break };
            if self.cutoff.is_some_and(|last| bound > last) {
                self.queue = MergeQueue::default();
                break;
            }
            let input = &mut self.series[series_index as usize];
            let Some(chunk) = &input.chunk else {
                if let Some(time) = self.load(context, series_index).await? {
                    // The queued time was only a lower bound, so requeue the series with the row's actual
                    // time.
                    self.queue.push((if self.lookahead { bound } else { time }, series_index));
                }
                continue;
            };
            debug_assert!(
                self.lookahead || bound == directed_time(chunk.times[input.at], context.descending)
            );
            let next = self.queue.peek();
            let start = input.at;
            let mut max_rows = max_rows - pending.order.len();
            if max_rows * input.row_bytes > bytes_max {
                max_rows = bytes_max.div_ceil(input.row_bytes);
            }
            let end = end_of_run(
                &chunk.times,
                start,
                max_rows,
                next,
                series_index,
                context.descending,
                self.lookahead,
            );
            let chunk_index = get_or_add(&mut pending.chunks, chunk, &mut input.chunk_index);
            let key_index = get_or_add(&mut pending.keys, &input.reader.key, &mut input.key_index);
            pending.order.extend((start..end).map(|row| (chunk_index, row as u32)));
            pending.series.resize(pending.order.len(), key_index);
            input.at = end;
            bytes += (end - start) * input.row_bytes;
            let last_row_time = directed_time(chunk.times[end - 1], context.descending);
            if self.lookahead {
                // The first row of a series does not count toward the limit.
                let counted = (end - start) as u64 - u64::from(bound == i64::MIN);
                self.rows_left = self.rows_left.saturating_sub(counted);
                if self.rows_left == 0 && self.cutoff.is_none() {
                    let has_multiple_rows = end - start > 1;
                    self.cutoff = Some(if has_multiple_rows {
                        directed_time(chunk.times[end - 2], context.descending)
                    } else {
                        bound
                    });
                }
                if end == chunk.len() {
                    input.chunk = None;
                }
                self.queue.push((last_row_time, series_index));
            } else if end < chunk.len() {
                self.queue.push((directed_time(chunk.times[end], context.descending), series_index));
            } else {
                input.chunk = None;
                // The next bound is known without reading a block.
                match input.reader.bound(context).await? {
                    Some(bound) => self.queue.push((bound, series_index)),
                    None => self.finish_series(context, series_index),
                }
            }
            // Ties stay together, because the coordinator orders them within a chunk.
            if bytes >= bytes_max && (self.lookahead || next.is_none_or(|(time, _)| time > last_row_time)) {
                break;
            }
        }
        if !self.lookahead {
            self.rows_left -= pending.order.len() as u64;
        }
        if pending.order.is_empty() {
            return Ok(None);
        }
        let values = pending.order.len() * (context.projection.outputs.len() + 1);
        context.sources.yield_budget.consume(VALUE_NS * values as u64).await;
        Ok(Some(pending.finish(group)))
    }

    /// Buffers the next rows of a series. Returns the directed time of the first row, or `None` if the series
    /// is exhausted.
    async fn load<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        series_index: u32,
    ) -> Result<Option<i64>> {
        let rows_max = self.rows_max(context).min(self.rows_hint);
        let input = &mut self.series[series_index as usize];
        let Some(rows) = input.reader.next(context, rows_max).await? else {
            self.finish_series(context, series_index);
            return Ok(None);
        };
        input.charge_cursor(self.cursors.as_ref())?;
        let rest = input.reader.buffered_rows.as_ref().map_or(0, Rows::bytes) as u64;
        let bytes = rows.bytes();
        context.budget.resize(&mut input.reserved_bytes, bytes + rest)?;
        input.row_bytes = bytes as usize / rows.len() + input.reader.key.len();
        let time = directed_time(rows.times[0], context.descending);
        input.chunk = Some(Rc::new(rows));
        input.at = 0;
        Ok(Some(time))
    }

    /// Returns how many rows to buffer per series so that all buffers fit in half of the free budget. The
    /// value is computed on the first call and then reused.
    fn rows_max<D: Disk>(&mut self, context: &ReadContext<'_, D>) -> usize {
        let series = self.series.len().max(1) as u64;
        let row_bytes = 8 + 9 * context.projection.outputs.len() as u64;
        *self.rows_max.get_or_insert_with(|| {
            let rows = context.budget.free() / 2 / series / row_bytes;
            // There is enough memory for whole blocks, so never truncate them.
            if rows >= CHUNK_ROWS as u64 { usize::MAX } else { rows.max(BUFFERED_ROWS_MIN) as usize }
        })
    }

    fn finish_series<D: Disk>(&mut self, context: &ReadContext<'_, D>, series_index: u32) {
        let input = &mut self.series[series_index as usize];
        context.budget.release(input.reserved_bytes);
        input.reserved_bytes = 0;
        input.chunk = None;
    }

    /// Releases the merge's remaining memory reservation.
    pub(crate) fn finish(self, budget: &Budget) {
        let reserved: u64 = self.series.iter().map(|input| input.reserved_bytes + SERIES_BYTES).sum();
        budget.release(reserved);
    }
}

/// Returns the end index of the consecutive rows from `start` that can be output before switching to another
/// series. `next` is the (directed time, series index) of the earliest row of any other series. The range has
/// at least one row and at most `rows_max`.
fn end_of_run(
    times: &[i64],
    start: usize,
    rows_max: usize,
    next: Option<(i64, u32)>,
    series_index: u32,
    descending: bool,
    lookahead: bool,
) -> usize {
    let limit = times.len().min(start + rows_max);
    let Some((time, other)) = next else { return limit };
    // In lookahead mode, a row sorts by the timestamp of the previous row.
    let comes_first = |row: usize| {
        (directed_time(times[row - usize::from(lookahead)], descending), series_index) < (time, other)
    };
    // Series usually alternate row by row.
    (start + 1..limit).find(|row| !comes_first(*row)).unwrap_or(limit)
}
