//! Decides when to snapshot and fully compact a shard that is no longer being written.
//!
//! Both operations write tens of kilobytes regardless of the row count, which is too costly to do after every
//! request from a slow client. They therefore normally wait for the configured durations. They run within
//! seconds only if their fixed cost is small relative to the data, such as after a bulk load. If the
//! shard is written at regular intervals, they first wait for several of those. See
//! docs/internals/decisions/013-disk-writes-follow-the-data.md.

use std::rc::Rc;

use crate::compact::plan::{LEVEL_FULL, ShardSummary};
use crate::data::ShardId;
use crate::disk::Disk;
use crate::shard::{FileSet, PAUSE_NS_MIN, Shard};
use crate::store::Store;

/// How long a shard must be idle before an *early* snapshot or full compaction, meaning one that does not
/// wait for the configured duration.
const EARLY_SNAPSHOT_NS: u64 = PAUSE_NS_MIN;
const EARLY_COMPACTION_NS: u64 = 10 * 1_000_000_000;
/// After this long without writes, a shard is fully compacted even if little of its data needs it.
const OVERDUE_NS: u64 = 4 * 3600 * 1_000_000_000;

/// Bytes of cached rows that justify an early snapshot: about 20 times its fixed cost.
const EARLY_SNAPSHOT_BYTES: u64 = 1 << 20;
/// Bytes of files that justify an early full compaction. This is the compressed size of
/// [`EARLY_SNAPSHOT_BYTES`] of rows.
const EARLY_COMPACTION_BYTES: u64 = 64 << 10;
/// When the WAL has more unreleased segments than this, the shard with unflushed entries in the oldest
/// segment gets an early snapshot. Each record occupies at least one disk block, so a client that sends small
/// writes fills the WAL long before it fills the cache.
const EARLY_SNAPSHOT_WAL_SEGMENTS: u64 = 2;

impl<D: Disk> Store<D> {
    /// Returns the shard written least recently among those whose snapshot is due.
    pub(super) fn coldest_shard(&self, now_ns: u64) -> Option<Rc<Shard<D>>> {
        let pinning_shard = self.shard_pinning_wal();
        let due = self.0.background.work_list.filter_map(|shard| {
            if !shard.needs_snapshot() {
                return None;
            }
            if shard.written_at_ns.get() == 0 {
                // The cache was filled by WAL replay, so start the idle timer now.
                shard.written_at_ns.set(now_ns);
            }
            (now_ns >= self.snapshot_due(&shard, pinning_shard)).then_some(shard)
        });
        due.into_iter().min_by_key(|shard| (shard.written_at_ns.get(), shard.id))
    }

    /// Returns the compaction planner's inputs for a shard.
    pub(super) fn shard_summary(&self, shard: &Shard<D>, file_set: &FileSet<D>, now_ns: u64) -> ShardSummary {
        let uncompacted = file_set.manifest.files.iter().filter(|file| file.level < LEVEL_FULL);
        let uncompacted_bytes: u64 = uncompacted.map(|file| file.bytes).sum();
        let wait_ns = match uncompacted_bytes {
            // Deleted rows should free their space soon, whatever the rhythm of the writes.
            _ if file_set.tombstones.iter().any(|it| !it.files.is_empty()) => self.earliest_compaction_ns(),
            // With nothing to compact, the short wait only lets the planner stop checking the shard sooner.
            0 | EARLY_COMPACTION_BYTES.. => self.early_compaction_ns(shard),
            _ => self.0.options.full_cold_ns,
        };
        let idle_ns = now_ns.saturating_sub(shard.written_at_ns.get());
        ShardSummary {
            is_cold: idle_ns >= wait_ns && !shard.has_unsaved_writes(),
            is_overdue: idle_ns >= OVERDUE_NS,
            files_max: shard.merge_files_max.get(),
        }
    }

    /// Returns the next time at which a shard may have gone cold.
    pub(super) fn next_cold_time(&self, now_ns: u64) -> Option<u64> {
        let pinning_shard = self.shard_pinning_wal();
        let due = |shard: &Rc<Shard<D>>| {
            if shard.has_unsaved_writes() {
                // Further writes can trigger an early snapshot without waking the background task, so poll.
                return Some(
                    self.snapshot_due(shard, pinning_shard).min(now_ns.saturating_add(EARLY_SNAPSHOT_NS)),
                );
            }
            let waits = [
                self.earliest_compaction_ns(),
                self.early_compaction_ns(shard),
                self.0.options.full_cold_ns,
                OVERDUE_NS,
            ];
            let times = waits.map(|wait_ns| shard.written_at_ns.get().saturating_add(wait_ns));
            let times = times.into_iter().filter(|time| shard.needs_planning() && *time > now_ns);
            times.chain(self.unsaved_deletes_due(shard)).min()
        };
        self.0.background.work_list.filter_map(|shard| due(&shard)).into_iter().min()
    }

    /// Returns the time at which the shard is due for a snapshot, assuming no further writes.
    fn snapshot_due(&self, shard: &Shard<D>, pinning_shard: Option<ShardId>) -> u64 {
        if let Some(due_ns) = self.unsaved_deletes_due(shard) {
            return due_ns;
        }
        let configured_ns = self.0.options.cache_cold_ns;
        let is_large = shard.charged_size.get().row_bytes + shard.spilled_bytes.get() >= EARLY_SNAPSHOT_BYTES;
        let mut wait_ns = configured_ns.min(match (is_large, pinning_shard == Some(shard.id)) {
            (true, _) => EARLY_SNAPSHOT_NS.max(shard.pauses.get().patience_ns()),
            // This snapshot is cheap, and meant for a client that pauses.
            (false, true) => EARLY_SNAPSHOT_NS,
            (false, false) => u64::MAX,
        });
        if self.should_compact_cache(shard) {
            wait_ns = wait_ns.max(self.earliest_compaction_ns());
        }
        shard.written_at_ns.get().saturating_add(wait_ns)
    }

    fn earliest_compaction_ns(&self) -> u64 {
        self.0.options.full_cold_ns.min(EARLY_COMPACTION_NS)
    }

    fn early_compaction_ns(&self, shard: &Shard<D>) -> u64 {
        self.0.options.full_cold_ns.min(EARLY_COMPACTION_NS.max(shard.pauses.get().patience_ns()))
    }

    /// Returns the shard with the oldest unflushed WAL entry, if the WAL is larger than
    /// [`EARLY_SNAPSHOT_WAL_SEGMENTS`] segments.
    fn shard_pinning_wal(&self) -> Option<ShardId> {
        let threshold = EARLY_SNAPSHOT_WAL_SEGMENTS * self.0.options.wal_segment_bytes;
        let wal = self.0.wal.get().filter(|wal| wal.live_bytes() > threshold)?;
        wal.oldest_unsnapshotted().map(|(shard, _)| shard)
    }
}
