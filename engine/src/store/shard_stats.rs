//! Per-shard statistics.

use super::Store;
use crate::disk::Disk;
use crate::error::Result;
use crate::model::{ShardRef, series_key};
use crate::stats::{ShardStats, ShardsStats};
use crate::task::YieldBudget;

/// Approximate cost of hashing and recording one measurement name.
const NAME_NS: u64 = 100;

impl<D: Disk> Store<D> {
    /// Returns statistics for `shards`, skipping dropped ones. Opens their files.
    pub async fn shard_stats(&self, shards: &[ShardRef]) -> Result<ShardsStats> {
        let inner = &*self.0;
        self.wait_for_backlog().await?;
        let yield_budget = YieldBudget::new();
        let mut all = ShardsStats::default();
        for shard in shards {
            if inner.dropped.borrow().contains(&shard.shard) {
                continue;
            }
            let shard = self.shard(*shard);
            let set = shard.file_set(&inner.disk, &inner.block_cache).await?;
            let cache = shard.cache();
            let size = cache.size();
            let mut series = 0;
            if !cache.is_empty() {
                for name in cache.measurements() {
                    all.measurements.insert(series_key::hash(&name));
                    yield_budget.consume(NAME_NS).await;
                }
                series = cache.index().borrow().len() as u64;
            }
            for file in set.files.iter() {
                let reader = file.reader().await?;
                series = series.max(u64::from(reader.meta().series));
                let schema = reader.schema().await?;
                for name in schema.measurement_names() {
                    all.measurements.insert(series_key::hash(name));
                    yield_budget.consume(NAME_NS).await;
                }
            }
            all.shards.push(ShardStats {
                shard: shard.id,
                dir: shard.dir.clone(),
                writes: shard.writes.get(),
                cache_bytes_now: size.row_bytes + size.index_bytes,
                tsm_files_now: set.files.len() as u64,
                tsm_bytes_now: set.files.iter().map(|file| file.entry.bytes).sum(),
                series_now: series,
            });
        }
        Ok(all)
    }
}
