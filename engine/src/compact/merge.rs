//! Incrementally merges adjacent TSM files into one, dropping the rows that tombstones mask.
//!
//! A *version* is a write's hybrid logical clock (HLC) timestamp and node ID, and the higher version wins.
//! The replication *watermark* is the lowest version that may still arrive from another node.
//!
//! 1. The series of all inputs are visited in key order.
//! 2. A series with one small block per file takes the fast path in `small.rs`. Otherwise its blocks are
//!    processed in order of start time. A block is copied without decoding if it overlaps no other block or
//!    tombstone and has at least [`COPY_ROWS_MIN`] rows. A smaller block is also copied if it has no small
//!    neighbor to be merged with.
//! 3. All other blocks are decoded and buffered. Buffered rows before the start of the next block are final.
//!    For equal timestamps, the field from the later file wins, or the higher version if the rows have
//!    versions. Final rows are written as full blocks, which coalesces small blocks.
//!
//! A compaction holds the read-ahead blocks of each file ([`READ_AHEAD_BYTES`], or less with a small pool),
//! the overlapping rows, and the writer's buffers. This memory is charged to the core's compaction pool. If a
//! compaction of more than [`FILES_MIN`] files exceeds the pool, it fails with [`Error::Full`] and should be
//! retried with fewer files.

use std::cell::RefCell;
use std::cmp::Ordering;
use std::ops::Range;
use std::rc::Rc;

use smallvec::SmallVec;
use tidemark_memory::{Pool, Reservation};
use tidemark_model::{FieldType, TimeRange};

use crate::cache::Cache;
use crate::codec::Encodings;
use crate::compact::cache_input::CacheInput;
use crate::compact::file::ShardFile;
use crate::compact::input::{CompactionInput, Series};
use crate::compact::ordering::merge_rows;
use crate::compact::plan::FILES_MIN;
use crate::compact::small::SmallRows;
use crate::compact::snapshot::{estimate_work, write_rows};
use crate::compact::tombstone::{Mask, Tombstone, masks};
use crate::data::{Column, Rows, Version, split_for_merge};
use crate::disk::Disk;
use crate::error::Result;
use crate::index::active::ActiveIndex;
use crate::task::YieldBudget;
use crate::tsm::{BLOCK_ROWS_MAX, BLOCK_STRING_BYTES_MAX, BlockCache, FileMeta, TsmWriter};

/// Bytes of block data read ahead per file.
const READ_AHEAD_BYTES: u64 = 256 << 10;
const READ_AHEAD_BYTES_MIN: u64 = 32 << 10;
/// The read-ahead of all files and the buffered rows may each use 1/N of the pool.
const READ_AHEAD_POOL_DIVISOR: u64 = 4;
const BUFFERED_POOL_DIVISOR: u64 = 4;
/// Blocks with fewer rows are merged with their neighbors. A cache snapshot can start as soon as its series
/// average half a block of rows. This value is 3/8 of a block, so that most blocks of such a snapshot are
/// copied without decoding.
const COPY_ROWS_MIN: u32 = BLOCK_ROWS_MAX as u32 / 8 * 3;
/// The cost of merging a small series, excluding its values, in yield budget units.
const SMALL_SERIES_WORK: u64 = 800;
/// When this many rows are buffered, those that no remaining block can overlap are written.
const BUFFERED_ROWS_MAX: usize = 4 * BLOCK_ROWS_MAX;

/// Progress counters of a compaction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct CompactionCounts {
    pub bytes_read: u64,
    pub blocks_copied: u64,
    pub blocks_merged: u64,
}

/// Selects the values and versions that a compaction writes to its output.
#[derive(Debug, Clone)]
pub(crate) enum VersionFilter {
    /// Writes all values, but strips the versions that are in this range.
    All(Range<Version>),
    /// Writes only the values that have at least this version, each with its version.
    Since(Version),
}

impl VersionFilter {
    fn apply(&self, rows: &mut Rows) {
        match self {
            Self::All(obsolete_versions) => rows.strip_versions(obsolete_versions),
            Self::Since(since) => rows.retain_versions_since(*since),
        }
    }
}

/// A compaction in progress. `inputs` is ordered oldest first.
pub(crate) struct Merge<D: Disk> {
    inputs: Vec<CompactionInput<D>>,
    /// An optional input that is newer than all files.
    cache: Option<CacheInput>,
    writer: TsmWriter<D>,
    /// Index of the input whose tag index pages the output can reuse. The pages are copied unchanged if that
    /// input has the same series as the output.
    tag_source: Option<usize>,
    tombstones: Rc<Vec<Rc<Tombstone>>>,
    version_filter: VersionFilter,
    /// True if rows may have versions.
    has_versions: bool,
    /// Input blocks are re-encoded if the output is cold and they are not, or if they are in a newer format.
    encodings: Encodings,
    read_ahead_bytes: u64,
    buffered_bytes_max: u64,
    /// This compaction's share of the memory pool.
    charge: Reservation,
    /// The key of the current series, and the indexes of the inputs that contain it.
    key: Vec<u8>,
    current_inputs: SmallVec<usize, 16>,
    /// Reusable row buffer for the small-series fast path.
    small_rows: SmallRows,
    pub counts: CompactionCounts,
}

impl<D: Disk> Merge<D> {
    /// Starts merging `files` (oldest first) into a new file at `path`. The output is added to `block_cache`,
    /// and memory is charged to `pool`.
    #[expect(clippy::too_many_arguments, reason = "the arguments all have distinct types")]
    pub(crate) async fn start(
        disk: &D,
        pool: &Pool,
        block_cache: &Rc<BlockCache>,
        path: &str,
        files: &[Rc<ShardFile<D>>],
        tombstones: Rc<Vec<Rc<Tombstone>>>,
        version_filter: VersionFilter,
        encodings: Encodings,
    ) -> Result<Self> {
        let keeps_all_values = matches!(version_filter, VersionFilter::All(_));
        let mut inputs = Vec::with_capacity(files.len());
        for file in files {
            inputs.push(CompactionInput::open(file).await?);
        }
        let read_ahead_bytes = pool.limit() / READ_AHEAD_POOL_DIVISOR / inputs.len().max(1) as u64;
        let mut writer = TsmWriter::create(disk, path, encodings).await?.with_cache(block_cache);
        // Tag pages cannot be reused if rows may be dropped, because a whole series could disappear.
        let tag_source = (0..inputs.len()).rev().max_by_key(|at| inputs[*at].reader.meta().series);
        let tag_source = tag_source.filter(|_| tombstones.is_empty() && keeps_all_values);
        let tag_source = tag_source.filter(|at| inputs[*at].reader.meta().format <= encodings.format);
        if let Some(at) = tag_source {
            writer = writer.reuse_tags_from(&inputs[at].reader).await?;
        }
        let has_versions = !keeps_all_values || inputs.iter().any(|input| input.reader.meta().has_versions);
        Ok(Self {
            inputs,
            cache: None,
            writer,
            tag_source,
            tombstones,
            version_filter,
            has_versions,
            encodings,
            read_ahead_bytes: read_ahead_bytes.clamp(READ_AHEAD_BYTES_MIN, READ_AHEAD_BYTES),
            buffered_bytes_max: pool.limit() / BUFFERED_POOL_DIVISOR,
            charge: pool.empty(),
            key: Vec::new(),
            current_inputs: SmallVec::new(),
            small_rows: SmallRows::default(),
            counts: CompactionCounts::default(),
        })
    }

    /// Adds a sealed cache generation (cached rows set aside for writing to a file) as the newest input. Must
    /// be called before the first call to `step`.
    pub(crate) async fn add_cache(
        &mut self,
        index: Rc<RefCell<ActiveIndex>>,
        sealed: Rc<RefCell<Cache>>,
        yield_budget: &YieldBudget,
    ) {
        let cache = CacheInput::open(index, sealed, yield_budget).await;
        self.has_versions |= cache.tracks_versions();
        self.cache = Some(cache);
    }

    /// Merges about `budget_bytes` of input and returns whether more remains. Fails with [`Error::Full`] if
    /// the pool is too small for this many files.
    pub(crate) async fn step(&mut self, budget_bytes: u64, yield_budget: &YieldBudget) -> Result<bool> {
        let until = self.counts.bytes_read.saturating_add(budget_bytes);
        loop {
            let mut was_refilled = false;
            for input in &mut self.inputs {
                was_refilled |= input.fill(self.read_ahead_bytes, &mut self.counts).await?;
            }
            if was_refilled {
                self.charge(0)?;
                if self.counts.bytes_read > until {
                    return Ok(true);
                }
            }
            let Some(is_cached) = self.select_next_series() else { return Ok(false) };
            let tag_source = self.tag_source.filter(|at| self.current_inputs.contains(at));
            let position = tag_source.and_then(|at| Some(self.inputs[at].peek()?.position));
            self.writer.begin_series_at(&self.key, position)?;
            if !self.merge_small(is_cached, yield_budget).await? {
                self.merge_series(is_cached, yield_budget).await?;
            }
            if let Some(cache) = self.cache.as_mut().filter(|_| is_cached) {
                cache.advance(yield_budget).await;
            }
        }
    }

    /// Merges all remaining series.
    pub(crate) async fn run(&mut self, yield_budget: &YieldBudget) -> Result<()> {
        self.step(u64::MAX, yield_budget).await.map(drop)
    }

    /// Finds the next series and sets `key` and `current_inputs`. Returns whether the cache also contains the
    /// series, or `None` if all inputs are exhausted.
    fn select_next_series(&mut self) -> Option<bool> {
        self.current_inputs.clear();
        let mut next: Option<&Vec<u8>> = None;
        for (at, input) in self.inputs.iter().enumerate() {
            let Some(series) = input.peek() else { continue };
            match next.map_or(Ordering::Less, |next| series.key.cmp(next)) {
                Ordering::Less => {
                    next = Some(&series.key);
                    self.current_inputs.clear();
                    self.current_inputs.push(at);
                }
                Ordering::Equal => self.current_inputs.push(at),
                Ordering::Greater => {}
            }
        }
        let mut is_cached = false;
        if let Some(key) = self.cache.as_ref().and_then(CacheInput::key) {
            let order = next.map_or(Ordering::Less, |next| key.cmp(next));
            is_cached = order.is_le();
            if order.is_lt() {
                next = Some(key);
                self.current_inputs.clear();
            }
        }
        self.key.clear();
        self.key.extend_from_slice(next?);
        Some(is_cached)
    }

    /// Merges the current series on the fast path if it is small and there are no tombstones. Returns false
    /// if the fast path does not apply.
    async fn merge_small(&mut self, is_cached: bool, yield_budget: &YieldBudget) -> Result<bool> {
        if self.encodings.is_cold || self.has_versions || !self.tombstones.is_empty() {
            return Ok(false);
        }
        let inputs: SmallVec<&CompactionInput<D>, 16> =
            self.current_inputs.iter().map(|&at| &self.inputs[at]).collect();
        let cached = self.cache.as_ref().filter(|_| is_cached).map(CacheInput::all_rows);
        if cached == Some(None) || !self.small_rows.gather(&inputs, cached.flatten(), &mut self.writer)? {
            return Ok(false);
        }
        self.counts.blocks_merged += inputs.len() as u64;
        drop(inputs);
        self.small_rows.write(&mut self.writer).await?;
        for &at in &self.current_inputs {
            let input = &mut self.inputs[at];
            if let Some(series) = input.buffered.pop_front() {
                input.recycle(series);
            }
        }
        yield_budget.consume(SMALL_SERIES_WORK + 10 * self.small_rows.len() as u64).await;
        Ok(true)
    }

    /// Completes the output file, syncs it and gives it its final name. The metadata is `None` if no rows
    /// remained.
    pub(crate) async fn finish(self) -> Result<(Option<FileMeta>, CompactionCounts)> {
        let metas = self.inputs.iter().map(|input| input.reader.meta());
        let cache = self.cache.as_ref().map(CacheInput::versions);
        let versions = || metas.clone().map(|meta| (meta.version_min, meta.version_max)).chain(cache);
        let version_min = versions().map(|(min, _)| min).min().unwrap_or_default();
        let version_max = versions().map(|(_, max)| max).max().unwrap_or_default();
        let meta = self.writer.finish(version_min, version_max).await?;
        Ok((meta, self.counts))
    }

    /// Cancels the compaction and removes its partial output.
    pub(crate) async fn abandon(self) -> Result<()> {
        self.writer.abandon().await
    }

    /// Updates the pool charge to the current memory usage, including `buffered` bytes of decoded rows.
    fn charge(&mut self, buffered: u64) -> Result<()> {
        let read_ahead: u64 = self.inputs.iter().map(|input| input.buffered_bytes).sum();
        let cached = self.cache.as_ref().map_or(0, CacheInput::bytes);
        self.charge.set(read_ahead + cached + buffered + self.writer.memory_bytes() as u64);
        let pool = self.charge.account();
        match self.inputs.len() > FILES_MIN && pool.used() > pool.limit() {
            true => Err(pool.reject().into()),
            false => Ok(()),
        }
    }

    /// Merges the current series block by block (steps 2 and 3 in the module documentation). `is_cached` is
    /// true if the cache also has rows of this series.
    async fn merge_series(&mut self, is_cached: bool, yield_budget: &YieldBudget) -> Result<()> {
        let mut parts: Vec<InputSeries> = Vec::new();
        for &at in &self.current_inputs {
            let input = &mut self.inputs[at];
            if let Some(series) = input.buffered.pop_front() {
                let masks: Vec<Mask> = masks(&self.tombstones, input.id, &self.key).collect();
                parts.push(InputSeries { input: at, series, masks });
            }
        }
        let mut buffered = RowBuffer::default();
        loop {
            let next_cached_time = self.cache.as_ref().filter(|_| is_cached).and_then(CacheInput::next_time);
            let first = earliest_input(&parts);
            let is_cache_next =
                next_cached_time.is_some_and(|time| first.is_none_or(|at| time < parts[at].next_time()));
            if let Some(cache) = self.cache.as_mut().filter(|_| is_cache_next) {
                buffered.add(self.inputs.len(), cache.take_rows(yield_budget).await);
            } else if let Some(at) = first {
                self.merge_block(&mut parts, at, next_cached_time, &mut buffered, yield_budget).await?;
            } else {
                break;
            }
            self.charge(buffered.bytes)?;
            let should_flush =
                buffered.rows >= BUFFERED_ROWS_MAX || buffered.bytes >= self.buffered_bytes_max;
            if should_flush && let Some(next) = self.next_time(&parts, is_cached) {
                self.flush_buffered(&mut buffered, next, false, yield_budget).await?;
            }
        }
        for part in parts {
            self.inputs[part.input].recycle(part.series);
        }
        self.flush_buffered(&mut buffered, i64::MAX, true, yield_budget).await
    }

    /// Returns the earliest timestamp of the current series that has not been buffered yet.
    fn next_time(&self, parts: &[InputSeries], is_cached: bool) -> Option<i64> {
        let cached = self.cache.as_ref().filter(|_| is_cached).and_then(CacheInput::next_time);
        earliest_input(parts).map(|at| parts[at].next_time()).into_iter().chain(cached).min()
    }

    /// Copies the next block of `parts[at]` to the output, or decodes and buffers its rows.
    /// `next_cached_time` is the timestamp of the next row in the cache.
    async fn merge_block(
        &mut self,
        parts: &mut [InputSeries],
        at: usize,
        next_cached_time: Option<i64>,
        buffered: &mut RowBuffer,
        yield_budget: &YieldBudget,
    ) -> Result<()> {
        let input = &self.inputs[parts[at].input];
        let popped =
            input.take_block(&mut parts[at].series.blocks, self.read_ahead_bytes, &mut self.counts).await?;
        let Some((block, bytes)) = popped else { return Ok(()) };
        let span = TimeRange::new(block.min_time, block.max_time.saturating_add(1));
        let next_block = earliest_input(parts).map(|at| &parts[at].series.blocks[0].0);
        let next = next_block.map(|next| next.min_time).into_iter().chain(next_cached_time).min();
        let is_large = |rows| rows >= COPY_ROWS_MIN;
        let is_masked = parts[at].masks.iter().any(|mask| mask.time.overlaps(&span));
        let is_disjoint =
            buffered.time_max() < block.min_time && next.is_none_or(|next| next > block.max_time);
        // Re-encoding a small block gains nothing unless it has a small neighbor to be merged with.
        let should_copy = is_large(block.rows)
            || (buffered.is_empty()
                && next_cached_time.is_none()
                && next_block.is_none_or(|next| is_large(next.rows)));
        let can_copy = (input.reader.meta().is_cold || !self.encodings.is_cold)
            && input.reader.meta().format <= self.encodings.format
            && !input.has_versions(&block)
            && matches!(self.version_filter, VersionFilter::All(_));
        if is_disjoint && should_copy && can_copy && !is_masked {
            self.flush_buffered(buffered, i64::MAX, true, yield_budget).await?;
            let length = bytes.len() as u64;
            let input = &self.inputs[parts[at].input];
            self.writer.copy_block_bytes(&input.reader, &block, bytes).await?;
            self.counts.blocks_copied += 1;
            yield_budget.consume(1024 + length).await;
            return Ok(());
        }
        let mut rows = input.decode(&block, &bytes)?;
        self.counts.blocks_merged += 1;
        parts[at].masks.iter().for_each(|mask| mask.apply(&mut rows));
        if self.has_versions {
            rows.set_version_floor(input.floor);
        }
        yield_budget.consume(estimate_work(&rows)).await;
        buffered.add(parts[at].input, rows);
        Ok(())
    }

    /// Writes the buffered rows before `cutoff`, or all of them if `cutoff` is `i64::MAX`. Unless
    /// `flush_partial` is set, a small remainder after the last full block stays buffered.
    async fn flush_buffered(
        &mut self,
        buffered: &mut RowBuffer,
        cutoff: i64,
        flush_partial: bool,
        yield_budget: &YieldBudget,
    ) -> Result<()> {
        let groups = buffered.take_before(cutoff);
        let last = groups.len().saturating_sub(1);
        for (at, group) in groups.into_iter().enumerate() {
            let mut rows = merge_rows(group, yield_budget).await;
            let rest = rows.len() % BLOCK_ROWS_MAX;
            if at == last && !flush_partial && rest > 0 {
                let remainder = rows.slice(rows.len() - rest, rows.len());
                // Long strings fill a block well before it has the maximum row count.
                let strings =
                    remainder.columns.iter().filter(|column| column.field_type() == FieldType::String);
                if strings.map(Column::bytes).sum::<usize>() < BLOCK_STRING_BYTES_MAX {
                    // No later rows overlap these, so they can be attributed to the oldest input.
                    buffered.add_oldest(remainder);
                    rows.truncate(rows.len() - rest);
                }
            }
            if self.has_versions {
                self.version_filter.apply(&mut rows);
            }
            if rows.is_empty() {
                continue;
            }
            write_rows(&mut self.writer, &rows).await?;
            yield_budget.consume(estimate_work(&rows)).await;
        }
        Ok(())
    }
}

/// The unprocessed blocks of the current series in one input.
struct InputSeries {
    input: usize,
    series: Series,
    masks: Vec<Mask>,
}

impl InputSeries {
    /// Returns the start time of the next block, or `i64::MAX` if there is none.
    fn next_time(&self) -> i64 {
        self.series.blocks.front().map_or(i64::MAX, |(block, _)| block.min_time)
    }
}

/// Returns the index in `parts` of the input whose next block starts first. If several start at the same
/// time, returns the oldest input.
fn earliest_input(parts: &[InputSeries]) -> Option<usize> {
    let has_blocks = |at: &usize| !parts[*at].series.blocks.is_empty();
    (0..parts.len()).filter(has_blocks).min_by_key(|at| parts[*at].next_time())
}

/// Decoded rows waiting to be written, each run tagged with the index of its input.
#[derive(Default)]
struct RowBuffer {
    runs: Vec<(usize, Rows)>,
    rows: usize,
    bytes: u64,
}

impl RowBuffer {
    fn is_empty(&self) -> bool {
        self.rows == 0
    }

    fn time_max(&self) -> i64 {
        self.runs.iter().filter_map(|(_, rows)| rows.times.last()).copied().max().unwrap_or(i64::MIN)
    }

    fn add(&mut self, input: usize, rows: Rows) {
        if !rows.is_empty() {
            self.rows += rows.len();
            self.bytes += rows.bytes() as u64;
            self.runs.push((input, rows));
        }
    }

    /// Adds rows as the oldest run. They must not overlap any other rows.
    fn add_oldest(&mut self, rows: Rows) {
        self.add(0, rows);
        self.runs.rotate_right(1);
    }

    /// Removes and returns the rows before `cutoff`, or all rows if it is `i64::MAX`. They are split into
    /// groups that are small enough to merge, each ordered oldest input first.
    fn take_before(&mut self, cutoff: i64) -> Vec<Vec<Rows>> {
        // The sort is stable, so runs from the same input keep their order.
        self.runs.sort_by_key(|(input, _)| *input);
        let mut ready_runs = Vec::with_capacity(self.runs.len());
        (self.rows, self.bytes) = (0, 0);
        for (input, mut rows) in std::mem::take(&mut self.runs) {
            if cutoff < i64::MAX && rows.times.last().is_some_and(|&last| last >= cutoff) {
                let mut later = rows.clone();
                later.retain_range(TimeRange::new(cutoff, i64::MAX));
                rows.retain_range(TimeRange::new(i64::MIN, cutoff));
                self.add(input, later);
            }
            if !rows.is_empty() {
                ready_runs.push(rows);
            }
        }
        split_for_merge(ready_runs)
    }
}
