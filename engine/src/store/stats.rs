//! Collects the statistics of the whole store.

use super::Store;
use crate::disk::Disk;
use crate::stats::Stats;

impl<D: Disk> Store<D> {
    pub fn stats(&self) -> Stats {
        let inner = &*self.0;
        let mut stats = *inner.stats.borrow();
        let shards = inner.shards.borrow();
        stats.shards_now = shards.len() as u64;
        for shard in shards.values() {
            let cache = shard.cache();
            let size = cache.size();
            stats.cache_rows_now += size.rows;
            stats.cache_bytes_now += size.row_bytes;
            stats.index_bytes_now += size.index_bytes;
            stats.series_active_now += cache.index().borrow().len() as u64;
            if let Some(file_set) = shard.loaded_files() {
                stats.tsm_files_now += file_set.files.len() as u64;
                stats.tsm_bytes_now += file_set.files.iter().map(|file| file.entry.bytes).sum::<u64>();
                stats.tombstones_now += file_set.tombstones.len() as u64;
            }
        }
        let pools = &inner.pools;
        stats.write_pool_used_now = pools.write.used();
        stats.write_pool_max_now = pools.write.limit();
        stats.write_pool_rejections = pools.write.rejections();
        stats.index_pool_used_now = pools.index.used();
        stats.index_borrowed_now = inner.index_loan.borrow().bytes();
        stats.index_pool_max_now = pools.index.limit();
        stats.index_pool_rejections = pools.index.rejections();
        stats.compaction_pool_used_now = pools.compaction.used();
        stats.compaction_pool_max_now = pools.compaction.limit();
        stats.compaction_pool_peak_now = pools.compaction.peak();
        stats.block_cache_bytes_now = inner.block_cache.bytes() as u64;
        stats.block_cache_max_now = pools.block_cache.limit();
        (stats.block_cache_hits, stats.block_cache_misses) = inner.block_cache.hits_and_misses();
        (stats.tsm_reads, stats.tsm_read_bytes) = inner.block_cache.open_files().reads_and_bytes();
        stats.compactions_now = u64::from(inner.background.has_compaction());
        (stats.commit_queue_now, stats.commit_queue_bytes_now) = inner.commit.queue_size();
        stats.backlog_bytes_now = inner.replay.unapplied.borrow().bytes();
        if let Some(wal) = inner.wal.get() {
            stats.wal_bytes_max_now = wal.live_bytes_max();
            let wal = wal.stats();
            stats.wal_writes = wal.records;
            stats.wal_bytes = wal.entry_bytes;
            stats.wal_bytes_now = wal.live_bytes_now;
            stats.wal_segments_now = wal.segments_now;
            stats.wal_spares_now = wal.spares_now;
        }
        stats
    }
}
