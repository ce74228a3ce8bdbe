//! Returns the rows of a tag set in time order when its series do not all fit in memory. A *tag set* is the
//! group of series that have the same values for the `GROUP BY` tags.
//!
//! The reader makes repeated passes over the series. Each pass keeps the earliest rows that have not been
//! returned yet, using up to half of the scan's free memory budget. Later rows are skipped, usually without
//! being read, and are found again by a later pass. Memory use therefore depends only on the budget. The
//! number of passes grows with the ratio of data size to budget.

use std::collections::BinaryHeap;
use std::rc::Rc;

use tidemark_model::TimeRange;

use super::chunk::chunk_rows;
use super::context::{ReadContext, directed_time};
use super::gather::RowRef;
use super::projection::OutputRows;
use super::request::{ScanChunk, ScanGroup};
use super::rows::{Buffers, ChunkKeys, gather_rows};
use super::source::{AccessPattern, SeriesRef, SeriesRun, Sources};
use super::tag_sets::{TagSetFilter, check_series_limit};
use crate::disk::Disk;
use crate::error::Result;

/// Number of rows sorted or copied between yield checks.
const STEP_ROWS: usize = 1024;
/// Approximate cost in nanoseconds of sorting one row.
const SORT_ROW_NS: u64 = 100;
/// Approximate cost in nanoseconds of visiting a series without reading it.
const VISIT_SERIES_NS: u64 = 1_000;
/// Memory overhead per retained row. Its [`RowEntry`] counts twice, because sorting copies the entries from a
/// heap to a vector.
const ROW_ENTRY_BYTES: u64 = 2 * size_of::<RowEntry>() as u64;
/// Memory overhead per series key and per chunk.
const KEY_BYTES: u64 = 64;
const CHUNK_BYTES: u64 = 256;
/// A pass may use `1 / BUDGET_DIVISOR` of the free budget.
const BUDGET_DIVISOR: u64 = 2;

/// A position in a tag set's row order: directed time, then series key. The directed time is the timestamp,
/// bitwise inverted in a descending scan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Position {
    pub time: i64,
    pub key: Vec<u8>,
}

/// A row retained by the current pass. Entries sort in output order, and no two have the same time and
/// series.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RowEntry {
    /// The directed time; see [`Position`].
    time: i64,
    /// The index of the series within the pass.
    series: u32,
    /// The row's location: an index into [`PassRows::chunks`], and the row index within that chunk.
    chunk: u32,
    row: u32,
}

/// Reads the rows of one tag set in multiple passes. See the module documentation.
pub(crate) struct MultiPassReader {
    /// The next pass starts after this position, or at the first row if `None`.
    after: Option<Position>,
    /// True if rows remain for a later pass.
    has_more: bool,
    pass: PassRows,
    /// The rows of the current pass that have not been returned, in reverse output order.
    sorted_rows: Vec<RowEntry>,
}

/// The rows collected so far by one pass.
#[derive(Default)]
struct PassRows {
    /// A max-heap of the retained rows, so that the last row in output order is dropped first.
    entries: BinaryHeap<RowEntry>,
    /// The batches of column data that `entries` refer to.
    chunks: Vec<Rc<OutputRows>>,
    /// The size of the chunks and keys, including rows that are no longer retained.
    bytes: u64,
    /// The index, key and retained row count of each series, sorted by index.
    series: Vec<(u32, Vec<u8>, u32)>,
    /// Bytes reserved from the budget.
    reserved_bytes: u64,
    /// True if rows after the last retained row were skipped.
    is_truncated: bool,
}

impl MultiPassReader {
    /// Creates a reader for all rows after `after`.
    pub(crate) fn new(after: Option<Position>) -> Self {
        Self { after, has_more: true, pass: PassRows::default(), sorted_rows: Vec::new() }
    }

    /// Returns the next chunk of at most `rows_max` rows, or `None` at the end. `series_max` is the request's
    /// series limit.
    pub(crate) async fn next<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        filter: &TagSetFilter,
        series_max: u64,
        group: &ScanGroup,
        rows_max: u64,
    ) -> Result<Option<ScanChunk>> {
        if self.sorted_rows.is_empty() {
            self.pass.clear(context);
            if !self.has_more || rows_max == 0 {
                return Ok(None);
            }
            self.run_pass(context, filter, series_max).await?;
        }
        let count = (chunk_rows(context.projection.outputs.len()) as u64).min(rows_max) as usize;
        let rows: Vec<RowEntry> = (0..count).map_while(|_| self.sorted_rows.pop()).collect();
        let Some(last) = rows.last() else { return Ok(None) };
        self.after = Some(Position { time: last.time, key: self.pass.key(last.series).to_vec() });
        let mut keys = ChunkKeys::default();
        let series =
            rows.iter().map(|row| keys.get_or_insert(row.series, self.pass.key(row.series))).collect();
        let row_refs: Vec<RowRef> = rows.iter().map(|row| (row.chunk, row.row)).collect();
        let rows = gather_rows(&self.pass.chunks, &row_refs);
        Ok(Some(rows.into_chunk(group.clone(), series, keys.keys)))
    }

    /// Runs one pass over all series and stores the next rows in `sorted_rows`.
    async fn run_pass<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        filter: &TagSetFilter,
        series_max: u64,
    ) -> Result<()> {
        let bytes_max = context.budget.free() / BUDGET_DIVISOR;
        let mut stream = filter.series(context.sources, AccessPattern::All).await?;
        let (mut series_index, mut run, mut buffers) = (0u32, SeriesRun::default(), Buffers::default());
        while stream.next_run(context.sources, usize::MAX, &mut run).await? {
            for at in 0..run.len() {
                check_series_limit(u64::from(series_index) + 1, series_max)?;
                self.add_series(context, run.get(at), series_index, bytes_max, &mut buffers).await?;
                series_index += 1;
            }
        }
        self.has_more = self.pass.is_truncated;
        self.sorted_rows = Vec::with_capacity(self.pass.entries.len());
        while let Some(row) = self.pass.entries.pop() {
            self.sorted_rows.push(row);
            if self.sorted_rows.len().is_multiple_of(STEP_ROWS) {
                context.sources.yield_budget.consume(STEP_ROWS as u64 * SORT_ROW_NS).await;
            }
        }
        Ok(())
    }

    /// Adds the rows of one series that may belong to this pass.
    async fn add_series<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        series: SeriesRef<'_>,
        series_index: u32,
        bytes_max: u64,
        Buffers { reader, batch }: &mut Buffers,
    ) -> Result<()> {
        context.sources.yield_budget.consume(VISIT_SERIES_NS).await;
        let context = ReadContext { time: self.remaining_time_range(context, series.key), ..*context };
        if context.time.is_empty() || !reader.open(&context, series, usize::MAX) {
            return Ok(());
        }
        while let Some(bound) = reader.cursor.bound(&context, series.key).await? {
            if self.pass.is_past_cutoff(bound, series_index) {
                break;
            }
            if !reader.next(&context, series.key, usize::MAX, batch).await? {
                break;
            }
            let mut rows = batch.take_rows();
            let row_count = rows.len();
            let rows_before_cutoff = rows.times.partition_point(|time| {
                !self.pass.is_past_cutoff(directed_time(*time, context.descending), series_index)
            });
            rows.retain_range(0, rows_before_cutoff);
            self.pass.add(&context, series_index, series.key, rows);
            self.pass.reserve_or_shrink(context.sources, context.budget, bytes_max).await?;
            if rows_before_cutoff < row_count {
                break;
            }
        }
        Ok(())
    }

    /// Returns the time range in which this series' rows follow those already returned.
    fn remaining_time_range<D: Disk>(&self, context: &ReadContext<'_, D>, key: &[u8]) -> TimeRange {
        let Some(after) = &self.after else { return context.time };
        let time = directed_time(after.time, context.descending);
        // At the last returned timestamp, only series with greater keys remain.
        let is_time_consumed = key <= after.key.as_slice();
        let TimeRange { start, end } = context.time;
        match (context.descending, is_time_consumed) {
            (false, false) => TimeRange::new(start.max(time), end),
            (false, true) => TimeRange::new(start.max(time.saturating_add(1)), end),
            (true, false) => TimeRange::new(start, end.min(time.saturating_add(1))),
            (true, true) => TimeRange::new(start, end.min(time)),
        }
    }

    /// Releases the reader's memory reservation.
    pub(crate) fn finish<D: Disk>(mut self, context: &ReadContext<'_, D>) {
        self.pass.clear(context);
    }
}

impl PassRows {
    /// Returns whether a row must be left for a later pass. This is the case if the pass has already dropped
    /// rows for lack of memory, and this row sorts after the last retained row. `time` is a directed time.
    fn is_past_cutoff(&self, time: i64, series: u32) -> bool {
        self.is_truncated && self.entries.peek().is_none_or(|last| (time, series) > (last.time, last.series))
    }

    fn key(&self, series: u32) -> &[u8] {
        let at = self.series.binary_search_by_key(&series, |(number, _, _)| *number);
        at.map_or(&[], |at| self.series[at].1.as_slice())
    }

    fn add<D: Disk>(&mut self, context: &ReadContext<'_, D>, series: u32, key: &[u8], rows: OutputRows) {
        if rows.is_empty() {
            return;
        }
        let added = rows.len() as u32;
        match self.series.last_mut() {
            Some((number, _, count)) if *number == series => *count += added,
            _ => {
                self.series.push((series, key.to_vec(), added));
                self.bytes += key.len() as u64 + KEY_BYTES;
            }
        }
        // Series with few rows share chunks.
        let chunk_rows = chunk_rows(rows.columns.len());
        let fits_last_chunk = self.chunks.last().is_some_and(|last| last.len() + rows.len() <= chunk_rows);
        if !fits_last_chunk {
            self.chunks.push(Rc::default());
            self.bytes += CHUNK_BYTES;
        }
        let chunk_index = self.chunks.len() as u32 - 1;
        let Some(chunk) = self.chunks.last_mut() else { return };
        let first = chunk.len() as u32;
        self.entries.extend(rows.times.iter().enumerate().map(|(row, time)| RowEntry {
            time: directed_time(*time, context.descending),
            series,
            chunk: chunk_index,
            row: first + row as u32,
        }));
        self.bytes += rows.bytes();
        if chunk.is_empty() {
            *chunk = Rc::new(rows);
        } else {
            let chunk = Rc::make_mut(chunk);
            chunk.times.extend_from_slice(&rows.times);
            chunk.columns.iter_mut().zip(&rows.columns).for_each(|(to, from)| to.append(from));
        }
    }

    fn required_bytes(&self) -> u64 {
        self.bytes + self.entries.len() as u64 * ROW_ENTRY_BYTES
    }

    /// Reserves memory for the retained rows. Drops the later half of them until they fit in both `bytes_max`
    /// and the budget.
    async fn reserve_or_shrink<D: Disk>(
        &mut self,
        sources: &Sources<D>,
        budget: &super::budget::Budget,
        bytes_max: u64,
    ) -> Result<()> {
        loop {
            let required = self.required_bytes();
            let fits = required <= bytes_max || self.entries.len() <= 1;
            match if fits { budget.resize_required(&mut self.reserved_bytes, required) } else { Ok(()) } {
                Ok(()) if fits => return Ok(()),
                Err(error) if self.entries.len() <= 1 => return Err(error),
                _ => self.halve(sources).await,
            }
        }
    }

    /// Drops the later half of the retained rows and frees their memory.
    async fn halve<D: Disk>(&mut self, sources: &Sources<D>) {
        let retained_count = self.entries.len().div_ceil(2).min(self.entries.len() - 1).max(1);
        while self.entries.len() > retained_count {
            let Some(row) = self.entries.pop() else { break };
            if let Ok(at) = self.series.binary_search_by_key(&row.series, |(number, _, _)| *number) {
                self.series[at].2 -= 1;
            }
            if self.entries.len().is_multiple_of(STEP_ROWS) {
                sources.yield_budget.consume(STEP_ROWS as u64 * SORT_ROW_NS).await;
            }
        }
        self.is_truncated = true;
        self.series.retain(|(_, _, count)| *count > 0);
        // Rebuild the chunks without the dropped rows.
        let mut entries = std::mem::take(&mut self.entries).into_vec();
        let mut chunks = Vec::with_capacity(entries.len().div_ceil(STEP_ROWS));
        let column_count = self.chunks.iter().map(|chunk| chunk.columns.len()).max().unwrap_or(0);
        for (number, part) in entries.chunks_mut(chunk_rows(column_count)).enumerate() {
            let row_refs: Vec<RowRef> = part.iter().map(|row| (row.chunk, row.row)).collect();
            chunks.push(Rc::new(gather_rows(&self.chunks, &row_refs)));
            part.iter_mut().zip(0..).for_each(|(row, at)| (row.chunk, row.row) = (number as u32, at));
            sources.yield_budget.consume(STEP_ROWS as u64 * SORT_ROW_NS).await;
        }
        self.entries = entries.into();
        self.chunks = chunks;
        let keys: u64 = self.series.iter().map(|(_, key, _)| key.len() as u64 + KEY_BYTES).sum();
        let rows: u64 = self.chunks.iter().map(|chunk| chunk.bytes() + CHUNK_BYTES).sum();
        self.bytes = keys + rows;
    }

    fn clear<D: Disk>(&mut self, context: &ReadContext<'_, D>) {
        context.budget.release(self.reserved_bytes);
        *self = Self::default();
    }
}
