//! Reads the content of a replica as a query sees it: files and cache merged, without deleted rows.
//!
//! A [`ContentReader`] visits the series in key order, and each series in chunks of ascending time. It can
//! read several replicas side by side, in chunks that cover the same times. It holds a few blocks per file.

use std::collections::VecDeque;
use std::rc::Rc;

use tidemark_model::{TimeRange, series_key};

use crate::cache::ReadSelection;
use crate::compact::gap::{Gap, Provenance};
use crate::compact::input::decode_rows;
use crate::compact::manifest::FileEntry;
use crate::compact::ordering::merge_rows;
use crate::compact::snapshot::estimate_work;
use crate::compact::tombstone::{Tombstone, masks};
use crate::data::Rows;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::index::active::SeriesIndex;
use crate::shard::CacheView;
use crate::task::YieldBudget;
use crate::tsm::{BlockEntry, Schema, SeriesCursor, TsmReader};

/// The number of blocks of a series that are read from a file at once.
const READ_AHEAD_BLOCKS: usize = 8;

/// A series with more cached rows is read in parts.
const CACHED_ROWS_MAX: usize = 128;

/// Approximate CPU time in nanoseconds to open a file, and to read from it once.
const OPEN_COST_NS: u64 = 200_000;
const READ_COST_NS: u64 = 20_000;

/// A replica with more unreadable parts than this is not salvaged.
const GAPS_MAX: usize = 10_000;

/// The files and the cache of one replica.
pub(crate) struct Content<D: Disk> {
    /// Oldest first.
    files: Vec<FileInput<D>>,
    /// The number of files, including those that could not be opened.
    file_count: usize,
    cache: Option<CacheInput>,
    tombstones: Rc<Vec<Rc<Tombstone>>>,
    /// The parts that were skipped so far, or `None` if corruption is an error.
    gaps: Option<Vec<Gap>>,
    /// An estimate of the CPU time spent so far.
    pub work_ns: u64,
}

/// Consecutive rows of one series in one replica.
pub(crate) struct Chunk {
    pub rows: Rows,
    /// Empty unless the series has gaps.
    pub provenance: Provenance,
}

struct FileInput<D: Disk> {
    entry: FileEntry,
    position: usize,
    reader: TsmReader<D>,
    schema: Rc<Schema>,
    cursor: SeriesCursor<D>,
    /// The series that the cursor has reached, or `None` at the end.
    key: Option<Vec<u8>>,
    /// What remains of that series: its blocks, the data of the first few, and rows that precede them all.
    blocks: VecDeque<BlockEntry>,
    data: VecDeque<Vec<u8>>,
    rows: Rows,
}

struct CacheInput {
    view: CacheView,
    sorted: Rc<Vec<SeriesIndex>>,
    /// The index in `sorted` of the current series, and its key.
    at: usize,
    key: Option<Vec<u8>>,
    /// The unread parts of that series, last first. `None` until it is first read.
    parts: Option<Vec<TimeRange>>,
    rows: Rows,
}

impl<D: Disk> Content<D> {
    /// Returns an empty replica that fails on corruption.
    pub(crate) fn new(tombstones: Rc<Vec<Rc<Tombstone>>>) -> Self {
        Self { files: Vec::new(), file_count: 0, cache: None, tombstones, gaps: None, work_ns: 0 }
    }

    /// Returns an empty replica that skips corrupt parts, and lists them in [`gaps`](Self::gaps).
    pub(crate) fn salvaging(tombstones: Rc<Vec<Rc<Tombstone>>>) -> Self {
        Self { gaps: Some(Vec::new()), ..Self::new(tombstones) }
    }

    /// Returns the gaps found so far, which include all that affect the rows that have been returned.
    pub(crate) fn gaps(&self) -> &[Gap] {
        self.gaps.as_deref().unwrap_or_default()
    }

    /// Adds the series from `first_key` on of a file that is newer than the others.
    pub(crate) async fn add_file(
        &mut self,
        entry: FileEntry,
        reader: Result<TsmReader<D>>,
        first_key: &[u8],
    ) -> Result<()> {
        let position = self.file_count;
        self.file_count += 1;
        self.work_ns += OPEN_COST_NS;
        let opened = async {
            let reader = reader?;
            Ok::<_, Error>((reader.schema().await?, reader))
        };
        let (schema, reader) = match opened.await {
            Ok(opened) => opened,
            Err(error) => return record_gap(&mut self.gaps, error, gap_from(entry, position, Vec::new())),
        };
        // Only a cached cursor can skip a single index page.
        let cursor = match self.gaps {
            Some(_) => reader.cursor(first_key),
            None => reader.uncached_cursor_from(first_key),
        };
        let (key, blocks, data, rows) = Default::default();
        let mut file = FileInput { entry, position, reader, schema, cursor, key, blocks, data, rows };
        file.advance(&mut self.gaps).await?;
        self.files.push(file);
        Ok(())
    }

    /// Adds the cached series from `first_key` on.
    pub(crate) async fn add_cache(&mut self, view: CacheView, first_key: &[u8], yield_budget: &YieldBudget) {
        let sorted = view.sorted_series(yield_budget).await;
        let at = sorted.partition_point(|series| view.with_key(*series, |key| key < first_key));
        let mut cache = CacheInput { view, sorted, at, key: None, parts: None, rows: Rows::default() };
        cache.seek(at);
        self.cache = Some(cache);
    }

    fn next_key(&self) -> Option<&Vec<u8>> {
        let cached = self.cache.as_ref().and_then(|cache| cache.key.as_ref());
        self.files.iter().filter_map(|file| file.key.as_ref()).chain(cached).min()
    }

    /// Decodes more rows in each input that has some left of the series. Returns the time up to which all
    /// rows of the series are decoded, or `None` if there are no more.
    async fn fill(&mut self, key: &[u8], yield_budget: &YieldBudget) -> Result<Option<i64>> {
        for file in &mut self.files {
            while file.rows.is_empty() && file.key.as_deref() == Some(key) {
                let Some(block) = file.blocks.front().cloned() else {
                    file.advance(&mut self.gaps).await?;
                    continue;
                };
                self.work_ns += if file.data.is_empty() && !block.is_inline { READ_COST_NS } else { 0 };
                match file.read_block(&block).await {
                    Ok(rows) => file.rows = rows,
                    Err(error) => {
                        let time = TimeRange::new(block.min_time, block.max_time.saturating_add(1));
                        let (first_key, last_key) = (key.to_vec(), Some(key.to_vec()));
                        let gap =
                            Gap { file: file.entry, position: file.position, first_key, last_key, time };
                        record_gap(&mut self.gaps, error, gap)?;
                    }
                }
                file.blocks.pop_front();
                self.work_ns += charge(&file.rows, yield_budget).await;
                masks(&self.tombstones, file.entry.id, key).for_each(|mask| mask.apply(&mut file.rows));
                file.rows.set_version_floor(file.entry.floor);
            }
        }
        if let Some(cache) = &mut self.cache {
            while cache.rows.is_empty() && cache.key.as_deref() == Some(key) {
                cache.read_part(key, yield_budget).await;
                self.work_ns += charge(&cache.rows, yield_budget).await;
            }
        }
        Ok(self.decoded().filter_map(|rows| rows.times.last().copied()).min())
    }

    /// Removes and merges the decoded rows of the series `key`, up to and including `time`.
    async fn take_until(&mut self, key: &[u8], time: i64, yield_budget: &YieldBudget) -> Chunk {
        let gaps = self.gaps().iter().filter(|gap| gap.has_key(key) && gap.time.start <= time);
        let gaps: Vec<_> = gaps.map(|gap| (gap.position, gap.time)).collect();
        let files = self.files.iter().filter(|_| !gaps.is_empty());
        let provenance =
            Provenance { rows: files.map(|file| (file.position, file.rows.clone())).collect(), gaps };
        let parts = self.decoded().filter_map(|rows| {
            let count = rows.times.partition_point(|row_time| *row_time <= time);
            (count > 0).then(|| {
                let later = if count < rows.len() { rows.slice(count, rows.len()) } else { Rows::default() };
                rows.truncate(count);
                std::mem::replace(rows, later)
            })
        });
        Chunk { rows: merge_rows(parts.collect(), yield_budget).await, provenance }
    }

    /// Returns the decoded rows of each input, oldest first.
    fn decoded(&mut self) -> impl Iterator<Item = &mut Rows> {
        let cached = self.cache.as_mut().map(|cache| &mut cache.rows);
        self.files.iter_mut().map(|file| &mut file.rows).chain(cached)
    }
}

/// Counts the work of decoding and using `rows`, and returns it in nanoseconds.
async fn charge(rows: &Rows, yield_budget: &YieldBudget) -> u64 {
    let work_ns = estimate_work(rows) + rows.bytes() as u64;
    yield_budget.consume(work_ns).await;
    work_ns
}

/// Returns a gap for all rows of a file from `first_key` on.
fn gap_from(file: FileEntry, position: usize, first_key: Vec<u8>) -> Gap {
    let time = TimeRange::new(file.time_min, file.time_max.saturating_add(1));
    Gap { file, position, first_key, last_key: None, time }
}

/// Records the gap that `error` causes. Returns the error if the read cannot continue.
fn record_gap(gaps: &mut Option<Vec<Gap>>, error: Error, gap: Gap) -> Result<()> {
    let is_corruption = matches!(error, Error::Corrupted { .. });
    gaps.as_mut().filter(|gaps| is_corruption && gaps.len() < GAPS_MAX).ok_or(error)?.push(gap);
    Ok(())
}

impl<D: Disk> FileInput<D> {
    /// Moves to the next readable series.
    async fn advance(&mut self, gaps: &mut Option<Vec<Gap>>) -> Result<()> {
        let mut first_error = None;
        let series = loop {
            match self.cursor.next().await {
                Ok(series) => break series,
                Err(error @ Error::Corrupted { .. }) if gaps.is_some() => {
                    first_error.get_or_insert(error);
                    self.cursor.skip_page();
                }
                Err(error) => return Err(error),
            }
        };
        let (key, blocks) = series.map(|series| (series.key, series.blocks)).unzip();
        let previous_key = std::mem::replace(&mut self.key, key);
        self.blocks = blocks.unwrap_or_default().into();
        let Some(error) = first_error else { return Ok(()) };
        // The previous series was complete. The new one may have begun in a skipped page.
        let first_key = previous_key.map(|key| [&key[..], &[0]].concat()).unwrap_or_default();
        record_gap(
            gaps,
            error,
            Gap { last_key: self.key.clone(), ..gap_from(self.entry, self.position, first_key) },
        )
    }

    /// Decodes `block`, which must be the first of `blocks`.
    async fn read_block(&mut self, block: &BlockEntry) -> Result<Rows> {
        if self.data.is_empty() {
            let blocks: Vec<BlockEntry> = self.blocks.iter().take(READ_AHEAD_BLOCKS).cloned().collect();
            self.data = match self.reader.read_run_bytes(&blocks).await {
                Ok(run) => run.into(),
                // The error may be in a later block.
                Err(_) => self.reader.read_run_bytes(&blocks[..1]).await?.into(),
            };
        }
        decode_rows(&self.reader, &self.schema, block, &self.data.pop_front().unwrap_or_default())
    }
}

impl CacheInput {
    fn seek(&mut self, at: usize) {
        self.key = self.sorted.get(at).map(|series| self.view.with_key(*series, <[u8]>::to_vec));
        (self.at, self.parts) = (at, None);
    }

    /// Reads the next part of the current series, or moves to the next series if there is none.
    async fn read_part(&mut self, key: &[u8], yield_budget: &YieldBudget) {
        let series = self.sorted[self.at];
        if self.parts.is_none() {
            self.parts = Some(self.split(series, key, yield_budget).await);
        }
        let Some(time) = self.parts.as_mut().and_then(Vec::pop) else { return self.seek(self.at + 1) };
        let selection = ReadSelection { time: Some(time), fields: None, with_versions: true };
        self.rows = self.view.read(series, selection, yield_budget).await.unwrap_or_default();
    }

    /// Returns time ranges of a series that are small enough to read at once, last first.
    async fn split(&self, series: SeriesIndex, key: &[u8], yield_budget: &YieldBudget) -> Vec<TimeRange> {
        if self.view.row_count(series) <= CACHED_ROWS_MAX {
            return vec![TimeRange::ALL];
        }
        let fields = self.view.fields_of(&series_key::measurement(key));
        let names: Vec<Vec<u8>> = fields.into_iter().map(|(name, _)| name).collect();
        let mut spans = self.view.spans(series, TimeRange::ALL, &names, yield_budget).await;
        // A timestamp with several rows can be in two spans, but must be read only once.
        spans.dedup_by_key(|(first, ..)| *first);
        let mut end = TimeRange::ALL.end;
        spans
            .iter()
            .rev()
            .map(|&(first, ..)| TimeRange::new(first, std::mem::replace(&mut end, first)))
            .collect()
    }
}

/// Reads replicas of a shard side by side.
pub(crate) struct ContentReader<D: Disk>(pub Vec<Content<D>>);

impl<D: Disk> ContentReader<D> {
    /// Returns the key of the next series, which may turn out to have no rows. The previous series must have
    /// been read to its end.
    pub(crate) fn next_key(&self) -> Option<Vec<u8>> {
        self.0.iter().filter_map(Content::next_key).min().cloned()
    }

    /// Returns each replica's next rows of the series with `key`, or `None` at its end.
    pub(crate) async fn next_rows(
        &mut self,
        key: &[u8],
        yield_budget: &YieldBudget,
    ) -> Result<Option<Vec<Chunk>>> {
        let mut until = None;
        for content in &mut self.0 {
            until = content.fill(key, yield_budget).await?.into_iter().chain(until).min();
        }
        let Some(until) = until else { return Ok(None) };
        let mut chunks = Vec::with_capacity(self.0.len());
        for content in &mut self.0 {
            chunks.push(content.take_until(key, until, yield_budget).await);
        }
        Ok(Some(chunks))
    }
}
