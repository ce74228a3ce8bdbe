//! Opens the sources of a scan, and charges its budget for what it holds of each file.
//!
//! A scan normally holds the top level and one index page of every file. If it has too many files for that,
//! it narrows their readers, and each file gets an equal *share* of the memory for pages.

use std::cell::{OnceCell, RefCell};
use std::rc::Rc;

use tidemark_model::TimeRange;

use super::{FileSource, FileTombstones, ShardSources, Source, Sources};
use crate::data::versions;
use crate::disk::Disk;
use crate::error::Result;
use crate::scan::budget::Budget;
use crate::shard::{CacheView, ShardReadView};
use crate::task::YieldBudget;
use crate::tsm::FileMeasurement;

/// What a scan always holds of a file: its source, its input of the series stream, and the location of the
/// current series.
const FILE_BYTES: usize = 384;
/// A series cursor with its keys.
const CURSOR_BYTES: usize = 640;
/// An index page with its layouts.
pub(crate) const PAGE_BYTES: usize = 26 << 10;
/// The pages of a scan with at most this many files are charged only to the block cache. Short queries read
/// the same few pages.
pub(crate) const FEW_FILES: usize = 8;
/// Pages may use `1 / PAGES_DIVISOR` of the free budget.
const PAGES_DIVISOR: usize = 3;
/// With a smaller share, a scan holds no cursors at all.
const SHARE_BYTES_MIN: usize = 2 << 10;
/// Of a measurement that takes more memory, a scan keeps only the columns that it reads.
const MEASUREMENT_BYTES_MAX: usize = 1 << 10;

/// Approximate cost in nanoseconds of adding a file, in addition to one per byte of its measurement.
const FILE_NS: u64 = 500;

/// A shard whose files can be opened one at a time.
pub(crate) trait ShardFiles<D: Disk> {
    /// True if the files are open already, and their owner accounts for them.
    const IS_OPEN: bool;

    /// Returns the indexes of the files that overlap `time`, oldest first.
    fn files_in(&self, time: TimeRange) -> impl Iterator<Item = usize>;

    async fn open_file(&self, at: usize) -> Result<FileSource<D>>;

    /// Returns the read view, if the shard belongs to a store.
    fn as_view(&self) -> Option<&ShardReadView<D>> {
        None
    }

    fn cache(&self) -> &CacheView;

    /// Returns the cache if it may have rows within `time`.
    fn cache_in(&self, time: TimeRange) -> Option<&CacheView> {
        Some(self.cache()).filter(|cache| !cache.is_empty() && cache.time_range().overlaps(&time))
    }
}

impl<D: Disk> ShardFiles<D> for ShardSources<D> {
    const IS_OPEN: bool = true;

    fn files_in(&self, time: TimeRange) -> impl Iterator<Item = usize> {
        (0..self.files.len()).filter(move |at| self.files[*at].span().overlaps(&time))
    }

    async fn open_file(&self, at: usize) -> Result<FileSource<D>> {
        Ok(self.files[at].clone())
    }

    fn cache(&self) -> &CacheView {
        &self.cache
    }
}

impl<D: Disk> ShardFiles<D> for ShardReadView<D> {
    const IS_OPEN: bool = false;

    fn files_in(&self, time: TimeRange) -> impl Iterator<Item = usize> {
        (0..self.files.len()).filter(move |at| self.files[*at].time_range().overlaps(&time))
    }

    async fn open_file(&self, at: usize) -> Result<FileSource<D>> {
        let file = &self.files[at];
        let tombstones = FileTombstones::new(&self.tombstones, file.entry.id);
        Ok(FileSource { reader: file.reader().await?, tombstones, pinned: Some(file.clone()) })
    }

    fn as_view(&self) -> Option<&ShardReadView<D>> {
        Some(self)
    }

    fn cache(&self) -> &CacheView {
        &self.cache
    }
}

impl<D: Disk> Sources<D> {
    /// Opens the sources that may have rows of the measurement within `time`, with all their columns. The
    /// caller accounts for the files.
    #[cfg(all(test, feature = "sim"))]
    pub(crate) async fn open(
        shards: &[ShardSources<D>],
        measurement: &[u8],
        time: TimeRange,
    ) -> Result<Self> {
        Self::open_for_scan(shards, measurement, time, Vec::new(), &Budget::new(0, None)).await
    }

    /// Opens the sources that may have rows of the measurement within `time`. If it has to open the files, it
    /// reserves [`reserved_bytes`](Self::reserved_bytes) from `budget`, and can read only `scanned_fields`.
    pub(crate) async fn open_for_scan<S: ShardFiles<D>>(
        shards: &[S],
        measurement: &[u8],
        time: TimeRange,
        scanned_fields: Vec<Vec<u8>>,
        budget: &Budget,
    ) -> Result<Self> {
        let file_count: usize = shards.iter().map(|shard| shard.files_in(time).count()).sum();
        let share = (!S::IS_OPEN && file_count > FEW_FILES).then(|| {
            let share = budget.free() as usize / PAGES_DIVISOR / file_count;
            if share < SHARE_BYTES_MIN { 0 } else { share.min(PAGE_BYTES) }
        });
        let mut this = Self {
            measurement: measurement.to_vec(),
            sources: Vec::with_capacity(file_count + 1),
            has_versions: false,
            scanned_fields,
            page_share: share.filter(|share| *share < PAGE_BYTES),
            reserved_bytes: 0,
            charge: budget.charge(),
            chunk_table: RefCell::default(),
            cache_reader: RefCell::default(),
            cached_rows: RefCell::default(),
            yield_budget: YieldBudget::new(),
        };
        // The previous file's measurement, and what the scan keeps of it.
        let mut previous: Option<(Rc<FileMeasurement>, Rc<FileMeasurement>)> = None;
        for shard in shards {
            for at in shard.files_in(time) {
                let mut file = shard.open_file(at).await?;
                let mut columns = file.reader.measurement(measurement).await?;
                this.yield_budget.consume(FILE_NS + columns.memory_bytes as u64).await;
                if !columns.exists() {
                    continue;
                }
                if file.tombstones.is_some() {
                    let resolved =
                        Box::pin(file.resolve_tombstones(&columns, budget, &this.yield_budget)).await?;
                    file.tombstones = resolved;
                }
                if !S::IS_OPEN {
                    let mut bytes = this.fit_file(&mut file, share.unwrap_or(0));
                    previous.take_if(|(all, _)| !Rc::ptr_eq(all, &columns));
                    let (_, kept) = previous.get_or_insert_with(|| {
                        let kept = this.needed_columns(&columns);
                        bytes += kept.memory_bytes;
                        (columns.clone(), kept)
                    });
                    columns = kept.clone();
                    budget.reserve(bytes as u64)?;
                    this.reserved_bytes += bytes as u64;
                }
                this.has_versions |= file.reader.meta().has_versions;
                this.sources.push(Source::File { file, columns, positions: OnceCell::new() });
            }
            this.sources.extend(shard.cache_in(time).cloned().map(Source::Cache));
        }
        if share.is_some() {
            this.sources.shrink_to_fit();
        }
        Ok(this)
    }

    /// Narrows a file's reader if necessary, and returns the bytes to reserve for the file.
    fn fit_file(&self, file: &mut FileSource<D>, share: usize) -> usize {
        let reader = &mut file.reader;
        // The other half of the share is for the slice's layouts and header.
        let owns_index =
            self.page_share.is_some() && reader.narrow(&self.measurement, share.max(SHARE_BYTES_MIN) / 2);
        let index = if owns_index || reader.is_cache_overcommitted() { reader.index_bytes() } else { 0 };
        let cursor = if share == 0 { 0 } else { CURSOR_BYTES + share.min(reader.page_bytes()) };
        let tombstones = file.tombstones.as_ref().map_or(0, FileTombstones::heap_bytes);
        FILE_BYTES + index + cursor + tombstones + size_of::<(u32, u32)>() * self.scanned_fields.len()
    }

    fn needed_columns(&self, all: &Rc<FileMeasurement>) -> Rc<FileMeasurement> {
        if all.memory_bytes <= MEASUREMENT_BYTES_MAX || all.columns.len() <= self.scanned_fields.len() {
            return all.clone();
        }
        let mut names = versions::column_names_for(&self.scanned_fields);
        names.extend_from_slice(&self.scanned_fields);
        Rc::new(all.with_only(&names))
    }
}
