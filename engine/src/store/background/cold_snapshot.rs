//! Compacts the cache and files of a cold shard (one that is no longer being written) directly into one file.
//!
//! When a shard has many series with few rows each, the cost of a snapshot is dominated by per-series work,
//! and the compaction that follows seconds later repeats that work. For a cold shard the two are combined by
//! treating the sealed cache generation as the newest compaction input. The whole operation holds
//! `shard_files_lock` so that no delete can interleave. Because that blocks deletes, only small shards
//! qualify. If the files are corrupt or memory is short, the store falls back to an ordinary snapshot.

use std::rc::Rc;

use super::manifest_entry;
use crate::compact::merge::VersionFilter;
use crate::compact::plan::{FILES_MIN, FULL_COMPACTION_DIVISOR, LEVEL_FULL};
use crate::data::Version;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::shard::{FileSet, Shard};
use crate::store::Store;
use crate::tsm::block::STATISTICS_ROWS_MIN;

/// Only caches with fewer rows per series than this qualify. Blocks this small have no statistics, and their
/// cost depends only on the number of series.
const ROWS_PER_SERIES_MAX: u64 = STATISTICS_ROWS_MIN as u64;

/// Shards whose files total more than this are left to incremental compaction.
const FILE_BYTES_MAX: u64 = 128 << 20;

impl<D: Disk> Store<D> {
    /// Returns whether a cold shard's cache should be compacted together with its files.
    pub(super) fn should_compact_cache(&self, shard: &Shard<D>) -> bool {
        let inner = &*self.0;
        let cached = shard.charged_size.get();
        if inner.options.cold_codec || cached.rows >= ROWS_PER_SERIES_MAX * cached.series {
            return false;
        }
        let Some(file_set) = shard.loaded_files() else { return false };
        let files = || file_set.manifest.files.iter();
        let rows: u64 = files().map(|file| file.rows).sum();
        // As with a full compaction, a small amount of new data does not justify rewriting everything.
        let has_enough_rows = cached.rows > rows / FULL_COMPACTION_DIVISOR;
        let is_compacting =
            inner.background.compaction.borrow().as_ref().is_some_and(|running| running.shard.id == shard.id);
        (1..=FILES_MIN).contains(&file_set.files.len())
            && files().map(|file| file.bytes).sum::<u64>() <= FILE_BYTES_MAX
            && has_enough_rows
            && file_set.tombstones.is_empty()
            && !is_compacting
            // A snapshot needs less space.
            && inner.space.failures.borrow().is_empty()
    }

    /// Compacts the shard's cache and files into one file. The caller must hold `shard_files_lock`.
    pub(super) async fn compact_cache(&self, shard: &Rc<Shard<D>>) -> Result<()> {
        let inner = &*self.0;
        let file_set = shard.file_set(&inner.disk, &inner.block_cache).await?;
        shard.seal(self.partly_applied_record());
        let cache = shard.cache();
        let sealed = cache.sealed().filter(|sealed| !sealed.borrow().is_empty()).cloned();
        let Some(sealed) = sealed else { return self.snapshot(shard).await };
        let mut manifest = (*file_set.manifest).clone();
        let id = self.allocate_file_id(shard, &mut manifest);
        let omitted_versions = Version::default()..self.settled_version(shard, false);
        let (path, filter) = (shard.path(id), VersionFilter::All(omitted_versions.clone()));
        let started = self.start_merge(&path, &file_set.files, &file_set, filter, self.hot_encodings()).await;
        let mut merge = match started {
            Ok(merge) => merge,
            Err(Error::Corrupted { .. }) => return self.snapshot(shard).await,
            Err(error) => return Err(error),
        };
        merge.add_cache(cache.index().clone(), sealed, &inner.yield_budget).await;
        if let Err(error) = merge.run(&inner.yield_budget).await {
            inner.stats.borrow_mut().compaction_errors += 1;
            merge.abandon().await?;
            // A snapshot would not help after a failed write or sync. Return that error, which makes
            // the store read-only.
            return match error {
                Error::Corrupted { .. } | Error::Full { .. } => self.snapshot(shard).await,
                error => Err(error),
            };
        }
        let (meta, counts) = match merge.finish().await {
            Err(Error::Corrupted { .. }) => {
                inner.stats.borrow_mut().compaction_errors += 1;
                return self.snapshot(shard).await;
            }
            finished => finished?,
        };
        drop(cache);
        if shard.is_dropped.get() {
            return Ok(());
        }
        manifest.files =
            meta.iter().map(|meta| manifest_entry(id, LEVEL_FULL, meta, &omitted_versions)).collect();
        self.record_settled(shard, &mut manifest, omitted_versions.end, true);
        for (wal_id, sequence) in shard.sealed_sequences() {
            manifest.set_replayed(wal_id, sequence);
        }
        let next = FileSet::new(manifest, &[], &inner.disk, &shard.dir, &inner.block_cache)?;
        self.discard_unlisted(shard, id, self.commit_manifest(shard, &next.manifest).await).await?;
        inner.replaced_files.borrow_mut().extend(file_set.files.iter().cloned());
        self.count_compaction(LEVEL_FULL, meta, counts);
        self.finish_snapshot(shard, next, meta).await
    }
}
