//! Statistics of one core's store, read by copying. Fields that end in `_now` are gauges, and the other
//! numbers are monotonic counters.

use std::collections::HashSet;

use tidemark_model::TimeRange;

use crate::data::ShardId;

/// Write counters of a shard since the store was opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShardWrites {
    pub batches: u64,
    pub points: u64,
    pub values: u64,
    /// Rows rejected because of a field type conflict.
    pub points_dropped: u64,
    /// Rows rejected because the cache was full.
    pub points_cache_full: u64,
}

/// The current size and write counters of a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardStats {
    pub shard: ShardId,
    /// The shard's path relative to the data directory.
    pub dir: String,
    pub writes: ShardWrites,
    pub cache_bytes_now: u64,
    pub tsm_files_now: u64,
    pub tsm_bytes_now: u64,
    /// A lower bound: the series count of the file or cache that has the most series.
    pub series_now: u64,
}

/// What a shard has received, returned by [`Store::shard_activity`](crate::store::Store::shard_activity).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShardActivity {
    /// Since the store was opened.
    pub points_written: u64,
    /// The series that have, or recently had, rows in the cache.
    pub series: u64,
}

/// An estimate of the writes to one or more shards. Rates follow from the timestamps of the points.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShardLoad {
    pub points_per_second: u64,
    /// The growth on disk.
    pub bytes_per_second: u64,
    pub series: u64,
}

crate::binary_struct!(ShardLoad { points_per_second, bytes_per_second, series });

impl ShardLoad {
    /// Points that span less time than this say little about a rate.
    const SECONDS_MIN: u64 = 600;

    /// Takes the points, bytes and time range of each part of a shard, newest first. Returns the highest
    /// rates since the start of any part, so that a late surge is not averaged away.
    pub fn of_parts(parts: impl IntoIterator<Item = (u64, u64, TimeRange)>) -> Self {
        let (mut load, mut points, mut bytes) = (Self::default(), 0u64, 0u64);
        let (mut start, mut end) = (i64::MAX, i64::MIN);
        for (more_points, more_bytes, time) in parts.into_iter().filter(|(.., time)| !time.is_empty()) {
            (points, bytes) = (points.saturating_add(more_points), bytes.saturating_add(more_bytes));
            (start, end) = (start.min(time.start), end.max(time.end));
            let seconds = (end.abs_diff(start) / 1_000_000_000).max(Self::SECONDS_MIN);
            load.points_per_second = load.points_per_second.max(points.div_ceil(seconds));
            load.bytes_per_second = load.bytes_per_second.max(bytes.div_ceil(seconds));
        }
        load
    }

    /// Adds another shard of the same group.
    pub fn plus(&self, other: &Self) -> Self {
        Self {
            points_per_second: self.points_per_second.saturating_add(other.points_per_second),
            bytes_per_second: self.bytes_per_second.saturating_add(other.bytes_per_second),
            series: self.series.saturating_add(other.series),
        }
    }
}

/// Statistics of several shards, returned by [`Store::shard_stats`](crate::store::Store::shard_stats).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShardsStats {
    pub shards: Vec<ShardStats>,
    /// Hashes of the shards' measurement names. Hashes are enough to count them and stay small with millions
    /// of names.
    pub measurements: HashSet<u64>,
}

/// Statistics of a store. Counters start at zero when the store is opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    // writes
    pub batches_written: u64,
    pub points_written: u64,
    pub values_written: u64,
    /// Rows rejected because of a field type conflict.
    pub points_dropped: u64,
    /// Writes rejected because the write pool or the index pool could not hold them.
    pub writes_rejected: u64,
    /// Rows rejected because a cache was full. Their writes returned an error.
    pub points_cache_full: u64,
    /// Group commits, each of which is one WAL write.
    pub wal_writes: u64,
    pub wal_bytes: u64,
    pub wal_bytes_now: u64,
    pub wal_segments_now: u64,
    pub wal_spares_now: u64,
    pub wal_bytes_max_now: u64,
    /// Bytes of batches, replayed from the WAL or written since startup, that are not yet applied to the
    /// caches.
    pub backlog_bytes_now: u64,
    /// WAL entries replayed at startup.
    pub wal_entries_replayed: u64,
    pub wal_records_replayed: u64,
    /// Corrupt WAL regions found at startup. [`Store::replays`](crate::store::Store::replays) lists them.
    pub wal_corruptions: u64,

    // cache
    pub cache_bytes_now: u64,
    pub cache_rows_now: u64,
    pub series_active_now: u64,
    pub index_bytes_now: u64,
    pub write_pool_used_now: u64,
    pub write_pool_max_now: u64,
    /// Rejected reservations.
    pub write_pool_rejections: u64,
    pub index_pool_used_now: u64,
    /// What the indexes have borrowed from the write pool.
    pub index_borrowed_now: u64,
    pub index_pool_max_now: u64,
    pub index_pool_rejections: u64,
    /// The server sets these three, because the query pool belongs to the node.
    pub query_pool_used_now: u64,
    pub query_pool_max_now: u64,
    pub query_pool_rejections: u64,
    pub compaction_pool_used_now: u64,
    pub compaction_pool_max_now: u64,
    /// Peak usage of the compaction pool.
    pub compaction_pool_peak_now: u64,
    pub block_cache_bytes_now: u64,
    pub block_cache_max_now: u64,
    pub block_cache_hits: u64,
    pub block_cache_misses: u64,
    pub tsm_reads: u64,
    pub tsm_read_bytes: u64,
    /// Writes and deletes waiting for the WAL.
    pub commit_queue_now: u64,
    pub commit_queue_bytes_now: u64,

    // background
    pub snapshots: u64,
    pub snapshot_rows: u64,
    pub snapshot_bytes: u64,
    pub compactions: u64,
    pub compactions_full: u64,
    pub compaction_bytes_read: u64,
    pub compaction_bytes_written: u64,
    /// Blocks copied without being decoded.
    pub compaction_blocks_copied: u64,
    /// Blocks that were decoded and re-encoded.
    pub compaction_blocks_merged: u64,
    pub compaction_errors: u64,
    /// Compactions restarted with fewer input files because they ran out of memory.
    pub compactions_restarted: u64,
    /// Compactions in progress.
    pub compactions_now: u64,

    // scrub
    /// Scrub passes over all files.
    pub scrubs: u64,
    pub scrub_files: u64,
    pub scrub_bytes: u64,
    /// File regions that were corrupt or unreadable.
    pub scrub_corruptions: u64,

    // anti-entropy
    /// Time ranges in which a local replica differed from another and needed repair.
    pub differing_ranges: u64,

    // files
    pub shards_now: u64,
    pub tsm_files_now: u64,
    pub tsm_bytes_now: u64,
    pub tombstones_now: u64,
    pub deletes: u64,
    pub shards_dropped: u64,
}
