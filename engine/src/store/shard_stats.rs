//! Per-shard statistics.

use std::rc::Rc;

use tidemark_model::series_key;

use super::Store;
use crate::data::{ShardId, ShardRef};
use crate::disk::Disk;
use crate::error::Result;
use crate::shard::MeasurementTally;
use crate::stats::{ShardActivity, ShardLoad, ShardStats, ShardsStats};
use crate::task::YieldBudget;

/// Approximate cost of hashing and recording one measurement name.
const NAME_COST_NS: u64 = 100;

/// Approximate cost of adding up the sizes of one shard.
const SIZE_COST_NS: u64 = 100;

/// About how much smaller rows are in a TSM file than in the cache.
const COMPRESSION_RATIO: u64 = 8;

impl<D: Disk> Store<D> {
    /// Estimates the bytes that each shard will have on disk once its cache is flushed. Reads no files.
    pub async fn shard_sizes(&self) -> Vec<(ShardId, u64)> {
        let ids: Vec<ShardId> = self.0.shards.borrow().keys().copied().collect();
        let (yield_budget, mut sizes) = (YieldBudget::new(), Vec::with_capacity(ids.len()));
        for id in ids {
            if let Some(shard) = self.0.shards.borrow().get(&id) {
                let files =
                    shard.loaded_files().map(|set| set.files.iter().map(|file| file.entry.bytes).sum());
                sizes.push((id, files.unwrap_or(0) + shard.cache_size().row_bytes / COMPRESSION_RATIO));
            }
            yield_budget.consume(SIZE_COST_NS).await;
        }
        sizes
    }

    /// Returns the activity of each of `shards`. Reads no files.
    pub async fn shard_activity(&self, shards: Vec<ShardId>) -> Vec<(ShardId, ShardActivity)> {
        let (yield_budget, mut found) = (YieldBudget::new(), Vec::with_capacity(shards.len()));
        for id in shards {
            let activity = self.0.shards.borrow().get(&id).map(|shard| ShardActivity {
                points_written: shard.writes.get().points,
                series: shard.active_series(),
            });
            found.push((id, activity.unwrap_or_default()));
            yield_budget.consume(SIZE_COST_NS).await;
        }
        found
    }

    /// Estimates a shard's load. Counts series in the cache, the largest file and the newest file.
    pub async fn shard_load(&self, shard: ShardRef) -> Result<ShardLoad> {
        self.wait_for_wal_replay().await?;
        if self.0.dropped_shards.borrow().contains(&shard.shard) {
            return Ok(ShardLoad::default());
        }
        let shard = self.shard(shard);
        let file_set = shard.file_set(&self.0.disk, &self.0.block_cache).await?;
        let (files, cached) = (&file_set.files, shard.cache_size());
        let cached = (cached.rows, cached.row_bytes / COMPRESSION_RATIO, shard.cache().time_range());
        let stored = files.iter().rev().map(|file| (file.entry.rows, file.entry.bytes, file.time_range()));
        let mut series = shard.cache().index().borrow().len() as u64;
        for file in files.iter().max_by_key(|file| file.entry.rows).into_iter().chain(files.last()) {
            series = series.max(match file.series_count() {
                Some(count) => count,
                None => file.temporary_reader().await?.meta().series.into(),
            });
        }
        Ok(ShardLoad { series, ..ShardLoad::of_parts([cached].into_iter().chain(stored)) })
    }

    /// Returns statistics for `shards`, which should be those of one database, skipping dropped ones.
    ///
    /// Series and measurements are counted only in open files. Each call opens a limited number of files, in
    /// the order of `shards`, so after a restart it can take several calls until these counts are complete.
    pub async fn shard_stats(&self, shards: &[ShardRef]) -> Result<ShardsStats> {
        let inner = &*self.0;
        self.wait_for_wal_replay().await?;
        let yield_budget = YieldBudget::new();
        let (mut stats, mut loaded, mut files) = (ShardsStats::default(), Vec::new(), Vec::new());
        for shard in shards {
            if inner.dropped_shards.borrow().contains(&shard.shard) {
                continue;
            }
            let shard = self.shard(*shard);
            let file_set = shard.file_set(&inner.disk, &inner.block_cache).await?;
            let cache = shard.cache();
            let size = cache.size();
            let mut series = 0;
            if !cache.is_empty() {
                for name in cache.measurements() {
                    stats.measurements.insert(series_key::hash(&name));
                    yield_budget.consume(NAME_COST_NS).await;
                }
                series = cache.index().borrow().len() as u64;
            }
            stats.shards.push(ShardStats {
                shard: shard.id,
                dir: shard.dir.clone(),
                writes: shard.writes.get(),
                cache_bytes_now: size.row_bytes + size.index_bytes,
                tsm_files_now: file_set.files.len() as u64,
                tsm_bytes_now: file_set.files.iter().map(|file| file.entry.bytes).sum(),
                series_now: series,
            });
            files.extend(file_set.files.iter().cloned());
            loaded.push((shard, file_set));
            yield_budget.consume(SIZE_COST_NS).await;
        }
        let tally = loaded.iter().find_map(|(shard, _)| shard.measurement_tally.take());
        let tally =
            tally.unwrap_or_else(|| Rc::new(MeasurementTally::new(inner.block_cache.charge_resident(0))));
        loaded.iter().for_each(|(shard, _)| shard.measurement_tally.set(Some(tally.clone())));
        for hash in tally.update(&files).await? {
            stats.measurements.insert(hash);
            yield_budget.consume(NAME_COST_NS).await;
        }
        for (stats, (_, file_set)) in stats.shards.iter_mut().zip(&loaded) {
            let counts = file_set.files.iter().filter_map(|file| file.series_count());
            stats.series_now = counts.fold(stats.series_now, u64::max);
            yield_budget.consume(SIZE_COST_NS).await;
        }
        Ok(stats)
    }
}
