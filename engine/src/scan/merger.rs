//! Merges all series of a tag set by time and series key, and starts reading each one when the merge reaches
//! its first row. If their blocks do not all fit in the budget, each series buffers part of its block and
//! reads the block again later.
//!
//! A *short* series is read at once instead, into a *pool* of rows that it shares with others, and keeps no
//! cursor.
//!
//! In *lookahead mode*, each row is sorted by the timestamp of the previous row of its series instead of its
//! own; see [`super::request::ScanOutput::Rows`]. [`super::rows`] defines the other terms.

use std::ops::Range;
use std::rc::Rc;

use super::budget::Budget;
use super::chunk::{CHUNK_ROWS, chunk_rows};
use super::context::{ReadContext, directed_time};
use super::gather::RowRef;
use super::merge_queue::MergeQueue;
use super::projection::{Batch, OutputRows};
use super::request::{Groups, ScanChunk, ScanGroup};
use super::rows::{Buffers, SeriesReader, VALUE_NS, gather_rows};
use super::source::SeriesRef;
use crate::data::StringColumn;
use crate::disk::Disk;
use crate::error::Result;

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
    /// The average size of the rows that were buffered last, of any series.
    recent_row_bytes: usize,
    /// The most rows that the limit can need of one series.
    rows_hint: usize,
    /// Counts what the cursors of several series hold before their rows are buffered.
    cursors: Option<Budget>,
    /// The key of each series.
    keys: StringColumn,
    /// The last one is still being filled until the merge starts.
    pools: Vec<Buffered>,
    /// The bytes that more pooled rows and more index pages may take.
    pool_allowance: u64,
    page_allowance: usize,
    /// The bytes reserved until the merge ends.
    reserved_bytes: u64,
}

#[derive(Default)]
struct Buffered {
    rows: Rc<OutputRows>,
    /// The index that `rows` had when it was last added to a [`PendingChunk`].
    chunk_index: usize,
}

struct MergeInput {
    storage: Storage,
    /// The buffered rows that have not been returned yet.
    rows: Range<usize>,
    /// Their average size. It includes the key, from which tag columns are built later.
    row_bytes: usize,
    /// The index that the series had when it was last added to a [`PendingChunk`].
    key_index: usize,
}

enum Storage {
    Pool(usize),
    Own(Box<LongSeries>),
}

struct LongSeries {
    reader: SeriesReader,
    buffered: Option<Buffered>,
    reserved_bytes: u64,
    cursor_bytes: u64,
}

impl LongSeries {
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
    /// Indexes of series.
    keys: Vec<u32>,
}

impl PendingChunk {
    fn finish(mut self, group: &ScanGroup, keys: &StringColumn) -> ScanChunk {
        let OutputRows { times, columns } = match self.chunks.as_slice() {
            [whole] if self.keys.len() == 1 && whole.len() == self.order.len() => {
                Rc::unwrap_or_clone(self.chunks.remove(0))
            }
            chunks => gather_rows(chunks, &self.order),
        };
        let series_keys = StringColumn::from_ranges(
            self.keys.iter().map(|at| (keys.bytes.as_slice(), keys.range(*at as usize))),
        );
        let groups = Groups::one(group, times.len());
        ScanChunk::Rows { groups, times, columns, series: self.series, series_keys }
    }
}

/// Returns the index of `item` in `items`. Adds it unless it is at `last_index`, which is then updated.
#[inline]
fn get_or_add<T: Clone>(
    items: &mut Vec<T>,
    item: &T,
    is_same: impl Fn(&T, &T) -> bool,
    last_index: &mut usize,
) -> u32 {
    if !items.get(*last_index).is_some_and(|other| is_same(other, item)) {
        *last_index = items.len();
        items.push(item.clone());
    }
    *last_index as u32
}

/// Memory used by each series besides its key and rows: its input and its queue entry, with spare capacity.
const SERIES_BYTES: usize = 2 * (size_of::<MergeInput>() + size_of::<(i64, u32)>());

/// A pool is complete at this size, so that growing it never copies much.
const POOL_BYTES: u64 = 64 << 10;

impl SeriesMerger {
    /// Creates a merge without series. A `limit` of 0 means all rows.
    pub(crate) fn new(budget: &Budget, limit: u64, lookahead: bool) -> Self {
        // In lookahead mode, the first row of a series does not count toward the limit. The exception avoids
        // reading a block for a single row.
        let rows_hint = match limit {
            0 => usize::MAX,
            1 if lookahead => 1,
            limit => usize::try_from(limit).map_or(usize::MAX, |limit| limit.saturating_add(1)),
        };
        Self {
            series: Vec::new(),
            queue: MergeQueue::default(),
            lookahead,
            rows_left: if limit == 0 { u64::MAX } else { limit },
            cutoff: None,
            rows_max: None,
            recent_row_bytes: 0,
            rows_hint,
            cursors: None,
            keys: StringColumn::default(),
            pools: Vec::new(),
            // With a limit, most series may never be read.
            pool_allowance: if limit == 0 { budget.free() / 4 } else { 0 },
            page_allowance: budget.free() as usize / 8,
            reserved_bytes: 0,
        }
    }

    /// Adds a series. All must be added, in key order, before the first row is taken.
    pub(crate) async fn add_series<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        series: SeriesRef<'_>,
        Buffers { reader, batch }: &mut Buffers,
    ) -> Result<()> {
        if !reader.open(context, series, self.rows_hint) {
            return Ok(());
        }
        let (mut bytes, mut row_bytes) = (SERIES_BYTES + series.key.len(), series.key.len());
        let is_short = self.pool_allowance > POOL_BYTES
            && reader.cursor.is_short(
                context.sources,
                CHUNK_ROWS.min(POOL_BYTES as usize / (9 * context.projection.width() + 8)),
            )?;
        let pooled = if is_short { self.read_into_pool(context, series, reader, batch).await? } else { None };
        let (storage, rows, bound) = if let Some((start, added_bytes)) = pooled {
            let at = self.pools.len() - 1;
            let pool = &self.pools[at].rows;
            let Some(time) = pool.times.get(start) else { return Ok(()) };
            // A pool grows by doubling.
            (bytes, row_bytes) =
                (bytes + added_bytes * 3 / 2, row_bytes + added_bytes / (pool.len() - start));
            self.pool_allowance = self.pool_allowance.saturating_sub(bytes as u64);
            (Storage::Pool(at), start..pool.len(), directed_time(*time, context.descending))
        } else {
            bytes += size_of::<LongSeries>() + reader.cursor.fit_pages(&mut self.page_allowance);
            let Some(bound) = reader.cursor.bound(context, series.key).await? else { return Ok(()) };
            if self.cursors.is_none() && !self.series.is_empty() {
                self.cursors = context.budget.sibling();
            }
            let reader = std::mem::take(reader);
            let mut long =
                Box::new(LongSeries { reader, buffered: None, reserved_bytes: 0, cursor_bytes: 0 });
            long.charge_cursor(self.cursors.as_ref())?;
            (Storage::Own(long), 0..0, bound)
        };
        context.budget.reserve(bytes as u64)?;
        self.reserved_bytes += bytes as u64;
        self.queue.push((if self.lookahead { i64::MIN } else { bound }, self.series.len() as u32));
        self.series.push(MergeInput { storage, rows, row_bytes, key_index: 0 });
        self.keys.push(series.key);
        Ok(())
    }

    /// Appends a series to the last pool, and returns its first row there and its size. If its values turn
    /// out to be long, returns `None` with the reader back at the start.
    async fn read_into_pool<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        series: SeriesRef<'_>,
        reader: &mut SeriesReader,
        batch: &mut Batch,
    ) -> Result<Option<(usize, usize)>> {
        if self.pools.last().is_none_or(|pool| pool.rows.bytes() >= POOL_BYTES) {
            self.pools.push(Buffered::default());
        }
        let at = self.pools.len() - 1;
        let pool = Rc::make_mut(&mut self.pools[at].rows);
        let (start, mut bytes) = (pool.len(), 0);
        while reader.next(context, series.key, usize::MAX, batch).await? {
            bytes += batch.rows.bytes();
            if bytes > POOL_BYTES {
                pool.retain_range(0, start);
                // The other series are probably alike.
                self.pool_allowance = 0;
                reader.open(context, series, self.rows_hint);
                return Ok(None);
            }
            pool.append(&batch.rows, 0..batch.rows.len());
        }
        Ok(Some((start, bytes as usize)))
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
        let (mut pending, mut batch) = (PendingChunk::default(), Batch::default());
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
            let buffered = match &mut input.storage {
                Storage::Pool(at) => self.pools.get_mut(*at).filter(|_| !input.rows.is_empty()),
                Storage::Own(long) => long.buffered.as_mut(),
            };
            let Some(Buffered { rows: chunk, chunk_index }) = buffered else {
                if let Some(time) = self.load(context, series_index, &mut batch).await? {
                    // The queued time was only a lower bound, so requeue the series with the row's actual
                    // time.
                    self.queue.push((if self.lookahead { bound } else { time }, series_index));
                }
                continue;
            };
            debug_assert!(
                self.lookahead || bound == directed_time(chunk.times[input.rows.start], context.descending)
            );
            let next = self.queue.peek();
            let start = input.rows.start;
            let mut max_rows = max_rows - pending.order.len();
            if max_rows * input.row_bytes > bytes_max {
                max_rows = bytes_max.div_ceil(input.row_bytes);
            }
            let end = end_of_run(
                &chunk.times[..input.rows.end],
                start,
                max_rows,
                next,
                series_index,
                context.descending,
                self.lookahead,
            );
            let chunk_index = get_or_add(&mut pending.chunks, chunk, Rc::ptr_eq, chunk_index);
            let key_index = get_or_add(&mut pending.keys, &series_index, u32::eq, &mut input.key_index);
            pending.order.extend((start..end).map(|row| (chunk_index, row as u32)));
            pending.series.resize(pending.order.len(), key_index);
            input.rows.start = end;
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
                self.queue.push((last_row_time, series_index));
            } else if end < input.rows.end {
                self.queue.push((directed_time(chunk.times[end], context.descending), series_index));
            }
            if let (true, Storage::Own(long)) = (input.rows.is_empty(), &mut input.storage) {
                long.buffered = None;
                if !self.lookahead {
                    match long.reader.cursor.bound(context, self.keys.get(series_index as usize)).await? {
                        Some(bound) => self.queue.push((bound, series_index)),
                        None => context.budget.release(std::mem::take(&mut long.reserved_bytes)),
                    }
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
        Ok(Some(pending.finish(group, &self.keys)))
    }

    /// Buffers the next rows of a series. Returns the directed time of the first row, or `None` if the series
    /// is exhausted.
    async fn load<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        series_index: u32,
        batch: &mut Batch,
    ) -> Result<Option<i64>> {
        let rows_max =
            self.rows_max(context).min(self.rows_hint).min(self.long_rows_max(context.budget, series_index));
        let input = &mut self.series[series_index as usize];
        let Storage::Own(long) = &mut input.storage else { return Ok(None) };
        let key = self.keys.get(series_index as usize);
        if !long.reader.next(context, key, rows_max, batch).await? {
            context.budget.release(std::mem::take(&mut long.reserved_bytes));
            return Ok(None);
        }
        long.charge_cursor(self.cursors.as_ref())?;
        let rows = batch.take_rows();
        let (bytes, time) = (rows.bytes(), directed_time(rows.times[0], context.descending));
        context.budget.resize(&mut long.reserved_bytes, bytes + long.reader.cursor.loaded_bytes())?;
        self.recent_row_bytes = bytes as usize / rows.len();
        (input.rows, input.row_bytes) = (0..rows.len(), self.recent_row_bytes + key.len());
        long.buffered = Some(Buffered { rows: Rc::new(rows), chunk_index: 0 });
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

    /// Returns how many rows to buffer of a series, judged by their measured size, because strings can be far
    /// longer than [`Self::rows_max`] assumes. It applies once half of the target is taken, and divides the
    /// other half. Only lookahead mode needs it, which cannot fall back to multiple passes.
    fn long_rows_max(&self, budget: &Budget, series_index: u32) -> usize {
        if !self.lookahead || budget.can_spare(0) {
            return usize::MAX;
        }
        let at = series_index as usize;
        let own_bytes = self.series[at].row_bytes - self.keys.get(at).len();
        let row_bytes = if own_bytes > 0 { own_bytes } else { self.recent_row_bytes.max(1) };
        (budget.target() / 2 / (self.series.len() * row_bytes) as u64).max(BUFFERED_ROWS_MIN) as usize
    }

    /// Releases the merge's remaining memory reservation.
    pub(crate) fn finish(self, budget: &Budget) {
        let own_bytes = |input: &MergeInput| {
            if let Storage::Own(long) = &input.storage { long.reserved_bytes } else { 0 }
        };
        budget.release(self.reserved_bytes + self.series.iter().map(own_bytes).sum::<u64>());
    }
}

/// Returns the end index of the consecutive rows from `start` that can be output before switching to another
/// series. `next` is the (directed time, series index) of the earliest row of any other series. The range has
/// at least one row and at most `rows_max`.
#[inline]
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
