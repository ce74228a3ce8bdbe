//! Reads a shard without its deleted rows, for tools that work on a backup or a stopped server.

use std::rc::Rc;

use tidemark_memory::Pool;
use tidemark_model::{TimeRange, series_key};

use crate::codec::{Encodings, Format};
use crate::compact::content::{Content, ContentReader};
use crate::compact::manifest::Manifest;
use crate::compact::merge::{Merge, VersionFilter};
use crate::data::{Rows, Version};
use crate::disk::Disk;
use crate::error::Result;
use crate::shard::FileSet;
use crate::task::YieldBudget;
use crate::tsm::BlockCache;

/// The memory limit of the compaction.
const MERGE_BYTES_MAX: u64 = 128 << 20;

/// Returns the path of a file that holds all rows of the shard in `dir`, or `None` if there are no rows.
///
/// If the shard has a single file without tombstones or versions, in `format` or an older one, returns that
/// file. Otherwise writes a new file at `path`.
pub async fn compact_to_single_file<D: Disk>(
    disk: &D,
    dir: &str,
    path: &str,
    format: Format,
) -> Result<Option<String>> {
    let manifest = Manifest::read(disk, dir, &disk.list(dir).await?).await?;
    let block_cache = BlockCache::new(0);
    let file_set = FileSet::new(manifest, &[], disk, dir, &block_cache)?;
    if let ([file], []) = (file_set.files.as_slice(), file_set.tombstones.as_slice())
        && file.entry.versions.is_none()
        && (format == Format::Extended || file.reader().await?.meta().format <= format)
    {
        return Ok(Some(file.path().to_owned()));
    }
    let (pool, yield_budget) = (Pool::new("merge", MERGE_BYTES_MAX), YieldBudget::new());
    // Versions are not needed in a standalone file.
    let (filter, encodings) =
        (VersionFilter::All(Version::default()..Version::new(u64::MAX, u64::MAX)), Encodings::hot(format));
    let tombstones = Rc::clone(&file_set.tombstones);
    let mut merge =
        Merge::start(disk, &pool, &block_cache, path, &file_set.files, tombstones, filter, encodings).await?;
    if let Err(error) = merge.run(&yield_budget).await {
        merge.abandon().await?;
        return Err(error);
    }
    Ok(merge.finish().await?.0.map(|_| path.to_owned()))
}

/// Reads the rows of a shard that are in a time range and, optionally, in one measurement.
pub struct RowReader<D: Disk> {
    content: ContentReader<D>,
    /// The escaped name, which is a prefix of its series keys.
    measurement: Option<Vec<u8>>,
    time: TimeRange,
    key: Option<Vec<u8>>,
    yield_budget: YieldBudget,
}

impl<D: Disk> RowReader<D> {
    /// Opens the shard in `dir`.
    pub async fn open(disk: &D, dir: &str, measurement: Option<&[u8]>, time: TimeRange) -> Result<Self> {
        let manifest = Manifest::read(disk, dir, &disk.list(dir).await?).await?;
        let file_set = FileSet::new(manifest, &[], disk, dir, &BlockCache::new(0))?;
        let measurement = measurement.map(series_key::escape_measurement);
        let mut content = Content::new(Rc::clone(&file_set.tombstones));
        for file in file_set.files.iter().filter(|file| file.time_range().overlaps(&time)) {
            let first_key = measurement.as_deref().unwrap_or_default();
            content.add_file(file.entry, file.temporary_reader().await, first_key).await?;
        }
        let content = ContentReader(vec![content]);
        Ok(Self { key: content.next_key(), content, measurement, time, yield_budget: YieldBudget::new() })
    }

    /// Returns a series key and some of its rows, without versions. Keys and times ascend.
    pub async fn next(&mut self) -> Result<Option<(&[u8], Rows)>> {
        let prefix = self.measurement.as_deref();
        while let Some(key) = self.key.as_ref().filter(|key| key.starts_with(prefix.unwrap_or_default())) {
            let chunks = self.content.next_rows(key, &self.yield_budget).await?;
            let Some(mut rows) = chunks.and_then(|mut chunks| Some(chunks.pop()?.rows)) else {
                self.key = self.content.next_key();
                continue;
            };
            rows.retain_range(self.time);
            if !rows.is_empty() && prefix.is_none_or(|name| series_key::measurement_escaped(key) == name) {
                rows.strip_versions(&(Version::default()..Version::new(u64::MAX, u64::MAX)));
                return Ok(self.key.as_deref().map(|key| (key, rows)));
            }
        }
        Ok(None)
    }
}
