//! The sources that a scan reads, and their series and blocks.
//!
//! This is the only module of the read path that accesses files and caches directly. A *source* is a TSM file
//! or a shard's cache. Sources are numbered shard by shard, oldest first within a shard, so the source with
//! the higher number wins for equal timestamps. To *list* blocks is to fetch their time ranges and row counts
//! without reading their data.

mod cached;
mod list;
mod open;
mod read;
mod remaining;
mod run;
mod series;
mod statistics;
mod tombstones;
mod unread;

use std::cell::{OnceCell, RefCell};
use std::cmp::Reverse;
use std::collections::VecDeque;
use std::ops::Deref;
use std::rc::Rc;

use smallvec::SmallVec;
use tidemark_memory::{QueryAccount, Reservation};
use tidemark_model::TimeRange;

use self::series::{MirrorFile, SeriesInput};
use super::request::ScanCost;
use super::select::matching_positions;
use crate::cache::SeriesReader;
use crate::compact::file::ShardFile;
use crate::compact::tombstone::Mask;
use crate::data::{Rows, TagFilter};
use crate::disk::Disk;
use crate::error::Result;
use crate::index::active::SeriesIndex;
use crate::index::tag_filter::TagMatcher;
use crate::shard::CacheView;
use crate::task::YieldBudget;
use crate::tsm::{BlockEntry, ChunkTable, FieldPositions, FileMeasurement, SeriesFingerprint, TsmReader};

pub(crate) use self::list::Listed;
pub(crate) use self::open::{FEW_FILES, PAGE_BYTES, ShardFiles};
pub(crate) use self::read::StoredRows;
pub(crate) use self::run::{SeriesInSource, SeriesLocation, SeriesRef, SeriesRun};
pub(crate) use self::series::{KeyCondition, SeriesStream};
pub(crate) use self::statistics::BlockStatistics;
pub use self::tombstones::FileTombstones;
pub(crate) use self::unread::UnreadBlock;

/// The sources of one shard. Cheap to clone.
pub struct ShardSources<D: Disk> {
    /// Oldest first.
    pub files: Vec<FileSource<D>>,
    /// Newer than all files.
    pub cache: CacheView,
}

/// A file of a shard.
pub struct FileSource<D: Disk> {
    pub reader: TsmReader<D>,
    /// `None` if the file has no tombstones.
    pub tombstones: Option<FileTombstones>,
    /// Prevents the file from being removed while it is read.
    pub pinned: Option<Rc<ShardFile<D>>>,
}

impl<D: Disk> Clone for ShardSources<D> {
    fn clone(&self) -> Self {
        Self { files: self.files.clone(), cache: self.cache.clone() }
    }
}

impl<D: Disk> Clone for FileSource<D> {
    fn clone(&self) -> Self {
        Self { reader: self.reader.clone(), tombstones: self.tombstones.clone(), pinned: self.pinned.clone() }
    }
}

impl<D: Disk> ShardSources<D> {
    /// Creates sources from files only, which must be ordered oldest first.
    pub fn from_files(files: Vec<FileSource<D>>) -> Self {
        Self { files, cache: CacheView::new() }
    }
}

impl<D: Disk> FileSource<D> {
    /// Returns a range that contains all of the file's timestamps.
    pub(crate) fn span(&self) -> TimeRange {
        let meta = self.reader.meta();
        TimeRange::new(meta.min_time, meta.max_time.saturating_add(1))
    }
}

/// A series and its location in each source, oldest source first.
#[derive(Debug, Clone, Default)]
pub(crate) struct MatchedSeries {
    /// The canonical series key.
    pub key: Vec<u8>,
    pub locations: Vec<SeriesLocation>,
}

/// A block of one series in one source that has been listed but not yet read.
#[derive(Debug, Clone)]
pub(crate) struct Block {
    pub time_min: i64,
    pub time_max: i64,
    pub rows: usize,
    source: u32,
    data: BlockData,
}

#[derive(Debug, Clone)]
enum BlockData {
    /// Cache rows that were copied when the block was listed.
    Cached(Rc<Rows>),
    /// Cache rows within the block's time range, which are copied only when the block is read.
    CachedLazy { position: SeriesIndex },
    /// The result of a merge, whose rows are in the [`UnreadBlock`].
    Merged,
    File {
        /// `entries` holds the listed blocks of the series in this file, and this block is `entries[at]`. The
        /// scan also needs `entries[at + 1..end]`, so those blocks may be prefetched.
        entries: Entries,
        at: u32,
        end: u32,
    },
}

/// The listed blocks of a series in one file. A single one needs no allocation.
#[derive(Debug, Clone)]
enum Entries {
    One(BlockEntry),
    Many(Rc<[BlockEntry]>),
}

impl Deref for Entries {
    type Target = [BlockEntry];

    #[inline]
    fn deref(&self) -> &[BlockEntry] {
        match self {
            Self::One(entry) => std::slice::from_ref(entry),
            Self::Many(entries) => entries,
        }
    }
}

/// A hint that the caller reads `rows` rows from one end of the series first, and may then stop.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LimitHint {
    pub rows: usize,
    pub descending: bool,
}

/// With many series, most have one block per source.
pub(crate) type BlockList = SmallVec<Block, 1>;

/// The blocks of a series in one source, in time order, and the tombstones that apply to them.
#[derive(Default)]
pub(crate) struct BlockListing {
    pub blocks: BlockList,
    /// The time range of the blocks that were not listed. They follow the listed blocks in the scan
    /// direction.
    pub unlisted: Option<TimeRange>,
    pub tombstones: Vec<Mask>,
}

/// Which blocks of each series the caller expects to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AccessPattern {
    /// All blocks.
    All,
    /// Usually only the oldest blocks, or none at all.
    Oldest,
    /// Usually only the newest blocks.
    Newest,
}

/// A scan keeps buffers up to this size between chunks without a charge.
pub(crate) const UNCHARGED_BYTES_MAX: usize = 32 << 10;

/// With at most this many series per measurement, testing the keys is cheaper than reading a tag page.
const FEW_SERIES: usize = 16;

/// Approximate cost in nanoseconds of preparing to list the series of a source.
const INPUT_NS: u64 = 500;

/// Approximate cost in nanoseconds of listing one block.
const LIST_BLOCK_NS: u64 = 100;

/// Approximate cost in nanoseconds of skipping to the newest blocks in an index page.
const LIST_NEWEST_NS: u64 = 2_000;

/// The files and caches that one scan reads. See the module documentation.
pub(crate) struct Sources<D: Disk> {
    measurement: Vec<u8>,
    sources: Vec<Source<D>>,
    /// True if any file stores row versions. A version identifies the write that produced a row; for equal
    /// timestamps, the higher version wins.
    has_versions: bool,
    /// The fields that the scan reads. A field's *position* is its index in this list.
    scanned_fields: Vec<Vec<u8>>,
    /// The bytes of index pages that the scan may hold per file, if it cannot hold whole pages.
    page_share: Option<usize>,
    /// What opening the sources has reserved from the budget.
    pub reserved_bytes: u64,
    /// The account for blocks that have just been decoded.
    charge: Reservation<QueryAccount>,
    /// Never borrowed across an await.
    chunk_table: RefCell<ChunkTable>,
    /// Never borrowed across an await.
    cache_reader: RefCell<SeriesReader>,
    /// The rows that were last copied from a cache. The buffers are reused once nothing else refers to them.
    cached_rows: RefCell<Rc<Rows>>,
    pub yield_budget: YieldBudget,
}

enum Source<D: Disk> {
    File {
        file: FileSource<D>,
        columns: Rc<FileMeasurement>,
        /// The columns of [`Sources::scanned_fields`].
        positions: OnceCell<FieldPositions>,
    },
    Cache(CacheView),
}

impl<D: Disk> Sources<D> {
    /// Returns `Error::Full` if the scan keeps rows in memory that have since been written to files, and
    /// other readers do so beyond the limit. Slow readers could otherwise hold a write cache each.
    pub(crate) fn check_pinned_caches(&self) -> Result<()> {
        let (mut pinned_pool, mut own_bytes) = (None, 0);
        for source in &self.sources {
            if let Source::Cache(cache) = source
                && let Some(pool) = cache.pinned_pool()
            {
                let size = cache.size();
                (pinned_pool, own_bytes) = (Some(pool), own_bytes + size.row_bytes + size.index_bytes);
            }
        }
        match pinned_pool {
            Some(pool) if pool.used().saturating_sub(own_bytes) > pool.limit() => Err(pool.reject().into()),
            _ => Ok(()),
        }
    }

    /// Returns the files, each with what it lists for the measurement.
    pub(crate) fn files(&self) -> impl Iterator<Item = (&FileSource<D>, &FileMeasurement)> {
        self.sources.iter().filter_map(|source| match source {
            Source::File { file, columns, .. } => Some((file, &**columns)),
            Source::Cache(_) => None,
        })
    }

    /// Returns a stream of the measurement's series that match the filter, in key order.
    pub(crate) async fn series(
        &self,
        filter: Option<&TagFilter>,
        access: AccessPattern,
    ) -> Result<SeriesStream<D>> {
        let matcher = TagMatcher::optional(filter)?;
        let mut inputs: Vec<SeriesInput<D>> = self.sources.iter().map(|_| SeriesInput::End).collect();
        let mut mirrors: Vec<Vec<MirrorFile>> = vec![Vec::new(); self.sources.len()];
        // The source index and series fingerprint (a hash of the measurement's series keys) of each file
        // whose keys are scanned. A later file with the same fingerprint has the same series, so it is not
        // scanned; it becomes a *mirror* of the scanned file.
        let mut scanned: Vec<(usize, SeriesFingerprint)> = Vec::new();
        for at in self.access_order(access) {
            self.yield_budget.consume(INPUT_NS + scanned.len() as u64).await;
            let (file, columns) = match &self.sources[at] {
                Source::Cache(cache) => {
                    let positions =
                        Box::pin(cache.candidate_series(&self.measurement, &matcher, &self.yield_budget))
                            .await;
                    inputs[at] = SeriesInput::Cache { positions, next: 0 };
                    continue;
                }
                Source::File { file, columns, .. } => (file, columns),
            };
            let fingerprint = file.reader.series_fingerprint(&self.measurement);
            if let Some(fingerprint) = fingerprint
                && let Some((other, other_fingerprint)) =
                    scanned.iter().find(|(_, other)| other.equals(&fingerprint))
            {
                let mirror = MirrorFile {
                    source: at as u32,
                    first: fingerprint.first_position,
                    scanned_first: other_fingerprint.first_position,
                };
                mirrors[*other].push(mirror);
                continue;
            }
            let tests_keys = self.page_share.is_some()
                && file.reader.page_count() <= 2
                && file.reader.series_per_measurement().is_some_and(|series| series <= FEW_SERIES);
            let filter = filter.filter(|_| !tests_keys);
            let fits = |positions: &Vec<u32>| {
                self.page_share.is_none_or(|share| positions.len() <= FEW_SERIES + share / 8)
            };
            let positions = matching_positions(&file.reader, columns, filter, &self.yield_budget).await?;
            inputs[at] = match positions.filter(fits) {
                None if self.page_share.is_some() => SeriesInput::Parked { position: None },
                None => SeriesInput::all_series(file, &self.measurement, fingerprint),
                Some(positions) => SeriesInput::Selected { positions, next: 0, keys: VecDeque::new() },
            };
            // Scanning a file's keys also finds its blocks, whereas a mirror needs one lookup per series. If
            // all blocks are needed, scanning every file is cheaper, so this file gets no mirrors.
            if let Some(fingerprint) = fingerprint
                && (access != AccessPattern::All || matches!(inputs[at], SeriesInput::Selected { .. }))
            {
                scanned.push((at, fingerprint));
            }
        }
        SeriesStream::open(self, inputs, mirrors, matcher).await
    }

    /// Returns the source indexes, starting with the sources that will be read first.
    fn access_order(&self, access: AccessPattern) -> Vec<usize> {
        let mut order: Vec<usize> = (0..self.sources.len()).collect();
        if access == AccessPattern::Newest {
            order.sort_by_key(|&at| match &self.sources[at] {
                Source::File { file, .. } => Reverse(file.span().end),
                Source::Cache(_) => Reverse(i64::MAX),
            });
        }
        order
    }

    /// Returns a time range that contains all rows of the occurrence's source, and therefore of the series in
    /// it.
    #[inline]
    pub(crate) fn span(&self, occurrence: SeriesInSource) -> TimeRange {
        match &self.sources[occurrence.source as usize] {
            Source::Cache(cache) => cache.time_range(),
            Source::File { file, .. } => file.span(),
        }
    }

    /// Returns a time range that contains all rows of all sources.
    pub(crate) fn total_span(&self) -> TimeRange {
        let spans =
            (0..self.sources.len() as u32).map(|source| self.span(SeriesInSource { source, position: 0 }));
        spans.reduce(|a, b| TimeRange::new(a.start.min(b.start), a.end.max(b.end))).unwrap_or(TimeRange::ALL)
    }

    /// Lists the blocks of a series in one source that overlap `time`. With a `hint`, the listing may stop
    /// once it covers `hint.rows` rows; see [`BlockListing::unlisted`].
    pub(crate) async fn list_blocks(
        &self,
        location: &SeriesLocation,
        key: &[u8],
        field_names: &[Vec<u8>],
        time: TimeRange,
        hint: Option<LimitHint>,
    ) -> Result<BlockListing> {
        let SeriesInSource { source, position } = location.occurrence;
        match &self.sources[source as usize] {
            Source::Cache(cache) => {
                Ok(Box::pin(self.list_cached(cache, location.occurrence, field_names, time, hint)).await)
            }
            Source::File { file, .. } => {
                let newest = hint.filter(|hint| hint.descending).map(|hint| hint.rows);
                let mut older = None;
                let entries: Rc<[BlockEntry]> = match (&location.blocks, newest) {
                    (Some(lazy_blocks), Some(rows)) => {
                        let newest = file.reader.list_newest_blocks(lazy_blocks, time, rows).await?;
                        self.yield_budget.consume(LIST_NEWEST_NS).await;
                        older = newest.older;
                        newest.blocks.into()
                    }
                    (Some(lazy_blocks), None) => {
                        let blocks = file.reader.list_blocks(lazy_blocks, time).await?;
                        self.yield_budget.consume(INPUT_NS + LIST_BLOCK_NS * blocks.len() as u64).await;
                        blocks.into()
                    }
                    (None, _) => {
                        self.yield_budget.consume(5_000).await;
                        let series = Box::pin(file.reader.series_at(position, time)).await?;
                        series.map(|series| series.blocks.into()).unwrap_or_default()
                    }
                };
                let first = entries.iter().position(|entry| entry.overlaps(&time)).unwrap_or(entries.len());
                let end =
                    entries.iter().rposition(|entry| entry.overlaps(&time)).map_or(first, |last| last + 1);
                let blocks = (first..end)
                    .map(|at| Block {
                        time_min: entries[at].min_time,
                        time_max: entries[at].max_time,
                        rows: entries[at].rows as usize,
                        source,
                        data: BlockData::File {
                            entries: Entries::Many(entries.clone()),
                            at: at as u32,
                            end: end as u32,
                        },
                    })
                    .collect();
                Ok(BlockListing {
                    blocks,
                    unlisted: older,
                    tombstones: file.tombstones_for_series(position, key),
                })
            }
        }
    }

    pub(crate) fn file_count(&self) -> u64 {
        self.files().count() as u64
    }

    /// Returns whether any file has tombstones.
    pub(crate) fn has_tombstones(&self) -> bool {
        self.files().any(|(file, _)| file.tombstones.is_some())
    }

    /// Adds to `cost` the series, its cached rows, and its blocks in files that overlap `time`.
    pub(crate) async fn add_cost(
        &self,
        series: &MatchedSeries,
        time: TimeRange,
        cost: &mut ScanCost,
    ) -> Result<()> {
        cost.series += 1;
        for location in &series.locations {
            if let Source::Cache(cache) = &self.sources[location.occurrence.source as usize] {
                cost.cached_values += cache.row_count(location.occurrence.position) as u64;
            } else {
                let blocks = self.list_blocks(location, &series.key, &[], time, None).await?.blocks;
                cost.blocks += blocks.len() as u64;
                cost.block_bytes += blocks.iter().map(Block::file_bytes).sum::<u64>();
            }
        }
        Ok(())
    }
}

impl Block {
    /// Returns the memory of the listed block, including rows that were copied from a cache.
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + if let BlockData::Cached(rows) = &self.data { rows.bytes() } else { 0 }
    }

    /// Drops rows that were copied from a cache. Reading the block copies them again.
    pub(crate) fn drop_copy(&mut self, series: SeriesInSource) {
        if matches!(self.data, BlockData::Cached(_)) {
            self.data = BlockData::CachedLazy { position: series.position };
        }
    }

    /// Returns the size of the block on disk, also if it is inline, or 0 for a cache block.
    pub(crate) fn file_bytes(&self) -> u64 {
        match &self.data {
            BlockData::Cached(_) | BlockData::CachedLazy { .. } | BlockData::Merged => 0,
            BlockData::File { entries, at, .. } => entries[*at as usize].stored_bytes(),
        }
    }
}

#[cfg(all(test, feature = "sim"))]
#[allow(clippy::unwrap_used, reason = "a test may panic")]
mod tests;
