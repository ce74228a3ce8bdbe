//! Reads the rows of a series, and the first rows of a tag set. A *tag set* is the group of series that have
//! the same values for the `GROUP BY` tags.
//!
//! [`TopRows`] handles small limits. It visits one series at a time and retains only the first `limit` rows
//! overall. A series whose next row cannot be among them is not read, so finding the first row of a million
//! series reads a few blocks and needs memory only for `limit` rows. [`super::merger`] and [`super::passes`]
//! handle everything else.
//!
//! Rows with equal timestamps are returned in ascending series key order, in both scan directions. A
//! *directed time* is a timestamp, bitwise inverted in a descending scan, so that it always ascends in scan
//! order.

use std::collections::VecDeque;
use std::rc::Rc;

use smallvec::{SmallVec, smallvec};

use super::budget::Budget;
use super::cursor::{Cursor, CursorItem, UnreadBlock};
use super::filter::take_rows;
use super::gather::{RowRef, gather};
use super::projection::{OutputRows, Projection, SeriesProjection};
use super::request::{ScanChunk, ScanGroup};
use super::source::{MatchedSeries, Sources};
use crate::disk::Disk;
use crate::error::Result;
use crate::limits::rows_max as rows_max_of;
use crate::model::{Column, Rows, TimeRange};

/// Target number of rows per chunk: large enough to amortize the cost of a message, and small enough for the
/// L1 and L2 caches.
pub(crate) const CHUNK_ROWS: usize = 1024;
/// The largest limit that [`TopRows`] handles.
pub(crate) const TOP_ROWS_MAX: u64 = 4096;
/// Approximate cost in nanoseconds of each output value.
pub(super) const VALUE_NS: u64 = 8;
/// Approximate fixed cost in nanoseconds of each block or batch that a cursor returns, and of each of its
/// columns.
const ITEM_NS: u64 = 500;
const COLUMN_NS: u64 = 40;

/// The state shared by all series of a scan that returns rows.
pub(crate) struct ReadContext<'a, D: Disk> {
    pub sources: &'a Sources<D>,
    pub projection: &'a Projection,
    pub time: TimeRange,
    pub descending: bool,
    pub budget: &'a Budget,
}

impl<D: Disk> ReadContext<'_, D> {
    /// Splits `rows` after the first `first` rows in scan order. Returns those rows and the rest.
    fn split_first_rows(&self, rows: Rows, first: usize) -> (Rows, Rows) {
        let at = if self.descending { rows.len() - first } else { first };
        let (before, after) = (rows.slice(0, at), rows.slice(at, rows.len()));
        if self.descending { (after, before) } else { (before, after) }
    }

    /// Returns the last timestamp in scan order.
    fn last_time(&self, times: &[i64]) -> i64 {
        let last = if self.descending { times.first() } else { times.last() };
        last.copied().unwrap_or_default()
    }
}

/// Returns the number of rows per chunk for this many columns.
pub(super) fn chunk_rows(columns: usize) -> usize {
    CHUNK_ROWS.min(rows_max_of(columns))
}

#[inline]
pub(super) fn directed_time(time: i64, descending: bool) -> i64 {
    if descending { !time } else { time }
}

/// Reads the projected rows of one series.
pub(super) struct SeriesReader {
    pub(super) key: Rc<Vec<u8>>,
    pub(super) cursor: Cursor,
    projection: Rc<SeriesProjection>,
    /// Rows that have been decoded but not yet projected and returned.
    pub(super) buffered_rows: Option<Rows>,
}

impl SeriesReader {
    /// Opens a series, or returns `None` if none of its rows can pass the filter. `rows_hint` is the number
    /// of rows after which the caller may stop.
    pub(super) fn open<D: Disk>(
        context: &ReadContext<'_, D>,
        series: MatchedSeries,
        rows_hint: usize,
    ) -> Option<Self> {
        let projection = context.projection.for_series(&series.key)?;
        let ReadContext { sources, time, descending, .. } = *context;
        let cursor = Cursor::new(sources, series.locations, time, descending, rows_hint);
        Some(Self { key: Rc::new(series.key), cursor, projection, buffered_rows: None })
    }

    /// Returns a lower bound on the directed time of the next row, or `None` at the end of the series.
    pub(super) async fn bound<D: Disk>(&mut self, context: &ReadContext<'_, D>) -> Result<Option<i64>> {
        let next_buffered_time =
            self.buffered_rows.as_ref().and_then(|next_buffered_time| match context.descending {
                true => next_buffered_time.times.last(),
                false => next_buffered_time.times.first(),
            });
        let bound = match next_buffered_time {
            Some(time) => Some(*time),
            None => self.cursor.bound(context.sources, &self.key, &context.projection.fields).await?,
        };
        Ok(bound.map(|time| directed_time(time, context.descending)))
    }

    /// Returns the next rows in scan order, or `None` at the end. The result is never empty, and `rows_max`
    /// is a soft limit.
    pub(super) async fn next<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        rows_max: usize,
    ) -> Result<Option<OutputRows>> {
        let fields = &context.projection.fields;
        // Every output column uses memory in every row, so wide rows need a lower limit.
        let batch_rows_max = rows_max_of(context.projection.outputs.len());
        loop {
            let next = match self.buffered_rows.take() {
                Some(rest) => Some(CursorItem::Rows(rest)),
                None => self.cursor.next(context.sources, &self.key, fields).await?,
            };
            let Some(item) = next else { return Ok(None) };
            let (mut stored, mut unread, mut is_truncated) = match item {
                CursorItem::Rows(rows) if rows.len() > rows_max && self.projection.filter().is_none() => {
                    let (first, rest) = context.split_first_rows(rows, rows_max.min(batch_rows_max));
                    self.buffered_rows = Some(rest);
                    (first, None, false)
                }
                CursorItem::Rows(rows) => (rows, None, false),
                CursorItem::Unread(unread) => {
                    if !context.projection.may_pass(&self.projection, context.sources, &unread.block) {
                        continue;
                    }
                    if rows_max == 1
                        && let Some(row) = self.first_row_without_read(context, &unread)
                    {
                        context.sources.yield_budget.consume(VALUE_NS * row.columns.len() as u64).await;
                        if unread.block.rows > 1 {
                            self.cursor.put_back(unread, row.times[0]);
                        }
                        return Ok(Some(row));
                    }
                    let (rows, is_truncated) = self.read(context, &unread, rows_max).await?;
                    (rows, Some(unread), is_truncated)
                }
            };
            if stored.len() > batch_rows_max {
                let (first, rest) = context.split_first_rows(stored, batch_rows_max);
                stored = first;
                if unread.is_some() && rows_max < batch_rows_max {
                    // A small `rows_max` means that memory is short, so discard the remaining rows and read
                    // the block again later.
                    is_truncated = true;
                } else {
                    if let (Some(unread), true) = (unread.take(), is_truncated) {
                        self.cursor.put_back(unread, context.last_time(&rest.times));
                    }
                    self.buffered_rows = Some(rest);
                }
            }
            let columns = context.projection.outputs.len() as u64 + 1;
            let cost_ns = ITEM_NS + (COLUMN_NS + VALUE_NS * stored.len() as u64) * columns;
            context.sources.yield_budget.consume(cost_ns).await;
            let mut resume_after = context.last_time(&stored.times);
            let mut rows = context.projection.project(&self.projection, stored);
            if let Some(unread) = unread {
                if rows.len() > rows_max {
                    let start = if context.descending { rows.len() - rows_max } else { 0 };
                    rows.retain_range(start, start + rows_max);
                    resume_after = context.last_time(&rows.times);
                    is_truncated = true;
                }
                if is_truncated {
                    self.cursor.put_back(unread, resume_after);
                }
            }
            if rows.is_empty() {
                continue;
            }
            if context.descending && rows.len() > 1 {
                rows = reversed(&rows);
            }
            return Ok(Some(rows));
        }
    }

    /// Returns an unread block's first row in scan order, if it is known without reading the block.
    fn first_row_without_read<D: Disk>(
        &self,
        context: &ReadContext<'_, D>,
        unread: &UnreadBlock,
    ) -> Option<OutputRows> {
        let ReadContext { sources, projection, descending, .. } = *context;
        if self.projection.filter().is_some() || !unread.is_fully_in_range {
            return None;
        }
        let block = &unread.block;
        if let Some(row) = sources.cached_edge_row(block, descending) {
            return projection.keeps_every_row(&row).then(|| projection.project(&self.projection, row));
        }
        let time = if descending { block.time_max } else { block.time_min };
        projection
            .project_single_row(&self.projection, time, |field| sources.edge_value(block, field, descending))
    }

    /// Reads a block, and truncates it to the first `rows_max` rows in scan order if projection cannot drop
    /// any row. Also returns whether it was truncated.
    async fn read<D: Disk>(
        &self,
        context: &ReadContext<'_, D>,
        unread: &UnreadBlock,
        rows_max: usize,
    ) -> Result<(Rows, bool)> {
        let fields = &context.projection.fields;
        let is_filtered = self.projection.filter().is_some();
        let rows = self.cursor.read(context.sources, unread, fields).await?;
        if rows.len() <= rows_max || is_filtered || !context.projection.keeps_every_row(&rows) {
            return Ok((rows, false));
        }
        let start = if context.descending { rows.len() - rows_max } else { 0 };
        Ok((rows.slice(start, start + rows_max), true))
    }
}

fn reversed(rows: &OutputRows) -> OutputRows {
    let order: Vec<usize> = (0..rows.len()).rev().collect();
    pick_rows(&rows.times, &rows.columns, &order)
}

/// Returns the rows at the positions in `order`.
pub(super) fn pick_rows(times: &[i64], columns: &[Column], order: &[usize]) -> OutputRows {
    OutputRows {
        times: order.iter().map(|row| times[*row]).collect(),
        columns: columns.iter().map(|column| take_rows(column, order)).collect(),
    }
}

/// Copies rows from several chunks in the given order.
pub(super) fn gather_rows(chunks: &[Rc<OutputRows>], order: &[RowRef]) -> OutputRows {
    let times = order.iter().map(|(chunk, row)| chunks[*chunk as usize].times[*row as usize]).collect();
    // `gather` visits every chunk for each column, so with many chunks, pass it only the one of each row.
    if chunks.len() > order.len() {
        let columns: Vec<&[Column]> =
            order.iter().map(|(chunk, _)| chunks[*chunk as usize].columns.as_slice()).collect();
        let order: Vec<RowRef> = (0..).zip(order).map(|(at, (_, row))| (at, *row)).collect();
        return OutputRows { times, columns: gather(&columns, &order) };
    }
    let columns: Vec<&[Column]> = chunks.iter().map(|chunk| chunk.columns.as_slice()).collect();
    OutputRows { times, columns: gather(&columns, order) }
}

/// The distinct series keys of a chunk's rows.
#[derive(Default)]
pub(super) struct ChunkKeys {
    pub(super) keys: Vec<Vec<u8>>,
    /// Maps a series' index in the tag set to its index in `keys`.
    positions: hashbrown::HashMap<u32, u32>,
}

impl ChunkKeys {
    /// Returns the series' index in `keys`, adding `key` if the series is new to this chunk.
    pub(super) fn get_or_insert(&mut self, series: u32, key: &[u8]) -> u32 {
        *self.positions.entry(series).or_insert_with(|| {
            self.keys.push(key.to_vec());
            self.keys.len() as u32 - 1
        })
    }
}

/// The first `limit` rows of a tag set among the series seen so far. Used for small limits.
#[derive(Default)]
pub(crate) struct TopRows {
    limit: usize,
    /// (directed time, series index, chunk, row) of each retained row, in output order.
    entries: SmallVec<[(i64, u32, u32, u32); 1]>,
    chunks: SmallVec<[Rc<OutputRows>; 1]>,
    /// The keys of the series that have retained rows, sorted by series index.
    keys: SmallVec<[(u32, Rc<Vec<u8>>); 1]>,
    /// The index that the next added series gets.
    next_series: u32,
    reserved_bytes: u64,
}

/// Maximum number of candidate chunks before the retained rows are compacted into one.
const TOP_CHUNKS_MAX: usize = 64;

impl TopRows {
    pub(crate) fn new(limit: u64) -> Self {
        Self { limit: limit as usize, ..Self::default() }
    }

    /// Returns the directed time of the last retained row, once `limit` rows are retained. A series added
    /// later cannot contribute rows at or after this time.
    fn cutoff(&self) -> Option<i64> {
        if self.entries.len() < self.limit { None } else { self.entries.last().map(|row| row.0) }
    }

    /// Adds the rows of a series that are among the first `limit` rows so far. Series must be added in key
    /// order.
    pub(crate) async fn add_series<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        matched_series: MatchedSeries,
    ) -> Result<()> {
        let series_index = self.next_series;
        self.next_series += 1;
        let Some(mut series) = SeriesReader::open(context, matched_series, self.limit) else { return Ok(()) };
        let mut rows_added = 0;
        let mut is_key_stored = false;
        while rows_added < self.limit {
            let Some(bound) = series.bound(context).await? else { break };
            // For equal timestamps, the earlier series wins.
            if self.cutoff().is_some_and(|cutoff| bound >= cutoff) {
                break;
            }
            let Some(mut rows) = series.next(context, self.limit - rows_added).await? else { break };
            let rows_before_cutoff = match self.cutoff() {
                None => rows.len(),
                Some(cutoff) => {
                    rows.times.partition_point(|time| directed_time(*time, context.descending) < cutoff)
                }
            };
            let is_last = rows_before_cutoff < rows.len();
            rows.retain_range(0, rows_before_cutoff.min(self.limit - rows_added));
            rows_added += rows.len();
            if !rows.is_empty() {
                if !is_key_stored {
                    self.keys.push((series_index, series.key.clone()));
                    is_key_stored = true;
                }
                self.add(context, series_index, rows)?;
            }
            if is_last {
                break;
            }
        }
        Ok(())
    }

    fn add<D: Disk>(&mut self, context: &ReadContext<'_, D>, series: u32, rows: OutputRows) -> Result<()> {
        let chunk = self.chunks.len() as u32;
        let times = rows.times.iter().enumerate();
        self.entries.extend(
            times.map(|(row, time)| (directed_time(*time, context.descending), series, chunk, row as u32)),
        );
        // The old entries and the new entries are each sorted already, so the stable sort only has to merge
        // them.
        self.entries.sort();
        self.entries.truncate(self.limit);
        self.chunks.push(Rc::new(rows));
        if self.chunks.len() > TOP_CHUNKS_MAX {
            self.compact();
        }
        let rows: u64 = self.chunks.iter().map(|chunk| chunk.bytes()).sum();
        context.budget.resize(&mut self.reserved_bytes, rows + 32 * self.entries.len() as u64)
    }

    /// Copies the retained rows into a single chunk, and frees the rows and keys that are no longer needed.
    fn compact(&mut self) {
        let order: Vec<(u32, u32)> = self.entries.iter().map(|row| (row.2, row.3)).collect();
        self.chunks = smallvec![Rc::new(gather_rows(&self.chunks, &order))];
        for (at, row) in self.entries.iter_mut().enumerate() {
            (row.2, row.3) = (0, at as u32);
        }
        let mut series_indexes: Vec<u32> = self.entries.iter().map(|row| row.1).collect();
        series_indexes.sort_unstable();
        self.keys.retain(|(series_index, _)| series_indexes.binary_search(series_index).is_ok());
    }

    /// Discards the rows and releases their memory reservation.
    pub(crate) fn abandon(self, budget: &Budget) {
        budget.release(self.reserved_bytes);
    }

    /// Appends the result to `chunks` and releases the memory reservation.
    pub(crate) fn finish(mut self, budget: &Budget, group: ScanGroup, chunks: &mut VecDeque<ScanChunk>) {
        budget.release(self.reserved_bytes);
        // Usually all rows come from one series and need no compaction.
        let is_compact = |chunk: &Rc<OutputRows>| {
            chunk.len() == self.entries.len() && self.entries.iter().zip(0..).all(|(row, at)| row.3 == at)
        };
        if self.chunks.len() != 1 || !is_compact(&self.chunks[0]) {
            self.compact();
        }
        let mut rows = self.chunks.pop().map(Rc::unwrap_or_clone).unwrap_or_default();
        let chunk_rows = chunk_rows(rows.columns.len());
        if self.keys.len() == 1 && (1..=chunk_rows).contains(&rows.len()) {
            let series_keys = vec![Rc::unwrap_or_clone(self.keys.remove(0).1)];
            let series = vec![0; rows.len()];
            return chunks.push_back(rows.into_chunk(group, series, series_keys));
        }
        for start in (0..self.entries.len()).step_by(chunk_rows) {
            let end = (start + chunk_rows).min(self.entries.len());
            let part = if end - start == rows.len() {
                std::mem::take(&mut rows)
            } else {
                let mut part = rows.clone();
                part.retain_range(start, end);
                part
            };
            let mut keys = ChunkKeys::default();
            let series = self.entries[start..end]
                .iter()
                .map(|row| {
                    let at = self.keys.binary_search_by_key(&row.1, |(series_index, _)| *series_index);
                    keys.get_or_insert(row.1, at.map_or(&[], |at| self.keys[at].1.as_slice()))
                })
                .collect();
            chunks.push_back(part.into_chunk(group.clone(), series, keys.keys));
        }
    }
}
