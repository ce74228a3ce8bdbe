//! Incrementally merges adjacent TSM files into one, dropping the rows that tombstones mask.
//!
//! 1. The series of all inputs are visited in key order.
//! 2. A series with one small block per file takes the fast path in `small.rs`. Otherwise its blocks are
//!    processed in order of start time. A block is copied without decoding if it overlaps no other block or
//!    tombstone and is nearly half full or more. A smaller block is also copied if it has no small neighbor
//!    to be merged with.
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

use crate::cache::Cache;
use crate::codec::Temperature;
use crate::compact::cache_input::CacheLane;
use crate::compact::file::ShardFile;
use crate::compact::input::{Lane, Series};
use crate::compact::ordering::merged;
use crate::compact::plan::FILES_MIN;
use crate::compact::small::SmallRows;
use crate::compact::snapshot::{work_of, write_rows};
use crate::compact::tombstone::{Mask, Tombstone, masks};
use crate::disk::Disk;
use crate::error::Result;
use crate::index::active::ActiveIndex;
use crate::model::versions::last_before;
use crate::model::{Rows, TimeRange, Version, in_parts};
use crate::pool::{Charge, Pool};
use crate::task::yield_budget::Pace;
use crate::tsm::{BLOCK_ROWS_MAX, BlockCache, FileMeta, TsmWriter};

/// Bytes of block data read ahead per file.
const READ_AHEAD_BYTES: u64 = 256 << 10;
const READ_AHEAD_BYTES_MIN: u64 = 32 << 10;
/// The read-ahead of all files and the buffered rows may each use 1/N of the pool.
const READ_AHEAD_PART: u64 = 4;
const GATHERED_PART: u64 = 4;
/// Blocks with fewer rows are merged with their neighbors. The value is below half a block, so that the
/// blocks of a snapshot triggered at an average of half a block per series can be copied.
const COPY_ROWS_MIN: u32 = BLOCK_ROWS_MAX as u32 / 8 * 3;
/// The cost of merging a small series, excluding its values, in yield budget units.
const SMALL_SERIES_WORK: u64 = 800;
/// The number of buffered rows at which final rows are flushed.
const GATHERED_ROWS_MAX: usize = 4 * BLOCK_ROWS_MAX;

/// Progress counters of a compaction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MergeCounts {
    pub bytes_read: u64,
    pub blocks_copied: u64,
    pub blocks_merged: u64,
}

/// Selects the values and versions that a compaction writes to its output.
#[derive(Debug, Clone)]
pub enum Kept {
    /// Writes all values, but strips the versions that are in this range.
    All(Range<Version>),
    /// Writes only the values whose version is in `span`, each with its version. A value without a version is
    /// treated as having the last version before `watermark`.
    Within { span: Range<Version>, settled: Version },
}

impl From<Range<Version>> for Kept {
    fn from(settled: Range<Version>) -> Self {
        Self::All(settled)
    }
}

impl Kept {
    fn apply(&self, rows: &mut Rows) {
        match self {
            Self::All(obsolete_versions) => rows.forget_versions(obsolete_versions),
            Self::Within { span, settled } => rows.keep_within(span, *settled),
        }
    }
}

/// A compaction in progress. `inputs` is ordered oldest first.
pub struct Merge<D: Disk> {
    lanes: Vec<Lane<D>>,
    /// An optional input that is newer than all files.
    cache: Option<CacheLane>,
    writer: TsmWriter<D>,
    /// Index of the input whose tag pages can be reused, provided that it contains every output series.
    followed: Option<usize>,
    tombstones: Rc<Vec<Rc<Tombstone>>>,
    kept: Kept,
    /// True if rows may have versions.
    has_versions: bool,
    /// True if the output uses the cold encodings. Blocks from files that do not are then re-encoded.
    is_cold: bool,
    read_ahead_bytes: u64,
    gathered_bytes_max: u64,
    charge: Charge,
    /// The key of the current series, and the indexes of the inputs that contain it.
    key: Vec<u8>,
    with_it: SmallVec<[usize; 16]>,
    /// Reusable row buffer for the small-series fast path.
    small: SmallRows,
    pub counts: MergeCounts,
}

impl<D: Disk> Merge<D> {
    /// Starts merging `files` (oldest first) into a new file at `path`. The output is added to the block
    /// cache `blocks`, and memory is charged to `pool`.
    #[expect(clippy::too_many_arguments, reason = "the arguments all have distinct types")]
    pub async fn start(
        disk: &D,
        pool: &Pool,
        blocks: &Rc<BlockCache>,
        path: &str,
        files: &[Rc<ShardFile<D>>],
        tombstones: Rc<Vec<Rc<Tombstone>>>,
        kept: impl Into<Kept>,
        temperature: Temperature,
    ) -> Result<Self> {
        let kept = kept.into();
        let is_whole = matches!(kept, Kept::All(_));
        let mut lanes = Vec::with_capacity(files.len());
        for file in files {
            lanes.push(Lane::open(file).await?);
        }
        let read_ahead_bytes = pool.max() / READ_AHEAD_PART / lanes.len().max(1) as u64;
        let mut writer = TsmWriter::create(disk, path, temperature).await?.keep_in(blocks);
        // Tag pages cannot be reused if rows may be dropped, because a whole series could disappear.
        let followed = (0..lanes.len()).rev().max_by_key(|at| lanes[*at].reader.meta().series);
        let followed = followed.filter(|_| tombstones.is_empty() && is_whole);
        if let Some(at) = followed {
            writer = writer.follow(&lanes[at].reader).await?;
        }
        let is_cold = temperature == Temperature::Cold;
        let has_versions = !is_whole || lanes.iter().any(|lane| lane.reader.meta().has_versions);
        Ok(Self {
            lanes,
            cache: None,
            writer,
            followed,
            tombstones,
            kept,
            has_versions,
            is_cold,
            read_ahead_bytes: read_ahead_bytes.clamp(READ_AHEAD_BYTES_MIN, READ_AHEAD_BYTES),
            gathered_bytes_max: pool.max() / GATHERED_PART,
            charge: Charge::new(pool),
            key: Vec::new(),
            with_it: SmallVec::new(),
            small: SmallRows::default(),
            counts: MergeCounts::default(),
        })
    }

    /// Adds a sealed cache generation as the newest input. Must be called before the first step.
    pub async fn add_cache(
        &mut self,
        index: Rc<RefCell<ActiveIndex>>,
        sealed: Rc<RefCell<Cache>>,
        pace: &Pace,
    ) {
        let cache = CacheLane::open(index, sealed, pace).await;
        self.has_versions |= cache.keeps_versions();
        self.cache = Some(cache);
    }

    /// Merges about `budget` bytes of input and returns whether more remains. Fails with [`Error::Full`] if
    /// the pool is too small for this many files.
    pub async fn step(&mut self, budget: u64, pace: &Pace) -> Result<bool> {
        let until = self.counts.bytes_read + budget;
        loop {
            let mut is_filled = false;
            for lane in &mut self.lanes {
                is_filled |= lane.fill(self.read_ahead_bytes, &mut self.counts).await?;
            }
            if is_filled {
                self.charge(0)?;
                if self.counts.bytes_read > until {
                    return Ok(true);
                }
            }
            let Some(is_cached) = self.find_next() else { return Ok(false) };
            let followed = self.followed.filter(|at| self.with_it.contains(at));
            let position = followed.and_then(|at| Some(self.lanes[at].next()?.position));
            self.writer.begin_series_at(&self.key, position)?;
            if !self.merge_small(is_cached, pace).await? {
                self.merge_series(is_cached, pace).await?;
            }
            if let Some(cache) = self.cache.as_mut().filter(|_| is_cached) {
                cache.advance(pace).await;
            }
        }
    }

    /// Finds the next series and sets `key` and `current_inputs`. Returns whether the cache also contains the
    /// series, or `None` if all inputs are exhausted.
    fn find_next(&mut self) -> Option<bool> {
        self.with_it.clear();
        let mut next: Option<&Vec<u8>> = None;
        for (at, lane) in self.lanes.iter().enumerate() {
            let Some(series) = lane.next() else { continue };
            match next.map_or(Ordering::Less, |next| series.key.cmp(next)) {
                Ordering::Less => {
                    next = Some(&series.key);
                    self.with_it.clear();
                    self.with_it.push(at);
                }
                Ordering::Equal => self.with_it.push(at),
                Ordering::Greater => {}
            }
        }
        let mut is_cached = false;
        if let Some(key) = self.cache.as_ref().and_then(CacheLane::key) {
            let order = next.map_or(Ordering::Less, |next| key.cmp(next));
            is_cached = order.is_le();
            if order.is_lt() {
                next = Some(key);
                self.with_it.clear();
            }
        }
        self.key.clear();
        self.key.extend_from_slice(next?);
        Some(is_cached)
    }

    /// Merges the current series on the fast path if it is small and there are no tombstones. Returns false
    /// if the fast path does not apply.
    async fn merge_small(&mut self, is_cached: bool, pace: &Pace) -> Result<bool> {
        if self.is_cold || self.has_versions || !self.tombstones.is_empty() {
            return Ok(false);
        }
        let lanes: SmallVec<[&Lane<D>; 16]> = self.with_it.iter().map(|&at| &self.lanes[at]).collect();
        let cached = self.cache.as_ref().filter(|_| is_cached).map(CacheLane::all_rows);
        if cached == Some(None) || !self.small.gather(&lanes, cached.flatten(), &mut self.writer)? {
            return Ok(false);
        }
        self.counts.blocks_merged += lanes.len() as u64;
        drop(lanes);
        self.small.write(&mut self.writer).await?;
        for &at in &self.with_it {
            let lane = &mut self.lanes[at];
            if let Some(series) = lane.ahead.pop_front() {
                lane.recycle(series);
            }
        }
        pace.spent(SMALL_SERIES_WORK + 10 * self.small.len() as u64).await;
        Ok(true)
    }

    /// Completes the output file, syncs it and gives it its final name. The metadata is `None` if no rows
    /// remained.
    pub async fn finish(self) -> Result<(Option<FileMeta>, MergeCounts)> {
        let metas = self.lanes.iter().map(|lane| lane.reader.meta());
        let cache = self.cache.as_ref().map(CacheLane::versions);
        let versions = || metas.clone().map(|meta| (meta.version_min, meta.version_max)).chain(cache);
        let version_min = versions().map(|(min, _)| min).min().unwrap_or_default();
        let named = if let Kept::Within { settled, .. } = self.kept { last_before(settled) } else { (0, 0) };
        let version_max = versions().map(|(_, max)| max).max().unwrap_or_default().max(named);
        let meta = self.writer.finish(version_min, version_max).await?;
        Ok((meta, self.counts))
    }

    /// Cancels the compaction and removes its partial output.
    pub async fn abandon(self) -> Result<()> {
        self.writer.abandon().await
    }

    /// Updates the pool charge to the current memory usage, including `buffered` bytes of decoded rows.
    fn charge(&mut self, gathered: u64) -> Result<()> {
        let ahead: u64 = self.lanes.iter().map(|lane| lane.held_bytes).sum();
        let cached = self.cache.as_ref().map_or(0, CacheLane::bytes);
        self.charge.set(ahead + cached + gathered + self.writer.memory_bytes() as u64);
        let pool = self.charge.pool();
        match self.lanes.len() > FILES_MIN && pool.used() > pool.max() {
            true => Err(pool.refuse()),
            false => Ok(()),
        }
    }

    async fn merge_series(&mut self, is_cached: bool, pace: &Pace) -> Result<()> {
        let mut parts: Vec<Part> = Vec::new();
        for &at in &self.with_it {
            let lane = &mut self.lanes[at];
            if let Some(series) = lane.ahead.pop_front() {
                let masks: Vec<Mask> = masks(&self.tombstones, lane.id, &self.key).collect();
                parts.push(Part { lane: at, series, masks });
            }
        }
        let mut gathered = Gathered::default();
        loop {
            let cached = self.cache.as_ref().filter(|_| is_cached).and_then(CacheLane::next_time);
            let first = first_part(&parts);
            let is_cache_next =
                cached.is_some_and(|time| first.is_none_or(|at| time < parts[at].next_time()));
            if let Some(cache) = self.cache.as_mut().filter(|_| is_cache_next) {
                gathered.add(self.lanes.len(), cache.take_rows(pace).await);
            } else if let Some(at) = first {
                self.merge_block(&mut parts, at, cached, &mut gathered, pace).await?;
            } else {
                break;
            }
            self.charge(gathered.bytes)?;
            let is_much = gathered.rows >= GATHERED_ROWS_MAX || gathered.bytes >= self.gathered_bytes_max;
            if is_much && let Some(next) = self.next_time(&parts, is_cached) {
                self.write_gathered(&mut gathered, next, false, pace).await?;
            }
        }
        for part in parts {
            self.lanes[part.lane].recycle(part.series);
        }
        self.write_gathered(&mut gathered, i64::MAX, true, pace).await
    }

    /// Returns the earliest timestamp of the current series that has not been buffered yet.
    fn next_time(&self, parts: &[Part], is_cached: bool) -> Option<i64> {
        let cached = self.cache.as_ref().filter(|_| is_cached).and_then(CacheLane::next_time);
        first_part(parts).map(|at| parts[at].next_time()).into_iter().chain(cached).min()
    }

    /// Copies the next block of `parts[at]` to the output, or decodes and buffers its rows. `cached` is the
    /// timestamp of the next row in the cache.
    async fn merge_block(
        &mut self,
        parts: &mut [Part],
        at: usize,
        cached: Option<i64>,
        gathered: &mut Gathered,
        pace: &Pace,
    ) -> Result<()> {
        let lane = &self.lanes[parts[at].lane];
        let taken =
            lane.take_block(&mut parts[at].series.blocks, self.read_ahead_bytes, &mut self.counts).await?;
        let Some((block, bytes)) = taken else { return Ok(()) };
        let span = TimeRange::new(block.min_time, block.max_time.saturating_add(1));
        let next_block = first_part(parts).map(|at| &parts[at].series.blocks[0].0);
        let next = next_block.map(|next| next.min_time).into_iter().chain(cached).min();
        let is_large = |rows| rows >= COPY_ROWS_MIN;
        let is_masked = parts[at].masks.iter().any(|mask| mask.time.overlaps(&span));
        let is_alone = gathered.time_max() < block.min_time && next.is_none_or(|next| next > block.max_time);
        // Re-encoding a small block gains nothing unless it has a small neighbor to be merged with.
        let is_to_copy = is_large(block.rows)
            || (gathered.is_empty() && cached.is_none() && next_block.is_none_or(|next| is_large(next.rows)));
        let is_fit = (self.is_cold == lane.reader.meta().is_cold || !self.is_cold)
            && !lane.has_versions(&block)
            && matches!(self.kept, Kept::All(_));
        if is_alone && is_to_copy && is_fit && !is_masked {
            self.write_gathered(gathered, i64::MAX, true, pace).await?;
            let length = bytes.len() as u64;
            let lane = &self.lanes[parts[at].lane];
            self.writer.copy_block_bytes(&lane.reader, &block, bytes).await?;
            self.counts.blocks_copied += 1;
            pace.spent(1024 + length).await;
            return Ok(());
        }
        let mut rows = lane.decode(&block, &bytes)?;
        self.counts.blocks_merged += 1;
        parts[at].masks.iter().for_each(|mask| mask.apply(&mut rows));
        if self.has_versions {
            rows.count_as(lane.floor);
        }
        pace.spent(work_of(&rows)).await;
        gathered.add(parts[at].lane, rows);
        Ok(())
    }

    /// Writes the buffered rows before `cutoff`, or all of them if it is `i64::MAX`. Unless `flush_partial`
    /// is set, rows that do not fill a last block stay buffered.
    async fn write_gathered(
        &mut self,
        gathered: &mut Gathered,
        cutoff: i64,
        with_rest: bool,
        pace: &Pace,
    ) -> Result<()> {
        let parts = gathered.take_before(cutoff);
        let last = parts.len().saturating_sub(1);
        for (at, part) in parts.into_iter().enumerate() {
            let mut rows = merged(part, pace).await;
            let rest = rows.len() % BLOCK_ROWS_MAX;
            if at == last && !with_rest && rest > 0 {
                // No later rows overlap these, so they can be attributed to the oldest input.
                gathered.add_oldest(rows.part(rows.len() - rest, rows.len()));
                rows.truncate(rows.len() - rest);
            }
            if self.has_versions {
                self.kept.apply(&mut rows);
            }
            if rows.is_empty() {
                continue;
            }
            write_rows(&mut self.writer, &rows).await?;
            pace.spent(work_of(&rows)).await;
        }
        Ok(())
    }
}

/// The unprocessed blocks of the current series in one input.
struct Part {
    lane: usize,
    series: Series,
    masks: Vec<Mask>,
}

impl Part {
    /// Returns the start time of the next block, or `i64::MAX` if there is none.
    fn next_time(&self) -> i64 {
        self.series.blocks.front().map_or(i64::MAX, |(block, _)| block.min_time)
    }
}

/// Returns the index of the part whose next block starts first. Ties go to the oldest input.
fn first_part(parts: &[Part]) -> Option<usize> {
    let has_blocks = |at: &usize| !parts[*at].series.blocks.is_empty();
    (0..parts.len()).filter(has_blocks).min_by_key(|at| parts[*at].next_time())
}

/// Decoded rows waiting to be written, each run tagged with the index of its input.
#[derive(Default)]
struct Gathered {
    parts: Vec<(usize, Rows)>,
    rows: usize,
    bytes: u64,
}

impl Gathered {
    fn is_empty(&self) -> bool {
        self.rows == 0
    }

    fn time_max(&self) -> i64 {
        self.parts.iter().filter_map(|(_, rows)| rows.times.last()).copied().max().unwrap_or(i64::MIN)
    }

    fn add(&mut self, lane: usize, rows: Rows) {
        if !rows.is_empty() {
            self.rows += rows.len();
            self.bytes += rows.bytes() as u64;
            self.parts.push((lane, rows));
        }
    }

    /// Adds rows as the oldest run. They must not overlap any other rows.
    fn add_oldest(&mut self, rows: Rows) {
        self.add(0, rows);
        self.parts.rotate_right(1);
    }

    /// Removes and returns the rows before `cutoff`, or all rows if it is `i64::MAX`. They are split into
    /// groups that are small enough to merge, each ordered oldest input first.
    fn take_before(&mut self, cutoff: i64) -> Vec<Vec<Rows>> {
        // The sort is stable, so runs from the same input keep their order.
        self.parts.sort_by_key(|(lane, _)| *lane);
        let mut taken = Vec::with_capacity(self.parts.len());
        (self.rows, self.bytes) = (0, 0);
        for (lane, mut rows) in std::mem::take(&mut self.parts) {
            if cutoff < i64::MAX && rows.times.last().is_some_and(|&last| last >= cutoff) {
                let mut later = rows.clone();
                later.cut_to(TimeRange::new(cutoff, i64::MAX));
                rows.cut_to(TimeRange::new(i64::MIN, cutoff));
                self.add(lane, later);
            }
            if !rows.is_empty() {
                taken.push(rows);
            }
        }
        in_parts(taken)
    }
}
