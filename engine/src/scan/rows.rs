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

use super::budget::Budget;
use super::chunk::{CHUNK_ROWS, chunk_rows};
use super::context::{ReadContext, directed_time};
use super::cursor::{Cursor, advance};
use super::filter::take_rows;
use super::gather::{RowRef, gather};
use super::open_chunk::{OPEN_CHUNK_BYTES, OpenChunk};
use super::projection::{Batch, OutputRows, SeriesProjection};
use super::request::{ScanChunk, ScanGroup};
use super::source::{LimitHint, SeriesRef};
use crate::data::Column;
use crate::disk::Disk;
use crate::error::Result;

/// The largest limit that [`TopRows`] handles.
pub(crate) const TOP_ROWS_MAX: u64 = 4096;
/// Approximate cost in nanoseconds of each output value.
pub(super) const VALUE_NS: u64 = 8;

/// Reads the projected rows of one series at a time.
#[derive(Default)]
pub(crate) struct SeriesReader {
    pub cursor: Cursor,
    projection: Option<Rc<SeriesProjection>>,
    /// True if the projection drops rows, so that a limit does not say how many to decode.
    drops_rows: bool,
}

/// What a scan reuses from series to series.
#[derive(Default)]
pub(crate) struct Buffers {
    pub reader: SeriesReader,
    pub batch: Batch,
}

impl SeriesReader {
    /// Opens a series, or returns false if none of its rows can pass the filter. `rows_hint` is the number
    /// of rows after which the caller may stop.
    pub(super) fn open<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        series: SeriesRef<'_>,
        rows_hint: usize,
    ) -> bool {
        self.projection = context.projection.for_series(series.key);
        let Some(projection) = &self.projection else { return false };
        self.drops_rows = projection.filter().is_some();
        let hint = LimitHint { rows: rows_hint, descending: context.descending };
        self.cursor.open(context.sources, series.locations, context.time, hint);
        true
    }

    /// Reads at least one row into `batch`, in scan order, or returns false at the end. `rows_max` is a soft
    /// limit.
    pub(super) async fn next<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        key: &[u8],
        rows_max: usize,
        batch: &mut Batch,
    ) -> Result<bool> {
        let Some(series) = &self.projection else { return Ok(false) };
        let wanted = LimitHint { rows: rows_max, descending: context.descending };
        while advance!(self.cursor, context, key) {
            let unread = self.cursor.block();
            if !context.projection.may_pass(series, context.sources, &unread.block) {
                unread.finish();
                continue;
            }
            let (time, limit) = (
                unread.time,
                LimitHint { rows: if self.drops_rows { usize::MAX } else { rows_max }, ..wanted },
            );
            let stored_count = match context.try_read(series, unread, limit, batch)? {
                Some(count) => count,
                None => Box::pin(context.read(series, unread, limit, batch)).await?,
            };
            let rows = &mut batch.rows;
            self.drops_rows |= rows.len() < stored_count;
            if rows.is_empty() {
                continue;
            }
            let kept = wanted.narrow(0..rows.len());
            if kept.len() < rows.len()
                && unread.rewind(wanted.after(time, rows.times[kept.start], rows.times[kept.end - 1]))
            {
                rows.retain_range(kept.start, kept.end);
            }
            // A small `rows_max` means that memory is short, or that the other rows are not needed.
            if rows_max < context.projection.batch_rows {
                unread.unload();
            }
            self.cursor.drop_finished();
            if context.descending && rows.len() > 1 {
                rows.times.reverse();
                rows.columns.iter_mut().for_each(Column::reverse);
            }
            return Ok(true);
        }
        Ok(false)
    }
}

/// Appends the first `limit` rows of the only series of a tag set to `chunk`. Returns false if they are too
/// large to share a chunk, which must then be flushed.
pub(super) async fn append_series<D: Disk>(
    context: &ReadContext<'_, D>,
    series: SeriesRef<'_>,
    limit: usize,
    Buffers { reader, batch }: &mut Buffers,
    chunk: &mut OpenChunk,
) -> Result<bool> {
    if !reader.open(context, series, limit) {
        return Ok(true);
    }
    let rows_max = CHUNK_ROWS.min(context.projection.batch_rows);
    if limit > rows_max && !reader.cursor.is_short(context.sources, rows_max)? {
        return Ok(false);
    }
    let mut rows_left = limit;
    while rows_left > 0 && reader.next(context, series.key, rows_left, batch).await? {
        let count = batch.rows.len().min(rows_left);
        chunk.bytes += batch.rows.bytes() as usize + count * series.key.len();
        if chunk.bytes > 4 * OPEN_CHUNK_BYTES {
            return Ok(false);
        }
        chunk.rows.append(&batch.rows, 0..count);
        rows_left -= count;
    }
    if rows_left < limit {
        chunk.series.resize(chunk.rows.len(), chunk.keys.len() as u32);
        chunk.keys.push(series.key);
    }
    Ok(true)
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
    entries: Vec<(i64, u32, u32, u32)>,
    chunks: Vec<Rc<OutputRows>>,
    /// The keys of the series that have retained rows, sorted by series index.
    keys: Vec<(u32, Vec<u8>)>,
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
        series: SeriesRef<'_>,
        Buffers { reader, batch }: &mut Buffers,
    ) -> Result<()> {
        let series_index = self.next_series;
        self.next_series += 1;
        let mut time = context.time;
        match self.cutoff() {
            Some(cutoff) if context.descending => time.start = (!cutoff).saturating_add(1),
            Some(cutoff) => time.end = cutoff,
            None => {}
        }
        if !reader.open(&ReadContext { time, ..*context }, series, self.limit) {
            return Ok(());
        }
        let mut rows_added = 0;
        let mut is_key_stored = false;
        while rows_added < self.limit {
            let Some(bound) = reader.cursor.bound(context, series.key).await? else { break };
            // For equal timestamps, the earlier series wins.
            if self.cutoff().is_some_and(|cutoff| bound >= cutoff) {
                break;
            }
            if !reader.next(context, series.key, self.limit - rows_added, batch).await? {
                break;
            }
            let mut rows = batch.take_rows();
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
                    self.keys.push((series_index, series.key.to_vec()));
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
        self.chunks = vec![Rc::new(gather_rows(&self.chunks, &order))];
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
        self.compact();
        let mut rows = self.chunks.pop().map(Rc::unwrap_or_clone).unwrap_or_default();
        let chunk_rows = chunk_rows(rows.columns.len());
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
